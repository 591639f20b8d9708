//! Detects divergence by comparing the replicas' digests at the same slots (rules D1 and D2).
//!
//! A digest chains together every value and reply up to its slot, so once two replicas differ, they
//! differ at all later slots. Each replica sends two digests: its latest, and the latest on which a
//! majority of the voters agree. If the receiver's own digest differs from the majority's at that
//! slot, the receiver has diverged. If it only differs from the sender's newest digest, one of the
//! two is wrong, but we cannot tell which.
//!
//! This module only collects that evidence. The verdict is in `node/integrity/divergence.rs`.

use quorate_consensus::{Configuration, Nanos, NodeId, Slot};
use std::collections::{BTreeMap, VecDeque};

/// How long a majority has to settle a difference before we report it as unsettled.
pub(crate) const SETTLE_TIMEOUT: Nanos = Nanos::from_millis(1_000);
/// How many digests we keep below the confirmed slot, and in total. A peer's messages refer to
/// slots that are up to two intervals old.
const HISTORY_MIN: usize = 1 << 10;
const HISTORY_MAX: usize = 1 << 16;

/// The digest after a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) slot: Slot,
    pub(crate) digest: u64,
}

/// The slot at which a peer differs from this replica, and when we noticed.
pub(crate) type Difference = (Slot, Nanos);

#[derive(Debug, Default)]
struct Peer {
    /// The peer's samples for slots that this replica has not applied yet. We keep the oldest ones,
    /// because a lagging replica would never reach the newest.
    newest: Option<Sample>,
    confirmed: Option<Sample>,
    /// The highest slot at which the peer's digest matched ours.
    agreed: Slot,
    /// The first later slot at which its digest differed, and when we noticed.
    differs: Option<Difference>,
}

impl Peer {
    /// A peer that has replayed its log can differ at a slot where it agreed before.
    fn on_difference(&mut self, slot: Slot) {
        if slot <= self.agreed {
            self.agreed = Slot::ZERO;
        }
    }
}

/// This replica's digests, and what it knows about its peers' digests.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    /// The digests of consecutive slots up to `last`.
    history: VecDeque<u64>,
    last: Slot,
    confirmed: Sample,
    peers: BTreeMap<NodeId, Peer>,
    /// The lowest slot for which a peer's sample is waiting to be compared.
    awaited: Option<Slot>,
    /// A slot at which a majority has a different digest, until the verdict takes it.
    outvoted_at: Option<Slot>,
}

impl Digests {
    /// Starts over after the state was restored from a checkpoint.
    pub(crate) fn on_state_replaced(&mut self, Sample { slot, digest }: Sample) {
        let (history, outvoted_at) = ([digest].into(), self.outvoted_at);
        *self = Self { history, last: slot, outvoted_at, ..Self::default() };
    }

    pub(crate) fn take_outvoted(&mut self) -> Option<Slot> {
        self.outvoted_at.take()
    }

    /// The digest of the last applied slot, or `None` before the first.
    pub(crate) fn newest(&self) -> Option<Sample> {
        Some(Sample { slot: self.last, digest: *self.history.back()? })
    }

    /// The newest digest on which a majority agrees with this replica.
    pub(crate) fn confirmed(&self) -> Sample {
        if self.outvoted_at.is_some() { Sample::default() } else { self.confirmed }
    }

    /// The newest digest up to `slot`, or the default if we have none.
    pub(crate) fn sample_through(&self, slot: Slot) -> Sample {
        let slot = slot.min(self.last);
        let digest = digest_at(&self.history, self.last, slot).filter(|_| slot > Slot::ZERO);
        digest.map_or_else(Sample::default, |digest| Sample { slot, digest })
    }

    /// Whether any peer is known to differ.
    pub(crate) fn has_difference(&self) -> bool {
        self.outvoted_at.is_some() || self.peers.values().any(|peer| peer.differs.is_some())
    }

    /// Where `peer` differs, unless a majority has confirmed this replica there.
    pub(crate) fn difference(&self, peer: NodeId) -> Option<Difference> {
        self.peers.get(&peer)?.differs.filter(|(slot, _)| *slot > self.confirmed.slot)
    }

