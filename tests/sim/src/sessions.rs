//! Clients with their own sessions. Each sends numbered groups of commands to any replica, and
//! resends a group without an answer to another one under the same numbers, even much later.
//! Sessions may expire in the meantime, and some clients close theirs with a group in flight.
//! The beginning of a session may arrive once more after its end, as over a slow connection.

use crate::clients::{Clients, count_items};
use crate::machine::{Command, Ledger};
use crate::random::Random;
use crate::shape::{MS, SessionsShape, Shape};
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::{GroupHeader, SessionCommand, put_item};
use quorate_replica::{Failure, GroupOutcome, Handle, Pending};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// Limit of abandoned attempts that are still observed. The oldest are dropped.
const LATE_MAX: usize = 16;

/// A numbered group of commands.
#[derive(Clone, Debug)]
struct Group {
    first: u64,
    commands: Vec<Command>,
    /// Time of the first attempt.
    call: u64,
    /// Number of attempts that may have taken effect, or may still do so.
    unknown_attempts: u32,
}

#[derive(Debug)]
struct Attempt {
    pending: Pending<GroupOutcome>,
    /// Session and first number of the group; `None` for the command that opens the session.
    of: Option<(u64, u64)>,
}

/// A client with its own session.
#[derive(Debug)]
struct Session {
    number: u64,
    open: bool,
    /// Number of the next command.
    next: u64,
    group: Option<Group>,
    attempt: Option<Attempt>,
    /// Abandoned attempts, and the outcome of the same group if it is known.
    late: Vec<(Attempt, Option<Bytes>)>,
    /// Whether the client closed the session with the group in flight.
    closed: bool,
    /// Its first group, once that was sent.
    beginning: Option<Bytes>,
    /// The previous session of this client and its first group, if that was applied.
    previous: Option<(u64, Bytes)>,
    /// Client ID in the history.
    name: u32,
}

/// All clients with their own sessions.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    all: Vec<Session>,
    /// Number of sessions opened.
    opened: u64,
    /// Groups that were sent again, and sessions that were closed with a group in flight: number of
    /// cases, and number of outcomes received.
    pub(crate) retried: (u64, u64),
    pub(crate) cut: (u64, u64),
}

impl Clients {
    /// Creates the clients of `shape`.
    pub(crate) fn add_sessions(&mut self, shape: &SessionsShape) {
        for _ in 0..shape.clients {
            let name = self.next_name();
            self.sessions.opened += 1;
            let number = session_number(self.sessions.opened);
            self.sessions.all.push(Session {
                number,
                open: false,
                next: 1,
                group: None,
                attempt: None,
                late: Vec::new(),
                closed: false,
                beginning: None,
                previous: None,
                name,
            });
        }
    }

    /// Number of clients.
    #[must_use]
    pub(crate) fn sessions_count(&self) -> usize {
        self.sessions.all.len()
    }

    /// One step of the client at `index`, at the replica of `handle` if it runs. Returns the time
    /// until the next step.
    pub(crate) fn act(
        &mut self,
        index: usize,
        handle: Option<&Handle>,
        shape: &Shape,
        random: &mut Random,
        ledger: &Ledger,
    ) -> u64 {
        let Some(sessions) = shape.sessions.clone() else { return u64::MAX };
        self.poll_session(index, ledger);

        let patience = random.exponential(sessions.patience_mean) + MS;
        if self.sessions.all[index].attempt.is_some() {
            // The attempt timed out.
            self.abandon(index);
        }

        let Some(handle) = handle else { return patience };
        if self.sessions.all[index].group.is_some() && random.chance(sessions.sleeps_ppm) {
            // Resume when the session may have expired.
            return random.between(sessions.idle_ms, 2 * sessions.idle_ms) * MS;
        }

        // Rule S10: these late copies must neither open the session nor be applied again.
        if let Some((session, group)) = self.sessions.all[index].previous.take() {
            let open = SessionCommand::Open { session, owner: 0, idle_ms: sessions.idle_ms };
            drop(handle.propose_group(open.to_group()));
            drop(handle.propose_group(group));
        }

        let session = &self.sessions.all[index];
        if !session.open {
            let command = SessionCommand::Open {
                session: session.number,
                owner: 0,
                idle_ms: sessions.idle_ms,
            };
            let pending = handle.propose_group(command.to_group());
            self.sessions.all[index].attempt = Some(Attempt { pending, of: None });
            return patience;
        }

        if self.sessions.all[index].group.is_none() {
            let count = if random.chance(200_000) { random.between(2, 3) } else { 1 };
            let commands = (0..count).map(|_| self.draw(shape, random, count)).collect();
            let call = self.tick();
            let first = self.sessions.all[index].next;
            self.requests += 1;
            self.sessions.all[index].group =
                Some(Group { first, commands, call, unknown_attempts: 0 });
        } else {
            self.sessions.retried.0 += 1;
        }

        let cuts = random.chance(sessions.cuts_ppm);
        // Replies that are not acknowledged defer the group, and its retry may follow in one batch.
        if self.reply_budget.is_some() && random.chance(300_000) {
            self.send_group(index, handle, 0);
            self.abandon(index);
        }
        self.send_group(index, handle, self.sessions.all[index].next);
        if cuts {
            self.close(index, handle);
        }
        patience
    }

