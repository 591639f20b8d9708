//! Tests that a state machine that is slow, panics or waits for its own replica does not stop the
//! cluster.

use crate::runner::Runner;
use crate::threads::Cluster;
use bytes::BytesMut;
use quorate_pmem_log::StorageBackend;
use quorate_replica::Problem;
use quorate_replica::{
    Consistency, Context, Failure, Handle, NodeOptions, Reason, StateMachine, Status,
};
use quorate_rig::TIMEOUT;
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// Executes `hold` until the gate opens, `slow` for two seconds if it leads, and panics on `panic`.
/// Counts all other commands.
struct Machine {
    gate: Arc<Gate>,
    own: Arc<OnceLock<Handle>>,
    count: u8,
}

#[derive(Default)]
struct Gate(Mutex<bool>, Condvar);

impl Gate {
    fn open(&self) {
        *self.0.lock().unwrap() = true;
        self.1.notify_all();
    }

    fn pass(&self) {
        drop(self.1.wait_while(self.0.lock().unwrap(), |is_open| !*is_open).unwrap());
    }
}

impl StateMachine for Machine {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        match command {
            b"hold" => self.gate.pass(),
            b"slow" => {
                let status = self.own.get().unwrap().status();
                if status.leader == Some(status.node) {
                    std::thread::sleep(Duration::from_secs(2));
                }
            }
            b"long" => std::thread::sleep(Duration::from_secs(3)),
            b"panic" => panic!("a bug in the application"),
            b"ask" => {
                let answer = self.own.get().unwrap().query(b"", Consistency::Stale).wait();
                assert_eq!(answer, Err(Failure::Unknown(Reason::InsideStateMachine)));
            }
            _ => self.count += 1,
        }
        reply.extend_from_slice(&[self.count]);
    }

    fn query(&self, _: &Context, query: &[u8], reply: &mut BytesMut) {
        if query == b"scan" {
            std::thread::sleep(Duration::from_millis(15));
        }
        reply.extend_from_slice(&[self.count]);
    }

    quorate_rig::no_checkpoints!();
}

struct Running {
    replicas: Vec<Runner>,
    gate: Arc<Gate>,
}

impl Running {
    /// Starts three replicas and waits for a leader.
    fn start() -> Self {
        Self::with(|_| {})
    }

    fn with(adjust: fn(&mut NodeOptions)) -> Self {
        let cluster = Cluster { medium: StorageBackend::Memory, ..Cluster::new(3, adjust) };
        let gate = Arc::new(Gate::default());
        let start = |node| {
            let own = Arc::new(OnceLock::new());
            let machine = Machine { gate: Arc::clone(&gate), own: Arc::clone(&own), count: 0 };
            let runner = cluster.start(node, machine);
            own.set(runner.handle()).unwrap();
            runner
        };
        let replicas = (1..=3).map(start).collect();
        let cluster = Self { replicas, gate };
        assert_eq!(&cluster.replicas[0].handle().propose(b"x").wait().unwrap()[..], [1]);
        cluster
    }

    fn status(&self, at: usize) -> Status {
        self.replicas[at].handle().status()
    }

    /// The index of the leader.
    fn leader(&self) -> usize {
        let leader = || (0..3).find(|at| self.status(*at).leader == Some(self.status(*at).node));
        wait("a leader", leader)
    }
}

fn wait<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < deadline, "timeout: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Much longer than the delays on a loaded host, which would also cause elections, but shorter than
/// the `slow` command.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(1_500);

fn patient(options: &mut NodeOptions) {
    options.election_timeout_min = ELECTION_TIMEOUT;
    options.unstable.election_timeout_max = Some(ELECTION_TIMEOUT * 5 / 4);
    options.request_timeout = TIMEOUT;
}

