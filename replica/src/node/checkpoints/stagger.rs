//! [`Stagger`] keeps replicas from blocking their state machines at the same time (rule K18).
//!
//! All replicas apply the same log, so their checkpoints fall due together. If the state machine's
//! `checkpoint`, `snapshot` or sync is slow, no replica could then reply to a command. A replica
//! therefore sets a flag in its row, waits briefly for any competing flag to arrive, and starts
//! only if there is none.
//!
//! We don't ask the leader for permission, because checkpoints must also work without a quorum.
//! Fixed offsets wouldn't do either, since we cannot know how long a callback will take. The flag
//! is no lock, so two replicas overlap if their rows are delayed. That only costs time.

use crate::node::turn::CHECK_INTERVAL;
use quorate_consensus::{Nanos, NodeId};
use std::collections::BTreeMap;

/// How long to wait after a peer that seemed to hang has finished. A receiver that had turned to us
/// takes that peer's snapshot instead, and its request to us expires within this time (rule K17).
const LATE_FINISH_DELAY: Nanos = Nanos::from_millis(3_000);

/// Why a checkpoint or a snapshot is due, least urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Urgency {
    Periodic,
    /// A caller or a peer is waiting for it.
    Requested,
    /// It frees disk space that writes need, or the replica is stopping, so it waits for no peer.
    Immediate,
}

/// A peer that is in contact.
#[derive(Clone, Copy)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) is_checkpointing: bool,
    /// Whether its state machine works, and doesn't need a snapshot.
    pub(super) can_apply: bool,
}

/// The input of [`Stagger::update`].
pub(super) struct Situation<'a> {
    pub(super) node: NodeId,
    pub(super) peers: &'a [Peer],
    /// The work that is waiting to start.
    pub(super) due: Option<Urgency>,
    /// Whether work that was started may still block the state machine.
    pub(super) is_working: bool,
    /// Long enough for a row to reach a peer, and for the peer's row to come back.
    pub(super) round_trip: Nanos,
    pub(super) hang_timeout: Nanos,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    /// The flag has been set since this time, and we are watching for other flags.
    Announced(Nanos),
    /// The work that was announced at this time has started.
    Working(Nanos),
}

#[derive(Default)]
pub(super) struct Stagger {
    state: State,
    /// Since when each peer's flag has been set.
    flagged_since: BTreeMap<NodeId, Nanos>,
    /// No periodic checkpoint is announced before this time.
    yields_until: Nanos,
    /// Nor is any other work before this time.
    holds_until: Nanos,
    /// Whether work was due at the last update and didn't start.
    is_waiting: bool,
}

impl Stagger {
    /// Whether this replica's row must carry the flag.
    pub(super) fn is_flag_set(&self) -> bool {
        self.state != State::Idle
    }

    pub(super) fn is_working(&self) -> bool {
        matches!(self.state, State::Working(_))
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_flag_set() && !self.is_waiting
    }