    /// Sends the current group to a replica.
    fn send_group(&mut self, index: usize, handle: &Handle, acknowledged_below: u64) {
        let session = &mut self.sessions.all[index];
        let Some(group) = &mut session.group else { return };
        let mut items = BytesMut::new();
        for command in &group.commands {
            put_item(&mut items, &command.encode());
        }

        let header = GroupHeader {
            session: session.number,
            first_sequence: group.first,
            acknowledged_below,
            count: group.commands.len() as u32,
            length: items.len() as u32,
            is_one_request: false,
        };
        let mut bytes = BytesMut::new();
        header.encode(&mut bytes);
        bytes.extend_from_slice(&items);

        let bytes = bytes.freeze();
        session.beginning.get_or_insert_with(|| bytes.clone());
        let pending = handle.propose_group(bytes);
        let number = session.number;
        let first = group.first;
        session.attempt = Some(Attempt { pending, of: Some((number, first)) });
        self.log(|| format!("session {number:x} sends group {first}"));
    }

    fn close(&mut self, index: usize, handle: &Handle) {
        let session = &mut self.sessions.all[index];
        if !session.closed {
            session.closed = true;
            // The outcome of the close command does not matter.
            let close = SessionCommand::Close { session: session.number };
            drop(handle.propose_group(close.to_group()));
            self.sessions.cut.0 += 1;
        }
    }

    /// Abandons the last attempt, which may still take effect.
    fn abandon(&mut self, index: usize) {
        let session = &mut self.sessions.all[index];
        let Some(attempt) = session.attempt.take() else { return };
        if let (Some(_), Some(group)) = (attempt.of, &mut session.group) {
            group.unknown_attempts += 1;
        }
        if session.late.len() == LATE_MAX {
            session.late.remove(0);
        }
        session.late.push((attempt, None));
    }

    /// Processes the available outcomes of all clients.
    pub(crate) fn poll_sessions(&mut self, ledger: &Ledger) {
        for index in 0..self.sessions.all.len() {
            self.poll_session(index, ledger);
        }
    }

    fn poll_session(&mut self, index: usize, ledger: &Ledger) {
        let mut context = Context::from_waker(Waker::noop());
        self.poll_late(index, &mut context);

        let Some(attempt) = &mut self.sessions.all[index].attempt else { return };
        let Poll::Ready(outcome) = Pin::new(&mut attempt.pending).poll(&mut context) else {
            return;
        };
        let Some(attempt) = self.sessions.all[index].attempt.take() else { return };

        let number = self.sessions.all[index].number;
        self.log(|| format!("session {number:x} receives {outcome:?}"));
        if attempt.of.is_none() {
            self.sessions.all[index].open |= outcome.is_ok();
            return;
        }
        if self.sessions.all[index].closed {
            self.sessions.cut.1 += 1;
        }

        match outcome {
            Ok(GroupOutcome::Applied(items)) => self.on_applied(index, &items, ledger),
            Ok(GroupOutcome::Forgotten { .. }) => {
                self.fail(format!("session {number:x}: an outcome was forgotten too early"));
            }
            Ok(GroupOutcome::NoSession) => self.on_lost(index),
            // All earlier groups were answered, so the only gap is a deferral of this one.
            Ok(GroupOutcome::Gap { expected })
                if self.reply_budget.is_none() || expected != self.sessions.all[index].next =>
            {
                self.fail(format!("S1: session {number:x} has gone back to command {expected}"));
            }
            // A copy of a deferred group may follow (rule S9).
            Ok(GroupOutcome::Gap { .. }) | Err(Failure::Unknown(_)) => {
                if let Some(group) = &mut self.sessions.all[index].group {
                    group.unknown_attempts += 1;
                }
            }
            Err(Failure::Rejected(_)) => {}
        }
    }

