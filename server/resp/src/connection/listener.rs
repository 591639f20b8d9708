//! The accept loop.

use crate::backend::Backend;
use crate::connection::Connection;
use crate::connection::handshake::{self, Accepted};
use crate::session::Session;
use crate::settings::Settings;
use crate::statistics::Statistics;
use quorate_transport_tcp::connections::{prepare, takes_reserved_descriptor};
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Pause after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum time for connections to finish their batches at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const TOO_MANY_CLIENTS: &str = "-ERR max number of clients reached\r\n";
/// Maximum number of rejected clients that receive the error over TLS at the same time.
const TLS_REJECTIONS_MAX: usize = 64;
/// Maximum duration of such a rejection.
const TLS_REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Accepts clients until `shutdown` resolves, then waits for the current batch of each connection.
/// Must run inside a tokio runtime; every connection is a task.
pub async fn serve<B: Backend>(
    listener: TcpListener,
    backend: B,
    settings: Arc<Settings>,
    statistics: Arc<Statistics>,
    shutdown: impl Future<Output = ()>,
) {
    let (stop, stopped) = watch::channel(false);
    let mut connections = JoinSet::new();
    let rejections = Arc::new(Semaphore::new(TLS_REJECTIONS_MAX));
    let mut shutdown = std::pin::pin!(shutdown);

    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut shutdown => break,
            accepted = listener.accept() => accepted,
            // Removes finished tasks from the set.
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, peer)) = accepted else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let is_reserved = takes_reserved_descriptor(&stream);
        if connections.len() >= settings.max_clients || is_reserved {
            statistics.rejected.fetch_add(1, Ordering::Relaxed);
            match Arc::clone(&rejections).try_acquire_owned() {
                Ok(permit) if settings.tls.is_some() && !is_reserved => {
                    let settings = Arc::clone(&settings);
                    let statistics = Arc::clone(&statistics);
                    tokio::spawn(reject_with_tls(stream, settings, statistics, permit));
                }
                _ => reject(stream),
            }
            continue;
        }

        prepare(&stream);
        let id = statistics.accepted.fetch_add(1, Ordering::Relaxed) + 1;
        let session = Session::new(id, Some(peer), Arc::clone(&statistics), Arc::clone(&settings));
        connections.spawn(serve_client(stream, backend.clone(), session, stopped.clone()));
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
    stream: TcpStream,
    backend: B,
    session: Session,
    mut stopped: watch::Receiver<bool>,
) {
    session.statistics.connected.fetch_add(1, Ordering::Relaxed);
    let _open = OpenConnection(Arc::clone(&session.statistics));

    let accepted = tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => return,
        accepted = handshake::accept(stream, &session.settings, &session.statistics) => accepted,
    };
    // The client observes errors, too.
    let _: io::Result<()> = match accepted {
        Ok(Accepted::Plaintext(stream)) => {
            Connection::new(stream, backend, session, stopped).serve_plaintext().await
        }
        // Boxed, since a plaintext connection would otherwise take the memory of both.
        Ok(Accepted::Encrypted(stream)) => {
            Box::pin(Connection::new(stream, backend, session, stopped).serve()).await
        }
        Err(error) => Err(error),
    };
}

/// Sends the error without blocking: the buffer of a new socket has space for one line.
fn reject(stream: TcpStream) {
    let _ = stream.try_write(TOO_MANY_CLIENTS.as_bytes());
}

/// Sends the error after a TLS handshake, if the client starts one.
async fn reject_with_tls(
    stream: TcpStream,
    settings: Arc<Settings>,
    statistics: Arc<Statistics>,
    _permit: OwnedSemaphorePermit,
) {
    let rejected = async {
        match handshake::accept(stream, &settings, &statistics).await? {
            Accepted::Plaintext(mut stream) => {
                handshake::reject(&mut stream, TOO_MANY_CLIENTS).await
            }
            Accepted::Encrypted(mut stream) => {
                handshake::reject(&mut stream, TOO_MANY_CLIENTS).await
            }
        }
    };
    // The client may be gone.
    let _ = timeout(TLS_REJECTION_TIMEOUT, rejected).await;
}

/// Decrements the number of open connections on drop, even if the task panics.
struct OpenConnection(Arc<Statistics>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connected.fetch_sub(1, Ordering::Relaxed);
    }
}
