//! Computes when an operation arrives, from its latency and the time that earlier operations occupy
//! the link.

use super::{Net, NetEvent, Node, channel_of, id};
use crate::shape::MS;
use quorate_transport::Event;

/// Time between two parts of a long operation that the receiver notices.
const PART_NANOS: u64 = 20 * MS;

impl Net {
    pub(super) fn latency(&mut self, from: usize, to: usize, bytes: usize) -> u64 {
        let extra = self.extra[from * self.nodes() + to];
        let luck = self.random.exponential(self.shape.latency_mean);
        self.shape.latency_min + luck + extra + bytes as u64 * self.shape.byte_nanos
    }

    /// Sends an operation of `bytes`. Returns the time of its arrival.
    pub(super) fn transmit(&mut self, from: usize, to: usize, channel: usize, bytes: usize) -> u64 {
        let earliest = self.now + self.latency(from, to, bytes);
        let state = self.channel(from, to, channel);
        let epoch = state.epoch;
        let begin = earliest.max(state.directions[usize::from(from > to)].newest_arrival);
        let end = begin + bytes as u64 * self.shape.link_byte_nanos;

        let (from, to, channel) = (from as Node, to as Node, channel as u8);
        for at in (begin + PART_NANOS..end).step_by(PART_NANOS as usize) {
            self.due.push((at, NetEvent::Receiving { from, to, channel, epoch }));
        }
        end
    }

    /// Tells `to` that a part of an operation has arrived, if its channel still works.
    pub(super) fn report_part(&mut self, from: usize, to: usize, channel: usize, epoch: u64) {
        let is_blocked = self.is_blocked(from, to) || self.is_silent(from, to, channel);
        let state = self.channel(from, to, channel);
        let is_current = state.epoch == epoch && state.believed == [Some(epoch); 2];
        if is_current && !is_blocked && self.endpoints[to].alive {
            self.notify(to, Event::Receiving { peer: id(from), channel: channel_of(channel) });
        }
    }
}
