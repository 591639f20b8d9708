//! Reads the log for lagging peers without blocking on the disk.
//!
//! The thread that votes must never wait for a disk. If an entry is not in the page cache, we let
//! the kernel load it in the background and pass the peer's request to the core again later. To the
//! protocol this looks like a delayed message, so it is fine if the log is trimmed or replaced in
//! the meantime.
//!
//! # Why we only read from the page cache
//!
//! Blocking reads from a saturated disk took longer than an election timeout, so the `file` backend
//! reads with `RWF_NOWAIT`. A separate reader thread would avoid the misses, but it would need its
//! own copy of the index and protection against recycled segments.
//!
//! The cost is that a retried request has to wait for an fsync again. A read still blocks in three
//! cases: after 2 s of misses, so that a bad sector gets reported; on file systems that do not
//! support the flag; and on the `emulated` backend, which is memory-mapped.

use quorate_consensus::{Entry, LogRead, Message, Nanos, Paxos, Slot};
use quorate_pmem_log::{Log, LogError};

const RETRY_INTERVAL: Nanos = Nanos::from_millis(2);
/// After missing the page cache for this long, we do a blocking read. Only a blocking read reports
/// a bad sector.
pub(crate) const MISS_TIMEOUT: Nanos = Nanos::from_millis(2_000);

/// Reads that missed the page cache, or failed.
#[derive(Default)]
pub(crate) struct PeerReads {
    /// At most one per peer.
    misses: Vec<Miss>,
    /// First slot and error of the last read that failed.
    pub(crate) unreadable: Option<(Slot, String)>,
}

struct Miss {
    read: LogRead,
    /// Time of the first miss of this slot.
    since: Nanos,
    /// `None` while the core is handling the retried request.
    retry_at: Option<Nanos>,
}

impl PeerReads {
    /// Reads the entries that the core requested.
    pub(crate) fn serve(&mut self, log: &Log, core: &mut Paxos, now: Nanos) {
        for miss in &mut self.misses {
            if miss.retry_at.take_if(|at| now >= *at).is_some() {
                let LogRead { to, first, bytes_max, .. } = miss.read;
                core.on_message(now, to, Message::CatchUpRequest { first, bytes_max });
            }
        }

        while let Some(read) = core.poll_log_read() {
            if let Some(entries) = self.read(log, read, now) {
                core.on_log_read(read, entries);
            }
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.misses.is_empty()
    }

    pub(crate) fn next_retry(&self) -> Option<Nanos> {
        self.misses.iter().filter_map(|miss| miss.retry_at).min()
    }

    /// Returns the entries for the reply, or `None` on a page cache miss.
    fn read(&mut self, log: &Log, read: LogRead, now: Nanos) -> Option<Vec<Entry>> {
        let LogRead { to, first, bytes_max, .. } = read;
        let earlier = self.misses.extract_if(.., |miss| miss.read.to == to).next();
        let since = earlier.filter(|miss| miss.read.first == first).map_or(now, |miss| miss.since);
        let read_log = if now.since(since) < MISS_TIMEOUT { Log::try_read } else { Log::read };

        let mut entries = Vec::new();
        match read_log(log, first, bytes_max as usize, &mut entries) {
            Ok(()) => {
                let last = entries.last().map_or(first, |entry| entry.slot);
                self.unreadable.take_if(|(slot, _)| (first..=last).contains(slot));
            }
            Err(LogError::WouldBlock) => {
                self.misses.push(Miss { read, since, retry_at: Some(now + RETRY_INTERVAL) });
                return None;
            }
            Err(error) => {
                tracing::warn!(
                    peer = %to, slot = %first, %error,
                    "cannot read the log for a lagging peer; check the disk"
                );
                if let LogError::Unreadable { what } = error {
                    self.unreadable = Some((first, what.to_string()));
                }
            }
        }
        Some(entries)
    }
}
