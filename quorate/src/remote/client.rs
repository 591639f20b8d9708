//! [`Client`], which talks to a cluster from another process.

use super::application::Identify;
use super::batch::{Quota, Terms};
use super::calls::TOPIC_BYTES_MAX;
use super::connector::Connector;
use super::driver::Driver;
use super::family::{Family, Shards};
use super::feeds::{FeedRequest, RemoteSource};
use super::options::{ClientOptions, Prefer, nanos};
use super::queue::{Lane, Queue, Request};
use super::session::{Opening, Session};
use super::shared_link::SharedLink;
use super::target::Target;
use super::threads::IdleRuntime;
use crate::test_host::TimeoutFactor;
use quorate_consensus::{Nanos, Slot};
use quorate_replica::{
    COMMAND_BYTES_LIMIT, Consistency, Failure, Feed, Handle, Pending, Position, Reason, Waiter,
    may_block,
};
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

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
    /// An environment variable has an invalid value.
    #[error("{0}")]
    Environment(String),
}

/// A client for a cluster that runs in other processes. Clones share one connection.
///
/// Create one client per process and cluster, and clone it wherever you need it. Each new client
/// costs a thread and a connection, and only requests of the same client are sent in batches. A
/// client without requests sleeps.
///
/// The client finds the leader, fails over to another replica when necessary, and retries requests
/// without ever executing a command twice. A command fails with an unknown outcome only if it may
/// actually have been executed.
///
/// Commands are applied in the order in which you propose them, but each one fails on its own: a
/// later command can take effect although an earlier one has timed out. If your commands depend on
/// each other, send them through a [session](Client::open_session).
///
/// The client also follows membership changes. It ignores replicas that belong to a different
/// [cluster](ClientOptions::cluster), even at one of the addresses that you gave it.
///
/// Dropping the last clone [closes](Client::close) the client, and blocks until that is done, so a
/// program that exits loses no command. A session or a feed counts as a clone. In async code, await
/// `close` first.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    family: Arc<Family>,
    pub(super) terms: Terms,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) queue: Arc<Queue>,
    quota: Arc<Quota>,
    /// `None` in a simulation.
    pub(super) thread: Option<Thread>,
}

