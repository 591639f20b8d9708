//! Multi-Paxos as a deterministic state machine that does no I/O.
//!
//! [`Paxos`] implements the protocol for one replica. Together, the replicas agree on one value for
//! each [`Slot`] in a log, and they keep working if any minority of them fails. The core never
//! reads a clock and takes its randomness from a seed, so the same events in the same order always
//! produce the same effects. This is what lets the tests run the production code.
//!
//! # Model
//! Replicas may crash and restart, but they never send false data. Links either preserve order or
//! fail visibly. Data survives on disk once it has been synced. Clocks decide when an election
//! starts, but never which value is chosen. Only leases assume a bound on clock rates.
//!
//! Each replica acts as acceptor, proposer and learner. It accepts a [`Ballot`]'s slots in order,
//! so a single number describes its whole vote. It publishes that vote to each peer in a [`Row`], a
//! small status block that overwrites the previous one. Leaders send values in [`Accept`] records,
//! and everything else is a [`Message`]. The numbered rules in `docs/internals/spec` explain why
//! this is safe.
//!
//! # Run loop
//! You feed events in through the `on_…` methods, [`Paxos::propose`] and [`Paxos::read_index`].
//! After each event, you carry out its effects:
//!
//! ```text
//! poll_persist                   -> append to the log, in this order; later: on_persisted(number)
//! next_shipment(peer)            -> write the record to the peer, then shipped(peer, last)
//! row_due(peer), row(peer)       -> write the row to the peer, then row_published(peer)
//! poll_message                   -> send on the control channel
//! next_to_apply                  -> apply, then on_applied(slot); if not in memory: read the log
//! start_reads, poll_read         -> answer reads when their slot is applied
//! poll_log_read                  -> read the log for a peer, then on_log_read
//! poll_notice                    -> report to the operator
//! poll_timeout                   -> call on_time at this time, or earlier
//! ```
//!
//! Records and rows are not queued. They are built from the latest state whenever their link has
//! capacity, and until then the core only remembers that they need to be sent. A broken link
//! therefore leaves nothing to undo.
//!
//! # What the caller must do
//! * **Drain rule:** after each event, and before the thread blocks, call [`Paxos::poll_persist`]
//!   and [`Paxos::poll_message`] until they return nothing. This keeps both queues bounded.
//! * **Durability rule:** make log writes durable in the order in which you polled them, and only
//!   then call [`Paxos::on_persisted`]. If the log fails, report it with [`Paxos::on_log_failure`].
//! * Report every link failure with [`Paxos::on_link_down`] and [`Paxos::on_link_up`], and the loss
//!   of both channels with [`Paxos::on_disconnected`]. Reset the link when [`Paxos::on_accept`]
//!   returns a [`Gap`].
//! * Verify the checksums of received data.
//!
//! # Modules
//! [`batch`] defines how client commands are stored in the log. [`session`] is the replicated table
//! that makes sure each command is applied exactly once. Both are meant for the state machine,
//! since [`Paxos`] itself never looks inside commands.
//!
//! # Why the caller polls
//! A sans-I/O core usually returns an outbox, a list of messages to send after each step. But most
//! of our traffic is records and rows. In an outbox they would pile up while a link is full, and
//! would have to be removed when it breaks. With polling, resetting a link only changes one
//! position per peer. Only one-off events go through a queue: control messages, log writes, notices
//! and confirmed reads. The price is the drain rule above.
//!
//! The crate is `no_std` with `alloc`. CI compiles it for a target that has no standard library, so
//! neither the crate nor its dependencies can use one to reach a socket, file, clock or thread.
//!
//! # Features
//! - `serde` implements `Serialize` and `Deserialize` for the types in a replica's status.
//! - `simd` selects SIMD instructions for checksums at run time, which needs the standard library.
#![no_std]
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

extern crate alloc;

mod acceptor;
pub mod batch;
mod bootstrap_record;
pub mod buggify;
pub mod checksum;
mod configuration;
pub mod contract;
mod fence;
pub mod flow;
mod lineage;
mod message;
mod paxos;
mod payload;
pub mod prng;
mod role;
#[cfg(feature = "serde")]
mod serialize;
pub mod session;
mod settings;
pub mod spin;
mod stamp;
pub mod trace;
mod types;
mod version;
mod window;

pub use acceptor::{Persist, PersistNumber};
pub use bootstrap_record::{BootstrapRecord, LostCluster, Origin};
pub use buggify::Buggify;
pub use configuration::{Address, Configuration, ConfigurationError, Configurations, Member};
pub use lineage::Lineage;
pub use message::{Accept, Message, Row, RowFlags, Run, SourceState};
pub use paxos::{
    ActivationError, Change, Decision, Gap, LATE_SLOTS, Lag, LogRead, MemberChange, Notice, Paxos,
    ReadReady, ReconfigurationError, Repair, Restored, Shipment, State, TransferError,
    chosen_by_finalization,
};
pub use payload::{Payload, ReplyPayload};
pub use role::RoleName;
pub use settings::Settings;
pub use stamp::Stamp;
pub use types::{Ballot, Entry, FirstRound, Incarnation, Nanos, NodeId, Slot, Value, ValueKind};
pub use version::{
    PROTOCOL_CANONICAL, PROTOCOL_FIRST, PROTOCOL_KEPT_NAMES, PROTOCOL_NAMED_DATA, PROTOCOL_NEWEST,
    PROTOCOL_ONE_GRACE, PROTOCOL_SESSIONS, Versions,
};
