//! [`Position`], which identifies an event on every replica.

use bytes::{Buf, BufMut};
use quorate_consensus::Slot;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// An event's slot, and the number of events that were emitted before it in that slot.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub(crate) struct Place(pub(crate) Slot, pub(crate) u32);

impl Place {
    pub(crate) fn put(self, out: &mut impl BufMut) {
        out.put_u64_le(self.0.0);
        out.put_u32_le(self.1);
    }

    pub(crate) fn take(bytes: &mut impl Buf) -> Option<Self> {
        Some(Self(Slot(bytes.try_get_u64_le().ok()?), bytes.try_get_u32_le().ok()?))
    }
}

/// A point in the sequence of all events. It means the same on every replica, also after restarts.
///
/// Store the position of the last event that you have handled, and subscribe after it to go on. You
/// can store it as text, as [bytes](Position::to_bytes) or with serde. Later events have higher
/// positions, whatever their topics.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Position {
    pub(crate) place: Place,
    /// Identifies the history that the slot belongs to, because a restored cluster uses slots again
    /// (rule F3). 0 matches any history.
    pub(crate) era: u64,
}

impl Position {
    /// The position before the first event.
    pub const START: Self = Self { place: Place(Slot::ZERO, 0), era: 0 };

    /// The position after all events of `slot`. Use it with the slot of a reply or a view, to
    /// follow the changes since then.
    #[must_use]
    pub const fn after(slot: Slot) -> Self {
        Self { place: Place(slot, u32::MAX), era: 0 }
    }

    /// The slot that has emitted the event. A read with [`crate::Consistency::AtLeast`] and this
    /// slot sees the change that the event reports.
    #[must_use]
    pub const fn slot(self) -> Slot {
        self.place.0
    }

    /// Encodes the position. Every later release can decode it.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 20] {
        let mut bytes = [0; 20];
        let mut out = &mut bytes[..];
        self.place.put(&mut out);
        out.put_u64_le(self.era);
        bytes
    }

    /// The inverse of [`Position::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: [u8; 20]) -> Self {
        let mut rest = &bytes[..];
        let place = Place(Slot(rest.get_u64_le()), rest.get_u32_le());
        Self { place, era: rest.get_u64_le() }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}@{:016x}", self.place.0.0, self.place.1, self.era)
    }
}

/// The text is not what [`Position`] displays.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not an event position, which looks like `812.3@5f0c2a91d4e7b386`")]
pub struct InvalidPosition(String);

impl FromStr for Position {
    type Err = InvalidPosition;

    /// Ignores white space and a byte order mark around the position, as a file may have them.
    fn from_str(text: &str) -> Result<Self, InvalidPosition> {
        let parse = || {
            let (slot, rest) = text.trim_start_matches('\u{feff}').trim().split_once('.')?;
            // The fixed length exposes a file that was cut short.
            let (index, era) = rest.split_once('@').filter(|(_, era)| era.len() == 16)?;
            let place = Place(Slot(slot.parse().ok()?), index.parse().ok()?);
            Some(Self { place, era: u64::from_str_radix(era, 16).ok()? })
        };
        parse().ok_or_else(|| InvalidPosition(text.chars().take(80).collect()))
    }
}
