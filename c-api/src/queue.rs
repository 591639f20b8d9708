//! The completion queue: a minimal executor for the futures of a replica or a client.
//!
//! The library's threads only record which task to poll, and raise the signal. We don't offer
//! completion callbacks, because they would run application code under the replica's lock.

use crate::arguments::{output, poll_buffer, required};
use crate::client::Client;
use crate::endpoint::{Endpoint, Local};
use crate::error::{Code, Error, Result, entry, free, reject_in_callback, unless_inherited};
use crate::replica::Replica;
use crate::signal::Signal;
use parking_lot::Mutex;
use quorate::{Bytes, Pending, PendingWithSlot};
use std::collections::VecDeque;
use std::ffi::{CString, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::Duration;

/// cbindgen:ignore
const REQUESTS_MAX: usize = 65_536;
/// cbindgen:ignore
const UNPOLLED_BYTES_MAX: usize = 256 << 20;
/// An idle task keeps space for this many requests.
/// cbindgen:ignore
const IDLE_CAPACITY_MAX: usize = 64;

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
    /// A command or a query. Unlike `Other`, it needs no box.
    Reply(Pending),
    Other(Operation),
}

type Operation = Pin<Box<dyn Future<Output = Result<Success>> + Send>>;

/// Sends requests to one replica or through one client, and collects their completions. Either can
/// have many queues, typically one per thread. A queue refuses requests with QUORATE_BUSY while it
/// has 65,536 outstanding ones, or 256 MiB of replies that were not polled.
pub struct Queue {
    /// Locked before `signal`, and never by the library's threads.
    requests: Mutex<Requests>,
    signal: Arc<Signal>,
    /// The endpoint with its default timeout.
    pub(crate) default_endpoint: Endpoint,
    /// The ID of the process that has created it.
    process: u32,
}

struct Requests {
    /// The default endpoint, with `timeout` applied.
    endpoint: Endpoint,
    timeout: Option<Duration>,
    /// The requests whose completions have not been polled yet.
    count: usize,
    tasks: Vec<Task>,
    idle_tasks: Vec<usize>,
    /// The tasks of the two newest batches of requests that are sent together. We keep two, because
    /// commands and queries form separate batches, and callers often alternate between them.
    newest_tasks: [usize; 2],
    /// An empty vector to swap with the signal's.
    spare: Vec<usize>,
    finished: Finished,
}

/// A reusable entry with a waker, for either one batch or one operation. A stale wake-up only costs
/// an extra poll.
struct Task {
    waker: Waker,
    /// Requests of the same batch with their `user_data`, oldest first. We only wait on the oldest,
    /// because waking each one would cost about as much as replicating it.
    batch: VecDeque<(u64, PendingWithSlot)>,
    operation: Option<(u64, Operation)>,
}

#[derive(Default)]
struct Finished {
    outcomes: VecDeque<(u64, Result<Success>)>,
    bytes: usize,
    /// What the last poll's completions point to.
    lent_replies: Vec<Bytes>,
    lent_errors: Vec<CString>,
}

impl Task {
    fn is_idle(&self) -> bool {
        self.batch.is_empty() && self.operation.is_none()
    }

    fn advance(&mut self, finished: &mut Finished) {
        let context = &mut task::Context::from_waker(&self.waker);
        if let Some((user_data, operation)) = &mut self.operation
            && let Poll::Ready(outcome) = operation.as_mut().poll(context)
        {
            finished.push((*user_data, outcome));
            self.operation = None;
        }

        let mut poll = |(user_data, pending): &mut (u64, PendingWithSlot)| {
            let Poll::Ready(outcome) = Pin::new(pending).poll(context) else { return None };
            let success = |(reply, slot): (Bytes, quorate::Slot)| Success {
                reply,
                value: slot.0,
                ..Success::default()
            };
            Some((*user_data, outcome.map(success).map_err(Error::from)))
        };
        while let Some(oldest) = self.batch.front_mut().and_then(&mut poll) {
            self.batch.pop_front();
            finished.push(oldest);
        }
        // The replica may admit the start of a batch, and reject the rest long before that commits.
        // So check the newest request too, and if it is done, all the others.
        if self.batch.len() > 1
            && let Some(newest) = self.batch.back_mut().and_then(&mut poll)
        {
            self.batch.pop_back();
            self.batch.retain_mut(|request| poll(request).map(|it| finished.push(it)).is_none());
            finished.push(newest);
        }
    }
}

