//! The range of wire versions that each end of a connection announces in its greeting.

use std::fmt;

/// The wire versions that this release speaks between replicas.
///
/// One number covers everything that a link carries: its frames, the [`codec`](crate::codec), RDMA
/// setup and the messages of shard hosts. To change any of them, raise `newest`, and use the new
/// encoding only on links whose [`wire_version`](crate::LinkStatus::wire_version) allows it.
pub const WIRE_VERSIONS: WireVersions = WireVersions { oldest: 5, newest: 6 };

/// An inclusive range of versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WireVersions {
    /// The oldest version that this end still speaks.
    pub oldest: u8,
    /// The newest version that this end speaks.
    pub newest: u8,
}

impl WireVersions {
    /// Whether `version` is in the range.
    #[must_use]
    pub const fn contains(self, version: u8) -> bool {
        self.oldest <= version && version <= self.newest
    }

    /// Returns the version that two ends use, or `None` if they have none in common.
    #[must_use]
    pub fn highest_common(self, other: Self) -> Option<u8> {
        let version = self.newest.min(other.newest);
        (version >= self.oldest.max(other.oldest)).then_some(version)
    }

    /// Encodes the range as its oldest version and the number of later ones.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 2] {
        [self.oldest, self.newest - self.oldest]
    }

    /// The inverse of [`WireVersions::to_bytes`].
    #[must_use]
    pub const fn from_bytes([oldest, later]: [u8; 2]) -> Self {
        Self { oldest, newest: oldest.saturating_add(later) }
    }
}

impl fmt::Display for WireVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "version {}", self.oldest),
            false => write!(f, "versions {} to {}", self.oldest, self.newest),
        }
    }
}
