//! [`ReplicaLog`] wraps the log on disk, and tracks whether it can accept more records.

use crate::node::environment::Environment;
use crate::node::log::peer_reads::PeerReads;
use crate::options::{NodeOptions, nanos};
use bytes::Bytes;
use quorate_consensus::buggify::Point;
use quorate_consensus::flow::FlowWindow;
use quorate_consensus::{Entry, Incarnation, Nanos, Paxos, Persist, Repair, Run, Slot};
use quorate_pmem_log::{Corruption, Diverged, Durability, Log, LogError, Lsn, Recovered};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Payload bytes per read while accepted entries are restored.
const RESTORE_READ_BYTES: usize = 1 << 20;

/// Limits the bytes that may be waiting for the disk to as many as it can write in an election
/// timeout plus the latency of a lone write, by default between 1 and 16 MiB. A promise has to
/// queue behind them, and a longer fsync would look like a stalled disk.
fn disk_window(options: &NodeOptions) -> FlowWindow {
    let bytes_max = (options.unstable.window_bytes_max / 4).clamp(16, 16 << 20);
    FlowWindow::new(0, bytes_max / 16..=bytes_max, nanos(options.election_timeout_min))
}

/// Whether the log accepts records.
enum Condition {
    Writable,
    /// The disk is full. Appends are retried, and the first complete success ends this state.
    Full {
        since: Nanos,
        cause: Arc<str>,
    },
    /// The replica does not vote until it restarts. This state is final, because nothing is known
    /// about a file's contents after a failed fsync.
    Failed {
        cause: String,
    },
}

/// The log and its condition. All writes go through this type.
pub(crate) struct ReplicaLog {
    log: Log,
    /// What recovery found at startup. The identity and `valid_from` are kept up to date.
    recovered: Recovered,
    condition: Condition,
    is_volatile: bool,
    /// A record that the core emitted but that we have not appended yet, because the log was full
    /// or slow.
    unappended: Option<Persist>,
    /// Bytes that are appended but not durable yet. `None` on a backend that is durable as soon as
    /// it is flushed.
    unsynced: Option<usize>,
    window: FlowWindow,
    /// Bytes of entries that the free space allows until the next periodic check (rule K15).
    allowance: usize,
    /// Whether a checkpoint waits for emitted entries, which therefore need no allowance.
    is_awaited: bool,
    peer_reads: PeerReads,
}

impl ReplicaLog {
    pub(crate) fn new(log: Log, recovered: Recovered, options: &NodeOptions) -> Self {
        Self {
            unsynced: log.unsynced_bytes(),
            is_volatile: log.durability() == Durability::Volatile && log.unsynced_bytes().is_none(),
            window: disk_window(options),
            log,
            recovered,
            unappended: None,
            condition: Condition::Writable,
            allowance: usize::MAX,
            is_awaited: false,
            peer_reads: PeerReads::default(),
        }
    }

    /// Prepares the log for a real event loop.
    pub(crate) fn drive(&mut self, options: &NodeOptions) {
        self.log.maintain_in_background();
        self.log.set_spin(nanos(options.unstable.spin));
    }

    /// See [`Log::index_history`].
    pub(crate) fn index_history(&mut self) -> Result<(), LogError> {
        self.log.index_history()
    }

    /// Read-only access to the log.
    pub(crate) fn get(&self) -> &Log {
        &self.log
    }

