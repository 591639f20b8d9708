//! Checks invariants against the replicas' state and the contents of their disks.
//!
//! The invariants are numbered as in `docs/internals/spec/invariants.md`:
//!
//! - I1: each slot has one value.
//! - I2: a chosen value never changes.
//! - I3: promises only grow.
//! - I5: each committed slot has a quorum of durable votes.
//! - I6: applied slots are committed, and both positions only grow.
//! - I7: replicas at the same slot have the same digest.
//! - I9: a disk keeps every vote and promise that was sent.
//! - I15: queues are bounded.
//!
//! The acceptor asserts I4 itself, and a violation would show up here as I1 or I9. I12 and I13 are
//! checked in [`crate::machine`] and at the end of a run.

use crate::medium::{SimMedium, Survival};
use crate::members::Members;
use crate::random::Random;
use crate::shape::Shape;
use crate::spy::Spy;
use quorate_consensus::{
    Ballot, BootstrapRecord, Incarnation, Member, NodeId, Paxos, RowFlags, Slot,
};
use quorate_pmem_log::{CheckpointStore, Log, LogOptions, Recovered, SyncSteps};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// State of one process after its last turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    promised: Ballot,
    commit: Slot,
    applied: Slot,
    /// The last durable vote passed to [`Members`], and the version of the member list.
    vote: (Ballot, Slot),
    members_version: Option<u64>,
}

impl Seen {
    /// A process starts with the promise on its disk.
    pub(crate) fn at_start(promised: Ballot) -> Self {
        Self { promised, ..Self::default() }
    }

    #[must_use]
    pub(crate) fn commit(&self) -> Slot {
        self.commit
    }
}

/// Facts that hold for the rest of the run.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) members: Members,
    /// Highest slot that any replica has committed.
    pub(crate) committed: u64,
    /// State digest by applied slot.
    digests: BTreeMap<u64, u64>,
    /// Checksum of each chosen value, read from disks.
    chosen: BTreeMap<u64, u64>,
    /// Process run that led under each ballot.
    leaders: BTreeMap<Ballot, u64>,
    /// The last ballot that led the cluster whose state this one has inherited.
    former_ballot: Ballot,
    /// Number of disk checks.
    pub(crate) probes: u64,
    /// The replica whose state was corrupted on purpose. Its digests are compared at the end only.
    pub(crate) corrupted: Option<usize>,
}

/// The highest promise and the newest vote that a replica has sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) promised: Ballot,
    pub(crate) vote: (Ballot, Slot),
}

/// A replica under check.
#[derive(Debug)]
pub(crate) struct Subject<'a> {
    pub(crate) node: usize,
    /// Node ID and storage incarnation.
    pub(crate) member: Member,
    /// Process run.
    pub(crate) epoch: u64,
    /// Digest of the applied state.
    pub(crate) digest: u64,
    /// See [`quorate_replica::Node::stored_slot`].
    pub(crate) stored_slot: Slot,
    pub(crate) core: &'a Paxos,
}

impl Checks {
    /// The facts that carry over to a new cluster that continues this one after slot `kept`.
    pub(crate) fn inherited_through(&self, kept: Slot) -> Self {
        // A cluster that starts empty has no predecessor.
        let former_ballot = self.leaders.keys().next_back().filter(|_| kept > Slot::ZERO);
        Self {
            former_ballot: former_ballot.copied().unwrap_or_default(),
            members: self.members.inherited_through(kept),
            committed: kept.0,
            digests: self.digests.range(..=kept.0).map(|(slot, it)| (*slot, *it)).collect(),
            chosen: self.chosen.range(..=kept.0).map(|(slot, it)| (*slot, *it)).collect(),
            probes: self.probes,
            ..Self::default()
        }
    }

    /// Allows ballots below the old cluster's.
    pub(crate) fn forget_former_ballot(&mut self) {
        self.former_ballot = Ballot::ZERO;
    }

