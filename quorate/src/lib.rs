//! State machine replication, over TCP or RDMA.
//!
//! You write a deterministic state machine and run it in a [`Replica`] on each of several hosts,
//! usually three. Quorate stores every command in a durable, replicated log and applies it on all
//! replicas in the same order. Your service keeps working as long as a majority of them is up.
//!
//! # Example
//!
//! With the `typed` feature, your state, commands and queries are ordinary serde types. The
//! following program is a replicated counter. Run it on three hosts, passing `1`, `2` and `3` as
//! the argument. The very first time, start the last one with `3 init` to create the cluster.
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
//!     let number: u16 = std::env::args().nth(1).context("pass a replica ID (1 to 3)")?.parse()?;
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
//! Outside async code, call `wait()` on a request instead of awaiting it.
//!
//! To check that your state machine is deterministic, use the `quorate-test` crate. It runs your
//! code in simulated clusters with crashes and network partitions.
//!
//! # A tour of the crate
//!
//! Start by implementing one of the state machine traits:
//!
#![cfg_attr(feature = "typed", doc = "- [`TypedStateMachine`] works with serde types, as above.")]
//! - [`StateMachine`] works with raw bytes.
//! - [`durable::DurableStateMachine`] is for state that you keep in a database or in files.
//!
//! Then run it and talk to it:
//!
//! - [`Builder`] configures a replica's members, storage backend, transport, limits and timeouts.
//! - [`Handle`] proposes commands and runs queries from within the replica's process.
//! - [`Client`] does the same from another process, through the port that [`Builder::clients`]
//!   opens.
//! - A `Session` sends commands that the state machine can attribute, and that never have gaps. It
//!   is also a lease, which ends when its client dies.
//! - An [`events::Feed`] receives what the state machine [emits](Context::emit), exactly once.
//! - [`status::Status`] reports a replica's role, progress, peers, latencies and problems.
//!
//! For more advanced needs:
//!
//! - [`members::Leadership`] is for work that only the leader may do. It ties commands to the
//!   current leader's ballot.
//! - [`front_end`] runs your event loop on the replica's thread for lower latency.
//! - `streams::Connector` replicates over your own network, such as Unix sockets, QUIC or a port
//!   that your application already listens on.
//! - The `quorate-shards` crate runs many replicated state machines in one process.
//!
//! # Features
//!
//! - `tcp` (default) replicates over TCP, or over your own byte streams.
//! - `client` (default) adds `Client`, and the port on which a replica serves it.
//! - `typed` lets you write commands, queries, replies and the state as serde types.
//! - `rdma` replicates over RDMA. It loads libibverbs at run time, so the build doesn't need it.
//! - `shm` replicates over shared memory, between processes on the same host.
//! - `tls` encrypts the connections between replicas and from clients.
//! - `config` starts replicas and clients from a configuration file, with `Builder::from_file`.
//! - `tokio` adds `streams::AsyncStream` and `front_end::Executor`. `client` enables it.
//!
//! # Guarantees
//!
//! When you get a reply, the command is durable on a majority of the replicas, and every replica
//! applies it exactly once and in the same order. [`Replica::status`] shows which level of
//! [`options::Durability`] you have.
//!
//! If there is no reply, you get a [`Failure`] instead. [`Failure::Rejected`] means that the
//! command was not executed, and [`Failure::Unknown`] means that it may have been. A command with
//! an unknown outcome can still take effect later, but it cannot be applied after any command that
//! you send after the timeout. The reply or failure arrives within the request timeout, which is
//! 5 s unless you change it with [`Handle::with_timeout`].
//!
//! [`Handle::availability`] tells you whether this replica can currently serve requests. While it
//! cannot, requests wait until their timeout in case the outage ends. If you would rather fail fast
//! and try another replica, use [`Handle::for_relay`].
//!
//! # Operating a cluster
//!
//! [`Builder::admin`] opens a port for the `quorate` command, which creates the cluster, shows its
//! status, changes its members and takes backups. A program can do all of that too.
//!
//! Create the cluster once, with [`Handle::init`]. You can change its members while it is running,
//! starting with [`Handle::add_member`]. Take backups with [`Handle::backup`], and restore them
//! with [`Builder::restore`]. To ship a release with new commands, declare its
//! [versions](StateMachine::versions), restart the replicas one by one, and then call
//! [`Handle::activate`].
//!
//! [`Builder::monitoring`] gives a replica a status page, Prometheus metrics and health probes. Add
//! your service's own problems to them with [`Handle::report_problems`].
//!
//! Replicas authenticate each other with [`Builder::secret`], and clients authenticate with
//! [`Builder::client_secret`]. `Builder::tls`, which requires the `tls` feature, encrypts both
//! kinds of connection.
//!
//! # API stability
//!
//! The public API is what this documentation shows, and every Quorate type that appears in it is
//! exported from this crate. The lower-level crates, and any items hidden from the documentation,
//! may change in any release.
#![forbid(unsafe_code)]
// On docs.rs, show which feature each item requires.
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "client")]
pub mod admin;
pub mod backup;
mod builder;
#[cfg(feature = "config")]
pub mod config;
#[cfg(feature = "tokio")]
mod executor;
pub mod files;
#[cfg(feature = "client")]
#[doc(hidden)]
pub mod hosting;
#[cfg(feature = "client")]
mod monitoring;
mod paths;
#[cfg(feature = "client")]
mod remote;
pub mod replay;
#[cfg(feature = "tcp")]
pub mod sockets;
mod start_error;
#[cfg(feature = "tcp")]
pub mod streams;
mod test_host;
#[cfg(feature = "tls")]
pub mod text;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "typed")]
pub mod typed;

