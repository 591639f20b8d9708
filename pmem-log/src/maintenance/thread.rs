//! Runs a log's [`Maintenance`] on a thread that only exists while there is work.

use super::Maintenance;
use crate::segments::SegmentAllocator;
use parking_lot::Mutex;
use quorate_ffi::thread::{Background, spawn_background};
use std::sync::{Arc, Weak};

/// Dropping this value waits for the thread, which leaves the remaining work to the next opening.
#[derive(Debug)]
pub(crate) struct MaintenanceThread(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    maintenance: Maintenance,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    thread: Option<Background>,
    is_running: bool,
    is_stopped: bool,
}

impl MaintenanceThread {
    pub(crate) fn new(allocator: Arc<SegmentAllocator>) -> Self {
        Self(Arc::new_cyclic(|shared: &Weak<Shared>| {
            let shared = shared.clone();
            let notify = move || shared.upgrade().iter().for_each(Shared::start);
            let maintenance = Maintenance::new(allocator, Arc::new(notify));
            Shared { maintenance, state: Mutex::default() }
        }))
    }
}

impl Drop for MaintenanceThread {
    fn drop(&mut self) {
        let thread = {
            let mut state = self.0.state.lock();
            state.is_stopped = true;
            state.thread.take()
        };
        self.0.maintenance.allocator.pending().is_urgent = true;
        thread.into_iter().for_each(Background::join);
    }
}

impl Shared {
    fn start(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.is_running || state.is_stopped {
            return;
        }
        let shared = Arc::clone(self);
        match spawn_background("quorate-segments", move || shared.run()) {
            Ok(thread) => {
                state.is_running = true;
                state.thread = Some(thread);
            }
            // The next request tries again, and the log does whatever cannot wait.
            Err(error) => tracing::error!(
                %error,
                "cannot start the thread that maintains the log's files; retrying later. Check the \
                 process's thread and memory limits"
            ),
        }
    }

    fn run(&self) {
        loop {
            self.maintenance.prepare();
            self.maintenance.remove_one();
            let mut state = self.state.lock();
            if state.is_stopped || !self.maintenance.is_due() {
                state.is_running = false;
                return;
            }
        }
    }
}
