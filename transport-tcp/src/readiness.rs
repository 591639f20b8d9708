//! [`Readiness`]: how streams and connectors wake the transport.

use crate::tokens;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// Wakes the transport for one stream, one connection attempt, or the listener.
///
/// A socket uses [`Readiness::watch`], anything else [`Readiness::waker`]. A needless wake-up is
/// harmless.
#[derive(Clone, Copy, Debug)]
pub struct Readiness<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) wake_ups: &'a Arc<WakeUps>,
    pub(crate) token: Token,
}

impl Readiness<'_> {
    /// Makes `socket` non-blocking, and wakes the transport whenever it becomes readable or
    /// writable, until its last descriptor is closed. The replica's thread waits for the socket
    /// itself.
    ///
    /// A socket wakes one stream or the listener. [`crate::Connector::accept`] may watch a socket
    /// during a handshake of its own: [`crate::ByteStream::register`] takes the socket over. Any
    /// other repeated call has no effect.
    ///
    /// # Errors
    /// The error of the system call.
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
            // A new registration would report a writable socket again, and so repeat the call.
            Err(_) => Ok(()),
        }
    }

    /// A waker for any thread, which can be kept and used repeatedly. A wake-up costs at most one
    /// system call.
    #[must_use]
    pub fn waker(&self) -> Waker {
        Arc::new(TokenWaker { wake_ups: Arc::clone(self.wake_ups), token: self.token }).into()
    }

    /// Polls a future or a channel once, with [`Readiness::waker`] as its context.
    ///
    /// # Errors
    /// `WouldBlock` if it is pending.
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
    /// Without duplicates, so that the number of streams bounds it.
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
        // Fails only if the kernel's counter is full: then a wake-up is already pending.
        if let Err(error) = self.poller.wake() {
            tracing::debug!(%error, "wake-up failed");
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

        // The first token causes an event, after which the transport takes the later ones too.
        if is_first {
            quorate_transport::Wake::wake(&*self.wake_ups);
        }
    }
}
