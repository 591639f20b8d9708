//! The port of a replica for [`super::Client`]s.

use super::call::Call;
#[cfg(feature = "rdma")]
use super::guests::StreamTasks;
use super::handshake::{Accepted, Destination, Greeting, Guard};
#[cfg(feature = "rdma")]
use super::upgrade::StreamPort;
use super::wire::{
    ClientMessage, FRAME_BYTES_MAX, ReplicaMessage, StreamOffer, take_client_message,
};
use crate::sockets::Strangers;
use bytes::BytesMut;
use quorate_consensus::batch::take_item;
use quorate_replica::{
    Failure, FrontEnd, GroupOutcome, Handle, Notification, Reason, Subscription,
};
use quorate_transport_tcp::connections::{self, takes_reserved_descriptor};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of connections. Further ones are closed after their greeting.
pub const CLIENTS_MAX: usize = 4096;
/// Maximum number of connections in their greeting. A further one displaces the oldest.
const GREETINGS_MAX: usize = 256;
/// Maximum number of requests of one connection in flight. The replica stops reading its socket at
/// this limit.
pub const IN_FLIGHT_MAX: usize = 1024;

/// Size of the replies that wait for one connection, and for all, from which on long ones are
/// answered with [`Reason::Busy`]. Nothing is lost by that: a query is repeated, and the retry of a
/// group finds its replies in the session table.
const CONNECTION_REPLY_BYTES_MAX: usize = 16 << 20;
const PORT_REPLY_BYTES_MAX: usize = 128 << 20;
/// A reply of up to this size always passes, unless its own connection is at its limit.
const SHORT_REPLY_BYTES: usize = 16 << 10;
/// Size of the long requests that all connections may be receiving. Further ones are not read.
const PORT_REQUEST_BYTES_MAX: usize = 64 << 20;
/// Size of a read, and of the longest request that needs no share of that.
const READ_BYTES: usize = 16 << 10;
/// What a frame adds to its commands, at most.
const FRAME_OVERHEAD_BYTES: usize = 64;

/// Timeout for writing replies, and for receiving a long request.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Far below the default of `ClientOptions::response_timeout`.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Twice the interval at which a replica publishes its status.
const STATUS_DELAY: Duration = Duration::from_millis(100);

/// Selects the replica that serves a connection.
pub trait Router: Send + Sync + 'static {
    /// `shard` is what the client addresses. An error is sent to the client.
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError>;
}

/// Why no replica can serve a client's connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RouteError {
    #[error("this replica has no shards: omit `ClientOptions::shard`")]
    NotSharded,
    #[error("this is a host of shards: set `ClientOptions::shard`")]
    NoShard,
    #[error("shard {id} is not open on this host")]
    NotOpen { id: u16 },
}

impl Router for Handle {
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError> {
        match shard {
            None => Ok(self.clone()),
            Some(_) => Err(RouteError::NotSharded),
        }
    }
}

/// This build has no port for RDMA streams.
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

/// Runs the tasks of a connection: the runtime, or for an RDMA stream the executor of its port.
#[derive(Clone, Debug, Default)]
struct Spawner {
    #[cfg(feature = "rdma")]
    tasks: Option<StreamTasks>,
}

impl Spawner {
    fn of(_streams: Option<&StreamPort>) -> Self {
        Self {
            #[cfg(feature = "rdma")]
            tasks: _streams.map(|streams| streams.tasks.clone()),
        }
    }

    /// Never ends.
    async fn run(self) {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.tasks {
            tasks.run().await;
        }
        std::future::pending().await
    }

    /// The task ends with the runtime.
    fn spawn_connection(&self, connection: impl Future<Output = ()> + Send + 'static) {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.tasks {
            return drop(tokio::spawn(tasks.executor().spawn(connection)));
        }
        tokio::spawn(connection);
    }

    /// The task ends with the outcome of the request.
    fn spawn_request(&self, request: impl Future<Output = ()> + Send + 'static) {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.tasks {
            return tasks.executor().spawn_detached(request);
        }
        tokio::spawn(request);
    }
}

