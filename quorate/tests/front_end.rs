//! Tests front ends, which run on the replica's thread, and the other low-latency features.

use quorate::front_end::{FrontEnd, LocalClient, Reply};
use quorate::options::StorageBackend;
use quorate::status::Problem;
use quorate::{Builder, Failure, Reason, Replica};
use quorate_rig::{TIMEOUT, loopback_addresses, machines::Counter, until};
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

type Outcome = (u64, Result<Reply, Failure>);

fn builder(node: u16, addresses: &[String]) -> Builder {
    Replica::builder(node).members(addresses).storage_backend(StorageBackend::Memory)
}

/// A socket for the test, and a non-blocking one for its front end.
fn socket_pair() -> (UnixStream, UnixStream) {
    let (client, socket) = UnixStream::pair().unwrap();
    socket.set_nonblocking(true).unwrap();
    (client, socket)
}

fn take_byte(mut socket: &UnixStream) -> bool {
    matches!(socket.read(&mut [0]), Ok(1))
}

/// A front end that handles each received byte by blocking until `gate` is unlocked.
#[derive(Clone)]
struct Gated {
    socket: Arc<UnixStream>,
    gate: Arc<Mutex<()>>,
    calls: Sender<&'static str>,
    thread: &'static str,
}

impl FrontEnd for Gated {
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.socket.as_fd())
    }

    fn poll(&mut self, is_readable: bool) -> bool {
        is_readable && take_byte(&self.socket)
    }

    fn run(&mut self, _: &mut LocalClient) {
        self.calls.send(self.thread).unwrap();
        drop(self.gate.lock());
    }

    fn standby(&self) -> Option<Box<dyn FrontEnd>> {
        Some(Box::new(Self { gate: Arc::default(), thread: "standby", ..self.clone() }))
    }
}

type Pass = Box<dyn FnMut(&mut LocalClient) + Send>;

/// Runs one pass on the main thread, then runs `standby` on the standby thread while it has work.
struct Scripted {
    pass: Pass,
    standby: Mutex<Option<Pass>>,
    has_run: bool,
}

impl Scripted {
    fn new(pass: Pass, standby: Option<Pass>) -> Self {
        Self { pass, standby: Mutex::new(standby), has_run: false }
    }
}

impl FrontEnd for Scripted {
    fn poll(&mut self, _: bool) -> bool {
        !self.has_run
    }

    fn run(&mut self, client: &mut LocalClient) {
        self.has_run = true;
        (self.pass)(client);
    }

    fn standby(&self) -> Option<Box<dyn FrontEnd>> {
        let pass = self.standby.lock().unwrap().take()?;
        Some(Box::new(Self::new(pass, None)))
    }
}

/// Starts a replica whose main thread blocks until the argument of `standby` is dropped. Returns
/// the outcomes that the main thread gets afterwards, too.
fn start_on_standby(standby: impl FnOnce(Sender<()>) -> Pass) -> (Replica, Receiver<Outcome>) {
    let (sender, outcomes) = channel();
    let (release, released) = channel::<()>();
    let main = Box::new(move |client: &mut LocalClient| {
        let _ = released.recv_timeout(TIMEOUT);
        client.next_outcome().into_iter().for_each(|outcome| _ = sender.send(outcome));
    });
    let front_end = Scripted::new(main, Some(standby(release)));
    let builder = builder(1, &loopback_addresses(1)).front_end(front_end);
    let builder = builder.adjust(|options| options.command_bytes_max = 1_000);
    (builder.start(Counter::default()).inspect(crate::init).unwrap(), outcomes)
}

/// Proposes each list of commands in one pass, with their indices as IDs.
struct Proposer {
    socket: UnixStream,
    commands: Receiver<Vec<Vec<u8>>>,
    outcomes: Sender<Outcome>,
}

impl FrontEnd for Proposer {
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.socket.as_fd())
    }

    fn poll(&mut self, is_readable: bool) -> bool {
        is_readable && take_byte(&self.socket)
    }

    fn run(&mut self, client: &mut LocalClient) {
        while let Some(outcome) = client.next_outcome() {
            let _ = self.outcomes.send(outcome);
        }
        for (id, command) in (0..).zip(self.commands.try_recv().unwrap_or_default()) {
            client.propose(id, &command);
        }
    }
}

