//! State machine replication: describe your state, start three [`Replica`]s, and get a replicated
//! service with a durable log.
//!
//! With the feature `typed`, the state, commands and queries are serde types. Run this on three
//! machines, with the numbers 1, 2 and 3. To create the cluster, start the last one with `3 init`,
//! only this once:
//!
#![cfg_attr(feature = "typed", doc = "```no_run")]
#![cfg_attr(not(feature = "typed"), doc = "```ignore")]
//! use anyhow::Context;
//! use quorate::{Consistency, Replica};
//! use quorate::{Typed, TypedClient, TypedContext, TypedStateMachine};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! enum Command {
//!     Add(u64),
//!     Reset,
//! }
//!
//! impl TypedStateMachine for Counter {
//!     type Command = Command;
//!     type Reply = u64;
//!     type Query = ();
//!     type Answer = u64;
//!
//!     fn apply(&mut self, _: &TypedContext<Self>, command: Command) -> u64 {
//!         match command {
//!             Command::Add(number) => self.0 += number,
//!             Command::Reset => self.0 = 0,
//!         }
//!         self.0
//!     }
//!
//!     fn query(&self, _: &TypedContext<Self>, (): ()) -> u64 {
//!         self.0
//!     }
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> anyhow::Result<()> {
//!     let number: u16 = std::env::args().nth(1).context("pass 1, 2 or 3")?.parse()?;
//!     let replica = Replica::builder(number)
//!         .members(["10.0.0.1:7101", "10.0.0.2:7101", "10.0.0.3:7101"])
//!         .directory("/var/lib/counter")
//!         .secret(std::env::var("SECRET").context("set SECRET to the same value on all three")?)
//!         .start(Typed::new(Counter::default()))?;
//!     if std::env::args().any(|word| word == "init") {
//!         replica.handle().init().await?;
//!     }
//!     replica.ready().await?;
//!
//!     let counter = TypedClient::<Counter>::from(replica.handle());
//!     let sum = counter.execute(&Command::Add(5)).await?;
//!     let read = counter.query(&(), Consistency::Linearizable).await?;
//!     println!("the sum was {sum}, and is {read}");
//!
//!     // The other replicas need this one for their majority.
//!     tokio::signal::ctrl_c().await?;
//!     replica.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! Outside async code, call `wait()` instead of `await`.
//!
//! The crate `quorate-test` runs the state machine in simulated clusters with crashes and
//! partitions, and finds what is not deterministic.
//!
//! # Types to know
//!
//! | type | purpose |
//! | --- | --- |
#![cfg_attr(feature = "typed", doc = "| [`TypedStateMachine`] | your service, with serde types |")]
//! | [`StateMachine`] | your service, with bytes; without checkpoints its log is never trimmed |
//! | [`Builder`] | options of a replica: members, medium of the log, transport, limits, timers |
//! | [`Handle`] | proposes commands and executes queries in the replica's process |
//! | [`Client`] | the same from another process, through the port of [`Builder::clients`] |
//! | [`durable::DurableStateMachine`] | your service, with its state in a database or in files |
//! | [`members::Leadership`] | work that only the leader may do, and commands tied to its ballot |
//! | [`front_end`] | your event loop on the replica's thread, for low latency |
//! | [`status::Status`] | role, progress, peers, latencies, and what is wrong |
//! | `streams::Connector` | your own network: Unix sockets, QUIC, a port of the application |
//! | the crate `quorate-shards` | many replicated state machines in one process |
//!
//! # Guarantees
//!
//! A reply means that the command is durable at a majority of the replicas, and applied exactly
//! once, in the same order everywhere. [`Replica::status`] shows the [`options::Durability`].
//! Without a reply there is a [`Failure`]: the command was not executed ([`Failure::Rejected`]) or
//! may have been ([`Failure::Unknown`]). Either arrives within the timeout of the request: 5 s, or
//! that of [`Handle::with_timeout`]. An unknown command may still take effect, but never behind one
//! that is sent after its timeout.
//!
//! [`Handle::availability`] states whether this replica can serve. While it cannot, a request waits
//! for its timeout in case the outage ends; one of [`Handle::for_relay`] is rejected soon.
//!
//! # Operation
//!
//! [`Handle::init`] creates a cluster, once. Members change while it runs: see
//! [`Handle::add_member`]. [`Handle::backup`] writes a backup, and [`Builder::restore`] reads it.
//!
//! Replicas authenticate each other with [`Builder::secret`], and encrypt their connections with
//! `Builder::tls` (feature `tls`). The port of [`Builder::clients`] uses both, too.
//!
//! # What is public
//!
//! The interface is what these pages show, and every type of Quorate in it has a name in this
//! crate. The crates below it, and items that are hidden from these pages, may change in any
//! release.
#![forbid(unsafe_code)]
// On docs.rs, an item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod backup;
mod builder;
#[cfg(feature = "tokio")]
mod executor;
#[cfg(feature = "client")]
#[doc(hidden)]
pub mod hosting;
#[cfg(feature = "client")]
mod remote;
#[cfg(feature = "tokio")]
mod strangers;
#[cfg(feature = "tcp")]
pub mod streams;
#[cfg(feature = "typed")]
pub mod typed;

pub use builder::{Builder, Replica, StartError};
pub use bytes::{Bytes, BytesMut};
pub use quorate_consensus::{NodeId, Slot};
#[doc(hidden)]
pub use quorate_replica::random;
pub use quorate_replica::{
    AnyStateMachine, AnyView, CheckpointView, CommandFilter, Consistency, Context, Describer,
    Failure, Handle, Pending, PendingReplies, Reason, StateMachine, View,
};
#[cfg(feature = "tcp")]
pub use quorate_transport_tcp::Secret;
#[cfg(feature = "client")]
#[doc(hidden)]
pub use remote::protocol as client_protocol;
#[cfg(feature = "client")]
pub use remote::{Client, ClientOptions};
#[cfg(feature = "typed")]
pub use typed::{Typed, TypedClient, TypedContext, TypedStateMachine};

/// A state machine with storage of its own, such as a database.
pub mod durable {
    pub use quorate_replica::{
        Durable, DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile, Syncer,
    };
}

/// The timers, the limits and the medium of a replica, for its [`Builder`].
pub mod options {
    pub use crate::builder::SEGMENT_BYTES;
    pub use quorate_consensus::{PROTOCOL_FIRST, PROTOCOL_NEWEST};
    pub use quorate_pmem_log::{Durability, MediumKind};
    pub use quorate_replica::{NodeOptions, OptionError};
}

/// The members of a cluster, their changes, and their leader.
pub mod members {
    pub use quorate_consensus::{
        Address, Ballot, Change, Configuration, ConfigurationError, Incarnation, Member,
        MemberChange, ReconfigurationError,
    };
    pub use quorate_replica::{INIT_GRACE, Initialized, Leadership};
}

/// What a replica reports: see [`Handle::status`] and [`Handle::subscribe`].
pub mod status {
    pub use quorate_consensus::RoleName;
    pub use quorate_pmem_log::LogStatistics;
    pub use quorate_replica::{
        Availability, BUCKET_BOUNDS, Buckets, CheckpointStatus, Counters, Latencies, Notification,
        PeerStatus, Problem, Quantiles, Receiving, Stage, StageLatency, Status, Subscription,
    };
}

/// The log as data: see [`Handle::read_log`].
pub mod log {
    pub use quorate_replica::{Committed, LogEvent};
}

/// An event loop of the application on the replica's thread: see [`Builder::front_end`].
pub mod front_end {
    #[cfg(feature = "tokio")]
    pub use crate::executor::Executor;
    pub use quorate_replica::{Commands, FrontEnd, LocalClient, Reply};
}

/// The networks, errors and limits of a [`Client`].
#[cfg(feature = "client")]
pub mod client {
    pub use crate::remote::{CLIENTS_MAX, ClientNetwork, ConnectError, IN_FLIGHT_MAX};
}

/// Changes to the directory of a stopped replica, after a quorum loss or a command that panics.
pub mod repair {
    pub use quorate_replica::{RecoverError, RecoveredCluster, Recovery, Skip};
}

/// The causes of a [`StartError`].
pub mod errors {
    pub use quorate_pmem_log::{CheckpointError, Fault, LogError, OpenError, UnknownMedium};
    pub use quorate_replica::NodeError;
}

/// The metrics of a replica in the text format of Prometheus.
///
/// [`Handle::metrics`] returns them. To add your own, write them to the same page:
///
/// ```
/// use quorate::Handle;
/// use quorate::metrics::Page;
///
/// fn metrics(replica: &Handle, waiting_jobs: usize) -> String {
///     let mut page = Page::new(&replica.status());
///     page.gauges([("jobs_waiting", "Jobs in the queue.", waiting_jobs as f64)]);
///     page.into_text()
/// }
/// ```
pub mod metrics {
    pub use quorate_replica::metrics::{Kind, Page};
}

/// Applies the log of a stopped replica to a state machine, slot by slot, to find out how its state
/// came about.
pub mod replay {
    pub use quorate_consensus::ValueKind;
    #[doc(hidden)]
    pub use quorate_replica::HistoryStart;
    pub use quorate_replica::{Replay, ReplayError, Replayed, Target};
}

/// For a port of the application beside a replica: it listens where the replica would, and its
/// clients leave the replica the file descriptors that it needs.
#[cfg(feature = "tcp")]
pub mod sockets {
    #[cfg(feature = "tokio")]
    pub use crate::strangers::{Stranger, Strangers};
    pub use quorate_transport_tcp::connections::{
        descriptors_for_clients, prepare, takes_reserved_descriptor,
    };
    pub use quorate_transport_tcp::listen_addresses;
}

/// Encryption between replicas, with rustls.
#[cfg(feature = "tls")]
pub mod tls {
    pub use quorate_transport_tcp::{Tls, TlsConfig, rustls};
}

/// The choice of an RDMA device, for [`Builder::rdma_with`].
#[cfg(feature = "rdma")]
pub mod rdma {
    pub use quorate_transport_rdma::AdapterOptions;
}

/// A transport with one-sided writes of its own, for [`Builder::transport`]: the trait, its types,
/// and the conformance suite. A byte stream needs only a `streams::Connector`.
pub mod transport {
    pub use quorate_transport::{
        Channel, Event, Level, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId,
        Signaling, Transport, Wake, conformance,
    };
}

/// Runs the example of the page about reads.
#[cfg(all(doctest, feature = "tcp"))]
#[doc = include_str!("../../docs/reads.md")]
struct ReadsPage;