impl Finished {
    fn push(&mut self, (user_data, outcome): (u64, Result<Success>)) {
        self.bytes += outcome.as_ref().map_or(0, |success| success.reply.len());
        self.outcomes.push_back((user_data, outcome));
    }

    fn next_completion(&mut self) -> Option<Completion> {
        let (user_data, outcome) = self.outcomes.pop_front()?;
        let (code, error, Success { reply, value, event }) = match outcome {
            Ok(success) => (Code::QUORATE_OK, c"".as_ptr(), success),
            Err(Error { code, message }) => {
                (code, self.lent_errors.push_mut(message).as_ptr(), Success::default())
            }
        };
        let reply_size = reply.len();
        self.bytes -= reply_size;
        let reply = match reply_size {
            0 => c"".as_ptr().cast(),
            _ => self.lent_replies.push_mut(reply).as_ptr().cast(),
        };
        Some(Completion { user_data, code, event, error, reply, reply_size, value })
    }
}

impl Requests {
    fn advance(&mut self, index: usize) {
        let task = &mut self.tasks[index];
        if task.is_idle() {
            return;
        }
        task.advance(&mut self.finished);
        if task.is_idle() {
            task.batch.shrink_to(IDLE_CAPACITY_MAX);
            self.idle_tasks.push(index);
        }
    }

    fn advance_woken(&mut self, signal: &Signal) {
        let mut woken = signal.take_woken(std::mem::take(&mut self.spare));
        woken.drain(..).for_each(|index| self.advance(index));
        self.spare = woken;
    }

    fn idle_task(&mut self, signal: &Arc<Signal>) -> usize {
        self.idle_tasks.pop().unwrap_or_else(|| {
            let waker = signal.waker(self.tasks.len());
            self.tasks.push(Task { waker, batch: VecDeque::new(), operation: None });
            self.tasks.len() - 1
        })
    }

    /// The task that already waits for the batch of `pending`.
    #[inline]
    fn task_of(&self, pending: &PendingWithSlot) -> Option<usize> {
        self.newest_tasks.into_iter().find(|index| {
            let newest = self.tasks.get(*index).and_then(|task| task.batch.back());
            newest.is_some_and(|(_, newest)| pending.is_in_batch_of(newest))
        })
    }

    #[inline]
    fn add(&mut self, signal: &Arc<Signal>, user_data: u64, request: Request) {
        self.count += 1;
        let index = match request {
            Request::Reply(pending) => {
                // Without a descriptor, the caller serves the connection in `quorate_poll`, so this
                // request must not count as relying on the client's thread.
                let pending = match signal.has_descriptor() {
                    true => pending.with_slot(),
                    false => pending.with_waiter(None).with_slot(),
                };
                if let Some(index) = self.task_of(&pending) {
                    return self.tasks[index].batch.push_back((user_data, pending));
                }
                let index = self.idle_task(signal);
                self.tasks[index].batch.push_back((user_data, pending));
                self.newest_tasks = [index, self.newest_tasks[0]];
                index
            }
            Request::Other(operation) => {
                let index = self.idle_task(signal);
                self.tasks[index].operation = Some((user_data, operation));
                index
            }
        };
        self.advance(index);
        if self.tasks[index].is_idle() {
            signal.raise(None);
        }
    }
}

impl Queue {
    fn new(endpoint: Endpoint) -> Box<Self> {
        let requests = Requests {
            endpoint: endpoint.clone(),
            timeout: None,
            count: 0,
            tasks: Vec::new(),
            idle_tasks: Vec::new(),
            newest_tasks: [0; 2],
            spare: Vec::new(),
            finished: Finished::default(),
        };
        let requests = Mutex::new(requests);
        let process = std::process::id();
        Box::new(Self { requests, signal: Arc::default(), default_endpoint: endpoint, process })
    }

