//! Simulates remote clients, with the library's real [`ClientState`] at one end of a simulated
//! connection and its [`Calls`] at the other.
//!
//! Connections delay bytes, split them at arbitrary points, stall and break. Data that a client
//! wrote to an abandoned connection may still arrive much later. A client may sleep until its
//! session expires, or have its session closed while in use. The first commands of a session may be
//! delivered again after the session has ended.

use crate::coverage::Scenario;
use crate::machine::{Action, Command};
use crate::random::Random;
use crate::run::await_condition;
use crate::shape::{MS, SessionsShape};
use crate::world::{World, WorldEvent};
use bytes::{Bytes, BytesMut};
use quorate::client_protocol::{
    Calls, ClientMessage, ClientState, Disconnect, ReplicaMessage, take_client_message,
};
use quorate::{Client, ClientOptions};
use quorate_consensus::batch::{CONTROL_SESSION, SessionCommand, take_group};
use quorate_consensus::{Nanos, Slot};
use quorate_replica::PortRequests;
use quorate_replica::{Consistency, Failure, GroupOutcome, Handle, Pending, Reason};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The interval of [`ClientState::on_time`], as in the thread of a client.
const TICK: u64 = 10 * MS;
/// Maximum number of requests that a client has in flight.
const IN_FLIGHT_MAX: usize = 4;

/// One direction of a connection: pieces, each with the time of its arrival.
#[derive(Default)]
struct Pipe {
    pieces: VecDeque<(u64, Bytes)>,
    arrived: BytesMut,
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

struct Connection {
    node: usize,
    /// The process that has accepted it.
    epoch: u64,
    requests: Pipe,
    replies: Pipe,
    calls: Calls,
    copies: Vec<Pending<(Slot, GroupOutcome)>>,
}

enum Asked {
    Write(Command),
    Read(u8),
}

struct InFlight {
    asked: Asked,
    pending: Pending,
    call: u64,
    /// By the clock of the client.
    deadline: Nanos,
    /// Whether a connection has closed since it was submitted.
    is_retried: bool,
}

/// A process with a client.
pub(crate) struct Remote {
    state: ClientState,
    client: Client,
    random: Random,
    connection: Option<Connection>,
    /// Connections that it has left. The replica may still read from them.
    abandoned: Vec<Connection>,
    /// It does nothing before this time: it waits for a connection, or sleeps.
    idle_until: u64,
    next_request_at: u64,
    in_flight: Vec<InFlight>,
    /// The numbers of its commands, in the order in which it has proposed them.
    proposed: Vec<u32>,
    /// The command that opened its session, and the first group after it.
    beginning: Vec<Bytes>,
    /// The furthest that a replica's time was ahead of this client's clock, in milliseconds.
    lead_ms: i64,
    /// Whether its session was closed with a request in flight.
    is_cut: bool,
}

impl Remote {
    pub(crate) fn new(nodes: usize, shape: &SessionsShape, mut random: Random) -> Self {
        let mut options = ClientOptions::new((0..nodes).map(|node| node.to_string()));
        options.session_idle = Duration::from_millis(shape.idle_ms);
        options.response_timeout = Duration::from_nanos(shape.response_timeout);
        let (state, client) = ClientState::with_client(&options, random.word());
        Self {
            state,
            client,
            random,
            connection: None,
            abandoned: Vec::new(),
            idle_until: 0,
            next_request_at: 0,
            in_flight: Vec::new(),
            proposed: Vec::new(),
            beginning: Vec::new(),
            lead_ms: i64::MIN,
            is_cut: false,
        }
    }
}

impl World {
    /// The clients' clock. It runs no faster than any replica's clock, as rule S15 assumes.
    fn client_clock(&self) -> Nanos {
        let rate = self.shape.rates.iter().copied().min().unwrap_or(1_000_000);
        Nanos((u128::from(self.now) * u128::from(rate) / 1_000_000) as u64)
    }

