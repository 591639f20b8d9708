//! The port on which a replica serves [`super::Client`]s.

use super::connection::{self, PortShare, TRANSFER_TIMEOUT};
use super::handshake::{Accepted, Duplex, Greeting, Guard};
use super::moving::{Mover, MovingSocket};
#[cfg(feature = "rdma")]
use super::shared_tasks::SharedTasks;
use super::socket::Socket;
use super::threads::{Balancer, IdleRuntime, PortThread};
use super::traffic::Limit;
#[cfg(feature = "rdma")]
use super::upgrade::StreamPort;
use super::wire::StreamOffer;
use crate::sockets::{self, ClientThreads, EventLoop, LoginFlag, PendingLogins};
use quorate_replica::{FrontEnd, Handle};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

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

/// Spawns a connection's task on a tokio runtime or, for RDMA streams, on the port's executor.
#[derive(Clone, Debug)]
struct Spawner {
    /// The runtime that a TCP connection was assigned to.
    runtime: Option<Arc<tokio::runtime::Handle>>,
    #[cfg(feature = "rdma")]
    tasks: Option<SharedTasks>,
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
}

/// A listening port with its threads. Dropping it closes all connections.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    #[cfg(feature = "rdma")]
    spawner: Spawner,
    event_loop: Option<Arc<EventLoop>>,
    /// The first thread also accepts connections, runs their handshakes and polls RDMA streams. It
    /// is dropped first, so it never passes a connection to a thread that has stopped.
    _threads: Vec<PortThread>,
}

impl Listener {
    /// Listens on `address` and `streams`, and routes each client to a replica through `router`.
    /// TCP connections are spread over `client_threads`.
    ///
    /// # Errors
    /// Fails if the address is in use or a thread cannot be created.
    pub(crate) fn bind(
        address: SocketAddr,
        streams: Option<StreamPort>,
        router: impl Router,
        guard: Guard,
        client_threads: ClientThreads,
    ) -> io::Result<Self> {
        let runtime = IdleRuntime::new()?;
        let listener = {
            let _inside = runtime.handle().enter();
            sockets::Listener::bind(address, sockets::Port::Clients)?
        };
        let address = listener.local_addr()?;

        let mut balancer = Balancer::default();
        balancer.add(&runtime);
        let mut threads = Vec::new();
        let mut last_runtime = runtime.handle().clone();
        for _ in 1..client_threads.count {
            let runtime = IdleRuntime::new()?;
            balancer.add(&runtime);
            last_runtime = runtime.handle().clone();
            threads.push(PortThread::start("quorate-clients", runtime, std::future::pending())?);
        }
        // That runtime is dropped last, so its timers outlive every connection.
        let event_loop = client_threads.uses_replica_thread.then(|| EventLoop::new(last_runtime));
        let event_loop = event_loop.transpose()?;

        let offer = streams.as_ref().map(StreamPort::offer);
        let port = Port::new(Box::new(router), guard, offer, event_loop.clone());
        let report = Arc::clone(&port.share.traffic).report_to(port.router.owner());
        let spawner = Spawner::of(streams.as_ref());
        let stream_tasks = spawner.clone().run();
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
            event_loop,
            _threads: threads,
        })
    }

    /// Returns the front end that lets the replica's thread serve this port's RDMA streams, or
    /// else its busy TCP connections.
    pub(crate) fn front_end(&self) -> Option<Box<dyn FrontEnd>> {
        #[cfg(feature = "rdma")]
        if let Some(tasks) = &self.spawner.tasks {
            return Some(Box::new(super::shared_tasks::ReplicaBorrower(tasks.clone())));
        }
        Some(Box::new(self.event_loop.clone()?.front_end()))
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
    share: PortShare,
    event_loop: Option<Arc<EventLoop>>,
    /// A permit for each of [`CLIENTS_MAX`].
    places: Arc<Semaphore>,
    /// The connections that are being told that there is no descriptor for them.
    refusals: PendingLogins,
}

impl Port {
    fn new(
        router: Box<dyn Router>,
        guard: Guard,
        streams: Option<StreamOffer>,
        event_loop: Option<Arc<EventLoop>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            router,
            guard,
            share: PortShare::new(streams),
            event_loop,
            places: Arc::new(Semaphore::new(CLIENTS_MAX)),
            refusals: PendingLogins::default(),
        })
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
    let mover = port.event_loop.clone().map(Mover::new);
    let stream: Box<dyn Duplex> = match &mover {
        Some(mover) => Box::new(MovingSocket::new(socket, Arc::clone(mover))),
        None => Box::new(Socket(socket)),
    };
    Ok((Accepted { stream, peer, mover }, login, Spawner::on(runtime)))
}

/// Tells a client that the port has no file descriptor for it. With TLS, that takes a handshake.
async fn refuse(socket: std::net::TcpStream, port: &Arc<Port>) {
    let error = port.share.traffic.on_rejected(Limit::Descriptors);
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
    let Accepted { stream, peer, mover } = accepted;
    let mut greeting = match Greeting::accept(stream, &port.guard).await {
        Ok(greeting) => greeting,
        Err(error) => return port.share.traffic.on_failed_handshake(peer, &error),
    };
    let Ok(place) = Arc::clone(&port.places).try_acquire_owned() else {
        return drop(greeting.refuse(&port.share.traffic.on_rejected(Limit::Clients)).await);
    };
    login.set(true);
    port.share.traffic.on_accepted();
    spawner.clone().spawn_connection(async move {
        let (shared, own) = (Arc::clone(&port), mover.clone());
        // A client may disconnect at any time.
        let work = Box::pin(async move { drop(serve(greeting, &shared, own.as_deref()).await) });
        match mover {
            Some(mover) => mover.run(work).await,
            None => work.await,
        }
        port.share.traffic.on_closed();
        // The balancer counts the references to each runtime.
        drop((place, spawner));
    });
}

async fn serve(mut greeting: Greeting<'_>, port: &Port, mover: Option<&Mover>) -> io::Result<()> {
    // Route only after authentication, so that outsiders cannot find out which shards exist.
    let handle = match port.router.route(greeting.shard) {
        Ok(handle) => handle,
        Err(error) => {
            return timeout(TRANSFER_TIMEOUT, greeting.refuse(&error.to_string())).await?;
        }
    };
    connection::serve(greeting, handle, &port.share, mover).await
}
