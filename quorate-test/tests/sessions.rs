//! Tests a lock service that uses named sessions and events, with and without planted bugs.

use quorate::durable::{DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile};
use quorate::session::{Ended, SessionInfo};
use quorate::{BytesMut, Context, TypedContext, TypedStateMachine};
use quorate_test::{Observed, Rng, Simulation};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Bug {
    None,
    EventsInHashOrder,
    KeptAfter(Ended),
    SilentRelease,
    LeaseFromClock,
    EventInQuery,
}

/// The ID of each lock's session.
#[derive(Clone, Serialize, Deserialize)]
struct Locks {
    bug: Bug,
    holders: BTreeMap<u8, u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Acquire(u8),
    /// Keeps the session of a client that has none of its own.
    Lease,
    Quit,
}

impl TypedStateMachine for Locks {
    type Command = Command;
    type Reply = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, context: &TypedContext<Self>, command: Command) {
        match (command, context.session()) {
            (Command::Acquire(lock), Some(session)) if !self.holders.contains_key(&lock) => {
                self.holders.insert(lock, session.id());
                context.emit("locks", &(lock, Some(session.id())));
            }
            (Command::Lease, _) if self.bug == Bug::LeaseFromClock => {
                context.keep_session("lease", std::time::UNIX_EPOCH.elapsed().unwrap());
            }
            (Command::Lease, _) => context.keep_session("lease", Duration::from_millis(20)),
            (Command::Quit, Some(session)) => context.end_session(session.name()),
            _ => {}
        }
    }

    fn query(&self, context: &TypedContext<Self>, (): ()) -> usize {
        if self.bug == Bug::EventInQuery {
            context.emit("queries", &());
        }
        self.holders.len()
    }

    fn session_ended(
        &mut self,
        context: &TypedContext<Self>,
        session: &SessionInfo,
        why: Ended,
    ) -> io::Result<()> {
        if self.bug == Bug::KeptAfter(why) {
            return Ok(());
        }
        let held = self.holders.extract_if(.., |_, id| *id == session.id()).map(|(lock, _)| lock);
        let mut released: Vec<u8> = held.collect();
        match self.bug {
            Bug::EventsInHashOrder => released = Vec::from_iter(HashSet::<u8>::from_iter(released)),
            Bug::SilentRelease => released.clear(),
            _ => {}
        }
        released.into_iter().for_each(|lock| context.emit("locks", &(lock, None::<u64>)));
        Ok(())
    }
}

fn command(random: &mut Rng, _: &[(Command, ())]) -> Command {
    match random.u8(..40) {
        0 => Command::Quit,
        1..4 => Command::Lease,
        _ => Command::Acquire(random.u8(..16)),
    }
}

fn without_clients(bug: Bug) -> Simulation {
    Simulation::typed(move || Locks { bug, holders: BTreeMap::new() }, command, |_, _| ())
}

fn locks(bug: Bug) -> Simulation {
    without_clients(bug).sessions(["east", "west"]).subscribe(["locks"]).invariant(check_locks)
}

fn check_locks(observed: &Observed) {
    let Locks { holders, .. } = observed.state();
    let is_open = |id: &u64| observed.sessions().iter().any(|session| session.id() == *id);
    assert!(holders.values().all(is_open), "a lock outlives its session");

    let events = observed.typed_events::<(u8, Option<u64>)>("locks");
    let announced = BTreeMap::from_iter(events).into_iter();
    let announced = announced.filter_map(|(lock, holder)| Some((lock, holder?)));
    assert!(announced.eq(holders), "subscribers have the wrong holders");
}

#[track_caller]
fn assert_found(simulation: Simulation, parts: &[&str]) {
    let problem = simulation.check([0, 1, 3, 4]).unwrap_err().problem;
    assert!(parts.iter().all(|part| problem.contains(part)), "{problem}");
}

