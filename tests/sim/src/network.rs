//! The simulated network. It models latency, bandwidth, loss, partitions and connection epochs.
//! One-sided writes can become visible in pieces, late, or after their channel has failed.
//!
//! Replicas see exactly the behaviour that the `quorate_transport` contract allows (TC1 to TC5).
//! The world advances time and calls [`Net::on_event`] at the times in [`Net::due`].

mod bandwidth;
#[cfg(test)]
mod conformance;
mod diagnostics;
mod granting;
mod inbox;
mod landing;
mod noise;
mod partition;
mod peers;

pub(crate) use noise::MESSAGE_KINDS;

use granting::Gate;
use quorate_transport::codec::MESSAGE_BYTES_MAX;

use crate::coverage::{Coverage, Scenario};
use crate::random::{Probability, Random, mix};
use bytes::Bytes;
use quorate_consensus::{Ballot, Incarnation, NodeId, Slot};
use quorate_transport::region::RegionTable;
use quorate_transport::{Channel, Event, Level, OpNumber, PostError, RegionId};
use std::collections::VecDeque;

/// Byte limit of the queue of one direction of a channel.
pub(crate) const QUEUE_BYTES_MAX: usize = 1 << 20;

/// Network parameters of a run. Times in nanoseconds.
#[derive(Clone, Debug)]
pub(crate) struct NetShape {
    /// Minimum latency of an operation.
    pub(crate) latency_min: u64,
    /// Mean of the additional, exponentially distributed latency.
    pub(crate) latency_mean: u64,
    /// Transfer time per byte.
    pub(crate) byte_nanos: u64,
    /// Time for which a byte occupies its direction of a channel. Later operations wait for it.
    pub(crate) link_byte_nanos: u64,
    /// Share of operations that break their channel.
    pub(crate) loss_chance: Probability,
    /// Size of the pieces in which writes become visible, in any order. `None`: whole.
    pub(crate) tear_bytes: Option<usize>,
    /// Mean time until a piece becomes visible.
    pub(crate) landing_mean: u64,
    /// Whether losses also occur in bursts.
    pub(crate) bursts: bool,
    /// Share of messages that arrive twice.
    pub(crate) duplicate_chance: Probability,
    /// Share of messages that arrive corrupted.
    pub(crate) corruption_chance: Probability,
    /// Whether writers receive completions, before or after their writes are visible.
    pub(crate) completions: bool,
    /// Whether writes of a failed channel may still become visible.
    pub(crate) late_writes: bool,
    /// Whether receivers are notified of writes.
    pub(crate) hints: bool,
    /// Mean time until an endpoint detects a failed channel.
    pub(crate) notice_mean: u64,
    /// Mean time until a failed channel reconnects.
    pub(crate) back_off_mean: u64,
    /// Operation limit of the queue of one direction of a channel.
    pub(crate) queue_operations: usize,
    /// Whether the transport supports grants for one connection epoch. Completions may then also be
    /// reported after a write is visible.
    pub(crate) for_epoch: bool,
    /// Share of the requests for such a grant that the transport rejects.
    pub(crate) grant_refusal_chance: Probability,
    /// Mean delay of the completions that are reported late.
    pub(crate) late_completion_mean: u64,
    /// Whether connections react to a partition as TCP connections do.
    pub(crate) tcp: bool,
}

/// Replica index. One byte, since the event queue moves every event.
pub(crate) type Node = u8;

/// A scheduled network event.
#[derive(Clone, Debug)]
pub(crate) enum NetEvent {
    /// An operation may have reached the front of its queue.
    Arrive { from: Node, to: Node, channel: u8 },
    /// A part of a long operation arrives.
    Receiving { from: Node, to: Node, channel: u8, epoch: u64 },
    /// More pieces of a write become visible.
    Land { from: Node, to: Node, epoch: u64 },
    /// The channel fails.
    Break { a: Node, b: Node, channel: u8, scenario: Scenario, epoch: u64 },
    /// `side` detects a failed channel.
    Down { side: Node, peer: Node, channel: u8, epoch: u64 },
    /// `side` detects the new epoch of the channel.
    Up { side: Node, peer: Node, channel: u8, epoch: u64 },
    /// The channel attempts to reconnect.
    Connect { a: Node, b: Node, channel: u8, epoch: u64 },
    /// A write of a failed channel becomes visible.
    LateWrite(Box<LateWrite>),
    /// A message arrives a second time.
    Duplicate(Box<Duplicate>),
    /// A writer receives a completion.
    Completed { from: Node, to: Node, epoch: u64, through: u64, level: Level },
}

