//! A state machine that is too slow for the load is named as the cause, even if no command is slow.

use bytes::BytesMut;
use quorate_consensus::Nanos;
use quorate_replica::{Clock, Context, Problem, StateMachine};
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;

struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

#[test]
fn slow_follower_blames_its_state_machine() {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().map(|node| Start::of(node).node_in(&network, Nothing));
    let mut driven = Driven::new(nodes, Nanos::from_millis(10));
    driven.within(5_000, "a leader", |driven| driven.leader().is_some());
    let leader = driven.leader().unwrap();
    let slow = (leader + 1) % 3;

    // The leader commits a slot in every turn, and the follower applies one in every fifth.
    driven.pause_only(&[slow]);
    for turn in 0..500 {
        drop(driven.node(leader).handle().propose(b""));
        driven.turn();
        let clock = Clock { now: driven.now, wall_ms: driven.right_ms() };
        let node = driven.nodes[slow].as_mut().unwrap();
        node.begin_turn(clock);
        if turn % 5 == 0
            && let Some(mut task) = node.next_task()
        {
            task.run();
            node.complete(task);
        }
        node.end_turn(true);
    }
    let problem = driven.node(slow).status().problem;
    assert!(matches!(problem, Some(Problem::StateMachineBehind { .. })), "{problem:?}");
    assert_eq!(driven.node(leader).status().problem, None);

    driven.pause_only(&[]);
    driven.turns(50);
    assert_eq!(driven.node(slow).status().problem, None);
}
