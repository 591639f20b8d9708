//! How much data the disks of the replicas have room for.
//!
//! Free space differs between replicas, so no command may depend on it. Each replica whose disk is
//! nearly used up reports a limit through the log instead, and the store enforces the reported ones
//! as it does `maxmemory`: at the same slot everywhere, whichever replica a command came through.
//!
//! A report lapses unless it is renewed. A replica that has failed or was removed cannot withdraw
//! its own, and must not limit the others for good.

use crate::collection::{Collection, Kind};
use crate::frame::{put_varint, take_varint};
use crate::tree::Element;
use bytes::BytesMut;

/// For how long a report counts, in replicated time.
pub const DISK_LIMIT_LIFETIME_MS: u64 = 15_000;

/// The error for a command that adds data while a limit of the disks is reached.
pub const DISK_LOW: &str = "OOM command not allowed when disk space is low: delete data, or free \
    disk space. `quorate status` names the replica";

/// A replica's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimit {
    /// The replica.
    pub replica: u16,
    /// The most [`crate::Store::memory_bytes`] for which its disk can hold log and checkpoints.
    /// `u64::MAX` withdraws the report.
    pub bytes: u64,
    /// The limit applies once the data has reached more limits than this, including itself.
    pub tolerated: u8,
}

/// The reports, as a hash by replica, so that savepoints and checkpoints treat them like scripts.
#[derive(Clone, Debug)]
pub(crate) struct Disks(pub(crate) Collection);

impl Default for Disks {
    fn default() -> Self {
        Self(Collection::new(Kind::Hash))
    }
}

/// A report, and the time at which it lapses.
fn decode(element: &Element) -> Option<(DiskLimit, u64)> {
    let replica = u16::from_be_bytes(element.name().try_into().ok()?);
    let (tolerated, mut rest) = element.value().split_first()?;
    let limit = DiskLimit { replica, bytes: take_varint(&mut rest)?, tolerated: *tolerated };
    Some((limit, take_varint(&mut rest)?))
}

impl Disks {
    /// Applies [`crate::Command::DiskLimit`].
    pub(crate) fn update(&mut self, limit: DiskLimit, now_ms: u64) {
        let old = std::mem::take(self);
        let others = old.valid_at(now_ms).filter(|(other, _)| other.replica != limit.replica);
        others.for_each(|(other, until_ms)| self.put(other, until_ms));
        if limit.bytes < u64::MAX {
            self.put(limit, now_ms.saturating_add(DISK_LIMIT_LIFETIME_MS));
        }
    }

    /// Keeps the remaining time of each report while time is set back from `now_ms`.
    pub(crate) fn set_time_back(&mut self, now_ms: u64, by_ms: u64) {
        for (limit, until_ms) in std::mem::take(self).valid_at(now_ms) {
            self.put(limit, until_ms.saturating_sub(by_ms));
        }
    }

    /// The lowest limit that rejects further data beyond `bytes`.
    #[inline]
    pub(crate) fn reached(&self, bytes: impl FnOnce() -> u64, now_ms: u64) -> Option<DiskLimit> {
        if self.0.len() == 0 {
            return None;
        }
        let bytes = bytes();
        let reached = || self.valid_at(now_ms).map(|(it, _)| it).filter(|it| it.bytes <= bytes);
        let count = reached().count();
        reached().filter(|it| usize::from(it.tolerated) < count).min_by_key(|it| it.bytes)
    }

    fn valid_at(&self, now_ms: u64) -> impl Iterator<Item = (DiskLimit, u64)> {
        self.0.elements().iter().filter_map(decode).filter(move |(_, until_ms)| now_ms < *until_ms)
    }

    fn put(&mut self, limit: DiskLimit, until_ms: u64) {
        let mut value = BytesMut::from(&[limit.tolerated][..]);
        put_varint(&mut value, limit.bytes);
        put_varint(&mut value, until_ms);
        self.0.put(&limit.replica.to_be_bytes(), &value);
    }
}
