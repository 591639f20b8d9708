//! Catch-up lets a lagging replica fetch chosen values from any peer's log.
//!
//! A replica falls behind during an outage or a restart, or while it has no link to the leader.
//!
//! The leader only replicates entries that it still has in memory. A follower that needs older ones
//! receives `Message::Behind`, and requests the chosen entries from any peer that has them,
//! preferring other followers. Normal replication resumes once the follower has reached the entries
//! in the leader's memory. A new leader that is missing chosen slots uses the same path. If no log
//! reaches back far enough, the replica fetches a checkpoint instead.
//!
//! Only one request is outstanding at a time, because slots differ in size and only the reply tells
//! us where the next request should begin. To keep the link busy, we size each request by the
//! measured rate, so that the link is idle for only one round trip per [`REQUEST_TIME`].
//!
//! # Why the follower pulls
//!
//! If the leader read its log for one follower, it would slow down the whole cluster. Chosen values
//! are the same everywhere, so any log can serve them, and a slow replica costs the leader nothing.
//! Pulling also lets the receiver control its own flow and memory use. The leader only reads its
//! log if the other sources are unavailable or slow (`source_rates.rs`).
//!
//! A log read waits until everything that the core emitted before it is durable. Otherwise it could
//! return an older, different value for a slot.

use super::peers::Peer;
use super::source_rates::SourceRates;
use super::state::State;
use super::{Decision, LogRead};
use crate::buggify::Point;
use crate::flow::{FlowWindow, RetryTimeout};
use crate::trace::{Word, trace};
use crate::{Ballot, Entry, Message, Nanos, NodeId, PersistNumber, Settings, Slot, requires};
use alloc::vec::Vec;

/// How long a request should take beyond its round trip. The source's other messages are queued
/// behind the reply.
const REQUEST_TIME: Nanos = Nanos::from_millis(500);
/// Size of the first request: two seconds at 1 Mbit/s.
const FIRST_REQUEST_BYTES: usize = 256 << 10;
/// Size of the smallest request.
const REQUEST_BYTES_MIN: usize = 64 << 10;

/// The outstanding request.
#[derive(Clone, Copy, Debug)]
struct Request {
    source: NodeId,
    /// The first requested slot. The reply echoes it.
    first: Slot,
    /// When the request times out.
    deadline: Nanos,
    /// `false` if this is only a pause after a reply that made no progress, and nothing was sent to
    /// `source`.
    is_sent: bool,
}

/// Catch-up state. At most one request is outstanding, so the size of a reply limits the rate.
#[derive(Clone, Debug)]
pub(super) struct CatchUp {
    /// The first slot that this replica's own log can deliver.
    pub(super) log_first: Slot,
    /// The highest commit slot of any peer.
    target: Slot,
    requested: Option<Request>,
    /// The source of the last request, until this replica has caught up.
    source: Option<NodeId>,
    /// The deadline of the last request that we abandoned. Until then, its reply may just be slow.
    abandoned_until: Nanos,
    /// The source to use when the state machine and the log have freed memory.
    paused: Option<NodeId>,
    /// When the commit slot last advanced, or when this replica was last fully caught up.
    progressed_at: Nanos,
    /// The size of a request.
    window: FlowWindow,
    timeout: RetryTimeout,
    rates: SourceRates,
    /// The last persist before the previous request. The next request waits until it is durable,
    /// so that at most two replies wait for the disk.
    persists_before: PersistNumber,
}

impl CatchUp {
    pub(super) fn new(log_first: Slot, settings: &Settings) -> Self {
        let bytes_max = settings.catch_up_bytes as usize;
        let sizes = REQUEST_BYTES_MIN.min(bytes_max)..=bytes_max;
        Self {
            log_first,
            target: Slot::ZERO,
            requested: None,
            source: None,
            abandoned_until: Nanos(0),
            paused: None,
            rates: SourceRates::default(),
            progressed_at: Nanos(0),
            window: FlowWindow::new(FIRST_REQUEST_BYTES, sizes, REQUEST_TIME),
            timeout: RetryTimeout::new(settings.election_timeout_min),
            persists_before: PersistNumber::default(),
        }
    }

