//! Tests checkpoints over the in-memory transport: taking them, trimming the log, restoring them,
//! and sending them to replicas that are too far behind to catch up from a log.

use crate::runner::Runner;
use crate::threads::Cluster;
use bytes::BytesMut;
use quorate_consensus::{NodeId, RoleName, Slot};
use quorate_pmem_log::StorageBackend;
use quorate_replica::{
    CheckpointView, Consistency, Context, Failure, Handle, NodeOptions, Notification, Reason,
    StateMachine,
};
use quorate_rig::{Start, until};
use quorate_support::network::MemoryNetwork;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Appends each command to a list. A query returns the list.
#[derive(Default)]
struct Appender(Arc<Vec<u8>>);

impl StateMachine for Appender {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        let list = Arc::make_mut(&mut self.0);
        list.extend_from_slice(command);
        list.push(b' ');
        reply.extend_from_slice(list.len().to_string().as_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let bytes = Arc::clone(&self.0);
        Some(CheckpointView::new(move |out| out.write_all(&bytes)))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut list = Vec::new();
        image.read_to_end(&mut list)?;
        self.0 = Arc::new(list);
        Ok(())
    }
}

/// The same without checkpoints.
#[derive(Default)]
struct WithoutCheckpoints(Appender);

impl StateMachine for WithoutCheckpoints {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0.apply(context, command, reply);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        self.0.query(context, query, reply);
    }

    quorate_rig::no_checkpoints!();
}

/// Proposes commands one after the other, so that each gets its own slot.
fn write(handle: &Handle, from: usize, to: usize) {
    for number in from..to {
        handle.propose(format!("command-{number:05}").as_bytes()).wait().unwrap();
    }
}

fn expected(to: usize) -> String {
    (0..to).map(|number| format!("command-{number:05} ")).collect()
}

