//! A replica in a script. It consists of the consensus core, a state machine, and a disk on which
//! the script decides when writes become durable.

use super::ledger::Disk;
use quorate_consensus::{
    Configuration, Configurations, Entry, Incarnation, LogRead, Member, Nanos, NodeId, Paxos,
    Persist, PersistNumber, ReadReady, Repair, Restored, Run, Settings, Slot, Value, ValueKind,
};
use std::collections::VecDeque;

/// A persist that is not durable yet.
#[derive(Clone, Debug)]
pub struct Pending {
    /// The number.
    pub number: PersistNumber,
    /// The record.
    pub persist: Persist,
    /// The commit slot in the log record.
    pub commit_slot: Slot,
}

/// A linearizable read.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// The ticket of the core.
    pub ticket: u64,
    /// The highest slot that was acknowledged to any client before the read began.
    pub floor: Slot,
}

/// The volatile state of a replica.
#[derive(Clone, Debug)]
pub struct Epoch {
    /// The core.
    pub core: Paxos,
    /// Polled persists that are not durable.
    pub pending: VecDeque<Pending>,
    /// Number of polled persists.
    pub emitted: u64,
    /// The last commit slot that the ledger checked.
    pub checked_commit: Slot,
    /// A hash chain over all applied values.
    pub digest: u64,
    /// The members version to which the links correspond.
    pub members_seen: Option<u64>,
    /// Reads that wait for the core.
    pub reads: VecDeque<Read>,
    /// Released reads that wait for the state machine.
    pub released: VecDeque<ReadReady>,
}

/// One replica.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The number.
    pub node: NodeId,
    /// The settings of the core.
    pub settings: Settings,
    /// The durable state.
    pub disk: Disk,
    /// None after a crash.
    pub epoch: Option<Epoch>,
    /// Whether persists become durable only on command.
    pub holds_persists: bool,
    /// The state machine applies nothing.
    pub holds_applying: bool,
    /// Whether the process is paused and receives no events.
    pub paused: bool,
    /// Whether the disk failed permanently.
    pub log_failed: bool,
}

impl Replica {
    /// The replica as a member, with its current disk.
    #[must_use]
    pub fn member(&self) -> Member {
        Member { node: self.node, incarnation: self.settings.incarnation }
    }
}

/// The first configuration: `count` voters.
#[must_use]
pub fn bootstrap(count: u16) -> Configurations {
    let member = |node| Member { node: NodeId(node), incarnation: Incarnation(u64::from(node)) };
    let bootstrap = Configuration::of_voters(1, (1..=count).map(member).collect());
    Configurations::new(bootstrap)
}

