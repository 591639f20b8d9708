//! A model of the log, which says what a recovery is allowed to return.

use bytes::Bytes;
use quorate_consensus::{Ballot, Entry, Slot};
use quorate_pmem_log::{Log, Record, Recovered, Report};
use std::collections::VecDeque;
use std::fmt;

/// Current activity of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Phase {
    /// Opening or formatting the log.
    #[default]
    Opening,
    /// Appending and flushing.
    Running,
    /// Trimming.
    Trimming,
    /// Writing the bootstrap record.
    Bootstrap,
    /// Changing the log's format.
    Migrating,
    /// Closing.
    Closing,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Opening => "opening",
            Self::Running => "running",
            Self::Trimming => "trimming",
            Self::Bootstrap => "bootstrap",
            Self::Migrating => "migrating",
            Self::Closing => "closing",
        })
    }
}

/// Annotations of a run.
#[derive(Clone, Debug)]
pub enum Mark {
    /// A new activity starts.
    Phase(Phase),
    /// A record is about to be appended, with this commit slot.
    Append(Record, Slot),
    /// The first N pending records are acknowledged.
    Acknowledged(usize),
    /// Slots below this one are no longer needed.
    Trim(Slot),
    /// The bootstrap record is about to be written.
    SetBootstrapRecord(Bytes),
    /// The bootstrap record is written.
    Bootstrapped,
    /// A recovery returned the first N pending records and this bootstrap record. Both are final.
    Recovered(usize, Option<Bytes>),
    /// The superblock records that everything below this position is durable.
    Sealed(u64),
    /// The log is about to switch to this format.
    Migrate(u32),
    /// The log has this format for good.
    Format(u32),
    /// The side file is about to get these contents.
    ReplaceSideFile(Bytes),
    /// The side file has these contents for good.
    SideFile(Option<Bytes>),
}

/// A value that changes atomically: a recovery returns either the old or the new one.
#[derive(Clone, Debug, Default)]
pub(super) struct Atomic<T> {
    durable: T,
    pub(super) next: Option<T>,
}

impl<T: PartialEq> Atomic<T> {
    fn new(durable: T) -> Self {
        Self { durable, next: None }
    }

    pub(super) fn allows(&self, found: &T) -> bool {
        *found == self.durable || Some(found) == self.next.as_ref()
    }
}

/// Contents of the log, without pending records.
#[derive(Clone, Debug, Default)]
struct State {
    /// Slot of the first entry in `entries`.
    first: u64,
    entries: VecDeque<Option<Entry>>,
    promised: Ballot,
    commit_slot: Slot,
}

/// Number of slots below the trim point whose entries are kept here. A log keeps only a few
/// segments.
const KEPT_BELOW_TRIM: u64 = 4096;

impl State {
    fn get(&self, slot: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(slot.checked_sub(self.first)?).ok()?)?.as_ref()
    }

    /// The slot after the last entry.
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn add(&mut self, record: &Record, commit_slot: Slot) {
        self.commit_slot = self.commit_slot.max(commit_slot);
        match record {
            Record::Promise(ballot) => self.promised = self.promised.max(*ballot),
            Record::Entry(entry) => {
                self.promised = self.promised.max(entry.ballot);
                if self.entries.is_empty() {
                    self.first = entry.slot.0;
                }
                while self.end() <= entry.slot.0 {
                    self.entries.push_back(None);
                }

                let index = (entry.slot.0 - self.first) as usize;
                self.entries[index] = Some(entry.clone());
            }
        }
    }
}

/// Expected state of the log at a moment of a run.
#[derive(Clone, Debug, Default)]
pub struct Model {
    phase: Phase,
    acknowledged: State,
    /// Appended records without acknowledgement. Any prefix of them may survive a crash.
    pending: Vec<(Record, Slot)>,
    trimmed_below: Slot,
    bootstrap_record: Option<Bytes>,
    next_bootstrap_record: Option<Bytes>,
    sealed: u64,
    /// `None` until the log has been opened.
    format: Option<Atomic<u32>>,
    pub(super) side_file: Atomic<Option<Bytes>>,
}

