//! How the library's threads wake the owner of a queue or a feed, who either blocks in a poll or
//! watches a file descriptor.

use crate::error::{Result, reject_in_callback};
use parking_lot::{Condvar, Mutex};
use quorate::Client;
use rustix::event::{EventfdFlags, eventfd};
use std::ffi::c_int;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};

#[derive(Default)]
pub(crate) struct Signal {
    readiness: Mutex<Readiness>,
    raised: Condvar,
    /// Whether [`Readiness::woken`] has entries, so that `submit` can check without locking.
    has_woken: AtomicBool,
    has_descriptor: AtomicBool,
}

#[derive(Default)]
struct Readiness {
    woken: Vec<usize>,
    /// Whether a poll may find something. The descriptor is readable exactly while this is set.
    is_raised: bool,
    /// Created on demand, so that callers who don't use it don't pay for its system calls.
    descriptor: Option<OwnedFd>,
}

struct TaskWaker(Arc<Signal>, usize);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.0.raise(Some(self.1));
    }
}

impl Signal {
    /// A waker that raises the signal, and records `task` as woken.
    pub(crate) fn waker(self: &Arc<Self>, task: usize) -> Waker {
        Arc::new(TaskWaker(Arc::clone(self), task)).into()
    }

    #[inline]
    pub(crate) fn has_woken(&self) -> bool {
        self.has_woken.load(Ordering::Relaxed)
    }

    /// Whether the owner has asked for the descriptor, and so may sleep in its own event loop.
    #[inline]
    pub(crate) fn has_descriptor(&self) -> bool {
        self.has_descriptor.load(Ordering::Relaxed)
    }

    /// Swaps the list of woken tasks with `empty`.
    pub(crate) fn take_woken(&self, empty: Vec<usize>) -> Vec<usize> {
        let mut readiness = self.readiness.lock();
        self.has_woken.store(false, Ordering::Relaxed);
        std::mem::replace(&mut readiness.woken, empty)
    }

    pub(crate) fn raise(&self, woken: Option<usize>) {
        let mut readiness = self.readiness.lock();
        readiness.woken.extend(woken);
        self.has_woken.store(!readiness.woken.is_empty(), Ordering::Relaxed);
        if !std::mem::replace(&mut readiness.is_raised, true) {
            if let Some(descriptor) = &readiness.descriptor {
                let _ = rustix::io::write(descriptor, &1u64.to_ne_bytes());
            }
            drop(readiness);
            self.raised.notify_all();
        }
    }

    /// Call this only after a poll that has left nothing to collect. The signal stays raised if a
    /// task was woken meanwhile.
    pub(crate) fn lower(&self) {
        let mut readiness = self.readiness.lock();
        if readiness.woken.is_empty()
            && std::mem::take(&mut readiness.is_raised)
            && let Some(descriptor) = &readiness.descriptor
        {
            let _ = rustix::io::read(descriptor, &mut [0; 8]);
        }
    }

    /// Waits for the signal, and serves the connection of `client` meanwhile if it can. Returns
    /// false if the deadline passes first.
    fn wait(&self, deadline: Option<Instant>, client: Option<&Client>) -> bool {
        let is_over = || deadline.is_some_and(|at| Instant::now() >= at);
        let mut waiter = client.and_then(Client::waiter);
        match &mut waiter {
            None => {}
            // The deadline has passed, so let the client's thread serve the connection.
            Some(waiter) if is_over() => waiter.set_asleep(true),
            Some(waiter) => {
                let mut is_done = || self.readiness.lock().is_raised || is_over();
                waiter.work_until(&mut is_done, std::thread::yield_now);
            }
        }

        let mut readiness = self.readiness.lock();
        match deadline {
            None => self.raised.wait_while(&mut readiness, |it| !it.is_raised),
            Some(at) => _ = self.raised.wait_while_until(&mut readiness, |it| !it.is_raised, at),
        }
        readiness.is_raised
    }

    /// Calls `poll` until it has found something, or `timeout_ms` has passed. A negative timeout
    /// never passes. Meanwhile, this thread may serve the connection of `client`.
    pub(crate) fn wait_for(
        &self,
        timeout_ms: c_int,
        client: Option<&Client>,
        mut poll: impl FnMut() -> Result<usize>,
    ) -> Result<usize> {
        reject_in_callback()?;
        let mut count = poll()?;
        if count == 0 {
            let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
            let deadline = timeout.map(|timeout| Instant::now() + timeout);
            // Even with a timeout of 0, we return nothing only after seeing the signal lowered.
            // Otherwise an edge-triggered caller would never get another event.
            while count == 0 && self.wait(deadline, client) {
                count = poll()?;
            }
        }
        Ok(count)
    }

    pub(crate) fn descriptor(&self) -> io::Result<RawFd> {
        let mut readiness = self.readiness.lock();
        let descriptor = match readiness.descriptor.take() {
            Some(descriptor) => descriptor,
            None => {
                eventfd(readiness.is_raised.into(), EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?
            }
        };
        self.has_descriptor.store(true, Ordering::Relaxed);
        Ok(readiness.descriptor.insert(descriptor).as_raw_fd())
    }

    /// Closes the descriptor now, because a waker may keep the signal alive a little longer.
    pub(crate) fn close(&self) {
        self.readiness.lock().descriptor = None;
    }
}
