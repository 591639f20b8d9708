//! Both ends of an admin connection, which carries one request.
//!
//! It opens with the client port's handshake (`remote/handshake.rs`), using the admin secret. Then:
//!
//! ```text
//! frame    = length u32 (little endian, of what follows), kind u8, body
//! operator:  request  body = JSON: {"timeout_ms": …, "request": …, "relayed_in": cluster or null}
//!            bytes    body = bytes   A restore's backup, which ends with an empty frame.
//! replica:   outcome  body = JSON: {"Ok": reply} or {"Err": error}
//!            size     body = u64     These two only answer a backup request. The first
//!            bytes    body = bytes   frame is a size, and the last an outcome.
//! ```
//!
//! No kind is also a kind of the client protocol, so neither port can misread the other's frames.

use super::backup::PartSender;
use super::host::{Step, Upload};
use super::json::{decode_outcome, encode_outcome};
use super::{Backup, BackupPart, Error, Reply, Request, execute};
use crate::remote::protocol::ReplicaMessage;
use crate::remote::{Greeting, Guard};
use crate::sockets::Duplex;
use crate::{ClientOptions, Handle, Secret};
use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

const REQUEST: u8 = 64;
const OUTCOME: u8 = 65;
const SIZE: u8 = 66;
const BYTES: u8 = 67;

/// The largest request holds the addresses of a shard's members.
const REQUEST_BYTES_MAX: u32 = 16 << 10;
/// A backup is read in parts of about 1 MiB, and a list of sessions has at most about 3 MiB.
const REPLY_BYTES_MAX: u32 = 4 << 20;
/// How long the other end has to take a frame.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a host has to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of the parts in which a backup is sent to a host.
const UPLOAD_BYTES: u64 = 1 << 20;

/// A request as it travels.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) timeout_ms: u64,
    pub(super) request: Request,
    /// If a replica has passed the request on, the ID of its cluster.
    pub(super) relayed_in: Option<u64>,
}

impl Envelope {
    pub(super) fn new(request: Request, timeout: Duration) -> Self {
        let timeout_ms = timeout.as_millis().try_into().unwrap_or(u64::MAX);
        Self { timeout_ms, request, relayed_in: None }
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }
}

/// Sends `request` over `stream`, which is a new connection to a replica's admin port. The replica
/// works on it for up to `timeout`, as in [`execute`].
///
/// This must run in a tokio runtime. It waits for as long as the connection is open, so wrap it in
/// a longer timeout in case the replica hangs.
///
/// # Errors
/// The outer error means that there was no reply, so the request may or may not have been carried
/// out. If its kind is [`io::ErrorKind::PermissionDenied`], the two ends don't have the same
/// secret, and the request was not sent.
pub async fn call(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    secret: &Secret,
    request: &Request,
    timeout: Duration,
) -> io::Result<Result<Reply, Error>> {
    send(Box::new(stream), secret, &Envelope::new(request.clone(), timeout), None).await
}

/// Connects to `address`, and sends a request with the file that belongs to it, if any.
pub(super) async fn dial(
    address: &str,
    secret: &Secret,
    envelope: &Envelope,
    upload: Option<&Path>,
) -> io::Result<Result<Reply, Error>> {
    let mut refusal = io::ErrorKind::PermissionDenied.into();
    // During a rotation, the other end may have only one of our secrets.
    for secret in secret.alternatives() {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
        stream.set_nodelay(true)?;
        match send(Box::new(stream), &secret, envelope, upload).await {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => refusal = error,
            outcome => return outcome,
        }
    }
    Err(refusal)
}

async fn send_upload(stream: &mut Box<dyn Duplex>, path: &Path) -> io::Result<()> {
    use std::io::Read;
    let file = File::open(path)?;
    loop {
        let (mut rest, mut part) = (file.try_clone()?.take(UPLOAD_BYTES), Vec::new());
        let read = tokio::task::spawn_blocking(move || rest.read_to_end(&mut part).map(|_| part));
        let part = read.await??;
        write_frame(stream, BYTES, &part).await?;
        if part.is_empty() {
            return Ok(());
        }
    }
}

