//! The links between endpoints, and the faults that tests can inject on them.

use super::{BACK_OFF_POLLS, Landing, Pair, QUEUE_BYTES_MAX, QUEUE_OPERATIONS_MAX};
use crate::network::MemoryTransport;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::integrity::Randomness;
use quorate_transport::{Channel, OpNumber, PostError, RegionId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// A network of [`MemoryTransport`]s. Clones are handles of the same network.
#[derive(Clone, Debug)]
pub struct MemoryNetwork {
    shared: Arc<Mutex<State>>,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) random: Randomness,
    endpoints: BTreeMap<NodeId, Endpoint>,
    links: BTreeMap<Pair, Link>,
    landing: BTreeMap<NodeId, Landing>,
}

#[derive(Debug)]
struct Endpoint {
    peers: Vec<NodeId>,
    parker: Arc<Parker>,
    /// The number of polls so far.
    polls: u64,
}

#[derive(Debug, Default)]
struct Link {
    channels: [ChannelState; 2],
    cut: bool,
    /// Indexed by the sending side.
    stalled: [bool; 2],
    /// Indexed by the sending side.
    delay_polls: [u64; 2],
    reconnects: u64,
    last_error: String,
}

#[derive(Debug, Default)]
struct ChannelState {
    phase: Phase,
    /// The epoch that each side was informed of, until it is informed of the failure.
    believed: [Option<Incarnation>; 2],
    /// Indexed by the sending side.
    directions: [Direction; 2],
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    New,
    Up(Incarnation),
    /// The channel failed, and a side is not informed yet.
    Failing(String),
    /// Both sides are informed. The channel is rebuilt after this number of polls.
    Down(u32),
}

#[derive(Debug, Default)]
struct Direction {
    queue: VecDeque<Posted>,
    queued_bytes: usize,
    /// The number of flushed operations in the queue.
    flushed: usize,
    operations: u64,
    completed: Completed,
    /// The completions that were reported to the sender.
    reported: Completed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Completed {
    pub(crate) accepted: u64,
    pub(crate) visible: u64,
}

#[derive(Debug)]
struct Posted {
    /// The number of polls of the receiver at which the operation arrives.
    due: u64,
    operation: Operation,
}

#[derive(Clone, Debug)]
pub(crate) enum Operation {
    Message(Bytes),
    Write(Write),
}

#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) number: u64,
    pub(crate) region: RegionId,
    pub(crate) offset: usize,
    pub(crate) pieces: Vec<Bytes>,
}

impl Operation {
    fn length(&self) -> usize {
        match self {
            Self::Message(message) => message.len(),
            Self::Write(write) => write.pieces.iter().map(Bytes::len).sum(),
        }
    }
}

/// The result of polling a channel, in the order of the resulting events.
#[derive(Debug, Default)]
pub(crate) struct Inbound {
    pub(crate) operations: Vec<Operation>,
    pub(crate) completed: Option<Completed>,
    pub(crate) down: Option<String>,
    pub(crate) up: Option<Incarnation>,
}

/// Blocks the thread of an endpoint in `park`.
#[derive(Debug, Default)]
pub(crate) struct Parker {
    woken: Mutex<bool>,
    condition: Condvar,
}

impl Parker {
    pub(crate) fn wake(&self) {
        *self.woken.lock() = true;
        self.condition.notify_all();
    }

    pub(crate) fn park(&self, timeout: Duration) {
        let mut woken = self.woken.lock();
        self.condition.wait_while_for(&mut woken, |woken| !*woken, timeout);
        *woken = false;
    }
}

const fn index(channel: Channel) -> usize {
    match channel {
        Channel::Control => 0,
        Channel::Data => 1,
    }
}

