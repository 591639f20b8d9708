//! The replica's side of the client protocol, without any I/O. See [`Call`].

use super::wire::{ClientMessage, Cluster, ReplicaMessage, StreamOffer, VERSIONS};
use quorate_replica::PortRequests;
use quorate_replica::{Failure, GroupOutcome, Handle, Pending};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A remote client's request that the replica is working on. Dropping it cancels the request.
#[derive(Debug)]
pub struct Call {
    /// The request's message ID, which the reply echoes.
    pub id: u64,
    pending: Kind,
}

#[derive(Debug)]
enum Kind {
    Group(Pending<GroupOutcome>),
    Query(Pending),
}

impl Call {
    /// Submits a request to `handle`'s replica. Returns `None` if the message is not a request.
    #[must_use]
    pub fn submit(handle: &Handle, message: ClientMessage) -> Option<Self> {
        // Fail fast if this replica is unavailable, so that the client can try another one.
        let handle = handle.for_relay();
        match message {
            ClientMessage::Group { id, group } => {
                Some(Self { id, pending: Kind::Group(handle.propose_group(group)) })
            }
            ClientMessage::Query { id, consistency, timeout_ms, item } => {
                let handle = handle.with_timeout(Duration::from_millis(timeout_ms.into()));
                Some(Self { id, pending: Kind::Query(handle.query_items(1, item, consistency)) })
            }
            ClientMessage::Hello { .. }
            | ClientMessage::Proof { .. }
            | ClientMessage::Cancel { .. } => None,
        }
    }

    /// Whether this is a query, which is cancelled when its connection closes. Command groups are
    /// not cancelled, because a client's last group closes its session and the client disconnects
    /// without waiting for the reply.
    #[must_use]
    pub fn is_query(&self) -> bool {
        matches!(self.pending, Kind::Query(_))
    }
}

impl Future for Call {
    type Output = Result<GroupOutcome, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.pending {
            Kind::Group(pending) => Pin::new(pending).poll(context),
            Kind::Query(pending) => Pin::new(pending).poll(context).map_ok(GroupOutcome::Applied),
        }
    }
}

impl ReplicaMessage {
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
            node: status.node,
            cluster,
            application: handle.application(),
            leader: handle.leader(),
            command_bytes_max: handle.command_bytes_max() as u32,
            streams,
        }
    }

    /// The reply to message `id`.
    #[must_use]
    pub fn outcome(handle: &Handle, id: u64, outcome: Result<GroupOutcome, Failure>) -> Self {
        Self::Outcome { id, leader: handle.leader(), stamp_ms: handle.stamp_ms(), outcome }
    }
}