    pub(crate) fn recovered(&self) -> &Recovered {
        &self.recovered
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.condition, Condition::Failed { .. })
    }

    /// Why the log has failed, if it has.
    pub(crate) fn failure(&self) -> Option<&str> {
        let Condition::Failed { cause } = &self.condition else { return None };
        Some(cause)
    }

    pub(crate) fn is_full(&self) -> bool {
        matches!(self.condition, Condition::Full { .. })
    }

    /// How many bytes of entries the free disk space still allows.
    pub(crate) fn allowance(&self) -> usize {
        self.allowance
    }

    /// Limits the log's growth until the next call (rule K15). If a checkpoint is waiting for the
    /// entries that the core has already emitted (`is_awaited`), those are exempt.
    pub(crate) fn limit_growth(&mut self, bytes: u64, is_awaited: bool) {
        self.allowance = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.is_awaited = is_awaited;
    }

    /// How many bytes of new records the log can accept now. A slow disk only makes the replica
    /// wait, without any of the consequences of a full disk.
    pub(crate) fn room(&self) -> usize {
        match self.unsynced {
            // A failed log drops its records.
            _ if self.has_failed() => usize::MAX,
            _ if self.is_full() || self.unappended.is_some() => 0,
            Some(unsynced) => self.window.limit().saturating_sub(unsynced).min(self.allowance),
            None => self.allowance,
        }
    }

    /// How long records have waited for the disk without any of them becoming durable.
    pub(crate) fn stalled_for(&self, now: Nanos) -> Nanos {
        if self.unsynced > Some(0) { self.window.stalled_for(now) } else { Nanos(0) }
    }

    /// The operating system's reason why the log cannot grow right now, if any.
    pub(crate) fn shortage(&self) -> Option<&str> {
        let Condition::Full { cause, .. } = &self.condition else { return None };
        Some(cause)
    }

    /// Whether nothing waits for space or for a repair.
    pub(crate) fn is_idle(&self) -> bool {
        self.unappended.is_none() && matches!(self.condition, Condition::Writable)
    }

    /// Whether the log is in this process's memory, and has appended all that it was given.
    #[inline]
    pub(crate) fn is_volatile_and_writable(&self) -> bool {
        self.is_volatile && self.is_idle() && self.allowance > 0
    }

    /// Whether records become durable between two flushes.
    pub(crate) fn has_sync_thread(&self) -> bool {
        self.unsynced.is_some()
    }

    /// Whether everything that the core has emitted is durable, and has been reported as durable.
    #[inline]
    pub(crate) fn is_settled(&self, core: &Paxos) -> bool {
        core.is_durable() && self.is_idle() && self.unsynced <= Some(0)
    }

    /// Marks the log as failed. Returns `false` if it had already failed; the first cause is kept.
    pub(crate) fn fail(&mut self, cause: &str) -> bool {
        let is_new = !self.has_failed();
        if is_new {
            self.condition = Condition::Failed { cause: cause.to_owned() };
        }
        is_new
    }

    /// Records that a write found the disk full. Returns how long it has been full.
    pub(crate) fn on_full(&mut self, cause: &Arc<str>, now: Nanos) -> Nanos {
        let since = match self.condition {
            Condition::Failed { .. } => return Nanos(0),
            Condition::Full { since, .. } => since,
            Condition::Writable => {
                let error = LogError::Full { what: Arc::clone(cause) };
                tracing::error!(
                    %error,
                    "this replica has paused voting; free up disk space or raise the limit that \
                     was hit, and it will resume automatically"
                );
                now
            }
        };
        self.condition = Condition::Full { since, cause: Arc::clone(cause) };
        now.since(since)
    }

    /// Starts to make the appended records durable.
    pub(crate) fn flush(&mut self) -> Result<(), LogError> {
        self.log.flush()
    }

    /// Keeps a pause of the process from being mistaken for a slow disk.
    pub(crate) fn skip_process_pause(&mut self, now: Nanos) {
        self.window.begin(now);
    }

    /// The last durable record, or `None` if the log has already failed.
    pub(crate) fn durable(&mut self, env: &Environment) -> Result<Option<Lsn>, LogError> {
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

    /// Appends the next record that the core emitted, and returns its size. Returns `None` if there
    /// is none, or if it has to wait for the disk.
    pub(crate) fn append_next(
        &mut self,
        core: &mut Paxos,
        now: Nanos,
    ) -> Result<Option<usize>, LogError> {
        let Some(persist) = self.unappended.take().or_else(|| core.poll_persist()) else {
            // Staged records may still wait for space.
            if self.is_full() && !self.log.full() {
                self.condition = Condition::Writable;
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
    pub(crate) fn mark_repaired(&mut self, last_slot: Slot, now: Nanos) -> Result<(), LogError> {
        self.log.mark_repaired(last_slot)?;
        self.on_staged(now);
        self.log.flush()
    }

    fn on_staged(&mut self, now: Nanos) {
        if std::mem::replace(&mut self.unsynced, self.log.unsynced_bytes()) == Some(0) {
            self.window.begin(now);
        }
        self.window.on_admitted(self.unsynced.unwrap_or(0));
    }

    /// Durably records that checkpoints have replaced the entries below `first` (rule K4). The
    /// checkpoint's certificate says so too, but it can be lost together with the checkpoint.
    pub(crate) fn supersede_below(&mut self, first: Slot) -> Result<(), LogError> {
        if first <= self.recovered.valid_from || self.has_failed() {
            return Ok(());
        }
        match self.log.supersede_below(first) {
            Ok(()) => self.recovered.valid_from = first,
            // The next periodic check retries.
            Err(LogError::Full { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes the entries below `below`, but keeps at least `tail_bytes` of log. Entries that the
    /// application has asked to retain are kept up to the configured limit.
    pub(crate) fn trim(
        &mut self,
        below: Slot,
        tail_bytes: u64,
        env: &Environment,
    ) -> Result<(), LogError> {
        if self.has_failed() {
            return Ok(());
        }
        let retained = Slot(env.shared.retained_from.load(Ordering::Relaxed));
        if retained < below {
            self.log.trim_keeping(below, tail_bytes.max(env.options.retained_log_bytes_max))?;
        }
        self.log.trim_keeping(below.min(retained), tail_bytes)?;
        Ok(())
    }

    /// Durably records which cluster this replica belongs to.
    pub(crate) fn set_bootstrap_record(
        &mut self,
        document: Bytes,
        format: u32,
    ) -> Result<(), LogError> {
        self.log.migrate(format)?;
        self.log.set_bootstrap_record(document.clone())?;
        self.recovered.identity.bootstrap_record = Some(document);
        Ok(())
    }

    /// Raises the log's format to at least `format` (rule V6).
    pub(crate) fn migrate(&mut self, format: u32) -> Result<(), LogError> {
        let from = self.log.format();
        if format > from {
            self.log.migrate(format)?;
            tracing::info!(from, to = format, "migrated the log; older releases cannot open it");
        }
        Ok(())
    }

    /// Durably records whether this replica's state has diverged.
    pub(crate) fn set_diverged(&mut self, diverged: Option<Diverged>) -> Result<(), LogError> {
        self.log.set_diverged(diverged)
    }

    /// Gives the directory a new identity, so that it no longer counts as the same voter.
    pub(crate) fn renew_incarnation(&mut self, seed: u32) -> Result<Incarnation, LogError> {
        self.recovered.identity.incarnation = self.log.renew_incarnation(seed)?;
        Ok(self.recovered.identity.incarnation)
    }

    pub(crate) fn peer_reads(&self) -> &PeerReads {
        &self.peer_reads
    }

    /// Reads the entries that the core has requested for lagging peers.
    pub(crate) fn serve_peer_reads(&mut self, core: &mut Paxos, now: Nanos) {
        self.peer_reads.serve(&self.log, core, now);
    }

    /// Reads some intact entries from `first` on, stopping at the next corrupt record.
    pub(crate) fn salvage(&self, first: Slot) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::new();
        match self.log.read(first, RESTORE_READ_BYTES, &mut entries) {
            Ok(()) | Err(LogError::Corrupt { .. }) => Ok(entries),
            Err(error) => Err(error),
        }
    }

    /// Reads all accepted entries above `slot`.
    pub(crate) fn accepted_above(&self, slot: Slot) -> Result<Vec<Entry>, LogError> {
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
    pub(crate) fn repair(&self) -> Repair {
        let recovered = &self.recovered;
        let lost = |corruption: &Corruption| {
            corruption.slots.map(|(first, last)| Run { first, last, ballot: corruption.ballot })
        };
        Repair {
            last: (!recovered.end_lost).then_some(recovered.last_slot),
            commit_slot: recovered.commit_slot,
            lost: recovered.corrupted.iter().filter_map(lost).collect(),
        }
    }
}
