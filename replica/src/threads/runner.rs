//! A replica with threads of its own.

use crate::client::handle::Handle;
use crate::client::request::Shared;
use crate::clock::Clock;
use crate::node::{Node, Task, Turn};
use crate::options::nanos;
use crate::threads::driver::{Driver, Replicas, TAKEOVER_MAX};
use crate::threads::front_end::FrontEnd;
use quorate_pmem_log::Flush;
use quorate_transport::Wake;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A replica on its own threads. Dropping it stops them.
#[derive(Debug)]
pub struct Runner {
    handle: Handle,
    driver: Driver,
}

impl Runner {
    /// Starts the threads. For `spin`, see [`crate::NodeOptions::spin`].
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub fn start(node: Node, spin: Duration) -> std::io::Result<Self> {
        Self::start_with(node, spin, None)
    }

    /// The same as [`Runner::start`], with an event loop that runs between the turns.
    ///
    /// # Errors
    /// Also when the transport cannot wait for the descriptor of the front end.
    pub fn start_with(
        mut node: Node,
        spin: Duration,
        front_end: Option<Arc<dyn FrontEnd>>,
    ) -> std::io::Result<Self> {
        if let Some(front_end) = &front_end {
            node.transport().wake_on(front_end.as_fd())?;
        }
        let handle = node.handle();
        node.drive_checkpoints();
        node.allow_flush_in_place(nanos(TAKEOVER_MAX));
        let start = Instant::now();
        node.shared().lease_reads.set_start(start);

        let name = format!("quorate-{}", handle.status().node);
        let stop_guard = StopGuard(Arc::clone(node.shared()));
        let driver = Driver::start(&name, Single { node, stop_guard }, front_end, start, spin)?;
        Ok(Self { handle, driver })
    }

    /// The interface for clients in this process.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Whether the replica runs. It ends only by [`Runner::stop`] or by a panic of this library.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver.is_running() && !self.handle.is_stopped()
    }

    /// Stops the replica and releases its files. Requests in flight fail. Waits for the end of its
    /// threads, except for that of a state machine that is still busy.
    pub fn stop(&mut self) {
        self.handle.shared.stop();
        self.driver.join();
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Marks a replica as stopped and fails its queued requests, also after a panic.
#[derive(Debug)]
pub(crate) struct StopGuard(pub(crate) Arc<Shared>);

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.on_stopped();
    }
}

/// The replica of a [`Runner`].
struct Single {
    /// Dropped first: the replica counts as stopped once its files are released.
    node: Node,
    stop_guard: StopGuard,
}

impl Replicas for Single {
    type Task = Task;

    fn begin_turn(&mut self, clock: Clock) -> bool {
        self.node.begin_turn(clock)
    }

    fn next_task(&mut self) -> Option<Task> {
        self.node.next_task()
    }

    fn run(task: &mut Task) {
        task.run();
    }

    fn complete(&mut self, task: Task) {
        self.node.complete(task);
    }

    fn end_turn(&mut self, busy: bool) -> Turn {
        let turn = self.node.end_turn(busy);
        Turn { busy: turn.busy || !self.stop_guard.0.requests.is_empty(), ..turn }
    }

    fn take_flush(&mut self) -> Option<Flush> {
        self.node.take_flush()
    }

    fn take_readable(&mut self) -> bool {
        self.node.transport().take_readable()
    }

    fn park(&mut self, timeout: Duration, interrupted: &dyn Fn() -> bool) {
        let shared = &self.stop_guard.0;
        if shared.announce_park() && !self.is_stopping() && !interrupted() {
            self.node.count_park();
            self.node.transport().park(timeout);
        }
        shared.parked.store(false, Ordering::Relaxed);
    }

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::<Shared>::clone(&self.stop_guard.0)
    }

    fn is_stopping(&self) -> bool {
        self.stop_guard.0.stopping.load(Ordering::Acquire)
    }

    fn stop(&mut self) {
        self.node.stop();
    }
}