    /// Why work that is due has to wait, unless it is only waiting for its flag to reach the peers.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        match self.state {
            _ if !self.is_waiting => None,
            State::Announced(_) => None,
            State::Working(_) => Some("the last one is still running"),
            State::Idle if self.flagged_since.is_empty() => Some("it is a peer's turn"),
            State::Idle => Some("a peer is taking one"),
        }
    }

    /// Runs at each periodic check. Returns whether the work that is due may start now.
    pub(super) fn update(&mut self, now: Nanos, seen: &Situation<'_>) -> bool {
        let flagged = || seen.peers.iter().filter(|peer| peer.is_checkpointing).map(|it| it.node);
        self.flagged_since.retain(|node, since| {
            let is_flagged = flagged().any(|other| other == *node);
            if !is_flagged && now.since(*since) >= seen.hang_timeout {
                self.holds_until = now + LATE_FINISH_DELAY;
            }
            is_flagged
        });
        for node in flagged() {
            self.flagged_since.entry(node).or_insert(now);
        }

        let may_start = self.advance(now, seen);
        self.is_waiting = seen.due.is_some() && !may_start;
        may_start
    }

    fn advance(&mut self, now: Nanos, seen: &Situation<'_>) -> bool {
        if let State::Working(since) = self.state {
            if seen.is_working {
                return seen.due == Some(Urgency::Immediate);
            }
            // Lower IDs win ties, so leave enough time for each peer to do the same work.
            let took = now.since(since) + CHECK_INTERVAL;
            let replicas = seen.peers.len() as u64 + 1;
            self.yields_until = now + Nanos(took.0.saturating_mul(replicas));
            self.state = State::Idle;
        }
        let Some(urgency) = seen.due else {
            self.state = State::Idle;
            return false;
        };
        if urgency == Urgency::Immediate || seen.peers.is_empty() {
            self.state = State::Working(now);
            return true;
        }

        let rival = self.first_rival(now, seen);
        let State::Announced(since) = self.state else {
            let is_our_turn = urgency == Urgency::Requested || now >= self.yields_until;
            if rival.is_none() && is_our_turn && now >= self.holds_until {
                self.state = State::Announced(now);
            }
            return false;
        };
        let waited = now.since(since);
        match rival {
            None if waited >= seen.round_trip => self.state = State::Working(since),
            // A rival with a higher ID withdraws when it sees our flag, unless it has started.
            Some(rival) if rival < seen.node || waited.0 >= 4 * seen.round_trip.0 => {
                self.state = State::Idle;
            }
            _ => {}
        }
        self.is_working()
    }

    /// A peer that we have to wait for: the one with the lowest ID, preferring those that don't
    /// seem to hang.
    fn first_rival(&self, now: Nanos, seen: &Situation<'_>) -> Option<NodeId> {
        let flagged_within = |time: Nanos| {
            let mut flagged = self.flagged_since.iter();
            flagged.find(|(_, since)| now.since(**since) < time).map(|(node, _)| *node)
        };
        let rival = flagged_within(seen.hang_timeout);
        let is_last = !seen.peers.iter().any(|peer| peer.can_apply && !peer.is_checkpointing);
        if rival.is_some() || !is_last {
            return rival;
        }

        // A peer that seems to hang may only be slow, so the last replica that applies commands
        // waits longer. If several peers hang, the callback would hang here too.
        match self.flagged_since.len() {
            1 => flagged_within(seen.hang_timeout + seen.hang_timeout),
            _ => flagged_within(Nanos::MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs replicas whose checkpoints are always due and take these times, with rows that arrive
    /// at the next check. Returns each start as a replica ID and a time in seconds.
    fn starts(durations_ms: &[u64], seconds: u64) -> Vec<(u16, u64)> {
        let mut replicas: Vec<(Stagger, u64)> =
            durations_ms.iter().map(|_| Default::default()).collect();
        let mut starts = Vec::new();
        for ms in (0..seconds * 1_000).step_by(20) {
            let row = |(id, (stagger, _)): (u16, &(Stagger, u64))| Peer {
                node: NodeId(id),
                is_checkpointing: stagger.is_flag_set(),
                can_apply: true,
            };
            let rows: Vec<Peer> = (1..).zip(&replicas).map(row).collect();
            for (index, (stagger, end_ms)) in replicas.iter_mut().enumerate() {
                let mut peers = rows.clone();
                let node = peers.remove(index).node;
                let is_working = ms < *end_ms;
                let seen = Situation {
                    node,
                    peers: &peers,
                    due: (!is_working).then_some(Urgency::Periodic),
                    is_working,
                    round_trip: Nanos::from_millis(25),
                    hang_timeout: Nanos::from_millis(30_000),
                };
                if stagger.update(Nanos::from_millis(ms), &seen) {
                    *end_ms = ms.saturating_add(durations_ms[index]);
                    starts.push((node.0, ms / 1_000));
                }
            }
        }
        starts
    }

    // Rule K18.
    #[test]
    fn slow_replicas_take_turns() {
        assert_eq!(starts(&[8_000; 3], 45), [(1, 0), (2, 8), (3, 16), (1, 32), (2, 40)]);
    }

    // Rule K18.
    #[test]
    fn quick_replicas_barely_wait() {
        let starts = starts(&[0; 5], 10);
        for node in 1..=5 {
            let count = starts.iter().filter(|(id, _)| *id == node).count();
            assert!(count >= 15, "replica {node} started {count} times");
        }
    }

    // Rule K18.
    #[test]
    fn hung_peer_is_ignored() {
        assert_eq!(starts(&[u64::MAX, 0, 0], 31)[..3], [(1, 0), (2, 30), (3, 30)]);
    }

    // Rule K18.
    #[test]
    fn late_finish_delays_the_next() {
        assert_eq!(starts(&[40_000; 2], 50), [(1, 0), (2, 43)]);
    }

    // Rule K18.
    #[test]
    fn last_replica_keeps_applying() {
        assert_eq!(starts(&[u64::MAX; 3], 600), [(1, 0), (2, 30)]);
        assert_eq!(starts(&[u64::MAX; 2], 600), [(1, 0), (2, 60)]);
    }
}
