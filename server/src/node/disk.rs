//! Limits the data to what the disk of this replica can checkpoint.
//!
//! The replica keeps its log from filling the disk (rule K15), but for that two checkpoints must
//! fit. This module computes how much data allows that, and reports it to the store
//! (`server/store/src/limits/disks.rs`). It is a limit, and not an alarm, since writes can be
//! faster than any measurement. It follows from the free space *and* the replica's own files, so it
//! does not move with checkpoints, and a deletion ends the rejections at once.

use super::health::Health;
use bytes::BytesMut;
use quorate::Slot;
use quorate::options::MediumKind;
use quorate::status::{RoleName, Status};
use quorate_store::{Command, DISK_LIMIT_LIFETIME_MS, DiskLimit};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// A new replica measures again after this time: its clients may write before it has reported.
const START_INTERVAL: Duration = Duration::from_millis(50);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(DISK_LIMIT_LIFETIME_MS / 3);
/// A limit is reported when the data is this close to it. Further away the cluster may quiesce.
const REPORTED_WITHIN_BYTES: u64 = 1 << 30;
/// The segments of a log that has just been trimmed: the current one, the next one, and two spares.
const LOG_SEGMENTS: u64 = 4;
/// The most by which the files of a large checkpoint exceed its size. Those of a small one are at
/// most twice as large.
const ROUNDING_BYTES: u64 = 64 << 20;

/// The file system of a data directory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Disk {
    size: u64,
    free: u64,
    /// The files of this replica.
    log: u64,
    checkpoints: u64,
    segment: u64,
}

impl Disk {
    /// `None` if that fails, or if files came or went meanwhile: they could count twice.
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
                    // A larger segment holds one large record, and a checkpoint removes it.
                    let is_least = disk.segment == 0 || (1..disk.segment).contains(&bytes);
                    disk.segment = if is_least { bytes } else { disk.segment };
                }
                _ => {}
            }
        }
        Some(disk)
    }

    /// The space that this replica has, or can get.
    fn capacity(&self) -> u64 {
        self.free + self.log + self.checkpoints
    }

    /// The most data for which there is room for two checkpoints, and for as much log between them.
    fn data_bytes_max(&self) -> u64 {
        // A disk that is too small for the usual segments still serves a small state, with fewer.
        let least = (self.free + self.checkpoints).min(self.capacity() / 8);
        let room = self.capacity().saturating_sub(LOG_SEGMENTS * self.segment).max(least);
        (room / 5).max((room / 3).saturating_sub(ROUNDING_BYTES))
    }

    /// Whether other files take most of the file system.
    fn is_shared(&self) -> bool {
        self.capacity() < self.size / 2
    }
}

/// How many voters the cluster can do without, if this replica and all that have reached `slot`
/// work.
fn spare_voters(status: &Status, slot: Slot) -> u8 {
    let voters = status.configuration.as_ref().map_or(1, |members| members.voters.len());
    let peers = status.peers.iter().filter(|peer| peer.votes && !peer.log_failed);
    let working = 1 + peers.filter(|peer| peer.link.data_up && peer.vote.1 >= slot).count();
    u8::try_from(working.saturating_sub(voters / 2 + 1)).unwrap_or(u8::MAX)
}

/// Measures the disk and reports its limit, until the replica stops.
///
/// One small disk limits the whole cluster: its own data must not cost it a replica. But other
/// files that fill the disk of one machine are a fault of that machine, which a majority has to
/// survive. Such a limit counts only if the cluster cannot do without the replicas that have
/// reached theirs.
pub(super) async fn watch(health: Arc<Health>) {
    let directory = health.checked.directory.as_ref();
    let is_on_disk = health.replica.status().medium != MediumKind::Memory;
    let Some(directory) = directory.filter(|_| is_on_disk) else { return };

    let mut reported: Option<(DiskLimit, Instant)> = None;
    let mut earlier_commit = Slot::ZERO;
    let started = Instant::now();
    while !health.replica.is_stopped() {
        let directory = directory.clone();
        let measured = tokio::task::spawn_blocking(move || Disk::measure(&directory)).await;
        let Ok(Some(disk)) = measured else {
            tokio::time::sleep(MEASURE_INTERVAL / 4).await;
            continue;
        };

        // The free space varies a little with the file system's own data. A limit that followed
        // that would admit a command now and then.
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

        // While the store rejects data, clients may propose nothing. A report then also advances
        // the time by which that of a failed replica lapses, and replaces one from before a
        // restart.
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

        // A replica that was removed cannot withdraw its limit. Higher ones follow in later rounds.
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

/// The longest submission for a disk with this limit. The log takes each record whole, even one
/// that adds no data, so a longer one could take a checkpoint's room.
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
    fn two_checkpoints_and_a_log_fit_at_the_ceiling_whatever_the_replica_has_written() {
        for size in (4..200).map(|step: u64| (step * step) << 20) {
            let empty = Disk { size, free: size, segment: 2 << 20, ..Disk::default() };
            let limit = empty.data_bytes_max();
            let ceiling = quorate_store::Resource::Disk.ceiling_above(limit);
            let needed =
                2 * checkpoint_disk_bytes_max(ceiling) + limit / 2 + LOG_SEGMENTS * empty.segment;
            assert!(limit >= size / 10 && needed <= size, "{limit} of {size}");

            let used = Disk { free: size / 4, log: size / 2, checkpoints: size / 4, ..empty };
            assert_eq!((used.data_bytes_max(), used.is_shared()), (limit, false));
        }
    }
}
