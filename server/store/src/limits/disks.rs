//! Limits the data set to what the replicas' disks can hold.
//!
//! Free disk space differs between replicas, so no command may depend on it directly. Instead, a
//! replica whose disk is nearly full reports a limit through the log. The store enforces reported
//! limits in the same way as `maxmemory`, so they take effect at the same slot everywhere, no
//! matter which replica a command was sent to.
//!
//! There are two kinds of reports. If the disk is simply small, the limit stays until the replica
//! withdraws it, even while that replica is down. The replica will have to apply everything that
//! was written in the meantime, and could never checkpoint a larger state. If the disk is full
//! because of other files, the limit expires unless it is renewed. That is a fault on one host, and
//! must not restrict the others forever.
//!
//! # Why there is also a hard limit
//!
//! If a checkpoint no longer fits on disk, the cluster is stuck permanently. The log cannot be
//! trimmed, and eventually has no space left even for a command that deletes data. The reported
//! limit is therefore a soft limit, with a hard limit one sixteenth above it (see `headroom.rs`).
//! Replicas leave enough disk space for that extra sixteenth.

use crate::data::collection::{Collection, Kind};
use crate::data::tree::Element;
use crate::formats::frame::{put_varint, take_varint};
use crate::store::Store;
use bytes::BytesMut;

/// How long a report about a shared disk stays valid, in replicated time.
pub const DISK_LIMIT_LIFETIME_MS: u64 = 15_000;

/// The error for a command that adds data after a disk's soft limit has been reached.
pub const DISK_LOW: &str = "OOM command not allowed when disk space is low. Delete data, or free disk space. `quorate \
     status` shows which replica is affected";

/// Cached scripts may use at most a disk limit divided by this number.
const SCRIPTS_PART: u64 = 16;

/// A replica's report of how much data its disk can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimit {
    /// The replica's ID.
    pub replica: u16,
    /// The largest [`crate::Store::stored_bytes`] for which the log and checkpoints still fit on
    /// the disk. `u64::MAX` withdraws the report.
    pub bytes: u64,
    /// How many replicas may be out of space before this limit applies. It is 0 for a small disk.
    /// For a shared disk, it is the number of voters that the cluster can lose while keeping a
    /// quorum.
    pub tolerated: u8,
    /// Whether most of the disk is used by other files. Such a report expires unless it is renewed.
    pub is_shared: bool,
}

impl DiskLimit {
    /// The maximum size of a request, or of a script's effects, on a disk that can hold
    /// `data_bytes` of data. Commands take up log space regardless of what they leave in the store,
    /// and a log that is filled by a single command cannot be trimmed.
    pub fn command_bytes_max(data_bytes: u64) -> u64 {
        // This leaves space for a pipeline of deletions, even if other files have pushed the limit
        // down to 0.
        const ALWAYS_PERMITTED_BYTES: u64 = 2 << 20;
        (data_bytes / 4).max(ALWAYS_PERMITTED_BYTES)
    }
}

/// The reports, stored as a hash keyed by replica, so that savepoints and checkpoints can handle
/// them like the script cache.
#[derive(Clone, Debug)]
pub(crate) struct Disks(pub(crate) Collection);

impl Default for Disks {
    fn default() -> Self {
        Self(Collection::new(Kind::Hash))
    }
}

/// Decodes a report and the time at which it expires.
fn decode(element: &Element) -> Option<(DiskLimit, u64)> {
    let replica = u16::from_be_bytes(element.name().try_into().ok()?);
    let (tolerated, mut rest) = element.value().split_first()?;
    let bytes = take_varint(&mut rest)?;
    let until_ms = take_varint(&mut rest)?;
    let is_shared = until_ms < u64::MAX;
    Some((DiskLimit { replica, bytes, tolerated: *tolerated, is_shared }, until_ms))
}

impl Store {
    /// The size of everything in a checkpoint that clients can grow: the data, the scripts and the
    /// subscription names.
    pub fn stored_bytes(&self) -> u64 {
        let names: usize = self.subscriptions.0.values().map(Collection::bytes).sum();
        (self.memory_bytes() + self.scripts.bytes() + names) as u64
    }

    /// Returns the disk limit that currently causes commands that add data to fail, if any.
    pub fn reached_disk_limit(&self) -> Option<DiskLimit> {
        self.disks.reached(|| self.stored_bytes(), self.time_ms)
    }

    /// Returns the replica with the lowest non-expiring limit.
    #[inline]
    pub fn smallest_disk(&self) -> Option<u16> {
        if self.disks.0.len() == 0 {
            return None;
        }
        let lasting = self.disks.valid_at(self.time_ms).filter(|(limit, _)| !limit.is_shared);
        lasting.min_by_key(|(limit, _)| limit.bytes).map(|(limit, _)| limit.replica)
    }

    /// Whether a script cache of `bytes` bytes would exceed its share of a disk limit.
    pub(crate) fn scripts_exceed_disk_share(&self, bytes: usize) -> bool {
        self.disks.reached(|| bytes as u64 * SCRIPTS_PART, self.time_ms).is_some()
    }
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

    /// Shifts the reports' expiry times when replicated time is set back from `now_ms`, so that
    /// each keeps its remaining lifetime.
    pub(crate) fn set_time_back(&mut self, now_ms: u64, by_ms: u64) {
        for (limit, until_ms) in std::mem::take(self).valid_at(now_ms) {
            self.put(limit, until_ms.saturating_sub(by_ms));
        }
    }

    /// Returns the lowest limit that rejects new data when the store's size is `bytes`.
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

    /// The smallest store size at which new data is rejected.
    #[inline]
    pub(crate) fn lowest(&self, now_ms: u64) -> Option<u64> {
        if self.0.len() == 0 {
            return None;
        }
        let limits = self.valid_at(now_ms).map(|(limit, _)| limit.bytes);
        limits.filter(|bytes| self.reached(|| *bytes, now_ms).is_some()).min()
    }

    fn valid_at(&self, now_ms: u64) -> impl Iterator<Item = (DiskLimit, u64)> {
        self.0.elements().iter().filter_map(decode).filter(move |(_, until_ms)| now_ms < *until_ms)
    }

    fn put(&mut self, limit: DiskLimit, until_ms: u64) {
        let mut value = BytesMut::from(&[limit.tolerated][..]);
        put_varint(&mut value, limit.bytes);
        put_varint(&mut value, if limit.is_shared { until_ms } else { u64::MAX });
        self.0.put(&limit.replica.to_be_bytes(), &value);
    }
}
