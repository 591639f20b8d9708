//! The durable log, and what the replica does when it is full or fails.

use super::clients::Clients;
use super::environment::Environment;
use super::peer_reads::PeerReads;
use crate::client::outcome::Reason;
use crate::options::{NodeOptions, nanos};
use quorate_consensus::buggify::Point;
use quorate_consensus::flow::FlowWindow;
use quorate_consensus::{Entry, Nanos, Paxos, Persist, Repair, Run, Slot};
use quorate_pmem_log::{Damage, Log, LogError, Lsn, Recovered};
use std::sync::Arc;

/// Payload bytes per read while accepted entries are restored.
pub(super) const RESTORE_READ_BYTES: usize = 1 << 20;

/// Bytes that may wait for the disk: as many as it writes in an election timeout, and by default
/// between 1 and 16 MiB. A promise waits behind them, and a longer sync would look like a disk that
/// hangs.
fn disk_window(options: &NodeOptions) -> FlowWindow {
    let bytes_max = (options.window_bytes_max / 4).clamp(16, 16 << 20);
    FlowWindow::new(0, bytes_max / 16..=bytes_max, nanos(options.election_timeout_min))
}

/// The log and its condition.
pub(crate) struct ReplicaLog {
    pub(crate) log: Log,
    pub(crate) recovered: Recovered,
    /// Emitted by the core and not appended, since the log was full or slow.
    unappended: Option<Persist>,
    /// Bytes that are appended and not durable; `None` on a medium that leaves none.
    unsynced: Option<usize>,
    window: FlowWindow,
    /// Start and cause of the time in which the log cannot grow.
    pub(super) full: Option<(Nanos, Arc<str>)>,
    /// Bytes of entries that the free space allows until the next periodic check (rule K15).
    pub(super) allowance: usize,
    /// Whether a checkpoint waits for emitted entries, which therefore need no allowance.
    pub(super) is_awaited: bool,
    /// Why this replica no longer votes until its restart.
    pub(super) failure: Option<String>,
    pub(super) peer_reads: PeerReads,
}