/// Outcome of a matching recovery.
pub(super) struct Matched {
    /// Number of recovered pending records.
    pub(super) pending: usize,
    pub(super) bootstrap_record: Option<Bytes>,
}

impl Model {
    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    /// The format of a migration that is in progress.
    pub(super) fn next_format(&self) -> Option<u32> {
        self.format.as_ref()?.next
    }

    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn bootstrap_record(&self) -> Option<&Bytes> {
        self.bootstrap_record.as_ref()
    }

    /// The highest slot, ballot and commit slot, including pending records.
    pub(super) fn newest(&self) -> (Slot, Ballot, Slot) {
        let state = &self.acknowledged;
        let mut newest = (Slot(state.end().saturating_sub(1)), state.promised, state.commit_slot);

        for (record, commit_slot) in &self.pending {
            newest.2 = newest.2.max(*commit_slot);
            match record {
                Record::Promise(ballot) => newest.1 = newest.1.max(*ballot),
                Record::Entry(entry) => {
                    newest.0 = newest.0.max(entry.slot);
                    newest.1 = newest.1.max(entry.ballot);
                }
            }
        }
        newest
    }

    pub(super) fn observe(&mut self, mark: &Mark) {
        match mark {
            Mark::Phase(phase) => self.phase = *phase,
            Mark::Append(record, commit_slot) => self.pending.push((record.clone(), *commit_slot)),
            Mark::Acknowledged(count) => self.acknowledge(*count),
            Mark::Trim(below) => {
                self.trimmed_below = self.trimmed_below.max(*below);
                let state = &mut self.acknowledged;
                while state.first + KEPT_BELOW_TRIM < self.trimmed_below.0
                    && state.entries.pop_front().is_some()
                {
                    state.first += 1;
                }
            }
            Mark::SetBootstrapRecord(record) => self.next_bootstrap_record = Some(record.clone()),
            Mark::Bootstrapped => self.bootstrap_record = self.next_bootstrap_record.take(),
            Mark::Migrate(next) => self.format.iter_mut().for_each(|it| it.next = Some(*next)),
            Mark::Format(format) => self.format = Some(Atomic::new(*format)),
            Mark::ReplaceSideFile(next) => self.side_file.next = Some(Some(next.clone())),
            Mark::SideFile(contents) => self.side_file = Atomic::new(contents.clone()),
            Mark::Sealed(position) => self.sealed = self.sealed.max(*position),
            Mark::Recovered(count, bootstrap_record) => {
                self.acknowledge(*count);
                self.pending.clear();
                self.bootstrap_record = bootstrap_record.clone();
                self.next_bootstrap_record = None;
            }
        }
    }

    fn acknowledge(&mut self, count: usize) {
        for (record, commit_slot) in self.pending.drain(..count) {
            self.acknowledged.add(&record, commit_slot);
        }
    }

    /// Checks the report of an offline inspection.
    pub(super) fn inspect(&self, report: &Report) -> Result<(), String> {
        // A crash must never be reported as corruption, even harmless corruption.
        if !report.corrupted.is_empty() {
            return Err(format!(
                "the inspection reports a crash as corruption: {:?}",
                report.corrupted
            ));
        }
        if report.durable < self.sealed {
            let durable = report.durable;
            let sealed = self.sealed;
            return Err(format!("the superblock records {durable} as durable, not {sealed}"));
        }
        Ok(())
    }

