//! Protocol versions and application versions. Both active versions are part of the configuration,
//! so all replicas switch at the same slot (rules V1 to V5).

use core::fmt;
use core::ops::RangeInclusive;

/// The oldest protocol version. Every release supports it.
pub const PROTOCOL_FIRST: u16 = 1;

/// The protocol version that allows log format 6, bootstrap record format 3, and the application's
/// name in checkpoints and backups.
pub const PROTOCOL_NAMED_DATA: u16 = 3;

/// The protocol version that allows named sessions, events and timestamps with a fraction, and that
/// protects sessions and replies from other clients (rule V9).
pub const PROTOCOL_SESSIONS: u16 = 4;

/// The protocol version from which typed replies and events list hash maps and hash sets in sorted
/// order, and typed events carry an outline of their type (rule V10).
pub const PROTOCOL_CANONICAL: u16 = 5;

/// The protocol version from which no client can end or hold a session that the state machine keeps
/// (rule S22).
pub const PROTOCOL_KEPT_NAMES: u16 = 5;

/// The protocol version from which a named session gets one grace period per renewal, needs no
/// timestamps while it is renewed (rule S21), and can be ended by an operator.
pub const PROTOCOL_ONE_GRACE: u16 = 5;

/// The newest protocol version that this release supports. A leader activates it once all members
/// support it (rule V2).
///
/// A version's features must not be sent or logged before
/// [`Configuration::protocol`](crate::Configuration::protocol) allows them.
pub const PROTOCOL_NEWEST: u16 = 5;

/// The application versions that a binary supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Versions {
    /// The oldest version, at least 1.
    pub oldest: u32,
    /// The newest version, at least `oldest`.
    pub newest: u32,
}

impl Versions {
    /// Whether `version` is one of these.
    #[must_use]
    pub const fn contains(self, version: u32) -> bool {
        self.oldest <= version && version <= self.newest
    }
}

/// Only version 1, which is what an application supports unless it declares otherwise.
impl Default for Versions {
    fn default() -> Self {
        Self { oldest: 1, newest: 1 }
    }
}

impl From<RangeInclusive<u32>> for Versions {
    fn from(range: RangeInclusive<u32>) -> Self {
        Self { oldest: *range.start(), newest: *range.end() }
    }
}

/// "version 1" or "versions 1 to 3".
impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.oldest == self.newest {
            write!(f, "version {}", self.oldest)
        } else {
            write!(f, "versions {} to {}", self.oldest, self.newest)
        }
    }
}
