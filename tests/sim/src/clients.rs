//! Simulated clients, each with one request in flight. They record when each request starts and
//! finishes. A failed request has an unknown outcome unless its error guarantees that it had no
//! effect.

use crate::application::{Application, Requests};
use crate::coverage::Counts;
use crate::front_end::{Proposal, item};
use crate::machine::{
    APPLICATION_KEY, Action, Command, LOCK_KEY, Ledger, answer_from, decode_answer, key_name,
};
use crate::random::{Probability, Random, mix, per_mille, percent};
use crate::service::Epochs;
use crate::shape::Shape;
use bytes::{Buf, Bytes, BytesMut};
use quorate_consensus::batch::{put_item, take_item};
use quorate_consensus::prng;
use quorate_linearizability::values::realistic;
use quorate_linearizability::{Kv, KvInput, KvOutput, Operation, Return, is_linearization};
use quorate_replica::{Consistency, Failure, Handle, Pending, Reason};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Unknown outcomes per key after which clients switch to another key.
const UNKNOWN_MAX: u32 = 5;
/// Key used in the liveness phase.
pub(crate) const FRESH_KEY: u8 = 250;
/// The liveness key in a cluster that has replaced another. Its history starts without a value.
const SUCCESSOR_KEY: u8 = 254;

/// Share of the application's queries among the requests of its clients.
const APPLICATION_QUERIES_CHANCE: Probability = percent(25);
/// Share of the application's commands among the other commands.
const APPLICATION_COMMANDS_CHANCE: Probability = percent(80);
/// The same outside named sessions, if the application has any.
const OUTSIDE_SESSIONS_CHANCE: Probability = percent(5);

/// A client of one replica.
#[derive(Debug)]
pub(crate) struct Client {
    /// The replica that receives its requests.
    pub(crate) node: usize,
    /// Client ID in the history. Changes after each unknown outcome.
    name: u32,
    in_flight: Option<InFlight>,
    /// Whether a linearizable read has succeeded.
    pub(crate) has_read: bool,
}

#[derive(Debug)]
struct InFlight {
    pending: Awaited,
    call: u64,
    what: Request,
    at: ReplicaState,
}

/// The reply to a request, or an answer from a view in the same format.
struct Awaited(Pin<Box<dyn Future<Output = Result<Bytes, Failure>>>>);

impl std::fmt::Debug for Awaited {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Awaited")
    }
}

/// State of a replica when a request is sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaState {
    /// The replica leads, but another replica has promised a higher ballot.
    pub(crate) deposed: bool,
    /// The replica has not applied all committed slots.
    pub(crate) behind: bool,
    /// The replica holds a leader lease while a clock runs at the drift bound.
    pub(crate) leased: bool,
}

#[derive(Debug)]
enum Request {
    Writes(Vec<Command>),
    Read {
        key: u8,
        stale: bool,
    },
    /// A linearizable query of the application.
    Query(Vec<u8>),
    /// An invalid request, which must be rejected.
    Invalid,
}

/// Where an operation of the history falls in the log's order.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Place {
    /// At the command with this number, if that was applied.
    Command(u32),
    /// After all commands of this slot.
    After(u64),
}

