//! Commands that work on the data directory of any application's replica. Only `log inspect` allows
//! the replica to be running.

mod commands;
mod inspect;
pub mod log_command;
pub mod recover;
pub mod restore;

pub use commands::{Commands, quote_bytes};
pub use inspect::history_of;

use crate::server::Server;
use anyhow::Result;
use quorate::ApplicationIdentity;
use quorate::errors::OpenError;
use quorate_pmem_log::{FileMedium, LogReader};
use std::path::Path;

/// Whether the server has written the log in `directory`.
///
/// # Errors
/// If there is no readable log.
pub fn is_written_by(directory: &Path, server: &dyn Server) -> Result<bool> {
    let log = LogReader::open_live(directory)?;
    let application = ApplicationIdentity::of_log(&log, server.machine().as_deref());
    Ok(server.commands_of(application.name()).is_some())
}

/// Checks that a replica could open the log in `directory`.
///
/// # Errors
/// Says why it could not.
pub fn check_log(directory: &Path) -> Result<(), OpenError> {
    LogReader::open(directory).map(drop)
}

/// Whether a replica is running in `directory`.
#[must_use]
pub fn is_in_use(directory: &Path) -> bool {
    matches!(FileMedium::open_read_only(directory), Err(OpenError::Locked { .. }))
}
