//! The log under test, and a workload that covers all of its operations.

use super::LogSubject;
use super::model::{Mark, Model, Phase};
use crate::explore::{Subject, medium, record};
use crate::random::Random;
use crate::recorder::{Event, Recorder};
use bytes::Bytes;
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value, ValueKind};
use quorate_linearizability::values::realistic;
use quorate_pmem_log::{Log, LogOptions, OpenError, Record, Report, SyncSteps, inspect_on};
use std::path::PathBuf;
use std::sync::Arc;

pub(super) const NODE: NodeId = NodeId(3);
pub(super) const FRESH: Incarnation = Incarnation(0xfeed_beef_0bad_cafe);

/// An open log with its expected state.
pub(super) struct Run<'a> {
    subject: &'a LogSubject,
    pub(super) recorder: &'a Recorder<Mark>,
    pub(super) model: Model,
    log: Option<Log>,
    steps: SyncSteps,
    /// Number of records acknowledged since the log was opened.
    acknowledged: u64,
    appended: u64,
}

impl<'a> Run<'a> {
    /// Opens the log and compares its contents with the expected state.
    pub(super) fn open(
        subject: &'a LogSubject,
        recorder: &'a Recorder<Mark>,
        model: &Model,
    ) -> Result<Self, String> {
        let mut run = Self {
            subject,
            recorder,
            model: model.clone(),
            log: None,
            steps: SyncSteps::default(),
            acknowledged: 0,
            appended: 0,
        };
        run.start()?;
        Ok(run)
    }

    pub(super) fn mark(&mut self, mark: Mark) {
        self.model.observe(&mark);
        self.recorder.mark(mark);
    }

    fn start(&mut self) -> Result<(), String> {
        self.inspect()?;
        self.mark(Mark::Phase(Phase::Opening));

        self.steps = SyncSteps::default();
        let opened =
            Log::open_stepped(medium(self.recorder), &options(self.subject), FRESH, &self.steps);

        let (log, recovered) = opened.map_err(|error| format!("cannot open the log: {error}"))?;
        if recovered.identity.incarnation != FRESH || recovered.identity.node != NODE {
            return Err("the log has a wrong identity".to_owned());
        }

        let matched = self.model.check(&recovered, &log)?;
        self.mark(Mark::Format(log.format()));
        self.log = Some(log);
        (self.acknowledged, self.appended) = (0, 0);
        self.mark(Mark::Recovered(matched.pending, matched.bootstrap_record));

        let report = self.inspect()?;
        self.mark(Mark::Sealed(report.map_or(0, |report| report.ends_at)));
        self.mark(Mark::Phase(Phase::Running));
        self.check_side_file()?;
        self.check_segment_formats()
    }

    /// Inspects the log offline. `None` if it is not formatted yet.
    fn inspect(&self) -> Result<Option<Report>, String> {
        match inspect_on(&medium(&self.recorder.copy()), &mut |_, _| {}) {
            Err(OpenError::NotALog { .. }) => Ok(None),
            Err(error) => Err(format!("the inspection failed: {error}")),
            Ok(report) => self.model.inspect(&report).map(|()| Some(report)),
        }
    }

    pub(super) fn log(&mut self) -> &mut Log {
        self.log.as_mut().expect("the log is open between operations")
    }

    pub(super) fn append(&mut self, record: Record, commit_slot: Slot) -> Result<(), String> {
        self.mark(Mark::Append(record.clone(), commit_slot));
        let appended = self.log().append(&record, commit_slot);
        self.appended = appended.map_err(|error| format!("the append failed: {error}"))?.0;
        self.update_acknowledged()
    }

