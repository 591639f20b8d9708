//! Tests with three replicas in one process, over the in-memory transport.

use crate::runner::Runner;
use bytes::BytesMut;
use quorate_consensus::{NodeId, RoleName, Slot};
use quorate_pmem_log::{Boot, MappedMedium, Medium, StorageBackend, open_medium};
use quorate_replica::Problem;
use quorate_replica::{
    Consistency, Context, Failure, Handle, LeaderEligibility, NodeOptions, Notification, Reason,
    StateMachine,
};
use quorate_rig::{Start, until};
use quorate_support::network::MemoryNetwork;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Appends each command to a list. A query returns the list.
#[derive(Default)]
struct Appender(Vec<u8>);

impl StateMachine for Appender {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        let list = &mut self.0;
        list.extend_from_slice(command);
        list.push(b' ');
        reply.extend_from_slice(list.len().to_string().as_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }

    quorate_rig::no_checkpoints!();
}

fn start(network: &MemoryNetwork, node: u16, medium: StorageBackend, directory: &Path) -> Runner {
    start_on(network, node, open_medium(medium, &directory.join(node.to_string())).unwrap())
}

fn memory(directory: &Path, node: u16) -> Arc<dyn Medium> {
    open_medium(StorageBackend::Memory, &directory.join(node.to_string())).unwrap()
}

fn start_on(network: &MemoryNetwork, node: u16, medium: Arc<dyn Medium>) -> Runner {
    start_with(network, node, medium, |_| ())
}

fn start_with(
    network: &MemoryNetwork,
    node: u16,
    medium: Arc<dyn Medium>,
    set: impl FnOnce(&mut NodeOptions),
) -> Runner {
    let mut start = Start::at_random(NodeId(node));
    start.medium = medium;
    set(&mut start.options);
    let node = start.node_in(network, Appender::default());
    Runner::start(node, Duration::ZERO).unwrap()
}

fn leader(replicas: &[Runner]) -> Option<usize> {
    replicas.iter().position(|replica| replica.handle().status().role == RoleName::Leader)
}

