//! A remote client's named sessions. It opens one after another, sends commands through each
//! without waiting for their outcomes, and closes it, drops it or dies.
//!
//! The [journal](crate::journal) checks what the state machines see. This checks what the client is
//! told, and that a [steady](Remote::is_steady) client keeps its session.

use super::witness::Witness;
use super::{Asked, Remote, poll};
use crate::coverage::Scenario;
use crate::random::percent;
use crate::run::await_condition;
use crate::shape::{MS, NamedShape};
use crate::world::World;
use quorate::Session;
use quorate::session::{Ended, Opening, SessionInfo};
use quorate_consensus::PROTOCOL_SESSIONS;
use quorate_replica::{Consistency, Failure, Pending, Reason};
use std::task::Poll;
use std::time::Duration;

/// The name of the steady client's sessions, which nobody else uses.
const STEADY_NAME: &str = "steady";
/// The most commands that a client sends through sessions in a run, and has in flight.
const COMMANDS_MAX: usize = 120;
const IN_FLIGHT_MAX: usize = 12;
/// On a slow link, a burst takes longer than any time to live.
const SLOW_BYTE_TIME: u64 = 20_000;
const BURST_BYTES: usize = 60_000;
/// A timeout that outlasts every fault.
const PATIENT: u64 = 10_000 * MS;

#[derive(Default)]
pub(super) struct Holder {
    phase: Phase,
    next_at: u64,
    commands: usize,
    witness: Witness,
    /// The time that a byte takes on its link.
    pub(super) byte_time: u64,
    /// The steady client's stale reads.
    reads: Vec<Pending>,
    /// The sessions of its dead processes, until their last renewals have arrived.
    deserted: Vec<SessionInfo>,
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    Opening(Opening, String),
    Open(Held),
    Closing(Held, Pending<()>),
}

struct Held {
    session: Session,
    info: SessionInfo,
    ended: Pending<Ended>,
    sent: usize,
    /// Whether it has sent the command that follows the faults.
    is_done: bool,
    /// Whether the journal has its end.
    is_over: bool,
}

impl Holder {
    /// The process has ended.
    pub(super) fn forget(&mut self) {
        self.phase = Phase::Idle;
    }

    pub(super) fn pause(&mut self, until: u64) {
        self.next_at = until;
    }
}

impl World {
    /// Returns whether the client's process is to die.
    pub(super) fn step_holder(&mut self, remote: &mut Remote, shape: &NamedShape) -> bool {
        let is_due = self.now >= remote.holder.next_at;
        if is_due {
            remote.holder.next_at = self.now + remote.random.exponential(shape.think_mean);
        }
        if remote.is_steady && !self.clients.is_stopped {
            self.watch_replicas(&mut remote.holder.witness, shape.ttl_ms * MS);
            self.send_reads(remote);
        }
        if remote.abandoned.is_empty() {
            let journal = &mut self.ledger.lock().journal;
            remote.holder.deserted.drain(..).for_each(|info| journal.on_deserted(&info));
        }

        let mut dies = false;

        remote.holder.phase = match std::mem::take(&mut remote.holder.phase) {
            Phase::Idle if is_due && !self.clients.is_stopped && !shape.names.is_empty() => {
                let index = remote.random.below(shape.names.len() as u64) as usize;
                let name = if remote.is_steady { STEADY_NAME } else { &shape.names[index] };
                let ttl = Duration::from_millis(shape.ttl_ms);
                Phase::Opening(remote.client.open_session(name, ttl), name.into())
            }
            Phase::Idle => Phase::Idle,
            Phase::Opening(mut opening, name) => match poll(&mut opening) {
                Poll::Pending => Phase::Opening(opening, name),
                Poll::Ready(opened) => self.on_opened(remote, opened, &name, shape),
            },
            Phase::Open(mut held) => {
                self.check_not_expired(remote, &mut held, shape);
                if let Poll::Ready(why) = poll(&mut held.ended) {
                    self.check_end(&held, why);
                    // Two clients of one name would otherwise do nothing but fence each other.
                    remote.holder.next_at = self.now + remote.random.exponential(200 * MS);
                    Phase::Idle
                } else if !is_due {
                    Phase::Open(held)
                } else if !self.is_time_to_leave(remote, &held, shape) {
                    self.send_commands(remote, &mut held);
                    Phase::Open(held)
                } else if remote.random.percent(40) {
                    let closed = held.session.close();
                    Phase::Closing(held, closed)
                } else {
                    // Otherwise the session is dropped, which closes it in the background.
                    dies = remote.random.percent(70);
                    remote.holder.deserted.push(held.info);
                    Phase::Idle
                }
            }
            Phase::Closing(held, mut closed) => match poll(&mut closed) {
                Poll::Pending => Phase::Closing(held, closed),
                Poll::Ready(outcome) => {
                    let has_ended = self.ledger.lock().journal.ends.contains_key(&held.info.id());
                    if outcome.is_ok() && !has_ended {
                        self.fail(format!("S20: {:?} is closed, but has not ended", held.info));
                    }
                    Phase::Idle
                }
            },
        };
        if dies {
            self.coverage.inject(Scenario::ClientDies);
        }
        dies
    }

