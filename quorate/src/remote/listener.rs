//! The port on which a replica serves [`super::Client`]s.

use super::call::Call;
use super::handshake::{Accepted, Greeting, Guard};
use super::socket::Socket;
#[cfg(feature = "rdma")]
use super::stream_tasks::StreamTasks;
use super::threads::{Balancer, PortThread, new_runtime};
use super::traffic::{Limit, Traffic};
#[cfg(feature = "rdma")]
use super::upgrade::StreamPort;
use super::wire::{
    ClientMessage, FRAME_BYTES_MAX, ReplicaMessage, StreamOffer, take_client_message,
};
use crate::sockets::{self, LoginFlag, PendingLogins};
use bytes::BytesMut;
use quorate_consensus::batch::take_item;
use quorate_replica::PortRequests;
use quorate_replica::{
    Failure, FrontEnd, GroupOutcome, Handle, Notification, Reason, Subscription,
};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The maximum number of client connections to a port. Additional clients get an error after
/// their handshake.
pub const CLIENTS_MAX: usize = 4096;
/// Maximum number of connections that are still in their handshake. Beyond that, each new
/// connection evicts the oldest.
const GREETINGS_MAX: usize = 256;
/// Maximum number of connections that borrow a reserved file descriptor, so that we can tell their
/// clients that the port is full. Each has [`REFUSAL_TIMEOUT`] for its handshake.
const REFUSALS_MAX: usize = 4;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of in-flight requests per connection. At this limit, the replica stops
/// reading from the socket until a request completes.
pub const IN_FLIGHT_MAX: usize = 1024;

/// Limits on unsent reply bytes, per connection and for the whole port. Above them, large replies
/// are replaced with [`Reason::Busy`]. Nothing is lost, because the client retries: a query runs
/// again, and a command group finds its replies in the session table.
const CONNECTION_REPLY_BYTES_MAX: usize = 16 << 20;
const PORT_REPLY_BYTES_MAX: usize = 128 << 20;
/// Replies up to this size are always sent, unless their own connection is at its limit.
const SHORT_REPLY_BYTES: usize = 16 << 10;
/// Limit on the total size of the large requests being received. Further ones wait in their
/// sockets.
const PORT_REQUEST_BYTES_MAX: usize = 64 << 20;
/// The read buffer size. Requests up to this size don't count towards the limit above.
const READ_BYTES: usize = 16 << 10;
/// The most that a frame adds to the size of its commands.
const FRAME_OVERHEAD_BYTES: usize = 64;

/// Timeout for writing replies, and for receiving a large request.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between heartbeats, well below the default `ClientOptions::response_timeout`.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Twice the interval at which a replica publishes its status.
const STATUS_DELAY: Duration = Duration::from_millis(100);

/// Selects the replica that serves a connection.
pub trait Router: Send + Sync + 'static {
    /// Returns the replica for the shard that the client asked for. Errors are sent to the client.
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError>;

    /// The replica whose health and metrics include the port. A port that shards share has none.
    fn owner(&self) -> Option<Handle> {
        None
    }
}

/// Why no replica can serve a client's connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RouteError {
    #[error(
        "the client asked for a shard, but this replica is not sharded: remove \
         `ClientOptions::shard`"
    )]
    NotSharded,
    #[error("this host runs shards, but the client did not select one: set `ClientOptions::shard`")]
    NoShard,
    #[error(
        "shard {id} is not open on this host: check the shard ID, or connect to a host that runs \
         it"
    )]
    NotOpen { id: u16 },
}

impl Router for Handle {
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError> {
        match shard {
            None => Ok(self.clone()),
            Some(_) => Err(RouteError::NotSharded),
        }
    }

    fn owner(&self) -> Option<Handle> {
        Some(self.clone())
    }
}

/// A placeholder for builds without RDMA streams.
#[cfg(not(feature = "rdma"))]
#[derive(Debug)]
pub(crate) enum StreamPort {}

#[cfg(not(feature = "rdma"))]
impl StreamPort {
    fn offer(&self) -> StreamOffer {
        match *self {}
    }

    async fn accept(&mut self) -> io::Result<Accepted> {
        match *self {}
    }
}

/// Spawns a connection's tasks on a tokio runtime or, for RDMA streams, on the port's executor.
#[derive(Clone, Debug)]
struct Spawner {
    /// The runtime that a TCP connection was assigned to.
    runtime: Option<Arc<tokio::runtime::Handle>>,
    #[cfg(feature = "rdma")]
    tasks: Option<StreamTasks>,
}

