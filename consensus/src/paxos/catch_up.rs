//! Catch-up: a replica that lags fetches chosen values from the log of any peer.
//!
//! A replica lags after an outage, after a restart, or while it has no link to the leader.

use super::peers::Peer;
use super::{LogRead, Paxos};
use crate::buggify::Point;
use crate::fence::HeldEvent;
use crate::role::Role;
use crate::trace::{Word, trace};
use crate::{Ballot, Entry, Message, Nanos, NodeId, Slot, requires};
use alloc::vec::Vec;

/// Catch-up state. At most one request is outstanding, so that the size of the answer limits the
/// rate.
#[derive(Clone, Debug, Default)]
pub(super) struct CatchUp {
    /// The first slot that this replica's own log can deliver.
    pub(super) log_first: Slot,
    /// The highest commit slot of any peer.
    target: Slot,
    /// The source of the outstanding request, and the time at which it is given up.
    requested: Option<(NodeId, Nanos)>,
    /// The source to use when the state machine has freed memory.
    paused: Option<NodeId>,
    /// When the commit slot last advanced, or this replica last had nothing to catch up.
    progressed_at: Nanos,
}

impl CatchUp {
    pub(super) fn new(log_first: Slot) -> Self {
        Self { log_first, ..Self::default() }
    }

    /// A peer reports the slots up to `commit` as chosen.
    pub(super) fn raise_target(&mut self, now: Nanos, own_commit: Slot, commit: Slot) {
        if self.target <= own_commit {
            self.progressed_at = now;
        }
        self.target = self.target.max(commit);
    }

    /// The commit slot advanced.
    pub(super) fn note_progress(&mut self, now: Nanos) {
        self.progressed_at = now;
    }

    /// Whether a peer has a higher commit slot.
    pub(super) fn is_behind(&self, commit_slot: Slot) -> bool {
        commit_slot < self.target
    }

    /// `peer` is unreachable: requests the next values from another source at once.
    pub(super) fn give_up(&mut self, peer: NodeId, now: Nanos) {
        if let Some((source, deadline)) = &mut self.requested
            && *source == peer
        {
            *deadline = now;
        }
    }

    /// The log no longer delivers slots below `first`.
    pub(super) fn trim_log(&mut self, first: Slot) {
        self.log_first = self.log_first.max(first);
    }

    /// Feeds everything that affects later effects to `hasher`, if the clock stops or jumps
    /// beyond every timeout.
    pub(super) fn hash_canonical<H: core::hash::Hasher>(&self, now: Nanos, hasher: &mut H) {
        use core::hash::Hash;
        let requested = self.requested.map(|(source, deadline)| (source, now >= deadline));
        (self.log_first, self.target, requested, self.paused).hash(hasher);
    }
}

impl Paxos {
    /// The leader's memory no longer holds the slots that this replica lacks: starts at once.
    pub(super) fn on_behind(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        first_available: Slot,
        commit_slot: Slot,
    ) {
        if ballot < self.acceptor.promised() || self.commit_slot.next() >= first_available {
            return;
        }
        self.catch_up.raise_target(self.now, self.commit_slot, commit_slot);
        if self.settings.witness {
            self.catch_up.progressed_at = Nanos(0);
        }
        if self.catch_up.requested.is_none()
            && let Some(source) = self.catch_up_source(None).or_else(|| self.source_if_able(from))
        {
            self.request_values(source);
        }
    }

    /// A candidate fetches the slots that `source` reported as chosen.
    pub(super) fn catch_up_from(&mut self, source: NodeId, through: Slot) {
        self.catch_up.raise_target(self.now, self.commit_slot, through);
        if self.catch_up.requested.is_none()
            && let Some(source) = self.source_if_able(source)
        {
            self.request_values(source);
        }
    }

    /// Whether the commit slot is behind and did not advance for half an election timeout. Until
    /// then the leader's records are expected to help.
    pub(super) fn is_catch_up_stalled(&self) -> bool {
        let patience = Nanos(self.settings.election_timeout_min.0 / 2);
        self.catch_up.is_behind(self.commit_slot)
            && self.now.since(self.catch_up.progressed_at) >= patience
    }

    pub(super) fn on_catch_up_timer(&mut self) {
        if self.eligibility.log_failed || !self.catch_up.is_behind(self.commit_slot) {
            self.catch_up.requested = None;
            return;
        }

        match self.catch_up.requested {
            Some((_, deadline)) if self.now < deadline => {}
            Some((failed, _)) => {
                self.catch_up.requested = None;
                self.note_lacking(failed, self.commit_slot.next());
                let source = self.catch_up_source(Some(failed));
                if let Some(source) = source.or_else(|| self.source_if_able(failed)) {
                    self.request_values(source);
                }
            }
            None => {
                if self.is_catch_up_stalled()
                    && let Some(source) = self.catch_up_source(None)
                {
                    self.request_values(source);
                }
            }
        }
    }