    /// Checks that an abandoned attempt has the same outcome as the group.
    fn poll_late(&mut self, index: usize, context: &mut Context<'_>) {
        let mut differ = None;
        self.sessions.all[index].late.retain_mut(|(late, answered)| {
            let Poll::Ready(outcome) = Pin::new(&mut late.pending).poll(context) else {
                return true;
            };
            if let (Ok(GroupOutcome::Applied(items)), Some(before)) = (&outcome, &answered)
                // One of them may lack the replies to commands that were deferred.
                && !items.starts_with(before)
                && !before.starts_with(items)
            {
                differ = late.of;
            }
            false
        });
        if let Some((number, first)) = differ {
            self.fail(format!("session {number:x}: group {first} has two outcomes"));
        }
    }

    fn on_applied(&mut self, index: usize, items: &Bytes, ledger: &Ledger) {
        let session = &mut self.sessions.all[index];
        let Some(mut group) = session.group.take() else { return };
        let count = count_items(items);
        if self.reply_budget.is_some() && (1..group.commands.len()).contains(&count) {
            // The others were deferred, and a copy of the whole group may still apply them.
            let commands = group.commands.split_off(count);
            let first = group.first + count as u64;
            session.group = Some(Group { first, commands, call: group.call, unknown_attempts: 1 });
        }
        session.next += group.commands.len() as u64;
        let of = Some((session.number, group.first));
        for (late, answered) in &mut session.late {
            if late.of == of {
                *answered = Some(items.clone());
            }
        }
        let name = session.name;
        if group.unknown_attempts > 0 {
            self.sessions.retried.1 += 1;
        }
        self.on_written(name, group.call, group.commands, items, ledger);
        if self.sessions.all[index].closed && self.sessions.all[index].group.is_none() {
            self.reopen(index);
        }
    }

    /// The session expired. Without an attempt in doubt, the group cannot have taken effect.
    fn on_lost(&mut self, index: usize) {
        if let Some(group) = self.sessions.all[index].group.take() {
            if group.unknown_attempts == 0 {
                self.rejected.extend(group.commands.iter().map(|command| command.number));
            } else {
                self.mark_unknown(index, group);
            }
        }
        self.reopen(index);
    }

    fn mark_unknown(&mut self, index: usize, group: Group) {
        let name = self.sessions.all[index].name;
        self.note_unknown(name, group.call, group.commands);
        let name = self.next_name();
        self.sessions.all[index].name = name;
    }

    fn reopen(&mut self, index: usize) {
        self.sessions.opened += 1;
        let number = session_number(self.sessions.opened);
        let session = &mut self.sessions.all[index];
        let beginning = session.beginning.take().filter(|_| session.next > 1);
        session.previous = beginning.map(|group| (session.number, group));
        session.number = number;
        (session.open, session.closed, session.next) = (false, false, 1);
    }

    /// Marks the groups in flight as unknown at the end of the run.
    pub(crate) fn end_sessions(&mut self, ledger: &Ledger) {
        self.poll_sessions(ledger);
        for index in 0..self.sessions.all.len() {
            if let Some(group) = self.sessions.all[index].group.take() {
                self.mark_unknown(index, group);
            }
        }
    }
}

/// Session IDs distinct from those of the replicas' local sessions.
fn session_number(count: u64) -> u64 {
    crate::random::mix(count ^ 0x5e55_0000_0000_0000) | 1
}
