//! [`Visitor`], a connection as [`super::Entrance::run`] passes it to its port.

use super::loop_socket::Signal;
use super::{LoginFlag, PendingLogin, PendingLogins};
use parking_lot::Mutex;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, oneshot};

/// A byte stream, with or without TLS.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// A new connection.
#[non_exhaustive]
pub struct Visitor {
    /// A TCP socket or an RDMA stream. Only one task may use it at a time.
    pub stream: Box<dyn Duplex>,
    /// The client's address.
    pub peer: SocketAddr,
    /// The address that a TCP client has connected to.
    pub local: Option<SocketAddr>,
    /// Its standing on the port.
    pub place: Place,
}

impl fmt::Debug for Visitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Visitor").field("peer", &self.peer).finish_non_exhaustive()
    }
}

/// Controls one connection, from any thread. Clones refer to the same connection.
#[derive(Clone)]
pub struct Place(Arc<Shared>);

struct Shared {
    flag: LoginFlag,
    pending_logins: PendingLogins,
    pending_login: Mutex<Option<PendingLogin>>,
    closed: Arc<Notify>,
    signal: Option<Arc<Signal>>,
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Place").field("is_logged_in", &self.0.flag.is_set()).finish_non_exhaustive()
    }
}

impl Place {
    /// The place of a connection that has not logged in.
    pub(super) fn new(flag: LoginFlag, list: &PendingLogins, signal: Option<Arc<Signal>>) -> Self {
        let (pending_login, closed) = Default::default();
        let pending_logins = list.clone();
        let place = Self(Arc::new(Shared { flag, pending_logins, pending_login, closed, signal }));
        place.expect_login();
        place
    }

    /// Records whether the client is logged in, or needs no login. Until it is, its socket's
    /// buffers stay small, and it may be closed to make room for others.
    #[inline]
    pub fn set_login(&self, is_logged_in: bool) {
        if self.0.flag.is_set() != is_logged_in {
            self.0.flag.set(is_logged_in);
            if is_logged_in { self.leave_pending_logins() } else { self.expect_login() }
        }
    }

    fn expect_login(&self) {
        let closed = Arc::clone(&self.0.closed);
        let entry = self.0.pending_logins.enter(move || closed.notify_one());
        *self.0.pending_login.lock() = Some(entry);
    }

    pub(super) fn leave_pending_logins(&self) {
        *self.0.pending_login.lock() = None;
    }

    /// Closes the connection soon, by dropping the future that serves it.
    pub fn close(&self) {
        self.0.closed.notify_one();
    }

    pub(super) async fn closed(&self) {
        self.0.closed.notified().await;
    }

    /// Runs `work` in the connection's event loop, or right here if its port has none. Call this
    /// once, after the login, and move the stream into `work`. It must never block its thread.
    pub async fn serve(&self, work: impl Future<Output = ()> + Send + 'static) {
        let (done, is_done) = oneshot::channel::<()>();
        let work = Box::pin(async move {
            work.await;
            drop(done);
        });
        match &self.0.signal {
            Some(signal) => signal.serve(work),
            None => work.await,
        }
        let _ = is_done.await;
    }
}
