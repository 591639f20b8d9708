//! Tests changing a member's addresses. Redirects must use the new address, and
//! `quorate member ensure` must be idempotent.

use crate::process::client::{Client, Outcome};
use crate::process::{self, Cluster, PATIENCE, quorate, wait};
use quorate::status::RoleName;

fn ran(arguments: &[&str]) -> String {
    let output = quorate(arguments);
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    assert!(output.status.success(), "{arguments:?}: {printed}");
    printed
}

/// The address to which a follower redirects clients.
fn redirect(address: &str) -> Option<String> {
    match Client::new(address).words("SET redirected 1") {
        Outcome::Rejected(why) => why.strip_prefix("MOVED 0 ").map(str::to_owned),
        _ => None,
    }
}

/// Transfers leadership to the replica at `leader` until the one at `follower` redirects clients
/// there. On a busy machine this takes more than one attempt.
fn transfer_until_redirected(leader: &str, follower: &str, others: &str) {
    let ask = format!("{others},{leader}");
    wait("a redirect to the new leader", PATIENCE, || {
        let report = quorate_server::admin::status(leader).ok()?;
        if report.role != RoleName::Leader {
            quorate(&["transfer", "--to", &report.node.to_string(), "--addr", &ask]);
        }
        (redirect(follower)? == leader).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn ensure_applies_the_file_and_redirects_follow_the_members() {
    let mut cluster = Cluster::prepare("addresses", "file", |config| {
        config.client.on_follower = quorate_server::config::OnFollower::Redirect;
    });
    cluster.start_all();
    cluster.leader();

    // Replica 4 is in no other replica's file. Its own file lists all four members.
    let four = cluster.join_with(|config| {
        config.client.on_follower = quorate_server::config::OnFollower::Redirect
    });
    let file = cluster.replica(four).file.to_string_lossy().into_owned();
    let ensure = ["member", "ensure", &file, "--timeout", "60"];
    let printed = ran(&ensure);
    assert!(printed.contains("replica 4 is a voter"), "{printed}");
    let printed = ran(&ensure);
    assert!(printed.contains("nothing to do: all 4 replicas are already members"), "{printed}");
    let before = cluster.wait("four voters at replica 4", || {
        let members = cluster.report(four)?.configuration?;
        (process::voters(&members)? == [1, 2, 3, 4]).then_some(members.id)
    });

    // It becomes the leader, and the others redirect clients to it.
    let addresses = cluster.addresses().join(",");
    transfer_until_redirected(&cluster.address(four), &cluster.address(1), &addresses);
    // A follower keeps its subscribers, since it is also their Sentinel.
    let subscribed = Client::new(&cluster.address(1)).words("SUBSCRIBE +switch-master");
    assert!(matches!(subscribed, Outcome::Reply(_)), "{subscribed:?}");

    // It moves to other ports for clients and peers.
    let peer = cluster.ports.peer(9);
    let client = cluster.ports.client(9);
    cluster.kill(four);
    let config = &mut cluster.replica(four).config;
    for member in config.members.iter_mut().filter(|member| member.node == four) {
        (member.peer, member.client) = (peer.parse().unwrap(), Some(client.parse().unwrap()));
    }
    cluster.restart(four);
    let addresses = cluster.addresses().join(",");
    let printed = ran(&["member", "ensure", &file, "--timeout", "60", "--addr", &addresses]);
    assert!(printed.contains(&format!("replica 4 now has the peer address {peer}")), "{printed}");
    wait("connections to the new address", PATIENCE, || {
        let report = quorate_server::admin::status(&client).ok()?;
        let peers =
            report.peers.iter().filter(|peer| peer.link.data_up && peer.link.control_up).count();
        (peers == 3 && report.votes).then_some(())
    });
    transfer_until_redirected(&client, &cluster.address(1), &addresses);
    let printed = ran(&["member", "ensure", &file, "--timeout", "60"]);
    assert!(printed.contains("nothing to do"), "{printed}");
    let report = quorate_server::admin::status(&client).expect("it answers");
    let members = report.configuration.clone().expect("members");
    assert_eq!((process::voters(&members), members.id), (Some(vec![1, 2, 3, 4]), before + 1));

    // Replica 1's file does not list replica 4, which is the leader by now.
    let file = cluster.replica(1).file.to_string_lossy().into_owned();
    let printed = ran(&["member", "ensure", &file, "--timeout", "60"]);
    assert!(printed.contains("keeping replica 4, which is a member"), "{printed}");
    let printed = ran(&["member", "ensure", &file, "--prune", "--timeout", "60"]);
    assert!(printed.contains("no longer includes replica 4"), "{printed}");
    cluster.wait("three voters", || {
        (process::voters(&cluster.report(1)?.configuration?)? == [1, 2, 3]).then_some(())
    });
}
