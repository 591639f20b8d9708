//! The verbs objects that make up one end of a connection, and the calls that connect them. All of
//! these calls can block.
//!
//! The connection manager does not authenticate anyone. Each end therefore has to prove that it is
//! the peer from the TCP connection, by repeating the nonce that it sent over TCP in the connection
//! manager's private data. The acceptor rejects all other requests, and listens only for the
//! duration of one attempt.

use crate::mailbox;
use crate::setup::adapter::{Adapter, HOST_TIMEOUT};
use crate::setup::error::SetupError;
use crate::setup::probe::Shapes;
use crate::wakeup::WAKEUPS_MAX;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{
    Access, CompletionQueue, Connection, Dialing, InitQueuePair, Listener, MemoryRegion,
    NewQueuePair, QueuePair, VerbsError,
};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{OnceLock, Weak};
use std::time::{Duration, Instant};

/// Interval at which a waiting end checks whether its attempt was abandoned.
const ABANDON_CHECK: Duration = Duration::from_millis(10);

/// Which role an end plays during setup. The replica with the higher ID dials.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Dialer,
    Acceptor,
}

/// An end that is not connected yet.
#[derive(Debug)]
pub(crate) struct NewEnd {
    pair: NewQueuePair,
    queue: CompletionQueue,
    pub(crate) mailbox: MemoryRegion,
    second_source: MemoryRegion,
    /// The dialer only uses this to find its own address.
    pub(crate) listener: Listener,
}

/// A connected end.
#[derive(Debug)]
pub(crate) struct End {
    pub(crate) pair: QueuePair,
    pub(crate) connection: Connection,
    pub(crate) queue: CompletionQueue,
    pub(crate) mailbox: MemoryRegion,
    /// Lets the probe gather from two registrations.
    pub(crate) second_source: MemoryRegion,
    pub(crate) address: IpAddr,
    pub(crate) port: u8,
    pub(crate) message_bytes: usize,
    pub(crate) is_iwarp: bool,
}

/// An end that waits for the connection manager's packet from the peer.
#[derive(Debug)]
pub(crate) struct WaitingEnd {
    awaited: Awaited,
    queue: CompletionQueue,
    mailbox: MemoryRegion,
    second_source: MemoryRegion,
    address: IpAddr,
    port: u8,
}

#[derive(Debug)]
enum Awaited {
    Request(Listener, NewQueuePair),
    Reply(Dialing),
}

/// An attempt to connect two ends.
#[derive(Clone, Debug)]
pub(crate) struct Rendezvous {
    pub(crate) nonce: u64,
    pub(crate) peer_nonce: u64,
    pub(crate) peer: SocketAddr,
    /// When the peer reported that it has sent its request or reply. The network's timeout starts
    /// only then, so that a slow peer is not mistaken for a broken network. The attempt is
    /// abandoned when its owner drops this.
    pub(crate) peer_sent_at: Weak<OnceLock<Instant>>,
}

impl NewEnd {
    pub(crate) fn create(
        adapter: &Adapter,
        address: IpAddr,
        shapes: Shapes,
    ) -> Result<Self, VerbsError> {
        let listener = adapter.library().listen((address, 0).into())?;
        let register = |length, access| {
            let memory = SharedMemory::new(length)
                .map_err(|source| VerbsError::Register { length, source })?;
            adapter.domain().register(&memory, access)
        };
        // On iWARP, the local target of a read also needs remote write permission.
        let mailbox = register(mailbox::BYTES, Access::RemoteReadWrite)?;
        let second_source = register(mailbox::PROBE_BYTES, Access::Source)?;
        let (pair, queue) = adapter.queue_pair_for(shapes)?;
        Ok(Self { pair, queue, mailbox, second_source, listener })
    }

    /// Starts to wait for the peer's request. Unlike the other calls, this one doesn't block.
    pub(crate) fn listen(self) -> WaitingEnd {
        let Self { pair, queue, mailbox, second_source, listener } = self;
        let (address, port) = (listener.local_addr().ip(), listener.device_port());
        WaitingEnd {
            awaited: Awaited::Request(listener, pair),
            queue,
            mailbox,
            second_source,
            address,
            port,
        }
    }

    /// Finds a route to the peer, and sends the connection request.
    pub(crate) fn dial(
        self,
        adapter: &Adapter,
        with: &Rendezvous,
    ) -> Result<WaitingEnd, SetupError> {
        let Self { pair, queue, mailbox, second_source, listener } = self;
        let (address, port) = (listener.local_addr().ip(), listener.device_port());
        drop(listener);

        let options = adapter.options();
        let started = Instant::now();
        let deadline = started + options.network_timeout();
        let route = adapter.library().resolve(
            Some(address),
            with.peer,
            options.connect_options(),
            deadline,
        )?;
        tracing::debug!(
            from = %address,
            to = %with.peer,
            took = ?started.elapsed(),
            "resolved the peer's RDMA address"
        );

        let pair = post_receives(route.init(pair)?, &mailbox)?;
        let dialing = route.request(pair, &with.nonce.to_le_bytes())?;
        Ok(WaitingEnd {
            awaited: Awaited::Reply(dialing),
            queue,
            mailbox,
            second_source,
            address,
            port,
        })
    }
}