impl Spawner {
    fn of(_streams: Option<&StreamPort>) -> Self {
        Self {
            runtime: None,
            #[cfg(feature = "rdma")]
            tasks: _streams.map(|streams| streams.tasks.clone()),
        }
    }

    fn on(runtime: Arc<tokio::runtime::Handle>) -> Self {
        Self {
            runtime: Some(runtime),
            #[cfg(feature = "rdma")]
            tasks: None,
        }
    }

    /// Never returns.
    async fn run(self) {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.tasks {
            tasks.run().await;
        }
        std::future::pending().await
    }

    /// Spawns a task that is cancelled when the runtime shuts down.
    fn spawn_connection(&self, connection: impl Future<Output = ()> + Send + 'static) {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.tasks {
            return drop(tokio::spawn(tasks.executor().spawn(connection)));
        }
        let _inside = self.runtime.as_ref().map(|runtime| runtime.enter());
        tokio::spawn(connection);
    }

    /// Spawns a task that runs until the request completes.
    fn spawn_request(&self, request: impl Future<Output = ()> + Send + 'static) {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.tasks {
            return tasks.executor().spawn_detached(request);
        }
        tokio::spawn(request);
    }
}

/// A listening port with its threads. Dropping it closes all connections.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    #[cfg(feature = "rdma")]
    spawner: Spawner,
    /// The first thread also accepts connections, runs their handshakes and polls RDMA streams. It
    /// is dropped first, so it never passes a connection to a thread that has stopped.
    _threads: Vec<PortThread>,
}

impl Listener {
    /// Listens on `address` and `streams`, and routes each client to a replica through `router`.
    /// TCP connections are spread over `thread_count` threads.
    ///
    /// # Errors
    /// Fails if the address is in use or a thread cannot be created.
    pub(crate) fn bind(
        address: SocketAddr,
        streams: Option<StreamPort>,
        router: impl Router,
        guard: Guard,
        thread_count: usize,
    ) -> io::Result<Self> {
        let runtime = new_runtime()?;
        let listener = {
            let _inside = runtime.enter();
            sockets::Listener::bind(address, sockets::Port::Clients)?
        };
        let address = listener.local_addr()?;

        let port = Port::new(Box::new(router), guard, streams.as_ref().map(StreamPort::offer));
        let report = Arc::clone(&port.traffic).report_to(port.router.owner());
        let spawner = Spawner::of(streams.as_ref());
        let stream_tasks = spawner.clone().run();
        let mut balancer = Balancer::default();
        balancer.add(&runtime);
        let mut threads = Vec::new();
        for _ in 1..thread_count {
            let runtime = new_runtime()?;
            balancer.add(&runtime);
            threads.push(PortThread::start("quorate-clients", runtime, std::future::pending())?);
        }
        let serve_port = async move {
            let pending_logins = PendingLogins::default();
            tokio::select! {
                () = accept(listener, streams, port, &balancer, &pending_logins) => {}
                () = pending_logins.expire() => {}
                () = stream_tasks => {}
                () = report => {}
            }
        };
        threads.insert(0, PortThread::start("quorate-clients", runtime, serve_port)?);
        Ok(Self {
            address,
            #[cfg(feature = "rdma")]
            spawner,
            _threads: threads,
        })
    }

    /// Returns the front end that lets the replica's thread serve this port's RDMA streams, if the
    /// port has any.
    pub(crate) fn front_end(&self) -> Option<Box<dyn FrontEnd>> {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.spawner.tasks {
            return Some(Box::new(super::stream_tasks::ReplicaBorrower(tasks.clone())));
        }
        None
    }