pub use builder::{Builder, Replica};
pub use bytes::{Bytes, BytesMut};
pub use quorate_consensus::{NodeId, Slot};
pub use quorate_replica::{
    AnyStateMachine, AnyView, CheckpointView, CommandFilter, Consistency, Context, Describer,
    Effects, ExecutionHooks, Failure, Handle, Pending, PendingReplies, PendingWithSlot, Position,
    Reason, StateMachine, View,
};
#[doc(hidden)]
pub use quorate_replica::{ApplicationIdentity, MachineKind, escape, is_unprintable, random};
pub use quorate_transport::HostPort;
#[cfg(feature = "tcp")]
pub use quorate_transport_tcp::Secret;
#[cfg(feature = "client")]
#[doc(hidden)]
pub use remote::protocol as client_protocol;
#[cfg(feature = "client")]
pub use remote::{Client, ClientOptions, Session};
pub use start_error::StartError;
#[cfg(feature = "typed")]
pub use typed::{Typed, TypedClient, TypedContext, TypedStateMachine};

/// State machines that keep their state in their own storage, such as a database.
pub mod durable {
    pub use quorate_replica::{
        Durable, DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile, Syncer,
    };
}

/// Named sessions, through which a state machine knows its clients. See [`Context::session`] and
/// [`StateMachine::session_ended`].
pub mod session {
    #[cfg(feature = "client")]
    pub use crate::remote::Opening;
    pub use quorate_consensus::session::{Ended, OpenSession, SessionInfo};
    pub use quorate_replica::SessionRequest;
}

/// Receiving the events that a state machine [emits](Context::emit). See [`Handle::subscribe_to`].
pub mod events {
    pub use quorate_replica::{Event, Feed, InvalidPosition};
}

/// Timeouts, limits and storage backends that you can set through a [`Builder`].
pub mod options {
    pub use crate::builder::SEGMENT_BYTES;
    pub use quorate_consensus::{PROTOCOL_FIRST, PROTOCOL_NEWEST};
    pub use quorate_pmem_log::{Durability, StorageBackend};
    pub use quorate_replica::{NodeOptions, OptionError, UnstableOptions};
}