impl MemoryNetwork {
    /// A network without endpoints. `seed` determines all incarnations and faults.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let state = State {
            random: Randomness::new(seed),
            endpoints: BTreeMap::new(),
            links: BTreeMap::new(),
            landing: BTreeMap::new(),
        };
        Self { shared: Arc::new(Mutex::new(state)) }
    }

    /// Creates the endpoint of replica `local`. It is linked to each of `peers` that also lists
    /// `local` as a peer.
    ///
    /// Dropping it simulates a crash. A new endpoint of the same replica is a restart, without
    /// regions.
    ///
    /// # Panics
    /// If `local` has an endpoint already, or is among `peers`.
    #[must_use]
    pub fn endpoint(&self, local: NodeId, peers: &[NodeId]) -> MemoryTransport {
        assert!(!peers.contains(&local), "a replica is not its own peer");
        let mut peers = peers.to_vec();
        peers.sort_unstable();
        peers.dedup();
        let parker = Arc::new(Parker::default());
        let endpoint = Endpoint { peers: peers.clone(), parker: Arc::clone(&parker), polls: 0 };
        let mut state = self.lock();
        let before = state.endpoints.insert(local, endpoint);
        assert!(before.is_none(), "replica {local} has an endpoint already");
        for peer in &peers {
            state.links.entry(Pair::of(local, *peer)).or_default();
        }
        drop(state);
        MemoryTransport::new(self.clone(), local, peers, parker)
    }

    /// Cuts the link between `a` and `b`: both channels fail, and stay down until [`Self::heal`].
    pub fn cut(&self, a: NodeId, b: NodeId) {
        let mut state = self.lock();
        state.fail(a, b, Channel::Control, "the link was cut");
        state.fail(a, b, Channel::Data, "the link was cut");
        state.link(a, b).cut = true;
        state.wake_all();
    }

    /// Delays everything that `from` sends to `to`, including completions, without a visible
    /// failure: a one-way partition, or a half-open link.
    pub fn stall(&self, from: NodeId, to: NodeId) {
        self.lock().link(from, to).stalled[Pair::of(from, to).side(from)] = true;
    }

    /// Ends cuts and stalls between `a` and `b`. Stalled operations arrive now.
    pub fn heal(&self, a: NodeId, b: NodeId) {
        let mut state = self.lock();
        let link = state.link(a, b);
        link.cut = false;
        link.stalled = [false; 2];
        state.wake_all();
    }

    /// Cuts every link between a member of `group` and another replica.
    pub fn isolate(&self, group: &[NodeId]) {
        let pairs: Vec<Pair> = self.lock().links.keys().copied().collect();
        for Pair(a, b) in pairs {
            if group.contains(&a) != group.contains(&b) {
                self.cut(a, b);
            }
        }
    }

    /// Ends all cuts and stalls.
    pub fn heal_all(&self) {
        let pairs: Vec<Pair> = self.lock().links.keys().copied().collect();
        for Pair(a, b) in pairs {
            self.heal(a, b);
        }
    }

    /// Fails a channel once. Some of the operations in flight take effect, in order, and the rest
    /// is lost.
    pub fn fail(&self, a: NodeId, b: NodeId, channel: Channel) {
        let mut state = self.lock();
        state.fail(a, b, channel, "the test failed the channel");
        state.wake_all();
    }

    /// Delays new operations from `from` to `to` by a number of polls of `to`.
    pub fn delay(&self, from: NodeId, to: NodeId, polls: u64) {
        self.lock().link(from, to).delay_polls[Pair::of(from, to).side(from)] = polls;
    }

    /// Sets how writes become visible at `at`.
    pub fn set_landing(&self, at: NodeId, landing: Landing) {
        self.lock().landing.insert(at, landing);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.lock()
    }
}

impl State {
    fn link(&mut self, a: NodeId, b: NodeId) -> &mut Link {
        self.links.entry(Pair::of(a, b)).or_default()
    }

    pub(crate) fn landing(&self, at: NodeId) -> Landing {
        self.landing.get(&at).copied().unwrap_or_default()
    }

    fn wake_all(&self) {
        for endpoint in self.endpoints.values() {
            endpoint.parker.wake();
        }
    }

    fn wake(&self, node: NodeId) {
        if let Some(endpoint) = self.endpoints.get(&node) {
            endpoint.parker.wake();
        }
    }

    /// Removes an endpoint.
    pub(crate) fn remove(&mut self, node: NodeId) {
        let Some(endpoint) = self.endpoints.remove(&node) else { return };
        for peer in endpoint.peers {
            self.disconnect(node, peer, "the peer was stopped");
        }
    }

    /// Adds `peer` to the peers of `local`.
    pub(crate) fn add_peer(&mut self, local: NodeId, peer: NodeId) {
        if let Some(endpoint) = self.endpoints.get_mut(&local)
            && !endpoint.peers.contains(&peer)
        {
            endpoint.peers.push(peer);
        }
        self.links.entry(Pair::of(local, peer)).or_default();
        self.wake(peer);
    }

    /// Removes `peer` from the peers of `local`.
    pub(crate) fn remove_peer(&mut self, local: NodeId, peer: NodeId) {
        if let Some(endpoint) = self.endpoints.get_mut(&local) {
            endpoint.peers.retain(|other| *other != peer);
        }
        self.disconnect(local, peer, "the peer removed this replica");
    }

