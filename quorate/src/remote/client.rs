//! [`Client`], which talks to a cluster from another process.

use super::application::Identify;
use super::driver::Driver;
use super::request::{ClientOptions, REQUESTS_MAX, Request, nanos};
use parking_lot::Mutex;
use quorate_replica::{COMMAND_BYTES_LIMIT, Consistency, Failure, Pending, Reason, WaitingWork};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{Sender, channel, error::TrySendError};

/// Maximum total payload of all outstanding requests, in bytes.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// The error returned when a client cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// `addresses` is empty.
    #[error("no addresses were given: pass the client address of at least one replica")]
    NoAddress,
    /// The operating system could not create the client's thread or its event queue.
    #[error("cannot start the client's thread: {0}. Check the limits on threads and open files")]
    Thread(#[from] std::io::Error),
}

/// A client for a cluster that runs in other processes. Clones share one connection and one
/// session.
///
/// Create one client per process and cluster, and clone it wherever you need it. Each new client
/// costs a thread and a connection, and only commands of the same client are sent in batches. A
/// client without requests sleeps.
///
/// The client finds the leader, fails over to another replica when necessary, and retries requests
/// without ever executing a command twice. Commands are applied in the order in which you propose
/// them. A command fails with an unknown outcome only if it may actually have been executed.
///
/// The client also follows membership changes. It ignores replicas that belong to a different
/// [cluster](ClientOptions::cluster), even at one of the addresses that you gave it.
///
/// When you drop the last clone, the client finishes its outstanding requests, closes its session
/// and stops its background thread.
#[derive(Clone, Debug)]
pub struct Client {
    requests: Sender<Request>,
    /// A permit for each byte of [`REQUEST_BYTES_MAX`].
    bytes: Arc<Semaphore>,
    /// The instant that deadlines are measured from.
    start: Instant,
    timeout: Duration,
    transport: Arc<Mutex<Option<&'static str>>>,
    /// Lets a waiting caller do the client thread's work when the connection is an RDMA stream.
    /// Clones share the outer `Arc`, so the inner one's reference count tracks outstanding
    /// requests.
    work: Arc<Option<Arc<dyn WaitingWork>>>,
}

/// The future that the client's thread runs, and the work that waiting callers can take over.
type Threads = (Pin<Box<dyn Future<Output = ()> + Send>>, Option<Arc<dyn WaitingWork>>);

fn divide_work(driver: Driver) -> Threads {
    #[cfg(feature = "rdma")]
    if let Some(tasks) = driver.dialer.as_ref().map(|dialer| dialer.tasks.clone()) {
        let borrower = super::stream_tasks::CallerBorrower::new(tasks.clone());
        let run = async move {
            tokio::select! {
                () = tasks.run() => {}
                () = tasks.executor().spawn(driver.run()) => {}
            }
        };
        return (Box::pin(run), Some(borrower));
    }
    (Box::pin(driver.run()), None)
}

impl Client {
    /// Creates a client with the default options. This returns immediately and connects in the
    /// background.
    ///
    /// # Errors
    /// Fails if there are no addresses, or if the client's thread cannot be started.
    pub fn connect(
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, ConnectError> {
        Self::with_options(ClientOptions::new(addresses))
    }

    /// Creates a client with the given options. This returns immediately and connects in the
    /// background.
    ///
    /// # Errors
    /// Fails if there are no addresses, or if the client's thread cannot be started.
    pub fn with_options(options: ClientOptions) -> Result<Self, ConnectError> {
        if options.addresses.is_empty() {
            return Err(ConnectError::NoAddress);
        }

        let (requests, receiver) = channel(REQUESTS_MAX);
        let bytes = Arc::new(Semaphore::new(REQUEST_BYTES_MAX));
        let start = Instant::now();
        let timeout = options.timeout;
        let driver = Driver::new(options, receiver, start);
        let transport = Arc::clone(&driver.transport);
        let (run, work) = divide_work(driver);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        quorate_ffi::thread::spawn("quorate-client", move || runtime.block_on(run))?;
        Ok(Self { requests, bytes, start, timeout, transport, work: Arc::new(work) })
    }

    /// Returns a clone whose requests use `timeout` instead of [`ClientOptions::timeout`]. You can
    /// use this for a single request: `client.with_timeout(left).propose(command)`.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns the transport of the current connection (`tcp`, `rdma` or `shm`), or `None` if the
    /// client is not connected.
    #[must_use]
    pub fn transport(&self) -> Option<&'static str> {
        *self.transport.lock()
    }

    /// Proposes a command. The returned future resolves to the state machine's reply once the
    /// command has been committed and applied.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        self.request(command, None, None)
    }

    /// Runs a read-only query with the given consistency.
    #[must_use]
    pub fn query(&self, query: &[u8], consistency: Consistency) -> Pending {
        self.request(query, Some(consistency), None)
    }

    pub(crate) fn request(
        &self,
        item: &[u8],
        query: Option<Consistency>,
        application: Option<Identify>,
    ) -> Pending {
        let deadline = nanos(self.start.elapsed()) + nanos(self.timeout);
        let (mut request, pending) = Request::new(item, query, deadline);
        request.application = application;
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
            // Send the request now, because the caller may never wait for it.
            Ok(()) => self.work.iter().for_each(|work| _ = work.advance()),
            Err(TrySendError::Full(request)) => request.end(Err(Failure::Rejected(Reason::Busy))),
            Err(TrySendError::Closed(request)) => {
                request.end(Err(Failure::Rejected(Reason::Stopped)))
            }
        }
        pending
    }
}
