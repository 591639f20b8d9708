//! Tests replicas that take a peer's state without being asked to (rules D5 and D7).

use crate::venue::Venue;
use quorate::status::Problem;
use quorate::{BytesMut, CheckpointView, Consistency, Context, Replica, StateMachine};
use quorate_rig::machines::Byte;
use quorate_rig::until;
use std::io::{self, Read};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

fn start(venue: &Venue, machines: &[Byte; 3]) -> Vec<Replica> {
    let start = |(node, machine): (u16, &Byte)| venue.builder(node).start(machine.clone()).unwrap();
    let replicas: Vec<_> = (1..).zip(machines).map(start).collect();
    crate::init(&replicas[0]);
    replicas.iter().for_each(|replica| replica.ready().wait().unwrap());
    replicas
}

fn read(replica: &Replica) -> u8 {
    replica.handle().query(b"", Consistency::Linearizable).wait().unwrap()[0]
}

fn kept_backup(replica: &Replica) -> Option<String> {
    let Some(Problem::StateReplaced { backup, .. }) = replica.status().problem else { return None };
    backup
}

// Rule D7.
#[test]
fn corrupt_raw_state_is_replaced_and_kept() {
    for odd in 0..3 {
        let (venue, machines) = (Venue::new(3), <[Byte; 3]>::default());
        let replicas = start(&venue, &machines);
        machines[odd].value.store(66, Relaxed);
        replicas[odd].handle().checkpoint().wait().unwrap();
        until("the replacement", || kept_backup(&replicas[odd]).is_some());
        assert!(replicas.iter().all(|replica| read(replica) == 0));

        let venue = Venue::new(1);
        let backup = std::fs::File::open(kept_backup(&replicas[odd]).unwrap()).unwrap();
        venue.builder(1).restore(backup).unwrap();
        let restored = venue.builder(1).start(Byte::default()).inspect(crate::init).unwrap();
        assert_eq!(read(&restored), 66);
    }
}

// Rule D7.
#[test]
fn other_encoding_fails_no_request() {
    let venue = Venue::new(3);
    let machines = [0, 0, 1].map(|padding| Byte { padding, step: 1, ..Byte::default() });
    let replicas = start(&venue, &machines);
    let odd = &replicas[2];
    let write = || drop(odd.handle().propose(b"").wait().unwrap());
    odd.handle().checkpoint().wait().unwrap();
    until("one replacement, and then no problem", || {
        write();
        let status = odd.status();
        status.checkpoints.received == 1 && status.problem.is_none()
    });

    // Several more comparisons fit into this time.
    let since = std::time::Instant::now();
    until("a second has passed", || {
        write();
        replicas[0].handle().checkpoint().wait().unwrap();
        since.elapsed() > Duration::from_secs(1)
    });
    assert_eq!((odd.status().checkpoints.received, odd.status().problem), (1, None));
    assert_eq!(read(odd), read(&replicas[0]));
}

/// A release that answers every command with its own words.
struct Worded(&'static [u8], Byte);

impl StateMachine for Worded {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.1.apply(context, command, reply);
        reply.extend_from_slice(self.0);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        self.1.query(context, query, reply);
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        self.1.checkpoint(version)
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        self.1.restore(image, version)
    }
}

// Rule D5.
#[test]
fn rollback_after_a_crash_takes_a_peers_state() {
    let venue = Venue::new(3);
    let start = |node, words| {
        let crashing = venue.builder(node).adjust(|it| it.stop_timeout = Duration::ZERO);
        crashing.start(Worded(words, Byte { step: 1, ..Byte::default() })).unwrap()
    };
    let [first, second, _third] = [1, 2, 3].map(|node| start(node, b"new"));
    crate::init(&first);
    first.handle().propose(b"").wait().unwrap();
    drop(first);
    until("another write", || second.handle().propose(b"").wait().is_ok());

    let first = start(1, b"old");
    first.ready().wait().unwrap();
    assert_eq!(read(&first), read(&second));
    assert!(matches!(first.status().problem, Some(Problem::StateReplaced { .. })));
}
