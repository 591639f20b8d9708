//! The verdict on this replica's state, from the digests of replies and those of whole states
//! (rules D2 to D7).
//!
//! A replica that a majority outvotes has diverged. If there is no majority, nobody can tell which
//! state is right, but serving several would give clients contradictory results. A replica
//! therefore yields to the leader: it stops serving and no longer campaigns, so every later leader
//! has that leader's state too. It may well be right, so its digests still count, and a majority
//! can overrule the leader once a missing voter has returned.
//!
//! A state machine that has not declared its format may encode equal states differently. Its bytes
//! therefore never take a replica out of service, and only make a minority fetch a peer's state.

#[cfg(test)]
mod tests;

use super::rollback::Rollback;
use crate::client::outcome::Reason;
use crate::state::digests::{Difference, Digests, SETTLE_TIMEOUT, Sample};
use crate::state::state_digests::{StateDigests, UNDECLARED_FORMAT};
use quorate_consensus::{Configuration, Message, Nanos, NodeId, Slot};

/// Minimum time between two messages to the peers.
const SEND_INTERVAL: Nanos = Nanos::from_millis(100);

/// Whether the replicated state can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Agreement {
    /// Neither a majority nor the leader is known to have a different state.
    #[default]
    Trusted,
    /// A majority has a different digest at this slot. The replica still applies and votes, but
    /// does not serve clients or snapshots, and does not lead.
    Diverged(Slot),
    /// The leader has a different digest at this slot, and no majority has settled that. This is
    /// like `Diverged`, but the replica still sends its log to its peers. There may be no majority
    /// without it, so the leader could not otherwise be elected again after a restart.
    Yielded(Slot),
    /// Like `Diverged`, but nothing is applied until a peer's checkpoint has been restored.
    Rebuilding,
    /// Like `Rebuilding`, but only undeclared bytes have differed. That may be harmless, so
    /// requests wait instead of failing.
    Replacing,
}

/// What the comparisons of undeclared bytes have shown (rule D7).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Encoding {
    /// Equal states have equal bytes, as far as we know.
    #[default]
    Stable,
    /// The state was replaced, and no majority has had the same bytes since.
    InDoubt,
    /// Comparing the bytes is useless.
    Unstable,
}

/// The cluster as this replica sees it.
#[derive(Clone, Copy)]
pub(crate) struct Electorate<'a> {
    pub(crate) own: NodeId,
    pub(crate) members: &'a Configuration,
    pub(crate) leader: Option<NodeId>,
    pub(crate) is_reachable: &'a dyn Fn(NodeId) -> bool,
}

/// What we know about the integrity of this replica's state and directory.
#[derive(Default)]
pub(crate) struct Divergence {
    pub(crate) digests: Digests,
    pub(crate) states: StateDigests,
    agreement: Agreement,
    /// The slot at which the replies must be confirmed before the replica serves again.
    doubted_slot: Slot,
    /// Whether the whole state must be confirmed too.
    doubts_state: bool,
    /// Whether this replica differs from the leader, and waits for a majority to settle that.
    is_deferring: bool,
    encoding: Encoding,
    /// Whether a peer's checkpoint has arrived for the rebuild in progress.
    has_replacement: bool,
    /// The slots in the last message, and its time.
    sent: [Slot; 3],
    sent_at: Nanos,
    /// Until when a divergence from before the restart may well be over, for example because the
    /// operator has gone back to the previous release.
    pub(crate) verdict_due: Nanos,
    pub(crate) rollback: Rollback,
}

impl Divergence {
    pub(crate) fn agreement(&self) -> Agreement {
        self.agreement
    }

    pub(crate) fn encoding(&self) -> Encoding {
        self.encoding
    }

    pub(crate) fn is_trusted(&self) -> bool {
        self.agreement == Agreement::Trusted
    }

    /// Whether requests fail.
    #[inline]
    pub(crate) fn has_ended_service(&self) -> bool {
        !matches!(self.agreement, Agreement::Trusted | Agreement::Replacing)
    }

    /// Whether the state is about to be replaced by a peer's.
    #[inline]
    pub(crate) fn is_rebuilding(&self) -> bool {
        matches!(self.agreement, Agreement::Rebuilding | Agreement::Replacing)
    }

    /// Whether the entry of `slot` may be the cause of a divergence.
    pub(crate) fn is_suspect(&self, slot: Slot) -> bool {
        matches!(self.agreement, Agreement::Diverged(diverged_at) if slot <= diverged_at)
    }

    /// Whether only a comparison of the states can return this replica to service.
    pub(crate) fn doubts_state(&self) -> bool {
        self.doubts_state
    }

