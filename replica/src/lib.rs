//! A replica: the consensus core, a transport, a log and the application's state machine.
//!
//! [`Node`] runs turn by turn and takes time as an argument. [`Runner`] drives it on threads of its
//! own. Clients in the same process use a [`Handle`]: a request gets a reply or a [`Failure`],
//! which states whether it may have taken effect. Applications implement [`StateMachine`].
//!
//! | module | content |
//! | --- | --- |
//! | `node` | the turn, and the parts of a replica that it coordinates |
//! | `links` | the channels to the peers: rings, rows and messages |
//! | `client` | requests of this process, and their replies |
//! | `state` | what is replicated: the state machine, sessions, time, digests |
//! | `checkpoint` | the worker that writes, reads and restores checkpoints |
//! | [`threads`] | the main and the standby thread |
//! | `status` | status and [`metrics`] |
//! | `offline` | recovery, replay and restore of a stopped replica's directory |
//!
//! Guarantees, all tested:
//! * A turn never waits for a client, a peer or the state machine. In the steady state it allocates
//!   no memory per command (`tests/protocol/tests/allocations.rs`).
//! * Every queue has a named limit. Requests beyond it fail.
//! * A reply is sent after its command is durable at a majority and applied here.
#![forbid(unsafe_code)]

mod arena;
mod checkpoint;
mod client;
mod clock;
mod links;
mod node;
mod offline;
mod options;
mod random;
mod state;
mod status;
pub mod threads;

pub use checkpoint::view::CheckpointView;
pub use checkpoint::{CheckpointSteps, IMAGE_PIECE_BYTES};
pub use client::admin::{BackupError, INIT_GRACE};
pub use client::commands::Commands;
pub use client::handle::Handle;
pub use client::leadership::Leadership;
pub use client::local_client::{LocalClient, Reply};
pub use client::operations::Initialized;
pub use client::outcome::{Committed, Failure, GroupOutcome, LogEvent, Reason};
pub use client::pending::{Pending, PendingReplies, Responder, WaitingWork};
pub use client::request::{Consistency, Notification, REQUEST_BYTES_MAX};
pub use client::subscription::Subscription;
pub use client::view::View;
pub use clock::Clock;
pub use node::{GROUPS_MAX, Node, NodeError, Task, Turn};
pub use offline::recovery::{RecoverError, RecoveredCluster, Recovery};
pub use offline::replay::{HistoryStart, Replay, ReplayError, Replayed, Target};
pub use offline::restore::{
    RestoreError, RestoredBackup, check_backup, import, restore, restore_into, verify_backup,
};
pub use offline::skip::Skip;
pub use options::{
    COMMAND_BYTES_LIMIT, Internals, LeaderEligibility, NodeOptions, OptionError, REQUESTS_MAX, SPIN,
};
pub use random::random;
pub use state::durable::{Durable, DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile};
pub use state::durable::{Syncer, pack_files, unpack_files};
pub use state::guard::{Fault, guard};
pub use state::state_machine::{
    AnyStateMachine, AnyView, CommandFilter, Context, Describer, REPLY_BYTES_MAX, StateMachine,
    no_view,
};
pub use status::distribution::{BUCKET_BOUNDS, Buckets, Quantiles};
pub use status::metrics;
pub use status::stages::{Stage, StageLatency};
pub use status::{
    Availability, CheckpointStatus, CheckpointTaken, Counters, Latencies, PeerStatus, Problem,
    Receiving, Status,
};
pub use threads::front_end::FrontEnd;
pub use threads::runner::Runner;
