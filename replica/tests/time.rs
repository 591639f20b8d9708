//! Tests replicated time on replicas with arbitrary wall clocks.

use crate::runner::Runner;
use bytes::BytesMut;
use quorate_consensus::{Nanos, NodeId};
use quorate_pmem_log::{LogOptions, StorageBackend, open_medium};
use quorate_replica::{
    CheckpointView, Clock, Consistency, Context, Handle, LeaderEligibility, Node, Pending, Problem,
    Severity, StateMachine,
};
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Records timestamps, and has one deadline.
#[derive(Clone, Default)]
struct Stamps {
    commands: Arc<Mutex<Vec<u64>>>,
    advances: Arc<Mutex<Vec<u64>>>,
    deadline: Arc<Mutex<Option<u64>>>,
    on_set_back: Option<fn() -> io::Result<()>>,
}

impl StateMachine for Stamps {
    fn apply(&mut self, context: &Context, _: &[u8], _: &mut BytesMut) {
        self.commands.lock().unwrap().push(context.time_ms);
    }

    /// Replies with whether the deadline is still set.
    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&[u8::from(self.next_deadline_ms().is_some())]);
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        *self.deadline.lock().unwrap()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.advances.lock().unwrap().push(context.time_ms);
        let mut deadline = self.deadline.lock().unwrap();
        *deadline = deadline.filter(|due| *due > context.time_ms);
        Ok(())
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.deadline.lock().unwrap().iter_mut().for_each(|due| *due -= by_ms);
        self.on_set_back.map_or(Ok(()), |call| call())
    }

    quorate_rig::no_checkpoints!();
}

/// A single replica, whose clock is therefore the majority's clock.
struct Stepped {
    node: Node,
    now: Nanos,
    wall_ms: u64,
}

impl Stepped {
    fn start(machine: Stamps) -> Self {
        let mut start = Start::of(NodeId(1));
        start.options.internal.contacts = vec![NodeId(1)];
        let transport = MemoryNetwork::new(1).endpoint(NodeId(1), &[]);
        let mut stepped =
            Self { node: start.node(transport, machine), now: Nanos(0), wall_ms: 5_000 };
        stepped.turns(1_000);
        stepped
    }

    /// Runs `count` iterations of 1 ms each.
    fn turns(&mut self, count: u64) {
        for _ in 0..count {
            self.now = self.now + Nanos::MILLISECOND;
            self.wall_ms += 1;
            self.node.step(Clock { now: self.now, wall_ms: self.wall_ms });
        }
    }

    fn propose(&mut self, handle: &Handle) {
        let done = handle.propose(b"x");
        self.turns(100);
        done.wait().unwrap();
    }
}

// Rule T1: timestamps never decrease, even if the clock of the leader does.
#[test]
fn time_stamps_do_not_follow_a_clock_that_was_set_back() {
    let machine = Stamps::default();
    let mut stepped = Stepped::start(machine.clone());
    let handle = stepped.node.handle();
    for wall_ms in [10_000, 20_000, 15_000, 1_000, 30_000] {
        stepped.wall_ms = wall_ms;
        stepped.propose(&handle);
    }
    // Time that is ahead of the clock runs slower by a tenth.
    assert_eq!(*machine.commands.lock().unwrap(), [10_001, 20_001, 20_100, 20_190, 30_001]);
}

// Rule T3: the leader commits a timestamp at a deadline of the state machine.
#[test]
fn a_deadline_without_commands_gets_a_tick() {
    let machine = Stamps::default();
    let mut stepped = Stepped::start(machine.clone());
    let handle = stepped.node.handle();
    let deadline = stepped.wall_ms + 600;
    *machine.deadline.lock().unwrap() = Some(deadline);
    stepped.propose(&handle);

    stepped.turns(499);
    assert!(machine.advances.lock().unwrap().iter().all(|time_ms| *time_ms < deadline));
    stepped.turns(100);
    assert_eq!(machine.advances.lock().unwrap().last(), Some(&deadline));
    assert_eq!(machine.commands.lock().unwrap().len(), 1, "a timestamp is not a command");
    let status = handle.status();
    stepped.turns(500);
    assert_eq!(handle.status().commit_slot, status.commit_slot, "one timestamp per deadline");
}

// Rule T5.
#[test]
fn a_deadline_in_the_past_gets_a_tick() {
    let machine = Stamps::default();
    let mut stepped = Stepped::start(machine.clone());
    let handle = stepped.node.handle();
    stepped.propose(&handle);

    // The replica asks for the deadline after each task, and a query makes no timestamp.
    *machine.deadline.lock().unwrap() = Some(1);
    let _read = handle.query(b"", Consistency::Stale);
    stepped.turns(10);
    assert_eq!(machine.next_deadline_ms(), None);
}