fn read(handle: &Handle) -> String {
    let bytes = handle.query(b"", Consistency::Linearizable).wait().unwrap();
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn stop(replica: &mut Runner) {
    let handle = replica.handle();
    replica.stop();
    assert!(handle.is_stopped());
}

// Rules K1, K3, K7.
#[test]
fn restored_and_replayed_replicas_have_the_same_state() {
    let cluster = Cluster::new(1, |options| options.stop_timeout = Duration::ZERO);
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    write(&replicas[0].handle(), 0, 300);
    let checkpoint = || replicas[0].handle().checkpoint().wait().unwrap();
    let mut taken = checkpoint();
    assert!(taken.bytes > expected(300).len() as u64, "{taken:?}");
    // The comparison that a request starts takes a slot.
    until("an unchanged state", || std::mem::replace(&mut taken, checkpoint()) == taken);

    write(&replicas[1].handle(), 300, 400);
    replicas.iter_mut().for_each(stop);
    let replicas: Vec<_> = (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    for replica in &replicas {
        assert_eq!(read(&replica.handle()), expected(400));
    }
    let restored = replicas[0].handle().status().checkpoints;
    assert_eq!(restored.newest_slot, taken.slot);
    assert_eq!(replicas[1].handle().status().checkpoints.kept, 0, "replayed from the log");

    // I14: all replicated state agrees.
    write(&replicas[2].handle(), 400, 410);
    until("equal digests at equal slots", || {
        let status: Vec<_> = replicas.iter().map(|replica| replica.handle().status()).collect();
        status
            .iter()
            .all(|one| (one.applied_slot, one.digest) == (status[0].applied_slot, status[0].digest))
            && status[0].applied_slot > taken.slot
    });
}

/// Sleeps for as many milliseconds as the first byte of a command states.
#[derive(Default)]
struct Sleeper(Appender);

impl StateMachine for Sleeper {
    fn apply(&mut self, _: &Context, command: &[u8], _: &mut BytesMut) {
        std::thread::sleep(Duration::from_millis(command[0].into()));
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        self.0.checkpoint(version)
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        self.0.restore(image, version)
    }
}

#[test]
fn short_commands_that_take_long_make_a_checkpoint_due() {
    // The short commands are sampled. During the long ones, the standby thread runs the event loop.
    for (milliseconds, count) in [(2, 150), (200, 3)] {
        let cluster = Cluster::new(1, |options| {
            options.checkpoint_replay_time = Duration::from_millis(100);
        });
        let replicas = [1, 2, 3].map(|node| cluster.start(node, Sleeper::default()));
        for _ in 0..count {
            replicas[0].handle().propose(&[milliseconds]).wait().unwrap();
        }
        until("a checkpoint at each replica", || {
            replicas.iter().all(|replica| replica.handle().status().checkpoints.taken > 0)
        });
    }
}

/// A checkpoint every 100 slots, so that the logs are trimmed soon.
fn often(options: &mut NodeOptions) {
    options.unstable.checkpoint_slots = 100;
}

fn trimmed_beyond(replica: &Runner, slot: u64) -> bool {
    replica.handle().status().checkpoints.log_first > Slot(slot)
}

// Rules K5, K6.
#[test]
fn a_replica_that_was_down_for_long_fetches_a_checkpoint() {
    let cluster = Cluster::new(2, often);
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    write(&replicas[0].handle(), 0, 50);
    until("all replicas are caught up", || replicas[2].handle().status().applied_slot >= Slot(50));
    stop(&mut replicas[2]);

    // On a busy machine a checkpoint takes long, and only later ones trim the log enough.
    let mut written = 50;
    until("both logs are trimmed, and one is small", || {
        write(&replicas[0].handle(), written, written + 50);
        written += 50;
        let left = replicas[0].handle().status().checkpoints.log_disk_bytes;
        replicas[..2].iter().all(|replica| trimmed_beyond(replica, 200)) && left <= 8 * (64 << 10)
    });

    let mut notifications = replicas[0].handle().subscribe();
    write(&replicas[0].handle(), written, written + 1);
    written += 1;
    let taken = replicas[0].handle().checkpoint().wait().unwrap();
    let mut received = Vec::new();
    until("a notification of the checkpoint", || {
        received.extend(std::iter::from_fn(|| notifications.try_recv()));
        received.contains(&Notification::CheckpointTaken(taken.slot))
    });

    let third = cluster.node(3, Appender::default());
    let handle = third.handle();
    let mut notifications = handle.subscribe();
    replicas[2] = Runner::start(third, Duration::ZERO).unwrap();
    let mut received = Vec::new();
    until("notifications of the fetched and restored checkpoint", || {
        received.extend(std::iter::from_fn(|| notifications.try_recv()));
        let slot = received.iter().find_map(|notification| match notification {
            Notification::CheckpointReceived(slot) => Some(*slot),
            _ => None,
        });
        slot.is_some_and(|slot| received.contains(&Notification::Restored(slot)))
    });
    until("the status is current", || handle.status().checkpoints.received > 0);
    assert_eq!(read(&handle), expected(written));
    until("it votes", || handle.status().votes);

    // With another replica down, each commit needs its vote.
    stop(&mut replicas[1]);
    write(&handle, written, written + 50);
    assert_eq!(read(&replicas[0].handle()), expected(written + 50));

    // After a restart it does not use entries that it accepted before the checkpoint.
    stop(&mut replicas[2]);
    replicas[2] = cluster.start(3, Appender::default());
    assert_eq!(read(&replicas[2].handle()), expected(written + 50));
}

/// An [`Appender`] that restores a checkpoint only when it is permitted to.
struct Paused {
    machine: Appender,
    /// Whether a restore has begun, and whether it may continue.
    begun: Arc<AtomicBool>,
    permitted: Arc<AtomicBool>,
}

impl StateMachine for Paused {
    fn application_name(&self) -> Option<&'static str> {
        Some("Appender")
    }

    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.machine.apply(context, command, reply);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        self.machine.query(context, query, reply);
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        self.machine.checkpoint(version)
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        self.begun.store(true, Ordering::Relaxed);
        until("the restore may continue", || self.permitted.load(Ordering::Relaxed));
        self.machine.restore(image, version)
    }
}

/// Bytes of log between two checkpoints of [`small_log`].
const SMALL_LOG_BYTES: u64 = 64 << 10;

fn small_log(options: &mut NodeOptions) {
    options.checkpoint_log_bytes = SMALL_LOG_BYTES;
    options.checkpoints_kept = 1;
}

