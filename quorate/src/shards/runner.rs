//! Many replicas on one thread, over one transport. Each is a shard: it has its own state machine,
//! log and leader, and a failure does not affect the others.
//!
//! A turn visits only the shards that their transport, log, clients or timers woke, so that an idle
//! shard costs only its timers.

use super::links::{Multiplexer, SHARDS_MAX, ShardError, ShardId, ShardTransport};
use crossbeam_queue::ArrayQueue;
use quorate_consensus::{Nanos, NodeId};
use quorate_replica::threads::{Driver, Hosted, Parking, Polling, Replicas};
use quorate_replica::{Clock, Handle, Node, Task, Turn};
use quorate_transport::Wake;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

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
struct Host {
    multiplexer: Multiplexer,
    ready: Arc<Ready>,
    orders: Receiver<Order>,
    shards: BTreeMap<ShardId, Shard>,
    timers: BTreeSet<(Nanos, ShardId)>,
    /// The shards whose turn has begun, and whether they had work.
    turns: VecDeque<(ShardId, bool)>,
    /// Whether the transport reports the writes of peers. Without that, every turn visits all
    /// shards.
    hints: bool,
    now: Nanos,
    stopping: Arc<AtomicBool>,
}

/// Many replicas on one thread. Dropping it stops them.
#[derive(Debug)]
pub struct HostRunner {
    multiplexer: Multiplexer,
    ready: Arc<Ready>,
    orders: Sender<Order>,
    wakers: Mutex<BTreeMap<ShardId, Arc<ShardWaker>>>,
    stopping: Arc<AtomicBool>,
    /// Start of the monotonic clock.
    start: Instant,
    driver: Driver,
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

impl HostRunner {
    /// Starts the thread over the links of `multiplexer`. For `spin`, see
    /// [`crate::NodeOptions::spin`].
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub fn start(multiplexer: Multiplexer, spin: Duration) -> std::io::Result<Self> {
        let ready = Arc::new(Ready {
            // A new shard may be in the queue twice for a moment.
            queue: ArrayQueue::new(2 * usize::from(SHARDS_MAX)),
            parking: Parking::default(),
            multiplexer: multiplexer.waker(),
        });
        let (orders, receiver) = channel();
        multiplexer.drive();
        let stopping = Arc::new(AtomicBool::new(false));
        let start = Instant::now();
        let host = Host {
            hints: multiplexer.hints(),
            multiplexer: multiplexer.clone(),
            ready: Arc::clone(&ready),
            orders: receiver,
            shards: BTreeMap::new(),
            timers: BTreeSet::new(),
            turns: VecDeque::new(),
            now: Nanos(0),
            stopping: Arc::clone(&stopping),
        };
        let driver = Driver::start("quorate-host", host, None, start, Polling::Adaptive(spin))?;
        Ok(Self { multiplexer, ready, orders, wakers: Mutex::default(), stopping, start, driver })
    }

    /// Creates the transport of a new shard, with the peers of the multiplexer.
    /// [`HostRunner::run`] must follow with a [`Node`] that uses it.
    ///
    /// # Errors
    /// [`ShardError`].
    pub fn open(&self, id: ShardId) -> Result<ShardTransport, ShardError> {
        let waker = self.shard_waker(id);
        let transport = self.multiplexer.shard(id, Arc::<ShardWaker>::clone(&waker))?;
        self.wakers().insert(id, waker);
        Ok(transport)
    }

    /// The same with the given peers and their addresses, until the shard's own configurations
    /// replace them.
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

    /// Runs a shard whose transport comes from [`HostRunner::open`]. Without that call the shard
    /// does not run, and its requests fail.
    pub fn run(&self, id: ShardId, node: Node) -> Handle {
        let handle = node.handle();
        // If the shard was not opened, or the host's thread has ended, the replica is dropped here.
        let replica = Box::new(Hosted::new(node, self.start));
        if let Some(waker) = self.wakers().get(&id) {
            let _ = self.orders.send(Order::Run(id, replica, Arc::clone(waker)));
            waker.wake();
        }
        handle
    }

