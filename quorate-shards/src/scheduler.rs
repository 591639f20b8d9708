//! [`Scheduler`] decides the order in which a host's shards run.
//!
//! It owns no thread and reads no clock, so a host and the simulator can drive the
//! same code. Each event loop iteration (a turn, in the code) visits only the shards that were
//! woken by their transport, log, clients or timers. An idle shard costs nothing but its timers.
//!
//! # Why state machines get a share of each iteration
//!
//! An iteration first runs the protocol for all woken shards, and then runs their state machine
//! tasks. The protocol part grows with the number of active shards. If it could use up the whole
//! iteration, nothing would be applied, no shard would become quiescent, and the overload would
//! never end. Tasks therefore get as much time as the protocol took, plus 10 ms.
//!
//! Tasks are scheduled round-robin, one per shard. Shards that are still waiting at the end of an
//! iteration keep their order and go first in the next one, so a shard waits for at most one task
//! from each other shard.
//!
//! # Why there is no thread pool for state machines
//!
//! With a pool, every command would pay for two thread switches, and slow shards could still occupy
//! all of its threads. The downside of one thread is that a slow command delays replies for every
//! shard on the host. If you need isolation, run several hosts.

use super::links::{Multiplexer, SHARDS_MAX, ShardError, ShardId, ShardTransport};
use crossbeam_queue::ArrayQueue;
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::{Nanos, NodeId};
use quorate_ffi::thread::Background;
use quorate_replica::threads::{Hosted, Parking, Replicas};
use quorate_replica::{Clock, LeaderEligibility, Node, Shards, Task, Turn};
use quorate_transport::Wake;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::BorrowedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use tracing::Span;

/// Maximum time that the host's thread blocks.
const PARK_MAX: Nanos = Nanos::from_millis(1_000);

/// The shards that have work. Any thread may add one.
struct Ready {
    queue: ArrayQueue<ShardId>,
    parking: Parking,
    multiplexer: Arc<dyn Wake>,
}

impl Wake for Ready {
    /// Wakes the host's thread if it is blocked.
    fn wake(&self) {
        if self.parking.needs_wake() {
            self.multiplexer.wake();
        }
    }
}

/// Adds a shard to the ready queue.
struct ShardWaker {
    id: ShardId,
    /// Whether the shard is in the queue, so that it is there only once.
    queued: AtomicBool,
    ready: Arc<Ready>,
}

impl Wake for ShardWaker {
    fn wake(&self) {
        if !self.queued.swap(true, Ordering::AcqRel) {
            // The queue is large enough for all shards.
            let _ = self.ready.queue.push(self.id);
        }
        self.ready.wake();
    }
}

/// A running shard.
#[derive(Debug)]
struct Shard {
    replica: Box<Hosted>,
    waker: Arc<ShardWaker>,
    /// When this shard must run next.
    due: Nanos,
    /// Whether the shard is in the middle of an iteration.
    in_turn: bool,
}

/// A request to the host's thread.
enum Order {
    Run(ShardId, Box<Hosted>, Arc<ShardWaker>),
    Stop(ShardId),
    StopAll,
}

/// The shards of one process, without the threads that drive them.
#[derive(Debug)]
pub struct Scheduler {
    multiplexer: Multiplexer,
    ready: Arc<Ready>,
    orders: Receiver<Order>,
    own_orders: Sender<Order>,
    /// The host's table, which learns of the scheduler's end.
    table: Option<Shards>,
    shards: BTreeMap<ShardId, Shard>,
    timers: BTreeSet<(Nanos, ShardId)>,
    /// The shards that are in the middle of an iteration, and whether each had work. The first one
    /// runs the next task.
    turns: VecDeque<(ShardId, bool)>,
    /// The shards whose tasks did not fit into the last iteration, in the order of `turns`.
    deferred: Vec<ShardId>,
    /// The shard whose task is running.
    executing: Option<ShardId>,
    /// The executing shard, if it was stopped during its task. It keeps its ID and files until the
    /// task returns. Otherwise a reopened shard could run concurrently with the old state machine,
    /// and receive the old task's result.
    ended: Option<Shard>,
    /// The threads that drop shards; `None` in the simulator.
    closing: Option<Vec<Background>>,
    now: Nanos,
    /// Quiescent shards don't ask this themselves.
    eligibility: LeaderEligibility,
    /// Its last answer, and when to ask again.
    was_eligible: bool,
    eligibility_due: Nanos,
    /// Whether the scheduler ends with its last shard.
    is_ending: bool,
}

