//! The state that this replica keeps for each peer.

use crate::{Ballot, Incarnation, Member, Nanos, NodeId, Row, RowFlags, Settings, Slot};
use alloc::vec::Vec;

/// One peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// Its newest row.
    pub(super) row: Row,
    /// The highest durable vote in any row from the peer's current storage incarnation (rule A11).
    pub(super) highest_vote: (Incarnation, Ballot, Slot),
    /// When `row` arrived.
    pub(super) last_contact: Option<Nanos>,
    /// Whether `row` arrived in the current epoch of the channel, so that shipping may start from
    /// it.
    pub(super) row_is_current: bool,
    /// Whether the data channel is up.
    pub(super) linked: bool,
    /// Whether our row changed in a way that the peer should see at once.
    pub(super) row_due: bool,
    /// Whether our commit slot grew after the last record or row for the peer.
    pub(super) commit_due: bool,
    /// The slot that holds the newest commands forwarded by this peer. The peer is waiting for it
    /// to commit.
    pub(super) awaited_slot: Slot,
    /// Whether the peer has not received our newest heartbeat.
    pub(super) heartbeat_due: bool,
    /// How many heartbeats it has sent since our last row to it.
    pub(super) unanswered_heartbeats: u8,
    /// Its newest read-index ping. Our row answers it.
    pub(super) ping_seen: u64,
    /// The lease granted with that answer, in microseconds.
    pub(super) lease_granted: u32,
    pub(super) heartbeat_rate: HeartbeatRate,
    /// When this removed peer is dropped.
    pub(super) removal_deadline: Option<Nanos>,
    /// The first slot of its log, as of its last catch-up reply.
    pub(super) log_first: Slot,
    /// The newest completed write to it in the current epoch of the channel: ballot and slot.
    pub(super) written: (Ballot, Slot),
    /// The slot that it could not send when we last tried to catch up from it.
    pub(super) lacks: Slot,
}

impl Peer {
    fn new(node: NodeId) -> Self {
        Self {
            node,
            row: Row::default(),
            highest_vote: Default::default(),
            last_contact: None,
            row_is_current: false,
            linked: false,
            row_due: true,
            commit_due: false,
            awaited_slot: Slot::ZERO,
            heartbeat_due: true,
            unanswered_heartbeats: 0,
            ping_seen: 0,
            lease_granted: 0,
            heartbeat_rate: HeartbeatRate::default(),
            removal_deadline: None,
            log_first: Slot::ZERO,
            written: Default::default(),
            lacks: Slot::ZERO,
        }
    }

    /// Resets the peer when its data channel comes up in a new epoch. Nothing from the previous
    /// epoch counts, because the peer may have restarted and be numbering its pings from the
    /// beginning.
    pub(super) fn on_link_up(&mut self) {
        self.linked = true;
        self.ping_seen = 0;
        self.lease_granted = 0;
        self.heartbeat_rate = HeartbeatRate::default();
        self.log_first = Slot::ZERO;
        self.lacks = Slot::ZERO;
        self.row_is_current = false;
        self.written = Default::default();
        self.row_due = true;
    }

    pub(super) fn on_link_down(&mut self) {
        self.linked = false;
        self.written = Default::default();
    }

    /// Handles a new heartbeat from the peer. We answer every second one with a row, unless we have
    /// sent one anyway (rule E14). The peer's election timeout is at least three of its heartbeat
    /// intervals, so it stays in contact with us even if our timers are slower than its own.
    pub(super) fn on_heartbeat(&mut self) {
        self.unanswered_heartbeats = self.unanswered_heartbeats.saturating_add(1);
        self.row_due |= self.unanswered_heartbeats >= 2;
    }