    /// Keeps a difference from `peer` that a majority has settled from hiding a later one.
    pub(crate) fn forget_settled(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.differs.take_if(|(slot, _)| *slot <= self.confirmed.slot);
        }
    }

    /// The highest slot at which `peer` had the same digest as this replica.
    pub(crate) fn agreed_with(&self, peer: NodeId) -> Slot {
        self.peers.get(&peer).map_or(Slot::ZERO, |peer| peer.agreed)
    }

    /// The next slot was applied.
    pub(crate) fn push(&mut self, Sample { slot, digest }: Sample, now: Nanos) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(digest);
        self.last = slot;
        if self.awaited.is_some_and(|awaited| awaited <= slot) {
            self.compare(now);
        }
    }

    /// A peer sent its newest digest, and its newest confirmed one.
    pub(crate) fn on_samples(
        &mut self,
        from: NodeId,
        newest: Sample,
        confirmed: Sample,
        now: Nanos,
    ) {
        let peer = self.peers.entry(from).or_default();
        peer.newest.get_or_insert(newest);
        // A lower slot means that the peer has withdrawn the confirmation that is still waiting.
        if peer.confirmed.is_none_or(|waiting| confirmed.slot < waiting.slot) {
            peer.confirmed = Some(confirmed);
        }
        self.compare(now);
    }

    fn compare(&mut self, now: Nanos) {
        let is_applied = |sample: &mut Sample| sample.slot <= self.last;
        let own = |slot| digest_at(&self.history, self.last, slot);
        for peer in self.peers.values_mut() {
            if let Some(Sample { slot, digest }) = peer.confirmed.take_if(is_applied) {
                match own(slot) {
                    Some(own) if own != digest => {
                        peer.on_difference(slot);
                        self.outvoted_at = self.outvoted_at.or(Some(slot));
                    }
                    Some(_) => peer.agreed = peer.agreed.max(slot),
                    None => {}
                }
            }
            if let Some(Sample { slot, digest }) = peer.newest.take_if(is_applied) {
                match own(slot) {
                    Some(own) if own != digest => {
                        peer.on_difference(slot);
                        peer.differs = peer.differs.or(Some((slot, now)));
                    }
                    Some(_) => {
                        peer.agreed = peer.agreed.max(slot);
                        peer.differs = None;
                    }
                    None => {}
                }
            }
        }
        let waiting = self.peers.values().flat_map(|peer| [peer.newest, peer.confirmed]);
        self.awaited = waiting.flatten().map(|sample| sample.slot).min();
    }

    /// The highest slot at which a majority of the voters had the same digest as this replica,
    /// `own`.
    pub(crate) fn majority_slot(&self, own: NodeId, members: &Configuration) -> Slot {
        let agreed = |node: NodeId| if node == own { self.last } else { self.agreed_with(node) };
        let slots = || members.voters.iter().map(|voter| agreed(voter.node));
        let is_majority =
            |slot: &Slot| 2 * slots().filter(|other| other >= slot).count() > slots().len();
        slots().filter(is_majority).max().unwrap_or_default()
    }

    /// Updates [`Self::confirmed`], and forgets the digests that no peer needs any more.
    pub(crate) fn confirm(&mut self, own: NodeId, members: &Configuration) {
        self.peers.retain(|node, _| members.names(*node));
        let slot = self.majority_slot(own, members);
        if slot < self.confirmed.slot {
            self.confirmed = Sample::default();
        }
        if slot > self.confirmed.slot
            && let Some(digest) = digest_at(&self.history, self.last, slot)
        {
            self.confirmed = Sample { slot, digest };
            let kept = HISTORY_MIN + (self.last.0 - slot.0) as usize;
            self.history.drain(..self.history.len().saturating_sub(kept));
        }
    }

    /// A peer that has differed for a while, at a slot for which no majority agrees with this
    /// replica.
    pub(crate) fn unsettled(&self, now: Nanos) -> Option<(NodeId, Slot)> {
        self.peers.keys().find_map(|node| {
            let (slot, since) = self.difference(*node)?;
            (now.since(since) >= SETTLE_TIMEOUT).then_some((*node, slot))
        })
    }
}

fn digest_at(history: &VecDeque<u64>, last: Slot, slot: Slot) -> Option<u64> {
    let age = usize::try_from(last.0.checked_sub(slot.0)?).ok()?;
    history.iter().rev().nth(age).copied()
}
