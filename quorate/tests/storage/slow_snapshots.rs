//! Adding a member while the state machine's snapshots block or fail.

use super::*;
use quorate::members::MemberChange;
use quorate::status::SnapshotTransfer;

/// Waits until one of the `replicas` is blocked while it prepares a snapshot for `joining`.
fn blocked_source<'a>(site: &Site, replicas: &'a [Replica], joining: &Replica) -> &'a Replica {
    let is_blocked =
        |replica: &&Replica| site.disk(replica.status().node.0).with(|it| it.is_blocked);
    until("a snapshot", || replicas.iter().any(|replica| is_blocked(&replica)));
    let source = replicas.iter().find(is_blocked).unwrap();

    until("both ends report the preparation", || {
        let (sender, receiver) = (source.status(), joining.status());
        let is_preparing = |transfer: &SnapshotTransfer, peer: NodeId| {
            transfer.peer == peer && transfer.total_bytes.is_none()
        };
        sender.checkpoints.sending.iter().any(|it| is_preparing(it, receiver.node))
            && receiver.checkpoints.receiving.is_some_and(|it| is_preparing(&it, sender.node))
    });
    source
}

fn block(site: &Site, method: &'static str) {
    for disk in &site.disks {
        disk.with(|disk| disk.blocking = method);
    }
}

// Rule K17.
#[test]
fn only_one_peer_prepares() {
    let site = Site::new(3);
    let replicas = [1, 2, 3].map(|node| site.start(node));
    fill(&replicas);
    block(&site, "files");
    let joining = site.start(4);
    let added = replicas[0].handle().add_member(4, &site.addresses[3]);

    blocked_source(&site, &replicas, &joining);
    until("many requests for the snapshot", || {
        replicas[0].handle().propose(b"w").wait().unwrap();
        joining.status().checkpoints.receiving.is_some_and(|it| it.elapsed_ms > 500)
    });
    assert_eq!(site.disks.iter().filter(|disk| disk.with(|it| it.is_blocked)).count(), 1);

    block(&site, "");
    outcome(added).unwrap();
    assert_eq!(read(&joining), read(&replicas[0]));
}

/// Both voters are needed for a quorum, and the writes far exceed what a replica keeps in memory
/// (rule K19).
#[test]
fn blocked_source_keeps_voting() {
    let site = Site::new(2);
    let replicas = [1, 2].map(|node| {
        let builder = site.builder(node).adjust(|it| it.unstable.window_bytes_max = 32 << 10);
        builder.start(site.machine(node)).inspect(crate::init).unwrap()
    });
    fill(&replicas);
    block(&site, "snapshot");
    let joining = site.start(3);
    let learner = Address { node: NodeId(3), peer: site.addresses[2].clone(), client: "".into() };
    outcome(replicas[0].handle().change_member(MemberChange::Learner(learner))).unwrap();

    let source = blocked_source(&site, &replicas, &joining);
    let other = replicas.iter().find(|it| it.status().node != source.status().node).unwrap();
    for _ in 0..30 {
        other.handle().propose(&[b'w'; 10_000]).wait().unwrap();
    }

    block(&site, "");
    assert_eq!(read(source), read(other));
}

// Rule K17.
#[test]
fn failing_sources_are_abandoned() {
    let site = Site::new(3);
    let replicas = [1, 2, 3].map(|node| site.start(node));
    fill(&replicas);
    let leader = replicas[0].handle().leader().unwrap();
    for node in (1..=3).filter(|node| *node != leader.0) {
        site.disk(node).with(|disk| disk.failing = "snapshot");
    }

    let joining = site.start(4);
    outcome(replicas[0].handle().add_member(4, &site.addresses[3])).unwrap();
    assert_eq!(read(&joining), read(&replicas[0]));
}
