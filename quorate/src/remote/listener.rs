//! The port on which a replica serves [`super::Client`]s.

use super::calls::PortShare;
use super::connection;
use super::handshake::{Greeting, Guard};
use super::router::Router;
use super::threads::{IdleRuntime, PortThread};
#[cfg(feature = "rdma")]
use super::upgrade::StreamPort;
use crate::sockets::{self, ClientThreads, Entrance, EventLoops, Limits, Refusal, Visitor};
use quorate_replica::FrontEnd;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The maximum number of clients of a port. Additional clients get an error after their handshake.
pub const CLIENTS_MAX: usize = 4096;
/// Maximum number of connections that are still in their handshake.
const GREETINGS_MAX: usize = 256;

/// A placeholder for builds without RDMA streams.
#[cfg(not(feature = "rdma"))]
#[derive(Debug)]
pub(crate) enum StreamPort {}

/// Which threads serve a port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Threads {
    pub(crate) sockets: ClientThreads,
    /// Whether the replica's thread is free to run a loop.
    pub(crate) may_be_front_end: bool,
    pub(crate) spin: Duration,
}

/// A listening port with its threads. Dropping it closes all connections.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    /// Stopped first, because their timers need the runtime.
    loops: Arc<EventLoops>,
    /// Accepts connections, and runs their handshakes.
    _thread: PortThread,
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.loops.stop();
    }
}

/// State shared by all of a port's connections.
struct Port {
    guard: Guard,
    share: Arc<PortShare>,
    /// A permit for each of [`CLIENTS_MAX`], for side connections and for main ones.
    places: [Semaphore; 2],
}

impl Listener {
    /// Listens on `address` and `streams`, and routes each request to a replica through `router`.
    ///
    /// # Errors
    /// Fails if the address is in use or a thread cannot be created.
    pub(crate) fn bind(
        address: SocketAddr,
        streams: Option<StreamPort>,
        router: impl Router,
        guard: Guard,
        Threads { mut sockets, may_be_front_end, spin }: Threads,
    ) -> io::Result<Self> {
        let runtime = IdleRuntime::new()?;
        let inside = runtime.handle().enter();
        let listener = sockets::Listener::bind(address, sockets::Port::Clients)?;
        let address = listener.local_addr()?;
        sockets.uses_replica_thread &= may_be_front_end;
        let loops = EventLoops::start(sockets, may_be_front_end && streams.is_some(), spin)?;
        let loops = Arc::new(loops);
        drop(inside);

        let limits = Limits {
            connections_max: 2 * CLIENTS_MAX + GREETINGS_MAX,
            pending_max: GREETINGS_MAX,
            has_login_timeout: true,
        };
        let entrance = Entrance::new(listener, limits).with_loops(Arc::clone(&loops));
        let (mut entrance, offer) = match streams {
            None => (entrance, None),
            #[cfg(feature = "rdma")]
            Some(StreamPort { acceptor, offer }) => {
                (entrance.with_streams(acceptor, &offer.token.to_le_bytes()), Some(offer))
            }
        };
        let places = [(); 2].map(|()| Semaphore::new(CLIENTS_MAX));
        let port = Arc::new(Port { guard, share: PortShare::new(router, offer), places });
        let report = Arc::clone(&port.share.traffic).report_to(port.share.router.owner());
        let accept = async move {
            let serve = |visitor| Arc::clone(&port).serve(visitor);
            let refuse = |visitor, refusal| Arc::clone(&port).refuse(visitor, refusal);
            tokio::join!(entrance.run(serve, refuse), report);
        };
        Ok(Self { address, loops, _thread: PortThread::start("quorate-accept", runtime, accept)? })
    }

    /// Returns the front end through which the replica's thread serves this port, if it should.
    pub(crate) fn front_end(&self) -> Option<Box<dyn FrontEnd>> {
        Some(Box::new(self.loops.front_end()?))
    }

    /// Returns the address that the port listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Port {
    /// Runs the handshake, and then serves the connection if the port has capacity for it.
    async fn serve(self: Arc<Self>, Visitor { stream, peer, place, .. }: Visitor) {
        let traffic = &self.share.traffic;
        let mut greeting = match Greeting::accept(stream, &self.guard).await {
            Ok(greeting) => greeting,
            Err(error) => return traffic.on_failed_handshake(peer, &error),
        };
        let is_client = !greeting.is_side;
        let Ok(_permit) = self.places[usize::from(is_client)].try_acquire() else {
            return drop(greeting.refuse(&traffic.on_rejected(Refusal::Full)).await);
        };

        place.set_login(true);
        // A side connection is no further client.
        let _open = is_client.then_some(traffic.on_accepted());
        // The shard is only looked up now, so that outsiders cannot find out which ones exist.
        let (stream, admission) = greeting.admit();
        place.serve(connection::serve(stream, admission, Arc::clone(&self.share))).await;
    }

    /// Tells a client that the port has no room for it. With TLS, that takes a handshake.
    async fn refuse(self: Arc<Self>, visitor: Visitor, refusal: Refusal) {
        let error = self.share.traffic.on_rejected(refusal);
        if let Ok(mut greeting) = Greeting::accept(visitor.stream, &self.guard).await {
            let _ = greeting.refuse(&error).await;
        }
    }
}
