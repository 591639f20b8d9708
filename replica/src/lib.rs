//! A single Quorate replica. This crate connects the consensus core to a transport, a log and your
//! state machine. Most applications use it through the `quorate` crate, which re-exports its public
//! types.
//!
//! You implement [`StateMachine`], and send requests to it through a [`Handle`]. Each request gets
//! either a reply or a [`Failure`], which tells you whether the request may have taken effect.
//!
//! [`Node`] contains the replica's event loop. It runs one iteration at a time (a [`Turn`]) and
//! takes the current time as an argument, so the simulator can run the same code as production.
//! A [`threads::Driver`] runs a `Node` on its own threads.
//!
//! | module | contents |
//! | --- | --- |
//! | `node` | the event loop and the components that it coordinates |
//! | `links` | the channels to the peers: rings, rows and messages |
//! | `client` | requests from this process, and their replies |
//! | `state` | the replicated state: state machine, sessions, time and digests |
//! | `events` | the retained events, and their subscribers |
//! | `checkpoint` | the worker that writes, reads and restores checkpoints |
//! | [`threads`] | the main thread and the standby thread |
//! | `status` | the status, the health verdict and [`metrics`] |
//! | `offline` | recovery, replay and restore of a stopped replica's directory |
//!
//! The tests check these guarantees:
//! * The event loop never waits for a client, a peer or the state machine. In the steady state it
//!   does not allocate memory per command (`tests/protocol/tests/allocations.rs`).
//! * Every queue has a named limit, and requests beyond the limit fail.
//! * A reply is only sent after its command is durable on a majority and has been applied on this
//!   replica.
#![forbid(unsafe_code)]

mod arena;
mod budgets;
mod checkpoint;
mod client;
mod clock;
mod events;
mod identity;
mod links;
mod logging;
mod node;
mod offline;
mod options;
mod random;
mod state;
mod status;
mod text;
pub mod threads;

pub use budgets::Budgets;
pub use checkpoint::view::CheckpointView;
pub use checkpoint::{CheckpointSteps, IMAGE_PIECE_BYTES};
pub use client::absences::Absences;
pub use client::admin::{BackupError, INIT_GRACE};
pub use client::commands::Commands;
pub use client::completion::{Completer, Relay, Ticket};
pub use client::consistency::Consistency;
pub use client::group::{RENEWALS_MAX, RemoteGroup};
pub use client::handle::Handle;
pub use client::leadership::Leadership;
pub use client::local_client::{LocalClient, Reply};
pub use client::mailbox::Mailbox;
pub use client::notification::Notification;
pub use client::operations::Initialized;
pub use client::outcome::{Committed, Failure, GroupOutcome, LogEvent, Reason};
pub use client::pending::{Pending, PendingReplies, PendingWithSlot, Responder};
pub use client::port::PortRequests;
pub use client::port_client::{Letter, PortClient, PortOutcome, SubscriptionFilter};
pub use client::quota::REQUEST_BYTES_MAX;
pub use client::shards::{Served, ShardEntry, Shards};
pub use client::subscription::Subscription;
pub use client::view::View;
pub use client::waiting::{Waiter, WaitingWork};
pub use clock::Clock;
pub use events::feed::{Event, EventPage, EventSource, Feed};
pub use events::position::{InvalidPosition, Position};
pub use identity::schema::{Schema, Shape, ShapeNode, ShapePart};
pub use identity::stored::check_directory;
pub use identity::unnamed::UNVERSIONED_ACTIVATION;
pub use identity::{ApplicationIdentity, ApplicationMismatch, MachineKind};
pub use logging::replica_span;
pub use node::{GROUPS_MAX, Node, NodeError, Task, Turn, needed_log};
pub use offline::recovery::{RecoverError, RecoveredCluster, Recovery};
pub use offline::replay::{Emitted, HistoryStart, Replay, Replayed, Step, Target};
pub use offline::replay_error::ReplayError;
pub use offline::restore::{
    RestoreError, RestoredBackup, check_backup, identify_backup, import, restore, restore_into,
    verify_backup,
};
pub use offline::skip::Skip;
pub use options::{
    COMMAND_BYTES_LIMIT, Internals, LeaderEligibility, NodeOptions, OptionError, REQUESTS_MAX,
    SPIN, UnstableOptions,
};
pub use random::random;
pub use state::call::Call;
pub use state::callback::Callback;
pub use state::durable::{Durable, DurableStateMachine, Snapshot, Syncer};
pub use state::files::{ReceivedFiles, SnapshotFile, pack_files, unpack_files};
pub use state::guard::{Fault, guard, may_block};
pub use state::hooks::ExecutionHooks;
pub use state::scope::{Effects, SessionRequest};
pub use state::state_machine::{
    AnyStateMachine, AnyView, CommandFilter, Context, Describer, REPLY_BYTES_MAX, StateMachine,
    no_view,
};
pub use state::version::UnsupportedVersion;
pub use status::distribution::{BUCKET_BOUNDS, Buckets, Quantiles};
pub use status::metrics;
pub use status::stages::{Stage, StageLatency};
pub use status::{
    ApplicationProblem, Availability, CheckpointStatus, CheckpointTaken, ClientTraffic, Copies,
    Counters, EVIDENCE_TIMEOUT, EventStatus, HostReport, Latencies, PeerStatus, Problem, Report,
    ServiceInfo, Severity, ShardReport, SnapshotTransfer, Status, Verdict, name_shards,
};
pub use text::{escape, is_unprintable};
pub use threads::front_end::FrontEnd;
