//! Detects whether a new connection uses TLS or plaintext, and performs the TLS handshake.
//!
//! One port serves both. The listener calls `accept` in the new connection's task, and `accept`
//! peeks at the first byte without consuming it. This also lets us send a readable error to a
//! plaintext client when the port requires TLS.

use crate::connection::close;
use crate::settings::{Settings, Tls};
use crate::statistics::Statistics;
use quorate::sockets::Connection;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

/// The first byte of a TLS connection. No Redis request starts with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of input that is discarded after an error.
const DISCARDED_BYTES_MAX: usize = 1 << 20;

/// The reply to a plaintext client on a port that requires TLS. The CLI matches on this text.
pub const TLS_REQUIRED: &str = "-ERR this port requires TLS";

/// A connection that can serve requests.
pub(crate) enum Accepted {
    Plaintext(Connection),
    Encrypted(Box<TlsStream<Connection>>),
}

/// Performs the TLS handshake if the client starts one.
///
/// # Errors
/// Fails if the client was rejected or has disconnected.
pub(crate) async fn accept(
    stream: Connection,
    settings: &Settings,
    statistics: &Statistics,
) -> io::Result<Accepted> {
    match &settings.tls {
        // Boxed, because otherwise every connection's future would be large enough to hold a
        // handshake.
        Some(tls) => Box::pin(tls.accept(stream, settings.idle_timeout, statistics)).await,
        None => Ok(Accepted::Plaintext(stream)),
    }
}

impl Tls {
    async fn accept(
        &self,
        mut stream: Connection,
        idle_timeout: Option<Duration>,
        statistics: &Statistics,
    ) -> io::Result<Accepted> {
        // A TLS client starts at once. A plaintext client may idle before its first request.
        let limit = if self.is_required { Some(HANDSHAKE_TIMEOUT) } else { idle_timeout };
        let mut first = [0];
        if timeout(limit.unwrap_or(Duration::MAX), stream.get_ref().peek(&mut first)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        if first != [TLS_HANDSHAKE] {
            if !self.is_required {
                return Ok(Accepted::Plaintext(stream));
            }
            let reason = "this port requires TLS, but the client sent plaintext. Enable TLS in \
                          that client";
            warn(statistics, &stream, reason);
            let advice = "Enable it in your client, as in `redis-cli --tls --cacert ca.crt`";
            reject(&mut stream, &format!("{TLS_REQUIRED}. {advice}\r\n")).await?;
            return Err(io::ErrorKind::InvalidData.into());
        }

        let handshake = self.certificates.acceptor().accept(stream).into_fallible();
        match timeout(HANDSHAKE_TIMEOUT, handshake).await? {
            Ok(stream) => Ok(Accepted::Encrypted(Box::new(stream))),
            Err((error, mut stream)) => {
                let reason = format!(
                    "the TLS handshake failed ({error}). If this persists, check the client's TLS \
                     settings and this replica's certificate"
                );
                warn(statistics, &stream, &reason);
                // The client receives the reason as a TLS alert.
                close(&mut stream, DISCARDED_BYTES_MAX).await;
                Err(error)
            }
        }
    }
}

fn warn(statistics: &Statistics, stream: &Connection, reason: &str) {
    if statistics.tls_warning_is_due() {
        let client =
            stream.get_ref().peer_addr().map_or_else(|_| "unknown".into(), |at| at.to_string());
        tracing::warn!(
            client,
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