    fn disconnect(&mut self, node: NodeId, peer: NodeId, reason: &str) {
        for channel in [Channel::Control, Channel::Data] {
            self.fail(node, peer, channel, reason);
            let side = Pair::of(node, peer).side(node);
            let state = &mut self.link(node, peer).channels[index(channel)];
            state.believed[side] = None;
            state.directions[1 - side] = Direction::default();
            state.finish_failure();
        }
        self.wake(peer);
    }

    pub(crate) fn fail(&mut self, a: NodeId, b: NodeId, channel: Channel, reason: &str) {
        // A random number of the operations in flight takes effect.
        let luck = [self.random.word(), self.random.word()];
        let link = self.link(a, b);
        let state = &mut link.channels[index(channel)];
        if !matches!(state.phase, Phase::Up(_)) {
            return;
        }

        for (direction, luck) in state.directions.iter_mut().zip(luck) {
            let survivors = luck as usize % (direction.flushed + 1);
            direction.queue.truncate(survivors);
            direction.flushed = survivors;
        }

        state.phase = Phase::Failing(reason.to_owned());
        link.reconnects += 1;
        reason.clone_into(&mut link.last_error);
        self.wake(a);
        self.wake(b);
    }

    /// Counts a poll of `node`.
    pub(crate) fn tick(&mut self, node: NodeId) {
        if let Some(endpoint) = self.endpoints.get_mut(&node) {
            endpoint.polls += 1;
        }
    }

    /// Everything that arrives at `node` from `peer` with this poll. Operations wait from the first
    /// one for which `waits` returns true.
    pub(crate) fn receive(
        &mut self,
        node: NodeId,
        peer: NodeId,
        channel: Channel,
        waits: &dyn Fn(&Operation) -> bool,
    ) -> Inbound {
        let both = self.linked(node, peer);
        let polls = self.endpoints.get(&node).map_or(0, |endpoint| endpoint.polls);
        let fresh = Incarnation(self.random.word());
        let side = Pair::of(node, peer).side(node);
        let link = self.link(node, peer);
        let stalled = link.stalled;
        let cut = link.cut;
        let state = &mut link.channels[index(channel)];
        let mut inbound = Inbound::default();
        let comes_back = match &mut state.phase {
            Phase::New => true,
            Phase::Down(polls_left) => {
                *polls_left = polls_left.saturating_sub(1);
                *polls_left == 0
            }
            Phase::Up(_) | Phase::Failing(_) => false,
        };

        if comes_back && both && !cut {
            state.phase = Phase::Up(fresh);
            state.directions = Default::default();
        }

        match &state.phase {
            Phase::Up(incarnation) if state.believed[side].is_none() => {
                inbound.up = Some(*incarnation);
                state.believed[side] = Some(*incarnation);
            }
            Phase::Up(_) => state.deliver(side, stalled, Some(polls), waits, &mut inbound),
            Phase::Failing(reason) if state.believed[side].is_some() => {
                inbound.down = Some(reason.clone());
                state.deliver(side, stalled, None, waits, &mut inbound);
                state.believed[side] = None;
                state.finish_failure();
            }
            _ => {}
        }

        inbound
    }

    fn linked(&self, a: NodeId, b: NodeId) -> bool {
        let names = |x: NodeId, y: NodeId| {
            self.endpoints.get(&x).is_some_and(|endpoint| endpoint.peers.contains(&y))
        };
        names(a, b) && names(b, a)
    }

    /// Queues an operation.
    pub(crate) fn post(
        &mut self,
        from: NodeId,
        to: NodeId,
        channel: Channel,
        mut operation: Operation,
    ) -> Result<OpNumber, PostError> {
        let polls = self.endpoints.get(&to).map_or(0, |endpoint| endpoint.polls);
        let length = operation.length();
        if length > QUEUE_BYTES_MAX {
            return Err(PostError::TooLarge { length, limit: QUEUE_BYTES_MAX });
        }

        let side = Pair::of(from, to).side(from);
        let link = self.link(from, to);
        let due = polls + link.delay_polls[side];
        let state = &mut link.channels[index(channel)];
        let Some(believed) = state.believed[side] else { return Err(PostError::Down(to)) };
        let direction = &mut state.directions[side];
        if direction.queue.len() == QUEUE_OPERATIONS_MAX
            || direction.queued_bytes + length > QUEUE_BYTES_MAX
        {
            return Err(PostError::Full(to));
        }

        direction.operations += 1;
        let number = direction.operations;

        // After a failure that the sender is not informed of, operations are lost.
        if matches!(state.phase, Phase::Up(current) if current == believed) {
            if let Operation::Write(write) = &mut operation {
                write.number = number;
            }
            direction.queued_bytes += length;
            direction.queue.push_back(Posted { due, operation });
        }

        Ok(OpNumber(number))
    }