impl WaitingEnd {
    /// Waits for the peer's packet, and connects the queue pair. An acceptor also sends its reply.
    pub(crate) fn connect(self, adapter: &Adapter, with: &Rendezvous) -> Result<End, SetupError> {
        let Self { queue, mailbox, second_source, awaited, address, port } = self;
        let timeout = adapter.options().network_timeout();
        let (pair, connection) = match awaited {
            Awaited::Request(mut listener, pair) => {
                let request = with.await_packet(timeout, || {
                    listener.wait(ABANDON_CHECK);
                    while let Some(request) = listener.next_request()? {
                        if with.is_nonce_of_peer(request.private_data()) {
                            return Ok(Some(request));
                        }
                        request.reject();
                    }
                    Ok(None)
                })?;
                let pair = post_receives(request.init(pair)?, &mailbox)?;
                let options = adapter.options().connect_options();
                request.accept(pair, &with.nonce.to_le_bytes(), options)?
            }
            Awaited::Reply(dialing) => {
                with.await_packet(timeout, || Ok(dialing.wait(ABANDON_CHECK).then_some(())))?;
                let (pair, connection) = dialing.complete(Instant::now() + HOST_TIMEOUT)?;
                if !with.is_nonce_of_peer(connection.private_data()) {
                    let source = io::Error::other(
                        "a process other than the expected peer accepted the connection. Check \
                         that the address is not used by another host",
                    );
                    let address = with.peer;
                    return Err(VerbsError::Connect { step: "connect to", address, source }.into());
                }
                (pair, connection)
            }
        };

        let message_bytes = adapter.device().port(port)?.message_bytes as usize;
        let is_iwarp = adapter.device().is_iwarp();
        Ok(End {
            pair,
            connection,
            queue,
            mailbox,
            second_source,
            address,
            port,
            message_bytes,
            is_iwarp,
        })
    }
}

impl Rendezvous {
    fn is_nonce_of_peer(&self, private_data: &[u8]) -> bool {
        private_data.starts_with(&self.peer_nonce.to_le_bytes())
    }

    /// Calls `receive` until it has the peer's packet, or the packet is overdue by `timeout`.
    fn await_packet<T>(
        &self,
        timeout: Duration,
        mut receive: impl FnMut() -> Result<Option<T>, VerbsError>,
    ) -> Result<T, SetupError> {
        while let Some(sent_at) = self.peer_sent_at.upgrade() {
            // Read the clock first, so that a pause of this thread cannot cause a timeout.
            let is_overdue = sent_at.get().is_some_and(|at| at.elapsed() >= timeout);
            if let Some(packet) = receive()? {
                return Ok(packet);
            }
            if is_overdue {
                break;
            }
        }
        Err(SetupError::Lost { peer: self.peer.ip(), timeout })
    }
}

fn post_receives(
    mut pair: InitQueuePair,
    mailbox: &MemoryRegion,
) -> Result<InitQueuePair, VerbsError> {
    for id in 0..WAKEUPS_MAX {
        pair.post_receive_into(u64::from(id), mailbox.sink(mailbox::WAKEUP, 8))
            .map_err(|source| VerbsError::Create { what: "receive request", source })?;
    }
    Ok(pair)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AdapterOptions;
    use quorate_nics::fake::Fabric;
    use std::sync::Arc;

    /// Runs the dialers in order against an acceptor that has nonce 1 and expects nonce 2. Each
    /// dialer is given as its own nonce and the one that it expects. Returns which of them
    /// connected.
    fn dial<const COUNT: usize>(dialers: [(u64, u64); COUNT]) -> [bool; COUNT] {
        let fabric = Fabric::new(1);
        let device = Some(fabric.name().to_owned());
        let options = AdapterOptions { device, ..AdapterOptions::default() };
        let adapter = &Adapter::open(&Fabric::library(), &options).unwrap();
        let create = || NewEnd::create(adapter, fabric.address(), Shapes::ALL).unwrap();
        let acceptor = create();
        let owner = Arc::new(OnceLock::new());
        let peer = acceptor.listener.local_addr();
        let with = |(nonce, peer_nonce)| Rendezvous {
            nonce,
            peer_nonce,
            peer,
            peer_sent_at: Arc::downgrade(&owner),
        };

        let accepting = with((1, 2));
        std::thread::scope(|scope| {
            let _accepted = scope.spawn(move || acceptor.listen().connect(adapter, &accepting));
            dialers.map(with).map(|with| {
                let end = create().dial(adapter, &with).unwrap();
                end.connect(adapter, &with).is_ok()
            })
        })
    }

    #[test]
    fn a_dialer_without_the_nonce_is_rejected_and_does_not_end_the_attempt() {
        assert_eq!(dial([(7, 1), (2, 1)]), [false, true]);
    }

    #[test]
    fn overdue_packet_counts_as_lost() {
        let sent_at = Arc::new(OnceLock::new());
        let peer = "10.0.0.2:7".parse().unwrap();
        let with =
            Rendezvous { nonce: 1, peer_nonce: 2, peer, peer_sent_at: Arc::downgrade(&sent_at) };

        // However long the peer takes to send it, there is no timeout before then.
        let mut polls = 0;
        let result = with.await_packet(Duration::ZERO, || {
            polls += 1;
            if polls == 3 {
                sent_at.set(Instant::now()).unwrap();
            }
            Ok(None::<()>)
        });
        assert!(matches!(result, Err(SetupError::Lost { .. })), "{result:?}");
        assert_eq!(polls, 4);
    }

    #[test]
    fn an_acceptor_without_the_nonce_is_refused() {
        assert_eq!(dial([(2, 7)]), [false]);
    }
}
