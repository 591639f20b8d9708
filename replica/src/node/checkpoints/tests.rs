use super::state::Observation;
use super::{Checkpoints, RETRY_DELAY};
use crate::checkpoint::view::CheckpointView;
use crate::checkpoint::{CheckpointSteps, Done, Preamble, Purpose};
use crate::client::outcome::{Failure, Reason};
use crate::node::application::Application;
use crate::node::fixtures::{Empty, Leader, NoWake, seconds};
use crate::status::CheckpointTaken;
use quorate_consensus::{Buggify, Nanos, NodeId, Slot};
use quorate_pmem_log::{CheckpointError, CheckpointId, CheckpointStore, Durability};
use std::sync::Arc;
use tokio::sync::oneshot;

/// A checkpoint is due after this much log.
const LOG_BYTES: u64 = 1_000;

struct Fixture {
    checkpoints: Checkpoints,
    leader: Leader,
    now: Nanos,
}

impl Fixture {
    fn new() -> Self {
        let leader = Leader::new();
        let mut policy = leader.env.options.checkpoint_policy(Durability::PowerFailure);
        policy.log_bytes = LOG_BYTES;
        let store = CheckpointStore::open(leader.disk.clone(), policy.kept).unwrap();
        let (worker, head) = CheckpointSteps::new(store, Purpose::All, Arc::new(NoWake));
        let checkpoints = Checkpoints::new(worker, policy, true, Slot::ZERO, head, None);
        Self { checkpoints, leader, now: seconds(1) }
    }

    /// Runs the periodic check, and returns whether it wants a checkpoint.
    fn is_due(&mut self, applied: u64, log_bytes: u64) -> bool {
        let seen = Observation { applied: Slot(applied), log_bytes, ..Observation::default() };
        if self.checkpoints.due(self.now, seen).is_some() {
            self.checkpoints.start();
        }
        self.checkpoints.needs_view()
    }

    fn request(&mut self) -> oneshot::Receiver<Result<CheckpointTaken, Failure>> {
        let (sender, receiver) = oneshot::channel();
        self.checkpoints.request(sender.into());
        receiver
    }

    fn begin(&mut self, slot: u64) {
        let id = CheckpointId { slot: Slot(slot), digest: 0, cluster: 0 };
        let preamble = Preamble::empty(id, self.leader.core.configurations().clone());
        let barrier = self.leader.core.checkpoint_barrier();
        self.checkpoints.begin(preamble, CheckpointView::EMPTY, barrier, self.now);
    }

    /// Runs the worker, and returns whether it has written the checkpoint.
    fn write(&mut self) -> bool {
        let Self { checkpoints, leader, now } = self;
        checkpoints.poll_log(&leader.core, &leader.log, *now).unwrap();
        while checkpoints.worker().is_due() {
            checkpoints.worker().step();
        }
        let Some(Done::Taken(result)) = checkpoints.worker().poll() else { return false };
        checkpoints.finish(&result, *now);
        result.is_ok()
    }

    fn take(&mut self, slot: u64) {
        self.begin(slot);
        assert!(self.write());
    }
}

#[test]
fn a_checkpoint_is_due_when_the_log_has_grown_and_only_one_runs_at_a_time() {
    let mut test = Fixture::new();
    assert!(!test.is_due(5, LOG_BYTES - 1));
    assert!(test.is_due(6, LOG_BYTES));

    test.begin(6);
    assert!(!test.is_due(7, 2 * LOG_BYTES));
    assert!(test.write());
    assert_eq!(test.checkpoints.newest_slot(), Slot(6));
    assert!(test.is_due(7, LOG_BYTES));
}

#[test]
fn a_request_for_an_unchanged_state_gets_the_newest_checkpoint() {
    let mut test = Fixture::new();
    test.take(5);
    let mut reply = test.request();
    assert!(!test.is_due(5, 0));
    assert_eq!(reply.try_recv().unwrap().unwrap().slot, Slot(5));
}

#[test]
fn a_request_during_a_checkpoint_waits_for_the_next_one() {
    let mut test = Fixture::new();
    test.begin(5);
    let mut reply = test.request();
    assert!(test.write());
    assert!(test.is_due(6, 0));
    assert_eq!(reply.try_recv(), Err(oneshot::error::TryRecvError::Empty));
}

#[test]
fn a_failure_delays_the_next_checkpoint_unless_it_is_requested() {
    let failed = || {
        let mut test = Fixture::new();
        test.begin(5);
        test.checkpoints.finish(&Err(CheckpointError::Failed { what: "EIO".into() }), test.now);
        assert!(test.checkpoints.error().is_some() && !test.is_due(6, LOG_BYTES));
        test
    };

    let mut test = failed();
    test.now = test.now + RETRY_DELAY;
    assert!(test.is_due(6, LOG_BYTES));

    let mut test = failed();
    test.request();
    assert!(test.is_due(6, 0));
    test.take(6);
    assert_eq!(test.checkpoints.error(), None);
}

