//! [`Call`]: what a replica does with a message of a client, without I/O.

use super::wire::{ClientMessage, Cluster, ReplicaMessage, StreamOffer, VERSION};
use quorate_replica::{Failure, GroupOutcome, Handle, Pending};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A request of a remote client that a replica works on. Dropping it gives the request up.
#[derive(Debug)]
pub struct Call {
    /// The ID of its message, and of its outcome.
    pub id: u64,
    pending: Kind,
}

#[derive(Debug)]
enum Kind {
    Group(Pending<GroupOutcome>),
    Query(Pending),
}

impl Call {
    /// Submits a request to the replica of `handle`. `None` if the message is no request.
    #[must_use]
    pub fn submit(handle: &Handle, message: ClientMessage) -> Option<Self> {
        // The client turns to another replica if this one cannot serve.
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

    /// Whether it ends with its connection. A group does not: the last one of a client closes its
    /// session, and the client does not wait for that.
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
    /// The last message of a greeting. It is sent again when the members or the command size
    /// limit change, and as a sign of life during a long query.
    #[must_use]
    pub fn welcome(handle: &Handle, streams: Option<StreamOffer>) -> Self {
        let status = handle.status();
        let mut cluster = Cluster { id: status.cluster.unwrap_or(0), ..Cluster::default() };
        if let Some(configuration) = &status.configuration {
            cluster.configuration = configuration.id;
            for member in configuration.members() {
                let found = status.client_addresses().find(|(node, _)| *node == member.node);
                let address = found.map(|(_, data)| data.clone()).filter(|data| is_address(data));
                cluster.members.push((member.node, address.unwrap_or_default()));
            }
        }
        Self::Welcome {
            version: VERSION,
            node: status.node,
            cluster,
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

/// Whether a member's data has the form `host:port`. Applications may store anything else there.
fn is_address(data: &str) -> bool {
    let is_host =
        |host: &str| host.chars().all(|it| it.is_alphanumeric() || ".-_:[]%".contains(it));
    data.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
}
