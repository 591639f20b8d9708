//! A rolling upgrade under load: a new protocol version becomes active after the last replica was
//! upgraded.
//!
//! Rules V1, V2, V3.

use crate::process::client::{Client, Outcome, Reply};
use crate::process::load::Load;
use crate::process::{Cluster, PATIENCE, quorate, wait};
use quorate::options::PROTOCOL_NEWEST;

/// Restarts `node` with `protocol_max = version`.
fn restart(cluster: &mut Cluster, node: u16, version: Option<u16>) {
    cluster.kill(node);
    cluster.replica(node).config.replica.protocol_max = version;
    cluster.restart(node);
}

fn active(cluster: &Cluster, node: u16) -> Option<u16> {
    cluster.report(node).map(|report| report.protocol)
}

#[test]
fn protocol_version_rises_with_the_last_upgrade_and_never_falls() {
    const NEW: u16 = PROTOCOL_NEWEST;
    let mut cluster = Cluster::prepare("upgrade", "file", |config| {
        config.replica.protocol_max = Some(1);
    });
    cluster.start_all();
    cluster.leader();
    let load = Load::start(&cluster.addresses(), 2, 0);
    load.advance(200);
    for node in 1..=3 {
        assert_eq!(active(&cluster, node), Some(1));
        let status = String::from_utf8_lossy(&cluster.status(false).stdout).into_owned();
        wait("the old version, and the replicas to upgrade", PATIENCE, || {
            let status = cluster.status(false);
            let printed = String::from_utf8_lossy(&status.stdout).into_owned();
            let old = format!("replica {node} (1)");
            let waits = printed.contains(&format!("Protocol version 1; {NEW} becomes active when"));
            (node == 1 || waits && printed.contains(&old)).then_some(())
        });
        assert!(!status.contains(&format!("Protocol version {NEW}")), "{status}");
        restart(&mut cluster, node, None);
        // Wait for the replica before the next one restarts.
        cluster.leader();
        load.advance(100);
        wait("it has caught up", PATIENCE, || {
            let report = cluster.report(node)?;
            (report.votes
                && report.leader.is_some()
                && report.supported_protocol == PROTOCOL_NEWEST)
                .then_some(())
        });
    }
    for node in 1..=3 {
        wait("the newer version is active", PATIENCE, || {
            (active(&cluster, node)? == NEW).then_some(())
        });
    }
    load.advance(100);
    let account = load.stop();
    cluster.converged();
    for node in 1..=3 {
        account.check(&cluster.address(node));
    }
    wait("the newest version", PATIENCE, || {
        let printed = String::from_utf8_lossy(&cluster.status(false).stdout).into_owned();
        let newest = format!("Protocol version {NEW}, the newest that all replicas support");
        printed.contains(&newest).then_some(())
    });
    // An old program rejects the log of a newer one.
    let follower = cluster.follower(&[]);
    restart(&mut cluster, follower, Some(1));
    wait("it ends", PATIENCE, || cluster.ended(follower));
    let printed = cluster.replica(follower).logged();
    assert!(
        printed.contains(&format!("uses protocol version {NEW}"))
            && printed.contains("supports only 1")
            && printed.contains("`protocol_max`"),
        "{printed}"
    );
    restart(&mut cluster, follower, None);
    // A replica with an old program cannot become a voter.
    cluster.converged();
    let node = cluster.join_with(|config| config.replica.protocol_max = Some(1));
    let peer = cluster.ports.peer(node);
    let client = cluster.address(node);
    let number = node.to_string();
    let leader = cluster.address(cluster.leader());
    let ask = ["--addr", &leader, "--timeout", "30"];
    let add = quorate(&[&["member", "add", &number, &peer, &client][..], &ask].concat());
    let printed = String::from_utf8_lossy(&add.stderr).into_owned();
    assert!(
        !add.status.success() && printed.contains(&format!("version {NEW} is active")),
        "{printed}"
    );
    let mut client = Client::new(&leader).timeout(PATIENCE);
    let rejected = client.call(&[b"QUORATE", b"MEMBERS", b"voter 4@@"]);
    let Outcome::Reply(Reply::Error(rejected)) = rejected else { panic!("{rejected:?}") };
    assert!(rejected.contains("supports the protocol up to version 1"), "{rejected}");
    account.check(&leader);
}
