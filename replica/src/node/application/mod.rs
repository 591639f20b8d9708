//! The state machine of a replica, which works between the replica's turns.
//!
//! A turn hands out committed values and confirmed reads as a [`Task`]. The task takes the state
//! machine with it, so the replica can run further turns while the task runs. If a command takes
//! long, the standby thread runs these turns, and the replica continues to vote and to send
//! heartbeats.

mod state;
mod steps;
mod task;
#[cfg(test)]
mod tests;

pub(super) use state::Application;
pub(super) use task::Frozen;
pub use task::Task;
