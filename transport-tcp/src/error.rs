//! Errors while a connection is set up. Their messages appear in the status of the link.

use quorate_consensus::NodeId;
use std::io;

/// Why a connection attempt or its handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error(
        "another process uses the replica ID {}{place}: stop one of them, or give it an ID of \
         its own",
        .id
    )]
    DuplicateId { id: NodeId, place: String },
    #[error("rejected by replica {}: {text}", .id)]
    RejectedByPeer { id: NodeId, text: String },
    #[error("replica {from} did not prove the secret of the cluster")]
    NoProof { from: NodeId },
    #[error("rejected replica {}: {reason}", .id)]
    Rejected { id: NodeId, reason: Box<Self> },
    #[error("this is replica {}, not {}: check the addresses", .local, .to)]
    WrongReplica { local: NodeId, to: NodeId },
    #[error("replica {} is not a peer", .id)]
    UnknownPeer { id: NodeId },
    #[error("the replica with the higher ID must dial")]
    WrongDirection,
    #[error(
        "its certificate does not name the address of replica {} ({}): add that to its \
         subjectAltName",
        .id, .hosts.join(" or ")
    )]
    WrongCertificate { id: NodeId, hosts: Vec<String> },
    #[error("it has no certificate: require one, or configure a secret")]
    NoCertificate,
    #[error(
        "cluster {theirs:016x} lost its majority and was recovered as cluster {ours:016x}, \
         without the data of this replica: start it with an empty directory, then add it as a \
         member"
    )]
    RecoveredCluster { theirs: u64, ours: u64 },
    #[error("wrong cluster: {theirs:016x} there, {ours:016x} here")]
    WrongCluster { theirs: u64, ours: u64 },
    #[error("replica {} answers at the address of replica {id}", .found)]
    WrongAddress { found: NodeId, id: NodeId },
    #[error("replica {id} sent an answer to another greeting")]
    UnexpectedReply { id: NodeId },
    #[error("replica {id} has a secret and this one has none: configure it")]
    NoOwnSecret { id: NodeId },
    #[error("replica {id} has no secret: configure that of the cluster there")]
    NoPeerSecret { id: NodeId },
    #[error("replica {id} has another secret: give all replicas the same one")]
    WrongSecret { id: NodeId },
    #[error("the system provides no random numbers: {error}")]
    Random { error: io::Error },
    #[error("the connection attempt to {address} timed out")]
    Timeout { address: String },
    #[error("cannot connect to {address}: {error}")]
    Connect { address: String, error: io::Error },
    #[error("connection lost during the greeting: {0}")]
    Lost(io::Error),
    #[error(
        "connection closed during the greeting; see the peer's log. If it runs a pre-release \
         build, take a backup there and restore it with this version"
    )]
    Closed,
    #[error("a connection sent no greeting in time")]
    NoGreeting,
    #[error("the peer did not answer the greeting in time")]
    NoReply,
    #[error(transparent)]
    Hello(#[from] crate::wire::HelloError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
