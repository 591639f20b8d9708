//! The port of a replica for [`super::Client`]s.

use super::wire::{ClientMessage, ReplicaMessage, VERSION, take_client_message};
use crate::connections::{self, takes_reserved_descriptor};
use bytes::BytesMut;
use quorate_replica::{Failure, GroupOutcome, Handle};
use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

/// Maximum number of connections. Further ones are closed at once.
pub const CLIENTS_MAX: usize = 4096;
/// Maximum number of requests of one connection in flight. The replica stops reading its socket at
/// this limit.
pub const IN_FLIGHT_MAX: usize = 1024;

/// Timeout for writing replies.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the first message of a client.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// A listening port with its thread. Dropping it closes all connections.
#[derive(Debug)]
pub(crate) struct Listener {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Listener {
    /// Listens on `address` for clients of the replica of `handle`.
    ///
    /// # Errors
    /// When the address is in use, or a thread cannot be created.
    pub(crate) fn bind(address: SocketAddr, handle: Handle) -> io::Result<Self> {
        let listener = StdListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _inside = runtime.enter();
            TcpListener::from_std(listener)?
        };

        let (stop, stopped) = oneshot::channel();
        let thread =
            std::thread::Builder::new().name("quorate-clients".into()).spawn(move || {
                runtime.block_on(async {
                    tokio::select! {
                        () = accept(listener, handle) => {}
                        _ = stopped => {}
                    }
                });
            })?;
        Ok(Self { address, stop: Some(stop), thread: Some(thread) })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.stop.take();
        if let Some(thread) = self.thread.take() {
            // The panic hook has reported a panic of this thread.
            let _ = thread.join();
        }
    }
}

async fn accept(listener: TcpListener, handle: Handle) {
    let room = Arc::new(Semaphore::new(CLIENTS_MAX));
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                let Ok(place) = Arc::clone(&room).try_acquire_owned() else { continue };
                if takes_reserved_descriptor(&socket) {
                    continue;
                }
                connections::prepare(&socket);
                let handle = handle.clone();
                tokio::spawn(async move {
                    // A client may disconnect at any time.
                    let _ = serve(socket, handle).await;
                    drop(place);
                });
            }
            // Usually a lack of memory or of file descriptors, which is temporary.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn serve(socket: TcpStream, handle: Handle) -> io::Result<()> {
    let (mut reader, writer) = socket.into_split();
    let (answers, queue) = unbounded_channel();
    let writing = tokio::spawn(write(writer, queue));
    let room = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let mut incoming = BytesMut::new();
    let mut greeted = false;

    let ended = loop {
        let ask = match take_client_message(&mut incoming) {
            Ok(ask) => ask,
            Err(error) => break Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        };
        match ask {
            None => {
                let read = reader.read_buf(&mut incoming);
                let read = if greeted {
                    read.await
                } else {
                    timeout(HELLO_TIMEOUT, read).await.unwrap_or(Ok(0))
                };
                match read {
                    Ok(0) => break Ok(()),
                    Ok(_) => {}
                    Err(error) => break Err(error),
                }
            }
            Some(ClientMessage::Hello { .. }) => {
                greeted = true;
                let node = handle.status().node;
                let command_bytes_max = handle.command_bytes_max() as u32;
                let leader = handle.leader();
                let welcome =
                    ReplicaMessage::Welcome { version: VERSION, node, leader, command_bytes_max };
                let _ = answers.send((welcome, None));
            }
            Some(_) if !greeted => break Err(io::ErrorKind::InvalidData.into()),
            Some(ask) => {
                // The semaphore is never closed.
                let Ok(place) = Arc::clone(&room).acquire_owned().await else { break Ok(()) };
                submit(ask, &handle, &answers, place);
            }
        }
    };

    drop(answers);
    let _ = writing.await;
    ended
}

type Queued = (ReplicaMessage, Option<OwnedSemaphorePermit>);

fn submit(
    ask: ClientMessage,
    handle: &Handle,
    answers: &UnboundedSender<Queued>,
    place: OwnedSemaphorePermit,
) {
    let answers = answers.clone();
    let replica = handle.clone();
    let answer = move |id, outcome: Result<GroupOutcome, Failure>| {
        let outcome = ReplicaMessage::Outcome { id, leader: replica.leader(), outcome };
        // The connection may have closed.
        let _ = answers.send((outcome, Some(place)));
    };
    match ask {
        ClientMessage::Group { id, group } => {
            let pending = handle.propose_group(group);
            tokio::spawn(async move { answer(id, pending.await) });
        }
        ClientMessage::Query { id, consistency, count, items } => {
            let pending = handle.query_items(count, items, consistency);
            tokio::spawn(async move { answer(id, pending.await.map(GroupOutcome::Applied)) });
        }
        ClientMessage::Hello { .. } => {}
    }
}

/// Writes replies in batches. Ends with the last sender, or with a write error or timeout.
async fn write(mut writer: OwnedWriteHalf, mut queue: UnboundedReceiver<Queued>) {
    let mut waiting = Vec::new();
    let mut out = BytesMut::new();
    while queue.recv_many(&mut waiting, IN_FLIGHT_MAX).await > 0 {
        for (answer, _) in &waiting {
            answer.encode(&mut out);
        }
        let written = timeout(WRITE_TIMEOUT, writer.write_all_buf(&mut out)).await;
        if !matches!(written, Ok(Ok(()))) {
            return;
        }
        // Releases the permits: the queue holds at most `IN_FLIGHT_MAX` replies.
        waiting.clear();
    }
}