/// All clients of a run, with their history.
#[derive(Default)]
pub(crate) struct Clients {
    /// Bytes from a log or a ring of this run, which some values contain.
    pub(crate) own_records: Vec<u8>,
    /// The application under test. Most requests are then its own.
    pub(crate) application: Option<Arc<dyn Application>>,
    /// Draws the requests of the application.
    pub(crate) application_requests: Option<Box<dyn Requests>>,
    /// Each time that the newest slot known to the application's clients advanced, with that slot.
    known_slots: Vec<(u64, u64)>,
    pub(crate) all: Vec<Client>,
    /// Whether the random requests have ended, which happens when the liveness phase begins.
    pub(crate) is_stopped: bool,
    names: u32,
    /// See [`Shape::reply_budget`].
    pub(crate) reply_budget: Option<usize>,
    /// Whether the history belongs to a cluster that has replaced another.
    is_successor: bool,
    /// Number of the last command.
    numbers: u32,
    tick: u64,
    /// Operations for the linearizability checker.
    pub(crate) history: Vec<(Operation<KvInput, KvOutput>, Place)>,
    /// Numbers of acknowledged commands.
    pub(crate) acknowledged: Vec<u32>,
    /// Numbers of rejected commands, which must never be applied.
    pub(crate) rejected: Vec<u32>,
    /// Numbers of commands with an unknown outcome.
    pub(crate) unknown: BTreeSet<u32>,
    /// Commands that timed out, each with its sender's replicated time at that moment.
    pub(crate) expired: Vec<(u32, u64)>,
    /// Number of writes with an unknown outcome, by key.
    unknown_of_key: BTreeMap<u8, u32>,
    /// Linearizable reads sent to deposed leaders and to replicas that are behind. A read counts as
    /// observed when it completes.
    pub(crate) deposed_reads: Counts,
    pub(crate) behind_reads: Counts,
    /// The same for leaders with a lease.
    pub(crate) leased_reads: Counts,
    pub(crate) epochs: Epochs,
    pub(crate) limits: crate::limits::LimitChanges,
    /// The last random requests that should go through their replica's front end instead of the
    /// handle.
    pub(crate) local_proposals: Vec<Proposal>,
    /// Number of requests so far.
    pub(crate) requests: u32,
    /// Number of completed linearizable reads.
    pub(crate) reads: u64,
    /// Number of stale reads checked.
    pub(crate) stale_reads: u64,
    /// Number of invalid requests that were rejected.
    pub(crate) refused: u64,
    /// The first violation.
    pub(crate) violation: Option<String>,
    /// Trace lines since the last call; `None` if tracing is off.
    pub(crate) trace_lines: Option<Vec<String>>,
}

/// The commands as items.
fn encode(commands: &[Command]) -> Bytes {
    let mut items = BytesMut::new();
    for command in commands {
        put_item(&mut items, &command.encode());
    }
    items.freeze()
}

pub(crate) fn count_items(mut items: &[u8]) -> usize {
    std::iter::from_fn(|| take_item(&mut items)).count()
}

impl Clients {
    /// Creates the clients of `shape`.
    #[must_use]
    pub(crate) fn new(shape: &Shape, trace: bool) -> Self {
        let mut clients = Self { trace_lines: trace.then(Vec::new), ..Self::default() };
        clients.reply_budget = shape.reply_budget;
        for node in 0..shape.nodes {
            for _ in 0..shape.clients {
                clients.add(node);
            }
        }
        clients
    }

    /// Starts a new cluster's history. Commands that the old cluster rejected must still never take
    /// effect.
    pub(crate) fn begin_history(&mut self) {
        self.is_successor = true;
        self.history.clear();
        self.acknowledged.clear();
        self.unknown.clear();
        self.expired.clear();
        self.epochs = Epochs::default();
        self.limits = crate::limits::LimitChanges::default();
    }

    pub(crate) fn fresh_key(&self) -> u8 {
        if self.is_successor { SUCCESSOR_KEY } else { FRESH_KEY }
    }

    /// Returns an unused client ID.
    pub(crate) fn next_name(&mut self) -> u32 {
        self.names += 1;
        self.names
    }

    /// Returns an unused command number.
    pub(crate) fn next_number(&mut self) -> u32 {
        self.numbers += 1;
        self.numbers
    }

    /// Adds a client of `node` and returns its index.
    pub(crate) fn add(&mut self, node: usize) -> usize {
        self.names += 1;
        self.all.push(Client { node, name: self.names, in_flight: None, has_read: false });
        self.all.len() - 1
    }

