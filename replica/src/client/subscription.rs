//! [`Subscription`], a stream of a replica's notifications.

use crate::client::notification::Notification;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

/// Receives a replica's notifications in order. Created by [`crate::Handle::subscribe`].
///
/// The replica never waits for a subscriber. It keeps the newest 256 notifications, and a
/// subscriber that is further behind receives [`Notification::Missed`] in place of the older ones.
#[derive(Debug)]
pub struct Subscription(pub(crate) Receiver<Notification>);

impl Subscription {
    /// Waits for the next notification. Works with any async runtime. Returns `None` once the
    /// replica and all of its handles have been dropped and no notifications are left.
    pub async fn recv(&mut self) -> Option<Notification> {
        match self.0.recv().await {
            Ok(notification) => Some(notification),
            Err(RecvError::Lagged(count)) => Some(Notification::Missed(count)),
            Err(RecvError::Closed) => None,
        }
    }

    /// The next notification, if one has arrived.
    pub fn try_recv(&mut self) -> Option<Notification> {
        match self.0.try_recv() {
            Ok(notification) => Some(notification),
            Err(TryRecvError::Lagged(count)) => Some(Notification::Missed(count)),
            Err(TryRecvError::Empty | TryRecvError::Closed) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::notification::NOTIFICATIONS_MAX;
    use quorate_consensus::Slot;
    use std::task::{Context, Poll, Waker};
    use tokio::sync::broadcast::Sender;

    fn poll(subscription: &mut Subscription) -> Poll<Option<Notification>> {
        std::pin::pin!(subscription.recv()).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_slow_subscriber_receives_the_count_of_its_losses_and_then_the_rest() {
        let sender = Sender::new(NOTIFICATIONS_MAX);
        let mut polling = Subscription(sender.subscribe());
        let mut waiting = Subscription(sender.subscribe());
        assert_eq!(poll(&mut waiting), Poll::Pending);

        let taken = |slot| Notification::CheckpointTaken(Slot(slot));
        for slot in 0..259 {
            sender.send(taken(slot)).unwrap();
        }
        drop(sender);

        let expected = [Notification::Missed(3)].into_iter().chain((3..259).map(taken));
        for notification in expected.map(Some).chain([None]) {
            assert_eq!(polling.try_recv(), notification);
            assert_eq!(poll(&mut waiting), Poll::Ready(notification));
        }
    }
}