/// Adds shards to a [`Scheduler`] and stops them, from any thread.
#[derive(Debug)]
pub struct Control {
    multiplexer: Multiplexer,
    ready: Arc<Ready>,
    orders: Sender<Order>,
    wakers: Mutex<BTreeMap<ShardId, Arc<ShardWaker>>>,
}

impl std::fmt::Debug for Ready {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ready").field("queued", &self.queue.len()).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for ShardWaker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ShardWaker({})", self.id)
    }
}

impl Control {
    /// Creates the transport for a new shard, with the multiplexer's initial peers. Next, build a
    /// [`Node`] on that transport and pass it to [`Control::run`].
    ///
    /// # Errors
    /// [`ShardError`].
    pub fn open(&self, id: ShardId) -> Result<ShardTransport, ShardError> {
        let waker = self.shard_waker(id);
        let transport = self.multiplexer.shard(id, Arc::<ShardWaker>::clone(&waker))?;
        self.wakers().insert(id, waker);
        Ok(transport)
    }

    /// Like [`Control::open`], but with the given peers and addresses. They apply until the shard's
    /// replicated configuration replaces them.
    ///
    /// # Errors
    /// [`ShardError`].
    pub fn open_among(
        &self,
        id: ShardId,
        peers: &[(NodeId, String)],
    ) -> Result<ShardTransport, ShardError> {
        let waker = self.shard_waker(id);
        let transport =
            self.multiplexer.shard_with_peers(id, peers, Arc::<ShardWaker>::clone(&waker))?;
        self.wakers().insert(id, waker);
        Ok(transport)
    }

    fn shard_waker(&self, id: ShardId) -> Arc<ShardWaker> {
        let ready = Arc::clone(&self.ready);
        Arc::new(ShardWaker { id, queued: AtomicBool::new(false), ready })
    }

    /// Runs a shard, whose transport must come from [`Control::open`].
    pub fn run(&self, id: ShardId, replica: Hosted) {
        // If the shard was not opened, or the scheduler has ended, the replica is dropped here.
        let waker = self.wakers().get(&id).cloned();
        if let Some(waker) = waker {
            let _ = self.orders.send(Order::Run(id, Box::new(replica), Arc::clone(&waker)));
            waker.wake();
        }
    }

    /// Stops a shard. It can be opened again once its handle reports that it has stopped.
    pub fn stop_shard(&self, id: ShardId) {
        let _ = self.orders.send(Order::Stop(id));
        if let Some(waker) = self.wakers().get(&id) {
            waker.wake();
        }
    }

    fn wakers(&self) -> MutexGuard<'_, BTreeMap<ShardId, Arc<ShardWaker>>> {
        self.wakers.lock()
    }
}

impl Replicas for Scheduler {
    type Task = (ShardId, Task, Span);

    const IS_MANY: bool = true;

    /// Begins an iteration for each shard that has work.
    fn begin_turn(&mut self, clock: Clock) -> bool {
        self.now = clock.now;
        // When the standby thread takes over, the main thread's iteration is still open. Finish it.
        self.end_shards();
        let received = self.multiplexer.poll(clock.now);
        // The poll may have consumed an order's wake-up.
        self.process_orders();
        if clock.now >= self.eligibility_due {
            self.check_eligibility();
        }

        // Collect all wake-ups before starting any shard, so that each shard sees whatever woke it.
        // Shards that become ready in the meantime run in the next iteration, after we have polled
        // the links.
        let mut ids = std::mem::take(&mut self.deferred);
        for _ in 0..self.ready.queue.len() {
            let Some(id) = self.ready.queue.pop() else { break };
            if let Some(shard) = self.shards.get(&id) {
                shard.waker.queued.swap(false, Ordering::AcqRel);
            }
            ids.push(id);
        }
        while let Some(&(due, id)) = self.timers.first()
            && due <= clock.now
        {
            self.timers.remove(&(due, id));
            ids.push(id);
        }

        for id in ids.drain(..) {
            self.begin_shard(id, clock);
        }
        self.deferred = ids;
        received
    }

    fn next_task(&mut self) -> Option<Self::Task> {
        while let Some((id, busy)) = self.turns.pop_front() {
            if let Some(task) = self.with_node(id, Hosted::next_task).flatten() {
                self.turns.push_back((id, true));
                self.executing = Some(id);
                return Some((id, task, self.shards[&id].replica.span().clone()));
            }
            self.end_shard(id, busy);
        }
        None
    }

