//! Tests events and their feeds.

use crate::venue::{Reporter, Venue, first, leader, take};
use quorate::{Consistency, Failure, Position, Reason};
use quorate_rig::{TIMEOUT, until};
use std::time::Duration;

fn numbers(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

// Rule F1.
#[test]
fn feed_survives_a_failover() {
    let venue = Venue::new(3);
    let mut replicas = venue.start_all();
    let client = venue.client();
    let mut feed = client.subscribe_to("commands", Position::START);
    let commands = numbers(0..200);
    for (index, command) in commands.iter().enumerate() {
        drop(client.propose(command.as_bytes()));
        if index == 100 {
            assert_eq!(take(&mut feed, 1), ["0"]);
            replicas.remove(leader(&replicas));
        }
    }
    assert_eq!(take(&mut feed, 199), commands[1..]);
}

// Rule F2.
#[test]
fn events_survive_a_restart() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let handle = replicas[0].handle();
    handle.propose_all(["a", "b"]).wait().unwrap();
    let position = handle.subscribe_to("commands", Position::START).wait().unwrap().position;
    handle.checkpoint().wait().unwrap();
    handle.propose(b"c").wait().unwrap();
    drop(replicas);

    let _replicas = venue.start_all();
    let stored = position.to_string().parse().unwrap();
    assert_eq!(take(&mut venue.client().subscribe_to("commands", stored), 2), ["b", "c"]);
}

// Rule F3.
#[test]
fn restore_keeps_events_and_reports_lost_ones() {
    let (venue, other) = (Venue::new(1), Venue::new(1));
    let replicas = venue.start_all();
    let session = venue.client().open_session("a", TIMEOUT).wait().unwrap();
    session.propose(b"kept").wait().unwrap();
    let mut backup = Vec::new();
    replicas[0].handle().backup(&mut backup).unwrap();
    session.propose(b"lost").wait().unwrap();
    let mut feed = replicas[0].handle().subscribe_to("commands", Position::START);
    let [kept, lost] = [(); 2].map(|()| feed.wait().unwrap().position);

    other.builder(1).restore(&backup[..]).unwrap();
    let restored = other.start_all();
    let client = other.client();
    client.propose(b"new").wait().unwrap();
    assert_eq!(take(&mut client.subscribe_to("commands", kept), 1), ["new"]);
    let error = client.subscribe_to("commands", lost).wait().unwrap_err();
    assert!(matches!(error, Failure::Rejected(Reason::EventsUndone { .. })), "{error}");
    assert_eq!(first(&restored[0], "sessions", 2)[1], "a NewCluster");
}

// Rule F2.
#[test]
fn stalled_feed_is_told_what_it_missed() {
    let venue = Venue::new(1);
    let builder = venue.builder(1).adjust(|options| options.event_bytes_max = Some(1 << 20));
    let _replica = builder.start(Reporter(1)).inspect(crate::init).unwrap();
    let client = venue.client();
    let mut feed = client.subscribe_to("commands", Position::START);
    let commands: Vec<_> = (0..80).map(|number| format!("{number:060000}")).collect();
    commands.iter().for_each(|command| drop(client.propose(command.as_bytes()).wait().unwrap()));

    let received: Vec<_> = std::iter::from_fn(|| Some(feed.wait().ok()?.payload)).collect();
    assert!(received.len() < 80 && received == commands[..received.len()]);
    let Err(Failure::Rejected(Reason::EventsTrimmed { resume })) = feed.wait() else { panic!() };
    assert!(commands.contains(&take(&mut client.subscribe_to("commands", resume), 1)[0]));
}

#[test]
fn paused_feed_resumes() {
    let venue = Venue::new(1);
    let _replicas = venue.start_all();
    let client = venue.client();
    let mut feed = client.subscribe_to("commands", Position::START);
    let commands: Vec<_> = (0..80).map(|number| format!("{number:060000}")).collect();
    commands.iter().for_each(|command| drop(client.propose(command.as_bytes()).wait().unwrap()));
    assert!(take(&mut feed, 80) == commands);
}

#[test]
fn query_cannot_emit() {
    let venue = Venue::new(1);
    let _replicas = venue.start_all();
    let error = venue.client().query(b"emit", Consistency::Stale).wait().unwrap_err();
    assert!(error.to_string().contains("may change the state"), "{error}");
}

#[test]
fn feed_without_a_replica_fails() {
    let client = Venue::new(1).client().with_timeout(Duration::from_millis(100));
    let error = client.subscribe_to("commands", Position::START).wait().unwrap_err();
    assert!(error.to_string().contains("refused"), "{error}");
}

#[test]
fn local_client_ends_with_its_replica() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let client = quorate::Client::local(&replicas[0].handle()).unwrap();
    let session = client.open_session("a", TIMEOUT).wait().unwrap();
    let mut feed = client.subscribe_to("sessions", Position::after(session.slot()));
    assert_eq!(take(&mut feed, 1), ["a opened"]);
    drop(replicas);
    assert_eq!(feed.wait_timeout(TIMEOUT), Err(Failure::Rejected(Reason::Stopped)));
    assert_eq!(session.ended().wait(), Ok(quorate::session::Ended::Closed));
}

#[test]
fn local_feed_ends_with_its_replica() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let mut feed = replicas[0].handle().subscribe_to("commands", Position::START);
    let reader = std::thread::spawn(move || feed.wait());
    drop(replicas);
    assert_eq!(reader.join().unwrap(), Err(Failure::Rejected(Reason::Stopped)));
}

#[test]
fn status_counts_local_and_remote_feeds() {
    let venue = Venue::new(1);
    let replicas = venue.start_all();
    let (handle, client) = (replicas[0].handle(), venue.client());
    let (_, slot) = handle.propose(b"one").with_slot().wait().unwrap();
    let mut remote = client.subscribe_to("commands", Position::START);
    let local = handle.subscribe_to("quiet", Position::START);
    take(&mut remote, 1);
    until("two feeds", || handle.status().events.feeds == 2);
    until("the event", || handle.status().events.oldest_slot == slot);
    assert!(handle.status().events.retained_bytes > 0);

    drop((local, remote));
    until("no feed", || handle.status().events.feeds == 0);
}

#[test]
fn application_refuses_a_subscription() {
    let venue = Venue::new(1);
    let builder = venue.builder(1).allow_subscriptions(|_, topic| topic == "commands");
    let _replica = builder.start(Reporter(1)).inspect(crate::init).unwrap();
    let client = venue.client();
    client.propose(b"one").wait().unwrap();

    let refusal = client.subscribe_to("sessions", Position::START).wait_timeout(TIMEOUT);
    assert_eq!(refusal, Err(Failure::Rejected(Reason::Forbidden)));
    assert_eq!(take(&mut client.subscribe_to("commands", Position::START), 1), ["one"]);
}