    /// A peer in contact whose log has the next slot. Prefers followers to the leader, which has
    /// other work, and any peer to `failed`, which did not answer.
    fn catch_up_source(&self, failed: Option<NodeId>) -> Option<NodeId> {
        let first = self.commit_slot.next();
        self.preferred_source(self.peers_ahead().filter(|peer| peer.log_first <= first), failed)
    }

    /// The best of `candidates`. After a failure all others are tried in turn, the leader included,
    /// so that two followers with failed disks do not alternate forever.
    pub(super) fn preferred_source<'a>(
        &self,
        candidates: impl Iterator<Item = &'a Peer>,
        failed: Option<NodeId>,
    ) -> Option<NodeId> {
        let leader = self.leader();
        let rank = |node: NodeId| {
            let is_spared = failed.is_none() && Some(node) == leader;
            let turn = match failed {
                Some(failed) => node.0.wrapping_sub(failed.0).wrapping_sub(1),
                None => node.0,
            };
            (Some(node) == failed, is_spared, turn)
        };
        candidates.map(|peer| peer.node).min_by_key(|node| rank(*node))
    }

    /// Peers in contact with a higher commit slot that can deliver values.
    pub(super) fn peers_ahead(&self) -> impl Iterator<Item = &Peer> + '_ {
        let within = self.settings.election_timeout_min;
        self.peers.iter().filter(move |peer| {
            peer.row.commit_slot > self.commit_slot
                && !peer.is_witness()
                && peer.is_alive(self.now, within)
        })
    }

    /// `peer` did not deliver `slot`. It remains a source, but no longer a reason to avoid a
    /// snapshot (rule K6).
    fn note_lacking(&mut self, peer: NodeId, slot: Slot) {
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.lacks = slot;
        }
    }

    /// `source`, unless its log is known to start above the slots that this replica lacks.
    fn source_if_able(&self, source: NodeId) -> Option<NodeId> {
        let first = self.commit_slot.next();
        self.peers.get(source).filter(|peer| peer.log_first <= first).map(|peer| peer.node)
    }

    fn request_values(&mut self, source: NodeId) {
        // A witness stores no payloads. It follows a snapshot instead, see
        // `Paxos::snapshot_needed`.
        if self.settings.witness {
            return;
        }
        // The state machine lags and memory is limited: `resume_catch_up` continues.
        let is_full = self.acceptor.window.bytes() > self.settings.cache_bytes_max;
        if is_full && self.applied_slot < self.commit_slot {
            self.catch_up.requested = None;
            self.catch_up.paused = Some(source);
            return;
        }
        self.catch_up.paused = None;
        self.catch_up.requested = Some((source, self.now + self.settings.election_timeout_min));
        let (first, bytes_max) = (self.commit_slot.next(), self.settings.catch_up_bytes);
        self.outbox.send(source, Message::CatchUpRequest { first, bytes_max });
    }

    /// The state machine advanced: continues a paused catch-up.
    pub(super) fn resume_catch_up(&mut self) {
        let Some(source) = self.catch_up.paused.take() else { return };
        if self.catch_up.is_behind(self.commit_slot) && self.catch_up.requested.is_none() {
            self.request_values(source);
        }
    }

    pub(super) fn on_catch_up_request(&mut self, from: NodeId, first: Slot, bytes_max: u32) {
        if self.settings.witness {
            return;
        }
        let last = self.commit_slot;
        let bytes_max = if self.settings.buggify.has(Point::ShortCatchUp) { 1 } else { bytes_max };
        if first > last || first >= self.acceptor.window.first() {
            let entries = self.acceptor.window.entries(first, last, bytes_max as usize);
            self.reply_to_catch_up(from, first, entries);
            return;
        }

        let log_first = self.catch_up.log_first;
        let is_all_durable = self.acceptor.durable_through() >= self.acceptor.emitted();
        if first < log_first || self.eligibility.log_failed && !is_all_durable {
            // The log was trimmed, or a checkpoint superseded these slots, which then need not
            // contain the chosen values. Or the log failed, and the read would wait forever.
            self.reply_to_catch_up(from, first, Vec::new());
            return;
        }
        requires!(checked, K4, first >= log_first, "no superseded slot is read for a peer");
        let read = LogRead { to: from, first, last, bytes_max };
        self.outbox.read_log(self.acceptor.emitted(), read);
    }

    /// The log was read for a peer. `entries` are consecutive from `read.first`, and may be empty.
    pub fn on_log_read(&mut self, read: LogRead, mut entries: Vec<Entry>) {
        entries.retain(|entry| read.covers(entry));
        self.reply_to_catch_up(read.to, read.first, entries);
    }

    fn reply_to_catch_up(&mut self, to: NodeId, first: Slot, entries: Vec<Entry>) {
        requires!(
            checked,
            L3,
            entries.iter().all(|entry| entry.slot <= self.commit_slot)
                && entries.is_sorted_by(|one, other| one.slot.next() == other.slot),
            "a catch-up reply contains consecutive chosen values"
        );
        trace!(self.settings.trace, "serve {}", Word(&entries[..]));
        let (commit_slot, log_first) = (self.commit_slot, self.catch_up.log_first);
        self.outbox.send(to, Message::CatchUpReply { first, commit_slot, log_first, entries });
    }

    pub(super) fn on_catch_up_reply(
        &mut self,
        from: NodeId,
        first: Slot,
        commit_slot: Slot,
        log_first: Slot,
        entries: Vec<Entry>,
    ) {
        if self.eligibility.log_failed || matches!(self.role, Role::Leader(_)) {
            return;
        }
        let newest = entries.iter().map(|entry| entry.ballot).max().unwrap_or_default();
        if !self.promise_learned_ballot(newest) {
            return;
        }

        let before = self.commit_slot;
        self.learn_entries(entries);
        let advanced = self.commit_slot > before;

        self.catch_up.raise_target(self.now, self.commit_slot, commit_slot);
        if let Some(peer) = self.peers.get_mut(from) {
            peer.log_first = log_first;
        }
        let answers_next = first == before.next();
        if !advanced && answers_next {
            self.note_lacking(from, first);
        }
        if self.catch_up.requested.is_some_and(|(source, _)| source == from) {
            let is_useful = advanced || answers_next && log_first <= first;
            self.continue_catch_up(from, advanced, is_useful);
        }

        if let Role::Adopting(_) = self.role {
            if advanced {
                self.restart_election_timer();
            }
            self.continue_adoption();
        }
    }

    /// Promises the ballot of values that this replica is about to learn (rule L7). Returns false
    /// if the promise waits for the fence; the request for the values is then repeated.
    ///
    /// Otherwise a replica could know of a membership change and campaign below the ballot that
    /// chose it. The new members need not have promised that ballot, so it could win, and the
    /// entries that the higher ballot left open would later replace what it commits.
    pub(super) fn promise_learned_ballot(&mut self, ballot: Ballot) -> bool {
        if ballot <= self.acceptor.promised() {
            return true;
        }
        let Some(cleared) = self.fence.clear(|| HeldEvent::Learned { ballot }) else {
            return false;
        };
        self.acceptor.promise(ballot, cleared);
        self.election.observe_round(ballot.round);
        if self.leader.ballot.is_none_or(|followed| followed < ballot) {
            self.step_down("a value was chosen under a higher ballot");
        }
        true
    }

    /// Stores chosen values that continue the committed slots.
    fn learn_entries(&mut self, entries: Vec<Entry>) {
        let before = self.commit_slot;
        for mut entry in entries {
            if entry.slot != self.commit_slot.next() || entry.value.is_digest_only() {
                continue;
            }
            let told = entry.ballot;
            // The chosen value may already be stored under a higher ballot, which must not
            // decrease.
            if let Some((held, _)) = self.acceptor.window.get(entry.slot) {
                entry.ballot = entry.ballot.max(*held);
            }
            self.commit_slot = entry.slot;
            self.note_value(entry.slot, &entry.value);
            trace!(self.settings.trace, "learn {} {told}", Word(&entry));
            self.acceptor.learn(entry);
        }

        if self.commit_slot > before {
            self.on_values_learned();
        }
    }

    /// The commit slot has advanced over values that no leader sent in its records.
    pub(super) fn on_values_learned(&mut self) {
        self.acceptor.chosen_through(self.commit_slot);
        self.acceptor.mark();
        self.on_commit_moved();
        self.catch_up.note_progress(self.now);
        self.peers.mark_rows_due();
    }

    /// The outstanding request was answered by `from`.
    fn continue_catch_up(&mut self, from: NodeId, advanced: bool, is_useful: bool) {
        self.catch_up.requested = None;
        if !self.catch_up.is_behind(self.commit_slot) {
            return;
        }
        let next = if is_useful { Some(from) } else { self.catch_up_source(Some(from)) };
        match next {
            Some(source) if advanced => self.request_values(source),
            // Without progress the timer repeats the request, to avoid a busy loop.
            source => {
                let source = source.or_else(|| self.source_if_able(from));
                let retry_at = self.now + self.settings.heartbeat_interval;
                self.catch_up.requested = source.map(|source| (source, retry_at));
            }
        }
    }
}