/// A replica with a [`Proposer`].
struct Service {
    replica: Replica,
    socket: UnixStream,
    commands: Sender<Vec<Vec<u8>>>,
    outcomes: Receiver<Outcome>,
}

impl Service {
    fn start(builder: Builder) -> Self {
        let (socket, theirs) = socket_pair();
        let (commands, received) = channel();
        let (sender, outcomes) = channel();
        let proposer = Proposer { socket: theirs, commands: received, outcomes: sender };
        let replica =
            builder.front_end(proposer).start(Counter::default()).inspect(crate::init).unwrap();
        Self { replica, socket, commands, outcomes }
    }

    /// Returns the outcomes in the order of their arrival.
    fn propose(&self, commands: Vec<Vec<u8>>) -> Vec<Outcome> {
        let count = commands.len();
        self.commands.send(commands).unwrap();
        (&self.socket).write_all(&[0]).unwrap();
        (0..count).map(|_| self.outcomes.recv_timeout(TIMEOUT).unwrap()).collect()
    }
}

#[test]
fn turns_continue_and_the_standby_front_end_runs_while_the_front_end_blocks() {
    let (mut client, socket) = socket_pair();
    let (calls, called) = channel();
    let gate = Arc::new(Mutex::new(()));
    let front_end = Gated { socket: socket.into(), gate: gate.clone(), calls, thread: "main" };
    let closed = gate.lock().unwrap();
    let builder = builder(1, &loopback_addresses(1)).front_end(front_end);
    let replica = builder.start(Counter::default()).inspect(crate::init).unwrap();

    let mut send = || {
        client.write_all(&[0]).unwrap();
        called.recv_timeout(TIMEOUT).unwrap()
    };
    // On an overloaded host, the standby thread may already be running the event loop.
    assert!((0..100).any(|_| send() == "main"));
    assert_eq!([send(), send()], ["standby"; 2]);
    drop(closed);
    replica.stop();
}

#[test]
fn the_main_thread_gets_the_last_rejection_of_the_standby_front_end() {
    let (_replica, outcomes) = start_on_standby(|release| {
        let mut release = Some(release);
        Box::new(move |client| {
            if let Some(release) = release.take() {
                client.propose(7, &[0; 1_001]);
                drop(release);
                std::thread::sleep(Duration::from_millis(100));
            }
        })
    });
    let outcome = outcomes.recv_timeout(TIMEOUT).unwrap();
    assert!(matches!(outcome, (7, Err(Failure::Rejected(_)))), "{outcome:?}");
}

#[test]
#[ignore = "slow"]
fn turns_continue_while_the_standby_front_end_repeats_a_rejected_proposal() {
    let (replica, _) = start_on_standby(|release| {
        Box::new(move |client| {
            let _keeps_the_main_thread_away = &release;
            client.next_outcome();
            client.propose(7, &[0; 1_001]);
        })
    });
    until("a report", || matches!(replica.status().problem, Some(Problem::FrontEndSlow { .. })));
}

#[test]
fn a_front_end_that_takes_one_outcome_per_pass_gets_all() {
    let (sender, outcomes) = channel();
    let mut ids = 0..10;
    let pass = Box::new(move |client: &mut LocalClient| {
        ids.by_ref().for_each(|id| client.propose(id, b"add"));
        client.next_outcome().into_iter().for_each(|(id, _)| sender.send(id).unwrap());
    });
    let builder = builder(1, &loopback_addresses(1)).front_end(Scripted::new(pass, None));
    let _replica = builder.start(Counter::default()).inspect(crate::init).unwrap();
    (0..10).for_each(|id| assert_eq!(outcomes.recv_timeout(TIMEOUT), Ok(id)));
}

