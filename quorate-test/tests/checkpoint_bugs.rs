//! Tests checkpoint bugs that each need their own state machine.

use quorate::{BytesMut, CheckpointView, Context, StateMachine, TypedContext, TypedStateMachine};
use quorate_test::Simulation;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};

#[test]
fn hash_map_in_a_typed_state_is_harmless() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Votes(HashMap<u8, u32>);

    impl TypedStateMachine for Votes {
        type Command = u8;
        type Reply = ();
        type Query = ();
        type Answer = usize;
        fn apply(&mut self, _: &TypedContext<Self>, vote: u8) {
            *self.0.entry(vote).or_default() += 1;
        }
        fn query(&self, _: &TypedContext<Self>, (): ()) -> usize {
            self.0.len()
        }
    }

    let simulation = Simulation::typed(Votes::default, |random, _| random.u8(..5), |_, _| ());
    simulation.check(0..2).unwrap();
}

#[test]
fn state_in_hash_order_is_found() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Voters(Vec<u8>);

    impl TypedStateMachine for Voters {
        type Command = u8;
        type Reply = ();
        type Query = ();
        type Answer = usize;
        fn apply(&mut self, _: &TypedContext<Self>, voter: u8) {
            let unique: HashSet<u8> = self.0.drain(..).chain([voter]).collect();
            self.0.extend(unique);
        }
        fn query(&self, _: &TypedContext<Self>, (): ()) -> usize {
            self.0.len()
        }
    }

    let simulation = Simulation::typed(Voters::default, |random, _| random.u8(..5), |_, _| ());
    let violation = simulation.check(0..100).unwrap_err();
    assert!(violation.problem.contains("the states of two replicas differ"), "{violation}");
}

/// Forgets a part of the state in a checkpoint.
#[derive(Default)]
struct Forgetful {
    sum: u64,
    count: u64,
}

impl StateMachine for Forgetful {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        self.sum += u64::from(command[0]);
        self.count += 1;
        reply.extend_from_slice(&self.count.to_le_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.sum.to_le_bytes());
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let bytes = self.sum.to_le_bytes();
        Some(CheckpointView::new(move |out| out.write_all(&bytes)))
    }

    fn restore(&mut self, image: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        let mut sum = [0; 8];
        image.read_exact(&mut sum)?;
        *self = Self { sum: u64::from_le_bytes(sum), count: 0 };
        Ok(())
    }
}

#[test]
fn state_that_a_checkpoint_lacks_is_found() {
    let simulation =
        Simulation::new(Forgetful::default, |random, _| vec![random.u8(..)], |_, _| vec![]);
    let violation = simulation.check(0..100).unwrap_err();
    assert!(violation.problem.contains("not deterministic: one replica replied"), "{violation}");
}
