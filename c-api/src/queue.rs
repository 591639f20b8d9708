//! The completion queue: a minimal executor for the futures that [`Handle`] returns.
//!
//! The replica's thread only records which request has finished, and signals the descriptor if the
//! queue was empty. We don't offer completion callbacks, because they would run application code
//! under the replica's lock.

use crate::arguments::{buffer, output, required};
use crate::error::{Code, Error, Result, entry, free, reject_in_callback};
use crate::replica::Replica;
use parking_lot::{Condvar, Mutex};
use quorate::status::Subscription;
use quorate::{Bytes, Handle, Pending};
use quorate_ffi::thread::CpuMask;
use rustix::event::{EventfdFlags, eventfd};
use std::collections::VecDeque;
use std::ffi::{CString, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{self, Poll, Wake, Waker};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// cbindgen:ignore
const REQUESTS_MAX: usize = 65_536;
/// cbindgen:ignore
const UNPOLLED_BYTES_MAX: usize = 256 << 20;

/// The slot number that stands for [`Requests::commands`].
/// cbindgen:ignore
const COMMANDS: usize = usize::MAX;

/// What quorate_next_event() reports. New values may be added, so ignore any that you don't
/// recognize.
#[repr(C)]
#[derive(Clone, Copy, Default)]
#[allow(non_camel_case_types, reason = "these are the names in C")]
pub enum Event {
    /// The completion is not for quorate_next_event().
    #[default]
    QUORATE_EVENT_NONE = 0,
    /// `value` is the new leader's ID, or 0 if none is known.
    QUORATE_EVENT_LEADER = 1,
    /// The members have changed. `value` is the new configuration's number.
    QUORATE_EVENT_MEMBERS = 2,
    /// `value` is 1 if this replica can now serve requests, and 0 if it cannot.
    QUORATE_EVENT_SERVING = 3,
    /// The state was replaced with a checkpoint of slot `value`.
    QUORATE_EVENT_RESTORED = 4,
    /// Events were lost because nobody fetched them. Read the status again.
    QUORATE_EVENT_MISSED = 5,
}

/// The result of a request. Its pointers are never NULL, and stay valid until the queue is polled
/// again or freed.
#[repr(C)]
pub struct Completion {
    /// What you passed with the request. To pass a pointer, cast it through uintptr_t.
    pub user_data: u64,
    pub code: Code,
    pub event: Event,
    /// Explains `code`. Empty on success.
    pub error: *const c_char,
    /// The reply to a command or query. It is neither aligned nor NUL-terminated.
    pub reply: *const c_void,
    pub reply_size: usize,
    /// A numeric result, if the documentation of the request's function mentions one. Otherwise 0.
    pub value: u64,
}

/// The result of a successful request.
#[derive(Default)]
pub(crate) struct Success {
    pub(crate) reply: Bytes,
    pub(crate) value: u64,
    pub(crate) event: Event,
}

pub(crate) enum Request {
    /// The replica answers these in order.
    Command(Pending),
    /// A request that is polled individually, such as a query. Unlike `Other`, it needs no box.
    Reply(Pending),
    Other(Pin<Box<dyn Future<Output = Result<Success>> + Send>>),
}

/// Sends requests to one replica and collects their completions. A replica can have many queues,
/// typically one per thread. A queue refuses requests with QUORATE_BUSY while it has 65,536
/// outstanding ones, or 256 MiB of replies that were not polled.
pub struct Queue {
    /// Locked before `signal`, and never by the replica.
    requests: Mutex<Requests>,
    signal: Arc<Signal>,
    default_handle: Handle,
    pub(crate) events: Arc<tokio::sync::Mutex<Subscription>>,
    /// Each backup needs its own thread, so we only allow one at a time.
    pub(crate) backups: Arc<Semaphore>,
    /// The replica's CPUs, for the backup thread.
    pub(crate) cpus: CpuMask,
}

struct Requests {
    handle: Handle,
    /// Commands with the same timeout, oldest first. Only the oldest has a waker, because waking
    /// each one would cost about as much as replicating it.
    commands: VecDeque<(u64, Pending)>,
    commands_waker: Waker,
    slots: Vec<Slot>,
    free_slots: Vec<usize>,
    /// An empty vector to swap with [`Readiness::woken`].
    spare: Vec<usize>,
    finished: VecDeque<(u64, Result<Success>)>,
    finished_bytes: usize,
    /// What the last poll's completions point to.
    lent_replies: Vec<Bytes>,
    lent_errors: Vec<CString>,
}

/// A reusable entry for a request and its `user_data`. A stale wake-up only costs an extra poll.
struct Slot {
    waker: Waker,
    request: Option<(u64, Request)>,
}

struct SlotWaker(Arc<Signal>, usize);

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.0.raise(Some(self.1));
    }
}

