use super::Application;
use super::task::Work;
use crate::node::fixtures::{Empty, Leader, seconds};
use crate::node::integrity::divergence::Divergence;
use crate::state::guard::guard;
use crate::status::Problem;
use quorate_consensus::{Buggify, Nanos, Slot};

fn application() -> Application {
    let mut application =
        Application::new(Box::new(Empty), Default::default(), &Buggify::default());
    application.renew_budget(0);
    application
}

#[test]
fn a_task_has_the_state_machine_until_it_finishes_and_is_reported_if_slow() {
    let Leader { core, env, .. } = Leader::new();
    let mut application = application();
    let work = application.stage_committed(&core, &env).unwrap().unwrap();
    let mut task = application.start(work, seconds(1));

    assert!(application.state().is_none() && application.take_for_restore().is_none());
    assert_eq!(application.problem(Some(&core), seconds(1)), None);
    assert!(!application.is_occupied(seconds(1)) && application.is_occupied(seconds(4)));
    let problem = application.problem(Some(&core), seconds(4));
    assert!(matches!(problem, Some(Problem::StateMachineSlow { seconds: 3, .. })), "{problem:?}");

    task.run();
    assert!(matches!(application.finish(task, &core, seconds(4)), Ok((Work::Apply(Slot(1)), _))));
    assert!(application.state().is_some());
    assert_eq!(application.problem(Some(&core), seconds(9)), None);
}

#[test]
fn a_panic_blames_a_slot_only_if_it_happened_in_apply() {
    let Leader { core, .. } = Leader::new();
    let problem = |work| {
        let mut application = application();
        let mut task = application.start(work, Nanos(0));
        task.result = guard(|| panic!("oops"));
        application.finish(task, &core, Nanos(0)).err().unwrap()
    };

    let cause = "the state machine panicked on slot 1: oops".into();
    assert_eq!(problem(Work::Apply(Slot(1))), Problem::StateMachineFailed { cause });
    let commit = Work::Commit { position: None, bytes: 0 };
    assert_eq!(
        problem(commit),
        Problem::StorageFailed { cause: "the state machine panicked: oops".into() }
    );
}

#[test]
fn a_failed_state_machine_is_dropped_and_cannot_lead() {
    let Leader { env, .. } = Leader::new();
    let mut application = application();
    application.fail(Problem::StorageFailed { cause: "I/O error".into() });
    application.check_eligibility(&env, &Divergence::default());

    assert!(application.state().is_none() && application.has_failed());
    assert!(!application.is_leader_eligible());
}

#[test]
fn a_slow_front_end_is_timed_from_its_first_call() {
    let mut application = application();
    application.on_front_end_call();
    application.on_turn(seconds(1));
    application.on_turn(seconds(2));
    assert_eq!(application.problem(None, seconds(3)), Some(Problem::FrontEndSlow { seconds: 2 }));

    application.on_front_end_return();
    assert_eq!(application.problem(None, seconds(3)), None);
}