fn read(handle: &Handle) -> String {
    let bytes = handle.query(b"", Consistency::Linearizable).wait().unwrap();
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn commands_from_every_replica_are_applied_everywhere_in_one_order() {
    let network = MemoryNetwork::new(1);
    let directory = tempfile::tempdir().unwrap();
    let replicas: Vec<_> = (1..=3)
        .map(|node| start(&network, node, StorageBackend::Memory, directory.path()))
        .collect();
    for (index, replica) in replicas.iter().cycle().take(30).enumerate() {
        replica.handle().propose(format!("c{index}").as_bytes()).wait().unwrap();
    }

    let lists: Vec<_> = replicas.iter().map(|replica| read(&replica.handle())).collect();
    let expected: String = (0..30).map(|index| format!("c{index} ")).collect();
    for list in lists {
        assert_eq!(list, expected);
    }
}

#[test]
fn a_leader_with_a_lease_serves_reads_and_is_replaced_after_a_crash() {
    let network = MemoryNetwork::new(5);
    let directory = tempfile::tempdir().unwrap();
    let start = |node| {
        start_with(&network, node, memory(directory.path(), node), |options| {
            options.lease = options.election_timeout_min;
        })
    };
    let mut replicas: Vec<_> = (1..=3).map(start).collect();
    replicas[0].handle().propose(b"before").wait().unwrap();
    until("a lease", || {
        leader(&replicas).is_some_and(|leader| replicas[leader].handle().status().holds_lease)
    });
    for replica in &replicas {
        assert_eq!(read(&replica.handle()), "before ");
    }

    let mut stopped = replicas.remove(leader(&replicas).unwrap());
    stopped.stop();
    replicas[0].handle().propose(b"after").wait().unwrap();
    assert_eq!(read(&replicas[1].handle()), "before after ");
}

// Rule R8.
#[test]
fn lease_reads_include_every_acknowledged_write() {
    let network = MemoryNetwork::new(8);
    let directory = tempfile::tempdir().unwrap();
    let start = |node| {
        start_with(&network, node, memory(directory.path(), node), |options| {
            options.lease = options.election_timeout_min;
        })
    };
    let replicas: Vec<_> = (1..=3).map(start).collect();
    until("a lease", || {
        leader(&replicas).is_some_and(|leader| replicas[leader].handle().status().holds_lease)
    });

    // The follower acknowledges the write. A later read at the leader must include it, also if the
    // leader has changed meanwhile.
    for number in 0..300usize {
        until("a leader", || leader(&replicas).is_some());
        let Some(leading) = leader(&replicas) else { continue };
        let writer = replicas[(leading + 1 + number % 2) % 3].handle();
        let length = writer.propose(b"w").wait().unwrap();
        let length: usize = std::str::from_utf8(&length).unwrap().parse().unwrap();
        let seen = read(&replicas[leading].handle()).len();
        assert!(seen >= length, "write {number}: {seen} bytes after {length}");
    }
}

// Rule R12.
#[test]
fn a_bounded_read_waits_only_for_its_slot() {
    let network = MemoryNetwork::new(6);
    let directory = tempfile::tempdir().unwrap();
    let start = |node| {
        start_with(&network, node, memory(directory.path(), node), |options| {
            options.request_timeout = Duration::from_secs(1);
        })
    };
    let mut replicas: Vec<_> = (1..=3).map(start).collect();
    until("a leader", || leader(&replicas).is_some());
    replicas[0].handle().propose(b"mine").wait().unwrap();
    let slot = replicas[0].handle().applied_slot();
    let at = |replica: &Runner, slot| {
        let answer = replica.handle().query(b"", Consistency::AtLeast(slot)).wait();
        answer.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
    };

    assert_eq!(at(&replicas[1], slot).unwrap(), "mine ");
    replicas[1].handle().propose(b"more").wait().unwrap();
    let more = replicas[1].handle().applied_slot();
    assert_eq!(at(&replicas[2], more).unwrap(), "mine more ");

    // The next slot may also contain the start of a session.
    let waiting = replicas[2].handle().query(b"", Consistency::AtLeast(more.next()));
    replicas[1].handle().propose(b"again").wait().unwrap();
    assert!(waiting.wait().unwrap().starts_with(b"mine more "));

    // Without a quorum it still serves applied slots, and rejects others.
    replicas.truncate(1);
    assert!(at(&replicas[0], slot).unwrap().starts_with("mine "));
    let beyond = Slot(slot.0 + 1_000);
    let error = at(&replicas[0], beyond).unwrap_err();
    assert_eq!(error, Failure::Rejected(Reason::NotApplied(beyond)));
}

// Rules E8, E9.
#[test]
fn leadership_transfers_on_request_and_to_eligible_replicas() {
    let network = MemoryNetwork::new(7);
    let directory = tempfile::tempdir().unwrap();
    let eligible: Vec<_> = (0..3).map(|_| Arc::new(AtomicBool::new(true))).collect();
    let start = |node: u16| {
        let eligible = Arc::clone(&eligible[usize::from(node) - 1]);
        start_with(&network, node, memory(directory.path(), node), |options| {
            options.internal.leader_eligible =
                LeaderEligibility::new(move || eligible.load(Ordering::Relaxed));
        })
    };
    let replicas: Vec<_> = (1..=3).map(start).collect();
    let handles: Vec<_> = replicas.iter().map(Runner::handle).collect();
    handles[0].propose(b"first").wait().unwrap();
    until("a leader", || leader(&replicas).is_some());
    let old = leader(&replicas).unwrap();
    let new = (old + 1) % 3;
    let mut notifications = handles[new].subscribe();
    handles[new].set_app_tag(4_712);
    let to = handles[new].status().node;
    let answer = handles[old].transfer(Some(to)).wait().unwrap();
    assert_eq!(answer, to);
    until("the new leader's notification", || {
        matches!(notifications.try_recv(), Some(Notification::Leading(_)))
    });
    let error = handles[old].transfer(Some(to)).wait().unwrap_err();
    assert!(matches!(error, Failure::Rejected(Reason::NotTransferred(_))), "{error}");
    handles[old].propose(b"second").wait().unwrap();
    until("the application tag arrives", || {
        let status = handles[old].status();
        status.peers.iter().any(|peer| peer.node == to && peer.app_tag == 4_712)
    });

    // A leader that is no longer eligible transfers leadership to a replica that is.
    let third = (old + 2) % 3;
    eligible[old].store(false, Ordering::Relaxed);
    until("the eligible replica leads", || {
        handles[old].propose(b".").wait().unwrap();
        eligible[new].store(false, Ordering::Relaxed);
        leader(&replicas) == Some(third)
    });
    assert!(read(&handles[new]).starts_with("first second "));
}

// Rule R14.
#[test]
fn replicas_without_a_link_to_the_leader_serve_clients() {
    const REPLICAS: u16 = 5;
    let network = MemoryNetwork::new(9);
    let all: Vec<_> = (1..=REPLICAS).map(NodeId).collect();
    let start = |node: u16| {
        let mut start = Start::at_random(NodeId(node));
        start.options.internal.contacts = all.clone();
        let others: Vec<_> = all.iter().copied().filter(|other| other.0 != node).collect();
        let endpoint = network.endpoint(NodeId(node), &others);
        Runner::start(start.node(endpoint, Appender::default()), Duration::ZERO).unwrap()
    };
    let replicas: Vec<_> = (1..=REPLICAS).map(start).collect();
    replicas[0].handle().propose(b"before").wait().unwrap();

    // In a ring of five, each replica reaches a quorum, and none reaches all.
    for a in 1..=REPLICAS {
        for b in a + 2..=REPLICAS {
            if (a, b) != (1, REPLICAS) {
                network.cut(NodeId(a), NodeId(b));
            }
        }
    }
    let mut expected = String::from("before ");
    for (replica, number) in replicas.iter().zip(1..).cycle().take(20) {
        let command = format!("c{number}");
        replica.handle().propose(command.as_bytes()).wait().unwrap();
        expected += &command;
        expected.push(' ');
        assert_eq!(read(&replica.handle()), expected, "replica {number}");
    }
}

#[test]
fn failover_after_the_leader_stops() {
    let network = MemoryNetwork::new(2);
    let directory = tempfile::tempdir().unwrap();
    let mut replicas: Vec<_> = (1..=3)
        .map(|node| start(&network, node, StorageBackend::Memory, directory.path()))
        .collect();
    replicas[0].handle().propose(b"before").wait().unwrap();
    until("a leader", || leader(&replicas).is_some());

    let mut stopped = replicas.remove(leader(&replicas).unwrap());
    stopped.stop();
    replicas[0].handle().propose(b"after").wait().unwrap();
    assert_eq!(read(&replicas[1].handle()), "before after ");
}

#[test]
fn acknowledged_writes_survive_a_restart_of_all_replicas() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for medium in [StorageBackend::Emulated, StorageBackend::File] {
        let directory = directory.path().join(medium.to_string());
        for round in 0..3 {
            let network = MemoryNetwork::new(3 + round);
            let replicas: Vec<_> =
                (1..=3).map(|node| start(&network, node, medium, &directory)).collect();
            let handle = replicas[1].handle();
            handle.propose(format!("r{round}").as_bytes()).wait().unwrap();
            let expected: String = (0..=round).map(|round| format!("r{round} ")).collect();
            for replica in &replicas {
                assert_eq!(read(&replica.handle()), expected, "{medium}, round {round}");
            }
        }
    }
}