    /// Returns the address that the port listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// State shared by all of a port's connections.
struct Port {
    router: Box<dyn Router>,
    guard: Guard,
    streams: Option<StreamOffer>,
    /// A permit for each byte of [`PORT_REQUEST_BYTES_MAX`].
    request_bytes: Semaphore,
    reply_bytes: AtomicUsize,
    /// A permit for each of [`CLIENTS_MAX`].
    places: Arc<Semaphore>,
    /// The connections that are being told that there is no descriptor for them.
    refusals: PendingLogins,
    traffic: Arc<Traffic>,
}

impl Port {
    fn new(router: Box<dyn Router>, guard: Guard, streams: Option<StreamOffer>) -> Arc<Self> {
        Arc::new(Self {
            router,
            guard,
            streams,
            request_bytes: Semaphore::new(PORT_REQUEST_BYTES_MAX),
            reply_bytes: AtomicUsize::new(0),
            places: Arc::new(Semaphore::new(CLIENTS_MAX)),
            refusals: PendingLogins::default(),
            traffic: Arc::default(),
        })
    }
}

/// The replies of one connection.
struct Answers {
    port: Arc<Port>,
    /// The replica that serves the connection.
    handle: Handle,
    /// The version of the protocol that both ends speak.
    version: u8,
    bytes: AtomicUsize,
}

/// A reply that is waiting to be written. It counts towards the limits until it is dropped.
struct Answer {
    frame: BytesMut,
    owner: Arc<Answers>,
    _place: Option<OwnedSemaphorePermit>,
}

impl Answers {
    /// Returns `outcome` if it fits within the limits, or else the error to send instead.
    fn limit(&self, outcome: Result<GroupOutcome, Failure>) -> Result<GroupOutcome, Failure> {
        let Ok(GroupOutcome::Applied(items)) = &outcome else { return outcome };
        if items.len() + FRAME_OVERHEAD_BYTES > FRAME_BYTES_MAX {
            let mut rest = &items[..];
            let count = std::iter::from_fn(|| take_item(&mut rest)).count() as u32;
            return Ok(GroupOutcome::Forgotten { count });
        }

        let own = self.bytes.load(Ordering::Relaxed);
        let is_port_full = self.port.reply_bytes.load(Ordering::Relaxed) >= PORT_REPLY_BYTES_MAX;
        match own >= CONNECTION_REPLY_BYTES_MAX
            || is_port_full && own + items.len() > SHORT_REPLY_BYTES
        {
            true => Err(Failure::Unknown(Reason::Busy)),
            false => outcome,
        }
    }

