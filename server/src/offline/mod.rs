//! Commands that work on a replica's directory. Only `log inspect` and `replay` allow the replica
//! to be running.

mod inspect;
pub mod log_command;
pub mod recover;
pub mod replay;
pub mod restore;