    /// Records new acknowledgements.
    fn update_acknowledged(&mut self) -> Result<(), String> {
        let durable = self.log().durable().map_err(|error| format!("the log failed: {error}"))?.0;

        if durable > self.acknowledged {
            let count = (durable - self.acknowledged) as usize;
            self.acknowledged = durable;
            self.mark(Mark::Acknowledged(count));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        self.log().flush().map_err(|error| format!("the flush failed: {error}"))?;
        self.update_acknowledged()
    }

    /// Runs one step of the sync thread.
    fn step(&mut self) -> Result<(), String> {
        self.steps.step();
        self.update_acknowledged()
    }

    pub(super) fn wait(&mut self) -> Result<(), String> {
        self.flush()?;
        while self.acknowledged < self.appended {
            self.step()?;
            self.flush()?;
        }
        Ok(())
    }

    pub(super) fn trim(&mut self, below: Slot) -> Result<(), String> {
        self.mark(Mark::Trim(below));

        self.mark(Mark::Phase(Phase::Trimming));
        self.log().trim(below).map_err(|error| format!("the trim failed: {error}"))?;
        while self.steps.is_due() {
            self.step()?;
        }
        self.mark(Mark::Phase(Phase::Running));
        Ok(())
    }

    pub(super) fn bootstrap(&mut self, record: Bytes) -> Result<(), String> {
        self.mark(Mark::SetBootstrapRecord(record.clone()));

        self.mark(Mark::Phase(Phase::Bootstrap));
        self.log()
            .set_bootstrap_record(record)
            .map_err(|error| format!("the bootstrap record was not written: {error}"))?;

        self.mark(Mark::Bootstrapped);
        self.mark(Mark::Phase(Phase::Running));
        Ok(())
    }

    /// Closes the log, or simulates a process crash, and opens it again.
    pub(super) fn reopen(&mut self, is_clean: bool) -> Result<(), String> {
        if let Some(log) = self.log.take() {
            if is_clean {
                self.log = Some(log);
                self.wait()?;
                self.mark(Mark::Phase(Phase::Closing));
                drop(self.log.take());
                let report = self.inspect()?;
                self.mark(Mark::Sealed(report.map_or(0, |report| report.ends_at)));
            } else {
                // Not dropped: that would close the log properly.
                std::mem::forget(log);
            }
        }
        self.start()
    }

    /// Appends a promise and two entries, and waits until they are durable.
    pub(super) fn append_records(&mut self) -> Result<(), String> {
        let (last, promised, commit_slot) = self.model.newest();
        let ballot = Ballot { round: promised.round + 1, node: NODE };
        self.append(Record::Promise(ballot), commit_slot)?;
        self.append(Record::Entry(entry(last.next(), ballot, 0, 40)), commit_slot)?;
        self.wait()?;
        self.append(Record::Entry(entry(last.next().next(), ballot, 0, 200)), last)?;
        self.wait()
    }
}

/// Options to open the log of this subject.
pub(super) fn options(subject: &LogSubject) -> LogOptions {
    LogOptions {
        directory: PathBuf::new(),
        medium: subject.profile().kind,
        node: NODE,
        segment_bytes: subject.segment_bytes,
    }
}

/// An entry whose value depends on its slot, its ballot and `salt`.
pub(super) fn entry(slot: Slot, ballot: Ballot, salt: u64, bytes: usize) -> Entry {
    entry_with(slot, ballot, salt, bytes, &[])
}

/// The same, but the value may be a part of `records`.
fn entry_with(slot: Slot, ballot: Ballot, salt: u64, bytes: usize, records: &[u8]) -> Entry {
    let seed = Random::new(slot.0 ^ ballot.pack().rotate_left(20) ^ salt).next();
    let kind = if bytes == 0 { ValueKind::Noop } else { ValueKind::Commands };
    Entry { slot, ballot, value: Value::new(kind, realistic(seed, bytes, records)) }
}

/// Counters of a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Workload {
    /// Total number of operations.
    pub operations: u64,
    /// Entries appended.
    pub entries: u64,
    /// Entries that replaced another one of the same slot.
    pub replaced: u64,
    /// Promises appended.
    pub promises: u64,
    /// Flushes.
    pub flushes: u64,
    /// Trims.
    pub trims: u64,
    /// Writes of the bootstrap record.
    pub bootstraps: u64,
    /// Clean restarts.
    pub clean_restarts: u64,
    /// Process crashes with unflushed records.
    pub process_crashes: u64,
}

/// Runs a random workload with this many operations on a new log.
///
/// # Errors
/// Fails if the log misbehaves without any crash.
pub fn workload(
    subject: &LogSubject,
    operations: u64,
    seed: u64,
) -> Result<(Vec<Event<Mark>>, Workload), String> {
    let (events, done) = record(subject.profile(), |recorder| {
        let run = Run::open(subject, recorder, &Model::default())?;
        let random = Random::new(seed);
        let mut work = Work { run, random, ballot: Ballot::ZERO, done: Workload::default() };
        while work.done.operations < operations {
            work.operation()?;
        }
        work.run.reopen(true)?;
        Ok::<_, String>(work.done)
    });
    Ok((events, done?))
}

/// Trims a new log, and crashes the process before its maintenance thread has removed the trimmed
/// segments. A random [`workload`] only gets there if the explorer happens to sample that moment.
///
/// # Errors
/// Fails if the log misbehaves without any crash.
pub fn interrupted_trim(subject: &LogSubject) -> Result<Vec<Event<Mark>>, String> {
    let (events, done) = record(subject.profile(), |recorder| {
        let mut run = Run::open(subject, recorder, &Model::default())?;
        let ballot = Ballot { round: 1, node: NODE };
        run.append(Record::Promise(ballot), Slot::ZERO)?;
        // The first two trimmed segments become spares right away, so we need more than that.
        let bytes = subject.segment_bytes as usize / 3;
        for slot in (1..=10).map(Slot) {
            run.append(Record::Entry(entry(slot, ballot, 0, bytes)), slot.previous())?;
            run.wait()?;
        }

        let _never_run = run.log().maintenance(Arc::new(|| {}));
        run.trim(Slot(9))?;
        run.reopen(false)
    });
    done.map(|()| events)
}

struct Work<'a> {
    run: Run<'a>,
    random: Random,
    ballot: Ballot,
    done: Workload,
}

