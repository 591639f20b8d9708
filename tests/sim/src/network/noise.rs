//! Faults that hit individual operations: bursts of loss, fenced writers, and duplicated, corrupted
//! or rejected messages.

use super::{Duplicate, Net, NetEvent, Operation, id};
use crate::coverage::Scenario;
use crate::random::{Probability, percent};
use bytes::{Bytes, BytesMut};
use quorate_consensus::NodeId;
use quorate_transport::{Event, PostError};

/// Share of the operations that are lost during a burst.
const BURST_LOSS_CHANCE: Probability = percent(20);
/// Mean number of operations between two bursts, and in a burst.
const BURST_EVERY: u64 = 4_000;
const BURST_OPERATIONS: u64 = 20;
/// Offsets of version and type in a message: see `quorate_transport::codec`.
const VERSION: usize = 2;
const KIND: usize = 3;
/// Mean delay of a duplicate message. Some are delayed a hundred times longer.
const DUPLICATE_NANOS: u64 = 5_000_000;

/// Number of message types, counted from 1: see `quorate_transport::codec`.
pub(crate) const MESSAGE_KINDS: u8 = 16;

/// How a message is corrupted.
#[derive(Clone, Copy)]
enum Garble {
    FlipBit,
    Truncate,
    RaiseVersion,
}

impl Net {
    /// Draws whether the current operation is lost, and returns the kind of loss.
    pub(super) fn loses(&mut self) -> Option<Scenario> {
        if self.shape.bursts {
            let every = if self.bad { BURST_OPERATIONS } else { BURST_EVERY };
            self.bad ^= self.random.below(every) == 0;
            if self.bad && self.random.chance(BURST_LOSS_CHANCE) {
                self.coverage.inject(Scenario::PacketLossBurst);
                return Some(Scenario::PacketLossBurst);
            }
        }
        let lost = self.random.chance(self.shape.loss_chance);
        if lost {
            self.coverage.inject(Scenario::PacketLoss);
        }
        lost.then_some(Scenario::PacketLoss)
    }

    /// Corrupts or duplicates some messages.
    pub(super) fn disturb(
        &mut self,
        from: usize,
        to: usize,
        epoch: u64,
        arrival: u64,
        operation: Operation,
    ) -> Operation {
        let Operation::Message(message) = operation else { return operation };
        if self.random.chance(self.shape.duplicate_chance) {
            let mean =
                if self.random.percent(20) { DUPLICATE_NANOS * 100 } else { DUPLICATE_NANOS };
            let duplicate = Box::new(Duplicate { from, to, epoch, message: message.clone() });
            self.coverage.inject(Scenario::DuplicateMessage);
            self.due
                .push((arrival + self.random.exponential(mean), NetEvent::Duplicate(duplicate)));
        }
        if self.random.chance(self.shape.corruption_chance) {
            let (scenario, message) = self.corruption(message);
            self.coverage.inject(scenario);
            let index = from * self.nodes() + to;
            self.corrupted[index] = Some(scenario);
            return Operation::Message(message);
        }
        Operation::Message(message)
    }

    fn corruption(&mut self, message: Bytes) -> (Scenario, Bytes) {
        let length = message.len() as u64;
        let mut bytes = BytesMut::from(&message[..]);
        match self.random.pick(&[Garble::FlipBit, Garble::Truncate, Garble::RaiseVersion]) {
            Garble::FlipBit => {
                let at = self.random.below(length) as usize;
                bytes[at] ^= 1 << self.random.below(8);
                (Scenario::CorruptMessage, bytes.freeze())
            }
            Garble::Truncate => {
                bytes.truncate(self.random.below(length) as usize);
                (Scenario::CorruptMessage, bytes.freeze())
            }
            Garble::RaiseVersion => {
                bytes[VERSION] += 1;
                (Scenario::NewerProtocolVersion, bytes.freeze())
            }
        }
    }

    /// Counts a channel reset as the reaction to a corrupted message.
    pub(crate) fn note_reset(&mut self, node: usize, peer: usize) {
        let index = peer * self.nodes() + node;
        if let Some(scenario) = self.corrupted[index].take() {
            self.coverage.observe(scenario);
        }
    }

    pub(super) fn on_duplicate(&mut self, duplicate: Duplicate) {
        let Duplicate { from, to, epoch, message } = duplicate;
        let blocked = self.is_blocked(from, to);
        let state = self.channel(from, to, 0);
        let is_connected = state.believed[1 - usize::from(from > to)] == Some(epoch);
        if is_connected && state.up && state.epoch == epoch && !blocked && self.endpoints[to].alive
        {
            self.coverage.observe(Scenario::DuplicateMessage);
            let sum = quorate_consensus::checksum::of(&message);
            self.note(sum ^ (from as u64) << 32 ^ (to as u64) << 40 ^ 1 << 62);
            self.notify(to, Event::Control { peer: id(from), message });
        }
    }

    /// Counts operations of one channel that overtook the other channel.
    pub(super) fn note_order(&mut self, from: usize, to: usize, order: u64) {
        let index = from * self.nodes() + to;
        if order < self.orders[index].1 {
            self.coverage.inject_and_observe(Scenario::ChannelOvertaken);
        }
        self.orders[index].1 = self.orders[index].1.max(order);
    }

    /// Starts or stops rejecting writes of `from` into the memory of `to`.
    pub(crate) fn fence(&mut self, from: usize, to: usize, on: bool) {
        let index = from * self.nodes() + to;
        let count = &mut self.fenced[index];
        *count = if on { *count + 1 } else { count.saturating_sub(1) };
    }

    pub(super) fn is_fenced(&self, from: usize, to: usize) -> bool {
        self.fenced[from * self.nodes() + to] > 0
    }

    /// Makes the channels of `node` reject the next message of this type.
    pub(crate) fn refuse_once(&mut self, node: usize, kind: u8) {
        self.refused[node] = Some(kind);
    }

    /// Rejects the message selected by [`Net::refuse_once`], as a full queue does.
    pub(crate) fn accept(
        &mut self,
        node: usize,
        to: usize,
        message: &Bytes,
    ) -> Result<(), PostError> {
        if self.refused[node].is_some() && self.refused[node] == message.get(KIND).copied() {
            self.refused[node] = None;
            self.coverage.observe(Scenario::MessageRejected);
            return Err(PostError::Full(NodeId(to as u16 + 1)));
        }
        Ok(())
    }

    /// Records the promised ballot and the leader ballot of a replica, packed; 0 for none.
    pub(crate) fn note_ballots(&mut self, node: usize, promised: u64, leading: u64) {
        self.known[node] = (promised, leading);
    }
}