    /// Remembers the vote in a new row. We keep the highest, because after a restart a peer's rows
    /// show less than its log contains.
    pub(super) fn note_vote(&mut self) {
        let vote = (self.row.incarnation, self.row.accepted_ballot, self.row.accepted_slot);
        if self.has_valid_votes() && (vote.0 != self.highest_vote.0 || vote > self.highest_vote) {
            self.highest_vote = vote;
        }
    }

    /// Whether the peer is due a delayed commit notice, unless a record or row tells it first.
    pub(super) fn awaits_commit_notice(&self) -> bool {
        self.commit_due && !self.row_due
    }

    /// Whether its votes count, which requires that it has lost no state and that its log works.
    pub(super) fn has_valid_votes(&self) -> bool {
        self.row.flags.0 & (RowFlags::STATE_LOST | RowFlags::LOG_FAILED) == 0
    }

    /// Whether a row from it arrived less than `within` before `now`.
    pub(super) fn is_alive(&self, now: Nanos, within: Nanos) -> bool {
        self.last_contact.is_some_and(|at| now.since(at) < within)
    }

    /// Whether the peer might answer a request, because it is either alive or deliberately silent
    /// (rule E11), in which case the request wakes it. This does not prove that it is running, so
    /// it must not count toward a quorum.
    pub(super) fn is_reachable(&self, now: Nanos, within: Nanos) -> bool {
        let is_quiescent = self.row_is_current && self.row.flags.has(RowFlags::QUIESCENT);
        self.is_alive(now, within) || self.linked && is_quiescent
    }
}

/// All peers, sorted by node ID.
#[derive(Clone, Debug, Default)]
pub(super) struct Peers {
    list: Vec<Peer>,
    /// Increases whenever the set of peers or a known address changes.
    pub(super) version: u64,
}

impl Peers {
    pub(super) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.list.iter().find(|peer| peer.node == node)
    }

    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.list.iter_mut().find(|peer| peer.node == node)
    }

    /// Returns the peer for `member`, if its votes count. The same node with a different disk is a
    /// different member.
    pub(super) fn voter(&self, member: Member) -> Option<&Peer> {
        let peer = self.get(member.node)?;
        let same_disk = peer.row.incarnation == member.incarnation;
        (same_disk && peer.has_valid_votes()).then_some(peer)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.list.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.list.iter_mut()
    }

    /// Adds `node`. Returns whether it is new.
    pub(super) fn add(&mut self, node: NodeId) -> bool {
        let Err(index) = self.list.binary_search_by_key(&node, |peer| peer.node) else {
            return false;
        };
        self.list.insert(index, Peer::new(node));
        self.version += 1;
        true
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.list.retain(|peer| peer.node != node);
        self.version += 1;
    }

    pub(super) fn mark_rows_due(&mut self) {
        for peer in &mut self.list {
            peer.row_due = true;
        }
    }

    /// Called when our commit slot has advanced from `before` to `commit_slot`. Peers that are
    /// waiting for the commit get a row right away. The others are marked for a later notice.
    pub(super) fn mark_commit_due(&mut self, before: Slot, commit_slot: Slot) {
        for peer in &mut self.list {
            peer.commit_due = true;
            peer.row_due |= before < peer.awaited_slot && peer.awaited_slot <= commit_slot;
        }
    }

    /// Called when the commit notice delay has expired.
    pub(super) fn mark_commit_notices_due(&mut self) {
        for peer in &mut self.list {
            peer.row_due |= peer.commit_due;
        }
    }

    pub(super) fn mark_heartbeats_due(&mut self) {
        for peer in &mut self.list {
            peer.heartbeat_due = true;
        }
    }

    /// Our row for `node` changed in a way that it should see at once.
    pub(super) fn mark_row_due(&mut self, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.row_due = true;
        }
    }
}

/// Period over which the heartbeats of a peer are counted.
const RATE_PERIOD: Nanos = Nanos::from_millis(10_000);

/// A peer's heartbeat, with the local time at which it arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Heartbeat {
    number: u64,
    at: Nanos,
}

