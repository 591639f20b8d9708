//! Models partitions and how connections react to them.
//!
//! In most runs, a connection fails some time after a partition begins, and data that was held back
//! arrives as soon as the partition heals. TCP behaves differently. The kernel retransmits with
//! exponential backoff, so after a partition heals, a connection can stay silent for up to as long
//! as the partition lasted. The transport bounds this delay by closing silent connections.

use super::{Net, NetEvent, Node};
use crate::coverage::Scenario;
use quorate_transport_tcp::{BACK_OFF_MAX, CONNECT_TIMEOUT, PEER_TIMEOUT};
use std::time::Duration;

/// Mean interval between attempts to connect a channel, without TCP.
const RETRY_NANOS: u64 = 20_000_000;
/// First and longest interval between retransmissions in Linux (`TCP_RTO_MIN`, `TCP_RTO_MAX`).
const RETRANSMISSION_MIN: u64 = 200_000_000;
const RETRANSMISSION_MAX: u64 = 120_000_000_000;

fn nanos(duration: Duration) -> u64 {
    duration.as_nanos() as u64
}

/// The time of the first retransmission after `now` of data that was lost at `lost_at`.
fn next_retransmission(lost_at: u64, now: u64) -> u64 {
    let mut at = lost_at;
    let mut wait = RETRANSMISSION_MIN;
    while at <= now {
        at += wait;
        wait = (wait * 2).min(RETRANSMISSION_MAX);
    }
    at
}

impl Net {
    /// Blocks a direction. Operations wait, and both channels fail after `noticed_after`, or when
    /// the transport closes them.
    pub(crate) fn block(&mut self, from: usize, to: usize, noticed_after: u64, scenario: Scenario) {
        let index = from * self.nodes() + to;
        self.blocked[index] += 1;
        let wait = if self.shape.tcp { nanos(PEER_TIMEOUT) } else { noticed_after };
        for channel in 0..2 {
            let epoch = self.channel(from, to, channel).epoch;
            self.break_at(self.now + wait, from, to, channel, epoch, scenario);
        }
    }

    /// Removes one block. Waiting operations arrive.
    pub(crate) fn unblock(&mut self, from: usize, to: usize) {
        let index = from * self.nodes() + to;
        let was_blocked = self.blocked[index] > 0;
        self.blocked[index] = self.blocked[index].saturating_sub(1);
        if self.blocked[index] == 0 {
            self.resume(from, to, was_blocked);
        }
    }

    /// Removes all blocks and delays between two replicas.
    pub(crate) fn heal(&mut self, a: usize, b: usize) {
        for (from, to) in [(a, b), (b, a)] {
            let index = from * self.nodes() + to;
            let was_blocked = std::mem::take(&mut self.blocked[index]) > 0;
            self.extra[index] = 0;
            self.fenced[index] = 0;
            self.resume(from, to, was_blocked);
        }
    }

    /// The direction is open again. Over TCP, lost data arrives with the next retransmission.
    fn resume(&mut self, from: usize, to: usize, was_blocked: bool) {
        let now = self.now;
        for channel in 0..2 {
            let side = usize::from(from > to);
            let direction = &mut self.channel(from, to, channel).directions[side];
            let lost_at = direction.queue.front().map(|queued| queued.arrival);
            if let Some(lost_at) = lost_at.filter(|at| *at <= now)
                && was_blocked
                && self.shape.tcp
            {
                let at = next_retransmission(lost_at, now);
                self.channel(from, to, channel).directions[side].silent_until = at;
                let from = from as Node;
                let to = to as Node;
                let channel = channel as u8;
                self.due.push((at, NetEvent::Arrive { from, to, channel }));
            }
            self.pump(from, to, channel);
        }
    }

    /// Whether a channel waits for a retransmission.
    pub(super) fn is_silent(&mut self, a: usize, b: usize, channel: usize) -> bool {
        let now = self.now;
        self.channel(a, b, channel).directions.iter().any(|direction| direction.silent_until > now)
    }

    /// Time between two attempts to connect a channel during a partition.
    pub(super) fn retry_wait(&mut self) -> u64 {
        if self.shape.tcp {
            nanos(CONNECT_TIMEOUT) + self.random.below(nanos(BACK_OFF_MAX) * 3 / 2)
        } else {
            RETRY_NANOS / 2 + self.random.below(RETRY_NANOS)
        }
    }
}