impl Work<'_> {
    fn operation(&mut self) -> Result<(), String> {
        let before = self.sum();

        // The bootstrap record is written early, and once.
        let is_bootstrap_due = self.done.bootstraps == 0 && self.done.operations > 40;

        match self.random.below(100) {
            _ if is_bootstrap_due => self.bootstrap()?,
            0..70 => self.batch()?,
            70..78 => self.promise()?,
            78..83 => self.new_leader()?,
            83..90 => self.trim()?,
            90..91 => self.bootstrap()?,
            91..95 => {
                self.done.clean_restarts += 1;
                self.run.reopen(true)?;
            }
            95..99 => {
                self.append_unflushed()?;
                self.done.process_crashes += 1;
                self.run.reopen(false)?;
            }
            _ => self.run.step()?,
        }

        self.done.operations += self.sum() - before;
        Ok(())
    }

    fn sum(&self) -> u64 {
        let Workload {
            entries,
            promises,
            flushes,
            trims,
            bootstraps,
            clean_restarts,
            process_crashes,
            ..
        } = self.done;
        entries + promises + flushes + trims + bootstraps + clean_restarts + process_crashes
    }

    /// Draws the size of an entry: small ones are more frequent.
    fn bytes(&mut self) -> usize {
        if self.run.subject.has_large_entries && self.random.one_in(5) {
            let segment_bytes = self.run.subject.segment_bytes;
            return (segment_bytes + self.random.below(segment_bytes * 3 / 2)) as usize;
        }
        let bound = [1, 16, 100, 100, 400, 400, 1000, 4000][self.random.below(8) as usize];
        self.random.below(bound) as usize
    }

    fn commit_slot(&mut self) -> Slot {
        let (last, _, commit_slot) = self.run.model.newest();
        let uncommitted = last.0 - commit_slot.0.min(last.0);
        Slot(commit_slot.0 + self.random.below(uncommitted + 1))
    }

    fn entry_at(&mut self, slot: Slot) -> Result<(), String> {
        let bytes = self.bytes();
        let salt = self.random.next();
        let commit_slot = Slot(self.commit_slot().0.min(slot.0 - 1));
        self.done.entries += 1;

        let image = self.run.recorder.image();
        let oldest = image.names.keys().find(|name| name.starts_with("segment-"));
        let records = oldest.and_then(|name| image.contents(name)).unwrap_or_default();
        let entry = entry_with(slot, self.ballot, salt, bytes, &records);
        self.run.append(Record::Entry(entry), commit_slot)
    }

    fn flush(&mut self) -> Result<(), String> {
        self.done.flushes += 1;
        if self.random.one_in(4) {
            // Without waiting: later records are staged while this flush is in progress.
            return self.run.flush();
        }
        self.run.wait()
    }

    fn batch(&mut self) -> Result<(), String> {
        if self.ballot == Ballot::ZERO {
            return self.promise();
        }

        let bound = [1, 1, 1, 2, 4, 8][self.random.below(6) as usize];
        for _ in 0..=self.random.below(bound) {
            let last = self.run.model.newest().0;
            self.entry_at(last.next())?;
        }
        self.flush()
    }

    fn promise(&mut self) -> Result<(), String> {
        let rounds = 1 + self.random.below(3);
        self.ballot = Ballot { round: self.ballot.round + rounds, node: NODE };

        let commit_slot = self.commit_slot();
        self.done.promises += 1;
        self.run.append(Record::Promise(self.ballot), commit_slot)?;
        self.flush()
    }

    /// Changes the leader, which proposes uncommitted slots again with other values.
    fn new_leader(&mut self) -> Result<(), String> {
        self.promise()?;

        let (last, _, commit_slot) = self.run.model.newest();
        for slot in commit_slot.0 + 1..=last.0.min(commit_slot.0 + 6) {
            self.done.replaced += 1;
            self.entry_at(Slot(slot))?;
        }
        self.flush()
    }

    fn trim(&mut self) -> Result<(), String> {
        let (.., commit_slot) = self.run.model.newest();
        let kept = self.random.below(40);
        self.done.trims += 1;
        self.run.trim(Slot(commit_slot.0.saturating_sub(kept)))
    }

    fn bootstrap(&mut self) -> Result<(), String> {
        let record = match self.run.model.bootstrap_record() {
            Some(record) => record.clone(),
            None => Bytes::from(vec![0x5a; 900 + self.random.below(900) as usize]),
        };
        self.done.bootstraps += 1;
        self.run.bootstrap(record)
    }

    fn append_unflushed(&mut self) -> Result<(), String> {
        if self.ballot == Ballot::ZERO {
            return Ok(());
        }

        for _ in 0..self.random.below(4) {
            let last = self.run.model.newest().0;
            self.entry_at(last.next())?;
            if self.random.one_in(3) {
                self.run.step()?;
            }
        }

        if self.run.model.pending() > 0 && self.random.one_in(2) {
            self.run.flush()?;
        }
        Ok(())
    }
}
