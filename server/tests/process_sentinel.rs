//! Tests the separate Sentinel port.

use crate::process::client::{Client, Reply};
use crate::process::{Cluster, PATIENCE};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

#[test]
fn the_sentinel_port_names_the_leader_and_reaches_no_data() {
    // The Sentinels use the ports that are reserved for replicas 4 to 6.
    let mut cluster = Cluster::prepare("sentinel-port", "memory", |_| {});
    let port = |address: &str| address.rsplit_once(':').unwrap().1.parse::<u16>().unwrap();
    let sentinels = [1, 2, 3].map(|node| cluster.ports.client(node + 3));
    let offset = port(&sentinels[0]) - port(&cluster.address(1));
    for replica in &mut cluster.replicas {
        replica.config.client.sentinel_port_offset = Some(offset);
    }
    cluster.start_all();
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    let address = &sentinels[usize::from(follower) - 1];
    let mut sentinel = Client::new(address);

    let ask = "SENTINEL get-master-addr-by-name mymaster";
    let leader_port = Reply::text(&port(&cluster.address(leader)).to_string());
    cluster.wait("the leader's address", || {
        format!("{:?}", sentinel.words(ask)).contains(&format!("{leader_port:?}")).then_some(())
    });
    for command in ["CLIENT SETNAME web", "CLIENT SETINFO lib-name any"] {
        assert!(sentinel.reply(command).is_ok());
    }
    for command in ["GET key", "PUBLISH +switch-master forged", "QUORATE STATUS"] {
        assert!(format!("{:?}", sentinel.words(command)).contains("unknown command"));
    }

    let mut subscriber = TcpStream::connect(address).unwrap();
    subscriber.set_read_timeout(Some(PATIENCE)).unwrap();
    subscriber.write_all(b"INFO\r\nPSUBSCRIBE *\r\n").unwrap();
    let mut lines = BufReader::new(subscriber).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "redis_mode:sentinel") && lines.any(|line| line == ":1"));
    Client::new(&cluster.address(follower)).insist("PUBLISH channel secret");
    cluster.kill(leader);
    let switched = format!(" {}", port(&cluster.address(cluster.leader())));
    assert!(lines.inspect(|line| assert_ne!(line, "secret")).any(|line| line.ends_with(&switched)));

    cluster.kill(follower % 3 + 1);
    cluster.wait("no leader", || {
        format!("{:?}", sentinel.words(ask)).contains("IDONTKNOW").then_some(())
    });
}
