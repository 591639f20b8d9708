//! Simulates state machine tasks that span several event loop iterations.
//!
//! In production, a slow task occupies the main thread while the standby thread keeps the event
//! loop running (`replica/src/threads/driver.rs`). During that time the replica votes, leads and
//! can lose its leadership without access to its state machine. This module makes the same calls as
//! those two threads, in the same order.

use crate::callbacks::Callbacks;
use crate::random::Random;
use crate::shape::Shape;
use quorate_consensus::Nanos;
use quorate_replica::{Clock, Node, Task, Turn};

/// The slow tasks of one process.
pub(crate) struct Tasks {
    /// A random stream of its own, so that a run without slow tasks does not depend on it.
    random: Random,
    /// The task that the state machine is working on, and the time of its end.
    running: Option<(Task, u64)>,
    /// Whether that task has already called the state machine, and is only waiting for its end.
    has_run: bool,
    /// [`Turn::next`] of the last turn.
    next: Nanos,
}

/// What happened to the slow task in a turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SlowTask {
    /// There was none.
    None,
    Began,
    /// The turn ran without the state machine.
    Continued,
    Ended,
}

impl Tasks {
    pub(crate) fn new(random: Random) -> Self {
        Self { random, running: None, has_run: false, next: Nanos(0) }
    }

    /// When the running task ends, in the time of the world.
    pub(crate) fn end(&self) -> Option<u64> {
        self.running.as_ref().map(|(_, end)| *end)
    }

    /// Lets the running task return at the next turn.
    pub(crate) fn hurry(&mut self) {
        if let Some((_, end)) = &mut self.running {
            *end = 0;
        }
    }

    /// Returns the result of a turn that can be skipped, using the same test as the main thread
    /// does while polling. The real main thread would run a turn soon anyway, but here any work
    /// that `has_work` misses has to wait for a timer.
    pub(crate) fn skip(&self, node: &mut Node, clock: Clock) -> Option<Turn> {
        let is_idle = self.running.is_none() && clock.now < self.next && !node.has_work();
        is_idle.then_some(Turn { busy: false, next: self.next })
    }

    /// Runs a turn of `node`. `now` is the time of the world.
    pub(crate) fn turn(
        &mut self,
        node: &mut Node,
        clock: Clock,
        now: u64,
        shape: &Shape,
        callbacks: &mut Callbacks,
    ) -> (Turn, SlowTask) {
        let (turn, slow_task) = self.run_turn(node, clock, now, shape, callbacks);
        self.next = turn.next;
        (turn, slow_task)
    }

    fn run_turn(
        &mut self,
        node: &mut Node,
        clock: Clock,
        now: u64,
        shape: &Shape,
        callbacks: &mut Callbacks,
    ) -> (Turn, SlowTask) {
        // The main thread resumes the turn in which its task began, without reading the clock
        // again.
        if let Some((mut task, _)) = self.running.take_if(|(_, end)| *end <= now) {
            if !std::mem::take(&mut self.has_run) {
                task.run();
            }
            node.complete(task);
            return (node.end_turn(true), SlowTask::Ended);
        }

        let mut busy = node.begin_turn(clock);
        if self.running.is_some() {
            return (node.end_turn(busy), SlowTask::Continued);
        }

        while let Some(mut task) = node.next_task() {
            let cost = task.value_bytes() as u64 * shape.load.apply_byte_nanos;
            if let Some(end) = self.draw_end(now, shape).or((cost > 0).then_some(now + cost)) {
                self.running = Some((task, end));
                // This turn does not end yet. The standby thread runs the next one.
                return (Turn { busy: true, next: clock.now }, SlowTask::Began);
            }
            task.run();
            let end = callbacks.begin_task(task.callback(), now);
            if end > now {
                self.running = Some((task, end));
                self.has_run = true;
                return (Turn { busy: true, next: clock.now }, SlowTask::Began);
            }
            node.complete(task);
            busy = true;
        }
        if node.hand_over_replies() {
            return (Turn { busy: true, next: clock.now }, SlowTask::None);
        }
        (node.end_turn(busy), SlowTask::None)
    }

    /// The end of a callback on the checkpoint worker. Some are slow while faults are active.
    pub(crate) fn draw_worker_end(&mut self, now: u64, shape: &Shape) -> u64 {
        let end = now + self.random.between(1, 6 * shape.election_max);
        if self.random.percent(10) && end < shape.safety_nanos { end } else { now }
    }

    /// The end of a task, if it is slow. All slow tasks end within the safety phase.
    fn draw_end(&mut self, now: u64, shape: &Shape) -> Option<u64> {
        if !self.random.chance(shape.slow_task_chance) {
            return None;
        }
        let end = now + self.random.between(1, 3 * shape.election_max);
        (end < shape.safety_nanos).then_some(end)
    }
}