// Rules K5, K6.
#[test]
#[ignore = "slow"]
fn a_replica_catches_up_with_one_checkpoint_however_much_is_written_meanwhile() {
    // Otherwise the restart would begin with restoring the stop's own checkpoint.
    let cluster = Cluster::new(7, |options| {
        small_log(options);
        options.stop_timeout = Duration::ZERO;
    });
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    write(&replicas[0].handle(), 0, 1);
    stop(&mut replicas[2]);
    let command = vec![b'x'; 4 << 10];
    let write = || drop(replicas[0].handle().propose(&command).wait().unwrap());
    until("both logs are trimmed", || {
        write();
        replicas[..2].iter().all(|replica| trimmed_beyond(replica, 10))
    });

    let begun = Arc::new(AtomicBool::new(false));
    let permitted = Arc::default();
    let machine = Paused {
        machine: Appender::default(),
        begun: Arc::clone(&begun),
        permitted: Arc::clone(&permitted),
    };
    let third = cluster.start(3, machine);
    until("the checkpoint is received", || begun.load(Ordering::Relaxed));

    // Both replicas take several checkpoints, and would trim the log after the received one.
    until("the status is current", || third.handle().status().checkpoints.received == 1);
    let received = third.handle().status().checkpoints.newest_slot;
    until("much is written", || {
        write();
        let later = |replica: &Runner| {
            let status = replica.handle().status().checkpoints;
            status.newest_slot.0 > received.0 + 10 * SMALL_LOG_BYTES / command.len() as u64
        };
        replicas[..2].iter().all(later)
    });
    permitted.store(true, Ordering::Relaxed);
    until("it has caught up", || {
        third.handle().status().applied_slot >= replicas[0].handle().status().applied_slot
    });
    assert_eq!(third.handle().status().checkpoints.received, 1);

    // Nothing is kept for it from now on.
    let reached = third.handle().status().applied_slot;
    until("the logs are trimmed again", || {
        write();
        replicas[..2].iter().all(|replica| trimmed_beyond(replica, reached.0))
    });
}

// Rule K8.
#[test]
fn a_volatile_log_is_trimmed_without_checkpoints_until_a_peer_needs_one() {
    let cluster = Cluster { medium: StorageBackend::Memory, ..Cluster::new(9, small_log) };
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    let first = replicas[0].handle();
    write(&first, 0, 1);

    // In the second round, the log no longer reaches back to the checkpoint of the first one.
    for round in 0..2 {
        stop(&mut replicas[2]);
        let stopped_at = first.applied_slot().0;
        until("both logs are trimmed", || {
            first.propose(&[b'x'; 4 << 10]).wait().unwrap();
            replicas[..2].iter().all(|replica| trimmed_beyond(replica, stopped_at + 50))
        });
        assert!(first.status().checkpoints.taken <= round);

        replicas[2] = cluster.start(3, Appender::default());
        let third = replicas[2].handle();
        until("it has caught up", || third.status().applied_slot >= first.applied_slot());
        assert_eq!(read(&third), read(&first));
        assert_eq!(third.status().checkpoints.received, 1);
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_that_lost_its_disk_fetches_a_checkpoint_and_does_not_vote() {
    let cluster = Cluster::new(3, often);
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    let mut written = 0;
    until("the logs are trimmed", || {
        write(&replicas[0].handle(), written, written + 50);
        written += 50;
        replicas[..2].iter().all(|replica| trimmed_beyond(replica, 50))
    });

    stop(&mut replicas[2]);
    std::fs::remove_dir_all(cluster.directory(3)).unwrap();
    replicas[2] = cluster.start(3, Appender::default());
    let handle = replicas[2].handle();
    assert_eq!(read(&handle), expected(written));
    until("the status is current", || handle.status().checkpoints.received > 0);
    assert!(!handle.status().votes);
    write(&handle, written, written + 10);
    assert_eq!(read(&replicas[1].handle()), expected(written + 10));
}

/// Changes a byte in the first block of a checkpoint.
fn corrupt(directory: &Path, slot: Slot) {
    let path = directory.join(format!("checkpoint-{:016x}-00000000", slot.0));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&path, bytes).unwrap();
}

// Rules K2, K7.
#[test]
#[ignore = "slow"]
fn corrupt_checkpoints_are_replaced_by_an_older_one_or_by_a_peer() {
    // A stop's checkpoint would displace the ones that this test corrupts.
    let cluster = Cluster::new(4, |options| options.stop_timeout = Duration::ZERO);
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    let mut taken = Vec::new();
    for round in 0..3 {
        // Fills three log segments.
        write(&replicas[0].handle(), round * 1000, round * 1000 + 1000);
        for replica in &replicas {
            taken.push(replica.handle().checkpoint().wait().unwrap().slot);
        }
    }
    let newest = |node: usize, back: usize| taken[6 - 3 * back + node];

    stop(&mut replicas[0]);
    corrupt(&cluster.directory(1), newest(0, 0));
    replicas[0] = cluster.start(1, Appender::default());
    assert_eq!(read(&replicas[0].handle()), expected(3000));
    let handle = replicas[0].handle();
    until("a replacement of the corrupt one", || handle.status().checkpoints.taken == 1);
    assert_eq!(handle.status().checkpoints.bad, 0);
    let status = handle.status();
    assert_eq!((status.checkpoints.received, status.votes), (0, true));

    // With both checkpoints corrupt, the trimmed log is not enough.
    stop(&mut replicas[1]);
    corrupt(&cluster.directory(2), newest(1, 0));
    corrupt(&cluster.directory(2), newest(1, 1));
    replicas[1] = cluster.start(2, Appender::default());
    assert_eq!(read(&replicas[1].handle()), expected(3000));
    until("the status is current", || replicas[1].handle().status().checkpoints.received == 1);
}

#[test]
fn without_checkpoints_the_log_is_never_trimmed() {
    let cluster = Cluster::new(5, often);
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, WithoutCheckpoints::default())).collect();
    write(&replicas[0].handle(), 0, 250);
    let error = replicas[0].handle().checkpoint().wait();
    assert_eq!(error, Err(Failure::Rejected(Reason::NoCheckpoints)));
    let status = replicas[0].handle().status().checkpoints;
    assert!(!status.supported && status.log_first == Slot(1), "{status:?}");
    stop(&mut replicas[2]);
    replicas[2] = cluster.start(3, WithoutCheckpoints::default());
    assert_eq!(read(&replicas[2].handle()), expected(250));
}