    /// Keeps the steady client's connection busy with reads that any replica answers.
    fn send_reads(&self, remote: &mut Remote) {
        let Holder { reads, byte_time, .. } = &mut remote.holder;
        reads.retain_mut(|read| poll(read).is_pending());
        *byte_time = if self.seed.is_multiple_of(2) { SLOW_BYTE_TIME } else { 0 };
        let count = if remote.random.percent(1) { BURST_BYTES / 1_000 } else { 1 };
        if reads.is_empty() && (count > 1 || remote.random.percent(20)) {
            let query = vec![0; if count > 1 { 1_000 } else { 1 }];
            reads.extend((0..count).map(|_| remote.client.query(&query, Consistency::Stale)));
        }
    }

    fn on_opened(
        &mut self,
        remote: &Remote,
        opened: Result<Session, Failure>,
        name: &str,
        shape: &NamedShape,
    ) -> Phase {
        self.log(|| {
            format!("a remote client opens {name:?}: {:?}", opened.as_ref().map(Session::id))
        });
        if opened.as_ref().is_err_and(|it| *it == Failure::Rejected(Reason::ProtocolTooOld))
            && shape.old_protocol.is_none()
        {
            self.fail("V9: a new cluster has no named sessions".into());
        }
        let Ok(session) = opened else { return Phase::Idle };
        let info = SessionInfo::new(session.id(), name, remote.principal.as_deref());
        let ended = session.ended();
        Phase::Open(Held { session, info, ended, sent: 0, is_done: false, is_over: false })
    }

    /// After the faults, a client leaves once one more command has its outcome.
    fn is_time_to_leave(&self, remote: &mut Remote, held: &Held, shape: &NamedShape) -> bool {
        match self.clients.is_stopped {
            true => held.is_done && remote.in_flight.is_empty(),
            false => !remote.is_steady && remote.random.chance(shape.leave_chance),
        }
    }

    fn send_commands(&mut self, remote: &mut Remote, held: &mut Held) {
        let room = IN_FLIGHT_MAX.saturating_sub(remote.in_flight.len());
        let count = match self.clients.is_stopped {
            true => usize::from(!std::mem::replace(&mut held.is_done, true)),
            // Its renewals alone must keep its session most of the time.
            false if remote.is_steady => usize::from(remote.random.chance(percent(3))),
            false => remote.random.pick(&[1, 1, 2, 5]).min(COMMANDS_MAX - remote.holder.commands),
        };
        for _ in 0..count.min(room) {
            let random = &mut remote.random;
            let is_hasty = !remote.is_steady && !self.clients.is_stopped && random.percent(10);
            let short = [30 * MS, self.shape.request_timeout];
            let timeout = if is_hasty { random.pick(&short) } else { PATIENT };
            let command = self.clients.draw_in_session(&self.shape, random);
            let sent = (held.info.clone(), held.sent);
            self.ledger.lock().journal.expected.sent.insert(command.number, sent);
            held.sent += 1;
            remote.holder.commands = (remote.holder.commands + 1).min(COMMANDS_MAX);
            self.submit(remote, Asked::Write(command), Some(&held.session), timeout);
        }
    }

    /// A client that stops renewing its session reports it as closed. Every other reason is the
    /// cluster's.
    fn check_end(&mut self, held: &Held, why: Result<Ended, Failure>) {
        self.log(|| format!("a remote client learns that {:?} has ended: {why:?}", held.info));
        let known = self.ledger.lock().journal.ends.get(&held.info.id()).copied();
        if why != Ok(Ended::Closed) && why.as_ref().ok() != known.as_ref() {
            self.fail(format!("S19: the client of {:?} learns {why:?}, not {known:?}", held.info));
        }
    }

    fn check_not_expired(&mut self, remote: &Remote, held: &mut Held, shape: &NamedShape) {
        let end = self.ledger.lock().journal.ends.get(&held.info.id()).copied();
        if end != Some(Ended::Expired) || std::mem::replace(&mut held.is_over, true) {
            return;
        }
        // The client's clock is the slowest one, and certainty allows for a difference of 10%.
        let rates = self.shape.rates.iter();
        let is_exact =
            rates.clone().min().zip(rates.max()).is_none_or(|(min, max)| 9 * max <= 10 * min);
        if is_exact && held.session.certain_until_nanos() > self.client_clock() {
            self.fail(format!("S21: {:?} expires while its client is certain of it", held.info));
        }
        let is_excused = |at: u64| self.now - at <= 2 * shape.ttl_ms * MS;
        let is_watched = remote.is_steady && !self.clients.is_stopped;
        if is_watched && !remote.holder.witness.outage_at.is_some_and(is_excused) {
            self.fail(format!("S21: {:?} expires, although a replica serves", held.info));
        }
    }

    /// Checks that all sessions end once their clients have left, and that subscribers catch up.
    pub(crate) fn await_sessions_and_subscribers(&mut self) {
        // An application may keep a session for as long as it likes.
        let with_kept = !self.has_foreign_machine();
        await_condition(self, |world| {
            let ledger = world.ledger.lock();
            if let Some(session) = ledger.journal.any_open(with_kept) {
                return Some(format!("S21: {session:?} does not end"));
            }
            // A recovered cluster can begin with a protocol that has no events. Feeds from the lost
            // cluster then wait for the upgrade (rule F4).
            if world.checks.members.newest().is_some_and(|(_, it)| it.protocol < PROTOCOL_SESSIONS)
            {
                return None;
            }
            let remotes = world.remotes.iter().flatten().flat_map(|it| &it.subscribers);
            let locals = world.subscribers.iter().map(|it| &it.subscriber);
            remotes.chain(locals).find_map(|subscriber| subscriber.lacking(&ledger))
        });
    }
}
