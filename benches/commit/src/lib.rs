//! A commit over shared memory, through the public interface: a leader and one follower with a
//! core each, an empty state machine, and commands of 64 bytes.
//!
//! The client is a [`quorate::front_end::FrontEnd`] of the leader. [`measure`] takes its latency,
//! and [`run_lockstep`] is the program whose instructions `.ci/instructions` counts.
#![forbid(unsafe_code)]

mod cluster;
mod latency;
mod lockstep;
mod shards;

pub use cluster::{Mode, Nothing, two_cores};
pub use latency::{Latency, Load, follow, measure};
pub use lockstep::run_lockstep;
pub use shards::measure_shard;

/// The command of every measurement.
pub const COMMAND: [u8; 64] = [7; 64];