#[test]
fn correct_locks_pass() {
    locks(Bug::None).run(0..1);
}

#[test]
#[ignore = "very slow"]
fn long_correct_locks_pass() {
    locks(Bug::None).run(0..40);
}

#[test]
fn events_in_hash_order_are_found() {
    assert_found(locks(Bug::EventsInHashOrder), &["not deterministic", "emitted", "\"locks\""]);
}

#[test]
fn unreleased_locks_are_found() {
    for why in [Ended::Closed, Ended::Expired, Ended::Fenced, Ended::Revoked] {
        let end = format!("ends ({why:?})");
        assert_found(locks(Bug::KeptAfter(why)), &["a lock outlives its session", &end]);
    }
}

#[test]
fn missing_events_are_found() {
    assert_found(locks(Bug::SilentRelease), &["subscribers have the wrong holders"]);
}

#[test]
fn different_leases_are_found() {
    assert_found(without_clients(Bug::LeaseFromClock), &["not deterministic", "asked for"]);
}

#[test]
fn events_in_queries_are_found() {
    assert_found(without_clients(Bug::EventInQuery), &["panic", "`Context::emit`"]);
}

#[test]
fn kept_sessions_expire_without_clients() {
    let ids = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&ids);
    let note =
        move |it: &Observed| seen.lock().unwrap().extend(it.sessions().iter().map(SessionInfo::id));
    without_clients(Bug::None).invariant(note).run(0..1);
    assert!(ids.lock().unwrap().len() > 1);
}

/// Counts the open sessions, and stores the count in front of its position.
struct Census {
    file: PathBuf,
    open: u8,
    forgets_count: bool,
}

impl Census {
    fn simulation(forgets_count: bool) -> Simulation {
        let open = move |at: &Path| Ok(Self { file: at.join("census"), open: 0, forgets_count });
        Simulation::durable(open, |_, _| vec![0], |_, _| Vec::new()).sessions(["a", "b", "c"])
    }

    fn store(&self, bytes: &[u8]) -> io::Result<()> {
        std::fs::write(&self.file, bytes)
    }
}

struct Frozen(Vec<u8>);

impl Snapshot for Frozen {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        Ok(vec![SnapshotFile::new("census", Cursor::new(self.0.clone()))])
    }
}

impl DurableStateMachine for Census {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Ok(bytes) = std::fs::read(&self.file) else { return Ok(None) };
        self.open = if self.forgets_count { 0 } else { bytes[0] };
        Ok(Some(bytes[1..].into()))
    }

    fn apply(&mut self, context: &Context, _: &[u8], _: &mut BytesMut) -> io::Result<()> {
        context.emit("census", &[self.open, context.session().is_some().into()]);
        Ok(())
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        // With the bug, only the events reveal the count.
        reply.extend((!self.forgets_count).then_some(self.open));
        Ok(())
    }

    fn session_opened(&mut self, _: &Context, _: &SessionInfo) -> io::Result<()> {
        self.open += 1;
        Ok(())
    }

    fn session_ended(&mut self, _: &Context, _: &SessionInfo, _: Ended) -> io::Result<()> {
        self.open = self.open.saturating_sub(1);
        Ok(())
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        self.store(&[&[self.open], position].concat())
    }

    fn syncer(&self) -> Option<quorate::durable::Syncer> {
        None
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Frozen(std::fs::read(&self.file)?)))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        let mut bytes = Vec::new();
        while files.next_file()?.is_some() {
            files.read_to_end(&mut bytes)?;
        }
        self.store(&bytes)
    }
}

#[test]
fn durable_machines_have_sessions() {
    let check = |it: &Observed| assert_eq!(it.query(b""), [it.sessions().len() as u8][..]);
    Census::simulation(false).invariant(check).run(0..1);
}

#[test]
fn different_events_after_a_restart_are_found() {
    assert_found(Census::simulation(true), &["emitted", "\"census\"", "Preceding event"]);
}
