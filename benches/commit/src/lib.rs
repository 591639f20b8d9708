//! Benchmarks a commit over shared memory, using only the public API. The setup is a leader and one
//! follower with a CPU core each, an empty state machine, and 64-byte commands.
//!
//! The client runs inside the leader as a [`quorate::front_end::FrontEnd`]. [`measure`] reports the
//! latency that it sees. [`run_lockstep`] runs the workload whose instructions `.ci/instructions`
//! counts.
#![forbid(unsafe_code)]

mod cluster;
mod latency;
mod lockstep;
mod shards;

pub use cluster::{Mode, Nothing, two_cores};
pub use latency::{Latency, Load, follow, measure};
pub use lockstep::run_lockstep;
pub use shards::measure_shard;

/// The command that every measurement proposes.
pub const COMMAND: [u8; 64] = [7; 64];
