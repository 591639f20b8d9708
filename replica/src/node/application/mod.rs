//! Runs the application's state machine between iterations of the event loop.
//!
//! The event loop hands out committed values and confirmed reads as a [`Task`]. The task takes the
//! state machine with it, so the loop can keep running while the task executes. If a command takes
//! a long time, the standby thread runs the loop, and the replica keeps voting and sending
//! heartbeats.

mod state;
mod steps;
mod task;
#[cfg(test)]
mod tests;

pub(super) use state::{Application, LONG_TASK};
pub use task::Task;
