//! Carries out a core's effects after each event, in the order that [`Paxos`] requires.

use super::cluster::Cluster;
use super::replica::Pending;
use super::show;
use quorate_consensus::{Accept, NodeId, Notice, Paxos, Persist, PersistNumber, RowFlags, Slot};

impl Cluster {
    /// Makes the first `count` persists durable. Returns the number of the last one.
    pub(super) fn write_disk(&mut self, node: NodeId, count: usize) -> Option<PersistNumber> {
        let replica = self.replicas.get_mut(&node).filter(|replica| !replica.log_failed)?;
        let member = replica.member();
        let epoch = replica.epoch.as_mut()?;
        let mut last = None;
        for _ in 0..count {
            let Some(Pending { number, persist, commit_slot }) = epoch.pending.pop_front() else {
                break;
            };
            last = Some(number);
            let disk = &mut replica.disk;
            match persist {
                Persist::Promise(ballot) => {
                    self.ledger.i3_promise_monotone(node, disk.promised, ballot);
                    disk.promised = ballot;
                }
                Persist::Entry(entry) => {
                    if disk.state_intact {
                        self.ledger.i1_i2_one_chosen_value(member, &entry);
                    }
                    disk.log.insert(entry.slot, entry);
                }
            }
            disk.commit_slot = disk.commit_slot.max(commit_slot);
        }
        last
    }

    /// Handles all effects of the last event.
    pub(super) fn drain(&mut self, node: NodeId) {
        loop {
            let mut busy = self.salvage(node);
            self.note_repair(node);
            busy |= self.take_notices(node);
            busy |= self.take_persists(node);
            busy |= self.take_messages(node);
            busy |= self.serve_log_reads(node);
            busy |= self.apply(node);
            busy |= self.release_reads(node);
            busy |= self.ship(node);
            if !busy {
                break;
            }
        }
        self.publish_rows(node);
        self.check(node);
        self.follow_members(node);
    }

    fn take_notices(&mut self, node: NodeId) -> bool {
        let mut busy = false;
        while let Some(notice) = self.core_mut(node).and_then(Paxos::poll_notice) {
            busy = true;
            if let Notice::Leading(ballot) = notice {
                self.ledger.one_leader_per_ballot(node, ballot);
            }
            if let Notice::Decided(_) = notice {
                self.chat(|| show::notice(node, &notice));
            } else {
                self.note(show::notice(node, &notice));
            }
        }
        busy
    }

    fn salvage(&mut self, node: NodeId) -> bool {
        let Some(replica) = self.replicas.get_mut(&node) else { return false };
        let Some(epoch) = replica.epoch.as_mut() else { return false };
        let Some(first) = epoch.core.next_to_salvage() else { return false };
        epoch.core.on_salvaged(replica.disk.entries_from(first).cloned().collect());
        true
    }

    /// After a repair the entries on the disk count as votes.
    fn note_repair(&mut self, node: NodeId) {
        let Some(replica) = self.replicas.get_mut(&node) else { return };
        let votes = replica.epoch.as_ref().is_some_and(|epoch| !epoch.core.is_repairing());
        if replica.disk.repair.is_some() && votes {
            replica.disk.repair = None;
            replica.disk.state_intact = true;
            let member = replica.member();
            for entry in replica.disk.log.values() {
                self.ledger.i1_i2_one_chosen_value(member, entry);
            }
        }
    }

    fn take_persists(&mut self, node: NodeId) -> bool {
        let Some(replica) = self.replicas.get_mut(&node) else { return false };
        let state_intact = replica.disk.state_intact;
        let holds = replica.holds_persists;
        let Some(epoch) = replica.epoch.as_mut() else { return false };
        let mut busy = false;
        while let Some(persist) = epoch.core.poll_persist() {
            busy = true;
            epoch.emitted += 1;
            if let Persist::Entry(entry) = &persist {
                let promised = epoch.core.promised();
                let commit = epoch.core.commit_slot();
                self.ledger.one_value_per_ballot(entry.slot, entry.ballot, &entry.value);
                if state_intact {
                    self.ledger.i4_no_acceptance_below_promise(node, entry, promised, commit);
                }
            }
            let number = PersistNumber(epoch.emitted);
            let commit_slot = epoch.core.log_commit_slot();
            epoch.pending.push_back(Pending { number, persist, commit_slot });
        }
        let waiting = epoch.pending.len();
        if holds || waiting == 0 || self.replicas.get(&node).is_some_and(|r| r.log_failed) {
            return busy;
        }
        if let Some(number) = self.write_disk(node, waiting)
            && let Some(core) = self.core_mut(node)
        {
            core.on_persisted(number);
        }
        true
    }

