//! The welcome, which tells a client about a replica's cluster, and when it is due again.

use super::wire::{Cluster, ReplicaMessage, StreamOffer, VERSIONS};
use quorate_replica::{Handle, Notification, PortRequests, Subscription};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// How often to send a welcome that should have a new configuration.
const ATTEMPTS: u8 = 3;

type NextNotification = Pin<Box<dyn Future<Output = (Subscription, Option<Notification>)> + Send>>;

/// Watches for changes of a replica's members and of its command size limit.
pub(super) struct Announcer {
    next: Option<NextNotification>,
    waker: Waker,
    /// The configurations in the last welcome and in the last notification. A welcome is made from
    /// the status, which follows a little later.
    announced: u64,
    configured: u64,
    attempts: u8,
}

fn next(mut notifications: Subscription) -> NextNotification {
    Box::pin(async move {
        let notification = notifications.recv().await;
        (notifications, notification)
    })
}

impl Announcer {
    /// `waker` is woken whenever [`Announcer::poll`] has work.
    pub(super) fn new(replica: &Handle, waker: Waker) -> Self {
        let next = Some(next(replica.subscribe()));
        Self { next, waker, announced: 0, configured: 0, attempts: 0 }
    }

    /// Returns whether a welcome is due.
    pub(super) fn poll(&mut self) -> bool {
        let mut is_due = false;
        while let Some(future) = &mut self.next
            && let Poll::Ready((notifications, notification)) =
                future.as_mut().poll(&mut Context::from_waker(&self.waker))
        {
            self.next = notification.map(|_| next(notifications));
            match notification {
                Some(Notification::Configured { id, .. }) => {
                    (self.configured, self.attempts) = (id, ATTEMPTS);
                }
                Some(
                    Notification::ClientAddresses
                    | Notification::CommandBytesMax(_)
                    | Notification::Missed(_),
                ) => is_due = true,
                _ => {}
            }
        }
        is_due
    }

    /// Whether a welcome is due once the status has caught up.
    pub(super) fn is_behind(&self) -> bool {
        self.attempts > 0 && self.configured > self.announced
    }

    pub(super) fn on_sent(&mut self, configuration: u64) {
        self.announced = configuration;
    }

    /// Call this before sending a welcome because it [is behind](Self::is_behind). Returns whether
    /// to check again later. If the status never catches up, that configuration was abandoned.
    pub(super) fn try_again(&mut self) -> bool {
        self.attempts = self.attempts.saturating_sub(1);
        self.is_behind()
    }
}

impl ReplicaMessage {
    /// The welcome of an admin port, which only completes the handshake.
    pub(crate) fn admin_welcome() -> Self {
        Self::Welcome {
            version: VERSIONS.newest,
            shard: 0,
            node: crate::NodeId(0),
            cluster: Cluster::default(),
            application: crate::Bytes::new(),
            leader: None,
            command_bytes_max: 0,
            election_timeout_us: 0,
            streams: None,
        }
    }

    /// Builds the welcome message that completes the handshake. The replica sends it again when the
    /// members or the command size limit change, and as a heartbeat during a long query.
    #[must_use]
    pub fn welcome(handle: &Handle, streams: Option<StreamOffer>) -> Self {
        let status = handle.status();
        let mut cluster = Cluster { id: status.cluster.unwrap_or(0), ..Cluster::default() };
        if let Some(configuration) = &status.configuration {
            cluster.configuration = configuration.id;
            for member in configuration.members() {
                let found = status.client_addresses().find(|(node, _)| *node == member.node);
                // Applications may store anything else in a member's data.
                let address = found.map(|(_, data)| data.clone());
                let address = address.filter(|data| data.parse::<crate::HostPort>().is_ok());
                cluster.members.push((member.node, address.unwrap_or_default()));
            }
        }
        Self::Welcome {
            version: VERSIONS.newest,
            shard: 0,
            node: status.node,
            cluster,
            application: handle.application(),
            leader: handle.leader(),
            command_bytes_max: handle.command_bytes_max() as u32,
            election_timeout_us: u32::try_from(handle.election_timeout().0 / 1_000)
                .unwrap_or(u32::MAX),
            streams,
        }
    }
}
