//! The durable log, and what the replica does when it is full or fails.

use super::clients::Clients;
use super::environment::Environment;
use super::peer_reads::PeerReads;
use crate::client::outcome::Reason;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Entry, Nanos, Paxos, Persist, Repair, Run, Slot};
use quorate_pmem_log::{Damage, Log, LogError, Lsn, Record, Recovered};
use std::sync::Arc;

/// Payload bytes per read while accepted entries are restored.
pub(super) const RESTORE_READ_BYTES: usize = 1 << 20;

/// The log and its condition.
pub(crate) struct ReplicaLog {
    pub(crate) log: Log,
    pub(crate) recovered: Recovered,
    /// Emitted by the core and not appended, since the log was full.
    unappended: Option<Persist>,
    /// Start and cause of the time in which the log cannot grow.
    pub(super) full: Option<(Nanos, Arc<str>)>,
    /// Why this replica no longer votes until its restart.
    pub(super) failure: Option<String>,
    pub(super) peer_reads: PeerReads,
}

impl ReplicaLog {
    pub(crate) fn new(log: Log, recovered: Recovered) -> Self {
        Self {
            log,
            recovered,
            unappended: None,
            full: None,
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

    /// Why the log cannot grow at present, in the words of the system.
    pub(super) fn shortage(&self) -> Option<&str> {
        self.full.as_ref().map(|(_, cause)| &**cause)
    }

    /// Whether nothing waits for space or for a repair.
    pub(crate) fn is_idle(&self) -> bool {
        self.unappended.is_none() && !self.is_full() && !self.has_failed()
    }

    /// The log failed: this replica does not vote until its restart.
    pub(super) fn fail(&mut self, error: &LogError, clients: &mut Clients, core: &mut Paxos) {
        tracing::error!(%error, "the log failed");
        self.leave_quorum(&error.to_string(), clients, core);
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
        self.log.durable().map(Some)
    }

    /// Appends the next record that the core emitted. Returns its size; `None` if there is none.
    pub(super) fn append_next(&mut self, core: &mut Paxos) -> Result<Option<usize>, LogError> {
        let Some(persist) = self.unappended.take().or_else(|| core.poll_persist()) else {
            // Staged records may still wait for space.
            if !self.log.full() {
                self.full = None;
            }
            return Ok(None);
        };
        let (record, bytes) = match &persist {
            Persist::Promise(ballot) => (Record::Promise(*ballot), 0),
            Persist::Entry(entry) => (Record::Entry(entry.clone()), entry.value.bytes.len()),
        };
        if let Err(error) = self.log.append(&record, core.log_commit_slot()) {
            self.unappended = Some(persist);
            return Err(error);
        }
        Ok(Some(bytes))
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