    fn count(
        self: Arc<Self>,
        message: &ReplicaMessage,
        place: Option<OwnedSemaphorePermit>,
    ) -> Answer {
        let mut frame = BytesMut::new();
        message.encode(&mut frame);
        self.bytes.fetch_add(frame.len(), Ordering::Relaxed);
        self.port.reply_bytes.fetch_add(frame.len(), Ordering::Relaxed);
        Answer { frame, owner: self, _place: place }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        self.owner.bytes.fetch_sub(self.frame.len(), Ordering::Relaxed);
        self.owner.port.reply_bytes.fetch_sub(self.frame.len(), Ordering::Relaxed);
    }
}

/// Accepts connections. A connection counts towards `CLIENTS_MAX` only after its handshake, so
/// unauthenticated connections cannot fill up the port.
async fn accept(
    listener: sockets::Listener,
    mut streams: Option<StreamPort>,
    port: Arc<Port>,
    balancer: &Balancer,
    pending_logins: &PendingLogins,
) {
    loop {
        let accept_tcp = accept_socket(&listener, &port, pending_logins, balancer);
        let accepted = match &mut streams {
            None => accept_tcp.await,
            Some(streams) => tokio::select! {
                accepted = accept_tcp => accepted,
                accepted = streams.accept() => {
                    accepted.map(|it| (it, LoginFlag::default(), Spawner::of(Some(streams))))
                }
            },
        };
        let Ok((accepted, login, spawner)) = accepted else {
            // We are probably out of memory or file descriptors, which is usually temporary.
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        if listener.closing().count() >= port.places.available_permits() {
            let _ = listener.closing().evict_oldest();
        }
        let greeting = greet(accepted, login, Arc::clone(&port), spawner);
        pending_logins.greet(GREETINGS_MAX, greeting).await;
    }
}

async fn accept_socket(
    listener: &sockets::Listener,
    port: &Arc<Port>,
    pending_logins: &PendingLogins,
    balancer: &Balancer,
) -> io::Result<(Accepted, LoginFlag, Spawner)> {
    let (socket, peer) = loop {
        match pending_logins.accept_or_refuse(listener).await {
            Ok(admitted) => break admitted,
            Err(Some(socket)) => refuse(socket, port).await,
            Err(None) => {}
        }
    };
    let (mut socket, runtime) = balancer.assign(socket)?;
    let login = socket.login_flag();
    Ok((Accepted { stream: Box::new(Socket(socket)), peer }, login, Spawner::on(runtime)))
}

/// Tells a client that the port has no file descriptor for it. With TLS, that takes a handshake.
async fn refuse(socket: std::net::TcpStream, port: &Arc<Port>) {
    let error = port.traffic.on_rejected(Limit::Descriptors);
    // Leave the descriptors of the peers and of the log alone.
    let Ok(socket) = sockets::Port::Monitoring.renumber(socket) else { return };
    let guard = port.guard.clone();
    let explain = async move {
        let stream = Box::new(tokio::net::TcpStream::from_std(socket)?);
        Greeting::accept(stream, &guard).await?.refuse(&error).await
    };
    port.refusals
        .greet(REFUSALS_MAX, async { drop(timeout(REFUSAL_TIMEOUT, explain).await) })
        .await;
}

/// Runs the handshake, then starts serving the connection if the port has capacity for it.
async fn greet(accepted: Accepted, login: LoginFlag, port: Arc<Port>, spawner: Spawner) {
    let Accepted { stream, peer } = accepted;
    let mut greeting = match Greeting::accept(stream, &port.guard).await {
        Ok(greeting) => greeting,
        Err(error) => return port.traffic.on_failed_handshake(peer, &error),
    };
    let Ok(place) = Arc::clone(&port.places).try_acquire_owned() else {
        return drop(greeting.refuse(&port.traffic.on_rejected(Limit::Clients)).await);
    };
    login.set(true);
    port.traffic.on_accepted();
    spawner.clone().spawn_connection(async move {
        // A client may disconnect at any time.
        let _ = serve(greeting, Arc::clone(&port), spawner).await;
        port.traffic.on_closed();
        drop(place);
    });
}

async fn serve(mut greeting: Greeting, port: Arc<Port>, spawner: Spawner) -> io::Result<()> {
    // Route only after authentication, so that outsiders cannot find out which shards exist.
    let handle = match port.router.route(greeting.shard) {
        Ok(handle) => handle,
        Err(error) => {
            return timeout(TRANSFER_TIMEOUT, greeting.refuse(&error.to_string())).await?;
        }
    };
    let Greeting { stream, incoming, version, .. } = greeting;
    let (reader, writer) = tokio::io::split(stream);
    let notifications = handle.subscribe();

    // `IN_FLIGHT_MAX` bounds this queue.
    let (sender, queue) = unbounded_channel();
    let answers = Arc::new(Answers { port, handle, version, bytes: AtomicUsize::new(0) });
    let configuration = welcome(&answers, &sender);
    let serve_requests = async move {
        tokio::select! {
            end = read(reader, incoming, Arc::clone(&answers), sender.clone(), spawner) => end,
            () = announce_changes(notifications, configuration, &answers, &sender) => Ok(()),
        }
    };
    // A client that has stopped sending still gets the replies to its commands.
    tokio::try_join!(serve_requests, write(writer, queue)).map(drop)
}

/// Sends a welcome, and returns the ID of the configuration in it.
fn welcome(answers: &Arc<Answers>, sender: &UnboundedSender<Answer>) -> u64 {
    let mut welcome = ReplicaMessage::welcome(&answers.handle, answers.port.streams);
    if let ReplicaMessage::Welcome { version, .. } = &mut welcome {
        *version = answers.version;
    }
    let _ = sender.send(Arc::clone(answers).count(&welcome, None));
    if let ReplicaMessage::Welcome { cluster, .. } = welcome { cluster.configuration } else { 0 }
}

/// Notifies the client whenever the members or the command size limit change. Never returns.
async fn announce_changes(
    mut notifications: Subscription,
    mut announced: u64,
    answers: &Arc<Answers>,
    sender: &UnboundedSender<Answer>,
) {
    // We read the members from the status, which is updated slightly after a `Configured`
    // notification. Waiting for that must not hold up the other notifications.
    let mut due: Option<Instant> = None;
    loop {
        let delay = async move { sleep_until(due.expect("the branch is enabled")).await };
        tokio::select! {
            () = delay, if due.is_some() => due = None,
            notification = notifications.recv() => match notification {
                Some(Notification::Configured { id, .. }) if id > announced => {
                    due = Some(Instant::now() + STATUS_DELAY);
                    continue;
                }
                Some(
                    Notification::ClientAddresses
                    | Notification::CommandBytesMax(_)
                    | Notification::Missed(_),
                ) => {}
                Some(_) => continue,
                None => break,
            },
        }
        announced = welcome(answers, sender);
    }
    std::future::pending().await
}

/// Reads and submits a connection's requests until it closes.
async fn read(
    mut reader: impl AsyncRead + Unpin,
    mut incoming: BytesMut,
    answers: Arc<Answers>,
    sender: UnboundedSender<Answer>,
    spawner: Spawner,
) -> io::Result<()> {
    let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    // Dropping an entry cancels its query, either at the client's request or on disconnect.
    let mut queries = BTreeMap::<u64, oneshot::Sender<()>>::new();
    loop {
        // Acquire the permit before reading. A large request that was read first would wait for its
        // permit without counting towards any limit.
        let place = Arc::clone(&in_flight).acquire_owned().await.map_err(io::Error::other)?;
        let Some(request) = next_request(&mut reader, &mut incoming, &answers, &sender).await?
        else {
            return Ok(());
        };
        if let ClientMessage::Cancel { id } = request {
            queries.remove(&id);
            continue;
        }
        answers.port.traffic.commands.fetch_add(1, Ordering::Relaxed);
        let mut call = Call::submit(&answers.handle, request).ok_or(io::ErrorKind::InvalidData)?;
        if queries.len() >= 2 * IN_FLIGHT_MAX {
            queries.retain(|_, wanted| !wanted.is_closed());
        }
        let cancelled = call.is_query().then(|| {
            let (wanted, cancelled) = oneshot::channel();
            queries.insert(call.id, wanted);
            cancelled
        });

        let sender = sender.clone();
        let owner = Arc::clone(&answers);
        spawner.spawn_request(async move {
            let outcome = match cancelled {
                None => (&mut call).await,
                Some(cancelled) => tokio::select! {
                    biased;
                    outcome = &mut call => outcome,
                    _ = cancelled => return,
                    () = show_progress(&owner, &sender) => return,
                },
            };
            let outcome = owner.limit(outcome);
            if outcome.is_err() {
                owner.port.traffic.errors.fetch_add(1, Ordering::Relaxed);
            }
            let message = ReplicaMessage::outcome(&owner.handle, call.id, outcome);
            // The connection may have closed.
            let _ = sender.send(owner.count(&message, Some(place)));
        });
    }
}

/// Sends heartbeats while the state machine runs a long query. Otherwise the client would time out
/// and retry the query on the next replica, which would stall that replica's commands too. Never
/// returns.
async fn show_progress(answers: &Arc<Answers>, sender: &UnboundedSender<Answer>) {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        if answers.handle.is_querying() && answers.bytes.load(Ordering::Relaxed) == 0 {
            welcome(answers, sender);
        }
    }
}

/// Reads the next request, or returns `None` at the end of the stream.
async fn next_request(
    reader: &mut (impl AsyncRead + Unpin),
    incoming: &mut BytesMut,
    answers: &Arc<Answers>,
    sender: &UnboundedSender<Answer>,
) -> io::Result<Option<ClientMessage>> {
    // Accept frames up to the absolute limit, because the cluster's limit may have been lowered
    // while this request was in flight. The client then gets a clean rejection, whereas closing the
    // connection would leave the outcome unknown.
    let bytes_max = quorate_replica::COMMAND_BYTES_LIMIT + FRAME_OVERHEAD_BYTES;
    loop {
        if let Some(request) = take_client_message(incoming, bytes_max)? {
            return Ok(Some(request));
        }
        let length = incoming.first_chunk().map_or(0, |length| u32::from_le_bytes(*length));
        if length as usize > READ_BYTES {
            let _share = answers.port.request_bytes.acquire_many(length).await;
            let mut frame = BytesMut::zeroed(4 + length as usize);
            frame[..incoming.len()].copy_from_slice(incoming);
            let rest = read_long(reader, &mut frame[incoming.len()..], answers, sender);
            timeout(TRANSFER_TIMEOUT, rest).await??;
            incoming.clear();
            return Ok(take_client_message(&mut frame, bytes_max)?);
        }

        incoming.reserve(READ_BYTES / 2);
        if reader.read_buf(incoming).await? == 0 {
            return Ok(None);
        }
    }
}

/// Fills `into`, and sends heartbeats as long as data keeps arriving. The client only knows that
/// its socket accepted the bytes, so without heartbeats it would time out and resend everything to
/// the next replica.
async fn read_long(
    reader: &mut (impl AsyncRead + Unpin),
    mut into: &mut [u8],
    answers: &Arc<Answers>,
    sender: &UnboundedSender<Answer>,
) -> io::Result<()> {
    let mut shown_at = Instant::now();
    while !into.is_empty() {
        if reader.read_buf(&mut into).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if shown_at.elapsed() >= PROGRESS_INTERVAL && answers.bytes.load(Ordering::Relaxed) == 0 {
            welcome(answers, sender);
            shown_at = Instant::now();
        }
    }
    Ok(())
}

/// Writes replies until the last sender is dropped, or until a write fails or times out.
async fn write(
    writer: impl AsyncWrite + Unpin,
    mut queue: UnboundedReceiver<Answer>,
) -> io::Result<()> {
    let mut writer = tokio::io::BufWriter::new(writer);
    while let Some(answer) = queue.recv().await {
        timeout(TRANSFER_TIMEOUT, writer.write_all(&answer.frame)).await??;
        if queue.is_empty() {
            timeout(TRANSFER_TIMEOUT, writer.flush()).await??;
        }
    }
    Ok(())
}
