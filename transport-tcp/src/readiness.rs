//! [`Readiness`], which streams and connectors use to wake the transport.

use crate::tokens;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// Wakes the transport when a stream, a connection attempt or the listener can make progress.
///
/// Use [`Readiness::watch`] for sockets and [`Readiness::waker`] for anything else. Spurious
/// wake-ups are harmless.
#[derive(Clone, Copy, Debug)]
pub struct Readiness<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) wake_ups: &'a Arc<WakeUps>,
    pub(crate) token: Token,
}

impl Readiness<'_> {
    /// Makes `socket` non-blocking, and wakes the transport whenever it becomes readable or
    /// writable.
    ///
    /// The replica's thread polls the socket directly, until its last file descriptor is closed.
    ///
    /// Each socket is tied to one stream or to the listener, and watching it again normally has no
    /// effect. The exception is that [`crate::Connector::accept`] may watch a socket during its own
    /// handshake, and [`crate::ByteStream::register`] then takes the socket over.
    ///
    /// # Errors
    /// Fails if the underlying system call fails.
    pub fn watch(&self, socket: &impl AsFd) -> io::Result<()> {
        let socket = socket.as_fd();
        let interest = Interest::READABLE | Interest::WRITABLE;
        let source = &mut SourceFd(&socket.as_raw_fd());
        match self.registry.register(source, self.token, interest) {
            Ok(()) => Ok(rustix::io::ioctl_fionbio(socket, true)?),
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            Err(_) if tokens::is_accepted(self.token) => {
                self.registry.reregister(source, self.token, interest)
            }
            // Registering again would report the socket as writable, which would trigger this call
            // in a loop.
            Err(_) => Ok(()),
        }
    }

    /// Returns a waker that you can keep and use repeatedly, from any thread. Each wake-up costs at
    /// most one system call.
    #[must_use]
    pub fn waker(&self) -> Waker {
        Arc::new(TokenWaker { wake_ups: Arc::clone(self.wake_ups), token: self.token }).into()
    }

    /// Polls a future or a channel once, with [`Readiness::waker`] as its context.
    ///
    /// # Errors
    /// Returns `WouldBlock` if `poll` returns `Pending`.
    pub fn poll<T>(&self, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> io::Result<T> {
        match poll(&mut Context::from_waker(&self.waker())) {
            Poll::Ready(value) => Ok(value),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// The wake-ups that the transport has not processed yet.
#[derive(Debug)]
pub(crate) struct WakeUps {
    poller: mio::Waker,
    /// Contains no duplicates, so its length is bounded by the number of streams.
    tokens: Mutex<Vec<Token>>,
}

impl WakeUps {
    pub(crate) const fn new(poller: mio::Waker) -> Self {
        Self { poller, tokens: Mutex::new(Vec::new()) }
    }

    /// Takes the tokens. The transport must call this after each event of the poller's waker.
    pub(crate) fn take(&self) -> Vec<Token> {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Token>> {
        self.tokens.lock()
    }
}

impl quorate_transport::Wake for WakeUps {
    fn wake(&self) {
        // This only fails if the kernel's counter is full, in which case a wake-up is already
        // pending.
        if let Err(error) = self.poller.wake() {
            tracing::debug!(%error, "cannot wake the transport");
        }
    }
}

struct TokenWaker {
    wake_ups: Arc<WakeUps>,
    token: Token,
}

impl Wake for TokenWaker {
    fn wake(self: Arc<Self>) {
        let mut tokens = self.wake_ups.lock();
        let is_first = tokens.is_empty();
        if !tokens.contains(&self.token) {
            tokens.push(self.token);
        }
        drop(tokens);

        // Only the first token needs an event, because the transport then takes all of them.
        if is_first {
            quorate_transport::Wake::wake(&*self.wake_ups);
        }
    }
}
