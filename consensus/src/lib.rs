//! Multi-Paxos as a deterministic state machine without I/O.
//!
//! [`Paxos`] is one replica of the protocol. The replicas agree on one value for each [`Slot`] of a
//! log, and tolerate the failure of any minority. The core reads no clock and takes its randomness
//! from a seed: the same events in the same order yield the same effects. Tests therefore run the
//! production code.
//!
//! # Model
//! Replicas crash and restart, but do not send false data. Links preserve order, or fail visibly.
//! Disks keep what a successful sync covered. Clocks determine when an election starts, never what
//! is chosen; only leases assume a bound on clock rates.
//!
//! Each replica is acceptor, proposer and learner. It accepts the slots of a [`Ballot`] in order,
//! so that one number describes its whole vote. It publishes this vote in a [`Row`] per peer, which
//! overwrites the previous row. Leaders send [`Accept`] records, and everything else is a
//! [`Message`]. The numbered rules in `docs/spec` give the reasons.
//!
//! # Run loop
//! Events enter through the `on_…` methods, [`Paxos::propose`] and [`Paxos::read_index`]. After
//! each event the caller handles the effects:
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
//! Records and rows are created from the newest state when their link has capacity. They are not
//! queued, so a broken link leaves nothing to undo. Without capacity they remain due.
//!
//! # Obligations of the caller
//! * *Drain rule*: after each event, call [`Paxos::poll_persist`] and [`Paxos::poll_message`] until
//!   they return nothing, before the thread blocks. This bounds both queues.
//! * *Durability rule*: make persists durable in the order in which they are polled, and call
//!   [`Paxos::on_persisted`] only then. Report a failed log with [`Paxos::on_log_failure`].
//! * Report every link failure with [`Paxos::on_link_down`] and [`Paxos::on_link_up`], and the
//!   loss of both channels with [`Paxos::on_disconnected`]. Reset the link when
//!   [`Paxos::on_accept`] returns a [`Gap`].
//! * Verify checksums of received data.
//!
//! # Modules
//! [`batch`] is the format of client commands in the log. [`session`] is the replicated table that
//! applies each command exactly once. Both are for the state machine: [`Paxos`] does not read
//! commands.
//!
//! # Why the caller polls
//! The usual interface of a core without I/O is an outbox: a list of messages after each step.
//! Records and rows are most of the traffic. In an outbox they would wait while a link is full, and
//! would have to be removed when it breaks. Here the reset of a link only changes one position per
//! peer. Only one-time events use a queue: control messages, log writes, notices and released
//! reads. The price is the drain rule above.
//!
//! The crate is `no_std` with `alloc`, and `cargo xtask no-io` proves that it cannot reach any I/O.
#![no_std]
#![forbid(unsafe_code)]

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
mod message;
mod paxos;
mod payload;
pub mod prng;
mod protocol_version;
mod role;
#[cfg(feature = "serde")]
mod serialize;
pub mod session;
mod settings;
pub mod trace;
mod types;
mod window;

pub use acceptor::{Persist, PersistNumber};
pub use bootstrap_record::{BootstrapRecord, LostCluster, Origin};
pub use buggify::Buggify;
pub use configuration::{Address, Configuration, ConfigurationError, Configurations, Member};
pub use message::{Accept, Message, Row, RowFlags, Run};
pub use paxos::{
    Change, Gap, LATE_SLOTS, Lag, LogRead, MemberChange, Notice, Paxos, ReadReady,
    ReconfigurationError, Repair, Restored, Shipment, State, TransferError, chosen_by_finalization,
};
pub use payload::{Payload, ReplyPayload};
pub use protocol_version::{PROTOCOL_FIRST, PROTOCOL_NEWEST};
pub use role::RoleName;
pub use settings::Settings;
pub use types::{Ballot, Entry, Incarnation, Nanos, NodeId, Slot, Value, ValueKind};
