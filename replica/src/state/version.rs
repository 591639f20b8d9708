//! Keeps a state machine away from application versions that it does not support (rule V5).
//!
//! The check comes before every value that is applied and every checkpoint that is restored, in a
//! running replica as well as in the offline tools.

use crate::state::state_machine::StateMachine;
use quorate_consensus::Versions;
use serde::{Deserialize, Serialize};
use std::io;

/// The data that this replica has to process belongs to an application version that its binary
/// does not support.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[error(
    "application version {needed} is required, but this binary only supports {supported}. {}",
    self.remedy()
)]
#[non_exhaustive]
pub struct UnsupportedVersion {
    /// The version of the data.
    pub needed: u32,
    /// The versions that the binary supports.
    pub supported: Versions,
}

impl UnsupportedVersion {
    /// Checks that a binary with the `supported` versions can use data of the version `needed`.
    ///
    /// # Errors
    /// Fails if it cannot.
    pub fn check(needed: u32, supported: Versions) -> Result<(), Self> {
        if supported.contains(needed) { Ok(()) } else { Err(Self { needed, supported }) }
    }

    /// Finds this error inside one that applying or restoring has returned.
    pub(crate) fn within(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }

    /// Whether the data is older than the binary, rather than newer.
    pub(crate) fn is_too_old(&self) -> bool {
        self.needed < self.supported.oldest
    }

    fn remedy(&self) -> &'static str {
        if self.is_too_old() {
            "Unless a peer can send a newer state, run a release that still supports it, until a \
             newer version is active and this replica has taken a checkpoint"
        } else {
            "An activated version cannot be rolled back, so run a release that supports it"
        }
    }
}

impl From<UnsupportedVersion> for io::Error {
    fn from(error: UnsupportedVersion) -> Self {
        Self::new(io::ErrorKind::Unsupported, error)
    }
}

/// Returns the versions that `machine` declares, or fails if that is not a valid range.
pub(crate) fn supported_versions(machine: &dyn StateMachine) -> io::Result<Versions> {
    let Versions { oldest, newest } = machine.versions().into();
    if oldest == 0 || oldest > newest {
        return Err(io::Error::other(format!(
            "its application versions range from {oldest} to {newest}; the oldest must be at \
             least 1, and at most the newest"
        )));
    }
    Ok(Versions { oldest, newest })
}
