//! Tests releases that treat logged commands differently (rule D5).

use super::{Ledger, Site, add};
use quorate::status::Problem;
use quorate::{BytesMut, CheckpointView, Consistency, Context, Replica, StateMachine};
use quorate_rig::until;
use std::io::{self, Read};
use std::time::Duration;

/// A release of [`Ledger`] that ignores each command's first byte.
#[derive(Default)]
struct Careless(Ledger);

impl StateMachine for Careless {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0.apply(context, &command[1..], reply);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        self.0.query(context, query, reply);
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        self.0.checkpoint(version)
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        self.0.restore(image, version)
    }

    fn application_name(&self) -> Option<&'static str> {
        Some("Ledger")
    }
}

/// Executes a command, and leaves it in the log as a crash would. Returns its reply.
fn crash_after_abc(site: &Site) -> u8 {
    let crashing = site.builder().adjust(|options| options.stop_timeout = Duration::ZERO);
    add(&crashing.start(Ledger::default()).inspect(crate::init).unwrap(), b"abc")
}

/// Waits until the replica has stopped, and checks that it serves nothing. Returns the file that
/// its problem names.
fn until_stopped(replica: &Replica) -> String {
    let handle = replica.handle().with_timeout(Duration::from_millis(300));
    let early = [Consistency::Stale, Consistency::Linearizable].map(|it| handle.query(b"", it));
    let failure = replica.ready().wait().unwrap_err();
    assert!(format!("{failure:?}").contains("raise the application version"), "{failure}");
    for query in early {
        // A stale query may still see the state before the replay.
        assert!(query.wait().ok().is_none_or(|sum| sum[0] == 0));
    }
    // A program that never waits for `ready` learns the cause from its requests.
    assert_eq!(handle.query(b"", Consistency::Stale).wait().unwrap_err(), failure);
    assert_eq!(handle.propose(b"a").wait().unwrap_err(), failure);
    assert_eq!(handle.checkpoint().wait().unwrap_err(), failure);
    assert_eq!(replica.status().checkpoints.newest_slot.0, 0);

    let Some(Problem::ReplayDiffers { file, .. }) = &replica.status().problem else { panic!() };
    file.clone()
}

// Rule D5.
#[test]
fn other_replies_stop_the_replica_and_the_previous_release_still_starts() {
    let site = Site::new();
    assert_eq!(crash_after_abc(&site), 3);
    for _ in 0..2 {
        until_stopped(&site.start(Careless::default()));
    }
    assert_eq!(add(&site.start(Ledger::default()), b"a"), 4);
}

#[test]
fn operator_can_accept_the_new_replies() {
    let site = Site::new();
    crash_after_abc(&site);
    let file = until_stopped(&site.start(Careless::default()));
    std::fs::remove_file(file).unwrap();
    assert_eq!(add(&site.start(Careless::default()), b"ab"), 3);
}

/// A copy of a running replica's directory is what a kill would leave.
#[test]
fn replies_are_recorded_without_a_clean_stop() {
    let (site, copy) = (Site::new(), Site::new());
    let replica = site.start(Ledger::default());
    add(&replica, b"abc");
    let slot = replica.handle().applied_slot().0;
    until("the reply is recorded", || {
        let file = std::fs::read(site.path().join("replies")).unwrap();
        u64::from_le_bytes(file[48..56].try_into().unwrap()) >= slot
    });
    for (path, bytes) in site.files() {
        std::fs::write(copy.path().join(path.file_name().unwrap()), bytes).unwrap();
    }
    drop(replica);

    let copy = Site { addresses: site.addresses, ..copy };
    until_stopped(&copy.start(Careless::default()));
}