impl ReplicaLog {
    pub(crate) fn new(log: Log, recovered: Recovered, options: &NodeOptions) -> Self {
        Self {
            unsynced: log.unsynced_bytes(),
            window: disk_window(options),
            log,
            recovered,
            unappended: None,
            full: None,
            allowance: usize::MAX,
            is_awaited: false,
            failure: None,
            peer_reads: PeerReads::default(),
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.full.is_some()
    }

    /// How many bytes of new records the log takes now. A slow disk makes the replica wait, and has
    /// none of the consequences of a full one.
    pub(crate) fn room(&self) -> usize {
        match self.unsynced {
            // Its records are dropped.
            _ if self.has_failed() && !self.is_full() => usize::MAX,
            _ if self.is_full() || self.unappended.is_some() => 0,
            Some(unsynced) => self.window.limit().saturating_sub(unsynced).min(self.allowance),
            None => self.allowance,
        }
    }

    /// How long records have waited for the disk without any of them becoming durable.
    pub(super) fn stalled_for(&self, now: Nanos) -> Nanos {
        if self.unsynced > Some(0) { self.window.stalled_for(now) } else { Nanos(0) }
    }

    /// Why the log cannot grow at present, in the words of the system.
    pub(super) fn shortage(&self) -> Option<&str> {
        self.full.as_ref().map(|(_, cause)| &**cause)
    }

    /// Whether nothing waits for space or for a repair.
    pub(crate) fn is_idle(&self) -> bool {
        self.unappended.is_none() && !self.is_full() && !self.has_failed()
    }

    /// Whether records become durable between two flushes.
    pub(super) fn has_sync_thread(&self) -> bool {
        self.unsynced.is_some()
    }

    /// Whether all that the core has emitted is durable, and reported as such.
    #[inline]
    pub(super) fn is_settled(&self, core: &Paxos) -> bool {
        core.is_durable() && self.is_idle() && self.unsynced <= Some(0)
    }

    /// Stops voting until the restart of this replica, and fails all requests.
    pub(super) fn leave_quorum(&mut self, reason: &str, clients: &mut Clients, core: &mut Paxos) {
        self.stop_serving(reason, clients);
        core.on_log_failure();
    }

    /// The part of [`ReplicaLog::leave_quorum`] that needs no core.
    pub(super) fn stop_serving(&mut self, reason: &str, clients: &mut Clients) {
        if !self.has_failed() {
            tracing::error!(reason, "this replica stops voting");
            self.failure = Some(reason.to_owned());
            clients.fail_all(&Reason::LogFailed);
        }
    }

    /// The last durable record; `None` if the log has failed before.
    pub(super) fn durable(&mut self, env: &Environment) -> Result<Option<Lsn>, LogError> {
        if self.has_failed() || env.buggify(Point::LateDurable) {
            return Ok(None);
        }
        let durable = self.log.durable()?;
        let before = std::mem::replace(&mut self.unsynced, self.log.unsynced_bytes());
        if let Some(synced) = before.zip(self.unsynced).and_then(|(was, is)| was.checked_sub(is))
            && synced > 0
        {
            self.window.on_completed(synced, env.now());
        }
        Ok(Some(durable))
    }

    /// Appends the next record that the core emitted. Returns its size; `None` if there is none, or
    /// if it has to wait for the disk.
    pub(super) fn append_next(
        &mut self,
        core: &mut Paxos,
        now: Nanos,
    ) -> Result<Option<usize>, LogError> {
        let Some(persist) = self.unappended.take().or_else(|| core.poll_persist()) else {
            // Staged records may still wait for space.
            if !self.log.full() {
                self.full = None;
            }
            return Ok(None);
        };
        let bytes = match &persist {
            Persist::Promise(_) => 0,
            Persist::Entry(entry) => entry.value.bytes.len(),
        };
        let is_allowed = bytes == 0 || self.allowance > 0 || self.is_awaited;
        if self.unsynced >= Some(self.window.limit()) || !is_allowed {
            self.unappended = Some(persist);
            return Ok(None);
        }

        if let Err(error) = self.log.append(&persist, core.log_commit_slot()) {
            self.unappended = Some(persist);
            return if matches!(error, LogError::WouldBlock) { Ok(None) } else { Err(error) };
        }
        self.allowance = self.allowance.saturating_sub(bytes);
        self.on_staged(now);
        Ok(Some(bytes))
    }

    /// Records that the repair is complete, with entries up to `last_slot` (rule A10).
    pub(super) fn mark_repaired(&mut self, last_slot: Slot, now: Nanos) -> Result<(), LogError> {
        self.log.mark_repaired(last_slot)?;
        self.on_staged(now);
        self.log.flush()
    }

    fn on_staged(&mut self, now: Nanos) {
        if std::mem::replace(&mut self.unsynced, self.log.unsynced_bytes()) == Some(0) {
            self.window.begin(now);
        }
    }

    /// Reads all accepted entries above `slot`.
    pub(super) fn accepted_above(&self, slot: Slot) -> Result<Vec<Entry>, LogError> {
        let mut accepted: Vec<Entry> = Vec::new();
        let mut next = slot.next();
        loop {
            let count = accepted.len();
            self.log.read(next, RESTORE_READ_BYTES, &mut accepted)?;
            match accepted.last() {
                Some(last) if accepted.len() > count => next = last.slot.next(),
                _ => return Ok(accepted),
            }
        }
    }

    /// What the log has lost, for the repair.
    pub(super) fn repair(&self) -> Repair {
        let recovered = &self.recovered;
        let lost = |damage: &Damage| {
            damage.slots.map(|(first, last)| Run { first, last, ballot: damage.ballot })
        };
        Repair {
            last: (!recovered.end_lost).then_some(recovered.last_slot),
            commit_slot: recovered.commit_slot,
            lost: recovered.damaged.iter().filter_map(lost).collect(),
        }
    }
}
