//! What each application version means for the commands that exist in all of them.
//!
//! A log must replay to the results that it had when it was written, and a new release must behave
//! like the old one until its version is activated. A command whose result has changed therefore
//! keeps both behaviours, and chooses between them with a [`Dialect`]. `tests/dialects.rs` shows
//! every difference.

/// Whose answers the store gives where Redis and Valkey, or our earlier choices, differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// Application version 1, which mostly follows Redis 7.0.
    Original,
    /// Application version 2, which follows Valkey 9.1.
    Valkey,
}

impl Dialect {
    pub(crate) fn of(version: u32) -> Self {
        if version < 2 { Self::Original } else { Self::Valkey }
    }

    pub(crate) fn is_valkey(self) -> bool {
        self == Self::Valkey
    }
}
