//! Errors that occur while a connection is being set up. They are shown in the link's status.

use quorate_consensus::NodeId;
use quorate_transport::WireVersions;
use std::io;

/// Why a connection attempt or its handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error(
        "another process already uses replica ID {}{place}: stop one of the two, or give each a \
         unique ID",
        .id
    )]
    DuplicateId { id: NodeId, place: String },
    #[error("rejected by replica {}: {text}", .id)]
    RejectedByPeer { id: NodeId, text: String },
    #[error(
        "replica {from} failed to authenticate: check that all replicas have the same cluster \
         secret"
    )]
    NoProof { from: NodeId },
    #[error(
        "no common wire version: replica {local} speaks {ours}, and replica {peer} speaks \
         {theirs}. Upgrade the older one; the changelog says whether all replicas must be stopped \
         for that"
    )]
    NoCommonVersion { local: NodeId, ours: WireVersions, peer: NodeId, theirs: WireVersions },
    #[error("rejected replica {}: {reason}", .id)]
    Rejected { id: NodeId, reason: Box<Self> },
    #[error(
        "the connection reached replica {}, but was meant for replica {}: check the member \
         addresses",
        .local, .to
    )]
    WrongReplica { local: NodeId, to: NodeId },
    #[error(
        "replica {} is not a peer: the replica that it connected to does not list it as a member. \
         Check the member lists, or add replica {} to the cluster",
        .id, .id
    )]
    UnknownPeer { id: NodeId },
    #[error(
        "the replica with the lower ID opened the connection, but only the higher ID may do so; \
         this is normal while replicas are connecting"
    )]
    WrongDirection,
    #[error(
        "the TLS certificate of replica {} is not valid for its address ({}): add the address to \
         the certificate's subjectAltName",
        .id, .hosts.join(" or ")
    )]
    WrongCertificate { id: NodeId, hosts: Vec<String> },
    #[error(
        "cannot authenticate the connecting replica, because it sent no TLS certificate and there \
         is no cluster secret. Set up TLS on every replica to both send and require client \
         certificates, or give all replicas the same secret"
    )]
    NoCertificate,
    #[error(
        "cluster {lost:016x} was recovered or restored as cluster {successor:016x}, but replica \
         {node} still has the old data. If the new cluster is only a copy, remove the old one's \
         addresses from its configuration. Otherwise move that replica's directory aside, start it \
         with an empty one, then add it as a member"
    )]
    RecoveredCluster { node: NodeId, lost: u64, successor: u64 },
    #[error(
        "wrong cluster: expected cluster {ours:016x}, but got {theirs:016x}. Check the member \
         addresses and data directories"
    )]
    WrongCluster { theirs: u64, ours: u64 },
    #[error("found replica {} at the address of replica {id}: check the member addresses", .found)]
    WrongAddress { found: NodeId, id: NodeId },
    #[error(
        "replica {id} sent a handshake reply that does not match this connection, which indicates \
         a faulty proxy or a bug. Check any proxy between the replicas, and if there is none, \
         please report this"
    )]
    UnexpectedReply { id: NodeId },
    #[error(
        "replica {id} requires a secret, but this replica has none: configure the cluster's \
         secret here"
    )]
    NoOwnSecret { id: NodeId },
    #[error("replica {id} has no secret: configure the cluster's secret on that replica")]
    NoPeerSecret { id: NodeId },
    #[error("replica {id} has a different secret: give all replicas the same one")]
    WrongSecret { id: NodeId },
    #[error(
        "cannot get random numbers for the handshake from the kernel: {error}. Check that the \
         getrandom system call is allowed"
    )]
    Random { error: io::Error },
    #[error(
        "the connection attempt to {address} timed out: check that the host is up and that no \
         firewall blocks the port"
    )]
    Timeout { address: String },
    #[error("cannot connect to {address}: {error}{}", connect_advice(.error))]
    Connect { address: String, error: io::Error },
    #[error("connection lost during the handshake: {}", explain(.0))]
    Lost(io::Error),
    #[error(
        "the peer closed the connection during the handshake. Check that both replicas or neither \
         use TLS, that they have the same secret, and that their versions are compatible. The \
         peer's log has the reason"
    )]
    Closed,
    #[error(
        "an incoming connection closed during the handshake. If it came from a replica, look for \
         the reason in that replica's log. A health check or port scan needs no action"
    )]
    ClosedIncoming,
    #[error(
        "an incoming connection did not complete the handshake in time; it may come from a port \
         scanner or a misconfigured client. No action is needed if all replicas are connected"
    )]
    NoGreeting,
    #[error(
        "the peer did not answer the handshake in time: check that it is responsive and that the \
         address is its peer port"
    )]
    NoReply,
    #[error(transparent)]
    Hello(#[from] crate::wire::HelloError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What to do about a [`LinkError::Connect`]. Errors that don't come from the OS, such as a failed
/// DNS lookup, have their own advice.
fn connect_advice(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        None => "",
        // ENFILE, EMFILE.
        Some(23 | 24) => ". Raise the limit on open files on this host",
        Some(_) if error.kind() == io::ErrorKind::ConnectionRefused => {
            ". Check that the peer is running and that its address is correct"
        }
        Some(_) => ". Check that the address is correct and reachable from this host",
    }
}

/// Describes the loss of an established connection. A stream's own errors have their own advice.
pub(crate) fn connection_lost(error: &io::Error) -> String {
    let advice = match error.get_ref() {
        Some(_) => "",
        None => ". If it does not reconnect, check the peer's log and the network",
    };
    format!("connection lost: {error}{advice}")
}

/// Describes an I/O error and what to do about it.
fn explain(error: &io::Error) -> String {
    // When rustls receives plaintext, it only reports `InvalidContentType`.
    if let Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) =
        error.get_ref().and_then(|cause| cause.downcast_ref())
    {
        return "the other end sent data that is not TLS. If it is a replica, enable TLS on both \
                replicas or on neither"
            .into();
    }
    if let Some(rustls::Error::InvalidCertificate(_)) =
        error.get_ref().and_then(|cause| cause.downcast_ref())
    {
        return format!(
            "{error}. The peer needs an unexpired certificate that names its address and is \
             signed by a CA that this replica trusts"
        );
    }
    format!("{error}. If this keeps happening, look for the reason in the peer's log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_on_a_tls_connection_is_explained() {
        let cause = rustls::Error::from(rustls::InvalidMessage::InvalidContentType);
        let error = LinkError::Lost(io::Error::new(io::ErrorKind::InvalidData, cause));
        assert!(error.to_string().contains("not TLS"), "{error}");
    }
}