#[test]
fn a_command_covered_by_a_fetched_checkpoint_gets_its_reply() {
    let patient = |options: &mut NodeOptions| {
        often(options);
        options.request_timeout = Duration::from_secs(30);
    };
    let cluster = Cluster::new(6, patient);
    let replicas: Vec<_> = (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    write(&replicas[0].handle(), 0, 50);
    let leads = |replica: &Runner| replica.handle().status().role == RoleName::Leader;
    until("a leader", || replicas.iter().any(leads));
    let mut replicas = replicas;
    replicas.sort_by_key(|replica| !leads(replica));
    let handle = replicas[2].handle();
    let nodes: Vec<_> = replicas.iter().map(|replica| replica.handle().status().node).collect();

    // The follower sends and does not receive. Its command is committed, and only a checkpoint
    // brings the result back.
    cluster.network.stall(nodes[0], nodes[2]);
    cluster.network.stall(nodes[1], nodes[2]);
    let pending = handle.propose(b"command-00050");
    until("the leader has applied it", || read(&replicas[0].handle()) == expected(51));
    cluster.network.isolate(&nodes[2..]);
    let mut written = 51;
    until("the logs are trimmed", || {
        write(&replicas[0].handle(), written, written + 50);
        written += 50;
        replicas[..2].iter().all(|replica| trimmed_beyond(replica, 200))
    });

    cluster.network.heal_all();
    let reply = pending.wait().unwrap();
    assert_eq!(reply, expected(51).len().to_string());
    until("the status is current", || handle.status().checkpoints.received == 1);
    assert_eq!(read(&handle), expected(written));
}

// Rule K5.
#[test]
fn the_backup_after_one_that_found_corruption_succeeds_without_a_write_between_them() {
    let cluster = Cluster::new(11, |options| options.unstable.scrub_interval = Duration::ZERO);
    let replicas: Vec<_> = (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    let handle = replicas[0].handle();
    write(&handle, 0, 10);

    // The cluster also commits entries of its own, for example after an election. A backup then
    // takes a newer checkpoint, so the scenario is retried until the slot stays the same.
    until("three backups of one slot", || {
        let mut intact = Vec::new();
        let slot = handle.backup(&mut intact).unwrap().slot;

        corrupt(&cluster.directory(1), slot);
        let error = match handle.backup(Vec::new()) {
            Ok(newer) if newer.slot > slot => return false,
            outcome => outcome.unwrap_err().to_string(),
        };
        assert!(error.contains("corrupt") && error.contains("retry the backup"), "{error}");

        let mut repeated = Vec::new();
        let is_same_slot = handle.backup(&mut repeated).unwrap().slot == slot;
        assert!(!is_same_slot || repeated == intact);
        is_same_slot
    });
}

// Rule K5.
#[test]
fn a_corrupt_checkpoint_that_a_peer_asks_for_is_replaced_although_an_older_one_serves() {
    let cluster = Cluster::new(12, |options| options.unstable.scrub_interval = Duration::ZERO);
    let mut replicas: Vec<_> =
        (1..=3).map(|node| cluster.start(node, Appender::default())).collect();
    let handles = [0, 1].map(|index| replicas[index].handle());
    write(&handles[0], 0, 1);
    stop(&mut replicas[2]);
    for round in 0..2 {
        (0..40).for_each(|_| drop(handles[0].propose(&[b'x'; 7 << 10]).wait().unwrap()));
        for (node, handle) in (1..).zip(&handles) {
            handle.barrier().wait().unwrap();
            let slot = handle.checkpoint().wait().unwrap().slot;
            if round == 1 {
                corrupt(&cluster.directory(node), slot);
            }
        }
    }

    replicas[2] = cluster.start(3, Appender::default());
    until("a replacement at the source of the transfer", || {
        let mut checkpoints = handles.iter().map(|handle| handle.status().checkpoints);
        checkpoints.any(|it| (it.taken, it.kept, it.bad) == (3, 2, 0))
    });
    assert_eq!(read(&replicas[2].handle()), read(&handles[0]));
}

// Rule K16.
#[test]
fn restart_reads_the_history_only_as_a_last_resort() {
    let cluster = Cluster::new(40, |options| {
        options.internal.contacts = vec![NodeId(1)];
        options.history = Duration::from_secs(3_600);
        options.log_tail_bytes = 0;
        // A stop's checkpoint would displace the ones that this test corrupts.
        options.stop_timeout = Duration::ZERO;
    });
    let mut replica = cluster.start(1, Appender::default());
    let handle = replica.handle();
    let kept = [40, 1].map(|commands| {
        (0..commands).for_each(|_| drop(handle.propose(&[b'x'; 7 << 10]).wait().unwrap()));
        handle.checkpoint().wait().unwrap().slot
    });
    let state = read(&handle);

    stop(&mut replica);
    replica = cluster.start(1, Appender::default());
    assert!(read(&replica.handle()) == state);
    let history = replica.handle().read_log(Slot(1)).wait();
    assert!(matches!(history, Err(Failure::Rejected(Reason::Trimmed { .. }))));

    stop(&mut replica);
    kept.into_iter().for_each(|slot| corrupt(&cluster.directory(1), slot));
    replica = cluster.start(1, Appender::default());
    assert!(read(&replica.handle()) == state);
}

#[test]
fn a_checkpoint_that_hangs_is_a_problem() {
    let mut start = Start::of(NodeId(1));
    start.options.internal.contacts = vec![NodeId(1)];
    let mut node = start.node(MemoryNetwork::new(1).endpoint(NodeId(1), &[]), Appender::default());
    let handle = node.handle();

    // Nothing steps the checkpoint worker.
    let mut problem_after = |ms: std::ops::Range<u64>| {
        for wall_ms in ms.step_by(10) {
            node.step(quorate_replica::Clock {
                now: quorate_consensus::Nanos::from_millis(wall_ms),
                wall_ms,
            });
        }
        node.status().problem
    };
    assert_eq!(problem_after(0..5_000), None);
    let _requested = handle.checkpoint();
    assert_eq!(problem_after(5_000..60_000), None);
    assert!(problem_after(60_000..70_000).unwrap().to_string().contains("for a minute"));
}
