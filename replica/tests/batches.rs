//! Commands that share a batch keep their own replies, timeouts, limits and metrics.

use bytes::{Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_replica::{Clock, StateMachine, Status};
use quorate_replica::{Context, Failure, Handle, LocalClient, NodeOptions, Pending, Reason};
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{self, Poll, Wake, Waker};
use std::time::Duration;

/// Replies with the command, and records its first byte.
#[derive(Clone, Default)]
struct Echo(Arc<Mutex<Vec<u8>>>);

impl Echo {
    fn applied(&self) -> Vec<u8> {
        self.0.lock().unwrap().clone()
    }
}

impl StateMachine for Echo {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0.lock().unwrap().extend(command.first());
        reply.extend_from_slice(command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

struct Cluster {
    driven: Driven,
    leader: usize,
    handle: Handle,
    machines: [Echo; 3],
}

impl Cluster {
    fn start() -> Self {
        Self::with_options(|_| {})
    }

    fn with_options(set: impl Fn(&mut NodeOptions)) -> Self {
        let network = MemoryNetwork::new(1);
        let machines = <[Echo; 3]>::default();
        let nodes = members().into_iter().zip(machines.clone()).map(|(node, machine)| {
            let mut start = Start::of(node);
            set(&mut start.options);
            start.node_in(&network, machine)
        });
        let mut driven = Driven::new(nodes, Nanos::MILLISECOND);
        driven.within(5_000, "a leader", |driven| driven.leader().is_some());
        driven.turns(100);
        let leader = driven.leader().unwrap();
        let handle = driven.node(leader).handle();
        Self { driven, leader, handle, machines }
    }

    /// The first byte of each command that the leader has applied.
    fn applied(&self) -> Vec<u8> {
        self.machines[self.leader].applied()
    }

    fn status(&self) -> Status {
        self.driven.node(self.leader).status()
    }
}

fn poll_with(pending: &mut Pending, waker: &Waker) -> Option<Result<Bytes, Failure>> {
    match Pin::new(pending).poll(&mut task::Context::from_waker(waker)) {
        Poll::Ready(outcome) => Some(outcome),
        Poll::Pending => None,
    }
}

fn outcome(pending: &mut Pending) -> Option<Result<Bytes, Failure>> {
    poll_with(pending, Waker::noop())
}

/// Counts its wake-ups.
#[derive(Default)]
struct Task(AtomicUsize);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Proposes a command for each of 20 tasks, and runs the cluster until it has applied them.
fn complete_waiting_tasks(cluster: &mut Cluster) -> Vec<(Arc<Task>, Pending)> {
    let propose = |number| {
        let (task, mut pending) = (Arc::<Task>::default(), cluster.handle.propose(&[number]));
        assert!(poll_with(&mut pending, &Arc::clone(&task).into()).is_none());
        (task, pending)
    };
    let tasks = (0..20).map(propose).collect();
    while cluster.applied().is_empty() {
        cluster.driven.turn();
    }
    tasks
}

fn woken(tasks: &[(Arc<Task>, Pending)]) -> usize {
    tasks.iter().filter(|(task, _)| task.0.load(Ordering::Relaxed) > 0).count()
}

#[test]
fn mixed_commands_keep_their_order() {
    const LENGTHS: [usize; 9] = [1, 127, 128, 300, 5_000, 20_000, 32 << 10, 40_000, 2];
    let mut cluster = Cluster::start();
    let patient = cluster.handle.with_timeout(Duration::from_secs(60));
    let commands: Vec<_> = (0..=255).map(|it| vec![it; LENGTHS[usize::from(it) % 9]]).collect();
    let propose = |(index, command): (usize, &Vec<u8>)| match index / 4 % 3 {
        0 => cluster.handle.propose(command),
        1 => cluster.handle.propose_with(command.len(), |place| place.copy_from_slice(command)),
        _ => patient.propose(command),
    };
    let pending: Vec<_> = commands.iter().enumerate().map(propose).collect();
    cluster.driven.turns(500);

    assert!(cluster.applied().into_iter().eq(0..=255));
    assert!(pending.into_iter().map(|it| it.wait().unwrap()).eq(commands));
}

// Rules S2, S3.
#[test]
fn batches_survive_a_leader_kill() {
    for turns_before_kill in 1..6 {
        let mut cluster = Cluster::start();
        let survivor = (cluster.leader + 1) % 3;
        let handle = cluster.driven.node(survivor).handle();
        let patient = handle.with_timeout(Duration::from_secs(60));

        let mut waiting = Vec::new();
        for number in 0..=255 {
            let command = vec![number; if number % 7 == 0 { 5_000 } else { 1 }];
            let pending = if number % 50 < 5 { &patient } else { &handle }.propose(&command);
            if number % 3 > 0 {
                waiting.push((command, pending));
            }
        }
        cluster.driven.turns(turns_before_kill);
        cluster.driven.nodes[cluster.leader] = None;
        cluster.driven.turns(1_500);

        assert!(cluster.machines[survivor].applied().into_iter().eq(0..=255));
        for (command, pending) in waiting {
            assert_eq!(pending.wait().unwrap(), command);
        }
    }
}

#[test]
fn front_end_gets_each_reply() {
    let mut cluster = Cluster::with_options(|options| options.command_bytes_max = 100);
    let mut client = LocalClient::default();
    for number in 0..200 {
        client.propose(number.into(), &vec![number; if number == 7 { 101 } else { 1 }]);
    }
    for _ in 0..50 {
        cluster.driven.nodes[cluster.leader].as_mut().unwrap().exchange(&mut client);
        cluster.driven.turn();
    }

    let too_large = Failure::Rejected(Reason::TooLarge { length: 102, limit: 100 });
    assert_eq!(client.next_outcome(), Some((7, Err(too_large))));
    for number in (0..200).filter(|number| *number != 7) {
        let (id, reply) = client.next_outcome().unwrap();
        assert_eq!((id, &reply.unwrap()[..]), (number.into(), &[number][..]));
    }
}

#[test]
fn metrics_count_commands() {
    let mut cluster = Cluster::with_options(|options| options.unstable.requests_max = 30);
    let before = cluster.handle.status();
    let mut pending: Vec<_> = (0..31).map(|number| cluster.handle.propose(&[number])).collect();
    assert_eq!(outcome(&mut pending[30]), Some(Err(Failure::Rejected(Reason::Busy))));
    assert_eq!(cluster.status().waiting_requests, 30);
    cluster.driven.turns(100);

    let after = cluster.handle.status();
    assert_eq!(after.counters.batches_proposed - before.counters.batches_proposed, 1);
    assert_eq!(after.latencies.request.count - before.latencies.request.count, 30);
    assert_eq!(after.waiting_requests, 0);
}

#[test]
fn timeouts_are_per_command() {
    let mut cluster = Cluster::start();
    cluster.driven.pause_only(&[(cluster.leader + 1) % 3, (cluster.leader + 2) % 3]);
    let hasty = cluster.handle.with_timeout(Duration::from_millis(30));
    let handles = [&cluster.handle, &hasty, &hasty, &cluster.handle];
    let mut pending = handles.map(|handle| handle.propose(b"a"));
    cluster.driven.turns(60);

    let timed_out = Some(Err(Failure::Unknown(Reason::TimedOut)));
    assert_eq!(pending.each_mut().map(outcome), [None, timed_out.clone(), timed_out, None]);
    assert_eq!(cluster.status().counters.requests_failed, 2);
}

/// A new session only sends 64 commands until it knows how fast the cluster is. If it sent a whole
/// batch, a slow cluster would leave all of its outcomes unknown.
#[test]
fn window_splits_a_batch() {
    let mut cluster = Cluster::start();
    cluster.driven.pause_only(&[(cluster.leader + 1) % 3, (cluster.leader + 2) % 3]);
    let pending: Vec<_> = (0..=255).map(|number| cluster.handle.propose(&[number])).collect();
    cluster.driven.turns(5);
    assert!((64..=80).contains(&cluster.status().commands_in_flight));

    cluster.driven.pause_only(&[]);
    cluster.driven.turns(100);
    assert!(pending.into_iter().map(|it| it.wait().unwrap()[0]).eq(0..=255));
}

// Rule S15.
#[test]
fn relayed_caller_cancels_only_itself() {
    let mut cluster = Cluster::start();
    cluster.driven.pause_only(&[(cluster.leader + 1) % 3, (cluster.leader + 2) % 3]);
    let _fill_window = [(); 100].map(|()| cluster.handle.propose(b""));
    let relay = cluster.handle.for_relay();
    let [first, second, third] = [1, 2, 3].map(|number| relay.propose(&[number]));
    drop(second);
    cluster.driven.turns(30);
    cluster.driven.pause_only(&[]);
    cluster.driven.turns(100);

    assert_eq!(cluster.applied(), [1, 3]);
    assert_eq!([first, third].map(|it| it.wait().unwrap()[0]), [1, 3]);
}

/// The closure runs the cluster, just as other threads would while its caller is stalled.
#[test]
fn stalled_writer_delays_nobody() {
    let mut cluster = Cluster::start();
    let handle = cluster.handle.clone();
    let before = handle.propose(&[1]);
    let stalled = handle.propose_with(1, |place| {
        let during = handle.propose(&[2]);
        cluster.driven.turns(10);
        assert_eq!(cluster.applied(), [1, 2]);
        assert_eq!([before, during].map(|it| it.wait().unwrap()[0]), [1, 2]);
        place[0] = 3;
    });
    let after = handle.propose(&[4]);
    cluster.driven.turns(10);
    assert_eq!([stalled, after].map(|it| it.wait().unwrap()[0]), [3, 4]);
}

#[test]
fn panicking_writer_proposes_nothing() {
    let mut cluster = Cluster::start();
    let handle = &cluster.handle;
    let before = handle.propose(&[1]);
    catch_unwind(AssertUnwindSafe(|| handle.propose_with(9, |_| panic!("a bug")))).unwrap_err();
    let after = handle.propose(&[2]);
    cluster.driven.turns(10);

    assert_eq!([before, after].map(|it| it.wait().unwrap()[0]), [1, 2]);
    assert_eq!((cluster.applied(), cluster.status().waiting_requests), (vec![1, 2], 0));
}

#[test]
fn one_caller_wakes_the_others() {
    let mut cluster = Cluster::start();
    let mut tasks = complete_waiting_tasks(&mut cluster);
    assert_eq!(woken(&tasks), 1);
    outcome(&mut tasks[0].1);
    assert_eq!(woken(&tasks), 20);
}

#[test]
fn unpolled_caller_delays_others_briefly() {
    let mut cluster = Cluster::start();
    cluster.driven.step = Nanos(1_000);
    let tasks = complete_waiting_tasks(&mut cluster);
    let mut clock = Clock { now: cluster.driven.now, wall_ms: cluster.driven.right_ms() };
    let deadline = clock.now + Nanos::MILLISECOND;
    // Run the leader only when it asks for it, as its thread would.
    let leader = cluster.driven.nodes[cluster.leader].as_mut().unwrap();
    while woken(&tasks) < 20 {
        assert!(clock.now <= deadline, "the replica overslept");
        clock.now = leader.step(clock).next.max(clock.now + Nanos(1_000));
    }
}

#[test]
fn dropped_caller_wakes_the_others() {
    let mut cluster = Cluster::start();
    let mut tasks = complete_waiting_tasks(&mut cluster);
    tasks.remove(0);
    assert_eq!(woken(&tasks), 19);
}

/// The replica cannot step in while the state machine is running.
#[test]
fn relay_ends_before_the_next_task() {
    let mut cluster = Cluster::start();
    cluster.driven.step = Nanos(1_000);
    let tasks = complete_waiting_tasks(&mut cluster);
    let _read = cluster.handle.query(b"", quorate_replica::Consistency::Stale);
    cluster.driven.turn();
    assert_eq!(woken(&tasks), 20);
}

fn runtime(workers: usize) -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(workers).build().unwrap()
}

/// The caller that relays the wake-up then blocks its tokio worker until the others have finished.
#[test]
fn blocked_worker_strands_nobody() {
    let (mut cluster, runtime) = (Cluster::start(), runtime(2));
    let (waiting, all_waiting) = mpsc::channel();
    let (finished, all_finished) = mpsc::channel();
    let (_release, released) = mpsc::channel::<()>();
    let mut released = Some(released);
    for number in 0..20 {
        let mut pending = cluster.handle.propose(&[number]);
        let (waiting, finished, released) = (waiting.clone(), finished.clone(), released.take());
        runtime.spawn(async move {
            let reply = std::future::poll_fn(|context| {
                let reply = Pin::new(&mut pending).poll(context);
                let _ = waiting.send(());
                reply
            });
            finished.send(reply.await).unwrap();
            released.map(|released| released.recv())
        });
        all_waiting.recv().unwrap();
    }

    while cluster.applied().is_empty() {
        cluster.driven.turn();
    }
    for _ in 0..20 {
        all_finished.recv_timeout(Duration::from_secs(30)).unwrap().unwrap();
    }
}

/// The server's event loop enters a runtime for its timers, and must not wake a worker per batch.
#[test]
fn relay_outside_tokio_spawns_nothing() {
    let (mut cluster, runtime) = (Cluster::start(), runtime(1));
    // Occupy the worker, so that a spawned task would stay in the queue.
    let (_release, released) = mpsc::channel::<()>();
    let (started, has_started) = mpsc::channel();
    runtime.spawn(async move { (started.send(()), released.recv()) });
    has_started.recv().unwrap();

    let _timers = runtime.enter();
    let mut tasks = complete_waiting_tasks(&mut cluster);
    outcome(&mut tasks[0].1);
    assert_eq!((woken(&tasks), runtime.metrics().global_queue_depth()), (20, 0));
}

#[test]
fn panicking_waker_harms_nobody() {
    struct Broken;
    impl Wake for Broken {
        fn wake(self: Arc<Self>) {
            panic!("a bug");
        }
    }

    let mut cluster = Cluster::start();
    let [mut broken, other] = [1, 2].map(|number| cluster.handle.propose(&[number]));
    poll_with(&mut broken, &Arc::new(Broken).into());
    cluster.driven.turns(10);
    assert_eq!(other.wait().unwrap()[..], [2]);
}
