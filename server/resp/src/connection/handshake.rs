//! Detects whether a new connection uses TLS or plaintext, and performs the TLS handshake.
//!
//! One port serves both. The listener calls `accept` in the new connection's task, and `accept`
//! peeks at the first byte without consuming it. This also lets us send a readable error to a
//! plaintext client when the port requires TLS.

use super::close;
use crate::settings::{Settings, Tls};
use crate::statistics::Statistics;
use quorate::sockets::Duplex;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

/// The first byte of a TLS connection. No Redis request starts with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// The first byte of a client library's request.
const RESP_ARRAY: u8 = b'*';
/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of input that is discarded after an error.
const DISCARDED_BYTES_MAX: usize = 1 << 20;

/// The reply to a plaintext client on a port that requires TLS. The CLI matches on this text.
pub const TLS_REQUIRED: &str = "-ERR this port requires TLS";

/// Performs the TLS handshake if the client starts one.
///
/// # Errors
/// Fails if the client was rejected or has disconnected.
pub(crate) async fn accept(
    stream: Box<dyn Duplex>,
    peer: SocketAddr,
    settings: &Settings,
    statistics: &Statistics,
) -> io::Result<Box<dyn Duplex>> {
    match &settings.tls {
        // Boxed, because otherwise every connection's future would be large enough to hold a
        // handshake.
        Some(tls) => Box::pin(tls.accept(stream, peer, settings.idle_timeout, statistics)).await,
        None => Ok(stream),
    }
}

impl Tls {
    async fn accept(
        &self,
        stream: Box<dyn Duplex>,
        client: SocketAddr,
        idle_timeout: Option<Duration>,
        statistics: &Statistics,
    ) -> io::Result<Box<dyn Duplex>> {
        // A TLS client starts at once. A plaintext client may idle before its first request.
        let limit = if self.is_required { Some(HANDSHAKE_TIMEOUT) } else { idle_timeout };
        // Later reads bypass a buffer this small.
        let mut stream = BufReader::with_capacity(1, stream);
        let peeked = timeout(limit.unwrap_or(Duration::MAX), stream.fill_buf()).await??;
        let first = *peeked.first().ok_or(io::ErrorKind::UnexpectedEof)?;

        if first != TLS_HANDSHAKE {
            if !self.is_required {
                return Ok(Box::new(stream));
            }
            let reason = "this port requires TLS, but the client sent plaintext. Enable TLS in \
                          that client";
            if first == RESP_ARRAY {
                on_failure(statistics, client, reason);
            } else {
                warn(statistics, client, reason);
            }
            let advice = "Enable it in your client, as in `redis-cli --tls --cacert ca.crt`";
            reject(&mut stream, &format!("{TLS_REQUIRED}. {advice}\r\n")).await?;
            return Err(io::ErrorKind::InvalidData.into());
        }

        let acceptor = TlsAcceptor::from(self.certificates.config().server);
        let handshake = acceptor.accept(stream).into_fallible();
        let Ok(handshake) = timeout(HANDSHAKE_TIMEOUT, handshake).await else {
            let reason = "the TLS handshake timed out. If this persists, check the network, \
                          including its MTU";
            on_failure(statistics, client, reason);
            return Err(io::ErrorKind::TimedOut.into());
        };
        match handshake {
            Ok(stream) => Ok(Box::new(stream)),
            Err((error, mut stream)) => {
                let reason = format!(
                    "the TLS handshake failed ({error}). If this persists, check the client's TLS \
                     settings, this replica's certificate and its intermediates, and client.tls_ca"
                );
                on_failure(statistics, client, &reason);
                // The client receives the reason as a TLS alert.
                close(&mut stream, DISCARDED_BYTES_MAX).await;
                Err(error)
            }
        }
    }
}

fn on_failure(statistics: &Statistics, client: SocketAddr, reason: &str) {
    statistics.failed_handshakes.fetch_add(1, Ordering::Relaxed);
    statistics.on_failed_connection(reason);
    warn(statistics, client, reason);
}

fn warn(statistics: &Statistics, client: SocketAddr, reason: &str) {
    if statistics.tls_warning_is_due() {
        tracing::warn!(
            %client,
            "rejected a client connection: {reason} (logged at most once a minute)"
        );
    }
}

/// Sends an error and closes the connection.
pub(crate) async fn reject<S>(stream: &mut S, error: &str) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    stream.write_all(error.as_bytes()).await?;
    close(stream, DISCARDED_BYTES_MAX).await;
    Ok(())
}