#[test]
fn a_front_end_can_stop_its_replica_but_not_wait_for_it() {
    let (own, received) = channel::<Replica>();
    let (sender, outcomes) = channel();
    let pass = Box::new(move |_: &mut LocalClient| {
        let replica = received.recv().unwrap();
        let outcome = replica.handle().barrier().wait();
        replica.stop();
        sender.send(outcome).unwrap();
    });
    let builder = builder(1, &loopback_addresses(1)).front_end(Scripted::new(pass, None));
    own.send(builder.start(Counter::default()).inspect(crate::init).unwrap()).unwrap();
    let outcome = outcomes.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(outcome, Err(Failure::Unknown(Reason::InsideStateMachine)));
}

#[test]
fn a_panic_of_the_standby_front_end_stops_the_replica() {
    let (sender, panicking) = channel();
    let (replica, _) = start_on_standby(|release| {
        Box::new(move |_| {
            sender.send(release.clone()).unwrap();
            panic!("the front end has a bug")
        })
    });
    let _release = panicking.recv_timeout(TIMEOUT).unwrap();
    let failure = replica.handle().propose(b"add").wait().unwrap_err();
    let (Failure::Rejected(reason) | Failure::Unknown(reason)) = failure;
    assert_eq!(reason, Reason::Stopped);
}

#[test]
fn local_proposals_get_their_own_replies_in_order_at_the_leader_and_at_followers() {
    let addresses = loopback_addresses(3);
    let services = [1, 2, 3].map(|node| Service::start(builder(node, &addresses)));

    let mut count = 0;
    for service in &services {
        service.replica.handle().barrier().wait().unwrap();
        for (expected, (id, reply)) in (0..).zip(service.propose(vec![b"add".to_vec(); 1_000])) {
            count += 1;
            assert_eq!((id, &*reply.unwrap()), (expected, count.to_string().as_bytes()));
        }
    }
}

#[test]
fn local_proposals_beyond_the_limits_are_rejected() {
    let service = Service::start(builder(1, &loopback_addresses(1)).adjust(|options| {
        options.command_bytes_max = 1_000;
        options.unstable.requests_max = 16;
    }));
    service.replica.handle().barrier().wait().unwrap();

    let (_, outcome) = service.propose(vec![vec![0; 1_001]]).remove(0);
    let is_too_large =
        matches!(outcome, Err(Failure::Rejected(Reason::TooLarge { limit: 1_000, .. })));
    assert!(is_too_large, "{outcome:?}");

    let mut outcomes = service.propose(vec![b"add".to_vec(); 20]);
    outcomes.sort_by_key(|(id, _)| *id);
    for (expected, (id, outcome)) in (0..).zip(outcomes) {
        assert_eq!(id, expected);
        match id {
            ..16 => assert_eq!(&*outcome.unwrap(), (id + 1).to_string().as_bytes()),
            _ => assert_eq!(outcome, Err(Failure::Rejected(Reason::Busy))),
        }
    }
}

#[test]
fn a_local_proposal_without_a_leader_times_out_like_that_of_a_handle() {
    let alone = builder(1, &loopback_addresses(3));
    let timeout = Duration::from_millis(200);
    let service = Service::start(alone.adjust(move |options| options.request_timeout = timeout));

    let pending = service.replica.handle().propose(b"add");
    let outcomes = service.propose(vec![b"add".to_vec()]);
    assert_eq!(outcomes, [(0, Err(pending.wait().unwrap_err()))]);
}

#[test]
fn spin_wait_returns_the_outcome_before_and_after_its_limit() {
    let replica =
        builder(1, &loopback_addresses(1)).start(Counter::default()).inspect(crate::init).unwrap();
    assert_eq!(replica.handle().propose(b"add").spin_wait(Duration::ZERO).unwrap(), "1");
    assert_eq!(replica.handle().propose(b"add").spin_wait(TIMEOUT).unwrap(), "2");

    let (responder, pending) = quorate_replica::Responder::channel();
    drop(responder);
    assert_eq!(pending.spin_wait(TIMEOUT), Err(Failure::Unknown(Reason::Stopped)));
}

#[test]
fn an_impossible_dedicated_core_fails_the_start() {
    let builder = builder(1, &loopback_addresses(1)).dedicated_core(1_000_000);
    let error = builder.start(Counter::default()).unwrap_err().to_string();
    assert!(error.contains("`dedicated_core` is 1000000"), "{error}");
}
