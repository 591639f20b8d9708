//! What each application version means for the commands that exist in all of them.
//!
//! A log must replay to the results that it had when it was written, and a new release must behave
//! like the old one until its version is activated. A command whose result has changed therefore
//! keeps both behaviours, and chooses between them with a [`Dialect`]. `tests/dialects.rs` shows
//! every difference.

/// The behaviour of one application version. Each differs from the one before it as described.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dialect {
    /// Application version 1, which mostly follows Redis 7.0.
    Original,
    /// Application version 2, which follows Valkey 9.1 where that differs.
    Valkey,
    /// Application version 3. An edit of a string is no longer charged for a copy, and the error
    /// for a string that grows too long states the limit.
    InPlaceEdits,
}

impl Dialect {
    pub(crate) fn of(version: u32) -> Self {
        match version {
            ..2 => Self::Original,
            2 => Self::Valkey,
            _ => Self::InPlaceEdits,
        }
    }

    pub(crate) fn is_valkey(self) -> bool {
        self >= Self::Valkey
    }
}
