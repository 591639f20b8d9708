//! [`Shutdown`] tells a connection that the server is stopping.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::sync::watch;

/// Stays registered between waits, because each registration takes a lock that all connections
/// share.
pub(super) struct Shutdown {
    receiver: watch::Receiver<bool>,
    /// `None` once it has resolved.
    wait: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// The waker that `wait` has.
    waker: Waker,
}

impl std::fmt::Debug for Shutdown {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Shutdown").field(&self.is_requested()).finish()
    }
}

impl Shutdown {
    pub(super) fn new(receiver: watch::Receiver<bool>) -> Self {
        let mut own = receiver.clone();
        let wait = Box::pin(async move { drop(own.wait_for(|down| *down).await) });
        Self { receiver, wait: Some(wait), waker: Waker::noop().clone() }
    }

    pub(super) fn is_requested(&self) -> bool {
        *self.receiver.borrow()
    }

    /// Ready once the value is true, or its sender is gone.
    #[inline]
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(wait) = &mut self.wait else { return Poll::Ready(()) };
        let is_unchanged = matches!(self.receiver.has_changed(), Ok(false));
        if is_unchanged && self.waker.will_wake(context.waker()) {
            return Poll::Pending;
        }
        self.waker.clone_from(context.waker());
        std::task::ready!(wait.as_mut().poll(context));
        self.wait = None;
        Poll::Ready(())
    }
}
