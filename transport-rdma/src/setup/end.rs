//! The verbs objects that make up one end of a connection, and the calls that connect them. All of
//! these calls can block.
//!
//! The connection manager does not authenticate anyone. Each end therefore has to prove that it is
//! the peer from the TCP connection, by repeating the nonce that it sent over TCP in the connection
//! manager's private data. The acceptor rejects all other requests, and listens only for the
//! duration of one attempt.

use crate::mailbox;
use crate::setup::adapter::Adapter;
use crate::setup::handshake::Attempt;
use crate::wakeup::WAKEUPS_MAX;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{
    Access, CompletionQueue, ConnectRequest, Connection, InitQueuePair, Listener, MemoryRegion,
    NewQueuePair, QueuePair, VerbsError,
};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Weak;
use std::time::{Duration, Instant};

/// Interval at which an acceptor checks whether its attempt was abandoned.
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
    pub(crate) address: IpAddr,
    pub(crate) port: u8,
    pub(crate) message_bytes: usize,
    pub(crate) is_iwarp: bool,
}

/// An attempt to connect two ends.
#[derive(Debug)]
pub(crate) struct Rendezvous {
    pub(crate) role: Role,
    pub(crate) attempt: Attempt,
    pub(crate) peer: SocketAddr,
    pub(crate) deadline: Instant,
    /// The attempt is abandoned when its owner drops this.
    pub(crate) owner: Weak<()>,
}

impl NewEnd {
    pub(crate) fn create(adapter: &Adapter) -> Result<Self, VerbsError> {
        let listener = adapter.listen()?;
        let memory = SharedMemory::new(mailbox::BYTES)
            .map_err(|source| VerbsError::Register { length: mailbox::BYTES, source })?;
        // On iWARP, the local target of a read also needs remote write permission.
        let mailbox = adapter.domain().register(&memory, Access::RemoteReadWrite)?;
        let (pair, queue) = adapter.queue_pair()?;
        Ok(Self { pair, queue, mailbox, listener })
    }

    pub(crate) fn connect(self, adapter: &Adapter, with: &Rendezvous) -> Result<End, VerbsError> {
        let Self { pair, queue, mailbox, mut listener } = self;
        let port = listener.device_port();
        let options = adapter.options().connect_options();
        let address = listener.local_addr().ip();
        let nonce = with.attempt.mine.to_le_bytes();

        let (pair, connection) = match with.role {
            Role::Dialer => {
                drop(listener);
                let route =
                    adapter.library().resolve(Some(address), with.peer, options, with.deadline)?;
                let pair = post_receives(route.init(pair)?, &mailbox)?;
                let connected = route.connect(pair, &nonce, with.deadline)?;
                if !with.is_nonce_of_peer(connected.1.private_data()) {
                    let source = io::Error::other(
                        "a process other than the expected peer accepted the connection. Check \
                         that the address is not used by another host",
                    );
                    return Err(VerbsError::Connect {
                        step: "connect to",
                        address: with.peer,
                        source,
                    });
                }
                connected
            }
            Role::Acceptor => {
                let request = with.await_request(&mut listener)?;
                let pair = post_receives(request.init(pair)?, &mailbox)?;
                request.accept(pair, &nonce, options)?
            }
        };

        let message_bytes = adapter.device().port(port)?.message_bytes as usize;
        let is_iwarp = adapter.device().is_iwarp();
        Ok(End { pair, connection, queue, mailbox, address, port, message_bytes, is_iwarp })
    }
}

impl Rendezvous {
    fn is_nonce_of_peer(&self, private_data: &[u8]) -> bool {
        private_data.starts_with(&self.attempt.yours.to_le_bytes())
    }

    fn await_request(&self, listener: &mut Listener) -> Result<ConnectRequest, VerbsError> {
        while Instant::now() < self.deadline && self.owner.strong_count() > 0 {
            match listener.next_request()? {
                Some(request) if self.is_nonce_of_peer(request.private_data()) => {
                    return Ok(request);
                }
                Some(request) => request.reject(),
                None => listener.wait(ABANDON_CHECK),
            }
        }
        let source = io::ErrorKind::TimedOut.into();
        Err(VerbsError::Connect { step: "accept a connection from", address: self.peer, source })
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

    /// Runs the dialers in order against an acceptor that has nonce 1 and expects nonce 2. Returns
    /// which of them connected.
    fn dial<const COUNT: usize>(dialers: [Attempt; COUNT]) -> [bool; COUNT] {
        let device = Some(Fabric::new(1).name().to_owned());
        let options = AdapterOptions { device, ..AdapterOptions::default() };
        let adapter = &Adapter::open(&Fabric::library(), &options).unwrap();
        let acceptor = NewEnd::create(adapter).unwrap();
        let owner = Arc::new(());
        let peer = acceptor.listener.local_addr();
        let deadline = Instant::now() + Duration::from_secs(60);
        let with = |role, attempt| Rendezvous {
            role,
            attempt,
            peer,
            deadline,
            owner: Arc::downgrade(&owner),
        };

        let accepting = with(Role::Acceptor, Attempt { mine: 1, yours: 2 });
        std::thread::scope(|scope| {
            let _accepted = scope.spawn(move || acceptor.connect(adapter, &accepting));
            dialers.map(|attempt| {
                let end = NewEnd::create(adapter).unwrap();
                end.connect(adapter, &with(Role::Dialer, attempt)).is_ok()
            })
        })
    }

    #[test]
    fn a_dialer_without_the_nonce_is_rejected_and_does_not_end_the_attempt() {
        let dialers = [Attempt { mine: 7, yours: 1 }, Attempt { mine: 2, yours: 1 }];
        assert_eq!(dial(dialers), [false, true]);
    }

    #[test]
    fn an_acceptor_without_the_nonce_is_refused() {
        assert_eq!(dial([Attempt { mine: 2, yours: 7 }]), [false]);
    }
}
