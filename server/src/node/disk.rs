//! Limits the data set to a size that this replica's disk can checkpoint.
//!
//! The replica keeps its log from filling the disk (rule K15), but that only works if two
//! checkpoints fit. This module computes the largest data set for which they do, and reports it to
//! the store (`server/store/src/limits/disks.rs`), which enforces it.
//!
//! We enforce a limit instead of raising an alarm because writes can fill the disk faster than we
//! can measure it. The limit is based on the free space *plus* the space used by the replica's own
//! files. It therefore doesn't fluctuate as checkpoints come and go, and writes resume as soon as
//! data is deleted.

use super::health::Health;
use bytes::BytesMut;
use quorate::Slot;
use quorate::options::StorageBackend;
use quorate::status::{RoleName, Status};
use quorate_store::{Command, DISK_LIMIT_LIFETIME_MS, DiskLimit};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The measurement interval while a replica is starting. It is short because clients may start
/// writing before the first report.
const START_INTERVAL: Duration = Duration::from_millis(50);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(DISK_LIMIT_LIFETIME_MS / 3);
/// We only report a limit once the data set is this close to it, so that a cluster with plenty of
/// space can quiesce.
const REPORTED_WITHIN_BYTES: u64 = 1 << 30;
/// The segments of a log that has just been trimmed: the current one, the next one, and two spares.
const LOG_SEGMENTS: u64 = 4;
/// The maximum amount by which a large checkpoint's files exceed its size. A small checkpoint's
/// files are at most twice its size.
const ROUNDING_BYTES: u64 = 64 << 20;

/// Space on a data directory's file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Disk {
    size: u64,
    free: u64,
    /// The size of this replica's log files.
    log: u64,
    checkpoints: u64,
    segment: u64,
}

