//! Serves the connections of the client port, and lets them finish their current batch on shutdown.

use crate::backend::Backend;
use crate::connection::Connection;
use crate::connection::handshake;
use crate::session::RedisSession;
use crate::settings::Settings;
use crate::statistics::Statistics;
use quorate::sockets::{Entrance, Visitor};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::timeout;

/// Maximum time for connections to finish their batches at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const TOO_MANY_CLIENTS: &str = "-ERR max number of clients reached\r\n";

/// Accepts clients until `shutdown` resolves, then waits for each connection to finish its current
/// batch. `entrance` must have the [limits](Settings::limits) of `settings`.
pub async fn serve<B: Backend>(
    mut entrance: Entrance,
    backend: B,
    settings: Arc<Settings>,
    statistics: Arc<Statistics>,
    shutdown: impl Future<Output = ()>,
) {
    let (stop, stopped) = watch::channel(false);
    let mut id = 0;
    let admit = |visitor: Visitor| {
        statistics.accepted.fetch_add(1, Ordering::Relaxed);
        id += 1;
        let (statistics, settings) = (Arc::clone(&statistics), Arc::clone(&settings));
        let mut session = RedisSession::new(id, Some(visitor.peer), statistics, settings);
        session.client.place.get_or_init(|| visitor.place.clone());
        session.check_login();
        serve_client(visitor, backend.clone(), session, stopped.clone())
    };
    let refuse = |visitor, _| {
        statistics.on_rejected();
        reject(visitor, Arc::clone(&settings), Arc::clone(&statistics))
    };
    tokio::select! {
        biased;
        () = shutdown => {}
        () = entrance.run(admit, refuse) => {}
    }

    // Fails only if there are no connections.
    let _ = stop.send(true);
    let _ = timeout(DRAIN_TIMEOUT, entrance.drained()).await;
}

async fn serve_client<B: Backend>(
    Visitor { mut stream, peer, local, place, .. }: Visitor,
    backend: B,
    session: RedisSession,
    mut stopped: watch::Receiver<bool>,
) {
    session.statistics.connected.fetch_add(1, Ordering::Relaxed);
    let _open = OpenConnection(Arc::clone(&session.statistics));
    let absences = backend.absences();

    // RDMA streams have no local address, and are plaintext.
    if let Some(address) = local {
        session.client.local.get_or_init(|| address);
        let accepted = handshake::accept(stream, peer, &session.settings, &session.statistics);
        stream = tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            accepted = accepted => match accepted {
                Ok(stream) => stream,
                Err(_) => return,
            },
        };
    }
    let connection = Connection::new(stream, backend, session, stopped).accepted_after(absences);
    Box::new(connection).serve_at(&place).await;
}

/// Sends the error, after a TLS handshake if the client starts one. The client may be gone.
async fn reject(visitor: Visitor, settings: Arc<Settings>, statistics: Arc<Statistics>) {
    let Visitor { mut stream, peer, local, .. } = visitor;
    if local.is_some() {
        if settings.tls.is_none() {
            // A new socket's buffer always has space for one line, so this frees it at once.
            return drop(stream.write_all(TOO_MANY_CLIENTS.as_bytes()).await);
        }
        let Ok(secured) = handshake::accept(stream, peer, &settings, &statistics).await else {
            return;
        };
        stream = secured;
    }
    let _ = handshake::reject(&mut stream, TOO_MANY_CLIENTS).await;
}

/// Decrements the number of open connections on drop, even if the task panics.
struct OpenConnection(Arc<Statistics>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connected.fetch_sub(1, Ordering::Relaxed);
    }
}