impl Replica {
    /// A stopped replica with an empty disk.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self {
            node: settings.node,
            settings,
            disk: Disk::fresh(),
            epoch: None,
            holds_persists: false,
            holds_applying: false,
            paused: false,
            log_failed: false,
        }
    }

    /// Whether the replica receives events.
    #[must_use]
    pub fn runs(&self) -> bool {
        self.epoch.is_some() && !self.paused
    }

    /// The core. None after a crash.
    #[must_use]
    pub fn core(&self) -> Option<&Paxos> {
        self.epoch.as_ref().map(|epoch| &epoch.core)
    }

    /// Replaces the disk of a stopped replica by an empty one.
    pub fn wipe(&mut self) {
        self.disk = Disk::fresh();
        self.settings.incarnation = Incarnation(self.settings.incarnation.0 + 1000);
    }

    /// Corrupts a stopped replica's log. If `exact`, only the entry in `slot` is lost. Otherwise an
    /// unknown number of entries from that slot on are lost.
    pub fn corruption(&mut self, slot: Slot, exact: bool) {
        let disk = &mut self.disk;
        let Some((&last, _)) = disk.log.last_key_value() else { return };
        let whole = Repair { last: Some(last), commit_slot: Slot::ZERO, lost: Vec::new() };
        let repair = disk.repair.get_or_insert(whole);
        if exact {
            repair.last = repair.last.map(|highest| highest.max(last));
            let lost = disk.log.remove(&slot);
            repair.lost.extend(lost.map(|lost| Run {
                first: slot,
                last: slot,
                ballot: lost.ballot,
            }));
        } else {
            disk.log.split_off(&slot);
            disk.commit_slot = disk.commit_slot.min(slot.previous());
            repair.last = None;
            repair.lost.clear();
        }
        disk.state_intact = false;
    }

    /// Starts from the disk. `bootstrap` is the first configuration. Forgets commit slots above
    /// `commit_max`, as if the newest log records carried an older one.
    pub fn start(&mut self, bootstrap: &Configurations, commit_max: Slot, now: Nanos) {
        let recorded = self.disk.commit_slot.min(commit_max);
        let mut configurations = bootstrap.clone();
        let intact = self.disk.entries_from(Slot(1)).take_while(|entry| entry.slot <= recorded);
        let commit_slot = intact.last().map_or(Slot::ZERO, |entry| entry.slot);
        let known = self.disk.log.iter();
        for (slot, entry) in known.take_while(|(slot, _)| **slot <= commit_slot) {
            let known = Configuration::decode(&entry.value.bytes);
            let known = known.filter(|_| entry.value.kind == ValueKind::Configuration);
            configurations.note(*slot, known);
        }
        let configurations = configurations.as_of(commit_slot);
        // A repair asks for the entries of a corrupt log.
        let mut accepted = Vec::new();
        if self.disk.repair.is_none() {
            accepted.extend(self.disk.entries_from(commit_slot.next()).cloned());
        }
        let trace = self.settings.trace.of(self.member());
        self.disk.log.values().for_each(|entry| trace.on_disk(entry));
        let restored = Restored {
            promised: self.disk.promised,
            commit_slot,
            log_first: Slot(1),
            accepted,
            configurations,
            state_intact: self.disk.state_intact,
        };
        let mut core = Paxos::new(self.settings.clone(), restored, now);
        if let Some(repair) = &mut self.disk.repair {
            let last = self.disk.log.last_key_value().map_or(Slot::ZERO, |(slot, _)| *slot);
            repair.last = repair.last.map(|highest| highest.max(last));
            core.repair(Repair { commit_slot: recorded, ..repair.clone() });
        }
        self.epoch = Some(Epoch {
            members_seen: Some(core.members_version()),
            core,
            pending: VecDeque::new(),
            emitted: 0,
            checked_commit: Slot::ZERO,
            digest: 0,
            reads: VecDeque::new(),
            released: VecDeque::new(),
        });
    }

    /// The entries that a peer requested.
    #[must_use]
    pub fn read_log(&self, read: LogRead) -> Vec<Entry> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        for slot in read.first.0..=read.last.0 {
            let Some(entry) = self.disk.log.get(&Slot(slot)) else { break };
            bytes += entry.value.bytes.len();
            if !entries.is_empty() && bytes > read.bytes_max as usize {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }
}

impl Epoch {
    /// The next chosen value, from memory, or from the disk after a restart.
    #[must_use]
    pub fn next_to_apply(&self, disk: &Disk) -> Option<(Slot, Value)> {
        if let Some((slot, value)) = self.core.next_to_apply() {
            return Some((slot, value.clone()));
        }
        let slot = self.core.applied_slot().next();
        if slot > self.core.commit_slot() {
            return None;
        }
        disk.log.get(&slot).map(|entry| (slot, entry.value.clone()))
    }

    /// Adds a value to the hash chain (FNV-1a).
    pub fn absorb(&mut self, slot: Slot, value: &Value) {
        let head = slot.0.to_le_bytes();
        let kind = [value.kind as u8];
        for byte in head.iter().chain(&kind).chain(&value.bytes[..]) {
            self.digest = (self.digest ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