#[test]
fn busy_state_machines_leave_the_leader_in_office() {
    let mut cluster = Running::with(patient);
    let leader = cluster.leader();
    let ballot = cluster.status(leader).ballot;
    let held = cluster.replicas[leader].handle().propose(b"hold");

    // All replicas execute the command, for longer than an election timeout.
    for at in 0..3 {
        let reason = || match cluster.status(at).problem? {
            Problem::StateMachineSlow { subject, .. } if subject.starts_with("slot") => {
                Some(subject)
            }
            _ => None,
        };
        let reason = wait("a report of the command", reason);
        assert!(reason.contains("a command of 4 bytes"), "{reason}");
    }
    // There is no event for an election that does not happen, so we have to sleep.
    std::thread::sleep(ELECTION_TIMEOUT * 3 / 2);
    for at in 0..3 {
        let status = cluster.status(at);
        assert_eq!((status.ballot, status.votes), (ballot, true));
    }

    // A command is committed meanwhile, and a replica stops and releases its files.
    let committed = cluster.status(leader).commit_slot;
    let next = cluster.replicas[leader].handle().propose(b"x");
    wait("a commit", || (cluster.status(leader).commit_slot > committed).then_some(()));
    let follower = (leader + 1) % 3;
    let handle = cluster.replicas[follower].handle();
    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| cluster.replicas[follower].stop());
        wait("the stop", || (handle.is_stopped() && !handle.status().votes).then_some(()));
        assert!(!stopping.is_finished(), "the state machine is still in use");
        cluster.gate.open();
    });
    assert_eq!(&held.wait().unwrap()[..], [1]);
    assert_eq!(&next.wait().unwrap()[..], [2]);
    assert_eq!(cluster.status(leader).ballot, ballot);
}

#[test]
#[ignore = "very slow"]
fn long_followers_answer_reads_during_ten_slow_commands_of_the_leader() {
    let cluster = Running::with(patient);
    let leader = cluster.leader();
    let ballot = cluster.status(leader).ballot;
    let is_busy = || cluster.status(leader).unhealthy_reason().contains("a command of 4 bytes");

    for _ in 0..10 {
        let slow = cluster.replicas[leader].handle().propose(b"slow");
        wait("a report of the command", || is_busy().then_some(()));
        for follower in (0..3).filter(|at| *at != leader) {
            let read = cluster.replicas[follower].handle().query(b"", Consistency::Linearizable);
            assert_eq!(&read.wait().unwrap()[..], [1]);
        }
        assert!(is_busy(), "the reads waited for the command");

        slow.wait().unwrap();
        wait("the end of the report", || (!is_busy()).then_some(()));
    }
    assert!((0..3).all(|at| cluster.status(at).ballot == ballot));
}

#[test]
fn panic_names_the_command_and_leaves_the_log_and_the_vote() {
    let cluster = Running::start();
    let handle = cluster.replicas[0].handle();
    let outcome = handle.propose(b"panic").wait();
    assert_eq!(outcome, Err(Failure::Unknown(Reason::StateMachineFailed)));
    let outcome = handle.query(b"", Consistency::Stale).wait();
    assert_eq!(outcome, Err(Failure::Rejected(Reason::StateMachineFailed)));

    let is_reported =
        |status: &Status| matches!(status.problem, Some(Problem::StateMachineFailed { .. }));
    let failed = || Some(cluster.status(0)).filter(is_reported);
    let status = wait("a report", failed);
    let reason = status.unhealthy_reason();
    assert!(status.votes && cluster.replicas[0].is_running());
    for part in ["slot ", "a command of 5 bytes", "a bug in the application"] {
        assert!(reason.contains(part), "{reason}");
    }
    wait("no leader", || (0..3).all(|at| cluster.status(at).leader.is_none()).then_some(()));
}

// Rule R15.
#[test]
fn a_command_does_not_wait_for_all_queries_before_it() {
    let cluster = Running::start();
    let handle = cluster.replicas[cluster.leader()].handle();
    let mut scans: Vec<_> = (0..300).map(|_| handle.query(b"scan", Consistency::Stale)).collect();
    assert_eq!(&handle.propose(b"x").wait().unwrap()[..], [2]);

    // The others are dropped, and no longer run.
    let last = scans.pop().unwrap();
    drop(scans);
    assert_eq!(&last.wait().unwrap()[..], [2]);
}

#[test]
fn state_machine_cannot_wait_for_its_own_replica() {
    let cluster = Running::start();
    assert_eq!(&cluster.replicas[1].handle().propose(b"ask").wait().unwrap()[..], [1]);
}

// Rule S17.
#[test]
fn a_command_that_outlasts_the_timeout_and_those_queued_after_it_get_their_replies() {
    let cluster = Running::with(|options| options.execution_grace = TIMEOUT);
    let follower = cluster.replicas[(cluster.leader() + 1) % 3].handle();
    let follower = follower.with_timeout(Duration::from_secs(2));
    for pending in [follower.propose(b"long"), follower.propose(b"x")] {
        pending.wait().unwrap();
    }
}