    /// Lets a client and its connections do all that is due.
    pub(crate) fn step_remote(&mut self, index: usize, is_tick: bool) {
        let (Some(shape), Some(mut remote)) =
            (self.shape.sessions.clone(), self.remotes.get_mut(index).and_then(Option::take))
        else {
            return;
        };
        // The faults of its connections end with the safety phase.
        let shape = if self.clients.is_stopped { shape.without_faults() } else { shape };

        self.serve_connections(index, &mut remote, &shape);
        if self.now >= remote.idle_until {
            if is_tick {
                remote.state.on_time(self.client_clock());
                self.send_requests(&mut remote, &shape);
            }
            self.exchange_bytes(index, &mut remote, &shape);
            self.take_outcomes(&mut remote);
        }

        if is_tick {
            self.queue.schedule(self.now + TICK, WorldEvent::Remote { index, is_tick });
        }
        self.remotes[index] = Some(remote);
        self.after_clients(Vec::new());
    }

    /// Runs after a turn of `node`, which may have answered calls.
    pub(crate) fn poll_remotes(&mut self, node: usize) {
        for index in 0..self.remotes.len() {
            let connection = self.remotes[index].as_ref().and_then(|it| it.connection.as_ref());
            if connection.is_some_and(|it| it.node == node && !it.calls.is_empty()) {
                self.step_remote(index, false);
            }
        }
    }

    fn send_requests(&mut self, remote: &mut Remote, shape: &SessionsShape) {
        if self.clients.is_stopped
            || self.clients.requests >= self.shape.requests_max
            || self.now < remote.next_request_at
        {
            return;
        }
        let random = &mut remote.random;
        remote.next_request_at = self.now + random.exponential(self.shape.think_mean.max(TICK));
        if !remote.in_flight.is_empty() && random.chance(shape.sleep_chance) {
            // It continues when its session may have expired.
            remote.idle_until =
                self.now + random.between(shape.idle_ms, 2 * shape.idle_ms).min(4_000) * MS;
        }

        let count = random.pick(&[1, 1, 2, 3]).min(IN_FLIGHT_MAX - remote.in_flight.len());
        for _ in 0..count {
            let random = &mut remote.random;
            let timeout = random.pick(&[30 * MS, self.shape.request_timeout, 10_000 * MS]);
            let asked = if random.chance(self.shape.read_chance.halved()) {
                Asked::Read(self.clients.draw_key(&self.shape, random))
            } else {
                Asked::Write(self.clients.draw(&self.shape, random, 1))
            };
            self.submit(remote, asked, timeout);
        }
    }

    fn submit(&mut self, remote: &mut Remote, asked: Asked, timeout: u64) {
        let deadline = self.client_clock() + Nanos(timeout.next_multiple_of(MS));
        let client = remote.client.with_timeout(Duration::from_nanos(timeout));
        let pending = match &asked {
            Asked::Write(command) => {
                remote.proposed.push(command.number);
                self.log(|| {
                    format!("a remote client sends #{} until {deadline:?}", command.number)
                });
                client.propose(&command.encode())
            }
            Asked::Read(key) => client.query(&[*key], Consistency::Linearizable),
        };
        remote.state.take_requests(self.client_clock());
        self.clients.requests += 1;
        let call = self.clients.tick();
        remote.in_flight.push(InFlight { asked, pending, call, deadline, is_retried: false });
    }

    /// The process at `node` and its handle, unless it is down or paused.
    fn listener(&self, node: usize) -> Option<(u64, Handle)> {
        let replica = &self.replicas[node];
        let process = replica.process.as_ref().filter(|_| !replica.paused)?;
        Some((process.epoch, process.handle.clone()))
    }

    fn has_ended(&self, connection: &Connection) -> bool {
        let process = self.replicas[connection.node].process.as_ref();
        process.is_none_or(|process| process.epoch != connection.epoch)
    }

    /// Does the work of a client's thread.
    fn exchange_bytes(&mut self, index: usize, remote: &mut Remote, shape: &SessionsShape) {
        let now = self.client_clock();
        let Some(connection) = &mut remote.connection else { return self.connect(remote) };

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
        remote.abandoned.extend(remote.connection.take());
        for request in &mut remote.in_flight {
            request.is_retried = true;
            self.coverage.inject(Scenario::RetriedCommand);
        }
    }

