//! [`Scheduler`]: the order in which the shards of a host run. It needs no thread and reads no
//! clock, so that [`super::HostRunner`] and the simulator drive the same code.
//!
//! A turn visits only the shards that their transport, log, clients or timers woke, so that an idle
//! shard costs only its timers.
//!
//! # Why tasks have a share of each turn
//!
//! A turn first runs the protocol of all these shards, and then the tasks of their state machines.
//! The first part grows with the number of active shards. If it could use up the turn, nothing
//! would be applied, no shard would become quiescent, and the overload would sustain itself. The
//! tasks therefore get as much time as the first part took, and 10 ms more.
//!
//! The shards take turns, one task each. Those that still wait at the end of a turn keep their
//! order and precede all others in the next one. A shard thus waits for at most one task of each
//! other shard.

use super::links::{Multiplexer, SHARDS_MAX, ShardError, ShardId, ShardTransport};
use crossbeam_queue::ArrayQueue;
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::{Nanos, NodeId};
use quorate_ffi::thread::Background;
use quorate_replica::threads::{Hosted, Parking, Replicas};
use quorate_replica::{Clock, Node, Task, Turn};
use quorate_transport::Wake;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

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
            // The queue has room for all shards.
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
    /// Time of the next turn.
    due: Nanos,
    /// Whether its turn has begun and not ended.
    in_turn: bool,
}

/// A request to the host's thread.
enum Order {
    Run(ShardId, Box<Hosted>, Arc<ShardWaker>),
    Stop(ShardId),
}

/// The shards of one process, without the threads that drive them.
#[derive(Debug)]
pub struct Scheduler {
    multiplexer: Multiplexer,
    ready: Arc<Ready>,
    orders: Receiver<Order>,
    shards: BTreeMap<ShardId, Shard>,
    timers: BTreeSet<(Nanos, ShardId)>,
    /// The shards whose turn has begun, and whether they had work. The first has the next task.
    turns: VecDeque<(ShardId, bool)>,
    /// The shards whose tasks did not fit the last turn, in the order of `turns`.
    deferred: Vec<ShardId>,
    /// The shard whose task runs.
    executing: Option<ShardId>,
    /// That shard, if it has ended meanwhile. It keeps its ID and its files until the task returns:
    /// a successor would otherwise run beside the old state machine, and receive its task.
    ended: Option<Shard>,
    /// The threads that drop shards; `None` in the simulator.
    closing: Option<Vec<Background>>,
    now: Nanos,
    stopping: Arc<AtomicBool>,
}

/// Adds shards to a [`Scheduler`] and stops them, from any thread.
#[derive(Debug)]
pub struct Control {
    multiplexer: Multiplexer,
    ready: Arc<Ready>,
    orders: Sender<Order>,
    wakers: Mutex<BTreeMap<ShardId, Arc<ShardWaker>>>,
    stopping: Arc<AtomicBool>,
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
    /// See [`super::HostRunner::open`].
    ///
    /// # Errors
    /// [`ShardError`].
    pub fn open(&self, id: ShardId) -> Result<ShardTransport, ShardError> {
        let waker = self.shard_waker(id);
        let transport = self.multiplexer.shard(id, Arc::<ShardWaker>::clone(&waker))?;
        self.wakers().insert(id, waker);
        Ok(transport)
    }

    /// See [`super::HostRunner::open_among`].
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

    /// See [`super::HostRunner::run`].
    pub fn run(&self, id: ShardId, replica: Hosted) {
        // If the shard was not opened, or the scheduler has ended, the replica is dropped here.
        let waker = self.wakers().get(&id).cloned();
        if let Some(waker) = waker {
            let _ = self.orders.send(Order::Run(id, Box::new(replica), Arc::clone(&waker)));
            waker.wake();
        }
    }

    /// See [`super::HostRunner::stop_shard`].
    pub fn stop_shard(&self, id: ShardId) {
        let _ = self.orders.send(Order::Stop(id));
        if let Some(waker) = self.wakers().get(&id) {
            waker.wake();
        }
    }

    /// Requests the end of all shards.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.ready.multiplexer.wake();
    }

    fn wakers(&self) -> MutexGuard<'_, BTreeMap<ShardId, Arc<ShardWaker>>> {
        self.wakers.lock()
    }
}

impl Replicas for Scheduler {
    type Task = (ShardId, Task);

    const IS_MANY: bool = true;

