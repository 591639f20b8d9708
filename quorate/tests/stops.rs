//! Tests what a clean stop leaves behind (rule K20), and when a leader hands over.

use crate::venue::{Venue, leader};
use quorate::status::{ApplicationProblem, Notification, Problem, Severity};
use quorate::{Consistency, Replica};
use quorate_rig::machines::Byte;
use quorate_rig::until;

fn start(venue: &Venue, node: u16, step: u8) -> Replica {
    venue.builder(node).start(Byte { step, ..Byte::default() }).unwrap()
}

fn read(replica: &Replica) -> u8 {
    replica.ready().wait().unwrap();
    replica.handle().query(b"", Consistency::Linearizable).wait().unwrap()[0]
}

// Rule K20.
#[test]
fn another_release_changes_no_result() {
    let venue = Venue::new(3);
    let replicas = [1, 2, 3].map(|node| start(&venue, node, 10));
    crate::init(&replicas[0]);
    (0..5).for_each(|_| drop(replicas[2].handle().propose(b"").wait().unwrap()));
    drop(replicas);

    let replicas = [1, 2, 3].map(|node| start(&venue, node, 9));
    assert_eq!(replicas.each_ref().map(read), [50; 3]);
}

#[test]
fn leader_hands_over_before_it_stops() {
    let venue = Venue::new(3);
    let mut replicas = venue.start_all();
    let old = replicas.remove(leader(&replicas));
    let mut subscription = old.handle().subscribe();
    old.stop();

    let seen: Vec<_> = std::iter::from_fn(|| subscription.try_recv()).collect();
    let asked = seen.iter().position(|it| matches!(it, Notification::Transferring(_)));
    let follows = seen.iter().rposition(|it| matches!(it, Notification::Following(_)));
    assert!(asked.is_some() && asked < follows, "{seen:?}");
}

// Rule E8.
#[test]
fn unfit_leader_hands_over() {
    let venue = Venue::new(3);
    let replicas = venue.start_all();
    let unfit = replicas[leader(&replicas)].handle();
    let problem = ApplicationProblem::new("broken", Severity::NotReady, "it is broken");
    unfit.report_problems("test", [Problem::Application(problem)]);
    until("another leader", || unfit.leader().is_some_and(|it| it != unfit.status().node));
}