#[derive(Default)]
struct Signal {
    readiness: Mutex<Readiness>,
    raised: Condvar,
    /// Whether [`Readiness::woken`] has entries, so that submitting a request needs no lock.
    has_woken: AtomicBool,
}

#[derive(Default)]
struct Readiness {
    woken: Vec<usize>,
    /// Whether a poll may find something. The descriptor is readable exactly while this is set.
    is_raised: bool,
    /// Created on demand, so that callers who don't use it don't pay for its system calls.
    descriptor: Option<OwnedFd>,
}

impl Signal {
    fn raise(&self, woken: Option<usize>) {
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

    /// Call this only while holding [`Requests`] with nothing finished.
    fn lower(&self) {
        let mut readiness = self.readiness.lock();
        if readiness.woken.is_empty()
            && std::mem::take(&mut readiness.is_raised)
            && let Some(descriptor) = &readiness.descriptor
        {
            let _ = rustix::io::read(descriptor, &mut [0; 8]);
        }
    }

    /// Returns false if the deadline passes first.
    fn wait(&self, deadline: Option<Instant>) -> bool {
        let mut readiness = self.readiness.lock();
        match deadline {
            None => self.raised.wait_while(&mut readiness, |it| !it.is_raised),
            Some(at) => _ = self.raised.wait_while_until(&mut readiness, |it| !it.is_raised, at),
        }
        readiness.is_raised
    }
}

fn poll_reply(pending: &mut Pending, context: &mut task::Context<'_>) -> Poll<Result<Success>> {
    Pin::new(pending).poll(context).map(|reply| Ok(Success { reply: reply?, ..Success::default() }))
}

impl Requests {
    /// Polls a slot's request. Returns `true` if it has finished.
    fn advance(&mut self, index: usize) -> bool {
        let slot = &mut self.slots[index];
        let Some((user_data, request)) = &mut slot.request else { return false };
        let context = &mut task::Context::from_waker(&slot.waker);
        let polled = match request {
            Request::Command(pending) | Request::Reply(pending) => poll_reply(pending, context),
            Request::Other(future) => future.as_mut().poll(context),
        };
        let Poll::Ready(outcome) = polled else { return false };
        let user_data = *user_data;
        slot.request = None;
        self.free_slots.push(index);
        self.finish(user_data, outcome);
        true
    }

    fn finish(&mut self, user_data: u64, outcome: Result<Success>) {
        self.finished_bytes += outcome.as_ref().map_or(0, |success| success.reply.len());
        self.finished.push_back((user_data, outcome));
    }

    fn advance_commands(&mut self) {
        while let Some(&mut (user_data, ref mut pending)) = self.commands.front_mut()
            && let Poll::Ready(outcome) =
                poll_reply(pending, &mut task::Context::from_waker(&self.commands_waker))
        {
            self.commands.pop_front();
            self.finish(user_data, outcome);
        }
    }