    /// Begins a turn of each shard that has work.
    fn begin_turn(&mut self, clock: Clock) -> bool {
        self.now = clock.now;
        // The standby thread finds the turn in which the main thread began its task.
        self.end_shards();
        self.process_orders();
        let received = self.multiplexer.poll(clock.now);

        // All wake-ups are taken before the first shard begins, so that its turn sees their causes.
        // Shards that become ready meanwhile run in the next turn, after the links were polled.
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

    fn next_task(&mut self) -> Option<(ShardId, Task)> {
        while let Some((id, busy)) = self.turns.pop_front() {
            if let Some(task) = self.with_node(id, Hosted::next_task).flatten() {
                self.turns.push_back((id, true));
                self.executing = Some(id);
                return Some((id, task));
            }
            self.end_shard(id, busy);
        }
        None
    }

    fn run((_, task): &mut (ShardId, Task)) {
        task.run();
    }

    fn complete(&mut self, (id, task): (ShardId, Task)) {
        self.executing = None;
        if let Some(shard) = self.ended.take() {
            // The state machine goes first: the shard counts as stopped once it is dropped.
            return self.release((task, shard));
        }

        self.with_node(id, |node| node.complete(task));
        if let Some(shard) = self.shards.get(&id) {
            // The standby thread may have ended the turn in which the task began.
            shard.waker.wake();
        }
    }

    fn end_turn(&mut self, mut busy: bool) -> Turn {
        busy |= self.end_shards();
        self.multiplexer.flush();
        let latest = self.now + PARK_MAX;
        let next = self.timers.first().map_or(latest, |(due, _)| latest.min(*due));
        Turn { busy, next }
    }

    fn park(&mut self, timeout: Duration, interrupted: &dyn Fn() -> bool) {
        self.ready.parking.announce();
        if !self.has_ready_shards() && !self.is_stopping() && !interrupted() {
            self.multiplexer.park(timeout);
        }
        self.ready.parking.end();
    }

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::<Ready>::clone(&self.ready)
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    fn stop(&mut self) {
        let closing = self.closing.take().unwrap_or_default();
        self.process_orders();
        while let Some((&id, _)) = self.shards.first_key_value() {
            self.stop_shard(id);
        }
        for thread in closing {
            thread.join();
        }
        self.multiplexer.flush();
    }
}

impl Scheduler {
    /// Creates a scheduler without shards. From now on it polls and flushes `multiplexer`.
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
        let stopping = Arc::new(AtomicBool::new(false));
        let scheduler = Self {
            multiplexer: multiplexer.clone(),
            ready: Arc::clone(&ready),
            orders: receiver,
            shards: BTreeMap::new(),
            timers: BTreeSet::new(),
            turns: VecDeque::new(),
            deferred: Vec::new(),
            executing: None,
            ended: None,
            closing: None,
            now: Nanos(0),
            stopping: Arc::clone(&stopping),
        };
        (scheduler, Control { multiplexer, ready, orders, wakers: Mutex::default(), stopping })
    }

    /// From now on each shard that ends is dropped on a thread of its own.
    pub(super) fn close_on_threads(&mut self) {
        self.closing = Some(Vec::new());
    }

    /// Whether a shard was woken, so that the next turn is due at once.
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
                    // A wake-up before the start found no shard: allow the next one.
                    waker.queued.store(false, Ordering::Release);
                    let due = Nanos(0);
                    self.timers.insert((due, id));
                    self.shards.insert(id, Shard { replica, waker, due, in_turn: false });
                }
                Order::Stop(id) => self.stop_shard(id),
            }
        }
    }

    /// Begins a turn of a shard, unless one has begun.
    fn begin_shard(&mut self, id: ShardId, clock: Clock) {
        let Some(shard) = self.shards.get_mut(&id) else { return };
        shard.replica.end_park();
        if !std::mem::replace(&mut shard.in_turn, true)
            && let Some(busy) = self.with_node(id, |node| node.begin_turn(clock))
        {
            self.turns.push_back((id, busy));
        }
    }

    /// Calls a replica. If it panics, only its shard ends.
    fn with_node<R>(&mut self, id: ShardId, call: impl FnOnce(&mut Hosted) -> R) -> Option<R> {
        let shard = self.shards.get_mut(&id)?;
        // After a panic the node is dropped and not used again, so its state does not matter.
        let returned = catch_unwind(AssertUnwindSafe(|| call(&mut shard.replica))).ok();
        if returned.is_none() {
            self.drop_shard(id);
        }
        returned
    }

    /// Ends all turns that have begun, without further tasks. Returns whether any had work.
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

    /// Ends the turn of a shard. Returns whether it had work.
    fn end_shard(&mut self, id: ShardId, busy: bool) -> bool {
        let turn = self.with_node(id, |node| node.end_turn(busy));
        let (Some(turn), Some(shard)) = (turn, self.shards.get_mut(&id)) else { return true };
        shard.in_turn = false;
        if shard.replica.is_stopping() {
            self.stop_shard(id);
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
        tracing::error!(shard = %id, "the shard panicked and is removed from this process");
        self.remove_shard(id);
    }

    fn stop_shard(&mut self, id: ShardId) {
        self.with_node(id, Hosted::stop);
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

    /// Drops a shard. That waits for its checkpoint worker and for the destructor of its state
    /// machine, which may take seconds. The other shards must vote meanwhile.
    fn release(&mut self, shard: impl Send + 'static) {
        let ready = Arc::clone(&self.ready);
        let release = move || {
            // The destructors may panic.
            let _ = catch_unwind(AssertUnwindSafe(|| drop(shard)));
            // The next turn notifies the peers.
            ready.multiplexer.wake();
        };
        let Some(threads) = &mut self.closing else { return release() };
        threads.retain(|thread| !thread.is_finished());
        // Without a thread, the closure and its shard are dropped here.
        threads.extend(quorate_ffi::thread::spawn_background("quorate-close", release));
    }
}
