//! Commands that work on the data directory of any application's replica. Only `log inspect` allows
//! the replica to be running.

mod commands;
mod inspect;
pub mod log_command;
pub mod recover;
pub mod restore;

pub use commands::{Commands, quote_bytes};
pub use inspect::history_line;
