//! [`Client`]: access to a cluster from another process.

use super::driver::Driver;
use super::request::{ClientOptions, REQUESTS_MAX, Request, nanos};
use parking_lot::Mutex;
use quorate_replica::{COMMAND_BYTES_LIMIT, Consistency, Failure, Pending, Reason, WaitingWork};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{Sender, channel, error::TrySendError};

/// Maximum payload bytes of all requests.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Why a client could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// `addresses` is empty.
    #[error("a client needs the client address of at least one replica")]
    NoAddress,
    /// The system could not create a thread or its event queue.
    #[error("cannot start the client's thread")]
    Thread(#[from] std::io::Error),
}

/// A client for a cluster of other processes. Clones share one connection and one session.
///
/// It finds the leader, switches to another replica if one fails, and retries without executing a
/// command twice. A command fails as *unknown* only if it may have been executed.
///
/// It follows membership changes, and ignores replicas of any other
/// [cluster](ClientOptions::cluster), even at an address that it was given.
///
/// Commands are applied in the order in which they were proposed. When the last clone is dropped,
/// the client completes its requests, closes the session and ends its thread.
#[derive(Clone, Debug)]
pub struct Client {
    requests: Sender<Request>,
    /// A permit for each byte of [`REQUEST_BYTES_MAX`].
    bytes: Arc<Semaphore>,
    /// Time 0 of the deadlines.
    start: Instant,
    timeout: Duration,
    carrier: Arc<Mutex<Option<&'static str>>>,
    /// Over an RDMA stream, a caller can do the work of the client's thread. Clones share the outer
    /// `Arc`, so that the inner one counts requests.
    work: Arc<Option<Arc<dyn WaitingWork>>>,
}

/// The future of the client's thread, and the part of its work that callers can do.
type Threads = (Pin<Box<dyn Future<Output = ()> + Send>>, Option<Arc<dyn WaitingWork>>);

fn divide_work(driver: Driver) -> Threads {
    #[cfg(feature = "rdma")]
    if let Some(tasks) = driver.dialer.as_ref().map(|dialer| dialer.tasks.clone()) {
        let guest = super::guests::CallerGuest::new(tasks.clone());
        let run = async move {
            tokio::select! {
                () = tasks.run() => {}
                () = tasks.executor().spawn(driver.run()) => {}
            }
        };
        return (Box::pin(run), Some(guest));
    }
    (Box::pin(driver.run()), None)
}

impl Client {
    /// Creates a client with default options. Does not wait for a connection.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub fn connect(
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, ConnectError> {
        Self::with_options(ClientOptions::new(addresses))
    }

    /// Creates a client. Does not wait for a connection.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub fn with_options(options: ClientOptions) -> Result<Self, ConnectError> {
        if options.addresses.is_empty() {
            return Err(ConnectError::NoAddress);
        }

        let (requests, receiver) = channel(REQUESTS_MAX);
        let bytes = Arc::new(Semaphore::new(REQUEST_BYTES_MAX));
        let start = Instant::now();
        let timeout = options.timeout;
        let driver = Driver::new(options, receiver, start);
        let carrier = Arc::clone(&driver.carrier);
        let (run, work) = divide_work(driver);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        quorate_ffi::thread::spawn("quorate-client", move || runtime.block_on(run))?;
        Ok(Self { requests, bytes, start, timeout, carrier, work: Arc::new(work) })
    }

    /// A clone whose requests have this timeout instead of [`ClientOptions::timeout`]. Each request
    /// can have its own: `client.with_timeout(left).propose(command)`.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// What carries the current connection: `tcp`, `rdma` or `shm`. `None` without a connection.
    #[must_use]
    pub fn carrier(&self) -> Option<&'static str> {
        *self.carrier.lock()
    }

    /// Proposes a command. Resolves to its reply when the command is committed and applied.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        self.request(command, None)
    }

    /// Executes a read-only query.
    #[must_use]
    pub fn query(&self, query: &[u8], consistency: Consistency) -> Pending {
        self.request(query, Some(consistency))
    }

    fn request(&self, item: &[u8], query: Option<Consistency>) -> Pending {
        let deadline = nanos(self.start.elapsed()) + nanos(self.timeout);
        let (mut request, pending) = Request::new(item, query, deadline);
        let pending = pending.with_work(Option::clone(&self.work));

        let length = u32::try_from(request.item.len()).unwrap_or(u32::MAX);
        request.share = Arc::clone(&self.bytes).try_acquire_many_owned(length).ok();
        if request.share.is_none() {
            let reason = match item.len() > COMMAND_BYTES_LIMIT {
                true => Reason::TooLarge { length: item.len(), limit: COMMAND_BYTES_LIMIT },
                false => Reason::Busy,
            };
            request.end(Err(Failure::Rejected(reason)));
            return pending;
        }

        match self.requests.try_send(request) {
            // The caller may never wait, so the request is sent now.
            Ok(()) => self.work.iter().for_each(|work| _ = work.advance()),
            Err(TrySendError::Full(request)) => request.end(Err(Failure::Rejected(Reason::Busy))),
            Err(TrySendError::Closed(request)) => {
                request.end(Err(Failure::Rejected(Reason::Stopped)))
            }
        }
        pending
    }
}
