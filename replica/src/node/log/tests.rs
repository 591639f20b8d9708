use crate::node::fixtures::{Leader, seconds};
use quorate_consensus::{Nanos, Slot};
use quorate_pmem_log::LogError;
use std::sync::atomic::Ordering;

#[test]
fn a_record_that_hits_a_full_disk_is_appended_once_there_is_space() {
    let mut leader = Leader::new();
    leader.disk.control.full.store(true, Ordering::Relaxed);
    let cause = (0..20).find_map(|_| {
        leader.propose(20 << 10);
        match leader.log.append_next(&mut leader.core, Nanos(0)) {
            Err(LogError::Full { what }) => Some(what),
            _ => None,
        }
    });
    let cause = cause.expect("the log needs another segment");

    assert_eq!(leader.log.on_full(&cause, seconds(1)), Nanos(0));
    assert_eq!(leader.log.on_full(&cause, seconds(3)), seconds(2));
    assert_eq!(leader.log.room(), 0);

    leader.disk.control.full.store(false, Ordering::Relaxed);
    leader.sync();
    assert!(leader.log.is_idle());
    assert_eq!(leader.core.commit_slot(), leader.core.last_slot());
}

#[test]
fn a_failure_is_final_and_keeps_its_first_cause() {
    let Leader { mut log, mut core, env, .. } = Leader::new();
    assert!(log.fail("I/O error"));
    assert!(!log.fail("a later error"));
    log.on_full(&"no space".into(), seconds(1));
    log.append_next(&mut core, seconds(2)).unwrap();

    assert_eq!(log.failure(), Some("I/O error"));
    assert_eq!(log.durable(&env).unwrap(), None);
}

// Rule K15.
#[test]
fn entries_wait_for_an_allowance_unless_a_checkpoint_needs_them() {
    let mut leader = Leader::new();
    leader.log.limit_growth(100, false);
    leader.propose(100);
    leader.propose(100);
    leader.sync();
    assert_eq!((leader.core.commit_slot(), leader.log.room()), (Slot(2), 0));

    leader.log.limit_growth(0, true);
    leader.sync();
    assert_eq!((leader.core.commit_slot(), leader.log.room()), (Slot(3), 0));
}

#[test]
fn trimming_keeps_what_the_application_retains_up_to_its_limit() {
    let mut leader = Leader::new();
    for _ in 0..20 {
        leader.propose(20 << 10);
        leader.sync();
    }
    let Leader { mut log, mut env, .. } = leader;
    env.shared.retained_from.store(10, Ordering::Relaxed);

    log.trim(Slot(20), 0, &env).unwrap();
    assert!((Slot(2)..=Slot(10)).contains(&log.get().first_slot_through(Slot(21))));

    env.options.retained_log_bytes_max = 0;
    log.trim(Slot(20), 0, &env).unwrap();
    assert!((Slot(11)..=Slot(20)).contains(&log.get().first_slot_through(Slot(21))));
}
