//! The protocol's basic types: [`NodeId`], [`Ballot`], [`Slot`], [`Value`], [`Entry`].

use crate::Payload;
use core::fmt;

/// A cluster member's ID, in `1..=65535`. 0 means "no replica".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u16);

impl From<u16> for NodeId {
    fn from(number: u16) -> Self {
        Self(number)
    }
}

impl core::str::FromStr for NodeId {
    type Err = core::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

/// A proposal number. Ballots are totally ordered, by round and then by proposer, so that no two
/// proposers own the same one (Lamport, "The Part-Time Parliament", section 2.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ballot {
    /// Grows with every election. Uses 48 bits.
    pub round: u64,
    /// The proposer.
    pub node: NodeId,
}

impl Ballot {
    /// Below the ballots of all proposers.
    pub const ZERO: Self = Self { round: 0, node: NodeId(0) };
    /// The largest round that [`Ballot::pack`] can encode.
    pub const ROUND_MAX: u64 = (1 << 48) - 1;

    /// `round << 16 | node`, which has the same order as the ballot.
    #[must_use]
    pub const fn pack(self) -> u64 {
        (self.round << 16) | self.node.0 as u64
    }

    /// The inverse of [`Ballot::pack`].
    #[must_use]
    pub const fn unpack(word: u64) -> Self {
        Self { round: word >> 16, node: NodeId((word & 0xffff) as u16) }
    }
}

/// Where the rounds of a replica's own ballots begin (rule N12).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstRound {
    /// Above the rounds that it has seen, as usual.
    Any,
    /// Also above this round.
    Above(u64),
    /// It must not campaign until it knows.
    Unknown,
}

/// A position in the log, starting at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Slot(pub u64);

impl Slot {
    /// The position before the first slot.
    pub const ZERO: Self = Self(0);

    /// The next slot.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The previous slot. [`Slot::ZERO`] is its own predecessor.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// A random number that distinguishes one disk, or one connection epoch, from the next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Incarnation(pub u64);

/// The kind of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ValueKind {
    /// An empty value. It fills gaps, and is a new leader's first entry.
    Noop = 0,
    /// A batch of client commands in the format of [`crate::batch`].
    Commands = 1,
    /// A [`crate::Configuration`].
    Configuration = 2,
}

impl ValueKind {
    /// Decodes the kind byte of a record.
    #[must_use]
    pub const fn from_u8(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Noop),
            1 => Some(Self::Commands),
            2 => Some(Self::Configuration),
            _ => None,
        }
    }
}

/// A proposed value: opaque bytes and their checksum.
///
/// The proposer computes the checksum once. Links, logs and replicas verify it, but never replace
/// it.
#[derive(Clone, PartialEq, Eq)]
pub struct Value {
    /// The format of `bytes`.
    pub kind: ValueKind,
    /// The [checksum](crate::checksum::of) of `bytes`.
    pub checksum: u64,
    /// The payload.
    pub bytes: Payload,
}

impl Value {
    /// Payloads of at least this length have their own buffer, which is at most twice their size.
    /// An in-memory log or a state machine may therefore hold on to such a payload instead of
    /// copying it, without pinning much other memory.
    pub const LARGE_BYTES: usize = 256 << 10;

    /// Creates a value, and computes its checksum.
    #[inline]
    #[must_use]
    pub fn new(kind: ValueKind, bytes: impl Into<Payload>) -> Self {
        let bytes = bytes.into();
        Self { kind, checksum: crate::checksum::of(&bytes), bytes }
    }

    /// A value without content.
    #[must_use]
    pub const fn noop() -> Self {
        Self { kind: ValueKind::Noop, checksum: crate::checksum::EMPTY, bytes: Payload::new() }
    }
}

/// A value that was accepted for a slot under a ballot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The slot.
    pub slot: Slot,
    /// The ballot under which the value was accepted.
    pub ballot: Ballot,
    /// The value.
    pub value: Value,
}

/// Monotonic time in nanoseconds since an origin that the caller chooses. The core never reads a
/// clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Nanos(pub u64);

impl Nanos {
    /// One millisecond.
    pub const MILLISECOND: Self = Self(1_000_000);
    /// Never.
    pub const MAX: Self = Self(u64::MAX);

    /// Converts from milliseconds.
    #[must_use]
    pub const fn from_millis(milliseconds: u64) -> Self {
        Self(milliseconds * 1_000_000)
    }

    /// The time since `earlier`; 0 if that is in the future.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Self {
        Self(self.0.saturating_sub(earlier.0))
    }
}

impl core::ops::Add for Nanos {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.node.0)
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b{}.{}", self.round, self.node.0)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}", self.0)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "i{:016x}", self.0)
    }
}

impl fmt::Debug for Nanos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}ms", self.0 / 1_000_000, self.0 / 1_000 % 1_000)
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ValueKind::Noop => write!(f, "noop"),
            kind => write!(f, "{kind:?}[{} B, {:016x}]", self.bytes.len(), self.checksum),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_ballots_keep_their_order() {
        let ballots = [(0, 0), (0, 1), (1, 0), (1, 65_535), (2, 1), (Ballot::ROUND_MAX, 65_535)];
        let ballots = ballots.map(|(round, node)| Ballot { round, node: NodeId(node) });
        for pair in ballots.windows(2) {
            assert!(pair[0] < pair[1] && pair[0].pack() < pair[1].pack());
        }
        for ballot in ballots {
            assert_eq!(Ballot::unpack(ballot.pack()), ballot);
        }
    }
}