/// A write of a failed channel that is still in flight.
#[derive(Clone, Debug)]
pub(crate) struct LateWrite {
    from: usize,
    to: usize,
    generation: u64,
    removals: u32,
    /// Epoch of the channel that carried the write.
    epoch: u64,
    write: Write,
}

/// A duplicate message.
#[derive(Clone, Debug)]
pub(crate) struct Duplicate {
    from: usize,
    to: usize,
    epoch: u64,
    message: Bytes,
}

/// A record that is complete in a ring, or will be.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Written {
    /// The writer.
    pub(crate) from: usize,
    /// The owner of the ring.
    pub(crate) to: usize,
    /// Ballot of the record.
    pub(crate) ballot: Ballot,
    /// Last slot of the record.
    pub(crate) slot: Slot,
}

#[derive(Clone, Debug)]
pub(crate) struct Write {
    region: RegionId,
    offset: usize,
    bytes: Vec<u8>,
}

#[derive(Clone, Debug)]
enum Operation {
    Message(Bytes),
    Write(Write),
}

#[derive(Debug, Default)]
struct Endpoint {
    alive: bool,
    generation: u64,
    regions: RegionTable,
    inbox: Vec<Event>,
    /// Whether each replica is a peer.
    peers: Vec<bool>,
    /// How often each peer was removed.
    removals: Vec<u32>,
    /// Grants for one connection epoch.
    for_epoch: Vec<granting::ForEpoch>,
    /// How often its NIC was reset.
    nic_resets: u64,
}

/// An operation in flight.
#[derive(Debug)]
struct Queued {
    arrival: u64,
    /// Sequence number among all operations from this sender to this receiver, across both
    /// channels.
    order: u64,
    operation: Operation,
}

#[derive(Debug, Default)]
struct ChannelState {
    /// Incremented by each connection and each failure.
    epoch: u64,
    up: bool,
    /// Whether the channel failed with operations in flight.
    unknown: bool,
    incarnation: u64,
    /// Epoch that each side last detected, the lower node ID first.
    believed: [Option<u64>; 2],
    directions: [Direction; 2],
}

#[derive(Debug, Default)]
struct Direction {
    queue: VecDeque<Queued>,
    bytes: usize,
    newest_arrival: u64,
    posted: u64,
    /// Number of writes taken from the queue.
    taken: u64,
    /// Last write reported as accepted and as visible.
    reported: [u64; 2],
    /// Ring offsets of the last record posted, and of the last one that began to arrive.
    posted_at: Option<usize>,
    landed_at: Option<usize>,
    /// The write that is partly visible.
    landing: Option<Landing>,
    /// Time of the next retransmission, after a partition. Nothing arrives before.
    silent_until: u64,
}

#[derive(Debug)]
struct Landing {
    write: Write,
    /// Pieces that are not visible yet.
    pieces: Vec<(usize, usize)>,
    /// Whether the writer was notified that the write was accepted.
    reported: bool,
}