    fn connect(&mut self, remote: &mut Remote) {
        let node = remote.state.address().parse().expect("an address is an index");
        let listener = self.listener(node);
        let mut welcome =
            listener.as_ref().map(|(_, handle)| ReplicaMessage::welcome(handle, None));
        if let Some(ReplicaMessage::Welcome { cluster, .. }) = &mut welcome {
            // Simulated clients outlive a recovery, so all clusters look alike to them.
            cluster.id = cluster.id.min(1);
        }
        match remote.state.on_greeting(welcome.as_ref().ok_or("no greeting"), self.client_clock()) {
            Ok(()) => {
                let (epoch, handle) = listener.expect("it has sent a welcome");
                let [requests, replies] = Default::default();
                remote.connection = Some(Connection {
                    node,
                    epoch,
                    requests,
                    replies,
                    calls: Calls::new(&handle, None),
                    copies: vec![],
                });
            }
            Err(pause) => {
                let waited =
                    if self.replicas[node].paused { remote.state.connect_timeout().0 } else { 0 };
                remote.idle_until = remote.idle_until.max(self.now + waited + pause.0);
            }
        }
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
        let first =
            bytes.split_to(random.below(4 * bytes.len() as u64).min(bytes.len() as u64) as usize);
        for piece in [first, bytes].into_iter().filter(|piece| !piece.is_empty()) {
            let is_stalled = random.chance(shape.stall_chance);
            let mean = if is_stalled { 2 * shape.response_timeout } else { shape.latency_mean };
            let earliest = pipe.pieces.back().map_or(0, |(at, _)| *at);
            let at = earliest.max(self.now + 1 + random.exponential(mean));
            pipe.pieces.push_back((at, piece));
            self.queue.schedule(at, WorldEvent::Remote { index, is_tick: false });
        }
    }

    /// Does the work of a replica's client port, for all of a client's connections.
    fn serve_connections(&mut self, index: usize, remote: &mut Remote, shape: &SessionsShape) {
        for mut connection in std::mem::take(&mut remote.abandoned) {
            self.read_requests(&mut connection, remote, shape);
            connection.calls.cancel_reads();
            take_output(&mut connection.calls);
            let is_empty = connection.requests.pieces.is_empty() && connection.calls.is_empty();
            if !is_empty && !self.has_ended(&connection) {
                remote.abandoned.push(connection);
            }
        }

        let Some(mut connection) = remote.connection.take() else { return };
        if let Some(handle) = self.read_requests(&mut connection, remote, shape) {
            let out = take_output(&mut connection.calls);
            if !out.is_empty() {
                let clock_ms = self.client_clock().0 / MS;
                remote.lead_ms = remote.lead_ms.max(handle.stamp_ms() as i64 - clock_ms as i64);
                self.write(index, &mut connection.replies, out, shape, &mut remote.random);
            }
        }
        remote.connection = Some(connection);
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
        while let Ok(Some(message)) = take_client_message(&mut connection.requests.arrived, 1 << 20)
        {
            let group = match &message {
                ClientMessage::Group { group, .. } => Some(group.clone()),
                _ => None,
            };
            connection.calls.submit(message).expect("the client is correct");
            if let Some(group) = group {
                connection.copies.extend(self.disturb_session(remote, &handle, &group, shape));
            }
            self.wake(connection.node);
        }
        Some(handle)
    }

    /// Injects what slow replicas and other clients can do to the session of `group`, which was
    /// just submitted. If this duplicates the group, it returns the copy's request, which the
    /// caller must keep.
    ///
    /// A replica only duplicates groups that it has admitted, so the copy is submitted after the
    /// original and under the same conditions. If the copy could overtake an original that is being
    /// held back, a command would take effect even though the replica had correctly reported that
    /// it was never sent.
    fn disturb_session(
        &mut self,
        remote: &mut Remote,
        handle: &Handle,
        group: &Bytes,
        shape: &SessionsShape,
    ) -> Option<Pending<(Slot, GroupOutcome)>> {
        let session = take_group(&mut &group[..])?.header.session;
        if session == CONTROL_SESSION {
            if remote.beginning.first() != Some(group) {
                // Rule S10: these late copies must neither open the session nor be applied again.
                for copy in std::mem::replace(&mut remote.beginning, vec![group.clone()]) {
                    drop(handle.propose_group(copy));
                }
            }
            return None;
        }

        if remote.beginning.len() == 1 {
            remote.beginning.push(group.clone());
        }
        // A replica sends a group again after a change of the leader, perhaps in the same batch.
        let is_copied = remote.random.chance(shape.copy_chance);
        let copy = is_copied.then(|| handle.for_relay().propose_group(group.clone()));
        if remote.random.chance(shape.close_chance) {
            // As when the table is full.
            drop(handle.propose_group(SessionCommand::Close { session }.to_group()));
            remote.is_cut = true;
            self.coverage.inject(Scenario::SessionClosedInFlight);
        }
        copy
    }

