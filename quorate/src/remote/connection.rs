//! Serves one client's connection after its handshake, as a single task.

use super::calls::{Calls, FRAME_OVERHEAD_BYTES};
use super::handshake::Greeting;
use super::moving::Mover;
use super::traffic::Traffic;
use super::wire::{ClientMessage, ReplicaMessage, StreamOffer, take_client_message};
use bytes::BytesMut;
use parking_lot::Mutex;
use quorate_replica::{Handle, Notification, PortRequests, Subscription};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};

/// Limit on the total size of the large requests that a port is receiving. Further ones wait in
/// their sockets.
const PORT_REQUEST_BYTES_MAX: usize = 64 << 20;
/// The read buffer size. Requests up to this size don't count towards the limit above.
const READ_BYTES: usize = 16 << 10;

/// Timeout for a socket that takes no bytes, and for receiving a large request.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between heartbeats, well below the default `ClientOptions::response_timeout`.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Twice the interval at which a replica publishes its status.
const STATUS_DELAY: Duration = Duration::from_millis(100);

/// What the connections of one port share.
pub(super) struct PortShare {
    streams: Option<StreamOffer>,
    /// A permit for each byte of [`PORT_REQUEST_BYTES_MAX`].
    request_bytes: Semaphore,
    pub(super) traffic: Arc<Traffic>,
}

impl PortShare {
    pub(super) fn new(streams: Option<StreamOffer>) -> Self {
        let request_bytes = Semaphore::new(PORT_REQUEST_BYTES_MAX);
        Self { streams, request_bytes, traffic: Arc::default() }
    }
}

/// The parts of the task share this. The lock is never contended, and only makes the task `Send`.
struct Connection<'a> {
    port: &'a PortShare,
    mover: Option<&'a Mover>,
    handle: Handle,
    /// The version of the protocol that both ends speak.
    version: u8,
    calls: Mutex<Calls>,
    on_room: Notify,
    on_query: Notify,
}

/// Serves requests for `handle`'s replica until the connection closes.
pub(super) async fn serve(
    greeting: Greeting<'_>,
    handle: Handle,
    port: &PortShare,
    mover: Option<&Mover>,
) -> io::Result<()> {
    let Greeting { channel, incoming, version, principal, .. } = greeting;
    let (reader, mut writer) = tokio::io::split(channel.into_stream());
    let notifications = handle.subscribe();
    let calls = Mutex::new(Calls::on_port(&handle, principal, Arc::clone(&port.traffic)));
    let (on_room, on_query) = Default::default();
    let connection = Connection { port, mover, handle, version, calls, on_room, on_query };
    let configuration = connection.welcome();

    // The writer is polled last, and so sends whatever the others have just added.
    let end = tokio::select! {
        biased;
        end = connection.read(reader, incoming) => end,
        () = connection.announce_changes(notifications, configuration) => Ok(()),
        () = connection.show_progress() => Ok(()),
        end = connection.write(&mut writer, |_| false) => end,
    };

    // A client that has stopped sending still gets the replies to its commands. If it has gone, the
    // commands still run.
    connection.calls.lock().cancel_reads();
    if end.is_err() || connection.write(&mut writer, Calls::is_empty).await.is_err() {
        drop(writer);
        connection.write(&mut tokio::io::sink(), Calls::is_empty).await?;
    }
    end
}