    /// Checks a recovered log.
    pub(super) fn check(&self, recovered: &Recovered, log: &Log) -> Result<Matched, String> {
        if !recovered.corrupted.is_empty() || recovered.end_lost {
            let corrupted = &recovered.corrupted;
            return Err(format!("the recovery reports a crash as corruption: {corrupted:?}"));
        }
        if recovered.intact_through != recovered.last_slot {
            return Err(format!(
                "the log is intact only through slot {}",
                recovered.intact_through
            ));
        }

        let bootstrap_record = recovered.identity.bootstrap_record.clone();
        if bootstrap_record != self.bootstrap_record
            && (bootstrap_record.is_none() || bootstrap_record != self.next_bootstrap_record)
        {
            return Err("the bootstrap record is wrong".to_owned());
        }

        if let Some(format) = self.format.as_ref().filter(|it| !it.allows(&log.format())) {
            return Err(format!("the log has format {} instead of {format:?}", log.format()));
        }

        let mut entries = Vec::new();
        log.read(recovered.first_slot, usize::MAX, &mut entries)
            .map_err(|error| format!("the recovered log cannot be read: {error}"))?;

        let span =
            recovered.last_slot.0 + 1 - recovered.first_slot.0.min(recovered.last_slot.0 + 1);
        if entries.len() as u64 != span {
            return Err(format!("{} of {span} entries can be read", entries.len()));
        }

        let pending = self.matching(recovered, &entries)?;
        Ok(Matched { pending, bootstrap_record })
    }

    /// Number of pending records in the recovered log.
    fn matching(&self, recovered: &Recovered, entries: &[Entry]) -> Result<usize, String> {
        let mut state = Overlay::new(&self.acknowledged);
        let mut fault = String::new();
        for count in 0..=self.pending.len() {
            if count > 0 {
                let (record, commit_slot) = &self.pending[count - 1];
                state.add(record, *commit_slot);
            }
            match state.compare(recovered, entries, self.trimmed_below) {
                Ok(()) => return Ok(count),
                Err(found) => fault = found,
            }
        }
        Err(format!(
            "the log matches no prefix of the {} pending records: {fault}",
            self.pending.len()
        ))
    }
}

/// A state with some pending records on top.
struct Overlay<'a> {
    below: &'a State,
    added: Vec<&'a Entry>,
    promised: Ballot,
    commit_slot: Slot,
    end: u64,
}

impl<'a> Overlay<'a> {
    fn new(below: &'a State) -> Self {
        let State { promised, commit_slot, .. } = *below;
        Self { below, added: Vec::new(), promised, commit_slot, end: below.end() }
    }

    fn add(&mut self, record: &'a Record, commit_slot: Slot) {
        self.commit_slot = self.commit_slot.max(commit_slot);
        match record {
            Record::Promise(ballot) => self.promised = self.promised.max(*ballot),
            Record::Entry(entry) => {
                self.promised = self.promised.max(entry.ballot);
                self.end = self.end.max(entry.slot.0 + 1);
                self.added.push(entry);
            }
        }
    }

    fn get(&self, slot: Slot) -> Option<&Entry> {
        let added = self.added.iter().rev().find(|entry| entry.slot == slot);
        added.copied().or_else(|| self.below.get(slot.0))
    }

    fn compare(
        &self,
        recovered: &Recovered,
        entries: &[Entry],
        trimmed_below: Slot,
    ) -> Result<(), String> {
        if (recovered.promised, recovered.commit_slot) != (self.promised, self.commit_slot) {
            return Err(format!(
                "promised {} and commit slot {} instead of {} and {}",
                recovered.promised, recovered.commit_slot, self.promised, self.commit_slot
            ));
        }
        let last = self.end.saturating_sub(1);

        // Entries below the trim point may be missing. Above it the log must be exact.
        if recovered.last_slot.0 != last && last >= trimmed_below.0 {
            return Err(format!("the last slot is {}, not {last}", recovered.last_slot));
        }

        let needed = trimmed_below.0.max(self.below.first).max(1);
        if last >= needed && recovered.first_slot.0 > needed {
            return Err(format!("the first slot is {}, not {needed}", recovered.first_slot));
        }

        for entry in entries {
            if self.get(entry.slot) != Some(entry) {
                return Err(format!("slot {} has a wrong entry", entry.slot));
            }
        }
        Ok(())
    }
}