/// A listening port with its thread. Dropping it closes all connections.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    #[cfg(feature = "rdma")]
    spawner: Spawner,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Listener {
    /// Listens on `address` and `streams` for clients of the replicas of `router`.
    ///
    /// # Errors
    /// When the address is in use, or a thread cannot be created.
    pub(crate) fn bind(
        address: SocketAddr,
        streams: Option<StreamPort>,
        router: impl Router,
        guard: Guard,
    ) -> io::Result<Self> {
        let listener = StdListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _inside = runtime.enter();
            TcpListener::from_std(listener)?
        };

        let port = Port::new(Box::new(router), guard, streams.as_ref().map(StreamPort::offer));
        let spawner = Spawner::of(streams.as_ref());
        let stream_tasks = spawner.clone().run();
        let (stop, stopped) = oneshot::channel();
        let thread = quorate_ffi::thread::spawn("quorate-clients", move || {
            let strangers = Strangers::default();
            runtime.block_on(async {
                tokio::select! {
                    () = accept(listener, streams, port, &strangers) => {}
                    () = strangers.expire() => {}
                    () = stream_tasks => {}
                    _ = stopped => {}
                }
            });
        })?;
        Ok(Self {
            address,
            #[cfg(feature = "rdma")]
            spawner,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// The front end with which a replica's thread serves the RDMA streams of this port, if it has
    /// any.
    pub(crate) fn front_end(&self) -> Option<Box<dyn FrontEnd>> {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.spawner.tasks {
            return Some(Box::new(super::guests::PortGuest(tasks.clone())));
        }
        None
    }

    /// The address of the port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.stop.take();
        if let Some(thread) = self.thread.take() {
            // The panic hook has reported a panic of this thread.
            let _ = thread.join();
        }
    }
}

/// What the connections of a port share.
struct Port {
    router: Box<dyn Router>,
    guard: Guard,
    streams: Option<StreamOffer>,
    /// A permit for each byte of [`PORT_REQUEST_BYTES_MAX`].
    request_bytes: Semaphore,
    reply_bytes: AtomicUsize,
    /// A permit for each of [`CLIENTS_MAX`].
    places: Arc<Semaphore>,
    /// Number of failed greetings.
    refused: AtomicUsize,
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
            refused: AtomicUsize::new(0),
        })
    }
}

/// The replies of one connection.
struct Answers {
    port: Arc<Port>,
    /// The replica that serves the connection.
    handle: Handle,
    bytes: AtomicUsize,
}

/// A reply that waits for its socket. It counts for the limits until it is dropped.
struct Answer {
    frame: BytesMut,
    owner: Arc<Answers>,
    _place: Option<OwnedSemaphorePermit>,
}