impl Connection<'_> {
    /// Sends a welcome, and returns the ID of the configuration in it.
    fn welcome(&self) -> u64 {
        let mut welcome = ReplicaMessage::welcome(&self.handle, self.port.streams.clone());
        if let ReplicaMessage::Welcome { version, .. } = &mut welcome {
            *version = self.version;
        }
        self.calls.lock().send(&welcome);
        if let ReplicaMessage::Welcome { cluster, .. } = welcome {
            cluster.configuration
        } else {
            0
        }
    }

    /// Keeps the client from timing out, unless it is about to receive something anyway.
    fn send_heartbeat(&self) {
        if self.calls.lock().output().is_empty() {
            self.welcome();
        }
    }

    /// Notifies the client whenever the members or the command size limit change. Never returns.
    async fn announce_changes(&self, mut notifications: Subscription, mut announced: u64) {
        // We read the members from the status, which is updated slightly after a `Configured`
        // notification. Waiting for that must not hold up the other notifications.
        let mut due: Option<Instant> = None;
        loop {
            let delay = async move { sleep_until(due.expect("the branch is enabled")).await };
            tokio::select! {
                () = delay, if due.is_some() => due = None,
                notification = notifications.recv() => match notification {
                    Some(Notification::Configured { id, .. }) if id > announced => {
                        due = Some(Instant::now() + STATUS_DELAY);
                        continue;
                    }
                    Some(
                        Notification::ClientAddresses
                        | Notification::CommandBytesMax(_)
                        | Notification::Missed(_),
                    ) => {}
                    Some(_) => continue,
                    None => break,
                },
            }
            announced = self.welcome();
        }
        std::future::pending().await
    }

    /// Sends heartbeats while the state machine runs a long query. Otherwise the client would time
    /// out and retry the query on the next replica, which would stall that replica's commands too.
    /// Never returns.
    async fn show_progress(&self) {
        loop {
            self.on_query.notified().await;
            while self.calls.lock().has_queries() {
                sleep(PROGRESS_INTERVAL).await;
                if self.handle.is_querying() && self.calls.lock().has_queries() {
                    self.send_heartbeat();
                }
            }
        }
    }

    /// Reads and submits requests until the client closes its end.
    async fn read(
        &self,
        mut reader: impl AsyncRead + Unpin,
        mut incoming: BytesMut,
    ) -> io::Result<()> {
        loop {
            // Wait before reading. A large request that was read first would wait for its turn
            // without counting towards any limit.
            while !self.calls.lock().has_room() {
                self.on_room.notified().await;
            }
            let Some(request) = self.next_request(&mut reader, &mut incoming).await? else {
                return Ok(());
            };
            if matches!(request, ClientMessage::Queries { .. }) {
                self.on_query.notify_one();
            }
            if matches!(request, ClientMessage::Queries { .. } | ClientMessage::Group { .. }) {
                self.mover.into_iter().for_each(Mover::on_request);
            }
            self.calls.lock().submit(request)?;
        }
    }

    /// Reads the next request, or returns `None` at the end of the stream.
    async fn next_request(
        &self,
        reader: &mut (impl AsyncRead + Unpin),
        incoming: &mut BytesMut,
    ) -> io::Result<Option<ClientMessage>> {
        // Accept frames up to the absolute limit, because the cluster's limit may have been lowered
        // while this request was in flight. The client then gets a clean rejection, whereas closing
        // the connection would leave the outcome unknown.
        let bytes_max = quorate_replica::COMMAND_BYTES_LIMIT + FRAME_OVERHEAD_BYTES;
        loop {
            if let Some(request) = take_client_message(incoming, bytes_max)? {
                return Ok(Some(request));
            }
            let length = incoming.first_chunk().map_or(0, |length| u32::from_le_bytes(*length));
            if length as usize > READ_BYTES {
                let _share = self.port.request_bytes.acquire_many(length).await;
                let mut frame = BytesMut::with_capacity(4 + length as usize);
                frame.extend_from_slice(incoming);
                incoming.clear();
                let rest = self.read_long(reader, &mut frame, 4 + length as usize);
                timeout(TRANSFER_TIMEOUT, rest).await??;
                return Ok(take_client_message(&mut frame, bytes_max)?);
            }

            incoming.reserve(READ_BYTES / 2);
            if reader.read_buf(incoming).await? == 0 {
                return Ok(None);
            }
        }
    }

    /// Fills `frame` to `length`, and sends heartbeats as long as data keeps arriving. The client
    /// only knows that its socket accepted the bytes, so without heartbeats it would time out and
    /// resend everything to the next replica.
    async fn read_long(
        &self,
        reader: &mut (impl AsyncRead + Unpin),
        frame: &mut BytesMut,
        length: usize,
    ) -> io::Result<()> {
        let mut rest = reader.take((length - frame.len()) as u64);
        let mut shown_at = Instant::now();
        while frame.len() < length {
            if rest.read_buf(frame).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if shown_at.elapsed() >= PROGRESS_INTERVAL {
                self.send_heartbeat();
                shown_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Writes outcomes and events until all are sent and `is_done`, or a write fails or times out.
    async fn write(
        &self,
        writer: &mut (impl AsyncWrite + Unpin),
        is_done: impl Fn(&Calls) -> bool,
    ) -> io::Result<()> {
        // This is only set while the socket takes nothing.
        let mut stall = pin!(None::<Sleep>);
        poll_fn(|context| {
            let mut calls = self.calls.lock();
            let had_room = calls.has_room();
            let sent = send(&mut calls, Pin::new(writer), context, || stall.set(None));
            if !had_room && calls.has_room() {
                self.on_room.notify_one();
            }
            if sent?.is_ready() {
                stall.set(None);
                return if is_done(&calls) { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
            if stall.is_none() {
                stall.set(Some(sleep(TRANSFER_TIMEOUT)));
            }
            ready!(stall.as_mut().as_pin_mut().expect("it was just set").poll(context));
            Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
        })
        .await
    }
}

/// Sends all that `calls` has for now.
fn send(
    calls: &mut Calls,
    mut writer: Pin<&mut impl AsyncWrite>,
    context: &mut Context<'_>,
    mut on_progress: impl FnMut(),
) -> Poll<io::Result<()>> {
    loop {
        calls.poll(context);
        if calls.output().is_empty() {
            return writer.poll_flush(context);
        }
        match ready!(writer.as_mut().poll_write(context, calls.output()))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            count => calls.consume(count),
        }
        on_progress();
    }
}