    /// Records that a peer reports the slots up to `commit` as chosen.
    pub(super) fn raise_target(&mut self, now: Nanos, own_commit: Slot, commit: Slot) {
        if self.target <= own_commit {
            self.rates.stop();
            self.source = None;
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

    /// Whether a reply from `peer` that begins at `first` answers the outstanding request.
    ///
    /// A retried request may be answered twice. If the second reply also triggered a new request,
    /// two would be outstanding from then on, and each timeout would add another.
    pub(super) fn awaits(&self, peer: NodeId, first: Slot) -> bool {
        self.requested.is_some_and(|request| request.source == peer && request.first == first)
    }

    /// Called when `peer` is unreachable, so that we switch to another source immediately.
    pub(super) fn give_up(&mut self, peer: NodeId, now: Nanos) {
        if let Some(request) = self.requested.as_mut().filter(|it| it.source == peer) {
            request.deadline = now;
        }
    }

    /// Called when part of a message from `peer` has arrived. If it could be our reply, the link is
    /// just slow, and retrying would only make it slower.
    pub(super) fn on_receiving(&mut self, peer: NodeId, now: Nanos) {
        if let Some(request) = self.requested.as_mut().filter(|it| it.source == peer) {
            request.deadline = now + self.timeout.get();
        }
    }

    /// The outstanding request was answered with `bytes` of new values.
    pub(super) fn on_values(&mut self, bytes: usize, now: Nanos) {
        self.timeout.on_reply(self.window.stalled_for(now));
        self.window.on_completed(bytes, now);
        self.rates.on_values(bytes);
    }

    /// Records that the log no longer has the slots below `first`.
    pub(super) fn trim_log(&mut self, first: Slot) {
        self.log_first = self.log_first.max(first);
    }
}

impl CatchUp {
    /// Starts catching up immediately, because the slots that we are missing are no longer in the
    /// leader's memory.
    pub(super) fn on_behind(
        &mut self,
        state: &mut State,
        from: NodeId,
        ballot: Ballot,
        first_available: Slot,
        commit_slot: Slot,
    ) {
        if ballot < state.acceptor.promised() || state.commit_slot.next() >= first_available {
            return;
        }
        self.raise_target(state.now, state.commit_slot, commit_slot);
        if self.requested.is_none()
            && let Some(source) =
                self.catch_up_source(state, None).or_else(|| self.source_if_able(state, from))
        {
            self.request_values(state, source);
        }
    }

    /// A candidate fetches the slots that `source` reported as chosen.
    pub(super) fn catch_up_from(&mut self, state: &mut State, source: NodeId, through: Slot) {
        self.raise_target(state.now, state.commit_slot, through);
        if self.requested.is_none()
            && let Some(source) = self.source_if_able(state, source)
        {
            self.request_values(state, source);
        }
    }

    /// Whether the commit slot is behind and has not advanced for half an election timeout. Until
    /// then, we expect the leader's records to close the gap.
    fn is_catch_up_stalled(&self, state: &State) -> bool {
        let patience = Nanos(state.settings.election_timeout_min.0 / 2);
        self.is_behind(state.commit_slot) && state.now.since(self.progressed_at) >= patience
    }

    pub(super) fn on_catch_up_timer(&mut self, state: &mut State) {
        if state.eligibility.log_failed || !self.is_behind(state.commit_slot) {
            self.requested = None;
            return;
        }

        match self.requested {
            Some(it) if state.now < it.deadline && !self.should_replace(state, it.source) => {}
            Some(Request { source: failed, first, deadline, is_sent }) => {
                self.abandoned_until = deadline;
                if self.window.stalled_for(state.now) >= self.timeout.get() {
                    self.timeout.back_off();
                    self.window.on_timeout();
                }
                self.requested = None;
                // We may ask this peer again, but we no longer hold off a snapshot for its sake
                // (rule K6).
                if is_sent {
                    state.outbox.explain(Decision::CatchUpTimedOut { source: failed, first });
                    state.note_lacking(failed, state.commit_slot.next());
                }
                let source = self.catch_up_source(state, Some(failed));
                if let Some(source) = source.or_else(|| self.source_if_able(state, failed)) {
                    self.request_values(state, source);
                }
            }
            // The leader's records wait in the ring until the log or the state machine takes them.
            None if is_log_busy(state) || is_memory_full(state) => self.progressed_at = state.now,
            None => {
                if self.is_catch_up_stalled(state)
                    && let Some(source) = self.catch_up_source(state, None)
                {
                    self.request_values(state, source);
                }
            }
        }
    }

    /// Whether to switch to another peer before the deadline, because nothing at all has arrived
    /// from `source` for an election timeout. A backed-off timeout is meant for slow sources, not
    /// for silent ones.
    ///
    /// A congested link also goes silent again and again, yet still delivers every reply. For that
    /// reason we never resend to the same source here, and we switch at most once per timeout.
    fn should_replace(&self, state: &State, source: NodeId) -> bool {
        let within = state.settings.election_timeout_min;
        state.now >= self.abandoned_until
            && self.window.stalled_for(state.now) >= within
            && !state.peers.get(source).is_some_and(|peer| peer.is_alive(state.now, within))
            && self.catch_up_source(state, Some(source)).is_some()
    }

    /// Picks a reachable peer whose log has the next slot. Prefers followers over the leader, which
    /// has other work to do, and any peer over `failed`, which did not answer.
    fn catch_up_source(&self, state: &State, failed: Option<NodeId>) -> Option<NodeId> {
        state.preferred_source(state.log_sources(), failed)
    }

    /// `source`, unless its log is known to start above the slots that this replica lacks.
    fn source_if_able(&self, state: &State, source: NodeId) -> Option<NodeId> {
        let first = state.commit_slot.next();
        state.peers.get(source).filter(|peer| peer.log_first <= first).map(|peer| peer.node)
    }

    fn request_values(&mut self, state: &mut State, source: NodeId) {
        // Pause while the state machine or the log is lagging, to bound memory use;
        // `resume_catch_up` continues later. One reply may be on its way to the disk while the next
        // one arrives.
        if is_memory_full(state) || state.acceptor.durable_through() < self.persists_before {
            self.requested = None;
            self.paused = Some(source);
            return;
        }
        self.paused = None;
        self.persists_before = state.acceptor.emitted();
        let first = state.commit_slot.next();
        let (previous, target) = (self.source.replace(source), self.target);
        if previous != Some(source) {
            state.outbox.explain(Decision::CatchUpSourceChosen { source, previous, first, target });
        }

        let deadline = state.now + self.timeout.get();
        self.requested = Some(Request { source, first, deadline, is_sent: true });
        self.window.begin(state.now);
        let bytes_max = self.window.limit() as u32;
        self.window.on_admitted(bytes_max as usize);
        state.outbox.send(source, Message::CatchUpRequest { first, bytes_max });
    }

    /// Resumes a paused catch-up after the state machine or the log has made progress.
    pub(super) fn resume_catch_up(&mut self, state: &mut State) {
        let Some(source) = self.paused.take() else { return };
        if self.is_behind(state.commit_slot) && self.requested.is_none() {
            self.request_values(state, source);
        }
    }

    pub(super) fn on_catch_up_request(
        &mut self,
        state: &mut State,
        from: NodeId,
        first: Slot,
        bytes_max: u32,
    ) {
        let last = state.commit_slot;
        let bytes_max = if state.settings.buggify.has(Point::ShortCatchUp) { 1 } else { bytes_max };
        if first > last || first >= state.acceptor.window.first() {
            let entries = state.acceptor.window.entries(first, last, bytes_max as usize);
            self.reply_to_catch_up(state, from, first, entries);
            return;
        }

        let log_first = self.log_first;
        let is_all_durable = state.acceptor.durable_through() >= state.acceptor.emitted();
        if first < log_first || state.eligibility.log_failed && !is_all_durable {
            // We cannot serve these slots. They were trimmed, or a checkpoint superseded them and
            // they may not hold the chosen values, or the log has failed and the read would wait
            // forever.
            self.reply_to_catch_up(state, from, first, Vec::new());
            return;
        }
        requires!(checked, K4, first >= log_first, "no superseded slot is read for a peer");
        let read = LogRead { to: from, first, last, bytes_max };
        state.outbox.read_log(state.acceptor.emitted(), read);
    }

    /// See [`Paxos::on_log_read`](super::Paxos::on_log_read).
    pub(super) fn on_log_read(
        &mut self,
        state: &mut State,
        read: LogRead,
        mut entries: Vec<Entry>,
    ) {
        entries.retain(|entry| read.covers(entry));
        self.reply_to_catch_up(state, read.to, read.first, entries);
    }

    fn reply_to_catch_up(
        &mut self,
        state: &mut State,
        to: NodeId,
        first: Slot,
        entries: Vec<Entry>,
    ) {
        requires!(
            checked,
            L3,
            entries.iter().all(|entry| entry.slot <= state.commit_slot)
                && entries.is_sorted_by(|one, other| one.slot.next() == other.slot),
            "a catch-up reply contains consecutive chosen values"
        );
        trace!(state.settings.trace, "serve {}", Word(&entries[..]));
        let commit_slot = state.commit_slot;
        let log_first = self.log_first;
        state.outbox.send(to, Message::CatchUpReply { first, commit_slot, log_first, entries });
    }

    /// Decides what to do after `from` has answered the outstanding request.
    ///
    /// `advanced` says whether the reply moved the commit slot. Even if it did not, the sender
    /// `is_useful` as long as its log is not trimmed beyond the next slot. It may have that slot
    /// soon, but asking again right away would get the same reply.
    pub(super) fn continue_catch_up(
        &mut self,
        state: &mut State,
        from: NodeId,
        advanced: bool,
        is_useful: bool,
    ) {
        self.requested = None;
        if !self.is_behind(state.commit_slot) {
            return;
        }
        let next = if is_useful { Some(from) } else { self.catch_up_source(state, Some(from)) };
        match next {
            Some(source) if advanced => {
                let lag = self.target.0 - state.commit_slot.0;
                let candidates = state.log_sources().map(|peer| peer.node);
                let source = self.rates.choose(source, lag, state.now, candidates);
                self.request_values(state, source);
            }
            // Without progress, wait for a heartbeat interval to avoid a busy loop. We model the
            // pause as a request that times out, so that the timer then asks another peer if there
            // is one.
            source => {
                let source = source.or_else(|| self.source_if_able(state, from));
                let first = state.commit_slot.next();
                let deadline = state.now + state.settings.heartbeat_interval;
                self.requested =
                    source.map(|source| Request { source, first, deadline, is_sent: false });
            }
        }
    }
}

impl State {
    /// Picks the best of `candidates`. After a failure we go through all the others in order,
    /// including the leader, so that we don't alternate forever between two followers with failed
    /// disks.
    fn preferred_source<'a>(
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

    /// Reachable peers with a higher commit slot.
    pub(super) fn peers_ahead(&self) -> impl Iterator<Item = &Peer> + '_ {
        let within = self.settings.election_timeout_min;
        self.peers.iter().filter(move |peer| {
            peer.row.commit_slot > self.commit_slot && peer.is_reachable(self.now, within)
        })
    }

    /// Reachable peers whose logs have the next slot.
    fn log_sources(&self) -> impl Iterator<Item = &Peer> + '_ {
        self.peers_ahead().filter(|peer| peer.log_first <= self.commit_slot.next())
    }