    /// Starts a request with `start`, unless the queue is full.
    #[inline]
    pub(crate) fn submit(
        &self,
        user_data: u64,
        start: impl FnOnce(&Endpoint) -> Result<Request>,
    ) -> Result<()> {
        reject_in_callback()?;
        let requests = &mut *self.requests.lock();
        // Replies count towards the limit even if the caller never polls.
        if self.signal.has_woken() {
            requests.advance_woken(&self.signal);
        }
        if requests.count >= REQUESTS_MAX || requests.finished.bytes >= UNPOLLED_BYTES_MAX {
            return Err(Error::new(
                Code::QUORATE_BUSY,
                "the queue is full: collect completions with quorate_poll(), then retry",
            ));
        }

        let request = start(&requests.endpoint)?;
        requests.add(&self.signal, user_data, request);
        Ok(())
    }

    /// Collects the outcome of a request that has already started, even if the queue is full.
    pub(crate) fn adopt(&self, user_data: u64, pending: Pending) {
        self.requests.lock().add(&self.signal, user_data, Request::Reply(pending));
    }

    fn client(&self) -> Option<&quorate::Client> {
        match &self.default_endpoint {
            Endpoint::Client(client) => Some(client),
            Endpoint::Replica(..) => None,
        }
    }

    /// The timeout from [`quorate_queue_set_timeout`].
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.requests.lock().timeout
    }

    fn poll(&self, completions: &mut [MaybeUninit<Completion>]) -> usize {
        let requests = &mut *self.requests.lock();
        requests.advance_woken(&self.signal);
        let finished = &mut requests.finished;
        finished.lent_replies.clear();
        finished.lent_errors.clear();
        let filled =
            completions.iter_mut().map_while(|it| Some(it.write(finished.next_completion()?)));
        let count = filled.count();
        requests.count -= count;
        if finished.outcomes.is_empty() {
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
        let local = Arc::new(Local::new(replica));
        *queue = Some(Queue::new(Endpoint::Replica(replica.running.handle(), local)));
        Ok(())
    })
}

/// Creates a queue for `client`. Either of them may be freed first. The queue takes commands,
/// queries, barriers, sessions and subscriptions. Other requests fail with QUORATE_INVALID.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_queue_new(
    client: Option<&Client>,
    queue: Option<&mut MaybeUninit<Option<Box<Queue>>>>,
) -> Code {
    entry(|| {
        let queue = output(queue, "queue")?;
        *queue = Some(Queue::new(Endpoint::Client(required(client, "client")?.inner.clone())));
        Ok(())
    })
}

/// Sets the timeout for future requests on this queue. Pass 0 to restore the default, which is the
/// replica's `request_timeout` or the client's `timeout`, unless a function's documentation says
/// that it waits longer. Under overload, a request that has been queued in a replica for half of
/// its timeout fails with QUORATE_BUSY.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_queue_set_timeout(queue: Option<&Queue>, timeout_ms: u32) -> Code {
    entry(|| {
        let queue = required(queue, "queue")?;
        reject_in_callback()?;
        let mut requests = queue.requests.lock();
        requests.timeout = (timeout_ms != 0).then(|| Duration::from_millis(timeout_ms.into()));
        requests.endpoint = queue.default_endpoint.with_timeout(requests.timeout);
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
        let queue = required(queue, "queue")?;
        *fd = queue.signal.descriptor()?;
        // The caller may now sleep in epoll, so the client's thread must serve the connection.
        if let Some(mut waiter) = queue.client().and_then(quorate::Client::waiter) {
            waiter.set_asleep(true);
        }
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
        // SAFETY: the caller passes space for `capacity` completions, or NULL.
        let completions = unsafe { poll_buffer(completions, capacity, "completions") }?;
        let client = queue.client().filter(|_| !queue.signal.has_descriptor());
        *count = queue.signal.wait_for(timeout_ms, client, || Ok(queue.poll(completions)))?;
        Ok(())
    })
}

/// Frees the queue and closes its descriptor. Its outstanding requests may still take effect.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_queue_free(queue: Option<Box<Queue>>) {
    let queue = queue.and_then(|queue| unless_inherited(queue, |it| it.process));
    free(queue.inspect(|queue| queue.signal.close()));
}
