//! The first bytes of a connection: TLS or a plaintext request.
//!
//! One port serves both. The listener calls `accept` in the task of the new connection, which peeks
//! at the first byte without consuming it. So a plaintext client of a port that requires TLS gets
//! an error that it can read.

use crate::connection::close;
use crate::settings::{Settings, Tls};
use crate::statistics::Statistics;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

/// The first byte of a TLS connection. No request of the Redis protocol begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of input that is discarded after an error.
const DISCARDED_BYTES_MAX: usize = 1 << 20;

/// The reply to a plaintext client of a port that requires TLS.
pub const TLS_REQUIRED: &str = "-ERR this port requires TLS";

/// A connection that can serve requests.
pub(crate) enum Accepted {
    Plaintext(TcpStream),
    Encrypted(Box<TlsStream<TcpStream>>),
}

/// Makes the TLS handshake, if the client starts one.
///
/// # Errors
/// When the client is rejected or gone.
pub(crate) async fn accept(
    stream: TcpStream,
    settings: &Settings,
    statistics: &Statistics,
) -> io::Result<Accepted> {
    match &settings.tls {
        // Boxed, since every connection would otherwise keep the memory of a handshake.
        Some(tls) => Box::pin(tls.accept(stream, settings.idle_timeout, statistics)).await,
        None => Ok(Accepted::Plaintext(stream)),
    }
}

impl Tls {
    async fn accept(
        &self,
        mut stream: TcpStream,
        idle_timeout: Option<Duration>,
        statistics: &Statistics,
    ) -> io::Result<Accepted> {
        // A TLS client starts at once. A plaintext client may idle before its first request.
        let limit = if self.is_required { Some(HANDSHAKE_TIMEOUT) } else { idle_timeout };
        let mut first = [0];
        if timeout(limit.unwrap_or(Duration::MAX), stream.peek(&mut first)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        if first != [TLS_HANDSHAKE] {
            if !self.is_required {
                return Ok(Accepted::Plaintext(stream));
            }
            warn(statistics, &stream, "it does not use TLS");
            reject(&mut stream, &format!("{TLS_REQUIRED}\r\n")).await?;
            return Err(io::ErrorKind::InvalidData.into());
        }

        let handshake = self.certificates.acceptor().accept(stream).into_fallible();
        match timeout(HANDSHAKE_TIMEOUT, handshake).await? {
            Ok(stream) => Ok(Accepted::Encrypted(Box::new(stream))),
            Err((error, mut stream)) => {
                warn(statistics, &stream, &error.to_string());
                // The client receives the reason as a TLS alert.
                close(&mut stream, DISCARDED_BYTES_MAX).await;
                Err(error)
            }
        }
    }
}

fn warn(statistics: &Statistics, stream: &TcpStream, reason: &str) {
    if statistics.tls_warning_is_due() {
        let client = stream.peer_addr().map_or_else(|_| "unknown".into(), |at| at.to_string());
        tracing::warn!(client, "rejected a client: {reason}; more warnings follow after a minute");
    }
}

/// Sends an error and closes.
pub(crate) async fn reject<S>(stream: &mut S, error: &str) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    stream.write_all(error.as_bytes()).await?;
    close(stream, DISCARDED_BYTES_MAX).await;
    Ok(())
}