    /// Number of leader elections so far.
    #[must_use]
    pub(crate) fn leaderships(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// Records the promise and the durable vote of a replica. Also called for a process that
    /// crashed in this turn, since its messages may already have left.
    pub(crate) fn note_vote(&mut self, subject: &Subject<'_>, seen: &mut Seen) {
        let core = subject.core;
        if core.promised() >= seen.promised {
            self.members.note_promise(subject.member, core.promised());
        }
        let vote = core.vote();
        if vote != seen.vote && vote.0 > Ballot::ZERO && keeps_votes(core) {
            seen.vote = vote;
            self.members.note_vote(subject.member, vote);
        }
    }

    /// Records a completed write into a ring as a vote of the ring's owner (rule B1).
    pub(crate) fn note_written(&mut self, subject: &Subject<'_>, vote: (Ballot, Slot)) {
        if keeps_votes(subject.core) {
            self.members.note_vote(subject.member, vote);
        }
    }

    /// Checks a replica after its turn.
    pub(crate) fn after_turn(
        &mut self,
        subject: &Subject<'_>,
        seen: &mut Seen,
        shape: &Shape,
    ) -> Result<(), String> {
        let core = subject.core;
        let promised = core.promised();
        let commit = core.commit_slot();
        let applied = core.applied_slot();
        if promised < seen.promised {
            return Err(format!("I3: promised {promised} after {}", seen.promised));
        }
        if commit < seen.commit || applied < seen.applied || applied > commit {
            return Err(format!("I6: commit {commit}, applied {applied} after {seen:?}"));
        }

        let members_version = Some(core.members_version());
        if commit.0 > self.committed {
            self.members.committed(core, Slot(self.committed))?;
            self.committed = commit.0;
        } else if members_version != seen.members_version || commit != seen.commit {
            self.members.learned(core)?;
        }

        if applied != seen.applied && self.corrupted != Some(subject.node) {
            let applied = applied.max(subject.stored_slot);
            let digest = *self.digests.entry(applied.0).or_insert(subject.digest);
            if digest != subject.digest {
                return Err(format!("I7: replicas have different digests at slot {applied}"));
            }
        }

        if core.is_leader() {
            let ballot = core.ballot();
            if !self.leaders.contains_key(&ballot) {
                self.members.elected(subject, seen.commit)?;
            }
            if ballot <= self.former_ballot {
                let former = self.former_ballot;
                return Err(format!(
                    "N12: ballot {ballot} is not above the old cluster's {former}"
                ));
            }
            let epoch = *self.leaders.entry(ballot).or_insert(subject.epoch);
            if epoch != subject.epoch || usize::from(ballot.node.0) != subject.node + 1 {
                return Err(format!("two processes led under ballot {ballot}"));
            }
        }

        let memory = shape.cache_bytes_max + shape.window_bytes_max + WINDOW_SLACK_BYTES;
        if core.window_bytes() > memory {
            return Err(format!("I15: {} bytes of log in memory", core.window_bytes()));
        }

        *seen = Seen { promised, commit, applied, members_version, vote: seen.vote };
        Ok(())
    }

    /// Allows other values in the slots above `kept`, which a recovery may have replaced.
    pub(crate) fn forget_values_above(&mut self, kept: Slot) {
        self.chosen.retain(|slot, _| *slot <= kept.0);
    }

    /// Checks a copy of the disk from which all unsynced data is removed.
    pub(crate) fn probe(
        &mut self,
        node: usize,
        shape: &Shape,
        medium: &SimMedium,
        spy: &Spy,
        was_corrupt: bool,
    ) -> Result<(), String> {
        self.probes += 1;
        let copy = medium.after_crash(Survival::Nothing, &mut Random::new(0));
        let opened = open(Arc::clone(&copy), node, shape, Incarnation(1), &SyncSteps::default());
        let (log, recovered) =
            opened.map_err(|error| format!("I9: a disk is unreadable: {error}"))?;
        let sent = Sent { promised: spy.promised, vote: spy.vote };
        let checked = self.recovered(copy, &log, &recovered, sent, was_corrupt);
        // Drop the copy without sealing it.
        drop(log);
        checked
    }

    /// Compares a recovered log with the promise and vote that its replica sent. A disk that
    /// `was_corrupt` and has been repaired may still report the corruption, but must not be missing
    /// anything.
    pub(crate) fn recovered(
        &mut self,
        copy: Arc<SimMedium>,
        log: &Log,
        recovered: &Recovered,
        sent: Sent,
        was_corrupt: bool,
    ) -> Result<(), String> {
        let Sent { promised: sent, vote } = sent;
        if let Some(corruption) = recovered.corrupted.first().filter(|_| !was_corrupt) {
            return Err(format!("I9: an intact disk is reported as corrupt: {corruption:?}"));
        }

        if sent > Ballot::ZERO && recovered.identity.bootstrap_record.is_none() {
            return Err(format!("N3: promise {sent} was sent without a durable bootstrap record"));
        }
        if recovered.promised < sent.max(vote.0) {
            return Err(format!(
                "I3: the disk has promise {}, but promise {sent} and vote {} were sent",
                recovered.promised, vote.0
            ));
        }

        // The log does not have to hold the slots that a checkpoint covers, and any entries that it
        // has there may differ from the chosen values (rule K4).
        let store = CheckpointStore::open(copy, 2)
            .map_err(|error| format!("I9: the checkpoints are unreadable: {error}"))?;
        if let Some(bad) = store.corrupted().first().filter(|_| !was_corrupt) {
            return Err(format!("I9: the intact checkpoint at {bad} is reported as corrupt"));
        }

        // In a restored cluster, the slots of the backup are in no log.
        let record =
            recovered.identity.bootstrap_record.as_deref().and_then(BootstrapRecord::decode);
        let origin = record.map_or(Slot::ZERO, |record| record.beginning().0);
        let mut covered = origin;
        for checkpoint in store.installed() {
            // The certificate proves that the slots are chosen, even while the checkpoint's
            // contents are corrupt and not yet replaced. Votes for these slots are no longer
            // needed.
            covered = checkpoint.id.slot;
            match store.verify(checkpoint) {
                Err(_) if was_corrupt => continue,
                verified => verified.map_err(|error| format!("I9: {error}"))?,
            };
            if checkpoint.id.digest == 0 {
                // If a durable state machine was ahead of the log, its marker checkpoint has no
                // digest to compare.
                continue;
            }
            let digest = *self.digests.entry(covered.0).or_insert(checkpoint.id.digest);
            if digest != checkpoint.id.digest {
                return Err(format!("I14: the checkpoint at {covered} has the wrong digest"));
            }
        }

        // A checkpoint whose certificate was corrupted still supersedes the log below it (rule K4).
        // The replica reports those slots as chosen, which I5 checks.
        if was_corrupt {
            covered = covered.max(store.log_from().max(recovered.valid_from).previous());
        }

        if recovered.last_slot.max(covered) < vote.1 {
            return Err(format!(
                "I9: the disk ends at slot {}, but a vote for {} was sent",
                recovered.last_slot, vote.1
            ));
        }

        let mut entries = Vec::new();
        let mut next = recovered.first_slot.max(origin.next());
        // Rules K4, K9: the entries below a checkpoint that are still used count as chosen.
        if recovered.intact_through < covered || was_corrupt && covered > Slot::ZERO {
            next = covered.next();
        } else if covered > Slot::ZERO {
            // A slot that was rewritten can survive the trimming of later slots.
            next = next.max(log.first_slot_through(covered));
            next = next.max(store.log_from()).max(recovered.valid_from).min(covered.next());
        }
        loop {
            let before = entries.len();
            log.read(next, 1 << 20, &mut entries).map_err(|error| format!("I9: {error}"))?;
            match entries.last() {
                Some(last) if entries.len() > before => next = last.slot.next(),
                _ => break,
            }
        }

        if vote.1 > Slot::ZERO && next <= vote.1 {
            return Err(format!("I9: slot {next} is missing below a vote for {}", vote.1));
        }

        let chosen_through = recovered.commit_slot.max(covered);
        let certain = entries.iter().take_while(|entry| entry.slot <= chosen_through);
        for entry in certain {
            let sum = *self.chosen.entry(entry.slot.0).or_insert(entry.value.checksum);
            if sum != entry.value.checksum {
                return Err(format!(
                    "I2: the value in slot {} on this disk differs from the chosen value",
                    entry.slot
                ));
            }
        }
        Ok(())
    }
}

/// Whether a replica has kept all its promises and votes, so that it may vote.
pub(crate) fn keeps_votes(core: &Paxos) -> bool {
    let flags = core.row(core.node()).flags;
    !flags.has(RowFlags::STATE_LOST) && !flags.has(RowFlags::LOG_FAILED)
}

/// Bytes that a window may hold beyond its limits: values are counted on admission.
const WINDOW_SLACK_BYTES: usize = 8 << 20;

/// Opens the log of a replica.
pub(crate) fn open(
    medium: Arc<SimMedium>,
    node: usize,
    shape: &Shape,
    fresh: Incarnation,
    steps: &SyncSteps,
) -> Result<(Log, Recovered), quorate_pmem_log::OpenError> {
    let options = LogOptions {
        directory: PathBuf::new(),
        medium: shape.profile.kind,
        node: NodeId(node as u16 + 1),
        segment_bytes: match shape.is_unequal {
            true => crate::limits::draw_segment_bytes(fresh.0),
            false => shape.segment_bytes,
        },
    };
    Log::open_stepped(medium, &options, fresh, steps)
}
