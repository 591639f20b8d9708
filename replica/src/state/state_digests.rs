//! Detects divergence by comparing the replicas' entire states (rule D4).
//!
//! The running digest of commands and replies (rule D1) only detects diverged state once that state
//! affects a command's reply. Without this module, a value that was corrupted in memory and is only
//! ever read would be served indefinitely, and would end up in all of that replica's checkpoints
//! and backups.
//!
//! # Why a command in the log starts the comparison
//!
//! States can only be compared at the same slot. But each replica takes checkpoints on its own
//! schedule, and must be able to do so without a quorum. A checkpoint therefore only triggers the
//! command [`quorate_consensus::batch::CompareStates`]. Every replica takes a view of its state
//! after that command's slot, and its checkpoint worker computes a checksum of the view without
//! writing anything. Maintaining a digest incrementally would slow down every command, and would
//! not catch faulty memory.
//!
//! Only the leader's checkpoints trigger the command automatically. Otherwise every replica would
//! read its whole state for each checkpoint that any peer takes.

use super::digests::{Difference, SETTLE_TIMEOUT};
use quorate_consensus::{Configuration, Nanos, NodeId, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// The pause between the last sample and the next request. We only compare the newest samples, so
/// they need time to reach all replicas, however frequent checkpoints are.
const REQUEST_DELAY: Nanos = Nanos::from_millis(250);
/// Time after which a replica that waits for a verdict on its state requests another comparison.
const RETRY_DELAY: Nanos = Nanos::from_millis(10_000);
/// The format of a state machine that has not promised equal bytes for equal states (rule D7).
pub(crate) const UNDECLARED_FORMAT: u32 = u32::MAX;

/// The digest of the whole state after a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct StateSample {
    pub(crate) slot: Slot,
    /// See [`crate::StateMachine::checkpoint_format`].
    pub(crate) format: u32,
    /// The checksum of the state's view.
    pub(crate) digest: u64,
}

/// Whether two samples prove that the states differ. Samples with different formats, as during a
/// rolling upgrade, prove nothing.
fn contradict(one: StateSample, other: StateSample) -> bool {
    one.slot == other.slot && one.format == other.format && one.digest != other.digest
}

/// Whether a peer's sample can outvote other replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    Trusted,
    /// The peer has diverged, or no majority has confirmed its replies yet.
    Doubted,
}

/// The newest state digest from each replica. The default sample means that there is none.
#[derive(Debug, Default)]
pub(crate) struct StateDigests {
    own: StateSample,
    peers: BTreeMap<NodeId, StateSample>,
    /// The peers whose standing is [`Standing::Trusted`].
    trusted: BTreeSet<NodeId>,
    /// The newest view's slot. It is above `own`'s slot while the worker is reading the view.
    begun: Slot,
    /// The last new sample or request.
    changed_at: Nanos,
    is_wanted: bool,
    /// Whether the current samples show a majority with a different state.
    is_outvoted: bool,
    /// Whether they show a majority with this state.
    is_confirmed: bool,
    /// Whether every voter has sent a comparable sample, and no majority agrees on any.
    is_split: bool,
    /// The peers whose state has differed since a majority last confirmed this one. We remember
    /// them, because frequent comparisons replace the samples before [`SETTLE_TIMEOUT`] is over.
    unsettled: BTreeMap<NodeId, Difference>,
}

impl StateDigests {
    pub(crate) fn own(&self) -> StateSample {
        self.own
    }

