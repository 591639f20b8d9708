//! Simulates remote clients, with the library's real [`ClientState`] at one end of a simulated
//! connection and its [`Calls`] at the other.
//!
//! A client may sleep until its sessions expire. In some runs it also has named sessions and
//! subscribers, and its process dies and restarts.

mod connection;
mod holder;
mod witness;

use crate::coverage::Scenario;
use crate::journal::Expected;
use crate::machine::{Action, Command, decode_answer};
use crate::random::{Random, Stream};
use crate::run::await_condition;
use crate::shape::{MS, SessionsShape, Shape};
use crate::subscriber::{Facts, LocalSubscriber, Subscriber};
use crate::world::{World, WorldEvent};
use bytes::Bytes;
use connection::{Connection, Dial};
use holder::Holder;
use quorate::client::Prefer;
use quorate::client_protocol::ClientState;
use quorate::{Client, ClientOptions, Session};
use quorate_consensus::{Nanos, Slot};
use quorate_replica::{Consistency, Failure, PendingWithSlot, Reason};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The interval of [`ClientState::on_time`], as in the thread of a client.
const TICK: u64 = 10 * MS;
/// Maximum number of requests that a client has in flight.
const IN_FLIGHT_MAX: usize = 4;

enum Asked {
    Write(Command),
    /// A linearizable read, or one that must reflect a slot.
    Read(u8, Option<Slot>),
}

struct InFlight {
    asked: Asked,
    /// The ID of its named session.
    session: Option<u64>,
    pending: PendingWithSlot,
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
    options: ClientOptions,
    principal: Option<String>,
    /// Whether it knows the addresses of all replicas.
    knows_all: bool,
    /// Whether it does nothing but hold a named session, over connections without faults. It may
    /// lose the session only if no replica serves. Its link may be slow, and it sends bursts.
    is_steady: bool,
    holder: Holder,
    subscribers: Vec<Subscriber>,
    /// By the ID of a named session: its first command that has failed.
    failed: BTreeMap<u64, u32>,
    random: Random,
    connection: Option<Connection>,
    sides: Vec<Connection>,
    dials: Vec<Dial>,
    /// Connections that it has left. The replica may still read from them.
    abandoned: Vec<Connection>,
    /// It sleeps until this time.
    idle_until: u64,
    next_request_at: u64,
    in_flight: Vec<InFlight>,
    /// For each of its processes: the numbers of the commands outside named sessions, in order.
    proposed: Vec<Vec<u32>>,
    /// Its unnamed session, with the command that opened it and the first group after that.
    beginning: (u64, Vec<Bytes>),
    /// The furthest that a replica's time was ahead of this client's clock, in milliseconds.
    lead_ms: i64,
    /// Whether its session was closed with a request in flight.
    is_cut: bool,
}

impl Remote {
    /// The client with this `index`. One beyond [`SessionsShape::clients`] is the steady one.
    fn new(index: usize, run: &Shape, shape: &SessionsShape, mut random: Random) -> Self {
        let is_steady = index == shape.clients;
        let mut options = ClientOptions::new(all_addresses(run.nodes));
        let knows_all = is_steady || random.percent(70);
        if !knows_all {
            options.addresses = vec![random.below(run.initial_members as u64).to_string()];
            options.prefer = Prefer::Given;
        }
        let named = run.named.iter().filter(|_| !is_steady).flat_map(|named| [named; 2]);
        let subscribers = named.filter_map(|it| Subscriber::draw(it, true, &mut random)).collect();
        options.session_idle = Duration::from_millis(shape.idle_ms);
        options.response_timeout = Duration::from_nanos(shape.response_timeout);
        let (state, client) = ClientState::with_client(&options, random.word());
        Self {
            state,
            client,
            options,
            principal: (index != 1).then(|| format!("client {index}")),
            knows_all,
            is_steady,
            holder: Holder::default(),
            subscribers,
            failed: BTreeMap::new(),
            random,
            connection: None,
            sides: Vec::new(),
            dials: Vec::new(),
            abandoned: Vec::new(),
            idle_until: 0,
            next_request_at: 0,
            in_flight: Vec::new(),
            proposed: vec![Vec::new()],
            beginning: (0, Vec::new()),
            lead_ms: i64::MIN,
            is_cut: false,
        }
    }
}

fn all_addresses(nodes: usize) -> Vec<String> {
    (0..nodes).map(|node| node.to_string()).collect()
}

