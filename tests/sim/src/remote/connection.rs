//! Both ends of a remote client's connection, and its faults.
//!
//! Connections delay bytes, split them at arbitrary points, stall and break. Data that a client
//! wrote to an abandoned connection may still arrive much later. A session may be closed while in
//! use, and its first commands may be delivered again after it has ended.

use super::Remote;
use crate::budget::index_of;
use crate::coverage::Scenario;
use crate::random::Random;
use crate::shape::{MS, SessionsShape};
use crate::world::{World, WorldEvent};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate::client_protocol::{
    Calls, ClientMessage, Disconnect, ReplicaMessage, TICK, take_client_message,
};
use quorate_consensus::batch::{CONTROL_SESSION, SessionCommand, take_group, take_item};
use quorate_consensus::{Nanos, NodeId};
use quorate_replica::{Handle, PortClient, PortRequests, Reason, RemoteGroup};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::task::Waker;

const IS_INDEX: &str = "an address is an index";

/// One direction of a connection: pieces, each with the time of its arrival.
#[derive(Default)]
struct Pipe {
    pieces: VecDeque<(u64, Bytes)>,
    arrived: BytesMut,
    /// The time that a byte takes, on a slow link.
    byte_time: u64,
}

impl Pipe {
    /// Returns whether further bytes have arrived.
    fn advance(&mut self, now: u64) -> bool {
        let before = self.arrived.len();
        while let Some((_, piece)) = self.pieces.pop_front_if(|(at, _)| *at <= now) {
            self.arrived.extend_from_slice(&piece);
        }
        self.arrived.len() > before
    }
}

/// A handshake in progress.
pub(super) struct Dial {
    node: usize,
    is_side: bool,
    /// When it fails, if the replica is still paused.
    deadline: Nanos,
}

pub(super) struct Connection {
    node: usize,
    /// The process that has accepted it.
    epoch: u64,
    requests: Pipe,
    replies: Pipe,
    calls: Calls,
    /// What `calls` has received of a message that is not complete yet.
    partial: BytesMut,
    ticked_at: u64,
    /// Submits the groups that the faults add.
    intruder: PortClient,
}

impl Connection {
    /// Whether replica `node` is working on a request of this connection.
    pub(super) fn waits_for(&self, node: usize) -> bool {
        self.node == node && !self.calls.is_empty()
    }
}

impl World {
    /// The process at `node` and its handle, unless it is down, paused, or a copy that clients do
    /// not know of.
    pub(super) fn listener(&self, node: usize) -> Option<(u64, Handle)> {
        let replica = &self.replicas[node];
        let process = replica.process.as_ref().filter(|_| !replica.paused && !replica.is_copy)?;
        Some((process.epoch, process.handle.clone()))
    }

    fn has_ended(&self, connection: &Connection) -> bool {
        let process = self.replicas[connection.node].process.as_ref();
        process.is_none_or(|process| process.epoch != connection.epoch)
    }

    /// Does the work of a client's thread.
    pub(super) fn exchange_bytes(
        &mut self,
        index: usize,
        remote: &mut Remote,
        shape: &SessionsShape,
    ) {
        let now = self.client_clock();
        self.serve_main_connection(index, remote, shape);
        for mut side in std::mem::take(&mut remote.sides) {
            let (address, mut out) = (side.node.to_string(), BytesMut::new());
            side.replies.advance(self.now);
            let stays = remote.state.on_side_input(&address, &mut side.replies.arrived, now)
                && remote.state.poll_side_transmit(&address, &mut out, now);
            let breaks = !out.is_empty() && remote.random.chance(shape.break_chance);
            self.write(index, &mut side.requests, out.freeze(), shape, &mut remote.random);
            if stays && !breaks && !self.has_ended(&side) {
                remote.sides.push(side);
            } else {
                remote.state.on_side_closed(&address, now);
                remote.abandoned.push(side);
            }
        }

        let deadline = now + remote.state.connect_timeout();
        let dial = |address: String, is_side| Dial {
            node: address.parse().expect(IS_INDEX),
            is_side,
            deadline,
        };
        remote
            .dials
            .extend(std::iter::from_fn(|| remote.state.poll_side()).map(|it| dial(it, true)));
        remote.dials.extend(remote.state.poll_dial(now).map(|address| dial(address, false)));
        let has_ended = |dial: &Dial| !self.replicas[dial.node].paused || now >= dial.deadline;
        if let Some(position) = remote.dials.iter().position(has_ended) {
            let dial = remote.dials.remove(position);
            self.end_handshake(remote, &dial);
            self.queue.schedule(self.now + 100_000, WorldEvent::Remote { index, is_tick: false });
        }
    }

