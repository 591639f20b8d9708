//! How much data the disks of the replicas have room for.
//!
//! Free space differs between replicas, so no command may depend on it. Each replica whose disk is
//! nearly used up reports a limit through the log instead, and the store enforces the reported ones
//! as it does `maxmemory`: at the same slot everywhere, whichever replica a command came through.
//!
//! The limit of a small disk lasts until it is withdrawn, also while its replica is down: that has
//! to apply all that is written meanwhile, and could never checkpoint a larger state. A limit that
//! is due to other files lapses unless it is renewed. It is a fault of one machine, and must not
//! limit the others for good.
//!
//! # Why there is also a ceiling
//!
//! A state whose checkpoint does not fit the disk stops the cluster for good: the log cannot be
//! trimmed, and at last has no room for a deletion. So the limit has a ceiling a sixteenth above it
//! (`room.rs`). The disks have room for that sixteenth.

use crate::data::collection::{Collection, Kind};
use crate::data::tree::Element;
use crate::formats::frame::{put_varint, take_varint};
use crate::store::Store;
use bytes::BytesMut;

/// For how long a report about a shared disk counts, in replicated time.
pub const DISK_LIMIT_LIFETIME_MS: u64 = 15_000;

/// The error for a command that adds data while a limit of the disks is reached.
pub const DISK_LOW: &str = "OOM command not allowed when disk space is low: delete data, or free \
    disk space. `quorate status` names the replica";

/// Cached scripts may take this fraction of a limit.
const SCRIPTS_PART: u64 = 16;

/// A replica's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimit {
    /// The replica.
    pub replica: u16,
    /// The most [`crate::Store::stored_bytes`] for which its disk can hold log and checkpoints.
    /// `u64::MAX` withdraws the report.
    pub bytes: u64,
    /// The number of replicas that may be out of space before this limit applies. It is 0 for a
    /// small disk. For a shared one, it is the number of voters that the quorum can spare.
    pub tolerated: u8,
    /// Whether other files take most of the disk. Such a report lapses.
    pub is_shared: bool,
}

impl DiskLimit {
    /// The longest request, and the longest effects of a script, where a disk has room for this
    /// much data. They pass through the log whatever they leave in the store, and a log that a
    /// single command fills cannot be trimmed.
    pub fn command_bytes_max(data_bytes: u64) -> u64 {
        // A pipeline of deletions fits this, also where other files have left a limit of 0.
        const ALWAYS_PERMITTED_BYTES: u64 = 2 << 20;
        (data_bytes / 4).max(ALWAYS_PERMITTED_BYTES)
    }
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
    let bytes = take_varint(&mut rest)?;
    let until_ms = take_varint(&mut rest)?;
    let is_shared = until_ms < u64::MAX;
    Some((DiskLimit { replica, bytes, tolerated: *tolerated, is_shared }, until_ms))
}

impl Store {
    /// The size of everything that a checkpoint contains and that clients can enlarge: the data,
    /// the scripts, and the names of the subscriptions.
    pub fn stored_bytes(&self) -> u64 {
        let names: usize = self.subscriptions.0.values().map(Collection::bytes).sum();
        (self.memory_bytes() + self.scripts.bytes() + names) as u64
    }

    /// The limit of a replica's disk by which commands that add data fail, if there is one.
    pub fn reached_disk_limit(&self) -> Option<DiskLimit> {
        self.disks.reached(|| self.stored_bytes(), self.time_ms)
    }

    /// The replica with the lowest limit that does not lapse.
    #[inline]
    pub fn smallest_disk(&self) -> Option<u16> {
        if self.disks.0.len() == 0 {
            return None;
        }
        let lasting = self.disks.valid_at(self.time_ms).filter(|(limit, _)| !limit.is_shared);
        lasting.min_by_key(|(limit, _)| limit.bytes).map(|(limit, _)| limit.replica)
    }

    /// Whether scripts of this size take more than their part of a disk's limit.
    pub(crate) fn do_scripts_crowd_disks(&self, bytes: usize) -> bool {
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

    /// The least number of bytes at which further data is rejected.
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
