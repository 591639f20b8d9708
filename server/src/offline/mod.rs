//! Commands that work on the directory of a stopped replica.

pub mod log_command;
pub mod recover;
pub mod replay;
pub mod restore;
