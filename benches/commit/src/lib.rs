//! Benchmarks a commit over shared memory, using only the public API. The setup is a leader and one
//! follower with a CPU core each, an empty state machine, and 64-byte commands.
//!
//! The client runs inside the leader as a [`quorate::front_end::FrontEnd`]. [`measure`] reports the
//! latency that it sees. [`run_lockstep`] and [`run_waves`] run the workloads whose instructions
//! `.ci/instructions` counts, and [`serve_loads`] runs those of `benches/nics/run`.
//! [`compare_encryption`] and [`measure_events`] are the exceptions: they run three replicas over
//! TCP.
#![forbid(unsafe_code)]

mod cluster;
mod encryption;
mod events;
mod latency;
mod lockstep;
mod nics;
mod shards;
mod waves;

pub use cluster::{Mode, Nothing, two_cores};
pub use encryption::compare_encryption;
pub use events::{measure_events, run_followers, run_subscribers};
pub use latency::{Latency, Load, follow, measure};
pub use lockstep::run_lockstep;
pub use nics::serve_loads;
pub use shards::measure_shard;
pub use waves::run_waves;

/// The command that every measurement proposes.
pub const COMMAND: [u8; 64] = [7; 64];
