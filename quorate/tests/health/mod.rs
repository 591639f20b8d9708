//! Tests the health checks and the monitoring port with a plain counter.

mod monitoring;
mod successors;

use quorate::status::{Problem, Severity, Verdict};
use quorate::{Builder, Client, ClientOptions, Failure, Handle, NodeId, Reason, Replica};
use quorate_rig::machines::Counter;
use quorate_rig::{TIMEOUT, peers_of};
use quorate_support::network::MemoryNetwork;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Long enough for `safe_to_stop` to succeed if it were going to.
const BRIEF: Duration = Duration::from_millis(700);

/// Replicas with files, client ports and monitoring ports, on a network that a test can break.
struct Cluster {
    replicas: Vec<Replica>,
    network: MemoryNetwork,
    root: TempDir,
}

impl Cluster {
    /// Returns three replicas that are safe to stop.
    fn start() -> Self {
        Self::of(3)
    }

    fn of(count: u16) -> Self {
        Self::with(count, |builder| builder.clients("127.0.0.1:0").client_threads(1))
    }

    fn with(count: u16, adjust: fn(Builder) -> Builder) -> Self {
        let (root, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(1));
        let start = |node: u16| {
            let peers: Vec<_> = (1..=count).filter(|it| *it != node).map(NodeId).collect();
            adjust(Replica::builder(node))
                .members((1..=count).map(|node| format!("host-{node}:7101")))
                .transport(Box::new(network.endpoint(NodeId(node), &peers)))
                .directory(root.path().join(node.to_string()))
                .segment_bytes(1 << 20)
                .monitoring("127.0.0.1:0")
                .start(Counter::default())
                .unwrap()
        };
        let replicas: Vec<_> = (1..=count).map(start).collect();
        replicas.iter().for_each(crate::init);
        let cluster = Self { replicas, network, root };
        for node in 1..=count {
            cluster.verdict(node, |it| it.safe_to_stop);
        }
        cluster
    }

    fn replica(&self, node: u16) -> &Replica {
        &self.replicas[usize::from(node) - 1]
    }

    fn handle(&self, node: u16) -> Handle {
        self.replica(node).handle().with_timeout(TIMEOUT)
    }

    fn directory(&self, node: u16) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    /// The leader and the two followers.
    fn roles(&self) -> [u16; 3] {
        let leader = wait("a leader", || self.handle(1).leader());
        [leader.0, peers_of(leader)[0].0, peers_of(leader)[1].0]
    }

    /// Waits for a verdict that `is_expected`.
    #[track_caller]
    fn verdict(&self, node: u16, is_expected: impl Fn(&Verdict) -> bool) -> Verdict {
        let start = Instant::now();
        loop {
            let verdict = self.handle(node).health().wait().unwrap().verdict.unwrap();
            if is_expected(&verdict) {
                return verdict;
            }
            assert!(start.elapsed() < TIMEOUT, "replica {node}: {verdict:?}");
        }
    }

    /// Why `safe_to_stop` fails.
    #[track_caller]
    fn refusal(&self, node: u16) -> Reason {
        match self.handle(node).with_timeout(BRIEF).safe_to_stop().wait() {
            Err(Failure::Rejected(reason)) => reason,
            outcome => panic!("replica {node}: {outcome:?}"),
        }
    }
}

#[track_caller]
fn wait<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Both reach the leader, but they could not elect its successor.
#[test]
fn separated_followers_prevent_a_stop() {
    let cluster = Cluster::start();
    let [leader, one, other] = cluster.roles();
    cluster.handle(leader).safe_to_stop().wait().unwrap();

    cluster.network.cut(NodeId(one), NodeId(other));
    cluster.verdict(leader, |it| it.ready && it.reason.contains("and neither is replica"));
    assert_eq!(cluster.refusal(leader), Reason::QuorumAtRisk { healthy: 0, needed: 2 });
    let witness = format!("although replica {leader} is connected to both");
    cluster.verdict(one, |it| !it.safe_to_stop && it.reason.contains(&witness));
    cluster.refusal(one);

    cluster.network.heal_all();
    cluster.handle(leader).safe_to_stop().wait().unwrap();
}

#[test]
fn stopped_voter_prevents_a_stop() {
    let mut cluster = Cluster::of(5);
    cluster.replicas.pop();
    let verdict = cluster.verdict(1, |it| it.ready && it.reason.contains("start replica 5"));
    assert!(verdict.reason.contains("host-5:7101") && verdict.accepts_writes, "{verdict:?}");
    assert!(matches!(cluster.refusal(1), Reason::QuorumAtRisk { needed: 4, .. }));
}

/// Its connections stay up, and the cluster is idle, so only a new write can reveal it.
#[test]
fn silent_voter_prevents_a_stop() {
    let cluster = Cluster::start();
    let [leader, silent, _] = cluster.roles();
    cluster.network.stall(NodeId(silent), NodeId(leader));
    let expected = format!("replica {silent} has not persisted or applied slot");
    cluster.verdict(leader, |it| it.ready && it.reason.contains(&expected));
    cluster.refusal(leader);
}

#[test]
fn deleted_directory_fails_every_check() {
    let cluster = Cluster::start();
    fs::remove_dir_all(cluster.directory(1)).unwrap();
    let report = cluster.handle(1).health().wait().unwrap();
    let directory = cluster.directory(1).display().to_string();
    assert_eq!(report.problem, Some(Problem::DirectoryGone { directory }));
    let verdict = report.verdict.unwrap();
    assert!(!verdict.ready && !verdict.accepts_writes && !verdict.safe_to_stop, "{verdict:?}");
    assert!(matches!(
        cluster.handle(1).ready().wait(),
        Err(Failure::Rejected(Reason::Unhealthy(_)))
    ));
    assert!(matches!(cluster.refusal(1), Reason::Unhealthy(_)));

    // Its peers come to the same verdict, although it still votes and applies.
    cluster
        .verdict(2, |it| it.ready && it.reason.contains("replica 1 is starting or has a problem"));
    assert!(matches!(cluster.refusal(2), Reason::QuorumAtRisk { .. }));
}