// Rule T5.
#[test]
fn a_read_long_after_a_deadline_waits_for_its_tick() {
    let network = MemoryNetwork::new(1);
    let machines: [Stamps; 3] = Default::default();
    let nodes = members().into_iter().zip(machines.clone());
    let nodes = nodes.map(|(node, machine)| {
        let mut start = Start::of(node);
        start.options.window_slots_max = 1;
        start.node_in(&network, machine)
    });
    let mut cluster = Driven::new(nodes, Nanos::MILLISECOND);
    cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
    let leader = cluster.leader().unwrap();
    let deadline = cluster.right_ms() + 300;
    for machine in &machines {
        *machine.deadline.lock().unwrap() = Some(deadline);
    }
    stamp(&mut cluster, &machines[leader], leader);

    // The leader's window holds one slot, so that the tick waits behind a command.
    cluster.within(1_000, "the time before", |cluster| cluster.right_ms() + 10 >= deadline);
    let handle = cluster.node(leader).handle();
    let _before = handle.propose(b"x");
    cluster.pause_only(&[(leader + 1) % 3, (leader + 2) % 3]);
    cluster.turns(100);
    let read = handle.query(b"", Consistency::Linearizable);
    cluster.pause_only(&[]);
    cluster.turns(100);
    assert_eq!(read.wait().unwrap()[..], [0]);
}

/// Proposes a command at the replica at `at`, and returns its timestamp.
fn stamp(cluster: &mut Driven, machine: &Stamps, at: usize) -> u64 {
    let done = cluster.node(at).handle().propose(b"x");
    let before = machine.commands.lock().unwrap().len();
    cluster.within(2_000, "the command is applied", |_| {
        machine.commands.lock().unwrap().len() > before
    });
    done.wait().unwrap();
    *machine.commands.lock().unwrap().last().unwrap()
}

/// Three replicas with a leader, whose wall clocks are all two hours ahead.
fn two_hours_ahead() -> (Driven, [Stamps; 3]) {
    let network = MemoryNetwork::new(1);
    let machines: [Stamps; 3] = Default::default();
    let nodes = members().into_iter().zip(machines.clone());
    let nodes = nodes.map(|(node, machine)| Start::of(node).node_in(&network, machine));
    let mut cluster = Driven::new(nodes, Nanos::MILLISECOND);
    cluster.leads_ms = vec![7_200_000; 3];
    cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
    (cluster, machines)
}

// Rule T4: a leader with a wrong clock does not change the time, nor does its successor.
#[test]
fn one_clock_does_not_decide_the_time() {
    let (mut cluster, machines) = two_hours_ahead();

    let leader = cluster.leader().unwrap();
    for lead_ms in [7_200_000, 10_800_000, 3_600_000] {
        cluster.leads_ms[leader] = lead_ms;
        cluster.turns(100);
        let right_ms = cluster.right_ms() + 7_200_000;
        let stamp_ms = stamp(&mut cluster, &machines[leader], leader);
        assert!(stamp_ms.abs_diff(right_ms) < 100, "{stamp_ms} at {right_ms}");
    }
    let skew_ms = cluster.node(leader).status().clock_skew_ms;
    assert!((-3_600_100..=-3_599_900).contains(&skew_ms), "{skew_ms}");

    cluster.leads_ms[leader] = 10_800_000;
    cluster.turns(100);
    cluster.nodes[leader] = None;
    cluster.within(5_000, "the next leader", |cluster| cluster.leader().is_some());
    let next = cluster.leader().unwrap();
    let right_ms = cluster.right_ms() + 7_200_000;
    let stamp_ms = stamp(&mut cluster, &machines[next], next);
    assert!(stamp_ms.abs_diff(right_ms) < 100, "{stamp_ms} at {right_ms}");
}