#[test]
fn a_declined_view_rejects_the_request() {
    let mut test = Fixture::new();
    let mut reply = test.request();
    assert!(test.is_due(5, 0));
    test.checkpoints.on_view_declined(test.now);

    assert_eq!(reply.try_recv().unwrap(), Err(Failure::Rejected(Reason::NoCheckpoints)));
    assert!(!test.checkpoints.are_supported() && !test.is_due(6, LOG_BYTES));
}

// Rule K9.
#[test]
fn a_checkpoint_waits_until_the_log_is_durable_and_is_reported_when_stuck() {
    let mut test = Fixture::new();
    test.leader.propose(10);
    test.begin(2);
    assert!(!test.write());
    for (now, is_stuck) in [(1, false), (60, false), (61, true)] {
        test.checkpoints.check_progress(seconds(now));
        assert_eq!(test.checkpoints.error().is_some(), is_stuck);
    }

    test.leader.sync();
    assert!(test.write());
    assert!(test.checkpoints.log_from() <= Slot(1));
}

#[test]
fn a_checkpoint_replaces_a_log_that_stays_full() {
    let mut test = Fixture::new();
    test.leader.propose(10);
    test.leader.log.on_full(&"no space".into(), test.now);
    test.begin(2);
    assert!(!test.write());

    test.now = test.now + seconds(1);
    assert!(test.write());
    assert_eq!(test.checkpoints.log_from(), Slot(3));
}

#[test]
fn a_restore_postpones_the_checkpoint_that_a_peer_needs() {
    let mut test = Fixture::new();
    test.checkpoints.on_nothing_to_send(NodeId(2), test.now);
    assert!(test.is_due(5, 0));

    test.checkpoints.restore(
        &mut Application::new(Box::new(Empty), Default::default(), &Buggify::default()),
        Slot(9),
    );
    assert!(!test.is_due(5, 0));
    test.checkpoints.end_restore(None, test.now);
    assert!(test.is_due(5, 0));
}

#[test]
fn the_log_is_kept_for_the_older_checkpoint_and_for_peers() {
    let mut test = Fixture::new();
    assert_eq!(test.checkpoints.trim_slot(test.leader.log.get(), None), None);
    [10, 20, 30].into_iter().for_each(|slot| test.take(slot));

    let trim_slot = |needed| test.checkpoints.trim_slot(test.leader.log.get(), needed);
    assert_eq!(trim_slot(None), Some(Slot(21)));
    assert_eq!(trim_slot(Some(Slot(15))), Some(Slot(15)));
}

// Rule K19.
#[test]
fn volatile_log_keeps_view_backlog() {
    let mut test = Fixture::new();
    let usual = test.checkpoints.volatile_log_bytes_max(test.now);
    test.checkpoints.on_view_returned(5_000);
    assert_eq!(test.checkpoints.volatile_log_bytes_max(test.now), usual);
    test.checkpoints.on_nothing_to_send(NodeId(2), test.now);
    assert_eq!(test.checkpoints.volatile_log_bytes_max(test.now), usual + 5_000);
}

// Rule K10.
#[test]
fn silent_restore_gets_more_time_once_it_has_succeeded() {
    let Fixture { mut checkpoints, .. } = Fixture::new();
    let mut application =
        Application::new(Box::new(Empty), Default::default(), &Buggify::default());
    let stalls_at = |checkpoints: &Checkpoints, from: u64| {
        (from..).find(|now| !checkpoints.is_restore_progressing(seconds(*now))).unwrap()
    };

    // The replica's own checkpoint is no catch-up.
    checkpoints.restore(&mut application, Slot::ZERO);
    assert_eq!(stalls_at(&checkpoints, 0), 0);
    checkpoints.end_restore(Some(Slot(1)), seconds(100));

    checkpoints.restore_fetched(&mut application, Slot(9), seconds(100));
    assert_eq!(stalls_at(&checkpoints, 100), 130);
    checkpoints.end_restore(Some(Slot(9)), seconds(200));

    checkpoints.restore_fetched(&mut application, Slot(19), seconds(200));
    assert_eq!(stalls_at(&checkpoints, 200), 400);
}

// Rule K10.
#[test]
fn only_reading_further_is_progress() {
    let Fixture { mut checkpoints, .. } = Fixture::new();
    let mut application =
        Application::new(Box::new(Empty), Default::default(), &Buggify::default());
    checkpoints.restore_fetched(&mut application, Slot(9), seconds(0));
    for (now, bytes, is_progressing) in [(25, 100, true), (50, 200, true), (80, 200, false)] {
        checkpoints.on_restore_read(bytes, seconds(now));
        assert_eq!(checkpoints.is_restore_progressing(seconds(now)), is_progressing);
    }
}
