//! Tests named sessions.

use crate::venue::{Reporter, Venue, block_on, first, leader};
use quorate::session::Ended;
use quorate::{Client, Failure, Position, Reason};
use quorate_rig::{TIMEOUT, until};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

fn ended(why: Ended) -> Failure {
    Failure::Rejected(Reason::SessionEnded(why))
}

// Rule S19.
#[test]
fn new_session_fences_the_old_one() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let old = venue.client().open_session("a", TIMEOUT).wait().unwrap();
    old.propose(b"one").wait().unwrap();
    let new = venue.client().open_session("a", TIMEOUT).wait().unwrap();

    assert_eq!(old.propose(b"two").wait(), Err(ended(Ended::Fenced)));
    assert_eq!(old.ended().wait(), Ok(Ended::Fenced));
    assert!(new.id() > old.id());
    drop(new.propose(b"three"));
    new.close().wait().unwrap();
    assert_eq!(first(&replicas[0], "commands", 2), ["a: one", "a: three"]);
    let changes = first(&replicas[0], "sessions", 4);
    assert_eq!(changes, ["a opened", "a Fenced", "a opened", "a Closed"]);
}

// Rule S20.
#[test]
fn outage_leaves_no_gap() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let session = venue.client().open_session("a", TIMEOUT).wait().unwrap();
    drop(replicas);
    let cancel = session.with_timeout(SECOND / 10).propose(b"cancel");
    let place = session.propose(b"place");
    cancel.wait().unwrap_err();

    let replicas = venue.start_all();
    place.wait().unwrap_err();
    session.close().wait().unwrap_err();
    replicas[0].handle().propose(b"last").wait().unwrap();
    assert_eq!(first(&replicas[0], "commands", 1), ["last"]);
    assert_eq!(first(&replicas[0], "sessions", 2)[1], "a Closed");
}

#[test]
fn full_session_waits_for_room() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let session = venue.client().open_session("a", TIMEOUT).wait().unwrap();
    drop(replicas);
    let sender = session.clone();
    let sender = std::thread::spawn(move || [(); 40_000].map(|()| drop(sender.propose(b""))).len());
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    until("the session is full", || std::pin::pin!(session.room()).poll(&mut context).is_pending());

    let replicas = venue.start_all();
    let count = sender.join().unwrap();
    session.close().wait().unwrap();
    first(&replicas[0], "commands", count);
}

// Rule S21.
#[test]
fn outage_expires_no_live_client() {
    let venue = Venue::new(3);
    let mut replicas = venue.start_all();
    let session = venue.client().open_session("a", SECOND).wait().unwrap();
    replicas.remove(leader(&replicas));
    session.propose(b"after a failover").wait().unwrap();

    replicas.clear();
    let start = Instant::now();
    until("the time to live has passed", || start.elapsed() > 3 * SECOND / 2);
    let _replicas = venue.start_all();
    session.propose(b"after an outage").wait().unwrap();
}

// Rule S21.
#[test]
fn dead_client_ends_at_one_position() {
    let venue = Venue::new(3);
    let mut replicas = venue.start_all();
    // This session cannot outlive its replica.
    let client = Client::local(&replicas[2].handle()).unwrap().with_timeout(SECOND);
    let _session = client.open_session("a", SECOND / 5).wait().unwrap();
    replicas.pop();

    let [one, other] = [0, 1].map(|index| {
        let mut feed = replicas[index].handle().subscribe_to("sessions", Position::START);
        [(); 2].map(|()| feed.wait_timeout(TIMEOUT).unwrap().unwrap())
    });
    assert_eq!((&one[1].payload[..], &one), (&b"a Expired"[..], &other));
}

// Rule S22.
#[test]
fn kept_session_expires() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    replicas[0].handle().propose(b"keep lease").wait().unwrap();
    assert_eq!(first(&replicas[0], "sessions", 2), ["lease opened", "lease Expired"]);
}