// Rule T6.
#[test]
fn time_that_is_ahead_of_all_clocks_is_a_problem_until_it_is_reset() {
    let (mut cluster, machines) = two_hours_ahead();
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    let deadline = stamp(&mut cluster, &machines[leader], leader) + 20_000;

    cluster.leads_ms = vec![0; 3];
    let all_have = |cluster: &Driven, is_it: fn(Option<Problem>) -> bool| {
        cluster.nodes.iter().flatten().all(|node| is_it(node.status().problem))
    };
    cluster.within(15_000, "the problem", |cluster| {
        all_have(cluster, |it| matches!(it, Some(Problem::TimeAhead { ahead_ms: 7_190_000.. })))
    });
    machines.iter().for_each(|machine| *machine.deadline.lock().unwrap() = Some(deadline));
    let remaining_ms = deadline - stamp(&mut cluster, &machines[leader], leader);
    let due_ms = cluster.right_ms() + remaining_ms;

    // Only the leader takes the request, and two requests count as one.
    let requests = [follower, leader, leader].map(|at| cluster.node(at).handle().reset_time());
    cluster.turns(100);
    assert_eq!(requests.map(|request| request.wait().is_ok()), [false, true, true]);
    assert!(all_have(&cluster, |problem| problem.is_none()));

    // The next leader continues with the new time, and the deadline has kept its remaining time.
    cluster.nodes[leader] = None;
    cluster.within(5_000, "the next leader", |cluster| cluster.leader().is_some());
    let stamp_ms = stamp(&mut cluster, &machines[follower], follower);
    assert!(stamp_ms.abs_diff(cluster.right_ms()) < 100, "{stamp_ms}");
    cluster.within(25_000, "the deadline", |_| machines[follower].next_deadline_ms().is_none());
    assert!(cluster.right_ms().abs_diff(due_ms) < 100, "{} for {due_ms}", cluster.right_ms());
}

fn nodes_that_quiesce() -> Vec<Node> {
    let network = MemoryNetwork::new(1);
    let start = |node| {
        let mut start = Start::of(node);
        start.options.unstable.quiesce_after_heartbeats = 2;
        start.node_in(&network, Stamps::default())
    };
    members().into_iter().map(start).collect()
}

// Rule T4: the last rows before a long pause are not mistaken for readings from late clocks.
#[test]
fn quiescence_does_not_change_the_time() {
    let mut nodes = nodes_that_quiesce();

    // Messages take no time, and then the replicas sleep until the first timer.
    let mut now = Nanos(0);
    let mut pause_max = Nanos(0);
    while now < Nanos::from_millis(200_000) {
        let clock = Clock { now, wall_ms: 1_000_000 + now.0 / 1_000_000 };
        let mut next = Nanos::MAX;
        for _ in 0..10 {
            next = nodes.iter_mut().map(|node| node.step(clock).next).min().unwrap();
        }
        for status in nodes.iter().map(Node::status) {
            assert!(status.clock_skew_ms.abs() < 100, "{} at {now:?}", status.clock_skew_ms);
            assert!(status.time_skew_ms.abs() < 100, "{} at {now:?}", status.time_skew_ms);
        }
        pause_max = pause_max.max(next.since(now));
        now = next.max(now + Nanos::MILLISECOND);
    }
    assert!(pause_max > Nanos::from_millis(10_000), "never quiescent: {pause_max:?}");
}

#[test]
fn the_status_is_current_before_a_quiescent_replica_sleeps() {
    let mut nodes = nodes_that_quiesce();

    // Run iterations at irregular times, so that some closely follow the last publication.
    let mut sleeps = 0;
    for millisecond in (0..3_000).map(|turn| turn * turn / 100) {
        let clock =
            Clock { now: Nanos::from_millis(millisecond), wall_ms: 1_000_000 + millisecond };
        for node in &mut nodes {
            if node.step(clock).next > clock.now + Nanos::from_millis(1_000) {
                sleeps += 1;
                assert_eq!(node.handle().status().counters, node.status().counters);
            }
        }
    }
    assert!(sleeps > 0, "never quiescent");
}

#[test]
fn a_quiescent_replica_tells_its_peers_of_its_health_before_it_sleeps() {
    let mut nodes = nodes_that_quiesce();
    let clock = |ms| Clock { now: Nanos::from_millis(ms), wall_ms: 1_000_000 + ms };
    for millisecond in 0..3_000 {
        for node in &mut nodes {
            node.step(clock(millisecond));
        }
    }
    let is_healthy = |nodes: &[Node]| nodes[1].status().peers[0].healthy;
    assert!(is_healthy(&nodes));

    // The report wakes the first replica once. After that, only its own timer does.
    let problem = Problem::application("queue_full", Severity::NotReady, "add workers");
    nodes[0].handle().report_problems("queue", [problem]);
    let mut next = Nanos(0);
    for now in (4_000..5_000).map(clock) {
        if now.now >= next {
            next = nodes[0].step(now).next;
        }
        nodes[1].step(now);
    }
    assert!(!is_healthy(&nodes));
}

fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