    fn serve_main_connection(&mut self, index: usize, remote: &mut Remote, shape: &SessionsShape) {
        let now = self.client_clock();
        let Some(connection) = &mut remote.connection else { return };
        let mut disconnect = None;
        if connection.replies.advance(self.now) {
            disconnect = remote.state.on_input(&mut connection.replies.arrived, now);
        }
        let mut out = BytesMut::new();
        disconnect = disconnect.or_else(|| remote.state.poll_transmit(&mut out, now));
        if !out.is_empty() {
            self.write(index, &mut connection.requests, out.freeze(), shape, &mut remote.random);
            if remote.random.chance(shape.break_chance) {
                disconnect = Some(Disconnect::Next(Reason::Remote("reset".into())));
            }
        }
        if self.has_ended(connection) {
            disconnect = Some(Disconnect::Next(Reason::Remote("closed".into())));
        }

        let Some(disconnect) = disconnect else { return };
        self.log(|| format!("remote client {index} disconnects: {disconnect:?}"));
        remote.state.on_disconnect(disconnect, now);
        self.leave_connection(remote);
    }

    fn leave_connection(&mut self, remote: &mut Remote) {
        let Some(connection) = remote.connection.take() else { return };
        remote.abandoned.push(connection);
        for request in &mut remote.in_flight {
            request.is_retried = true;
            self.coverage.inject(Scenario::RetriedCommand);
        }
    }

    /// What the replica at `node` greets a client with, if anything.
    fn welcome(&self, node: usize) -> Option<ReplicaMessage> {
        let mut welcome = ReplicaMessage::welcome(&self.listener(node)?.1, None);
        if let ReplicaMessage::Welcome { cluster, .. } = &mut welcome {
            // Simulated clients outlive a recovery, so all clusters look alike to them.
            cluster.id = cluster.id.min(1);
            // A client learns every address, even of a spare replica that may be the only one left.
            for (member, address) in &mut cluster.members {
                *address = index_of(*member).to_string();
            }
            cluster.members.extend((0..self.shape.nodes).map(|it| (NodeId(0), it.to_string())));
        }
        Some(welcome)
    }

    fn end_handshake(&mut self, remote: &mut Remote, &Dial { node, is_side, .. }: &Dial) {
        let (address, welcome, now) = (node.to_string(), self.welcome(node), self.client_clock());
        let is_used = if is_side {
            welcome.is_some_and(|welcome| remote.state.on_side_greeting(&address, &welcome, now))
        } else {
            let silence = io::ErrorKind::TimedOut.into();
            remote.state.on_greeting(&address, welcome.as_ref().ok_or(&silence), now)
        };
        let Some((epoch, handle)) = self.listener(node).filter(|_| is_used) else {
            if is_side {
                remote.state.on_side_closed(&address, now);
            }
            return;
        };

        self.log(|| format!("a remote client connects to {node}, on the side: {is_side}"));
        let connection = Connection {
            node,
            epoch,
            requests: Pipe { byte_time: remote.holder.byte_time, ..Pipe::default() },
            replies: Pipe::default(),
            calls: Calls::new(&handle, remote.principal.clone()),
            partial: BytesMut::new(),
            ticked_at: self.now,
            intruder: PortClient::new(Waker::noop().clone(), None),
        };
        let is_left_waiting =
            remote.connection.as_ref().is_some_and(|it| self.replicas[it.node].paused);
        if is_side {
            if is_left_waiting {
                self.coverage.inject(Scenario::SilentLeader);
            }
            return remote.sides.push(connection);
        }
        if is_left_waiting {
            self.coverage.inject_and_observe(Scenario::SilentLeader);
        }
        self.leave_connection(remote);
        remote.dials.retain(|dial| dial.is_side);
        (remote.connection, remote.knows_all) = (Some(connection), true);
    }

    /// Writes `bytes` in two pieces, each with a delay of its own.
    fn write(
        &mut self,
        index: usize,
        pipe: &mut Pipe,
        mut bytes: Bytes,
        shape: &SessionsShape,
        random: &mut Random,
    ) {
        if bytes.is_empty() {
            return;
        }
        let first =
            bytes.split_to(random.below(4 * bytes.len() as u64).min(bytes.len() as u64) as usize);
        for piece in [first, bytes].into_iter().filter(|piece| !piece.is_empty()) {
            let is_stalled = random.chance(shape.stall_chance);
            let mean = if is_stalled { 2 * shape.response_timeout } else { shape.latency_mean };
            let earliest = pipe.pieces.back().map_or(0, |(at, _)| *at);
            let at = earliest.max(self.now + 1 + random.exponential(mean))
                + pipe.byte_time * piece.len() as u64;
            pipe.pieces.push_back((at, piece));
            self.queue.schedule(at, WorldEvent::Remote { index, is_tick: false });
        }
    }