    /// The slot at which a majority has a different state, according to the current samples.
    pub(crate) fn outvoted_at(&self) -> Option<Slot> {
        self.is_outvoted.then_some(self.own.slot)
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    pub(crate) fn is_split(&self) -> bool {
        self.is_split
    }

    pub(crate) fn agrees_with(&self, peer: NodeId) -> bool {
        self.peers.get(&peer) == Some(&self.own)
    }

    /// Where `peer` differs, unless a majority has confirmed this replica since.
    pub(crate) fn difference(&self, peer: NodeId) -> Option<Difference> {
        self.unsettled.get(&peer).copied()
    }

    /// Called when the state was restored from a checkpoint, which cancels the computation of its
    /// digest.
    pub(crate) fn on_state_replaced(&mut self) {
        self.own = StateSample::default();
        self.begun = Slot::ZERO;
        (self.is_outvoted, self.is_confirmed, self.is_split) = (false, false, false);
        self.unsettled.clear();
    }

    /// Asks for a comparison.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Asks for a comparison without the usual pause, because the last one has had its effect.
    pub(crate) fn want_at_once(&mut self) {
        (self.is_wanted, self.changed_at) = (true, Nanos(0));
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    /// Called when the leader takes a checkpoint at `slot`. If that slot was itself a comparison,
    /// we don't start another. It would add a slot, which would make another checkpoint due, and an
    /// idle cluster would never settle.
    pub(crate) fn on_checkpoint(&mut self, slot: Slot) {
        self.is_wanted |= slot > self.begun;
    }

    /// Whether to send the command that starts a comparison. If the command is lost, the next
    /// checkpoint sends it again, unless a verdict `is_needed` sooner.
    pub(crate) fn is_request_due(&self, is_needed: bool, now: Nanos) -> bool {
        let pause = now.since(self.changed_at);
        (self.is_wanted && pause >= REQUEST_DELAY) || (is_needed && pause >= RETRY_DELAY)
    }

    /// Whether the samples don't outvote this replica, and no new one is being computed.
    pub(crate) fn is_inconclusive(&self) -> bool {
        !self.is_outvoted && self.begun == self.own.slot
    }

    pub(crate) fn on_requested(&mut self, now: Nanos) {
        self.is_wanted = false;
        self.changed_at = now;
    }

    /// Records that the worker has received the view at `slot`.
    pub(crate) fn on_begun(&mut self, slot: Slot) {
        self.begun = slot;
    }

    pub(crate) fn on_computed(&mut self, sample: StateSample, now: Nanos) {
        self.own = sample;
        self.changed_at = now;
    }

    pub(crate) fn on_sample(
        &mut self,
        from: NodeId,
        sample: StateSample,
        standing: Standing,
        now: Nanos,
    ) {
        match standing {
            Standing::Trusted => self.trusted.insert(from),
            Standing::Doubted => self.trusted.remove(&from),
        };
        if self.peers.insert(from, sample) != Some(sample) {
            self.changed_at = now;
        }
    }

    /// Compares the current samples with that of this replica, `own`, whose state `is_suspect` if a
    /// majority has outvoted it before.
    pub(crate) fn compare(
        &mut self,
        own: NodeId,
        members: &Configuration,
        is_suspect: bool,
        is_reachable: impl Fn(NodeId) -> bool,
        now: Nanos,
    ) {
        self.peers.retain(|node, _| members.names(*node));
        self.trusted.retain(|node| members.names(*node));
        let voters = || members.voters.iter().map(|voter| voter.node);
        let is_majority = |count: usize| 2 * count > members.voters.len();
        let trusted_sample = |node| self.peers.get(&node).filter(|_| self.trusted.contains(&node));
        let trusted_with = |sample: &StateSample| {
            voters().filter(|node| trusted_sample(*node) == Some(sample)).count()
        };
        let is_outvoted = self
            .peers
            .values()
            .any(|other| contradict(*other, self.own) && is_majority(trusted_with(other)));

        // This replica counts even without a digest. It can then only be a majority as the sole
        // voter, whose state is the cluster's state by definition.
        let has_sample = self.own != StateSample::default();
        let agrees = |node: &NodeId| {
            let counts = is_suspect || self.trusted.contains(node);
            *node == own || counts && has_sample && self.peers.get(node) == Some(&self.own)
        };
        // Diverged replicas must be able to clear each other, because they may be the majority. But
        // two that have the same bug must not do so against a replica that is still trusted.
        let may_object = |node| {
            let differs =
                |other: &StateSample| other.slot != self.own.slot || contradict(*other, self.own);
            is_reachable(node) && trusted_sample(node).is_some_and(differs)
        };
        let is_contested = is_suspect
            && voters().any(may_object)
            && !(has_sample && is_majority(trusted_with(&self.own)));

        let sample_of = |node| if node == own { Some(&self.own) } else { self.peers.get(&node) };
        let is_in_minority = |node| {
            let Some(sample) = sample_of(node) else { return false };
            let equal = voters().filter(|other| sample_of(*other) == Some(sample)).count();
            (*sample == self.own || contradict(*sample, self.own)) && !is_majority(equal)
        };

        self.is_confirmed = is_majority(voters().filter(agrees).count()) && !is_contested;
        self.is_outvoted = is_outvoted;
        self.is_split = has_sample && voters().all(is_in_minority);
        self.note_differences(members, now);
    }

    fn note_differences(&mut self, members: &Configuration, now: Nanos) {
        let own = self.own;
        for (node, sample) in &self.peers {
            if contradict(*sample, own) {
                self.unsettled.entry(*node).or_insert((own.slot, now));
            } else if *sample == own || *sample == StateSample::default() {
                // The peer agrees, or has replaced the state that differed.
                self.unsettled.remove(node);
            }
        }
        self.unsettled.retain(|node, _| !self.is_confirmed && members.names(*node));
    }

    /// A peer whose state has differed for a while, without a majority agreeing with this replica.
    pub(crate) fn unsettled(&self, now: Nanos) -> Option<(NodeId, Slot)> {
        let (peer, _) = self.peers.iter().find(|(_, other)| contradict(**other, self.own))?;
        let is_overdue = !self.is_confirmed && now.since(self.changed_at) >= SETTLE_TIMEOUT;
        is_overdue.then_some((*peer, self.own.slot))
    }
}