    pub(crate) fn tick(&mut self) -> u64 {
        self.tick += 1;
        self.tick
    }

    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace_lines) = &mut self.trace_lines {
            trace_lines.push(line());
        }
    }

    /// Whether a request is in flight.
    #[must_use]
    pub(crate) fn is_busy(&self, client: usize) -> bool {
        self.all[client].in_flight.is_some()
    }

    /// Sends a random request.
    pub(crate) fn send_random(
        &mut self,
        client: usize,
        handle: &Handle,
        shape: &Shape,
        random: &mut Random,
        at: ReplicaState,
    ) {
        if self.is_busy(client) {
            return;
        }

        self.requests += 1;
        if shape.is_unequal {
            self.limits.step(handle, shape, random);
        }
        if random.chance(per_mille(5)) {
            return self.send_invalid(client, handle, random);
        }

        if let Some(requests) = &self.application_requests
            && random.chance(APPLICATION_QUERIES_CHANCE)
        {
            let mut query = vec![APPLICATION_KEY];
            query.extend(requests.query(random.word()));
            let pending = handle.query(&query, Consistency::Linearizable);
            return self.note(client, pending, Request::Query(query));
        }

        // Half of the clients only read, since a client blocks until its write completes.
        let reader = shape.lease_storms && client.is_multiple_of(2);
        if random.chance(shape.read_chance) || reader {
            let key = self.draw_key(shape, random);
            let stale = random.chance(shape.stale_read_chance);
            let consistency = if stale { Consistency::Stale } else { Consistency::Linearizable };
            let what = Request::Read { key, stale };
            // Rule R16: the same checks apply to a read from a view.
            if mix(self.tick).is_multiple_of(8) {
                let view = handle.view(consistency);
                self.note(client, async move { Ok(answer_from(&view.await?, key)) }, what);
            } else {
                self.note(client, handle.query(&[key], consistency), what);
            }
            if let Some(in_flight) = self.all[client].in_flight.as_mut().filter(|_| !stale) {
                in_flight.at = at;
                self.deposed_reads.injected += u64::from(at.deposed);
                self.behind_reads.injected += u64::from(at.behind);
                self.leased_reads.injected += u64::from(at.leased);
            }
        } else {
            let count = if random.percent(15) { random.between(2, 4) } else { 1 };
            let mut commands: Vec<_> =
                (0..count).map(|_| self.draw(shape, random, count)).collect();
            if let [Command { action: Action::Set(value), .. }] = &mut commands[..]
                && shape.is_unequal
                && random.percent(30)
            {
                let length = random.below(handle.command_bytes_max() as u64) as usize;
                value.resize(length.max(value.len()), b'.');
            }
            let pending = match (&commands[..], self.epochs.held.get(&self.all[client].node)) {
                ([command], Some(leadership)) if mix(self.tick).is_multiple_of(3) => {
                    self.epochs.fenced.insert(command.number, leadership.ballot());
                    leadership.propose(&command.encode())
                }
                _ => self.propose(handle, count as u32, encode(&commands)),
            };
            self.note(client, pending, Request::Writes(commands));
        }
    }

    /// Proposes through the handle or the front end. The choice uses no random stream.
    fn propose(&mut self, handle: &Handle, count: u32, items: Bytes) -> Pending {
        if mix(self.tick).is_multiple_of(2) {
            let short = std::time::Duration::from_millis(mix(self.tick) % 97);
            return match mix(self.tick) / 2 % 8 {
                0 => handle.with_timeout(short).propose_items(count, items),
                1 | 2 => handle.for_relay().propose_items(count, items),
                _ => handle.propose_items(count, items),
            };
        }
        let (proposal, pending) = Proposal::new(count, items);
        self.local_proposals.push(proposal);
        pending
    }

    fn send_invalid(&mut self, client: usize, handle: &Handle, random: &mut Random) {
        let pending = match random.below(3) {
            0 => self.propose(handle, 1, Bytes::from(vec![0; handle.command_bytes_max() + 1])),
            1 => self.propose(handle, 3, Bytes::from_static(&[200, 1, 2])),
            _ => self.propose(handle, 0, Bytes::new()),
        };
        self.note(client, pending, Request::Invalid);
    }

    fn note(
        &mut self,
        client: usize,
        pending: impl Future<Output = Result<Bytes, Failure>> + 'static,
        what: Request,
    ) {
        let call = self.tick();
        let name = self.all[client].name;
        self.log(|| match &what {
            Request::Writes(commands) => {
                let numbers: Vec<_> = commands
                    .iter()
                    .map(|command| format!("#{} {}", command.number, command.input()))
                    .collect();
                format!("client {name} sends {}", numbers.join(", "))
            }
            Request::Read { key, stale } => {
                format!(
                    "client {name} queries {}{}",
                    key_name(*key),
                    if *stale { " (stale)" } else { "" }
                )
            }
            Request::Query(query) => {
                format!("client {name} queries \"{}\"", query[1..].escape_ascii())
            }
            Request::Invalid => format!("client {name} sends an invalid request"),
        });
        self.all[client].in_flight = Some(InFlight {
            pending: Awaited(Box::pin(pending)),
            call,
            what,
            at: ReplicaState::default(),
        });
    }

    fn write(&mut self, client: usize, handle: &Handle, commands: Vec<Command>) {
        let pending = handle.propose_items(commands.len() as u32, encode(&commands));
        self.note(client, pending, Request::Writes(commands));
    }

    /// Writes a unique value to the key of the liveness phase and returns the command number.
    pub(crate) fn write_fresh(&mut self, client: usize, handle: &Handle) -> u32 {
        let number = self.next_number();
        let action = Action::Set(format!("fresh {number}").into_bytes());
        self.write(client, handle, vec![Command { number, key: self.fresh_key(), action }]);
        number
    }

    /// Like [`Self::write_fresh`], with a value of about this size.
    pub(crate) fn write_padded(&mut self, client: usize, handle: &Handle, bytes: usize) {
        let number = self.next_number();
        let action = Action::Set(format!("fresh {number:bytes$}").into_bytes());
        self.write(client, handle, vec![Command { number, key: self.fresh_key(), action }]);
    }

    /// Takes the lock for some milliseconds and returns the command number.
    pub(crate) fn take_lock(&mut self, client: usize, handle: &Handle, milliseconds: u64) -> u32 {
        let number = self.next_number();
        let action = Action::Lock(milliseconds);
        self.write(client, handle, vec![Command { number, key: LOCK_KEY, action }]);
        number
    }

    /// Sends a linearizable read of the key of the liveness phase.
    pub(crate) fn read(&mut self, client: usize, handle: &Handle) {
        let key = self.fresh_key();
        let pending = handle.query(&[key], Consistency::Linearizable);
        self.note(client, pending, Request::Read { key, stale: false });
    }

    /// Draws a key. Keys with many unknown outcomes are replaced, because each such write may take
    /// effect at any later time and makes the history expensive to check.
    pub(crate) fn draw_key(&self, shape: &Shape, random: &mut Random) -> u8 {
        let mut key = random.below(u64::from(shape.keys)) as u8;
        while self.unknown_of_key.get(&key).is_some_and(|unknown| *unknown >= UNKNOWN_MAX) {
            let Some(next) = key.checked_add(shape.keys).filter(|next| *next < FRESH_KEY) else {
                return key;
            };
            key = next;
        }
        key
    }

    pub(crate) fn draw(&mut self, shape: &Shape, random: &mut Random, parts: u64) -> Command {
        let has_sessions =
            self.application.as_ref().is_some_and(|it| !it.session_names().is_empty());
        let share =
            if has_sessions { OUTSIDE_SESSIONS_CHANCE } else { APPLICATION_COMMANDS_CHANCE };
        self.draw_with(share, shape, random, parts)
    }

    pub(crate) fn draw_in_session(&mut self, shape: &Shape, random: &mut Random) -> Command {
        self.draw_with(APPLICATION_COMMANDS_CHANCE, shape, random, 1)
    }

    /// Draws a command, which is the application's with the probability `share`.
    fn draw_with(
        &mut self,
        share: Probability,
        shape: &Shape,
        random: &mut Random,
        parts: u64,
    ) -> Command {
        let number = self.next_number();
        if let Some(requests) = &self.application_requests
            && random.chance(share)
        {
            let command = requests.command(random.word());
            if command.len() + 32 < shape.command_bytes_max / parts as usize {
                let action = Action::Application(command);
                return Command { number, key: APPLICATION_KEY, action };
            }
        }

        let key = self.draw_key(shape, random);
        let room = shape.command_bytes_max as u64 / parts / 2 - 32;
        let mut value = format!("{number}:").into_bytes();
        if random.percent(30) {
            let pad = random.below(room.saturating_sub(16)) as usize;
            value.extend(realistic(prng::mix(number.into()), pad, &self.own_records));
        }
        // Each key has one type of value, so that counters remain numbers.
        let action = match (key % 3, random.below(10)) {
            (0, 0..6) => Action::Set(value),
            (0, 6..8) => {
                let guess = format!("{}:", number.saturating_sub(random.between(1, 40) as u32));
                Action::Cas(Some(guess.into_bytes()), value)
            }
            (0, 8) => Action::Cas(None, value),
            (_, 9) => Action::Del,
            (1, _) => Action::Incr(random.between(1, 9) as i64),
            _ => Action::Append(format!("{number},").into_bytes()),
        };
        Command { number, key, action }
    }

    /// Completes the requests of the clients of `node`, whose replicated time is `stamp_ms`.
    /// Returns the clients that are idle again.
    pub(crate) fn poll(&mut self, node: usize, stamp_ms: u64, ledger: &Ledger) -> Vec<usize> {
        let mut free = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        for index in 0..self.all.len() {
            let client = &mut self.all[index];
            if client.node != node {
                continue;
            }
            let Some(in_flight) = &mut client.in_flight else { continue };
            let Poll::Ready(outcome) = in_flight.pending.0.as_mut().poll(&mut context) else {
                continue;
            };
            if let Some(in_flight) = client.in_flight.take() {
                // Replies to commands proposed through a `Leadership` are not framed as items.
                let is_fenced = matches!(&in_flight.what,
                    Request::Writes(commands) if self.epochs.fenced.contains_key(&commands[0].number));
                let outcome = outcome.map(|reply| if is_fenced { item(&reply) } else { reply });
                if let Request::Writes(commands) = &in_flight.what
                    && outcome == Err(Failure::Unknown(Reason::TimedOut))
                {
                    self.expired.extend(commands.iter().map(|command| (command.number, stamp_ms)));
                }
                self.settle(index, in_flight, outcome, ledger);
                free.push(index);
            }
        }
        free
    }

    /// Marks the requests at a crashed process as unknown. Returns the clients that are idle again.
    pub(crate) fn on_crash(&mut self, node: usize) -> Vec<usize> {
        self.epochs.held.remove(&node);
        let mut free = Vec::new();
        for index in 0..self.all.len() {
            if self.all[index].node != node {
                continue;
            }
            if let Some(in_flight) = self.all[index].in_flight.take() {
                self.unknown(index, in_flight.call, in_flight.what);
                free.push(index);
            }
        }
        free
    }

    fn unknown(&mut self, index: usize, call: u64, what: Request) {
        let client = self.all[index].name;
        if let Request::Writes(commands) = what {
            self.note_unknown(client, call, commands);
        }
        self.names += 1;
        self.all[index].name = self.names;
        self.log(|| format!("client {client}: outcome unknown"));
    }

    /// Records commands that may have taken effect or may still do so.
    pub(crate) fn note_unknown(&mut self, client: u32, call: u64, commands: Vec<Command>) {
        for command in commands {
            self.unknown.insert(command.number);
            *self.unknown_of_key.entry(command.key).or_default() += 1;
            self.names += 1;
            let input = command.input();
            let operation = Operation { client, call, input, ret: None };
            self.history.push((operation, Place::Command(command.number)));
        }
    }

    fn settle(
        &mut self,
        index: usize,
        in_flight: InFlight,
        outcome: Result<Bytes, Failure>,
        ledger: &Ledger,
    ) {
        let name = self.all[index].name;
        let InFlight { call, what, at, .. } = in_flight;
        self.deposed_reads.observed += u64::from(at.deposed);
        self.behind_reads.observed += u64::from(at.behind && outcome.is_ok());
        self.leased_reads.observed += u64::from(at.leased && outcome.is_ok());

        match (outcome, what) {
            (Ok(_), Request::Invalid) => self.fail("an invalid request succeeded".into()),
            (Err(Failure::Rejected(_)), Request::Invalid) => self.refused += 1,
            (Err(Failure::Unknown(_)), Request::Invalid) => {}
            (Err(Failure::Unknown(_)), what) => self.unknown(index, call, what),
            (Err(Failure::Rejected(reason)), what) => {
                self.log(|| format!("client {name}: rejected: {reason}"));
                if let Request::Writes(commands) = what {
                    self.rejected.extend(commands.iter().map(|command| command.number));
                }
            }
            (Ok(replies), Request::Writes(mut commands)) => {
                // Rule S7: commands that come after the reply budget is used up must never take
                // effect.
                let events = commands.iter().filter_map(|Command { number, .. }| {
                    Some(ledger.journal.spent_by(*ledger.applied.get(number)?, *number))
                });
                if self
                    .reply_budget
                    .is_some_and(|budget| replies.len() + events.sum::<usize>() >= budget)
                {
                    let skipped = commands.split_off(count_items(&replies).min(commands.len()));
                    self.rejected.extend(skipped.iter().map(|command| command.number));
                }
                self.log(|| format!("client {name}: writes acknowledged"));
                self.on_written(name, call, commands, &replies, ledger);
            }
            (Ok(mut answer), Request::Query(_)) => {
                if answer.len() < 8 {
                    return self.fail("an application query got no answer".into());
                }
                self.note_slot(call, answer.get_u64_le());
            }
            (Ok(answer), Request::Read { key, stale }) => {
                self.all[index].has_read |= !stale;
                self.on_read(name, call, key, stale, &answer, ledger);
            }
        }
    }

    pub(crate) fn on_written(
        &mut self,
        client: u32,
        call: u64,
        commands: Vec<Command>,
        mut replies: &[u8],
        ledger: &Ledger,
    ) {
        let at = self.tick();
        for command in commands {
            let reply = take_item(&mut replies);
            let Some(output) = reply.and_then(|reply| command.output(reply)) else {
                return self.fail(format!("command {} has no reply", command.number));
            };
            match ledger.applied.get(&command.number) {
                Some(slot) if command.key == APPLICATION_KEY => self.note_slot(call, *slot),
                Some(_) => {}
                None => self
                    .fail(format!("command {} was acknowledged but never applied", command.number)),
            }
            if let (Some(requests), Action::Application(bytes), Some(reply)) =
                (&mut self.application_requests, &command.action, reply)
            {
                requests.on_reply(bytes, reply);
            }
            self.acknowledged.push(command.number);
            let ret = Some(Return { at, output });
            let operation = Operation { client, call, input: command.input(), ret };
            self.history.push((operation, Place::Command(command.number)));
        }
    }

    /// Checks that an application request sent at `call` reflects every slot for which the
    /// application's clients had received a reply by then.
    fn note_slot(&mut self, call: u64, slot: u64) {
        let before = self.known_slots.partition_point(|(at, _)| *at < call);
        let known = self.known_slots[..before].last().map_or(0, |(_, slot)| *slot);
        if slot < known {
            self.fail(format!("not linearizable: slot {slot} is older than slot {known}"));
        }
        let newest = self.known_slots.last().map_or(0, |(_, slot)| *slot);
        let at = self.tick();
        self.known_slots.push((at, newest.max(slot)));
    }

    pub(crate) fn on_read(
        &mut self,
        client: u32,
        call: u64,
        key: u8,
        stale: bool,
        answer: &[u8],
        ledger: &Ledger,
    ) {
        let Some((slot, value)) = decode_answer(answer) else {
            return self.fail("a read returned invalid data".into());
        };

        self.log(|| {
            let text = value.map(|value| String::from_utf8_lossy(value).into_owned());
            format!("client {client} read {} at slot {slot}: {text:?}", key_name(key))
        });
        if ledger.value_at(key, slot) != value {
            self.fail(format!("a read of {} at slot {slot} differs from the log", key_name(key)));
        }

        if stale {
            self.stale_reads += 1;
            return;
        }

        self.reads += 1;
        let output = value.map_or_else(KvOutput::absent, |value| KvOutput::value(value.to_vec()));
        let ret = Some(Return { at: self.tick(), output });
        let input = KvInput::get(key_name(key));
        self.history.push((Operation { client, call, input, ret }, Place::After(slot)));
    }

    /// Whether the log's order proves that the history is linearizable. We try this first, because
    /// searching for an order takes exponential time and gives up if many clients have waited for
    /// one key.
    pub(crate) fn is_explained_by(&self, ledger: &Ledger) -> bool {
        let commands = ledger.commands_in(0..u64::MAX).enumerate();
        let positions: BTreeMap<u32, (u64, usize)> =
            commands.map(|(index, (slot, number))| (number, (slot, index))).collect();

        let mut order = Vec::new();
        for (operation, place) in &self.history {
            let position = match *place {
                Place::Command(number) => positions.get(&number).copied(),
                Place::After(slot) => Some((slot, usize::MAX)),
            };
            match position {
                Some(position) => order.push((position, operation)),
                None if operation.ret.is_some() => return false,
                None => {}
            }
        }

        order.sort_by_key(|(position, operation)| (*position, operation.call));
        is_linearization(&Kv, order.into_iter().map(|(_, operation)| operation))
    }

    pub(crate) fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }
}