    /// Does the work of a replica's client port, for all of a client's connections.
    pub(super) fn serve_connections(
        &mut self,
        index: usize,
        remote: &mut Remote,
        shape: &SessionsShape,
    ) {
        for mut connection in std::mem::take(&mut remote.abandoned) {
            self.read_requests(&mut connection, remote, shape);
            if connection.requests.pieces.is_empty() && connection.requests.arrived.is_empty() {
                connection.calls.cancel_reads();
            }
            take_output(&mut connection.calls);
            let is_empty = connection.requests.pieces.is_empty() && connection.calls.is_empty();
            if !is_empty && !self.has_ended(&connection) {
                remote.abandoned.push(connection);
            }
        }

        let (mut main, mut sides) = (remote.connection.take(), std::mem::take(&mut remote.sides));
        for connection in main.iter_mut().chain(&mut sides) {
            let Some(handle) = self.read_requests(connection, remote, shape) else { continue };
            let out = take_output(&mut connection.calls);
            if !out.is_empty() {
                let clock_ms = self.client_clock().0 / MS;
                remote.lead_ms = remote.lead_ms.max(handle.stamp_ms() as i64 - clock_ms as i64);
                self.write(index, &mut connection.replies, out, shape, &mut remote.random);
            }
        }
        (remote.connection, remote.sides) = (main, sides);
    }

    /// Submits the requests that have arrived. Returns the handle of the replica, if it is reading.
    fn read_requests(
        &mut self,
        connection: &mut Connection,
        remote: &mut Remote,
        shape: &SessionsShape,
    ) -> Option<Handle> {
        let (_, handle) = self.listener(connection.node).filter(|_| !self.has_ended(connection))?;
        connection.requests.advance(self.now);
        if self.now - connection.ticked_at >= TICK.as_nanos() as u64 {
            connection.ticked_at = self.now;
            connection.calls.on_tick(false).expect("requests are short, and replies never wait");
        }
        let Connection { calls, requests: Pipe { arrived, .. }, partial, intruder, .. } =
            connection;
        calls.poll();
        let mut has_submitted = calls.on_input().expect("the client is correct");
        while !arrived.is_empty()
            && let Some(mut space) = calls.space()
        {
            let piece = &arrived[..arrived.len().min(space.remaining_mut())];
            space.put_slice(piece);
            partial.extend_from_slice(piece);
            arrived.advance(piece.len());
            has_submitted |= calls.on_input().expect("the client is correct");
        }
        while let Ok(Some(message)) = take_client_message(partial, usize::MAX) {
            if let ClientMessage::Group { group, .. } = message {
                self.disturb_session(remote, (&handle, intruder), &group, shape);
            }
        }
        if has_submitted {
            self.wake(connection.node);
        }
        Some(handle)
    }

    /// Injects what slow replicas and other clients can do to the session of `group`, which was
    /// just submitted.
    ///
    /// A replica only duplicates groups that it has admitted, so the copy is submitted after the
    /// original and under the same conditions. If the copy could overtake an original that is being
    /// held back, a command would take effect even though the replica had correctly reported that
    /// it was never sent.
    fn disturb_session(
        &mut self,
        remote: &mut Remote,
        (handle, intruder): (&Handle, &mut PortClient),
        group: &Bytes,
        shape: &SessionsShape,
    ) {
        let mut propose = |handle: &Handle, group| {
            intruder.propose_group(handle, 0, RemoteGroup::parse(group).expect("it is whole"));
            intruder.submit(handle);
        };
        let Some(mut decoded) = take_group(&mut &group[..]) else { return };
        let session = decoded.header.session;
        if session == CONTROL_SESSION {
            let command = take_item(&mut decoded.commands).and_then(SessionCommand::decode);
            if let Some(SessionCommand::Open { session, .. }) = command
                && remote.beginning.0 != session
            {
                // Rule S10: these late copies must neither open the session nor be applied again.
                let old = std::mem::replace(&mut remote.beginning, (session, vec![group.clone()]));
                old.1.into_iter().for_each(|copy| propose(handle, copy));
            }
            return;
        }

        if remote.beginning.0 == session && remote.beginning.1.len() == 1 {
            remote.beginning.1.push(group.clone());
        }
        // A replica sends a group again after a change of the leader, perhaps in the same batch.
        if remote.random.chance(shape.copy_chance) {
            propose(&handle.for_relay(), group.clone());
        }
        if remote.random.chance(shape.close_chance) {
            // As when the table is full.
            propose(handle, SessionCommand::Close { session }.to_group());
            remote.is_cut = true;
            self.coverage.inject(Scenario::SessionClosedInFlight);
        }
    }
}

fn take_output(calls: &mut Calls) -> Bytes {
    let mut output = Vec::new();
    calls.poll();
    while calls.has_output() {
        calls.output(|pieces| output.write_vectored(pieces)).expect("a vector takes everything");
        calls.poll();
    }
    output.into()
}