// Rule N4.
#[test]
fn a_replica_that_lost_its_log_follows_and_does_not_vote() {
    let network = MemoryNetwork::new(9);
    let directory = tempfile::tempdir().unwrap();
    let mut replicas: Vec<_> = (1..=3)
        .map(|node| start(&network, node, StorageBackend::Memory, directory.path()))
        .collect();
    replicas[0].handle().propose(b"before").wait().unwrap();
    until("a leader", || leader(&replicas).is_some());
    let follower = (leader(&replicas).unwrap() + 1) % 3;
    let node = replicas[follower].handle().status().node;
    replicas[follower].stop();
    replicas[follower] = start(&network, node.0, StorageBackend::Memory, directory.path());
    let handle = replicas[follower].handle();
    assert_eq!(read(&handle), "before ");
    until("the status is current", || handle.status().role == RoleName::Learner);
    assert!(!handle.status().votes);
    assert!(
        handle.status().unhealthy_reason().contains("cannot vote"),
        "{}",
        handle.status().unhealthy_reason()
    );
}

/// Rule V3: a replica with an old binary is started with an empty disk in an upgraded cluster.
#[test]
fn a_replica_applies_nothing_under_a_protocol_version_that_it_does_not_support() {
    let network = MemoryNetwork::new(9);
    let directory = tempfile::tempdir().unwrap();
    let start = |node, protocol| {
        start_with(&network, node, memory(directory.path(), node), |options| {
            options.protocol = protocol;
        })
    };
    let mut replicas: Vec<_> = (1..=3).map(|node| start(node, 2)).collect();
    until("the cluster uses version 2", || {
        replicas.iter().all(|replica| replica.handle().status().protocol == 2)
    });
    replicas.pop();
    replicas[0].handle().propose(b"new").wait().unwrap();

    let written = replicas[0].handle().applied_slot();
    replicas.push(start(3, 1));
    let outdated = replicas[2].handle();
    until("the outdated replica reaches the upgrade", || {
        matches!(outdated.status().problem, Some(Problem::Outdated))
    });
    assert!(outdated.status().applied_slot < written);
    let stale = outdated.query(b"", Consistency::Stale).wait();
    assert!(stale.is_err(), "{stale:?}");
}