#[derive(Debug)]
pub(super) struct Thread {
    pub(super) id: ThreadId,
    pub(super) link: Arc<SharedLink>,
    pub(super) factor: TimeoutFactor,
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
        Self::start(options, Target::Network)
    }

    /// Creates a client of the replica in this process, which needs no client port. Use it to open
    /// sessions there. They have no principal, and cannot fail over to another replica: the client
    /// closes when it finds that its replica has stopped.
    ///
    /// # Errors
    /// Fails if the client's thread cannot be started.
    pub fn local(replica: &Handle) -> Result<Self, ConnectError> {
        let options =
            ClientOptions { prefer: Prefer::Given, ..ClientOptions::new(["this process"]) };
        Self::start(options, Target::Local(replica.clone()))
    }

    fn start(mut options: ClientOptions, target: Target) -> Result<Self, ConnectError> {
        let factor = TimeoutFactor::from_environment().map_err(ConnectError::Environment)?;
        options.lengthen_default_timeouts(factor);
        let connector = Connector::new(options.clone(), target);
        let (shards, of_shards) = Shards::new(connector.clone());
        let driver = Driver::new(connector);
        let (queue, link) = (driver.queue(), Arc::clone(&driver.shared));
        let runtime = IdleRuntime::new()?;
        let run = move || runtime.run(async { ((), ()) = tokio::join!(driver.run(), of_shards) });
        let id = quorate_ffi::thread::spawn("quorate-client", run)?.thread().id();
        Ok(Self::of(queue, &options, Some(Thread { id, link, factor }), Some(shards)))
    }

    pub(super) fn of(
        queue: Arc<Queue>,
        options: &ClientOptions,
        thread: Option<Thread>,
        shards: Option<Shards>,
    ) -> Self {
        let terms =
            Terms { timeout: nanos(options.timeout), is_explicit: false, application: None };
        let shared = Shared::new(queue, thread);
        Self { family: Family::new(Arc::clone(&shared), shards), shared, terms }
    }

    /// Returns the client of shard `id`, if the addresses belong to `quorate-shards` hosts. This is
    /// cheap, so you can call it for each request.
    ///
    /// All shards share this client's thread, and one connection to each host. Each finds its own
    /// leader, and follows its shard to other hosts. Closing one closes no other, but closing the
    /// client that you have created closes them all.
    #[must_use]
    pub fn shard(&self, id: u16) -> Self {
        Self { shared: self.family.shard(id), family: Arc::clone(&self.family), terms: self.terms }
    }

    /// Returns a clone whose requests use `timeout` instead of [`ClientOptions::timeout`]. You can
    /// use this for a single request: `client.with_timeout(left).propose(command)`.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        // Only requests with equal terms share a batch, so round up to whole milliseconds.
        let timeout = nanos(timeout).0.checked_next_multiple_of(1_000_000).unwrap_or(u64::MAX);
        let terms = Terms { timeout: Nanos(timeout), is_explicit: true, ..self.terms };
        Self { terms, ..self.clone() }
    }

    /// Returns a clone whose requests are only sent to a cluster that runs `application`.
    #[cfg_attr(
        not(feature = "typed"),
        expect(dead_code, reason = "only typed clients know theirs")
    )]
    pub(crate) fn for_application(mut self, application: Identify) -> Self {
        self.terms.application = Some(application);
        self
    }

    /// Returns the transport of the current connection (`tcp`, `rdma` or `shm`), or `None` if the
    /// client is not connected.
    #[must_use]
    pub fn transport(&self) -> Option<&'static str> {
        *self.shared.queue.transport.lock()
    }

    /// Whether the client has a connection to a replica.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.transport().is_some()
    }

    /// Why the client last lost a replica or could not connect to one, if that has ever happened.
    /// It stays after the client has reconnected.
    #[must_use]
    pub fn last_error(&self) -> Option<Reason> {
        self.shared.queue.last_error.lock().clone()
    }

    /// Converts a time of the client's state.
    pub(super) fn instant(&self, time: Nanos) -> Instant {
        let start = self.shared.thread.as_ref().map_or_else(Instant::now, |it| it.link.start);
        start + Duration::from_nanos(time.0)
    }

    /// Proposes a command. The returned future resolves to the state machine's reply once the
    /// command has been committed and applied.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        self.request(Lane::Commands, Some(command))
    }

    /// Runs a read-only query with the given consistency.
    #[must_use]
    pub fn query(&self, query: &[u8], consistency: Consistency) -> Pending {
        self.request(Lane::Queries(consistency), Some(query))
    }

    /// A read barrier. Resolves to an empty reply once [`Client::applied_slot`] covers every write
    /// that was acknowledged before the call.
    #[must_use]
    pub fn barrier(&self) -> Pending {
        self.request(Lane::Queries(Consistency::Linearizable), None)
    }

    /// The newest slot that may be visible in this client's replies and events. Pass it as
    /// [`Consistency::AtLeast`] to avoid reading older data. [`Pending::with_slot`] gives you the
    /// slot of one reply.
    #[must_use]
    pub fn applied_slot(&self) -> Slot {
        self.shared.queue.applied_slot()
    }

    /// Opens a [`Session`] that the state machine can see, and ends any earlier one with this
    /// `name`, in whichever process. It fails if that one has another
    /// [principal](crate::session::SessionInfo::principal).
    ///
    /// The client renews the session in the background. If your process dies, freezes or loses its
    /// network for `ttl`, the session ends. The name can have up to 256 bytes, and `ttl` must be at
    /// least 50 ms.
    #[must_use]
    pub fn open_session(&self, name: &str, ttl: Duration) -> Opening {
        Session::open(self.clone(), name, ttl)
    }

    pub(super) fn extra_ttl(&self) -> Duration {
        self.shared.thread.as_ref().map_or(Duration::ZERO, |thread| thread.factor.extra_ttl())
    }

    /// Subscribes to the [events](crate::Context::emit) of `topic` that follow the position
    /// `after`.
    ///
    /// Pass [`Position::START`] for all events, or a position that you have stored. For the events
    /// from now on, wait for a [barrier](Client::barrier), and pass [`Position::after`] with the
    /// [applied slot](Client::applied_slot).
    ///
    /// The feed fails if it reaches no replica within the timeout. From then on it waits through
    /// outages of any length, and only fails if the replicas refuse the client for that long.
    #[must_use]
    pub fn subscribe_to(&self, topic: &str, after: Position) -> Feed {
        let (client, key, waiter) = (self.clone(), self.new_key(), self.waiter());
        let source = RemoteSource { client, key, inbox: Arc::default(), waiter };
        if topic.len() > TOPIC_BYTES_MAX {
            let text =
                format!("the topic has {} bytes, but the limit is {TOPIC_BYTES_MAX}", topic.len());
            source.fail(Reason::Remote(text));
        } else {
            let (terms, inbox) = (self.terms, Arc::clone(&source.inbox));
            let subscribe = FeedRequest::Subscribe { topic: topic.into(), after, terms, inbox };
            self.push(Request::Feed(source.key, subscribe));
        }
        Feed::new(source, after)
    }

    /// Closes the client, with all of its clones, sessions and feeds. Later requests are rejected.
    ///
    /// Resolves when every outstanding command has its outcome, which takes at most its timeout,
    /// and the sessions have ended. Fails if one of those commands has failed, or if a session
    /// could not be ended within the timeout.
    #[must_use]
    pub fn close(&self) -> Pending<()> {
        if Arc::ptr_eq(&self.shared, &self.family.first) {
            self.family.close()
        } else {
            self.shared.close(Nanos(u64::MAX))
        }
    }

    #[inline(always)]
    fn request(&self, lane: Lane, content: Option<&[u8]>) -> Pending {
        let length = content.map_or(0, <[u8]>::len);
        let quota = &self.shared.quota;
        match check_length(length) {
            Ok(()) if quota.has_room(length) => self.add(lane, quota, content),
            checked => {
                Pending::known(Err(Failure::Rejected(checked.err().unwrap_or(Reason::Busy))))
            }
        }
    }

    #[inline(always)]
    pub(super) fn add(&self, lane: Lane, quota: &Arc<Quota>, content: Option<&[u8]>) -> Pending {
        let (ticket, backlog) = self.shared.queue.add(lane, &self.terms, quota, content);
        if let Some(thread) = &self.shared.thread {
            thread.link.on_request(backlog, || quota.requests() <= 1);
        }
        Pending::of_ticket(ticket, self.waiter())
    }

    /// Lets a caller do the work of the client's thread while it waits.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn waiter(&self) -> Option<Waiter> {
        self.shared.thread.as_ref().map(|it| Waiter::new(Arc::clone(&it.link) as _))
    }

    pub(super) fn push(&self, request: Request) {
        self.shared.push(request);
    }

    /// Call this before relying on the client's thread without a [`Waiter`].
    pub(super) fn hand_back(&self) {
        self.shared.hand_back();
    }

    pub(super) fn new_key(&self) -> u64 {
        self.shared.queue.new_key()
    }

    /// Whether the calling thread may wait for the client's thread.
    pub(super) fn may_wait(&self) -> bool {
        self.shared.may_wait()
    }
}

/// Refuses a request that no cluster accepts, before it is copied.
#[inline]
pub(super) fn check_length(length: usize) -> Result<(), Reason> {
    let limit = COMMAND_BYTES_LIMIT;
    if length > limit { Err(Reason::TooLarge { length, limit }) } else { Ok(()) }
}

impl Shared {
    pub(super) fn new(queue: Arc<Queue>, thread: Option<Thread>) -> Arc<Self> {
        Arc::new(Self { queue, quota: Arc::default(), thread })
    }

    pub(super) fn push(&self, request: Request) {
        self.queue.push(request);
        self.hand_back();
    }

    pub(super) fn close(&self, timeout_max: Nanos) -> Pending<()> {
        let closed = self.queue.close(timeout_max);
        self.hand_back();
        closed
    }

    fn hand_back(&self) {
        self.thread.iter().for_each(|thread| thread.link.hand_back());
    }

    pub(super) fn may_wait(&self) -> bool {
        // A forked child has no thread to wait for.
        let is_other =
            |it: &Thread| it.id != std::thread::current().id() && it.link.is_own_process();
        may_block() && self.thread.as_ref().is_some_and(is_other)
    }
}
