//! The accept loop that all ports share.

use super::loop_socket::{LoopSocket, Medium, Seat};
use super::scheduler::Work;
use super::{Arrival, Connection, Duplex, EventLoops, Listener, LoginFlag, PendingLogins};
use super::{Place, Port, Visitor};
#[cfg(feature = "rdma")]
use quorate_transport_rdma::stream::{Acceptor, Stream};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::task::JoinSet;

/// How many clients can be told at a time that the port is full, and how long each may take.
const REFUSALS_MAX: usize = 64;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a lack of descriptors, when each of them borrows one that monitoring has reserved.
const BORROWERS_MAX: usize = 4;

/// The limits on a port's connections. A connection that has not logged in gives way to a new one,
/// so that strangers cannot lock users out.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// All connections, including closed ones that are still delivering replies.
    pub connections_max: usize,
    /// The connections that have not logged in.
    pub pending_max: usize,
    /// Whether those are closed after [`PendingLogins::TIMEOUT`].
    pub has_login_timeout: bool,
}

/// Why a connection is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The port has [`Limits::connections_max`] connections that are logged in.
    Full,
    /// The limit on open files leaves no descriptor for it.
    NoDescriptor,
}

enum Incoming {
    Socket(Connection),
    #[cfg(feature = "rdma")]
    Stream(Stream),
}

/// A port and its connections. Dropping it closes them all.
#[derive(Debug)]
pub struct Entrance {
    listener: Listener,
    limits: Limits,
    loops: Option<Arc<EventLoops>>,
    /// The port for RDMA streams, and what their private data must start with.
    #[cfg(feature = "rdma")]
    streams: Option<(Acceptor, Vec<u8>)>,
    pending_logins: PendingLogins,
    connections: JoinSet<()>,
    refusals: PendingLogins,
}

impl Entrance {
    /// Serves the connections to `listener` as tasks of the current tokio runtime.
    #[must_use]
    pub fn new(listener: Listener, limits: Limits) -> Self {
        Self {
            listener,
            limits,
            loops: None,
            #[cfg(feature = "rdma")]
            streams: None,
            pending_logins: PendingLogins::default(),
            connections: JoinSet::new(),
            refusals: PendingLogins::default(),
        }
    }

    /// Gives each connection to one of `loops`. See [`Place::serve`].
    #[must_use]
    pub fn with_loops(self, loops: Arc<EventLoops>) -> Self {
        Self { loops: Some(loops), ..self }
    }

    /// Also accepts the RDMA streams whose private data starts with `token`. They need loops.
    #[cfg(feature = "rdma")]
    #[must_use]
    #[doc(hidden)]
    pub fn with_streams(self, acceptor: Acceptor, token: &[u8]) -> Self {
        Self { streams: Some((acceptor, token.into())), ..self }
    }