impl World {
    /// Creates the remote clients and the subscribers that the shape calls for.
    pub(crate) fn start_remote_clients(&mut self) {
        let Some(sessions) = &self.shape.sessions else { return };
        let random = &mut Random::split(self.seed, Stream::RemoteClients);
        let has_steady_client = self.shape.named.as_ref().is_some_and(|it| it.has_steady_client);
        for index in 0..sessions.clients + usize::from(has_steady_client) {
            let remote = Remote::new(index, &self.shape, sessions, Random::new(random.word()));
            self.remotes.push(Some(remote));
            self.queue
                .schedule(random.below(300 * MS), WorldEvent::Remote { index, is_tick: true });
        }

        let Some(named) = &self.shape.named else { return };
        let (ttl_ms, begins_old) = (named.ttl_ms, named.old_protocol.is_some());
        self.ledger.lock().journal.expected =
            Expected { ttl_ms, begins_old, ..Expected::default() };
        let random = &mut Random::split(self.seed, Stream::Subscribers);
        self.subscribers = (0..4).filter_map(|_| LocalSubscriber::draw(named, random)).collect();
        self.queue.schedule(0, WorldEvent::Subscribers);
    }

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
        let is_calm = self.clients.is_stopped || remote.is_steady;
        let shape = if is_calm { shape.without_faults() } else { shape };
        if self.clients.is_stopped && !remote.knows_all {
            // Its only address may never answer, so its operator adds the others.
            remote.options.addresses = all_addresses(self.shape.nodes);
            self.restart_remote(&mut remote);
        }

        self.serve_connections(index, &mut remote, &shape);
        if self.now >= remote.idle_until {
            if is_tick {
                remote.state.on_time(self.client_clock());
                self.send_requests(&mut remote, &shape);
                self.use_sessions_and_feeds(index, &mut remote);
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
            let remote = self.remotes[index].iter();
            if remote
                .flat_map(|it| it.connection.iter().chain(&it.sides))
                .any(|it| it.waits_for(node))
            {
                self.step_remote(index, false);
            }
        }
    }

    fn use_sessions_and_feeds(&mut self, index: usize, remote: &mut Remote) {
        let Some(shape) = self.shape.named.clone() else { return };
        if self.step_holder(remote, &shape) {
            self.log(|| format!("the process of remote client {index} dies"));
            self.restart_remote(remote);
            remote.holder.pause(self.now + remote.random.below(2 * shape.ttl_ms * MS));
        }

        let ledger = self.ledger.lock();
        let facts = Facts { ledger: &ledger, shape: &shape, former: None };
        let checked = remote.subscribers.iter_mut().try_for_each(|subscriber| {
            subscriber
                .resume(&mut self.coverage, |topic, at| remote.client.subscribe_to(topic, at));
            subscriber.read(self.now, !self.clients.is_stopped, &facts, &mut self.coverage)
        });
        drop(ledger);
        if let Err(what) = checked {
            self.fail(what);
        }
        remote.state.take_requests(self.client_clock());
    }

    /// Replaces the client's process. Only the positions of its subscribers survive.
    fn restart_remote(&mut self, remote: &mut Remote) {
        self.end_process(remote);
        remote.abandoned.extend(remote.connection.take().into_iter().chain(remote.sides.drain(..)));
        remote.dials.clear();
        remote.holder.forget();
        remote.subscribers.iter_mut().for_each(Subscriber::unsubscribe);
        remote.knows_all = remote.options.addresses.len() == self.shape.nodes;
        (remote.state, remote.client) =
            ClientState::with_client(&remote.options, remote.random.word());
    }

    fn send_requests(&mut self, remote: &mut Remote, shape: &SessionsShape) {
        if self.clients.is_stopped
            || remote.is_steady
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

        let room = IN_FLIGHT_MAX.saturating_sub(remote.in_flight.len());
        for _ in 0..random.pick(&[1, 1, 2, 3]).min(room) {
            let random = &mut remote.random;
            let mut timeout = random.pick(&[30 * MS, self.shape.request_timeout, 10_000 * MS]);
            let asked = if !random.chance(self.shape.read_chance.halved()) {
                Asked::Write(self.clients.draw(&self.shape, random, 1))
            } else if random.percent(60) {
                Asked::Read(self.clients.draw_key(&self.shape, random), None)
            } else {
                // The slot may never come.
                timeout = timeout.min(self.shape.request_timeout);
                let slot = Slot(self.checks.committed + random.pick(&[0, 0, 1, 5]));
                self.coverage.inject(Scenario::ReadAtLeast);
                Asked::Read(self.clients.draw_key(&self.shape, random), Some(slot))
            };
            self.clients.requests += 1;
            self.submit(remote, asked, None, timeout);
        }
    }

