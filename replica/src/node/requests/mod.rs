//! Client requests, from their arrival to their reply.
//!
//! A request waits in the `inbox` until `admission` finds capacity for it. A write then goes to
//! `sessions`, which retries it until it is applied, and `proposals` hands it to the `batcher` or
//! forwards it to the leader. A read goes to `reads`. `availability` tracks whether all of this is
//! working.
//!
//! ```text
//! Handle, Leadership, LocalClient
//!               |
//!             Inbox ............................................. rejected
//!               |
//!      +--------+--------+
//!      v        v        v
//!   Sessions  Reads  operations ................................. rejected
//!      |
//! - - -|- - - - - - - - - - - - - a copy has been sent - - - - - - - - - -
//!      v
//!   leader's Batcher --> log --> session table --> reply ........ unknown
//! ```
//!
//! Every interface uses this one path, so that they all have the same rules for waiting, timeouts
//! and outages. Exactly one component holds a request at any time, and `Expiry` decides when it
//! fails. Above the dashed line, a failed request has had no effect. Below the line, its outcome is
//! unknown.
//!
//! Commands arrive in batches (`client/batches.rs`), and all of these components handle a batch as
//! one request. A batch is only split if its commands may end differently: when the session's
//! window has no room for all of them, when some are deferred, or when a relayed caller leaves.
//!
//! During an outage, a request from this process waits for its whole timeout, because its caller
//! has no other replica to go to. A request that is relayed for a remote client is rejected after
//! 200 ms, so that the client can fail over.
//!
//! # Why commands have deadlines instead of being cancelled
//!
//! Once a command has been sent, we cannot take it back. It may be sitting in a paused leader's
//! socket, and a cancellation would have to travel the same broken path. A deadline needs no
//! message, and every replica evaluates it identically from the timestamps in the log (rules S4 and
//! S15). Deadlines cost eight bytes per group of commands. They also mean that the ordering
//! guarantee between different sessions relies on the clocks of a majority of the replicas.

mod activation;
mod addresses;
mod admission;
pub(super) mod availability;
pub(super) mod batch_buffer;
pub(super) mod batcher;
pub(super) mod clients;
pub(super) mod command_limit;
mod copies;
pub(super) mod inbox;
mod lifecycle;
pub(super) mod log_reads;
pub(super) mod members;
mod proposals;
pub(super) mod reads;
pub(super) mod sessions;
pub(super) mod throttle;