    /// Accepts connections for as long as it is polled. Each runs the future that `serve` returns,
    /// unless it is beyond a limit. `refuse` then has two seconds to tell its client.
    pub async fn run<F, R>(
        &mut self,
        mut serve: impl FnMut(Visitor) -> F + Send,
        mut refuse: impl FnMut(Visitor, Refusal) -> R + Send,
    ) where
        F: Future<Output = ()> + Send + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        let mut start = |visitor, refusal| match refusal {
            None => Box::pin(serve(visitor)) as Work,
            Some(refusal) => Box::pin(refuse(visitor, refusal)),
        };
        self.accept_all(&mut start).await;
    }

    /// Waits until all connections have closed.
    pub async fn drained(&mut self) {
        while self.connections.join_next().await.is_some() {}
    }

    async fn accept_all(
        &mut self,
        start: &mut (dyn FnMut(Visitor, Option<Refusal>) -> Work + Send),
    ) {
        loop {
            let (incoming, peer, refusal) = self.next().await;
            let list = if refusal.is_some() { &self.refusals } else { &self.pending_logins };
            let pending_max = match refusal {
                None => self.limits.pending_max,
                Some(Refusal::Full) => REFUSALS_MAX,
                Some(Refusal::NoDescriptor) => BORROWERS_MAX,
            };
            if list.count() >= pending_max {
                let _ = list.evict_oldest();
            }

            let Ok((visitor, seat)) = self.seat(incoming, peer, list) else { continue };
            let place = visitor.place.clone();
            let work = start(visitor, refusal);
            let mut task = Box::pin(async move {
                tokio::select! {
                    biased;
                    () = place.closed() => {}
                    () = work => {}
                    () = async { tokio::time::sleep(REFUSAL_TIMEOUT).await }, if refusal.is_some() => {}
                }
                place.leave_pending_logins();
                drop(seat);
            });
            if refusal.is_none() {
                self.connections.spawn(task);
            } else if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                // Most refusals are one write, which a flood of others must not evict.
                tokio::spawn(task);
            }
            // Let the task read what has already arrived, before a flood can evict it.
            tokio::task::yield_now().await;
        }
    }

    /// Waits for the next connection, and makes room for it if possible.
    async fn next(&mut self) -> (Incoming, SocketAddr, Option<Refusal>) {
        loop {
            #[cfg(feature = "rdma")]
            let stream = next_stream(&mut self.streams);
            #[cfg(not(feature = "rdma"))]
            let stream = std::future::pending();
            let arrival = tokio::select! {
                biased;
                Some(_) = self.connections.join_next() => continue,
                () = self.pending_logins.expire(), if self.limits.has_login_timeout => continue,
                (stream, peer) = stream => return (stream, peer, self.make_room()),
                arrival = self.listener.accept() => arrival,
            };
            let socket = match arrival {
                Arrival::Admitted(it, peer) => {
                    return (Incoming::Socket(it), peer, self.make_room());
                }
                Arrival::Refused(socket) => socket,
            };

            match self.listener.make_room(socket, || self.pending_logins.evict_oldest()).await {
                Ok((socket, peer)) => return (Incoming::Socket(socket), peer, None),
                Err(socket) => {
                    // Leave the descriptors of the peers and of the log alone.
                    if let Some(Ok(socket)) = socket.map(|it| Port::Monitoring.renumber(it))
                        && let Ok(peer) = socket.peer_addr()
                        && let Ok(socket) = self.listener.wrap(socket)
                    {
                        return (Incoming::Socket(socket), peer, Some(Refusal::NoDescriptor));
                    }
                }
            }
        }
    }

    /// We only evict under pressure, because a burst of users also needs some time to log in. As a
    /// last resort, a closed connection loses the replies that it has not yet delivered.
    fn make_room(&self) -> Option<Refusal> {
        let closing = self.listener.closing();
        let has_room = self.connections.len() + closing.count() < self.limits.connections_max
            || self.pending_logins.evict_oldest()
            || closing.evict_oldest();
        (!has_room).then_some(Refusal::Full)
    }

    fn seat(
        &self,
        incoming: Incoming,
        peer: SocketAddr,
        list: &PendingLogins,
    ) -> io::Result<(Visitor, Option<Seat>)> {
        let visitor = |stream: Box<dyn Duplex>, local, flag, seat: Option<Seat>| {
            let place = Place::new(flag, list, seat.as_ref().map(|seat| Arc::clone(&seat.0)));
            (Visitor { stream, peer, local, place }, seat)
        };
        let (medium, local, flag): (_, _, LoginFlag) = match incoming {
            Incoming::Socket(mut socket) => {
                let (local, flag) = (socket.get_ref().local_addr().ok(), socket.login_flag());
                if self.loops.is_none() {
                    return Ok(visitor(Box::new(socket), local, flag, None));
                }
                (Medium::Socket(socket.convert(tokio::net::TcpStream::into_std)?), local, flag)
            }
            #[cfg(feature = "rdma")]
            Incoming::Stream(it) => (Medium::Stream(it.into()), None, LoginFlag::default()),
        };
        let loops = self.loops.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let event_loop = loops.choose(!matches!(medium, Medium::Socket(_)));
        let (socket, seat) = LoopSocket::new(medium, event_loop)?;
        Ok(visitor(Box::new(socket), local, flag, Some(seat)))
    }
}

/// Cancel safe.
#[cfg(feature = "rdma")]
async fn next_stream(streams: &mut Option<(Acceptor, Vec<u8>)>) -> (Incoming, SocketAddr) {
    let Some((acceptor, token)) = streams else { return std::future::pending().await };
    loop {
        let stream = std::future::poll_fn(|context| acceptor.poll_accept(context)).await;
        if let Some(peer) = stream.peer_addr().filter(|_| stream.private_data().starts_with(token))
        {
            return (Incoming::Stream(stream), peer);
        }
    }
}