    fn take_outcomes(&mut self, remote: &mut Remote) {
        for mut request in std::mem::take(&mut remote.in_flight) {
            let Poll::Ready(outcome) = poll(&mut request.pending) else {
                remote.in_flight.push(request);
                continue;
            };
            if std::mem::take(&mut remote.is_cut) {
                self.coverage.observe(Scenario::SessionClosedInFlight);
            }
            if request.is_retried && outcome.is_ok() {
                self.coverage.observe(Scenario::RetriedCommand);
            }

            let InFlight { asked, call, deadline, .. } = request;
            // Unlike other unknown outcomes, this one claims that the command was executed. Most
            // commands are executed eventually, so we can only catch a false claim by checking
            // right now.
            if let Asked::Write(Command { number, .. }) = asked
                && outcome == Err(Failure::Unknown(Reason::ReplyDropped))
                && !self.ledger.lock().applied.contains_key(&number)
            {
                self.fail(format!(
                    "S9: command {number} was reported as executed, but was not executed"
                ));
            }

            let clients = &mut self.clients;
            let name = clients.next_name();
            clients.log(|| format!("remote client {name} receives {outcome:?}"));
            match (asked, outcome) {
                (Asked::Read(key), Ok(answer)) => {
                    clients.on_read(name, call, key, false, &answer, &self.ledger.lock());
                }
                (Asked::Read(_), Err(_)) => {}
                (Asked::Write(command), Ok(reply)) => {
                    let replies = crate::front_end::item(&reply);
                    clients.on_written(name, call, vec![command], &replies, &self.ledger.lock());
                }
                (Asked::Write(command), Err(Failure::Rejected(_))) => {
                    clients.rejected.push(command.number);
                }
                (Asked::Write(command), Err(Failure::Unknown(_))) => {
                    let end_ms = remote.lead_ms.saturating_add((deadline.0 / MS) as i64);
                    clients.expired.push((command.number, end_ms.max(0) as u64));
                    clients.note_unknown(name, call, vec![command]);
                }
            }
        }
    }

    /// Checks that each client finds the replicas that serve, while the others remain broken.
    pub(crate) fn await_remote_clients(&mut self) {
        let mut written = vec![None; self.remotes.len()];
        await_condition(self, |world| {
            let mut lacking = None;
            for (index, number) in written.iter_mut().enumerate() {
                if number.is_some_and(|number| world.clients.acknowledged.contains(&number)) {
                    continue;
                }
                lacking = Some(format!("remote client {index} has no write acknowledged"));
                let Some(mut remote) = world.remotes[index].take() else { continue };
                if remote.in_flight.is_empty() {
                    let number = *number.insert(world.clients.next_number());
                    let action = Action::Set(number.to_le_bytes().into());
                    let command = Command { number, key: world.clients.fresh_key(), action };
                    world.submit(&mut remote, Asked::Write(command), 10_000 * MS);
                }
                world.remotes[index] = Some(remote);
            }
            lacking
        });
    }

    /// Stops the clients, and checks that each client's commands took effect in order (rule S1).
    pub(crate) fn end_remote_clients(&mut self) {
        for mut remote in std::mem::take(&mut self.remotes).into_iter().flatten() {
            self.take_outcomes(&mut remote);
            for InFlight { asked, call, .. } in remote.in_flight {
                if let Asked::Write(command) = asked {
                    let name = self.clients.next_name();
                    self.clients.note_unknown(name, call, vec![command]);
                }
            }

            let mut own: Vec<_> = self.ledger.lock().commands_in(0..u64::MAX).collect();
            own.retain(|it| remote.proposed.binary_search(&it.1).is_ok());
            if let Some([later, earlier]) = own.array_windows().find(|[a, b]| a.1 > b.1) {
                self.fail(format!(
                    "S1: #{} of a remote client, in slot {}, has overtaken #{} in slot {}",
                    later.1, later.0, earlier.1, earlier.0
                ));
            }
        }
    }
}

fn take_output(calls: &mut Calls) -> Bytes {
    calls.poll(&Context::from_waker(Waker::noop()));
    let output = Bytes::copy_from_slice(calls.output());
    calls.consume(output.len());
    output
}

fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}