#[test]
fn a_replica_whose_machine_was_rebooted_follows_and_does_not_vote() {
    let network = MemoryNetwork::new(10);
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let mut replicas: Vec<_> =
        (1..=3).map(|node| start(&network, node, StorageBackend::Emulated, home)).collect();
    replicas[0].handle().propose(b"before").wait().unwrap();
    until("a leader", || leader(&replicas).is_some());
    let follower = (leader(&replicas).unwrap() + 1) % 3;
    let node = replicas[follower].handle().status().node;

    // A restart of the process alone keeps the vote.
    replicas[follower].stop();
    replicas[follower] = start(&network, node.0, StorageBackend::Emulated, home);
    let handle = replicas[follower].handle();
    assert_eq!(read(&handle), "before ");
    until("it votes", || handle.status().votes && handle.status().problem.is_none());

    replicas[follower].stop();
    let next_boot = Boot(Boot::current().unwrap().0 + 1);
    let medium = MappedMedium::open_in(&home.join(node.to_string()), next_boot).unwrap();
    replicas[follower] = start_on(&network, node.0, Arc::new(medium));
    let handle = replicas[follower].handle();
    replicas[(follower + 1) % 3].handle().propose(b"after").wait().unwrap();
    assert_eq!(read(&handle), "before after ");
    until("the status is current", || handle.status().leader.is_some());
    let status = handle.status();
    assert!(!status.votes, "its promise may be lost");
    assert!(
        matches!(status.problem, Some(Problem::LogLostByReboot)),
        "{}",
        status.unhealthy_reason()
    );
}

// Rule N5.
#[test]
fn a_replica_of_another_cluster_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let ours = directory.path().join("ours");
    let theirs = directory.path().join("theirs");
    for (seed, home) in [(20, &ours), (21, &theirs)] {
        let network = MemoryNetwork::new(seed);
        let replicas: Vec<_> =
            (1..=3).map(|node| start(&network, node, StorageBackend::Emulated, home)).collect();
        for _ in 0..=seed {
            replicas[0].handle().propose(seed.to_string().as_bytes()).wait().unwrap();
        }
        until("all replicas are caught up", || {
            let slots: Vec<_> =
                replicas.iter().map(|replica| replica.handle().status().applied_slot).collect();
            slots.iter().all(|slot| *slot == slots[0])
        });
    }

    // Replica 3 starts with a directory of the other cluster, which has higher slots. Neither side
    // may accept entries of the other.
    let network = MemoryNetwork::new(22);
    let replicas = [
        start(&network, 1, StorageBackend::Emulated, &ours),
        start(&network, 2, StorageBackend::Emulated, &ours),
        start(&network, 3, StorageBackend::Emulated, &theirs),
    ];
    replicas[0].handle().propose(b"again").wait().unwrap();
    let expected = format!("{}again ", "20 ".repeat(21));
    assert_eq!(read(&replicas[1].handle()), expected);

    let outsider = replicas[2].handle();
    assert_eq!(outsider.status().leader, None);
    let stale = outsider.query(b"", Consistency::Stale).wait().unwrap();
    assert!("21 ".repeat(22).as_bytes().starts_with(&stale), "{stale:?}");
    assert!(replicas.iter().all(Runner::is_running));
}