// Rule S22.
#[test]
fn no_client_ends_a_kept_session() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let earlier = venue.client().open_session("a", TIMEOUT).wait().unwrap();
    replicas[0].handle().propose(b"lease a").wait().unwrap();
    assert_eq!(earlier.ended().wait(), Ok(Ended::Fenced));
    assert_eq!(venue.client().open_session("a", TIMEOUT).wait().unwrap_err(), ended(Ended::Fenced));

    replicas[0].handle().propose(b"end a").wait().unwrap();
    let changes = first(&replicas[0], "sessions", 4);
    assert_eq!(changes, ["a opened", "a Fenced", "a opened", "a Revoked"]);
}

// Rule S22.
#[test]
fn revoked_session_applies_nothing_more() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let session = venue.client().open_session("a", TIMEOUT).wait().unwrap();
    let outcomes = [&b"end a"[..], b"later"].map(|command| session.propose(command));
    assert_eq!(outcomes.map(|it| it.wait().is_ok()), [true, false]);
    assert_eq!(session.ended().wait(), Ok(Ended::Revoked));

    replicas[0].handle().propose(b"last").wait().unwrap();
    assert_eq!(first(&replicas[0], "commands", 2), ["a: end a", "last"]);
}

#[test]
fn sessions_are_listed_by_name() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let handle = replicas[0].handle();
    let session = venue.client().open_session("b", TIMEOUT).wait().unwrap();
    handle.propose(b"lease a").wait().unwrap();

    let list = |after| handle.sessions(after).wait().unwrap();
    let [a, b] = &list("")[..] else { panic!("{:?}", list("")) };
    assert_eq!((&*a.name, a.is_kept, &*b.name, b.is_kept), ("a", true, "b", false));
    assert_eq!((b.id, b.ttl_ms), (session.id(), TIMEOUT.as_millis() as u64));
    assert_eq!((list("a").len(), list("b").len()), (1, 0));
}

#[test]
fn operator_revokes_through_a_follower() {
    let venue = Venue::new(3);
    let replicas = venue.start_all();
    let session = venue.client().open_session("a", 3 * SECOND).wait().unwrap();
    let follower = replicas[(leader(&replicas) + 1) % 3].handle();
    follower.barrier().wait().unwrap();

    block_on(follower.end_session(&follower.sessions("").wait().unwrap()[0])).unwrap();
    assert_eq!(follower.sessions("").wait(), Ok(Vec::new()));
    assert_eq!(session.ended().wait(), Ok(Ended::Revoked));
    assert_eq!(first(&replicas[0], "sessions", 2), ["a opened", "a Revoked"]);
}

#[test]
fn operator_spares_a_successor() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let (handle, client) = (replicas[0].handle(), venue.client());
    let _old = client.open_session("a", TIMEOUT).wait().unwrap();
    let listed = handle.sessions("").wait().unwrap();
    let new = client.open_session("a", TIMEOUT).wait().unwrap();

    block_on(handle.end_session(&listed[0])).unwrap();
    new.propose(b"still open").wait().unwrap();
}

#[test]
fn replayed_expiry_is_not_counted() {
    let venue = Venue::new(1);
    // Without a last checkpoint, the restart replays the log.
    let builder = venue.builder(1).adjust(|options| options.stop_timeout = Duration::ZERO);
    let replica = builder.start(Reporter(1)).inspect(crate::init).unwrap();
    replica.handle().propose(b"lease long").wait().unwrap();
    replica.handle().propose(b"keep short").wait().unwrap();
    until("an expiry", || replica.metrics().contains("\nquorate_sessions_expired_total 1\n"));
    assert!(replica.metrics().contains("\nquorate_sessions_open 1\n"));
    drop(replica);

    let replicas = venue.start_all();
    until("the replay", || replicas[0].status().counters.commands_applied >= 2);
    let status = replicas[0].status();
    assert_eq!((status.open_sessions, status.counters.sessions_expired), (1, 0));
}

