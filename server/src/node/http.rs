//! The HTTP endpoint for monitoring.
//!
//! | path | reply |
//! | --- | --- |
//! | `/metrics` | the metrics of the replica |
//! | `/healthz` | 200 while the process and the replica's thread run |
//! | `/ready` | 200 if this replica can serve reads and writes now, otherwise 503 and the reason |

use crate::node::metrics::{self, Monitored};
use anyhow::{Context, Result};
use quorate::{Consistency, Handle};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Maximum number of connections. Further ones wait.
const CONNECTIONS_MAX: usize = 16;
/// Maximum length of a request.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Maximum duration of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the read that `/ready` makes.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The server, once it has started.
pub type Started = Arc<OnceLock<Monitored>>;

/// Starts to listen on `address`.
///
/// # Errors
/// When the address is invalid or in use.
pub async fn listen(address: &str) -> Result<TcpListener> {
    let listen = async { TcpListener::bind(&quorate::listen_addresses(address)?[..]).await };
    listen.await.with_context(|| {
        format!(
            "cannot listen for metrics on {address}: metrics.listen is HOST:PORT; choose another \
             port, or none"
        )
    })
}

/// Answers requests until the runtime ends.
pub async fn serve(listener: TcpListener, server: Started) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    // The semaphore is never closed.
    while let Ok(connection) = Arc::clone(&connections).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let server = Arc::clone(&server);
        tokio::spawn(async move {
            // The client may be gone.
            let _ = timeout(CONNECTION_TIMEOUT, answer(stream, server.get())).await;
            drop(connection);
        });
    }
}

async fn answer(mut stream: TcpStream, server: Option<&Monitored>) -> io::Result<()> {
    let mut request = Vec::new();
    while !request.windows(4).any(|end| end == b"\r\n\r\n") {
        let count = stream.read_buf(&mut request).await?;
        if count == 0 || request.len() > REQUEST_BYTES_MAX {
            return Ok(());
        }
    }

    let request = String::from_utf8_lossy(&request);
    let mut words = request.split_ascii_whitespace();
    let method = words.next().unwrap_or("");
    let target = words.next().unwrap_or("");
    let path = target.split('?').next().unwrap_or("");
    let (status, text) = match method {
        "GET" | "HEAD" => reply(path, server).await,
        _ => ("405 Method Not Allowed", "use GET\n".to_owned()),
    };

    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n",
        text.len()
    );
    stream.write_all(head.as_bytes()).await?;
    if method != "HEAD" {
        stream.write_all(text.as_bytes()).await?;
    }
    stream.shutdown().await
}

async fn reply(path: &str, server: Option<&Monitored>) -> (&'static str, String) {
    const OK: &str = "200 OK";
    const UNAVAILABLE: &str = "503 Service Unavailable";
    match (path, server) {
        ("/metrics", Some(server)) => (OK, metrics::text(server)),
        ("/healthz", Some(server)) if server.replica.is_stopped() => {
            (UNAVAILABLE, "the replica's thread ended\n".into())
        }
        ("/healthz", _) => (OK, "running\n".into()),
        ("/ready", Some(server)) => match check_ready(&server.replica).await {
            Ok(()) => (OK, "ready\n".into()),
            Err(reason) => (UNAVAILABLE, reason + "\n"),
        },
        ("/metrics" | "/ready", None) => (UNAVAILABLE, "the replica is starting\n".into()),
        _ => ("404 Not Found", "use /metrics, /healthz or /ready\n".into()),
    }
}

/// Checks that the replica can serve clients. Only a linearizable read shows that a majority is
/// reachable now.
///
/// # Errors
/// The reason why it cannot.
async fn check_ready(replica: &Handle) -> Result<(), String> {
    let status = replica.status();
    if status.log_blocked {
        return Err(status.unhealthy_reason());
    }
    match timeout(READ_TIMEOUT, replica.query(b"", Consistency::Linearizable)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(failure)) => Err(failure.to_string()),
        Err(_) if status.problem.is_none() => Err("a read timed out".into()),
        Err(_) => Err(status.unhealthy_reason()),
    }
}
