//! A replica: the consensus core, a transport, a log and the application's state machine on one
//! thread.
//!
//! [`Node`] runs turn by turn and takes time as an argument. [`Runner`] drives one replica on a
//! thread of its own, [`HostRunner`] many replicas on one. Clients in the same process use a
//! [`Handle`]: a request gets a reply or a [`Failure`], which states whether it may have taken
//! effect. Applications implement [`StateMachine`].
//!
//! Guarantees, all tested:
//! * The replica's thread takes no lock, except inside a state machine with a [`StateReader`]. In
//!   the steady state it allocates no memory per command (`tests/protocol/tests/allocations.rs`).
//! * Every queue has a named limit. Requests beyond it fail.
//! * A reply is sent after its command is durable at a majority and applied here.
#![forbid(unsafe_code)]

mod arena;
mod bootstrap;
mod checkpoint;
mod clock;
mod commands;
mod digests;
mod distribution;
mod driver;
mod front_end;
mod handle;
mod host;
mod lease_reads;
mod links;
mod local_session;
pub mod metrics;
mod node;
mod options;
mod outcome;
mod pending;
mod recovery;
mod replay;
mod replicated_state;
mod replicated_time;
mod replies;
mod request;
mod restore;
mod role;
mod runner;
mod session_proxy;
mod skip;
mod spin;
mod stages;
mod state_machine;
mod status;
mod witness_machine;

pub use checkpoint::{CheckpointSteps, IMAGE_PIECE_BYTES};
pub use clock::Clock;
pub use commands::Commands;
pub use distribution::{BUCKET_BOUNDS, Buckets, Quantiles};
pub use front_end::FrontEnd;
pub use handle::Handle;
pub use host::HostRunner;
pub use node::{Node, NodeError, Task, Turn};
pub use options::{LeaderEligibility, NodeOptions, REQUESTS_MAX, SPIN};
pub use outcome::{Failure, GroupOutcome, Reason};
pub use pending::{Pending, PendingCheckpoint, PendingGroup, Responder};
pub use recovery::{RecoverError, RecoveredCluster, Recovery};
pub use replay::{Replay, ReplayError, Replayed};
pub use request::{Consistency, NOTIFICATIONS_MAX, Notification, REQUEST_BYTES_MAX};
pub use restore::{RestoreError, RestoredBackup, restore};
pub use runner::Runner;
pub use session_proxy::GROUPS_MAX;
pub use skip::Skip;
pub use stages::{Stage, StageLatency};
pub use state_machine::{CheckpointView, Context, REPLY_BYTES_MAX, StateMachine, StateReader};
pub use status::{
    CheckpointStatus, CheckpointTaken, Counters, Latencies, PeerStatus, Receiving, Status,
};