    fn submit(
        &mut self,
        remote: &mut Remote,
        asked: Asked,
        session: Option<&Session>,
        timeout: u64,
    ) {
        let deadline = self.client_clock() + Nanos(timeout.next_multiple_of(MS));
        let timeout = Duration::from_nanos(timeout);
        let client = remote.client.with_timeout(timeout);
        let id = session.map(Session::id);
        if let Asked::Write(Command { number, .. }) = asked {
            self.log(|| format!("a remote client sends #{number} in {id:?} until {deadline:?}"));
        }
        let pending = match (&asked, session) {
            (Asked::Write(command), Some(session)) => {
                session.with_timeout(timeout).propose(&command.encode())
            }
            (Asked::Write(command), None) => {
                remote.proposed.last_mut().expect("there is a process").push(command.number);
                client.propose(&command.encode())
            }
            (Asked::Read(key, slot), _) => {
                client.query(&[*key], slot.map_or(Consistency::Linearizable, Consistency::AtLeast))
            }
        };
        remote.state.take_requests(self.client_clock());
        let (pending, call) = (pending.with_slot(), self.clients.tick());
        let request = InFlight { asked, session: id, pending, call, deadline, is_retried: false };
        remote.in_flight.push(request);
    }

    /// Checks the slot that comes with a reply.
    fn check_slot(&mut self, remote: &Remote, asked: &Asked, (reply, slot): &(Bytes, Slot)) {
        let (wanted, reflected) = match asked {
            Asked::Write(it) => (None, self.ledger.lock().applied.get(&it.number).copied()),
            Asked::Read(_, wanted) => (*wanted, decode_answer(reply).map(|(slot, _)| slot)),
        };
        if let Some(wanted) = wanted {
            self.coverage.observe(Scenario::ReadAtLeast);
            if reflected < Some(wanted.0) {
                self.fail(format!("a read of at least slot {wanted} reflects {reflected:?}"));
            }
        }
        let applied = remote.client.applied_slot();
        if reflected > Some(slot.0) || *slot > applied || applied.0 > self.checks.committed {
            self.fail(format!(
                "a reply of slot {reflected:?} comes with slot {slot}, and its client has {applied}"
            ));
        }
    }

    /// Checks that no command of a named session succeeds after one that has failed (rule S20).
    fn check_unbroken(&mut self, remote: &mut Remote, session: u64, number: u32, has_failed: bool) {
        let failed = remote.failed.get(&session).copied();
        if has_failed {
            remote.failed.insert(session, failed.map_or(number, |first| first.min(number)));
        } else if let Some(failed) = failed.filter(|failed| *failed < number) {
            self.fail(format!("S20: command {number} succeeds after {failed} has failed"));
        }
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

            let InFlight { asked, session, call, deadline, .. } = request;
            if let Ok(reply) = &outcome {
                self.check_slot(remote, &asked, reply);
            }
            let outcome = outcome.map(|(reply, _)| reply);
            if let (Asked::Write(command), Some(session)) = (&asked, session) {
                let has_failed =
                    !matches!(outcome, Ok(_) | Err(Failure::Unknown(Reason::ReplyDropped)));
                self.check_unbroken(remote, session, command.number, has_failed);
            }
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
                (Asked::Read(key, slot), Ok(answer)) => {
                    clients.on_read(name, call, key, slot.is_some(), &answer, &self.ledger.lock());
                }
                (Asked::Read(..), Err(_)) => {}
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
                    world.submit(&mut remote, Asked::Write(command), None, 10_000 * MS);
                }
                world.remotes[index] = Some(remote);
            }
            lacking
        });
    }

    pub(crate) fn end_remote_clients(&mut self) {
        for mut remote in std::mem::take(&mut self.remotes).into_iter().flatten() {
            self.end_process(&mut remote);
            self.check_order(&remote);
        }
    }

    /// Gives up on the client's requests.
    fn end_process(&mut self, remote: &mut Remote) {
        self.take_outcomes(remote);
        for InFlight { asked, call, .. } in std::mem::take(&mut remote.in_flight) {
            if let Asked::Write(command) = asked {
                let name = self.clients.next_name();
                self.clients.note_unknown(name, call, vec![command]);
            }
        }
        remote.proposed.push(Vec::new());
    }

    /// Checks that the commands of each of the client's processes took effect in order (rule S1).
    fn check_order(&mut self, remote: &Remote) {
        for proposed in &remote.proposed {
            let mut own: Vec<_> = self.ledger.lock().commands_in(0..u64::MAX).collect();
            own.retain(|it| proposed.binary_search(&it.1).is_ok());
            if let Some([later, earlier]) = own.array_windows().find(|[a, b]| a.1 > b.1) {
                self.fail(format!(
                    "S1: #{} of a remote client, in slot {}, has overtaken #{} in slot {}",
                    later.1, later.0, earlier.1, earlier.0
                ));
            }
        }
    }
}

fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}