    /// Makes the operations from `from` available to `to`.
    pub(crate) fn flush(&mut self, from: NodeId, to: NodeId) {
        let side = Pair::of(from, to).side(from);
        let mut has_new = false;
        for channel in &mut self.link(from, to).channels {
            let direction = &mut channel.directions[side];
            has_new |= direction.flushed < direction.queue.len();
            direction.flushed = direction.queue.len();
        }
        if has_new {
            self.wake(to);
        }
    }

    /// Reports the progress of `node` with the writes of `peer`.
    pub(crate) fn complete(&mut self, node: NodeId, peer: NodeId, through: Completed) {
        let side = Pair::of(node, peer).side(peer);
        let state = &mut self.link(node, peer).channels[index(Channel::Data)];
        if matches!(state.phase, Phase::Up(_)) && state.directions[side].completed != through {
            state.directions[side].completed = through;
            self.wake(peer);
        }
    }

    pub(crate) fn status(&self, node: NodeId, peer: NodeId) -> quorate_transport::LinkStatus {
        let pair = Pair::of(node, peer);
        let Some(link) = self.links.get(&pair) else {
            return quorate_transport::LinkStatus::default();
        };
        let side = pair.side(node);
        let up = |channel| link.channels[index(channel)].believed[side].is_some();

        quorate_transport::LinkStatus {
            control_up: up(Channel::Control),
            data_up: up(Channel::Data),
            transport: "memory",
            control_transport: "memory",
            configured_transport: "memory",
            control_may_differ: false,
            device: String::new(),
            provider: String::new(),
            corruption: String::new(),
            wire_version: None,
            encrypted: false,
            queued_bytes: link
                .channels
                .iter()
                .map(|channel| channel.directions[side].queued_bytes)
                .sum(),
            staged_bytes: 0,
            fallbacks: 0,
            reconnects: link.reconnects,
            last_error: link.last_error.clone(),
        }
    }

    /// Whether `node` must poll without being woken, for a delay or a pending rebuild.
    pub(crate) fn needs_polls(&self, node: NodeId) -> bool {
        self.links.iter().any(|(pair, link)| {
            let side = pair.side(node);
            (pair.0 == node || pair.1 == node)
                && self.linked(pair.0, pair.1)
                && link.channels.iter().any(|channel| match channel.phase {
                    Phase::New | Phase::Down(_) => !link.cut,
                    Phase::Up(_) => {
                        channel.believed[side].is_none()
                            || !link.stalled[1 - side] && channel.directions[1 - side].flushed > 0
                    }
                    Phase::Failing(_) => channel.believed[side].is_some(),
                })
        })
    }
}

impl ChannelState {
    /// Moves arrived operations to side `to`. If the channel is failing, `polls` is `None`, and all
    /// of them arrive.
    fn deliver(
        &mut self,
        to: usize,
        stalled: [bool; 2],
        polls: Option<u64>,
        waits: &dyn Fn(&Operation) -> bool,
        inbound: &mut Inbound,
    ) {
        let from = 1 - to;
        if stalled[from] {
            return;
        }

        let direction = &mut self.directions[from];
        while direction.flushed > 0 {
            let held = |posted: &Posted| {
                polls.is_some_and(|polls| posted.due > polls) || waits(&posted.operation)
            };
            if direction.queue.front().is_some_and(held) {
                break;
            }
            let Some(posted) = direction.queue.pop_front() else { break };
            direction.flushed -= 1;
            direction.queued_bytes -= posted.operation.length();
            inbound.operations.push(posted.operation);
        }

        let own = &mut self.directions[to];
        if own.completed != own.reported {
            own.reported = own.completed;
            inbound.completed = Some(own.completed);
        }
    }

    /// Starts the back-off when both sides are informed of a failure.
    fn finish_failure(&mut self) {
        if matches!(self.phase, Phase::Failing(_)) && self.believed == [None; 2] {
            self.phase = Phase::Down(BACK_OFF_POLLS);
        }
    }
}