impl Disk {
    /// Returns `None` if the measurement fails, or if files were created or deleted during it,
    /// because they could be counted twice.
    fn measure(directory: &Path) -> Option<Self> {
        let files = Self::files(directory)?;
        let space = rustix::fs::statvfs(directory).ok().filter(|space| space.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
        let disk = Self { size: bytes(space.f_blocks), free: bytes(space.f_bavail), ..files };
        (Self::files(directory)? == files).then_some(disk)
    }

    fn files(directory: &Path) -> Option<Self> {
        let mut disk = Self::default();
        for file in std::fs::read_dir(directory).ok()? {
            let file = file.ok()?;
            let bytes = file.metadata().ok()?.len();
            match file.file_name().to_string_lossy().split('-').next() {
                Some("checkpoint") => disk.checkpoints += bytes,
                Some("segment" | "spare") => {
                    disk.log += bytes;
                    // Use the smallest segment size. A larger segment holds a single large record,
                    // and goes away with the next checkpoint.
                    let is_least = disk.segment == 0 || (1..disk.segment).contains(&bytes);
                    disk.segment = if is_least { bytes } else { disk.segment };
                }
                _ => {}
            }
        }
        Some(disk)
    }

    /// The space that this replica already uses, plus the free space.
    fn capacity(&self) -> u64 {
        self.free + self.log + self.checkpoints
    }

    /// The largest data set that leaves space for two checkpoints, and for the same amount of log
    /// between them.
    fn data_bytes_max(&self) -> u64 {
        // A disk that is too small for the usual number of segments can still hold a small data
        // set, using fewer segments.
        let least = (self.free + self.checkpoints).min(self.capacity() / 8);
        let space = self.capacity().saturating_sub(LOG_SEGMENTS * self.segment).max(least);
        (space / 5).max((space / 3).saturating_sub(ROUNDING_BYTES))
    }

    /// Whether most of the file system is used by other files.
    fn is_shared(&self) -> bool {
        self.capacity() < self.size / 2
    }
}

/// How many voters the cluster can afford to lose, assuming that this replica and all that have
/// reached `slot` are working.
fn spare_voters(status: &Status, slot: Slot) -> u8 {
    let voters = status.configuration.as_ref().map_or(1, |members| members.voters.len());
    let peers = status.peers.iter().filter(|peer| peer.votes && !peer.log_failed);
    let working = 1 + peers.filter(|peer| peer.link.data_up && peer.vote.1 >= slot).count();
    u8::try_from(working.saturating_sub(voters / 2 + 1)).unwrap_or(u8::MAX)
}

/// Measures the disk and reports its limit, until the replica stops.
///
/// Normally the smallest disk limits the whole cluster, because the cluster's own data must never
/// knock out a replica. It is different if unrelated files fill up one host's disk. That is a
/// failure of that host, which the majority should survive, so its limit only applies if the
/// cluster can't do without the replicas that have reached their limits.
pub(super) async fn watch(health: Arc<Health>) {
    let directory = health.checked.directory.as_ref();
    let is_on_disk = health.replica.status().storage_backend != StorageBackend::Memory;
    let Some(directory) = directory.filter(|_| is_on_disk) else { return };

    let mut reported: Option<(DiskLimit, Instant)> = None;
    let mut earlier_commit = Slot::ZERO;
    let started = Instant::now();
    while !health.replica.is_stopped() {
        let directory = directory.clone();
        let measured = super::run_blocking(move || Disk::measure(&directory)).await;
        let Some(Some(disk)) = measured else {
            tokio::time::sleep(MEASURE_INTERVAL / 4).await;
            continue;
        };

        // Free space fluctuates slightly with the file system's metadata. Ignore small changes, or
        // a full cluster would occasionally accept a write.
        let known = health.disk_limit.load(Ordering::Relaxed);
        let bytes = disk.data_bytes_max();
        let bytes = if bytes.abs_diff(known) <= bytes / 16 { known } else { bytes };
        health.disk_limit.store(bytes, Ordering::Relaxed);

        let status = health.replica.status();
        let is_near = bytes < health.keyspace.memory().used + REPORTED_WITHIN_BYTES;
        let commit = std::mem::replace(&mut earlier_commit, status.commit_slot);
        let voters = status.configuration.as_ref().map_or(&[][..], |members| &members.voters);
        let is_voter = |replica| voters.iter().any(|voter| voter.node.0 == replica);
        let limit = DiskLimit {
            replica: status.node.0,
            bytes: if is_near && is_voter(status.node.0) { bytes } else { u64::MAX },
            tolerated: if disk.is_shared() { spare_voters(&status, commit) } else { 0 },
            is_shared: disk.is_shared(),
        };
        let smallest = health.keyspace.smallest_disk.load(Ordering::Relaxed);

        // While the store rejects data, clients may stop proposing altogether. We keep reporting in
        // that case, because a report advances replicated time, which lets a failed replica's limit
        // expire. It also replaces our own report from before a restart.
        let is_current =
            |(last, at): (DiskLimit, Instant)| last == limit && at.elapsed() < RENEWAL_INTERVAL;
        let is_needed = limit.bytes < u64::MAX
            || reported.is_some_and(|(last, _)| last.bytes < u64::MAX)
            || health.keyspace.low_disk().is_some()
            || smallest == limit.replica;
        // Before it has caught up, a replica may not know that it is a voter.
        let is_needed = is_needed && (status.votes || limit.bytes < u64::MAX);
        if is_needed && !reported.is_some_and(is_current) && report(&health, limit).await {
            reported = Some((limit, Instant::now()));
        }

        // A removed replica can't withdraw its limit, so the leader does that. If there are
        // several, later iterations handle the higher limits.
        if status.role == RoleName::Leader && smallest != 0 && !is_voter(smallest) {
            report(&health, DiskLimit { replica: smallest, bytes: u64::MAX, ..limit }).await;
        }

        let is_starting = !status.votes && started.elapsed() < RENEWAL_INTERVAL;
        tokio::time::sleep(if is_starting { START_INTERVAL } else { MEASURE_INTERVAL }).await;
    }
}

/// Returns whether the report is committed.
async fn report(health: &Health, limit: DiskLimit) -> bool {
    let mut command = BytesMut::new();
    Command::DiskLimit(limit).encode(&mut command);
    health.replica.propose(&command).await.is_ok()
}

/// The largest submission allowed on a disk with this limit. The log stores every record in full,
/// even one that adds no data, so a larger submission could use up the space needed for a
/// checkpoint.
pub(super) fn call_bytes_max(limit: u64) -> usize {
    usize::try_from(DiskLimit::command_bytes_max(limit)).unwrap_or(usize::MAX)
}

/// Whether a full store would reject each of these framed commands.
pub(super) fn only_add_data(mut commands: &[u8]) -> bool {
    let adds_data =
        |command| Command::decode_addressed(command).is_ok_and(|(_, it)| it.adds_data());
    std::iter::from_fn(|| quorate_store::frame::take_bytes(&mut commands)).all(adds_data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_pmem_log::checkpoint_disk_bytes_max;

    #[test]
    fn the_segment_of_a_large_value_does_not_lower_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in [("segment-1", 100), ("segment-2", 3_000), ("spare-3", 0)] {
            std::fs::write(directory.path().join(name), vec![0; bytes]).unwrap();
        }
        let disk = Disk::files(directory.path()).unwrap();
        assert_eq!((disk.segment, disk.log), (100, 3_100));
    }

    #[test]
    fn two_checkpoints_and_a_log_fit_at_the_hard_limit_whatever_the_replica_has_written() {
        for size in (4..200).map(|step: u64| (step * step) << 20) {
            let empty = Disk { size, free: size, segment: 2 << 20, ..Disk::default() };
            let limit = empty.data_bytes_max();
            let hard_limit = quorate_store::Resource::Disk.hard_limit_above(limit);
            let needed = 2 * checkpoint_disk_bytes_max(hard_limit)
                + limit / 2
                + LOG_SEGMENTS * empty.segment;
            assert!(limit >= size / 10 && needed <= size, "{limit} of {size}");

            let used = Disk { free: size / 4, log: size / 2, checkpoints: size / 4, ..empty };
            assert_eq!((used.data_bytes_max(), used.is_shared()), (limit, false));
        }
    }
}