/// Cluster membership, membership changes and leadership.
pub mod members {
    pub use quorate_consensus::{
        Address, Ballot, Change, Configuration, ConfigurationError, Incarnation, Member,
        MemberChange, ReconfigurationError,
    };
    pub use quorate_replica::{INIT_GRACE, Initialized, Leadership};
}

/// A replica's status, health and notifications. See [`Handle::status`], [`Handle::health`] and
/// [`Handle::subscribe`].
pub mod status {
    pub use quorate_consensus::{RoleName, Versions};
    pub use quorate_pmem_log::LogStatistics;
    #[doc(hidden)]
    pub use quorate_replica::name_shards;
    pub use quorate_replica::{
        ApplicationProblem, Availability, BUCKET_BOUNDS, Buckets, CheckpointStatus, ClientTraffic,
        Copies, Counters, EVIDENCE_TIMEOUT, EventStatus, HostReport, Latencies, Notification,
        PeerStatus, Problem, Quantiles, Report, ServiceInfo, Severity, ShardReport,
        SnapshotTransfer, Stage, StageLatency, Status, Subscription, Verdict,
    };
}

/// Reading committed commands back from the log. See [`Handle::read_log`].
pub mod log {
    pub use quorate_replica::{Committed, LogEvent};
}

/// Running your own event loop on the replica's thread. See [`Builder::front_end`].
pub mod front_end {
    #[cfg(feature = "tokio")]
    pub use crate::executor::Executor;
    pub use quorate_replica::{Absences, Commands, FrontEnd, LocalClient, Reply};
}

/// Transports, errors and limits for a [`Client`].
#[cfg(feature = "client")]
pub mod client {
    pub use crate::remote::{
        CLIENTS_MAX, ClientNetwork, ConnectError, FEEDS_MAX, IN_FLIGHT_MAX, Prefer, TOPIC_BYTES_MAX,
    };
}

/// Offline repairs of a stopped replica's directory, for recovering from a lost quorum or from a
/// command that makes the state machine panic.
pub mod repair {
    pub use quorate_replica::{RecoverError, RecoveredCluster, Recovery, Skip};
}

/// The underlying errors that a [`StartError`] can wrap.
pub mod errors {
    pub use quorate_pmem_log::{
        CheckpointError, Fault, LogError, OpenError, UnknownStorageBackend,
    };
    pub use quorate_replica::{ApplicationMismatch, NodeError, UnsupportedVersion};
    pub use quorate_transport::AddressError;
}

/// A replica's metrics in the Prometheus text format.
///
/// [`Handle::metrics`] and the monitoring port return the built-in metrics. To export your own as
/// well, add them to the same page:
///
/// ```
/// use quorate::Handle;
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicU64, Ordering};
///
/// fn export(replica: &Handle, jobs: Arc<AtomicU64>) {
///     replica.add_metrics(move |page, _status| {
///         page.counters([("jobs_done_total", "Finished jobs.", jobs.load(Ordering::Relaxed))]);
///     });
/// }
/// ```
pub mod metrics {
    pub use quorate_replica::metrics::{Kind, Page};
}

/// Options for selecting an RDMA device with [`Builder::rdma_with`].
#[cfg(feature = "rdma")]
pub mod rdma {
    pub use quorate_transport_rdma::AdapterOptions;
}

/// Writing a custom transport with one-sided writes, for use with [`Builder::transport`].
///
/// This module has the trait, its supporting types and a conformance suite. If your network
/// provides byte streams, it is much easier to implement `streams::Connector` instead.
pub mod transport {
    pub use quorate_transport::{
        Channel, Event, Level, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId,
        Signaling, Transport, Wake, conformance,
    };
}

/// Runs the example in the documentation page on reads as a doctest.
#[cfg(all(doctest, feature = "tcp"))]
#[doc = include_str!("../../docs/library/reads.md")]
struct ReadsPage;

/// The same for the page on sessions and events.
#[cfg(all(doctest, feature = "client", feature = "typed"))]
#[doc = include_str!("../../docs/library/sessions.md")]
struct SessionsPage;