    fn run((_, task, span): &mut Self::Task) {
        span.in_scope(|| task.run());
    }

    fn complete(&mut self, (id, task, _): Self::Task) {
        self.executing = None;
        if let Some(shard) = self.ended.take() {
            // Drop the state machine first, because the shard counts as stopped once it is dropped.
            return self.release((task, shard));
        }

        self.with_node(id, |node| node.complete(task));
        if let Some(shard) = self.shards.get(&id) {
            // The standby thread may have finished the iteration in which the task began.
            shard.waker.wake();
        }
    }

    fn end_turn(&mut self, mut busy: bool) -> Turn {
        busy |= self.end_shards();
        self.multiplexer.flush();
        let latest = self.eligibility_due.min(self.now + PARK_MAX);
        let next = self.timers.first().map_or(latest, |(due, _)| latest.min(*due));
        Turn { busy, next }
    }

    fn park(&mut self, timeout: Duration, interrupted: &dyn Fn() -> bool) {
        self.ready.parking.announce();
        if !self.has_ready_shards() && !interrupted() {
            self.multiplexer.park(timeout);
        }
        self.ready.parking.end();
    }

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::<Ready>::clone(&self.ready)
    }

    fn wake_on(&mut self, descriptor: BorrowedFd<'_>) -> std::io::Result<()> {
        self.multiplexer.wake_on(descriptor)
    }

    fn take_readable(&mut self) -> bool {
        self.multiplexer.take_readable()
    }

    fn stopper(&self) -> Box<dyn Fn() + Send + Sync> {
        let (orders, multiplexer) = (self.own_orders.clone(), self.multiplexer.waker());
        Box::new(move || {
            let _ = orders.send(Order::StopAll);
            multiplexer.wake();
        })
    }

    fn is_stopping(&self) -> bool {
        self.is_ending && self.shards.is_empty()
    }

    fn stop(&mut self) {
        for thread in self.closing.take().unwrap_or_default() {
            thread.join();
        }
        self.multiplexer.flush();
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        self.table.iter().for_each(Shards::on_stopped);
    }
}

impl Scheduler {
    /// Creates a scheduler with no shards, which takes over polling and flushing `multiplexer`.
    #[must_use]
    pub fn new(multiplexer: Multiplexer) -> (Self, Control) {
        let ready = Arc::new(Ready {
            // A new shard may be in the queue twice for a moment.
            queue: ArrayQueue::new(2 * usize::from(SHARDS_MAX)),
            parking: Parking::default(),
            multiplexer: multiplexer.waker(),
        });
        let (orders, receiver) = channel();
        multiplexer.drive();
        let scheduler = Self {
            multiplexer: multiplexer.clone(),
            ready: Arc::clone(&ready),
            orders: receiver,
            own_orders: orders.clone(),
            table: None,
            shards: BTreeMap::new(),
            timers: BTreeSet::new(),
            turns: VecDeque::new(),
            deferred: Vec::new(),
            executing: None,
            ended: None,
            closing: None,
            now: Nanos(0),
            eligibility: LeaderEligibility::default(),
            was_eligible: true,
            eligibility_due: Nanos::MAX,
            is_ending: false,
        };
        (scheduler, Control { multiplexer, ready, orders, wakers: Mutex::default() })
    }

    /// From now on, drop each stopped shard on a separate thread.
    pub fn close_on_threads(&mut self) {
        self.closing = Some(Vec::new());
    }

    /// Makes this the scheduler of the host with `table`. It wakes all shards when the answer of
    /// `eligibility` changes.
    pub(super) fn serve(&mut self, table: Shards, eligibility: LeaderEligibility) {
        self.close_on_threads();
        self.table = Some(table);
        self.eligibility_due = if eligibility.may_change() { self.now } else { Nanos::MAX };
        self.eligibility = eligibility;
    }

    fn check_eligibility(&mut self) {
        self.eligibility_due = self.now + LeaderEligibility::IDLE_INTERVAL;
        let is_eligible = self.eligibility.get();
        if std::mem::replace(&mut self.was_eligible, is_eligible) != is_eligible {
            self.shards.values().for_each(|shard| shard.waker.wake());
        }
    }

    /// Whether any shard was woken, in which case the next iteration should start immediately.
    #[must_use]
    pub fn has_ready_shards(&self) -> bool {
        !self.ready.queue.is_empty()
    }

