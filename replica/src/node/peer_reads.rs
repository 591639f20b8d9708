//! Reads of the log for lagging peers (decision 9).
//!
//! The thread that votes must not wait for a disk. If an entry is not in the page cache, the kernel
//! loads it, and the core receives the peer's request again later. To the protocol that is a
//! delayed message, so the log may be trimmed or replaced meanwhile.

use quorate_consensus::{Entry, LogRead, Message, Nanos, Paxos, Slot};
use quorate_pmem_log::{Log, LogError};

const RETRY_INTERVAL: Nanos = Nanos::from_millis(2);
/// After misses for this time, a read waits for the disk. Only such a read reports a bad sector.
const MISS_TIMEOUT: Nanos = Nanos::from_millis(2_000);

/// Reads that missed the page cache, or failed.
#[derive(Default)]
pub(super) struct PeerReads {
    /// At most one per peer.
    deferred: Vec<LogRead>,
    retry_at: Nanos,
    /// Time of the first miss since the last hit.
    missed_at: Option<Nanos>,
    /// First slot and error of the last read that failed.
    pub(super) unreadable: Option<(Slot, String)>,
}

impl PeerReads {
    /// Reads the entries that the core requested.
    pub(super) fn serve(&mut self, log: &Log, core: &mut Paxos, now: Nanos) {
        if self.next_retry().is_some_and(|retry| now >= retry) {
            for LogRead { to, first, bytes_max, .. } in self.deferred.drain(..) {
                core.on_message(now, to, Message::CatchUpRequest { first, bytes_max });
            }
        }

        while let Some(read) = core.poll_log_read() {
            self.deferred.retain(|older| older.to != read.to);
            let mut entries = Vec::new();
            match self.read(log, &read, now, &mut entries) {
                Ok(()) => {
                    let last = entries.last().map_or(read.first, |entry| entry.slot);
                    self.unreadable.take_if(|(slot, _)| (read.first..=last).contains(slot));
                }
                Err(LogError::WouldBlock) => {
                    self.deferred.push(read);
                    self.retry_at = now + RETRY_INTERVAL;
                    continue;
                }
                Err(error) => {
                    tracing::warn!(peer = %read.to, slot = %read.first, %error, "log read failed");
                    if matches!(error, LogError::Unreadable { .. }) {
                        self.unreadable = Some((read.first, error.to_string()));
                    }
                }
            }
            core.on_log_read(read, entries);
        }
    }

    pub(super) fn next_retry(&self) -> Option<Nanos> {
        (!self.deferred.is_empty()).then_some(self.retry_at)
    }

    fn read(
        &mut self,
        log: &Log,
        read: &LogRead,
        now: Nanos,
        entries: &mut Vec<Entry>,
    ) -> Result<(), LogError> {
        let bytes_max = read.bytes_max as usize;
        let result = log.try_read(read.first, bytes_max, entries);
        if !matches!(result, Err(LogError::WouldBlock)) {
            self.missed_at = None;
            return result;
        }

        let is_overdue = now.since(*self.missed_at.get_or_insert(now)) >= MISS_TIMEOUT;
        if is_overdue { log.read(read.first, bytes_max, entries) } else { result }
    }
}