    fn take_messages(&mut self, node: NodeId) -> bool {
        let mut busy = false;
        while let Some((to, message)) = self.core_mut(node).and_then(Paxos::poll_message) {
            busy = true;
            if let Some(replica) = self.replicas.get(&node) {
                self.ledger.i9_message_is_durable(replica.member(), &replica.disk, &message);
            }
            self.network.post_control(node, to, message);
        }
        busy
    }

    fn serve_log_reads(&mut self, node: NodeId) -> bool {
        let mut busy = false;
        while let Some(read) = self.core_mut(node).and_then(Paxos::poll_log_read) {
            busy = true;
            let entries = self.replicas.get(&node).map(|replica| replica.read_log(read));
            if let Some(core) = self.core_mut(node) {
                core.on_log_read(read, entries.unwrap_or_default());
            }
        }
        busy
    }

    fn apply(&mut self, node: NodeId) -> bool {
        let mut busy = false;
        loop {
            let replica = self.replicas.get_mut(&node).filter(|replica| !replica.holds_applying);
            let Some(replica) = replica else { return busy };
            let Some(epoch) = replica.epoch.as_mut() else { return busy };
            let Some((slot, value)) = epoch.next_to_apply(&replica.disk) else { return busy };
            busy = true;
            epoch.absorb(slot, &value);
            self.ledger.i7_equal_slot_equal_digest(node, slot, &value, epoch.digest);
            epoch.core.on_applied(slot);
        }
    }

    fn release_reads(&mut self, node: NodeId) -> bool {
        let Some(epoch) = self.replicas.get_mut(&node).and_then(|replica| replica.epoch.as_mut())
        else {
            return false;
        };
        let mut busy = false;
        let mut answered = Vec::new();
        while let Some(ready) = epoch.core.poll_read() {
            busy = true;
            epoch.released.push_back(ready);
        }
        while let Some(ready) = epoch.released.front().copied() {
            if epoch.core.applied_slot() < ready.slot {
                break;
            }
            epoch.released.pop_front();
            while let Some(read) = epoch.reads.front().copied() {
                if read.ticket > ready.through {
                    break;
                }
                epoch.reads.pop_front();
                self.ledger.read_is_fresh(node, read.floor, ready.slot);
                let ticket = read.ticket;
                let slot = ready.slot;
                answered.push(format!("{node:?} answers ticket {ticket} at {slot:?}"));
            }
        }
        for line in answered {
            self.note(line);
        }
        busy
    }

    fn ship(&mut self, node: NodeId) -> bool {
        let mut busy = false;
        for peer in self.nodes() {
            while self.network.has_credit(node, peer) {
                let record_bytes = self.record_bytes;
                let Some(core) = self.core_mut(node) else { return busy };
                let Some(shipment) = core.next_shipment(peer, record_bytes) else { break };
                let accept = Accept {
                    ballot: shipment.ballot,
                    first: shipment.first,
                    commit_slot: shipment.commit_slot,
                    values: shipment.values().cloned().collect(),
                };
                core.shipped(peer, accept.last());
                busy = true;
                for (slot, value) in (accept.first.0..).zip(&accept.values) {
                    self.ledger.one_value_per_ballot(Slot(slot), accept.ballot, value);
                }
                self.network.post_record(node, peer, accept);
            }
        }
        busy
    }

    fn publish_rows(&mut self, node: NodeId) {
        for peer in self.nodes() {
            if !self.network.is_up(node, peer) {
                continue;
            }
            let Some(replica) = self.replicas.get_mut(&node) else { return };
            let Some(epoch) = replica.epoch.as_mut() else { return };
            if !epoch.core.row_due(peer) {
                continue;
            }
            let row = epoch.core.row(peer);
            let commit = epoch.core.commit_slot();
            epoch.core.row_published(peer);
            if row.flags.0 & (RowFlags::STATE_LOST | RowFlags::LOG_FAILED) == 0 {
                self.ledger.i9_row_is_durable(node, &replica.disk, commit, &row);
            }
            if let Some(before) = self.network.post_row(node, peer, row) {
                self.ledger.row_grows(node, &before, &row);
            }
        }
    }

    fn check(&mut self, node: NodeId) {
        let Some(replica) = self.replicas.get_mut(&node) else { return };
        let Some(epoch) = replica.epoch.as_mut() else { return };
        let commit = epoch.core.commit_slot();
        let applied = epoch.core.applied_slot();
        let before = std::mem::replace(&mut epoch.checked_commit, commit);
        self.ledger.i3_promise_monotone(node, replica.disk.promised, epoch.core.promised());
        self.ledger.i5_commit_only_chosen(node, before, commit);
        self.ledger.i6_applied_within_commit(node, applied, commit);
    }

    pub(super) fn core_mut(&mut self, node: NodeId) -> Option<&mut Paxos> {
        self.replicas.get_mut(&node)?.epoch.as_mut().map(|epoch| &mut epoch.core)
    }
}