    /// Records that `peer` did not deliver `slot`. It remains a source, but is no longer a reason
    /// to avoid a snapshot (rule K6).
    pub(super) fn note_lacking(&mut self, peer: NodeId, slot: Slot) {
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.lacks = slot;
        }
    }
}

fn is_log_busy(state: &State) -> bool {
    state.acceptor.durable_through() < state.acceptor.emitted()
}

/// Whether the state machine has to free memory first.
fn is_memory_full(state: &State) -> bool {
    state.acceptor.window.bytes() > state.settings.cache_bytes_max
        && state.applied_slot < state.commit_slot
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_does_not_answer_is_followed_by_the_other_one() {
        let mut state = State::of_three();
        let mut catch_up = CatchUp::new(Slot(1), &state.settings);
        catch_up.raise_target(state.now, state.commit_slot, Slot(9));

        // The timeout doubles each time.
        for (source, timeouts) in [(2, 1), (3, 1), (2, 2)] {
            state.now = state.now + Nanos(timeouts * state.settings.election_timeout_min.0);
            for peer in state.peers.iter_mut() {
                peer.row.commit_slot = Slot(9);
                peer.last_contact = Some(state.now);
            }
            catch_up.on_catch_up_timer(&mut state);
            assert_eq!(state.outbox.poll_message().map(|(to, _)| to), Some(NodeId(source)));
            catch_up.on_catch_up_timer(&mut state);
            assert_eq!(state.outbox.poll_message(), None, "one request at a time");
        }
    }

    // Rule K6.
    #[test]
    fn a_snapshot_waits_for_the_reply_of_a_peer_that_may_have_the_log() {
        let mut state = State::of_three();
        let mut catch_up = CatchUp::new(Slot(1), &state.settings);
        catch_up.catch_up_from(&mut state, NodeId(2), Slot(9));
        state.outbox.poll_message();
        // The first source replies that its log is trimmed.
        state.peers.get_mut(NodeId(2)).expect("a peer").log_first = Slot(5);
        let hear_all = |state: &mut State| {
            for peer in state.peers.iter_mut() {
                peer.row.commit_slot = Slot(9);
                peer.last_contact = Some(state.now);
            }
        };
        hear_all(&mut state);
        catch_up.continue_catch_up(&mut state, NodeId(2), false, false);

        let pause = state.settings.heartbeat_interval;
        for (wait, needed) in [(pause, None), (catch_up.timeout.get(), Some(Slot(1)))] {
            state.now = state.now + wait;
            hear_all(&mut state);
            catch_up.on_catch_up_timer(&mut state);
            assert_eq!(state.outbox.poll_message().map(|(to, _)| to), Some(NodeId(3)));
            assert_eq!(catch_up.snapshot_needed(&state), needed);
        }
    }

    #[test]
    fn sources_that_fall_silent_again_and_again_are_not_asked_each_time() {
        // In the first case we hear from the two peers alternately, and in the second from neither.
        for (is_heard, expected) in [(true, 2), (false, 1)] {
            let mut state = State::of_three();
            let mut catch_up = CatchUp::new(Slot(1), &state.settings);
            let silence = state.settings.election_timeout_min;
            catch_up.timeout.on_reply(Nanos(8 * silence.0));
            catch_up.catch_up_from(&mut state, NodeId(2), Slot(9));

            for heard in [NodeId(3), NodeId(2)].repeat(10) {
                state.now = state.now + silence + Nanos(1);
                for peer in state.peers.iter_mut().filter(|peer| is_heard && peer.node == heard) {
                    peer.row.commit_slot = Slot(9);
                    peer.last_contact = Some(state.now);
                }
                catch_up.on_catch_up_timer(&mut state);
            }
            assert_eq!(core::iter::from_fn(|| state.outbox.poll_message()).count(), expected);
        }
    }

    #[test]
    fn a_request_without_a_reply_is_followed_by_a_smaller_one() {
        let mut state = State::of_three();
        let mut catch_up = CatchUp::new(Slot(1), &state.settings);
        catch_up.raise_target(state.now, state.commit_slot, Slot(9));

        for kibibytes in [256, 128, 64, 64] {
            state.now = state.now + Nanos::from_millis(60_000);
            for peer in state.peers.iter_mut() {
                peer.row.commit_slot = Slot(9);
                peer.last_contact = Some(state.now);
            }
            catch_up.on_catch_up_timer(&mut state);
            let request = Message::CatchUpRequest { first: Slot(1), bytes_max: kibibytes << 10 };
            assert_eq!(state.outbox.poll_message().map(|(_, message)| message), Some(request));
        }
    }
}