#[test]
fn writes_need_a_durable_majority() {
    let cluster = Cluster::start();
    let write = || cluster.handle(1).propose(b"add").wait();
    let is_refused = || write() == Err(Failure::Rejected(Reason::NotDurable));
    fs::remove_dir_all(cluster.directory(1)).unwrap();
    cluster.verdict(1, |it| !it.ready);
    wait("a write", || write().ok());

    let (second, moved) = (cluster.directory(2), cluster.directory(9));
    fs::rename(&second, &moved).unwrap();
    wait("a refusal", || is_refused().then_some(()));
    fs::rename(&moved, &second).unwrap();
    wait("writes to resume", || write().ok());
}

#[test]
fn any_loss_of_the_log_stops_writes() {
    let remove = |prefix: &'static str| {
        move |directory: PathBuf| {
            for file in fs::read_dir(directory).unwrap().map(Result::unwrap) {
                if file.file_name().to_string_lossy().starts_with(prefix) {
                    fs::remove_file(file.path()).unwrap();
                }
            }
        }
    };
    let replace_with_a_copy = |directory: PathBuf| {
        let moved = directory.with_extension("moved");
        fs::rename(&directory, &moved).unwrap();
        fs::create_dir(&directory).unwrap();
        for file in fs::read_dir(moved).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), directory.join(file.file_name())).unwrap();
        }
    };
    let losses: [&dyn Fn(PathBuf); 3] =
        [&remove("superblock"), &remove("segment-"), &replace_with_a_copy];
    for lose in losses {
        let cluster = Cluster::of(1);
        lose(cluster.directory(1));
        cluster.verdict(1, |it| it.reason.contains("were removed or replaced"));
        let outcome = cluster.handle(1).propose(b"add").wait();
        assert_eq!(outcome, Err(Failure::Rejected(Reason::NotDurable)));
    }
}

/// Nothing examines the directory while the replica sleeps.
#[test]
fn sleeping_replica_checks_before_it_writes() {
    let quiesce = |it: Builder| it.adjust(|it| it.unstable.quiesce_after_heartbeats = 2);
    let cluster = Cluster::with(1, quiesce);
    let steps = || cluster.handle(1).status().counters.steps;
    wait("the replica to sleep", || {
        let before = steps();
        std::thread::sleep(BRIEF);
        (steps() == before).then_some(())
    });

    fs::remove_dir_all(cluster.directory(1)).unwrap();
    let outcome = cluster.handle(1).propose(b"add").wait();
    assert_eq!(outcome, Err(Failure::Rejected(Reason::NotDurable)));
}

#[test]
fn remote_writes_must_be_durable() {
    let cluster = Cluster::of(1);
    let address = cluster.replica(1).clients_address().unwrap().to_string();
    let mut options = ClientOptions::new([address]);
    options.timeout = Duration::from_secs(1);
    let client = Client::with_options(options).unwrap();
    wait("a write", || client.propose(b"add").wait().ok());

    fs::remove_dir_all(cluster.directory(1)).unwrap();
    cluster.verdict(1, |it| !it.ready);
    wait("the cause", || {
        let error = client.propose(b"add").wait().unwrap_err();
        error.to_string().contains("would not be durable").then_some(())
    });
}

#[test]
fn severity_decides_which_checks_fail() {
    let cluster = Cluster::start();
    for (severity, expected) in [
        (Severity::Warning, [true, true, true]),
        (Severity::Degraded, [true, true, true]),
        (Severity::WritesRejected, [false, true, true]),
        (Severity::UnsafeToRestart, [true, true, false]),
        (Severity::NotReady, [false, false, false]),
    ] {
        let problem = Problem::application("queue_full", severity, "add workers");
        cluster.handle(1).report_problems("queue", [problem.clone()]);
        wait("the problem", || (cluster.handle(1).status().problem? == problem).then_some(()));
        let own =
            cluster.verdict(1, |it| [it.accepts_writes, it.ready, it.safe_to_stop] == expected);
        assert!(format!("{own:?}").contains("add workers"), "{own:?}");
        cluster.verdict(2, |it| it.ready && it.safe_to_stop == expected[2]);
        if expected[2] {
            cluster.handle(2).safe_to_stop().wait().unwrap();
        } else {
            assert_eq!(cluster.refusal(1), Reason::Unhealthy("add workers".into()));
            cluster.refusal(2);
        }
    }

    let ready = cluster.handle(1).ready();
    cluster.handle(1).with_timeout(BRIEF).ready().wait().unwrap_err();
    cluster.handle(1).report_problems("queue", []);
    ready.wait().unwrap();
    cluster.handle(2).safe_to_stop().wait().unwrap();
}

#[test]
fn stopped_replica_still_answers() {
    let mut cluster = Cluster::of(1);
    let handle = cluster.handle(1);
    let owned = std::sync::Arc::new(handle.clone());
    let callback = std::sync::Arc::downgrade(&owned);
    handle.add_metrics(move |_, _| drop(owned.status()));
    cluster.replicas.clear();

    let verdict = handle.health().wait().unwrap().verdict.unwrap();
    assert_eq!((verdict.ready, &*verdict.reason), (false, "this replica was stopped"));
    assert_eq!(callback.strong_count(), 0, "a callback that owns a handle must not leak");
}
