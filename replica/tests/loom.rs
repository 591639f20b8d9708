//! Explores all interleavings of the protocols between a replica's threads and its callers, under
//! the C11 memory model. These are the production modules, compiled with loom's atomics.
//!
//! Loom reports a thread that blocks forever as a deadlock.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(unreachable_pub, reason = "the modules are public in the product")]
#![allow(dead_code, reason = "the product uses more of the modules")]

#[path = "../src/client/batches.rs"]
mod batches;
#[path = "../src/client/commands.rs"]
mod commands;
#[path = "../src/client/completion.rs"]
mod completion;
#[path = "../src/threads/handover.rs"]
mod handover;
#[path = "../src/client/mailbox.rs"]
mod mailbox;
#[path = "../src/threads/parking.rs"]
mod parking;

mod outcome {
    pub use quorate_replica::{Failure, Reason};
}

/// Loom's primitives, and limits that are low enough for three threads to reach.
mod sync {
    pub use loom::sync::{MutexGuard, atomic};

    pub const SPINS_MAX: u32 = 1;
    pub const DIRECT_WAKES_MAX: usize = 1;

    pub fn spin_loop() {}

    /// Has the interface of `parking_lot`.
    #[derive(Debug, Default)]
    pub struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub fn new(value: T) -> Self {
            Self(loom::sync::Mutex::new(value))
        }

        pub fn lock(&self) -> MutexGuard<'_, T> {
            self.0.lock().unwrap()
        }
    }
}

use atomic::{AtomicBool, Ordering};
use batches::SharedBatches;
use bytes::Bytes;
use completion::{Completer, Ticket};
use handover::{Handover, State};
use loom::sync::{Arc, Condvar, Mutex, atomic};
use loom::thread;
use mailbox::Mailbox;
use parking::Parking;
use quorate_consensus::Slot;
use std::collections::VecDeque;
use std::task::{Context, Poll, Wake, Waker};

/// Something for a thread to block on. As with a transport, a wake-up before the wait makes it
/// return immediately.
#[derive(Default)]
struct Blocker {
    is_woken: Mutex<bool>,
    changed: Condvar,
}

impl Blocker {
    fn wait(&self) {
        let mut is_woken = self.is_woken.lock().unwrap();
        while !*is_woken {
            is_woken = self.changed.wait(is_woken).unwrap();
        }
        *is_woken = false;
    }

    fn wake(&self) {
        *self.is_woken.lock().unwrap() = true;
        self.changed.notify_all();
    }
}

impl Wake for Blocker {
    fn wake(self: std::sync::Arc<Self>) {
        Blocker::wake(&self);
    }
}

/// A replica's parking and its transport.
#[derive(Default)]
struct Parked {
    parking: Parking,
    transport: Blocker,
}

impl Parked {
    fn park(&self, has_work: impl Fn() -> bool) {
        self.parking.announce();
        if !has_work() {
            self.transport.wait();
        }
        self.parking.end();
    }

