//! Explores all interleavings of the lock-free protocols between a replica's threads, under the C11
//! memory model. These are the production modules, compiled with loom's atomics.
//!
//! Loom reports a thread that blocks forever as a deadlock.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(unreachable_pub, reason = "the modules are public in the product")]

#[path = "../src/threads/handover.rs"]
mod handover;
#[path = "../src/threads/parking.rs"]
mod parking;

use atomic::{AtomicBool, Ordering};
use handover::{Handover, State};
use loom::sync::{Arc, Condvar, Mutex, atomic};
use loom::thread;
use parking::Parking;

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
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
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
