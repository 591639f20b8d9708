//! Adapts a replica to run on a [`super::Driver`]'s threads.

use super::driver::Replicas;
use crate::client::local_client::LocalClient;
use crate::client::shared::Shared;
use crate::clock::Clock;
use crate::node::{Node, Task, Turn};
use quorate_transport::Wake;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::Span;

/// A replica that is driven by threads. When it is dropped, even by a panic, its handles report it
/// as stopped and its queued requests fail.
#[derive(Debug)]
pub struct Hosted {
    /// Dropped first, so that the replica only counts as stopped once its files are released.
    node: Node,
    guard: StopGuard,
    span: Span,
}

#[derive(Debug)]
struct StopGuard(Arc<Shared>);

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.on_stopped();
    }
}

impl Drop for Hosted {
    fn drop(&mut self) {
        self.node.checkpoint_steps().join();
    }
}

impl Hosted {
    /// Wraps `node`, and gives its background work threads. `start` is the start of the driver's
    /// clock.
    #[must_use]
    pub fn new(mut node: Node, start: Instant) -> Self {
        node.drive_storage();
        node.shared().clock_start.get_or_init(|| start);
        Self::stepped(node)
    }

    /// Wraps `node` without threads or clocks, for a simulator, which must run
    /// [`Node::checkpoint_steps`] itself.
    #[must_use]
    pub fn stepped(node: Node) -> Self {
        Self { guard: StopGuard(Arc::clone(node.shared())), node, span: Span::current() }
    }

    /// The replica.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The span in which the replica was created. Enter it if several replicas share a thread.
    #[must_use]
    pub fn span(&self) -> &Span {
        &self.span
    }

    /// Makes clients wake the transport from now on. Returns whether the replica may sleep, which
    /// is false if a request has already arrived.
    #[must_use]
    pub fn announce_park(&self) -> bool {
        self.guard.0.parking.announce();
        !self.guard.0.has_requests()
    }

    /// Records that the replica is running again, so clients no longer need to wake it.
    pub fn end_park(&self) {
        self.guard.0.parking.end();
    }
}

impl Replicas for Hosted {
    type Task = Task;

    fn uses_leases(&self) -> bool {
        !self.node.options().lease.is_zero()
    }

    #[inline]
    fn has_work(&mut self) -> bool {
        self.node.has_work()
    }

    fn is_finished(&mut self) -> bool {
        self.node.is_finished()
    }

    #[inline]
    fn has_task(&mut self) -> bool {
        self.node.has_task()
    }

    #[inline]
    fn exchange(&mut self, client: &mut LocalClient) -> bool {
        self.node.exchange(client)
    }

    fn take_back(&mut self, client: &mut LocalClient) {
        self.node.take_back(client);
    }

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

    #[inline]
    fn hand_over_replies(&mut self) -> bool {
        self.node.hand_over_replies()
    }

    fn end_turn(&mut self, busy: bool) -> Turn {
        let turn = self.node.end_turn(busy);
        Turn { busy: turn.busy || self.guard.0.has_requests(), ..turn }
    }

    fn wake_on(&mut self, descriptor: BorrowedFd<'_>) -> std::io::Result<()> {
        self.node.transport().wake_on(descriptor)
    }

    fn take_readable(&mut self) -> bool {
        self.node.transport().take_readable()
    }

    fn park(&mut self, timeout: Duration, interrupted: &dyn Fn() -> bool) {
        if self.announce_park() && !self.node.is_stop_unnoticed() && !interrupted() {
            self.node.count_park();
            self.node.transport().park(timeout);
        }
        self.end_park();
    }

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::<Shared>::clone(&self.guard.0)
    }

    fn stopper(&self) -> Box<dyn Fn() + Send + Sync> {
        let shared = Arc::clone(&self.guard.0);
        Box::new(move || shared.stop())
    }

    fn is_stopping(&self) -> bool {
        self.node.is_ready_to_stop()
    }

    fn stop(&mut self) {
        self.node.stop();
    }
}