    /// The replica of a running shard.
    #[must_use]
    pub fn node(&self, id: ShardId) -> Option<&Node> {
        self.shards.get(&id).map(|shard| shard.replica.node())
    }

    fn process_orders(&mut self) {
        while let Ok(order) = self.orders.try_recv() {
            match order {
                Order::Run(id, replica, waker) => {
                    // A wake-up may have arrived before the shard existed. Clear the flag to allow
                    // the next one.
                    waker.queued.store(false, Ordering::Release);
                    let due = Nanos(0);
                    self.timers.insert((due, id));
                    self.shards.insert(id, Shard { replica, waker, due, in_turn: false });
                }
                Order::Stop(id) => self.node(id).into_iter().for_each(Node::request_stop),
                Order::StopAll => {
                    self.is_ending = true;
                    self.shards.values().for_each(|shard| shard.replica.node().request_stop());
                }
            }
        }
    }

    /// Begins an iteration for a shard, unless it is already in one.
    fn begin_shard(&mut self, id: ShardId, clock: Clock) {
        let Some(shard) = self.shards.get_mut(&id) else { return };
        shard.replica.end_park();
        if !std::mem::replace(&mut shard.in_turn, true)
            && let Some(busy) = self.with_node(id, |node| node.begin_turn(clock))
        {
            self.turns.push_back((id, busy));
        }
    }

    /// Calls into a replica. If it panics, only that shard is stopped.
    fn with_node<R>(&mut self, id: ShardId, call: impl FnOnce(&mut Hosted) -> R) -> Option<R> {
        let shard = self.shards.get_mut(&id)?;
        let _span = shard.replica.span().clone().entered();
        // After a panic the node is dropped and not used again, so its state does not matter.
        let returned = catch_unwind(AssertUnwindSafe(|| call(&mut shard.replica))).ok();
        if returned.is_none() {
            self.drop_shard(id);
        }
        returned
    }

    /// Finishes all open iterations without running more tasks. Returns `true` if any had work.
    fn end_shards(&mut self) -> bool {
        let mut busy = false;
        while let Some((id, had_work)) = self.turns.pop_front() {
            if self.with_node(id, Hosted::has_task) == Some(true) {
                self.deferred.push(id);
            }
            busy |= self.end_shard(id, had_work);
        }
        busy
    }

    /// Finishes a shard's iteration. Returns `true` if it had work.
    fn end_shard(&mut self, id: ShardId, busy: bool) -> bool {
        let turn = self.with_node(id, |node| node.end_turn(busy));
        let (Some(turn), Some(shard)) = (turn, self.shards.get_mut(&id)) else { return true };
        shard.in_turn = false;
        if shard.replica.is_stopping() {
            self.with_node(id, Hosted::stop);
            self.remove_shard(id);
            return true;
        }

        self.timers.remove(&(shard.due, id));
        self.timers.insert((turn.next, id));
        shard.due = turn.next;
        if turn.busy || !shard.replica.announce_park() {
            shard.waker.wake();
        }
        turn.busy
    }

    /// Removes a shard that panicked.
    fn drop_shard(&mut self, id: ShardId) {
        tracing::error!(shard = %id, "the shard panicked and has been stopped on this host; the other shards keep running. \
             Open it again to restart it");
        self.remove_shard(id);
    }

    fn remove_shard(&mut self, id: ShardId) {
        let Some(shard) = self.shards.remove(&id) else { return };
        self.timers.remove(&(shard.due, id));
        if self.executing == Some(id) {
            self.ended = Some(shard);
        } else {
            self.release(shard);
        }
    }

    /// Drops a shard in the background. Dropping waits for the checkpoint worker and the state
    /// machine's destructor, which can take seconds, and the other shards must keep voting
    /// meanwhile.
    fn release(&mut self, shard: impl Send + 'static) {
        let ready = Arc::clone(&self.ready);
        let release = move || {
            // The destructors may panic.
            let _ = catch_unwind(AssertUnwindSafe(|| drop(shard)));
            // The next iteration notifies the peers.
            ready.multiplexer.wake();
        };
        let Some(threads) = &mut self.closing else { return release() };
        threads.retain(|thread| !thread.is_finished());
        // If the thread cannot be spawned, the closure and its shard are dropped here.
        threads.extend(quorate_ffi::thread::spawn_background("quorate-close", release));
    }
}