    fn add(&mut self, signal: &Arc<Signal>, user_data: u64, request: Request) {
        let index = self.free_slots.pop().unwrap_or_else(|| {
            let index = self.slots.len();
            let waker = Arc::new(SlotWaker(Arc::clone(signal), index)).into();
            self.slots.push(Slot { waker, request: None });
            index
        });
        self.slots[index].request = Some((user_data, request));
        if self.advance(index) {
            signal.raise(None);
        }
    }

    fn advance_woken(&mut self, signal: &Signal) {
        let spare = std::mem::take(&mut self.spare);
        let mut readiness = signal.readiness.lock();
        let mut woken = std::mem::replace(&mut readiness.woken, spare);
        signal.has_woken.store(false, Ordering::Relaxed);
        drop(readiness);
        for index in woken.drain(..) {
            match index {
                COMMANDS => self.advance_commands(),
                _ => _ = self.advance(index),
            }
        }
        self.spare = woken;
    }

    fn next_completion(&mut self) -> Option<Completion> {
        let (user_data, outcome) = self.finished.pop_front()?;
        let (code, error, Success { reply, value, event }) = match outcome {
            Ok(success) => (Code::QUORATE_OK, c"".as_ptr(), success),
            Err(Error { code, message }) => {
                (code, self.lent_errors.push_mut(message).as_ptr(), Success::default())
            }
        };
        let reply_size = reply.len();
        self.finished_bytes -= reply_size;
        let reply = match reply_size {
            0 => c"".as_ptr().cast(),
            _ => self.lent_replies.push_mut(reply).as_ptr().cast(),
        };
        Some(Completion { user_data, code, event, error, reply, reply_size, value })
    }
}

impl Queue {
    /// Starts a request with `start`, unless the queue is full.
    #[inline]
    pub(crate) fn submit(
        &self,
        user_data: u64,
        start: impl FnOnce(&Handle) -> Result<Request>,
    ) -> Result<()> {
        reject_in_callback()?;
        let requests = &mut *self.requests.lock();
        // Replies count towards the limit even if the caller never polls.
        if self.signal.has_woken.load(Ordering::Relaxed) {
            requests.advance_woken(&self.signal);
        }
        let count = requests.slots.len() - requests.free_slots.len() + requests.finished.len();
        if count + requests.commands.len() >= REQUESTS_MAX
            || requests.finished_bytes >= UNPOLLED_BYTES_MAX
        {
            return Err(Error::new(
                Code::QUORATE_BUSY,
                "the queue is full: collect completions with quorate_poll(), then retry",
            ));
        }

        match start(&requests.handle)? {
            Request::Command(pending) => {
                requests.commands.push_back((user_data, pending));
                if requests.commands.len() == 1 {
                    requests.advance_commands();
                }
                if requests.commands.is_empty() {
                    self.signal.raise(None);
                }
            }
            request => requests.add(&self.signal, user_data, request),
        }
        Ok(())
    }

    fn poll(&self, completions: &mut [MaybeUninit<Completion>]) -> usize {
        let mut requests = self.requests.lock();
        requests.lent_replies.clear();
        requests.lent_errors.clear();
        requests.advance_woken(&self.signal);
        let filled =
            completions.iter_mut().map_while(|it| Some(it.write(requests.next_completion()?)));
        let count = filled.count();
        if requests.finished.is_empty() {
            self.signal.lower();
        }
        count
    }
}

/// Creates a queue for `replica`. Either of them may be freed first.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_queue_new(
    replica: Option<&Replica>,
    queue: Option<&mut MaybeUninit<Option<Box<Queue>>>>,
) -> Code {
    entry(|| {
        let queue = output(queue, "queue")?;
        let replica = required(replica, "replica")?;
        let handle = replica.running.handle();
        let signal = Arc::default();
        *queue = Some(Box::new(Queue {
            requests: Mutex::new(Requests {
                handle: handle.clone(),
                commands: VecDeque::new(),
                commands_waker: Arc::new(SlotWaker(Arc::clone(&signal), COMMANDS)).into(),
                slots: Vec::new(),
                free_slots: Vec::new(),
                spare: Vec::new(),
                finished: VecDeque::new(),
                finished_bytes: 0,
                lent_replies: Vec::new(),
                lent_errors: Vec::new(),
            }),
            signal,
            events: Arc::new(handle.subscribe().into()),
            backups: Arc::new(Semaphore::new(1)),
            cpus: replica.cpus,
            default_handle: handle,
        }));
        Ok(())
    })
}