#[test]
fn bad_arguments_are_named() {
    let client = Venue::new(1).client();
    for (name, ttl) in [("", SECOND), (&"x".repeat(257), SECOND), ("a", Duration::ZERO)] {
        let error = client.open_session(name, ttl).wait().unwrap_err();
        assert!(matches!(error, Failure::Rejected(Reason::InvalidSession(_))), "{error}");
    }
}

// Rule V9.
#[test]
fn old_protocol_refuses_sessions_and_feeds() {
    let venue = Venue::new(1);
    let old = venue.builder(1).adjust(|options| options.protocol = 3).start(Reporter(1)).unwrap();
    crate::init(&old);
    let (client, too_old) = (venue.client(), Failure::Rejected(Reason::ProtocolTooOld));
    client.propose(b"unheard").wait().unwrap();
    assert_eq!(client.open_session("a", TIMEOUT).wait().unwrap_err(), too_old);
    assert_eq!(client.subscribe_to("commands", Position::START).wait(), Err(too_old));
    old.stop();

    let new = venue.start(1);
    until("a session", || client.open_session("a", TIMEOUT).wait().is_ok());
    client.propose(b"heard").wait().unwrap();
    assert_eq!(first(&new, "commands", 1), ["heard"]);
}

#[test]
fn time_has_a_fraction() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let times = [(); 20].map(|()| {
        let reply = replicas[0].handle().propose(b"").wait().unwrap();
        str::from_utf8(&reply).unwrap().split_once(' ').unwrap().1.parse::<u64>().unwrap()
    });
    assert!(times.is_sorted() && times.iter().any(|ns| ns % 1_000_000 > 0), "{times:?}");
}

/// Forwards connections to `target`. Once `is_clogged` is set, the first one takes no more bytes.
fn clogging_relay(target: String, is_clogged: Arc<AtomicBool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for (index, near) in listener.incoming().map(Result::unwrap).enumerate() {
            let Ok(far) = TcpStream::connect(&target) else { return };
            let (mut from, mut to) = (far.try_clone().unwrap(), near.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            let is_clogged = Arc::clone(&is_clogged);
            std::thread::spawn(move || {
                let mut bytes = [0; 4096];
                while let Ok(count @ 1..) = (&near).read(&mut bytes) {
                    until("the link is free", || index > 0 || !is_clogged.load(SeqCst));
                    let _ = (&far).write_all(&bytes[..count]);
                }
            });
        }
    });
    address
}

// Rule S21.
#[test]
fn clogged_connection_expires_no_session() {
    let venue = Venue::new(1);
    let _replicas = venue.start_all();
    let (mut options, is_clogged) = (venue.options(), Arc::new(AtomicBool::new(false)));
    options.addresses = vec![clogging_relay(venue.clients[0].clone(), Arc::clone(&is_clogged))];
    (options.prefer, options.response_timeout) = (quorate::client::Prefer::Given, TIMEOUT);
    let client = Client::with_options(options).unwrap();
    let session = client.open_session("a", SECOND).wait().unwrap();

    is_clogged.store(true, SeqCst);
    let (reply, goal) = (session.propose(b"late"), Instant::now() + 3 * SECOND);
    until("it has been renewed for long", || session.certain_until() > goal);
    is_clogged.store(false, SeqCst);
    reply.wait().unwrap();
}

// Rule S21.
#[test]
fn holder_without_a_replica_is_in_doubt() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let client = venue.client();
    let session = client.open_session("a", SECOND).wait().unwrap();
    assert!(client.is_connected());

    drop(replicas);
    session.in_doubt().wait().unwrap();
    assert!(session.certain_until() <= Instant::now());
    assert!(!client.is_connected() && client.last_error().is_some());
    let _replicas = venue.start_all();
    until("it is certain again", || session.certain_until() > Instant::now());
    session.close().wait().unwrap();
}
