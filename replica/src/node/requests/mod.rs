//! Client requests, from their arrival to their reply.
//!
//! A request waits in the `inbox` until `admission` finds room for it. A write then goes to
//! `sessions`, which retries it until it is applied, and `proposals` hands it to the `batcher` or
//! forwards it to the leader. A read goes to `reads`. `availability` tracks whether all this works.

mod admission;
pub(super) mod availability;
pub(super) mod batcher;
pub(super) mod clients;
pub(super) mod command_limit;
pub(super) mod inbox;
mod lifecycle;
pub(super) mod log_reads;
pub(super) mod members;
mod proposals;
pub(super) mod reads;
pub(super) mod sessions;
pub(super) mod throttle;
