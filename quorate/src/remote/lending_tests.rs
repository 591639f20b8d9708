//! Explores all interleavings of `lending.rs`, compiled with loom's atomics.

#[path = "lending.rs"]
#[allow(dead_code, clippy::duplicate_mod, reason = "the product uses more of it")]
mod lending;

use atomic::AtomicBool;
use atomic::Ordering::AcqRel;
use lending::{Lending, Sender};
use loom::sync::{Mutex, atomic};
use loom::thread;
use std::sync::Arc;
use std::task::Wake;

#[derive(Default)]
struct Bell(AtomicBool);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.0.swap(true, AcqRel);
    }
}

struct Client {
    lending: Lending,
    bell: Arc<Bell>,
    /// The lock of the link. Its value is whether the client's thread watches a borrower.
    link: Mutex<bool>,
    unsent: Mutex<u32>,
}

impl Client {
    fn new() -> Arc<Self> {
        let bell = Arc::new(Bell::default());
        let lending = Lending::new(Arc::clone(&bell).into(), 1);
        assert!(!lending.on_wait());
        Arc::new(Self { lending, bell, link: Mutex::new(false), unsent: Mutex::new(0) })
    }

    /// A turn of the client's thread, if its bell or its watchdog has rung.
    fn turn(&self) -> bool {
        let has_rung = self.bell.0.swap(false, AcqRel);
        let mut is_watching = self.link.lock().unwrap();
        if !has_rung && !*is_watching {
            return false;
        }
        if self.lending.has_ended(*is_watching) {
            self.lending.take_back();
        }
        *is_watching = self.lending.is_lent();
        *self.unsent.lock().unwrap() = 0;
        true
    }

    /// Waits as `SharedLink` does, which unlocks the link while it blocks.
    fn wait(&self, is_blocking: bool) {
        if !self.lending.on_wait() {
            return self.lending.add_sleeper();
        }
        let link = self.link.lock().unwrap();
        if !self.lending.is_free() {
            return self.lending.add_sleeper();
        }
        if !is_blocking {
            return self.lending.begin_polling();
        }
        self.lending.begin_work();
        *self.unsent.lock().unwrap() = 0;
        drop(link);
        let _link = self.link.lock().unwrap();
        self.lending.end_work(self.lending.is_working());
    }

    fn request(&self) {
        *self.unsent.lock().unwrap() += 1;
        assert_ne!(self.lending.on_first_request(false), Sender::Caller);
    }
}

/// One caller borrows the connection and then goes away, while another makes a request.
fn check_request_is_sent(is_blocking: bool) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(move || {
        let client = Client::new();
        let [borrower, caller] = [(); 2].map(|()| Arc::clone(&client));
        let borrower = thread::spawn(move || borrower.wait(is_blocking));
        let caller = thread::spawn(move || caller.request());
        client.turn();
        client.turn();
        [borrower, caller].into_iter().for_each(|thread| thread.join().unwrap());

        while client.turn() {}
        assert_eq!((*client.unsent.lock().unwrap(), client.lending.is_lent()), (0, false));
    });
}

#[test]
fn a_blocking_borrower_strands_no_request() {
    check_request_is_sent(true);
}

#[test]
fn an_async_borrower_strands_no_request() {
    check_request_is_sent(false);
}