    /// Stops a shard. Requests in flight fail. The shard ID may be opened again when the shard has
    /// stopped ([`Handle::is_stopped`]).
    pub fn stop_shard(&self, id: ShardId) {
        let _ = self.orders.send(Order::Stop(id));
        if let Some(waker) = self.wakers().get(&id) {
            waker.wake();
        }
    }

    /// Whether the shards run. They end only by [`HostRunner::stop`] or by a panic of this library.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver.is_running()
    }

    /// Stops all shards and releases their files. Waits for the end of the threads, except for that
    /// of a state machine that is still busy.
    pub fn stop(&mut self) {
        self.stopping.store(true, Ordering::Release);
        self.ready.multiplexer.wake();
        self.driver.join();
    }

    fn wakers(&self) -> MutexGuard<'_, BTreeMap<ShardId, Arc<ShardWaker>>> {
        self.wakers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for HostRunner {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Replicas for Host {
    type Task = (ShardId, Task);

    /// Begins a turn of each shard that has work.
    fn begin_turn(&mut self, clock: Clock) -> bool {
        self.now = clock.now;
        self.process_orders();
        let received = self.multiplexer.poll();

        // Shards that become ready meanwhile run in the next turn, after the links were polled.
        for _ in 0..self.ready.queue.len() {
            let Some(id) = self.ready.queue.pop() else { break };
            self.begin_shard(id, clock);
        }
        while let Some(&(due, id)) = self.timers.first()
            && due <= clock.now
        {
            self.timers.remove(&(due, id));
            self.begin_shard(id, clock);
        }
        if !self.hints {
            let ids: Vec<ShardId> = self.shards.keys().copied().collect();
            for id in ids {
                self.begin_shard(id, clock);
            }
        }
        received
    }

    fn next_task(&mut self) -> Option<(ShardId, Task)> {
        while let Some(&(id, busy)) = self.turns.front() {
            if let Some(task) = self.with_node(id, Hosted::next_task).flatten() {
                return Some((id, task));
            }
            self.turns.pop_front();
            self.end_shard(id, busy);
        }
        None
    }

    fn run((_, task): &mut (ShardId, Task)) {
        task.run();
    }

    fn complete(&mut self, (id, task): (ShardId, Task)) {
        self.with_node(id, |node| node.complete(task));
        if let Some(shard) = self.shards.get(&id) {
            // The standby thread may have ended the turn in which the task began.
            shard.waker.wake();
        }
        if let Some((first, busy)) = self.turns.front_mut()
            && *first == id
        {
            *busy = true;
        }
    }

    fn end_turn(&mut self, mut busy: bool) -> Turn {
        while let Some((id, had_work)) = self.turns.pop_front() {
            busy |= self.end_shard(id, had_work);
        }
        self.multiplexer.flush();
        let latest = self.now + PARK_MAX;
        let next = self.timers.first().map_or(latest, |(due, _)| latest.min(*due));
        Turn { busy, next }
    }

    fn park(&mut self, timeout: Duration, interrupted: &dyn Fn() -> bool) {
        self.ready.parking.announce();
        if self.ready.queue.is_empty() && !self.is_stopping() && !interrupted() {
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
        self.process_orders();
        while let Some((&id, _)) = self.shards.first_key_value() {
            self.stop_shard(id);
        }
        self.multiplexer.flush();
    }
}

impl Host {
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
        shard.waker.queued.store(false, Ordering::Release);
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
        if let Some(shard) = self.shards.remove(&id) {
            self.timers.remove(&(shard.due, id));
            // The destructors may panic, too.
            let _ = catch_unwind(AssertUnwindSafe(|| drop(shard)));
        }
    }

    fn stop_shard(&mut self, id: ShardId) {
        if let Some(mut shard) = self.shards.remove(&id) {
            self.timers.remove(&(shard.due, id));
            shard.replica.stop();
        }
    }
}