impl Heartbeat {
    /// Whether this heartbeat was delayed less than `earlier`, if one is sent per `interval`.
    fn is_more_punctual(&self, earlier: &Self, interval: Nanos) -> bool {
        let sent_after = (self.number - earlier.number).saturating_mul(interval.0);
        sent_after > self.at.since(earlier.at).0
    }
}

/// Measures the rate of a peer's heartbeats against the local clock.
///
/// Delayed heartbeats arrive in a burst, which would look like a high rate. We therefore count from
/// the most punctual heartbeat of the previous period, rather than from the start of a burst.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeartbeatRate {
    /// The most punctual heartbeat of the previous period. Number 0 before the first one.
    first: Heartbeat,
    /// The most punctual heartbeat of the current period.
    next: Heartbeat,
    /// When the current period began.
    since: Nanos,
}

impl HeartbeatRate {
    fn starting_with(heartbeat: Heartbeat) -> Self {
        Self { first: heartbeat, next: heartbeat, since: heartbeat.at }
    }

    /// Records a heartbeat, and returns whether the peer is sending them faster than the assumed
    /// drift allows. If so, its clock is too fast or ours is too slow, and its grants may expire
    /// before the lease that relies on them.
    pub(super) fn is_too_high(&mut self, now: Nanos, number: u64, settings: &Settings) -> bool {
        let heartbeat = Heartbeat { number, at: now };
        if self.first.number == 0 || number < self.next.number {
            *self = Self::starting_with(heartbeat);
            return false;
        }
        if now.since(self.since) >= RATE_PERIOD {
            *self = Self { first: self.next, next: heartbeat, since: now };
        } else if heartbeat.is_more_punctual(&self.next, settings.heartbeat_interval) {
            self.next = heartbeat;
        }
        if settings.lease == Nanos(0) {
            return false;
        }

        let interval = (settings.heartbeat_interval.0 / 1_000).max(1);
        let drift = u64::from(settings.clock_drift_ppm.min(999_999));
        let elapsed = now.since(self.first.at).0.div_ceil(1_000);
        let fastest = elapsed.saturating_mul(1_000_000 + drift) / (1_000_000 - drift);
        // The first counted row may have been delayed by about an election timeout.
        let delay = settings.election_timeout_max.0 / 1_000;
        let is_too_high = number - self.first.number > fastest.saturating_add(delay) / interval + 2;
        if is_too_high {
            *self = Self::starting_with(heartbeat);
        }
        is_too_high
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Incarnation;

    // Rule R11.
    #[test]
    fn fast_heartbeats_are_detected() {
        let mut settings = Settings::new(NodeId(1), Incarnation(1));
        settings.lease = Nanos::from_millis(100);
        let interval = settings.heartbeat_interval;
        let mut exact = HeartbeatRate::default();
        let mut fast = HeartbeatRate::default();
        let mut detected = false;
        for beat in 1..300 {
            let now = Nanos(beat * interval.0);
            assert!(!exact.is_too_high(now, beat, &settings));
            detected |= fast.is_too_high(now, 2 * beat, &settings);
        }
        assert!(detected);
    }

    // Rule R11.
    #[test]
    fn delayed_heartbeats_are_not_fast() {
        let mut settings = Settings::new(NodeId(1), Incarnation(1));
        settings.lease = Nanos::from_millis(100);
        let interval = settings.heartbeat_interval.0;
        for cut in (1_000..60_000).step_by(1_700).map(Nanos::from_millis) {
            // From `begin` to `end` nothing arrives, then everything at once.
            let begin = Nanos(interval * 700);
            let end = begin + cut;
            let mut rate = HeartbeatRate::default();
            for beat in 1..4_000 {
                let sent = Nanos(beat * interval);
                let now = if sent > begin { sent.max(end) } else { sent };
                assert!(!rate.is_too_high(now, beat, &settings), "heartbeat {beat} after {cut:?}");
            }
        }
    }
}