/// Reads to the end even if nobody wants the parts, because only then does the sender read the
/// outcome.
async fn receive_upload(
    stream: &mut Box<dyn Duplex>,
    parts: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    loop {
        match timeout(WRITE_TIMEOUT, read_frame(stream, REPLY_BYTES_MAX)).await?? {
            (BYTES, part) if part.is_empty() => return Ok(()),
            (BYTES, part) => drop(parts.send(part).await),
            _ => return Err(malformed()),
        }
    }
}

async fn send(
    stream: Box<dyn Duplex>,
    secret: &Secret,
    envelope: &Envelope,
    upload: Option<&Path>,
) -> io::Result<Result<Reply, Error>> {
    let mut stream = log_in(stream, secret).await?;
    write_frame(&mut stream, REQUEST, &serde_json::to_vec(envelope)?).await?;
    if let Some(path) = upload {
        send_upload(&mut stream, path).await?;
    }

    match read_frame(&mut stream, REPLY_BYTES_MAX).await? {
        (OUTCOME, body) => decode_outcome(&body),
        (SIZE, _) => {
            let (parts, backup) = Backup::channel();
            tokio::spawn(async move {
                let received = tokio::select! {
                    received = receive_backup(stream, &parts) => received,
                    () = parts.closed() => return,
                };
                let broken = |error: io::Error| Err(Error::TryAgain(error.to_string()));
                if let Err(error) = received.unwrap_or_else(broken) {
                    let _ = parts.send(Err(error)).await;
                }
            });
            Ok(Ok(Reply::Backup(backup)))
        }
        _ => Err(malformed()),
    }
}

/// Runs the operator's side of the handshake. Its own errors are worded for the client port.
async fn log_in(stream: Box<dyn Duplex>, secret: &Secret) -> io::Result<Box<dyn Duplex>> {
    let mut options = ClientOptions::new(std::iter::empty::<String>());
    options.secret = Some(secret.clone());
    match Greeting::open(stream, "", &options).await {
        Ok((greeting, ReplicaMessage::Welcome { .. })) => Ok(greeting.channel.into_stream()),
        Ok((_, ReplicaMessage::Outcome { outcome: Err(failure), .. })) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, failure))
        }
        Ok(_) => Err(malformed()),
        Err(error) => Err(match error.kind() {
            io::ErrorKind::PermissionDenied => io::Error::new(error.kind(), OTHER_SECRET),
            io::ErrorKind::UnexpectedEof => closed(),
            io::ErrorKind::InvalidData => malformed(),
            _ => error,
        }),
    }
}

const OTHER_SECRET: &str = "the admin secret was refused: check that it is the replica's admin \
                            secret, and that this is the replica's admin port";