// Rule T1: a command's timestamp is not older than the command, however long its iteration takes.
#[test]
fn a_command_that_arrives_in_the_middle_of_a_turn_gets_a_later_time_stamp() {
    let machine = Stamps::default();
    let handle: Arc<OnceLock<Handle>> = Arc::default();
    let proposed: Arc<Mutex<Vec<(u64, Pending)>>> = Arc::default();

    let mut start = Start::at_random(NodeId(1));
    start.options.internal.contacts = vec![NodeId(1)];
    let own = Arc::clone(&handle);
    let sent = Arc::clone(&proposed);
    // The replica calls this after it has read the clock, and before it takes its requests.
    start.options.internal.leader_eligible = LeaderEligibility::new(move || {
        std::thread::sleep(Duration::from_millis(10));
        if let Some(handle) = own.get() {
            sent.lock().unwrap().push((wall_ms(), handle.propose(b"x")));
        }
        true
    });
    let transport = MemoryNetwork::new(1).endpoint(NodeId(1), &[]);
    let runner = Runner::start(start.node(transport, machine.clone()), Duration::ZERO).unwrap();
    quorate_rig::until("a leader", || runner.handle().status().leader.is_some());
    handle.set(runner.handle()).unwrap();
    quorate_rig::until("commands", || machine.commands.lock().unwrap().len() >= 10);
    drop(runner);

    let stamps = machine.commands.lock().unwrap().clone();
    for ((sent_ms, _), stamp_ms) in proposed.lock().unwrap().iter().zip(stamps) {
        // Clocks are compared in whole milliseconds.
        assert!(stamp_ms + 1 >= *sent_ms, "{stamp_ms} after {sent_ms}");
    }
}

#[test]
fn a_failure_in_set_time_back_takes_the_replica_out_of_service() {
    for fault in [|| Err(io::Error::other("injected")), || panic!("injected")] {
        let mut stepped = Stepped::start(Stamps { on_set_back: Some(fault), ..Stamps::default() });
        let handle = stepped.node.handle();
        for wall_ms in [1_000_000, 10_000] {
            stepped.wall_ms = wall_ms;
            stepped.propose(&handle);
        }
        let _reset = handle.reset_time();
        stepped.turns(100);
        assert!(stepped.node.status().unhealthy_reason().contains("injected"));
    }
}

/// Can be backed up, unlike [`Stamps`].
struct Stateless;

impl StateMachine for Stateless {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a sole voter in `directory` with a clock that starts at `wall_ms`. Returns the round of its
/// ballot, and a backup.
fn lead(directory: &Path, wall_ms: u64) -> (u64, Vec<u8>) {
    let mut start = Start::of(NodeId(1));
    start.options.internal.contacts = vec![NodeId(1)];
    // The seed gives the session ID, and the backup remembers the earlier ones.
    start.options.internal.seed = wall_ms + 2;
    start.medium = open_medium(StorageBackend::Emulated, directory).unwrap();
    let node = start.node(MemoryNetwork::new(1).endpoint(NodeId(1), &[]), Stateless);
    let handle = node.handle().with_timeout(Duration::from_secs(3_600));
    let worker = node.checkpoint_steps();
    let mut stepped = Stepped { node, now: Nanos(0), wall_ms };
    let client = std::thread::spawn(move || {
        handle.ready().wait().unwrap();
        handle.propose(b"1").wait().unwrap();
        let mut backup = Vec::new();
        handle.backup(&mut backup).unwrap();
        (handle.status().ballot.round, backup)
    });
    quorate_rig::until("a backup", || {
        stepped.turns(20);
        worker.step();
        client.is_finished()
    });
    client.join().unwrap()
}

// Rule N12.
#[test]
fn ballots_rise_across_restores() {
    const HOUR_MS: u64 = 3_600_000;
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let restore = |name: &str, backup: &[u8], wall_ms| {
        let directory = home.path().join(name);
        let medium = StorageBackend::Emulated;
        let log = LogOptions {
            directory: directory.clone(),
            medium,
            node: NodeId(1),
            segment_bytes: Start::of(NodeId(1)).segment_bytes,
        };
        quorate_replica::restore(backup, &[log], || 7).unwrap();
        lead(&directory, wall_ms)
    };

    let (original, backup) = lead(&home.path().join("original"), 1_000 * HOUR_MS);
    let (first, _) = restore("first", &backup, 1_001 * HOUR_MS);
    let (second, backup) = restore("second", &backup, 1_002 * HOUR_MS);
    let (without_clock, _) = restore("third", &backup, 0);
    let rounds = [original, first, second, without_clock];
    assert!(rounds.is_sorted_by(|earlier, later| earlier < later), "{rounds:?}");
}
