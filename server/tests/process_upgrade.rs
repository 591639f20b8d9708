//! Tests a rolling upgrade under load. A new protocol version becomes active once the last replica
//! has been upgraded.
//!
//! Rules V1, V2, V3.

use crate::process::client::{Client, Outcome, Reply};
use crate::process::load::Load;
use crate::process::{Cluster, PATIENCE, QUORATE, quorate, wait};
use crate::process_backup::ran;
use quorate::options::PROTOCOL_NEWEST;
use quorate_store::VERSION;
use std::process::Command;

/// The newest protocol version of the commit that `.ci/upgrade` starts from.
const RELEASED_PROTOCOL: u16 = 2;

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
#[ignore = "slow"]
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
            let waits = printed
                .contains(&format!("Protocol version 1. Version {NEW} will become active once"));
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
    // An old binary rejects a log written by a newer one.
    let follower = cluster.follower(&[]);
    restart(&mut cluster, follower, Some(1));
    wait("it ends", PATIENCE, || cluster.ended(follower));
    let printed = cluster.replica(follower).logged();
    assert!(
        printed.contains(&format!("uses protocol version {NEW}"))
            && printed.contains("only supports up to 1")
            && printed.contains("`protocol_max`"),
        "{printed}"
    );
    restart(&mut cluster, follower, None);
    // A replica that runs an old binary cannot become a voter.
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
        !add.status.success() && printed.contains(&format!("the cluster uses version {NEW}")),
        "{printed}"
    );
    let mut client = Client::new(&leader).timeout(PATIENCE);
    let rejected = client.call(&[b"QUORATE", b"MEMBERS", b"voter 4@@"]);
    let Outcome::Reply(Reply::Error(rejected)) = rejected else { panic!("{rejected:?}") };
    assert!(rejected.contains("only supports protocol versions up to 1"), "{rejected}");
    account.check(&leader);
}

// Rule V4.
#[test]
fn activate_names_the_older_replica() {
    let mut cluster = Cluster::prepare_of(1, "activate", "file", |_| {});
    cluster.start_all();
    cluster.leader();
    let address = cluster.address(1);
    let activate =
        |version: u32, code| ran(&["activate", &version.to_string(), "--addr", &address], code);

    assert!(activate(VERSION, 0).contains(&format!("application version {VERSION} is active")));
    let refused = activate(VERSION + 1, 2);
    assert!(refused.contains("replica 1 only supports version"), "{refused}");
}

/// `.ci/upgrade` builds the released binary, and passes its path in `QUORATE_RELEASED`.
#[test]
#[ignore = "needs a build of the release: `.ci/run upgrade`"]
fn a_cluster_of_the_release_is_upgraded_and_downgraded_under_load() {
    let released = std::env::var("QUORATE_RELEASED").expect("the released binary");
    let stopped_at_once = match std::env::var("QUORATE_PROCEDURE").as_deref() {
        Ok("rolling") => 1,
        Ok("stop-all") => 3,
        other => panic!("QUORATE_PROCEDURE is {other:?}"),
    };
    let mut cluster = Cluster::prepare("upgrade-release", "file", |config| {
        // Each binary has to read the other's checkpoints, and fetch them from it.
        config.unstable.checkpoint_slots = Some(100);
        config.checkpoints.log_bytes = Some(64 << 10);
        config.unstable.segment_bytes = Some(64 << 10);
        config.replica.protocol_max = Some(RELEASED_PROTOCOL);
    });
    cluster.replicas.iter_mut().for_each(|replica| replica.binary.clone_from(&released));
    cluster.start_all();
    let load = Load::start(&cluster.addresses(), 2, 0);

    let held_back = Some(RELEASED_PROTOCOL);
    for (binary, protocol_max) in [(QUORATE, held_back), (&released, held_back), (QUORATE, None)] {
        for nodes in [1, 2, 3].chunks(stopped_at_once) {
            for &node in nodes {
                cluster.kill(node);
                // The replica falls behind by many checkpoints while the others have a quorum.
                if node == nodes[0] {
                    load.advance(2_000);
                }
            }
            for &node in nodes {
                cluster.replica(node).binary = binary.into();
                restart(&mut cluster, node, protocol_max);
            }
            // This way, each replica gets to lead with each binary.
            for &node in nodes {
                let (to, address) = (node.to_string(), cluster.address(node));
                let transfer = ["transfer", "--to", &to, "--addr", &address];
                let run = || Command::new(binary).args(transfer).output().unwrap();
                cluster.wait("it leads", || run().status.success().then_some(()));
                load.advance(500);
            }
        }
    }

    // The protocol version only rises once the application version has.
    ran(&["activate", &VERSION.to_string(), "--addr", &cluster.address(1)], 0);
    load.advance(500);
    let account = load.stop();
    cluster.wait("the newest version", || active(&cluster, 1).filter(|it| *it == PROTOCOL_NEWEST));
    cluster.converged();
    (1..=3).for_each(|node| account.check(&cluster.address(node)));
}