    /// Resumes a verdict from before the restart. The replies alone cannot clear it if states are
    /// compared, because the replica may have restored the difference from its own checkpoint.
    pub(crate) fn resume(&mut self, agreement: Agreement, doubts_state: bool) {
        if let Agreement::Diverged(slot) | Agreement::Yielded(slot) = agreement {
            self.agreement = agreement;
            self.doubt(slot, doubts_state);
        }
        if doubts_state {
            self.states.want();
        }
    }

    fn doubt(&mut self, slot: Slot, is_about_state: bool) {
        self.doubted_slot = self.doubted_slot.max(slot);
        self.doubts_state |= is_about_state;
    }

    /// Updates the agreement from the digests. A rebuild only ends when its checkpoint is restored,
    /// whatever they show in the meantime.
    pub(crate) fn judge(&mut self, seen: Electorate<'_>, now: Nanos) {
        let by_replies = self.digests.take_outvoted();
        if self.is_rebuilding() {
            return;
        }
        let is_state_suspect = self.doubts_state && self.has_diverged();
        self.states.compare(seen.own, seen.members, is_state_suspect, seen.is_reachable, now);
        if let Some(leader) = seen.leader {
            self.digests.forget_settled(leader);
        }

        let by_state = self.states.outvoted_at().filter(|_| self.is_state_declared());
        match by_replies.max(by_state) {
            Some(slot) => {
                self.doubt(slot, by_state.is_some());
                if !self.has_diverged() {
                    self.agreement = Agreement::Diverged(slot);
                }
            }
            None if !self.is_trusted() => self.clear_if_confirmed(seen),
            None => {}
        }
        self.defer_to_leader(seen, now);
        if self.is_trusted() && !self.is_state_declared() {
            self.judge_encoding();
        }
    }

    fn has_diverged(&self) -> bool {
        matches!(self.agreement, Agreement::Diverged(_))
    }

    fn is_state_declared(&self) -> bool {
        self.states.own().format != UNDECLARED_FORMAT
    }

    /// Only a majority clears a replica that has diverged. For one that yields, the leader will do.
    fn clear_if_confirmed(&mut self, seen: Electorate<'_>) {
        let leader = seen.leader.filter(|_| !self.has_diverged());
        let by_majority = self.states.is_confirmed();
        // A sole voter cannot compare before it leads again, and has no need to.
        let is_current = self.has_diverged()
            || by_majority && seen.members.voters.len() == 1
            || self.doubted_slot <= self.states.own().slot;
        if is_current && (by_majority || leader.is_some_and(|it| self.states.agrees_with(it))) {
            self.doubts_state = false;
        }

        let by_leader = leader.map_or(Slot::ZERO, |leader| self.digests.agreed_with(leader));
        let confirmed = self.digests.majority_slot(seen.own, seen.members).max(by_leader);
        if !self.doubts_state && self.doubted_slot <= confirmed {
            (self.agreement, self.doubted_slot) = (Agreement::Trusted, Slot::ZERO);
        }
    }

    /// Rule D6.
    fn defer_to_leader(&mut self, seen: Electorate<'_>, now: Nanos) {
        let voters = &seen.members.voters;
        let differs = |node| self.differences(node).iter().any(Option::is_some);
        let is_hopeless = 2 * voters.iter().filter(|it| differs(it.node)).count() >= voters.len();
        let differences = seen.leader.map(|leader| self.differences(leader)).unwrap_or_default();
        let [by_replies, by_state] = differences.map(|difference| {
            let (slot, since) = difference?;
            (is_hopeless || now.since(since) >= SETTLE_TIMEOUT).then_some(slot)
        });

        if let Some(slot) = by_replies.max(by_state) {
            self.doubt(slot, by_state.is_some());
            if self.is_trusted() {
                self.agreement = Agreement::Yielded(slot);
            }
        }
        self.is_deferring = self.is_trusted() && differences.iter().any(Option::is_some);
    }

    /// Where `peer`'s replies and its state differ, unless a majority has confirmed ours.
    fn differences(&self, peer: NodeId) -> [Option<Difference>; 2] {
        let by_state = self.states.difference(peer).filter(|_| self.is_state_declared());
        [self.digests.difference(peer), by_state]
    }

    /// Rule D7.
    fn judge_encoding(&mut self) {
        let is_outvoted = self.states.outvoted_at().is_some();
        self.encoding = match self.encoding {
            Encoding::Stable if is_outvoted => {
                self.agreement = Agreement::Replacing;
                Encoding::InDoubt
            }
            _ if is_outvoted || self.states.is_split() => Encoding::Unstable,
            Encoding::InDoubt if self.states.is_confirmed() => Encoding::Stable,
            unchanged => unchanged,
        };
    }