/// Sets the timeout for future requests on this queue. Pass 0 to restore the default, which is the
/// `request_timeout` option unless a function's documentation says that it waits longer. Under
/// overload, a request that has been queued for half of its timeout fails with QUORATE_BUSY.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_queue_set_timeout(queue: Option<&Queue>, timeout_ms: u32) -> Code {
    entry(|| {
        let Queue { requests, default_handle, signal, .. } = required(queue, "queue")?;
        // This polls the outstanding commands, which would fail them inside a callback.
        reject_in_callback()?;
        let mut requests = requests.lock();
        // A command with a shorter timeout must not wait behind these.
        while let Some((user_data, pending)) = requests.commands.pop_front() {
            requests.add(signal, user_data, Request::Reply(pending));
        }
        requests.handle = match timeout_ms {
            0 => default_handle.clone(),
            _ => default_handle.with_timeout(Duration::from_millis(timeout_ms.into())),
        };
        Ok(())
    })
}

/// Stores a file descriptor in `fd` for use with epoll, poll or select. It is readable whenever
/// completions may be waiting. Do not read from it or close it, because the queue owns it and
/// quorate_poll() resets it. With EPOLLET, call quorate_poll() until it returns no completions.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_queue_fd(
    queue: Option<&Queue>,
    fd: Option<&mut MaybeUninit<c_int>>,
) -> Code {
    entry(|| {
        let fd = required(fd, "fd")?.write(-1);
        let mut readiness = required(queue, "queue")?.signal.readiness.lock();
        let descriptor = match readiness.descriptor.take() {
            Some(descriptor) => descriptor,
            None => {
                eventfd(readiness.is_raised.into(), EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
                    .map_err(std::io::Error::from)?
            }
        };
        *fd = readiness.descriptor.insert(descriptor).as_raw_fd();
        Ok(())
    })
}

/// Takes up to `capacity` completions, in any order, and stores their number in `count`. If there
/// are none, it waits for up to `timeout_ms`: not at all for 0, and forever for -1. A timeout is
/// QUORATE_OK with a count of 0. Signals do not interrupt the wait.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_poll(
    queue: Option<&Queue>,
    completions: *mut Completion,
    capacity: usize,
    timeout_ms: c_int,
    count: Option<&mut MaybeUninit<usize>>,
) -> Code {
    entry(|| {
        let count = output(count, "count")?;
        let queue = required(queue, "queue")?;
        reject_in_callback()?;
        // SAFETY: the caller passes space for `capacity` completions, or NULL.
        let completions = unsafe { buffer(completions, capacity, "completions") }?;
        if completions.is_empty() {
            return Err(Error::invalid("`capacity` must be at least 1"));
        }
        *count = queue.poll(completions);
        if *count == 0 {
            let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
            let deadline = timeout.map(|timeout| Instant::now() + timeout);
            // Even without a timeout, we return nothing only after seeing the signal lowered.
            // Otherwise an edge-triggered caller would never get another event.
            while *count == 0 && queue.signal.wait(deadline) {
                *count = queue.poll(completions);
            }
        }
        Ok(())
    })
}

/// Frees the queue and closes its descriptor. Its outstanding requests may still take effect.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_queue_free(queue: Option<Box<Queue>>) {
    // The replica may keep the signal alive a little longer.
    free(queue.inspect(|queue| queue.signal.readiness.lock().descriptor = None));
}
