//! The accept loop. It spawns a task for each client, enforces `max_clients`, and lets the tasks
//! finish their current batch on shutdown.
//!
//! The loop itself never waits for a client. Handshakes run in the connection's own task. Rejecting
//! a client takes either a single non-blocking write or a separate task.

use crate::backend::Backend;
use crate::connection::Connection;
use crate::connection::handshake;
use crate::connection::stream::Stream;
use crate::session::RedisSession;
use crate::settings::Settings;
use crate::statistics::Statistics;
use quorate::sockets::{self, Arrival, Listener};
use rustix::net::SendFlags;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long to back off after a failed accept, which usually means that we are out of file
/// descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum time for connections to finish their batches at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const TOO_MANY_CLIENTS: &str = "-ERR max number of clients reached\r\n";
/// How many TLS or RDMA clients we can be sending a rejection to at the same time.
const REJECTIONS_MAX: usize = 64;
/// The timeout for sending such a rejection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection over a transport other than TCP.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// A listener for a transport other than TCP. Its connections are plaintext.
pub trait StreamListener: Send {
    /// Accepts the next connection, along with the client's address.
    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Duplex>, SocketAddr)>>;
}

enum Incoming {
    Socket(sockets::Connection),
    Stream(Box<dyn Duplex>),
}

async fn next_stream(
    streams: &mut Option<Box<dyn StreamListener>>,
) -> io::Result<(Box<dyn Duplex>, SocketAddr)> {
    let Some(streams) = streams else { return std::future::pending().await };
    std::future::poll_fn(|context| streams.poll_accept(context)).await
}

/// Accepts clients until `shutdown` resolves, then waits for each connection to finish its current
/// batch.
///
/// This must run inside a tokio runtime, because it spawns a task per connection. The clients of
/// both listeners share the same users and limits.
pub async fn serve<B: Backend>(
    listener: Listener,
    mut streams: Option<Box<dyn StreamListener>>,
    backend: B,
    settings: Arc<Settings>,
    statistics: Arc<Statistics>,
    shutdown: impl Future<Output = ()>,
) {
    let (stop, stopped) = watch::channel(false);
    let mut connections = JoinSet::new();
    let rejections = Arc::new(Semaphore::new(REJECTIONS_MAX));
    let mut shutdown = std::pin::pin!(shutdown);
    let mut id = 0;

    loop {
        let mut has_evicted = false;
        let accepted = tokio::select! {
            biased;
            () = &mut shutdown => break,
            // Reap finished tasks first, so that they don't count towards the connection limit.
            Some(_) = connections.join_next() => continue,
            () = statistics.pending_logins.expire() => continue,
            arrival = listener.accept() => match arrival {
                Arrival::Admitted(socket, peer) => Ok((Incoming::Socket(socket), peer)),
                Arrival::Refused(socket) => {
                    let evict = || statistics.pending_logins.evict_oldest();
                    match listener.make_room(socket, evict).await {
                        Ok((socket, peer)) => {
                            has_evicted = true;
                            Ok((Incoming::Socket(socket), peer))
                        }
                        Err(socket) => {
                            statistics.on_rejected();
                            socket.inspect(|socket| reject(socket, &settings));
                            continue;
                        }
                    }
                }
            },
            accepted = next_stream(&mut streams) => {
                accepted.map(|(it, peer)| (Incoming::Stream(it), peer))
            }
        };
        let Ok((stream, peer)) = accepted else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // When the replica is full, it evicts an unauthenticated connection, so that clients
        // without credentials cannot lock out real users. We only do this under pressure, because a
        // burst of legitimate clients also needs some time to log in.
        // As a last resort, a closed connection loses the replies that it has not yet delivered.
        let closing = listener.closing();
        let is_full = !has_evicted && connections.len() + closing.count() >= settings.max_clients;
        if is_full && !statistics.pending_logins.evict_oldest() && !closing.evict_oldest() {
            statistics.on_rejected();
            match (stream, Arc::clone(&rejections).try_acquire_owned()) {
                (Incoming::Socket(stream), Ok(permit)) if settings.tls.is_some() => {
                    let settings = Arc::clone(&settings);
                    let statistics = Arc::clone(&statistics);
                    tokio::spawn(reject_with_tls(stream, settings, statistics, permit));
                }
                (Incoming::Socket(stream), _) => reject(stream, &settings),
                (Incoming::Stream(mut stream), Ok(permit)) => drop(tokio::spawn(async move {
                    // The client may be gone.
                    let rejected = handshake::reject(&mut stream, TOO_MANY_CLIENTS);
                    let _ = timeout(REJECTION_TIMEOUT, rejected).await;
                    drop(permit);
                })),
                (Incoming::Stream(_), Err(_)) => {}
            }
            continue;
        }

        statistics.accepted.fetch_add(1, Ordering::Relaxed);
        id += 1;
        let session =
            RedisSession::new(id, Some(peer), Arc::clone(&statistics), Arc::clone(&settings));
        let client = Arc::clone(&session.client);
        let served = serve_client(stream, backend.clone(), session, stopped.clone());
        client.task.get_or_init(|| connections.spawn(served));
    }

    // Fails only if there are no connections.
    let _ = stop.send(true);
    let drained =
        timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} });
    if drained.await.is_err() {
        connections.shutdown().await;
    }
}

async fn serve_client<B: Backend>(
    stream: Incoming,
    backend: B,
    mut session: RedisSession,
    mut stopped: watch::Receiver<bool>,
) {
    session.statistics.connected.fetch_add(1, Ordering::Relaxed);
    let _open = OpenConnection(Arc::clone(&session.statistics));

    let mut stream = match stream {
        Incoming::Socket(stream) => stream,
        Incoming::Stream(stream) => {
            // An error only closes this connection, and the client will notice that.
            let _ =
                Box::pin(Connection::new(Stream::Other(stream), backend, session, stopped).serve())
                    .await;
            return;
        }
    };
    let absences = backend.absences();
    session.report_logins_to(stream.login_flag());
    if let Ok(address) = stream.get_ref().local_addr() {
        session.client.local.get_or_init(|| address);
    }

    let accepted = tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => return,
        accepted = handshake::accept(stream, &session.settings, &session.statistics) => accepted,
    };
    // An error only closes this connection, and the client will notice that.
    if let Ok(stream) = accepted {
        let connection = Connection::new(stream, backend, session, stopped);
        let _ = connection.accepted_after(absences).serve_socket().await;
    }
}

/// Sends the error without blocking. A new socket's buffer always has space for one line.
fn reject(socket: impl AsFd, settings: &Settings) {
    // A TLS client would report plaintext as a protocol error, so it only sees the socket close.
    if settings.tls.is_some() {
        return;
    }
    // The runtime would not try the write before it has seen the socket become writable.
    let _ = rustix::net::send(socket, TOO_MANY_CLIENTS.as_bytes(), SendFlags::NOSIGNAL);
}

/// Sends the error after a TLS handshake, if the client starts one.
async fn reject_with_tls(
    stream: sockets::Connection,
    settings: Arc<Settings>,
    statistics: Arc<Statistics>,
    _permit: OwnedSemaphorePermit,
) {
    let rejected = async {
        let mut stream = handshake::accept(stream, &settings, &statistics).await?;
        handshake::reject(&mut stream, TOO_MANY_CLIENTS).await
    };
    // The client may be gone.
    let _ = timeout(REJECTION_TIMEOUT, rejected).await;
}

/// Decrements the number of open connections on drop, even if the task panics.
struct OpenConnection(Arc<Statistics>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connected.fetch_sub(1, Ordering::Relaxed);
    }
}
