//! What a [`Client`](super::client::Client) passes to its thread.

use bytes::{Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_consensus::batch::put_item;
use quorate_replica::{Consistency, Failure, Pending, Responder};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of requests without an outcome. Further ones are rejected as busy.
pub(super) const REQUESTS_MAX: usize = 32_768;

/// What carries the requests of a [`Client`](crate::Client). Each connection starts over TCP, and
/// stays there if the replica or this process lacks the network, or as long as it fails.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum ClientNetwork {
    /// Only TCP.
    #[default]
    Tcp,
    /// RDMA, to replicas with `Builder::rdma`. iWARP devices without writes with immediate use
    /// TCP.
    #[cfg(feature = "rdma")]
    Rdma,
    /// Shared memory, to replicas of this machine and user that pass the same file to
    /// `Builder::shared_memory`. These processes can then access each other's memory.
    #[cfg(feature = "shm")]
    SharedMemory(std::path::PathBuf),
}

/// Options of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientOptions {
    /// Client addresses ([`crate::Builder::clients`]) of some or all replicas. The client
    /// adds the addresses that members publish.
    pub addresses: Vec<String>,
    /// The ID of the only cluster to talk to ([`crate::status::Status::cluster`]). By default this
    /// is the first cluster that the client reaches. A restore or a recovery creates a new ID,
    /// because acknowledged writes may be missing, so create a new client afterwards.
    pub cluster: Option<u64>,
    /// The shard to use, if the addresses are those of hosts (`Builder::host`). Hosts on which it
    /// is not open are skipped. `None`, the default, for single replicas.
    pub shard: Option<u16>,
    /// Timeout of a request: it fails as rejected if it certainly was not executed, and as unknown
    /// otherwise. 10 s by default; [`Client::with_timeout`](crate::Client::with_timeout) overrides
    /// it.
    pub timeout: Duration,
    /// Switch to the next replica when a reply is due and nothing arrives for this long. 1.5 s by
    /// default. It doubles with each such switch, until a reply arrives in time.
    pub response_timeout: Duration,
    /// The cluster closes the session after this long without a command, and the client opens
    /// another. A command that is retried later has an unknown outcome. 10 min by default.
    pub session_idle: Duration,
    /// RDMA or shared memory in place of TCP, the default. The secret and TLS still apply.
    pub network: ClientNetwork,
    /// Over RDMA and shared memory, the client's thread polls for this long after each request and
    /// reply, which saves a wake-up. 100 µs by default.
    pub spin: Duration,
    /// Traffic class of the packets over RDMA, in both directions. By default that of the host.
    pub traffic_class: Option<u8>,
    /// The secret for clients ([`crate::Builder::client_secret`]), if the replicas have one.
    pub secret: Option<crate::Secret>,
    /// TLS, if the replicas use it. Their certificates must name the hosts in `addresses`.
    #[cfg(feature = "tls")]
    pub tls: Option<std::sync::Arc<crate::tls::rustls::ClientConfig>>,
}

impl ClientOptions {
    /// The default options.
    #[must_use]
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            addresses: addresses.into_iter().map(Into::into).collect(),
            cluster: None,
            shard: None,
            timeout: Duration::from_secs(10),
            response_timeout: Duration::from_millis(1_500),
            session_idle: Duration::from_secs(600),
            network: ClientNetwork::Tcp,
            spin: quorate_replica::SPIN,
            traffic_class: None,
            secret: None,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }
}

/// A request of a caller to the client's thread.
#[derive(Debug)]
pub struct Request {
    /// The command or query, behind its length.
    pub(super) item: Bytes,
    /// None for a command.
    pub(super) query: Option<Consistency>,
    pub(super) deadline: Nanos,
    /// Its share of the bytes that the requests of a client may have.
    pub(super) share: Option<OwnedSemaphorePermit>,
    reply: Responder,
}

impl Request {
    /// A command, or with a consistency a query, and its outcome.
    #[must_use]
    pub fn new(content: &[u8], query: Option<Consistency>, deadline: Nanos) -> (Self, Pending) {
        let mut item = BytesMut::with_capacity(content.len() + 5);
        put_item(&mut item, content);
        let (reply, pending) = Pending::channel();
        (Self { item: item.freeze(), query, deadline, share: None, reply }, pending)
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
    }

    /// Sends the outcome: the reply as an item, or a failure.
    pub(super) fn end(self, outcome: Result<Bytes, Failure>) {
        // First, since the caller may send its next request at once.
        drop(self.share);
        self.reply.send(outcome);
    }
}

pub(super) fn nanos(duration: Duration) -> Nanos {
    Nanos(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}
