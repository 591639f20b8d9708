//! A command that makes the state machine panic stays in the log. It is replayed at every start
//! until the binary is fixed or the slot is skipped.

use quorate::repair::Skip;
use quorate::{BytesMut, Context, Failure, Reason, Replica, Slot, StateMachine};
use quorate_rig::loopback_addresses;
use std::path::Path;
use std::time::{Duration, Instant};

struct Fragile;

impl StateMachine for Fragile {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        assert!(command != b"poison", "a bug in the application");
        reply.extend_from_slice(b"done");
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

fn start(directory: &Path) -> Replica {
    let builder = Replica::builder(1).members(loopback_addresses(1)).directory(directory);
    builder.segment_bytes(16 << 20).start(Fragile).inspect(crate::init).unwrap()
}

/// Returns the poisoned slot that the status reports.
fn poisoned_slot(replica: &Replica) -> Slot {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let reason = replica.status().unhealthy_reason();
        if let Some((_, rest)) = reason.split_once("panicked on slot ") {
            assert!(reason.contains("6 bytes") && !reason.contains("poison"), "{reason}");
            return Slot(rest.split(',').next().unwrap().parse().unwrap());
        }
        assert!(Instant::now() < deadline, "no report: {reason}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn poisoned_slot_can_be_skipped() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let directory = home.path().join("log");
    let replica = start(&directory);
    assert_eq!(replica.handle().propose(b"harmless").wait().unwrap(), "done");
    let outcome = replica.handle().propose(b"poison").wait();
    assert_eq!(outcome, Err(Failure::Unknown(Reason::StateMachineFailed)));
    let slot = poisoned_slot(&replica);
    replica.stop();

    // The directory is unlocked again, and the command is replayed.
    let replica = start(&directory);
    assert_eq!(poisoned_slot(&replica), slot);
    replica.stop();

    Skip::plan(&directory, slot).unwrap().carry_out().unwrap();
    let again = Skip::plan(&directory, slot).unwrap_err().to_string();
    assert!(again.contains("contains no commands"), "{again}");
    let replica = start(&directory);
    assert_eq!(replica.handle().propose(b"harmless").wait().unwrap(), "done");
    replica.stop();
}

#[test]
fn skipping_spares_later_slots() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let directory = home.path().join("log");
    let replica = start(&directory);
    replica.handle().propose(b"first").wait().unwrap();
    let first = replica.handle().applied_slot();
    replica.handle().propose(b"second").wait().unwrap();
    replica.stop();

    // One of these slots has opened the session of both commands.
    for slot in 1..=first.0 {
        if let Ok(skip) = Skip::plan(&directory, Slot(slot)) {
            skip.carry_out().unwrap();
        }
    }
    let replica = start(&directory);
    replica.ready().wait().unwrap();
    let log = replica.handle().read_log(Slot(1)).wait().unwrap();
    assert_eq!(log.commands().map(|(_, command)| command).collect::<Vec<_>>(), ["second"]);
}