impl Answers {
    /// `outcome`, or what the client gets instead if it cannot be sent.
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

/// Accepts connections. Only a client that has passed the greeting takes one of the places, so that
/// strangers cannot occupy them.
async fn accept(
    listener: TcpListener,
    mut streams: Option<StreamPort>,
    port: Arc<Port>,
    strangers: &Strangers,
) {
    loop {
        let (accepted, spawner) = match &mut streams {
            None => (accept_socket(&listener).await, Spawner::default()),
            Some(streams) => tokio::select! {
                accepted = accept_socket(&listener) => (accepted, Spawner::default()),
                accepted = streams.accept() => (accepted, Spawner::of(Some(streams))),
            },
        };
        let Ok(accepted) = accepted else {
            // Usually a lack of memory or of file descriptors, which is temporary.
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        strangers.greet(GREETINGS_MAX, greet(accepted, Arc::clone(&port), spawner)).await;
    }
}

async fn accept_socket(listener: &TcpListener) -> io::Result<Accepted> {
    loop {
        let (socket, peer) = listener.accept().await?;
        if !takes_reserved_descriptor(&socket) {
            connections::prepare(&socket);
            let local = Destination::Socket(socket.local_addr()?);
            return Ok(Accepted { stream: Box::new(socket), peer, local });
        }
    }
}

/// Starts to serve a connection, if it passes the greeting and there is a place for it.
async fn greet(Accepted { stream, peer, local }: Accepted, port: Arc<Port>, spawner: Spawner) {
    match Greeting::accept(stream, local, &port.guard).await {
        Ok(greeting) => {
            let Ok(place) = Arc::clone(&port.places).try_acquire_owned() else { return };
            spawner.clone().spawn_connection(async move {
                // A client may disconnect at any time.
                let _ = serve(greeting, port, spawner).await;
                drop(place);
            });
        }
        Err(error) => {
            let total = port.refused.fetch_add(1, Ordering::Relaxed) + 1;
            if total.is_power_of_two() {
                tracing::warn!(%peer, %error, total, "a client has failed its greeting");
            }
        }
    }
}

async fn serve(mut greeting: Greeting, port: Arc<Port>, spawner: Spawner) -> io::Result<()> {
    // Only now: a stranger must not learn which shards exist.
    let handle = match port.router.route(greeting.shard) {
        Ok(handle) => handle,
        Err(error) => {
            return timeout(TRANSFER_TIMEOUT, greeting.refuse(&error.to_string())).await?;
        }
    };
    let Greeting { stream, incoming, .. } = greeting;
    let (reader, writer) = tokio::io::split(stream);
    let notifications = handle.subscribe();

    // The places of `IN_FLIGHT_MAX` bound this queue.
    let (sender, queue) = unbounded_channel();
    let answers = Arc::new(Answers { port, handle, bytes: AtomicUsize::new(0) });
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
    let welcome = ReplicaMessage::welcome(&answers.handle, answers.port.streams);
    let _ = sender.send(Arc::clone(answers).count(&welcome, None));
    if let ReplicaMessage::Welcome { cluster, .. } = welcome { cluster.configuration } else { 0 }
}

/// Tells the client about new members and a new command size limit. Never ends.
async fn announce_changes(
    mut notifications: Subscription,
    mut announced: u64,
    answers: &Arc<Answers>,
    sender: &UnboundedSender<Answer>,
) {
    while let Some(notification) = notifications.recv().await {
        match notification {
            // The members come from the status, which follows a little later.
            Notification::Configured { id, .. } if id > announced => sleep(STATUS_DELAY).await,
            Notification::ClientAddresses
            | Notification::CommandBytesMax(_)
            | Notification::Missed(_) => {}
            _ => continue,
        }
        announced = welcome(answers, sender);
    }
    std::future::pending().await
}

/// Submits the requests of a connection, until its end.
async fn read(
    mut reader: impl AsyncRead + Unpin,
    mut incoming: BytesMut,
    answers: Arc<Answers>,
    sender: UnboundedSender<Answer>,
    spawner: Spawner,
) -> io::Result<()> {
    let room = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    // A query is given up when its entry is dropped: by its client, or with the connection.
    let mut queries = BTreeMap::<u64, oneshot::Sender<()>>::new();
    loop {
        // First the place: a long request that waited for it would count for no limit.
        let place = Arc::clone(&room).acquire_owned().await.map_err(io::Error::other)?;
        let Some(request) = next_request(&mut reader, &mut incoming, &answers, &sender).await?
        else {
            return Ok(());
        };
        if let ClientMessage::Cancel { id } = request {
            queries.remove(&id);
            continue;
        }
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
            let message = ReplicaMessage::outcome(&owner.handle, call.id, outcome);
            // The connection may have closed.
            let _ = sender.send(owner.count(&message, Some(place)));
        });
    }
}

/// Sends signs of life while the state machine runs a long query. After a silence the client would
/// take that query to the next replica, and keep that one from its commands, too. Never ends.
async fn show_progress(answers: &Arc<Answers>, sender: &UnboundedSender<Answer>) {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        if answers.handle.is_querying() && answers.bytes.load(Ordering::Relaxed) == 0 {
            welcome(answers, sender);
        }
    }
}

/// The next request; `None` at the end of the stream.
async fn next_request(
    reader: &mut (impl AsyncRead + Unpin),
    incoming: &mut BytesMut,
    answers: &Arc<Answers>,
    sender: &UnboundedSender<Answer>,
) -> io::Result<Option<ClientMessage>> {
    // A request may have crossed a lower limit. It then gets a rejection, which the client can
    // pass on; after a broken connection its outcome would be unknown.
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

/// Fills `into`, and sends signs of life while that makes progress. The client sees only that its
/// socket has taken the bytes, and after a silence would send them all again to the next replica.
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

/// Writes replies. Ends with the last sender, or with a write error or timeout.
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