#[derive(Debug)]
pub(crate) struct Net {
    /// The newest write to a ring.
    pub(crate) newest_record: Vec<u8>,
    /// The replica whose ID a process has used that does not listen at its address.
    pub(crate) elsewhere: Option<usize>,
    shape: NetShape,
    /// [`QUEUE_BYTES_MAX`], except in the conformance tests.
    queue_bytes_max: usize,
    /// Current time, set by the world before each call.
    pub(crate) now: u64,
    random: Random,
    endpoints: Vec<Endpoint>,
    /// Indexed by `a * nodes + b` with a < b, and by channel.
    channels: Vec<[ChannelState; 2]>,
    /// Number of faults that block each direction.
    blocked: Vec<u32>,
    /// Additional latency of each direction.
    extra: Vec<u64>,
    /// Number of faults that reject one-sided writes of each direction.
    fenced: Vec<u32>,
    /// For each direction: number of operations posted, and the highest one delivered.
    orders: Vec<(u64, u64)>,
    /// Scenario of a corrupted message to which the receiver has not reacted yet.
    corrupted: Vec<Option<Scenario>>,
    /// Message type that the control channels of each replica reject once.
    refused: Vec<Option<u8>>,
    /// Promised ballot and leader ballot of each replica, packed.
    known: Vec<(u64, u64)>,
    /// Whether a burst of losses is active.
    bad: bool,
    /// Events for the world to schedule.
    pub(crate) due: Vec<(u64, NetEvent)>,
    /// Replicas for the world to wake.
    pub(crate) wakes: Vec<usize>,
    /// Completed ring records, for the checks.
    pub(crate) written: Vec<Written>,
    /// Number of grants revoked within their epoch.
    pub(crate) fences: u64,
    /// Coverage of network faults.
    pub(crate) coverage: Coverage,
    /// Hash of all deliveries.
    pub(crate) hash: u64,
}

fn channel_index(channel: Channel) -> usize {
    usize::from(channel == Channel::Data)
}

fn channel_of(index: usize) -> Channel {
    if index == 0 { Channel::Control } else { Channel::Data }
}

/// Whether a region is a ring, and not a row.
fn is_ring(region: RegionId) -> bool {
    region.0 >> 16 == RegionId::inbox(NodeId(0)).0 >> 16
}

fn id(node: usize) -> NodeId {
    NodeId(node as u16 + 1)
}

impl Net {
    #[must_use]
    pub(crate) fn new(nodes: usize, shape: NetShape, random: Random) -> Self {
        Self {
            shape,
            queue_bytes_max: QUEUE_BYTES_MAX,
            now: 0,
            newest_record: Vec::new(),
            elsewhere: None,
            random,
            endpoints: (0..nodes)
                .map(|_| Endpoint { removals: vec![0; nodes], ..Endpoint::default() })
                .collect(),
            channels: (0..nodes * nodes).map(|_| Default::default()).collect(),
            blocked: vec![0; nodes * nodes],
            extra: vec![0; nodes * nodes],
            fenced: vec![0; nodes * nodes],
            orders: vec![(0, 0); nodes * nodes],
            corrupted: vec![None; nodes * nodes],
            refused: vec![None; nodes],
            known: vec![(0, 0); nodes],
            bad: false,
            due: Vec::new(),
            wakes: Vec::new(),
            written: Vec::new(),
            fences: 0,
            coverage: Coverage::default(),
            hash: 0,
        }
    }

    fn nodes(&self) -> usize {
        self.endpoints.len()
    }

    fn channel(&mut self, a: usize, b: usize, channel: usize) -> &mut ChannelState {
        let nodes = self.nodes();
        &mut self.channels[a.min(b) * nodes + a.max(b)][channel]
    }

    fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked[from * self.nodes() + to] > 0
    }

    pub(crate) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.is_blocked(a, b) || self.is_blocked(b, a)
    }

    fn note(&mut self, word: u64) {
        self.hash = mix(self.hash ^ mix(word ^ self.now));
    }

    /// Starts a process at `node` and connects it to `peers`. Returns its generation.
    pub(crate) fn start(&mut self, node: usize, peers: &[usize]) -> u64 {
        let nodes = self.nodes();
        let endpoint = &mut self.endpoints[node];
        endpoint.peers = (0..nodes).map(|other| peers.contains(&other)).collect();
        endpoint.alive = true;
        endpoint.generation += 1;
        endpoint.regions = RegionTable::default();
        endpoint.for_epoch.clear();
        endpoint.inbox.clear();
        let generation = endpoint.generation;
        for peer in (0..nodes).filter(|peer| *peer != node) {
            self.try_channels(node, peer);
        }
        generation
    }

    /// Stops the process at `node` and frees its memory.
    pub(crate) fn stop(&mut self, node: usize) {
        if !std::mem::replace(&mut self.endpoints[node].alive, false) {
            return;
        }
        self.endpoints[node].inbox.clear();
        for peer in (0..self.nodes()).filter(|peer| *peer != node) {
            for channel in 0..2 {
                self.fail(node, peer, channel);
                self.channel(node, peer, channel).believed[usize::from(node > peer)] = None;
            }
        }
    }

    /// Sets the additional latency of a direction.
    pub(crate) fn delay(&mut self, from: usize, to: usize, extra: u64) {
        let index = from * self.nodes() + to;
        self.extra[index] = extra;
    }

    /// Stops random losses, corruption and duplicates for the liveness phase.
    pub(crate) fn calm(&mut self) {
        self.shape.loss_chance = Probability::NEVER;
        self.shape.duplicate_chance = Probability::NEVER;
        self.shape.corruption_chance = Probability::NEVER;
        self.shape.bursts = false;
        self.refused.fill(None);
    }

    /// Fails one channel now.
    pub(crate) fn fail(&mut self, a: usize, b: usize, channel: usize) {
        let (a, b) = (a.min(b), a.max(b));
        let late_writes = self.shape.late_writes;
        let notice_mean = self.shape.notice_mean;
        let back_off_mean = self.shape.back_off_mean;
        if !self.channel(a, b, channel).up {
            return;
        }

        let epoch = self.channel(a, b, channel).epoch;
        self.note(0xfa11 ^ (a as u64) << 32 ^ (b as u64) << 40 ^ (channel as u64) << 48);
        for (side, (from, to)) in [(a, b), (b, a)].into_iter().enumerate() {
            // A random number of the operations in flight still take effect.
            let waiting = self.channel(a, b, channel).directions[side].queue.len() as u64;
            if waiting > 0 && channel == 1 {
                self.coverage.inject(Scenario::WritesInDoubt);
                self.channel(a, b, channel).unknown = true;
            }
            let survivors = self.random.below(waiting + 1);
            let reachable = self.endpoints[to].alive && !self.is_blocked(from, to);
            let reachable = reachable && !(channel == 1 && self.is_fenced(from, to));
            if channel == 1 {
                self.finish_reported(from, to);
            }
            let mut reachable = reachable;
            for _ in 0..survivors {
                let front = self.channel(a, b, channel).directions[side].queue.pop_front();
                if let Some(Operation::Write(write)) = front.as_ref().map(|front| &front.operation)
                {
                    // No operation takes effect after one that waits or is rejected (contract TC1).
                    reachable = reachable && self.gate(from, to, write) == Gate::Open;
                }
                if let Some(queued) = front.filter(|_| reachable) {
                    self.finish_landing(from, to);
                    self.deliver_whole(from, to, queued.operation);
                }
            }
            let direction = std::mem::take(&mut self.channel(a, b, channel).directions[side]);
            if late_writes {
                let torn = direction.landing.map(|landing| Operation::Write(landing.write));
                let lost = direction.queue.into_iter().map(|queued| queued.operation);
                for operation in torn.into_iter().chain(lost) {
                    self.delay_write(from, to, epoch, operation);
                }
            }
        }

        let state = self.channel(a, b, channel);
        state.up = false;
        state.epoch += 1;
        let epoch = state.epoch;
        for (side, peer) in [(a, b), (b, a)] {
            let wait = self.random.exponential(notice_mean);
            let side = side as Node;
            let peer = peer as Node;
            let channel = channel as u8;
            self.due.push((self.now + wait, NetEvent::Down { side, peer, channel, epoch }));
        }

        let wait = self.random.exponential(back_off_mean);
        self.connect_after(wait, a, b, channel, epoch);
    }

    fn connect_after(&mut self, wait: u64, a: usize, b: usize, channel: usize, epoch: u64) {
        let (a, b, channel) = (a.min(b) as Node, a.max(b) as Node, channel as u8);
        self.due.push((self.now + wait, NetEvent::Connect { a, b, channel, epoch }));
    }

    fn break_at(
        &mut self,
        at: u64,
        a: usize,
        b: usize,
        channel: usize,
        epoch: u64,
        scenario: Scenario,
    ) {
        let (a, b, channel) = (a.min(b) as Node, a.max(b) as Node, channel as u8);
        self.due.push((at, NetEvent::Break { a, b, channel, scenario, epoch }));
    }

    /// Drops everything in flight from `from`, and fails its channels.
    pub(crate) fn drop_in_flight(&mut self, from: usize) {
        for peer in (0..self.nodes()).filter(|peer| *peer != from) {
            for channel in 0..2 {
                let direction =
                    &mut self.channel(from, peer, channel).directions[usize::from(from > peer)];
                direction.queue.clear();
                direction.bytes = 0;
                // A channel that lost an operation has failed (contract TC1), even if its process
                // continues.
                self.fail(from, peer, channel);
            }
        }
    }

    /// Handles an event that is due.
    pub(crate) fn on_event(&mut self, event: NetEvent) {
        let id = usize::from;
        match event {
            NetEvent::Arrive { from, to, channel } => self.pump(id(from), id(to), id(channel)),
            NetEvent::Receiving { from, to, channel, epoch } => {
                self.report_part(id(from), id(to), id(channel), epoch);
            }
            NetEvent::Land { from, to, epoch } => {
                let from = id(from);
                let to = id(to);
                if self.channel(from, to, 1).epoch == epoch && self.channel(from, to, 1).up {
                    self.land_piece(from, to);
                    self.pump(from, to, 1);
                }
            }
            NetEvent::Break { a, b, channel, epoch, scenario } => {
                let a = id(a);
                let b = id(b);
                let channel = id(channel);
                let blocked = self.is_blocked(a, b) || self.is_blocked(b, a);
                let blocked = blocked || self.is_silent(a, b, channel);
                let lost = matches!(scenario, Scenario::PacketLoss | Scenario::PacketLossBurst);
                if self.channel(a, b, channel).epoch == epoch && (blocked || lost) {
                    self.coverage.observe(scenario);
                    self.fail(a, b, channel);
                }
            }
            NetEvent::Down { side, peer, channel, epoch } => {
                let side = id(side);
                let peer = id(peer);
                let channel = id(channel);
                if self.channel(side, peer, channel).epoch == epoch {
                    self.notify_down(side, peer, channel);
                }
            }
            NetEvent::Up { side, peer, channel, epoch } => {
                self.notify_up(id(side), id(peer), id(channel), epoch);
            }
            NetEvent::Connect { a, b, channel, epoch } => {
                self.connect(id(a), id(b), id(channel), epoch)
            }
            NetEvent::LateWrite(late_write) => self.on_late_write(&late_write),
            NetEvent::Duplicate(duplicate) => self.on_duplicate(*duplicate),
            NetEvent::Completed { from, to, epoch, through, level } => {
                let from = id(from);
                let to = id(to);
                if self.channel(from, to, 1).epoch == epoch {
                    self.notify_writer(from, to, through, level);
                }
            }
        }
    }

    fn notify_down(&mut self, side: usize, peer: usize, channel: usize) {
        let believed = &mut self.channel(side, peer, channel).believed[usize::from(side > peer)];
        if believed.take().is_some() {
            if channel == 1 {
                self.end_for_epoch(side, peer);
            }
            let reason = String::from("the channel broke");
            let event = Event::LinkDown { peer: id(peer), channel: channel_of(channel), reason };
            self.notify(side, event);
        }
    }

    fn notify_up(&mut self, side: usize, peer: usize, channel: usize, epoch: u64) {
        let state = self.channel(side, peer, channel);
        if state.epoch != epoch || !state.up || !self.endpoints[side].alive {
            return;
        }
        if self.channel(side, peer, channel).believed[usize::from(side > peer)].is_some() {
            // Half-open connection: this side had not detected the end of the old epoch.
            self.coverage.inject_and_observe(Scenario::HalfOpenConnection);
        }
        self.notify_down(side, peer, channel);
        let state = self.channel(side, peer, channel);
        state.believed[usize::from(side > peer)] = Some(epoch);
        if std::mem::take(&mut state.unknown) {
            self.coverage.observe(Scenario::WritesInDoubt);
        }
        let state = self.channel(side, peer, channel);
        let incarnation = Incarnation(state.incarnation);
        self.note(incarnation.0 ^ side as u64);
        self.notify(
            side,
            Event::LinkUp { peer: id(peer), channel: channel_of(channel), incarnation },
        );
        self.pump(peer, side, channel);
    }

    fn connect(&mut self, a: usize, b: usize, channel: usize, epoch: u64) {
        let state = self.channel(a, b, channel);
        if state.epoch != epoch || state.up {
            return;
        }
        let reachable = self.endpoints[a].alive && self.endpoints[b].alive && !self.is_cut(a, b);
        if !self.are_peers(a, b) {
            // The channel is tried again when both are peers of each other.
            if reachable {
                self.report_unknown_peer(a, b);
            }
            return;
        }
        if !reachable {
            // A process that starts connects at once. Retry only after a partition.
            if self.endpoints[a].alive && self.endpoints[b].alive {
                let wait = self.retry_wait();
                self.connect_after(wait, a, b, channel, epoch);
            }
            return;
        }

        let incarnation = self.random.word();
        let state = self.channel(a, b, channel);
        state.epoch += 1;
        state.up = true;
        state.incarnation = incarnation;
        state.directions = Default::default();
        let epoch = state.epoch;

        for (side, peer) in [(a, b), (b, a)] {
            let wait = self.latency(peer, side, 0);
            let side = side as Node;
            let peer = peer as Node;
            let channel = channel as u8;
            self.due.push((self.now + wait, NetEvent::Up { side, peer, channel, epoch }));
        }
    }

    /// Delivers the operations that have arrived.
    fn pump(&mut self, from: usize, to: usize, channel: usize) {
        let side = usize::from(from > to);
        loop {
            let now = self.now;
            if self.is_blocked(from, to) || !self.endpoints[to].alive || self.is_inbox_full(to) {
                return;
            }

            let state = self.channel(from, to, channel);
            // The receiver must detect the epoch before any of its operations arrives.
            if !state.up || state.believed[1 - side] != Some(state.epoch) {
                return;
            }

            let direction = &mut state.directions[side];
            if direction.landing.is_some()
                || direction.silent_until > now
                || direction.queue.front().is_none_or(|queued| queued.arrival > now)
            {
                return;
            }

            let Some(queued) = direction.queue.pop_front() else { return };
            let gate = match &queued.operation {
                Operation::Write(write) => self.gate(from, to, write),
                Operation::Message(_) => Gate::Open,
            };
            let direction = &mut self.channel(from, to, channel).directions[side];
            if gate == Gate::Waits {
                direction.queue.push_front(queued);
                return;
            }

            match queued.operation {
                Operation::Message(ref message) => {
                    direction.bytes -= message.len();
                    self.note_order(from, to, queued.order);
                    self.deliver_whole(from, to, queued.operation);
                }
                Operation::Write(write) => {
                    direction.bytes -= write.bytes.len();
                    direction.taken += 1;
                    if gate == Gate::Refused || self.is_fenced(from, to) {
                        // A rejected write fails the channel.
                        self.coverage.observe(Scenario::SpuriousRevocation);
                        return self.fail(from, to, 1);
                    }
                    self.note_order(from, to, queued.order);
                    self.begin_landing(from, to, write);
                }
            }
        }
    }

    fn deliver_whole(&mut self, from: usize, to: usize, operation: Operation) {
        match operation {
            Operation::Message(message) => {
                let sum = quorate_consensus::checksum::of(&message);
                self.note(sum ^ (from as u64) << 32 ^ (to as u64) << 40);
                self.notify(to, Event::Control { peer: id(from), message });
            }
            Operation::Write(write) => {
                self.copy_in(from, to, &write, 0, write.bytes.len());
                self.hint(from, to, write.region);
            }
        }
    }

    /// Posts an operation.
    fn post(
        &mut self,
        from: usize,
        to: usize,
        channel: usize,
        operation: Operation,
    ) -> Result<OpNumber, PostError> {
        let side = usize::from(from > to);
        let length = match &operation {
            Operation::Message(message) => message.len(),
            Operation::Write(write) => write.bytes.len(),
        };

        let limit = self.shape.queue_operations;
        let bytes_max = self.queue_bytes_max;
        let length_max = match operation {
            Operation::Message(_) => bytes_max.min(MESSAGE_BYTES_MAX),
            Operation::Write(_) => bytes_max,
        };
        if length > length_max {
            return Err(PostError::TooLarge { length, limit: length_max });
        }

        let state = self.channel(from, to, channel);
        let epoch = state.epoch;
        let up = state.up;
        let Some(believed) = state.believed[side] else { return Err(PostError::Down(id(to))) };
        if believed != epoch || !up || self.has_unpolled_failure(from, to, channel) {
            // The sender has not detected the failure: the operation is lost and never completes.
            return Ok(OpNumber(u64::MAX));
        }

        let direction = &mut self.channel(from, to, channel).directions[side];
        if direction.queue.len() >= limit || direction.bytes + length > bytes_max {
            self.coverage.observe(Scenario::CloggedLink);
            if channel == 1 {
                self.coverage.inject_and_observe(Scenario::SendQueueFull);
            }
            return Err(PostError::Full(id(to)));
        }

        direction.posted += 1;
        direction.bytes += length;
        if let Operation::Write(write) = &operation
            && is_ring(write.region)
        {
            let before = direction.posted_at.replace(write.offset);
            if write.offset == 0 && before.is_some() {
                self.coverage.inject(Scenario::RingWraparound);
            }
        }

        let direction = &mut self.channel(from, to, channel).directions[side];
        let number = OpNumber(direction.posted);
        let index = from * self.nodes() + to;
        self.orders[index].0 += 1;
        let order = self.orders[index].0;
        let arrival = self.transmit(from, to, channel, length);

        let operation = self.disturb(from, to, epoch, arrival, operation);
        let direction = &mut self.channel(from, to, channel).directions[side];
        direction.newest_arrival = arrival;
        direction.queue.push_back(Queued { arrival, order, operation });
        if let Some(scenario) = self.loses() {
            self.break_at(arrival, from, to, channel, epoch, scenario);
        }

        let from = from as Node;
        let to = to as Node;
        let channel = channel as u8;
        self.due.push((arrival, NetEvent::Arrive { from, to, channel }));
        Ok(number)
    }

    /// Posts a message.
    pub(crate) fn post_message(
        &mut self,
        from: usize,
        to: usize,
        message: Bytes,
    ) -> Result<(), PostError> {
        self.post(from, to, 0, Operation::Message(message)).map(|_| ())
    }

    /// Posts a one-sided write.
    pub(crate) fn post_write(
        &mut self,
        from: usize,
        to: usize,
        region: RegionId,
        offset: usize,
        bytes: Vec<u8>,
    ) -> Result<OpNumber, PostError> {
        self.post(from, to, 1, Operation::Write(Write { region, offset, bytes }))
    }

    /// Registered memory of `node`.
    pub(crate) fn regions(&mut self, node: usize) -> &mut RegionTable {
        &mut self.endpoints[node].regions
    }

    /// Registered memory of `node`, read only.
    #[must_use]
    pub(crate) fn regions_ref(&self, node: usize) -> &RegionTable {
        &self.endpoints[node].regions
    }

    /// Whether the transport supports grants for one connection epoch.
    #[must_use]
    pub(crate) fn has_for_epoch(&self) -> bool {
        self.shape.for_epoch
    }

    /// Whether receivers are notified of writes.
    #[must_use]
    pub(crate) fn hints(&self) -> bool {
        self.shape.hints
    }
}