fn malformed() -> io::Error {
    let text = "unexpected data: check that this is a replica's admin port";
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn closed() -> io::Error {
    let text = "the connection was closed without a complete reply: check that this is a \
                replica's admin port, and look at that replica's log";
    io::Error::new(io::ErrorKind::UnexpectedEof, text)
}

async fn receive_backup(
    mut stream: Box<dyn Duplex>,
    parts: &PartSender,
) -> io::Result<Result<(), Error>> {
    loop {
        let part = match read_frame(&mut stream, REPLY_BYTES_MAX).await? {
            (SIZE, body) => {
                BackupPart::Size(u64::from_le_bytes(*body.first_chunk().ok_or_else(malformed)?))
            }
            (BYTES, body) => BackupPart::Bytes(body),
            (OUTCOME, body) => {
                return Ok(decode_outcome(&body)?.map(drop));
            }
            _ => return Err(malformed()),
        };
        parts.send(Ok(part)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
    }
}

/// Answers one [`call`] on a connection that you have accepted yourself, such as a Unix socket.
/// Unlike [`Builder::admin`](crate::Builder::admin), this does not check the strength of `secret`,
/// limit how long a connection may stay silent, or pass requests to the leader.
///
/// # Errors
/// If the other end does not know `secret`, breaks the protocol or disconnects.
pub async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    secret: &Secret,
    replica: &Handle,
) -> io::Result<()> {
    let call = Call::accept(Box::new(stream), secret).await?;
    call.answer(|envelope, _| execute(replica, envelope.request.clone(), envelope.timeout())).await
}

/// A request from an operator who has proved to know the secret.
pub(super) struct Call {
    stream: Box<dyn Duplex>,
    /// The request, or why it is not carried out.
    pub(super) request: Result<Envelope, Error>,
}

impl Call {
    pub(super) async fn accept(stream: Box<dyn Duplex>, secret: &Secret) -> io::Result<Self> {
        let mut guard = Guard::default();
        guard.secret.replace(secret.clone());
        let greeting = Greeting::accept(stream, &guard).await.map_err(|error| {
            let is_refused = error.kind() == io::ErrorKind::PermissionDenied;
            if is_refused { io::Error::new(error.kind(), OTHER_SECRET) } else { error }
        })?;
        let (mut stream, incoming) = (greeting.channel.into_stream(), greeting.incoming);
        let mut welcome = BytesMut::new();
        ReplicaMessage::admin_welcome().encode(&mut welcome);
        write(&mut stream, &welcome).await?;

        let mut input = (&incoming[..]).chain(&mut stream);
        let (REQUEST, body) = read_frame(&mut input, REQUEST_BYTES_MAX).await? else {
            return Err(malformed());
        };
        let request = serde_json::from_slice(&body).map_err(|error| {
            Error::Rejected(format!(
                "this replica does not understand the request ({error}): use the `quorate` command \
                 of the release that the replica was built with"
            ))
        });
        Ok(Self { stream, request })
    }

    /// Has `perform` carry out the request, and sends the outcome.
    pub(super) async fn answer<F>(
        self,
        perform: impl FnOnce(Envelope, Upload) -> F,
    ) -> io::Result<()>
    where
        F: Future<Output = Result<Reply, Error>>,
    {
        let Self { mut stream, request } = self;
        let (parts, upload) = Upload::channel();
        let outcome = match request {
            Ok(envelope) if matches!(envelope.request, Request::Host(Step::Restore { .. })) => {
                let receive = receive_upload(&mut stream, parts);
                let (outcome, received) = tokio::join!(perform(envelope, upload), receive);
                received.map(|()| outcome)?
            }
            Ok(envelope) => tokio::select! {
                outcome = perform(envelope, upload) => outcome,
                // The operator has gone, so a membership change must not continue unattended.
                _ = stream.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
            },
            Err(error) => Err(error),
        };
        let outcome = match outcome {
            Ok(Reply::Backup(backup)) => send_backup(&mut stream, backup).await?,
            outcome => outcome,
        };
        write_frame(&mut stream, OUTCOME, &encode_outcome(&outcome)?).await
    }
}

async fn send_backup(
    stream: &mut Box<dyn Duplex>,
    mut backup: Backup,
) -> io::Result<Result<Reply, Error>> {
    let mut part = BackupPart::Size(0);
    loop {
        match &part {
            BackupPart::Size(size) => write_frame(stream, SIZE, &size.to_le_bytes()).await?,
            BackupPart::Bytes(bytes) => write_frame(stream, BYTES, bytes).await?,
        }
        part = match backup.next().await {
            Ok(Some(part)) => part,
            end => return Ok(end.map(|_| Reply::Done)),
        };
    }
}

async fn write_frame(stream: &mut Box<dyn Duplex>, kind: u8, body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(body.len() + 1).map_err(io::Error::other)?;
    write(stream, &[&length.to_le_bytes()[..], &[kind], body].concat()).await
}

async fn write(stream: &mut Box<dyn Duplex>, bytes: &[u8]) -> io::Result<()> {
    let written = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    timeout(WRITE_TIMEOUT, written).await?
}

async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: u32,
) -> io::Result<(u8, Bytes)> {
    let frame = async {
        let length = stream.read_u32_le().await?;
        if !(1..=bytes_max).contains(&length) {
            return Err(malformed());
        }
        let mut frame = vec![0; length as usize];
        stream.read_exact(&mut frame).await?;
        Ok((frame[0], Bytes::from(frame).slice(1..)))
    };
    frame.await.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => closed(),
        _ => error,
    })
}