    /// A peer that has differed for a while, without a majority agreeing with this replica.
    pub(crate) fn unsettled(&self, now: Nanos) -> Option<(NodeId, Slot)> {
        let by_state = || self.states.unsettled(now).filter(|_| self.is_state_declared());
        self.digests.unsettled(now).or_else(by_state)
    }

    /// Whether to send the command that starts a comparison of the states.
    pub(crate) fn is_comparison_due(&self, now: Nanos) -> bool {
        self.states.is_request_due(self.needs_comparison(), now)
    }

    /// Whether the verdict waits for a comparison that has not begun.
    fn needs_comparison(&self) -> bool {
        let lacks_sample = self.has_diverged() || self.states.own().slot < self.doubted_slot;
        self.doubts_state && lacks_sample && !self.is_rebuilding() && self.states.is_inconclusive()
    }

    /// Starts replacing the state with a peer's checkpoint, at an operator's request.
    pub(crate) fn begin_rebuild(&mut self, has_checkpoints: bool) -> Result<(), Reason> {
        if self.is_trusted() {
            return Err(Reason::NotDiverged);
        }
        if !has_checkpoints {
            return Err(Reason::NoCheckpoints);
        }
        if self.has_ended_service() {
            self.agreement = Agreement::Rebuilding;
        }
        self.is_deferring = false;
        Ok(())
    }

    /// Called when a peer's checkpoint has arrived. Returns whether it should replace the state.
    pub(crate) fn on_checkpoint_received(&mut self) -> bool {
        self.has_replacement = self.is_rebuilding();
        self.has_replacement
    }

    /// Called when the state was restored from a checkpoint with this digest. That only completes a
    /// rebuild if the checkpoint is a peer's. A rebuild can be requested while startup is still
    /// restoring this replica's own, which may contain the difference.
    pub(crate) fn on_state_replaced(&mut self, sample: Sample) {
        self.digests.on_state_replaced(sample);
        self.states.on_state_replaced();
        self.sent = Default::default();
        if !std::mem::take(&mut self.has_replacement) {
            return;
        }

        self.digests.take_outvoted();
        (self.doubted_slot, self.doubts_state) = (Slot::ZERO, false);
        if std::mem::take(&mut self.agreement) == Agreement::Replacing {
            // A later fault must not be mistaken for the encoding.
            self.states.want_at_once();
        }
    }

    /// The message for all peers, if it is due.
    pub(crate) fn poll_message(
        &mut self,
        own: NodeId,
        members: &Configuration,
        now: Nanos,
    ) -> Option<Message> {
        if now.since(self.sent_at) < SEND_INTERVAL {
            return None;
        }
        self.digests.confirm(own, members);
        if self.sent == self.current_slots() {
            return None;
        }
        (self.sent, self.sent_at) = (self.current_slots(), now);
        self.message()
    }

    /// The current samples, or `None` before the first slot.
    pub(crate) fn message(&self) -> Option<Message> {
        let (newest, confirmed) = (self.digests.newest()?, self.advertised_confirmation());
        let state = self.states.own();
        Some(Message::Digest {
            slot: newest.slot,
            digest: newest.digest,
            confirmed_slot: confirmed.slot,
            confirmed_digest: confirmed.digest,
            state_slot: state.slot,
            state_format: state.format,
            state_digest: state.digest,
        })
    }

    /// A diverged replica confirms nothing (rule D2). The majority that once agreed with it may no
    /// longer exist, for example because a disk was replaced. Its old confirmation would then take
    /// the current majority out of service with every message.
    fn advertised_confirmation(&self) -> Sample {
        let is_outvoted = matches!(self.agreement, Agreement::Diverged(_) | Agreement::Rebuilding);
        if is_outvoted { Sample::default() } else { self.digests.confirmed() }
    }

    fn current_slots(&self) -> [Slot; 3] {
        let newest = self.digests.newest().unwrap_or_default();
        [newest.slot, self.advertised_confirmation().slot, self.states.own().slot]
    }

    /// The newest digest up to `slot` that a replay is sure to reproduce, or the default if we have
    /// none. Once replicas differ, that is only one that a majority has confirmed.
    pub(crate) fn reproducible(&self, slot: Slot) -> Sample {
        let is_disputed = self.has_ended_service() || self.digests.has_difference();
        let limit = if is_disputed { self.advertised_confirmation().slot } else { slot };
        self.digests.sample_through(slot.min(limit))
    }

    /// Whether the peers have received the current samples, and no request or decision is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.sent == self.current_slots()
            && !self.is_deferring
            && !self.is_rebuilding()
            && !self.states.is_wanted()
            && !self.needs_comparison()
    }
}