    fn wake(&self) {
        if self.parking.needs_wake() {
            self.transport.wake();
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_never_blocks_with_a_request_in_its_queue() {
    check_bounded(3, || {
        let replica = Arc::new(Parked::default());
        let queued = Arc::new([AtomicBool::new(false), AtomicBool::new(false)]);
        for client in 0..2 {
            let replica = Arc::clone(&replica);
            let queued = Arc::clone(&queued);
            thread::spawn(move || {
                queued[client].store(true, Ordering::Relaxed);
                replica.wake();
            });
        }

        for request in queued.iter() {
            let is_queued = || request.load(Ordering::Relaxed);
            while !is_queued() {
                replica.park(is_queued);
            }
        }
    });
}

/// An event loop of a client port.
#[derive(Default)]
struct Loop {
    changes: Mailbox<u8>,
    thread: Parked,
}

impl Loop {
    fn post(&self, change: u8) {
        if self.changes.post(change) {
            self.thread.wake();
        }
    }

    /// Waits for changes, or for an interruption.
    fn take(&self) -> Vec<u8> {
        self.thread.park(|| !self.changes.is_empty());
        let mut changes = Vec::new();
        if !self.changes.is_empty() {
            self.changes.take(&mut changes);
        }
        changes
    }
}

#[test]
fn a_loop_gets_the_letters_of_all_threads() {
    check_bounded(3, || {
        let event_loop = Arc::new(Loop::default());
        for letter in [1, 2] {
            let event_loop = Arc::clone(&event_loop);
            thread::spawn(move || event_loop.post(letter));
        }

        let mut letters = Vec::new();
        while letters.len() < 2 {
            letters.extend(event_loop.take());
        }
        letters.sort_unstable();
        assert_eq!(letters, [1, 2]);
    });
}

/// An outcome passes through two mailboxes, and each only wakes its receiver for its first letter.
#[test]
fn a_connection_gets_all_its_outcomes() {
    check_bounded(3, || {
        let (event_loop, connection) = (Arc::new(Loop::default()), Arc::new(Mailbox::default()));
        thread::spawn({
            let (event_loop, connection) = (Arc::clone(&event_loop), Arc::clone(&connection));
            move || {
                for outcome in [1, 2] {
                    if connection.post(outcome) {
                        event_loop.post(0);
                    }
                }
            }
        });

        let mut outcomes = Vec::new();
        while outcomes.len() < 2 {
            let mut more = Vec::new();
            if !event_loop.take().is_empty() && !connection.is_empty() {
                connection.take(&mut more);
            }
            outcomes.extend(more);
        }
        assert_eq!(outcomes, [1, 2]);
    });
}

/// The steps of `quorate/src/sockets/event_loop.rs`, when a slow command has ended.
#[test]
fn no_letter_is_lost_when_the_replica_takes_a_loop_back() {
    check_bounded(2, || {
        let event_loop = Arc::new(Loop::default());
        let (scheduler, is_on_own_thread) =
            (Arc::new(Mutex::new(0)), Arc::new(AtomicBool::new(true)));
        thread::spawn({
            let (event_loop, scheduler) = (Arc::clone(&event_loop), Arc::clone(&scheduler));
            let is_on_own_thread = Arc::clone(&is_on_own_thread);
            move || {
                let mut served = scheduler.lock().unwrap();
                while is_on_own_thread.load(Ordering::Acquire) {
                    *served += event_loop.take().len();
                }
            }
        });
        thread::spawn({
            let event_loop = Arc::clone(&event_loop);
            move || event_loop.post(1)
        });

        event_loop.thread.parking.end();
        is_on_own_thread.store(false, Ordering::Release);
        event_loop.thread.transport.wake();
        let mut served = *scheduler.lock().unwrap();
        while served == 0 {
            served += event_loop.take().len();
        }
        assert_eq!(served, 1);
    });
}

#[test]
fn the_main_thread_gets_the_replicas_back_after_its_task() {
    loom::model(|| {
        let handover = Arc::new(Handover::new());
        let replica = Arc::new(Parked::default());
        let lock = Arc::new(Mutex::new(()));
        assert!(!handover.begin_task());
        assert_eq!(handover.look(), State::Watched);

        let standby = thread::spawn({
            let handover = Arc::clone(&handover);
            let replica = Arc::clone(&replica);
            let lock = Arc::clone(&lock);
            move || {
                let has_ended = || handover.state() != State::TakenOver;
                let takes_over = handover.look() == State::TakenOver;
                while takes_over && !has_ended() {
                    let Ok(_held) = lock.try_lock() else { return };
                    replica.park(has_ended);
                }
            }
        });

        if handover.end_task() {
            replica.wake();
        }
        drop(lock.lock().unwrap());
        // The standby thread must not mistake the next task for the one that it has taken over.
        assert!(!handover.begin_task());
        standby.join().unwrap();
        assert_ne!(handover.state(), State::TakenOver);
    });
}

#[test]
fn a_task_that_never_ends_is_taken_over_even_from_a_dormant_standby_thread() {
    loom::model(|| {
        let handover = Arc::new(Handover::new());
        let standby = Arc::new(Blocker::default());
        let main = thread::spawn({
            let handover = Arc::clone(&handover);
            let standby = Arc::clone(&standby);
            move || {
                if handover.begin_task() {
                    standby.wake();
                }
            }
        });

        while handover.look() != State::TakenOver {
            if handover.sleep() {
                standby.wait();
            }
        }
        main.join().unwrap();
    });
}

fn check_bounded(preemptions: usize, test: impl Fn() + Send + Sync + 'static) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(preemptions);
    model.check(test);
}

fn wait(mut ticket: Ticket) -> Bytes {
    let blocker = std::sync::Arc::new(Blocker::default());
    let waker = Waker::from(std::sync::Arc::clone(&blocker));
    loop {
        match ticket.poll(&Context::from_waker(&waker)) {
            Poll::Ready(outcome) => return outcome.unwrap(),
            Poll::Pending => blocker.wait(),
        }
    }
}

/// Takes the batches, and replies to each command with itself. Returns their items.
fn echo(batches: &SharedBatches<()>) -> Vec<u8> {
    let mut taken = VecDeque::new();
    batches.take(&mut taken);
    let mut log = Vec::new();
    for batch in taken {
        assert_eq!(batch.commands.len(), 2 * batch.count as usize);
        log.extend_from_slice(&batch.commands);
        drop(batch.callers.reply(Bytes::copy_from_slice(&batch.commands), Slot::ZERO));
    }
    log
}

/// Two callers race with each other and with the replica. Each command is taken once, in its
/// caller's order, and its caller gets its reply.
#[test]
#[ignore = "slow"]
fn racing_callers_keep_their_order() {
    check_bounded(2, || {
        let batches = Arc::new(SharedBatches::new(None, 1 << 10));
        let callers = [b"ab", b"xy"].map(|[first, second]| {
            let batches = Arc::clone(&batches);
            thread::spawn(move || {
                let written = batches.append_with((), 1, |place| place[0] = *first);
                [(*first, written), (*second, batches.append((), &[*second]))]
            })
        });

        let mut log = echo(&batches);
        let tickets = callers.map(|caller| caller.join().unwrap());
        log.extend(echo(&batches));

        assert_eq!(log.len(), 8);
        for [first, second] in tickets {
            let position = |command| log.iter().position(|byte| *byte == command).unwrap();
            assert!(position(first.0) < position(second.0));
            for (command, ticket) in [first, second] {
                assert_eq!(wait(ticket)[..], [1, command]);
            }
        }
    });
}

/// The writer only continues once the other caller's command has been answered.
#[test]
fn stalled_writer_blocks_nobody() {
    check_bounded(2, || {
        let batches = Arc::new(SharedBatches::new(None, 1 << 10));
        let resume = Arc::new(Blocker::default());
        let writer = thread::spawn({
            let (batches, resume) = (Arc::clone(&batches), Arc::clone(&resume));
            move || batches.append_with((), 1, |_| resume.wait())
        });

        let ticket = batches.append((), b"a");
        assert_eq!(echo(&batches), b"\x01a");
        assert_eq!(wait(ticket)[..], *b"\x01a");
        Blocker::wake(&resume);
        drop(writer.join().unwrap());
        assert!(!batches.is_empty());
    });
}

/// The replica does not finish the relay here, so the callers alone must wake each other.
#[test]
fn relay_reaches_every_caller() {
    check_bounded(2, || {
        let mut completer = Completer::default();
        let [mut leaving, staying] = [(); 2].map(|()| completer.add_caller());
        assert!(leaving.poll(&Context::from_waker(Waker::noop())).is_pending());
        let threads = [
            thread::spawn(move || drop(leaving)),
            thread::spawn(move || assert_eq!(wait(staying)[..], *b"\x01b")),
        ];

        let _unfinished = completer.reply(Bytes::from_static(b"\x01a\x01b"), Slot::ZERO);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    });
}

#[test]
fn split_batch_wakes_each_caller() {
    check_bounded(2, || {
        let mut completer = Completer::default();
        let callers = [b"\x01a", b"\x01b"].map(|reply| {
            let ticket = completer.add_caller();
            thread::spawn(move || assert_eq!(wait(ticket)[..], *reply))
        });

        assert!(completer.split_to(1).reply(Bytes::from_static(b"\x01a"), Slot::ZERO).is_none());
        assert!(completer.reply(Bytes::from_static(b"\x01b"), Slot::ZERO).is_none());
        callers.into_iter().for_each(|caller| caller.join().unwrap());
    });
}
