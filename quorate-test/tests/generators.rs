//! Tests the arguments that generators receive.

use quorate::{BytesMut, Context, StateMachine};
use quorate_test::{REPLIES_MAX, Rng, Simulation};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Replies with the reversed command. It has no checkpoints.
struct Mirror;

impl StateMachine for Mirror {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        reply.extend(command.iter().rev());
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<quorate::CheckpointView> {
        None
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

#[test]
#[ignore = "slow"]
fn generators_receive_the_newest_replies_of_a_cluster() {
    let longest = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&longest);
    let generator = move |random: &mut Rng, done: &[(Vec<u8>, Vec<u8>)]| {
        for (command, reply) in done {
            assert!(command.iter().rev().eq(reply));
        }
        seen.fetch_max(done.len(), Ordering::Relaxed);
        random.u32(..).to_le_bytes().to_vec()
    };

    let without_history =
        Simulation::new(|| Mirror, generator.clone(), generator).history_commands_max(0);
    without_history.check(0..3).unwrap();
    assert_eq!(longest.load(Ordering::Relaxed), REPLIES_MAX);
}

/// The simulator's maintenance and rebuilds need checkpoints, so every seed has to skip them.
#[test]
#[ignore = "slow"]
fn checkpoints_are_optional() {
    let generator = |random: &mut Rng, _: &[(Vec<u8>, Vec<u8>)]| vec![random.u8(..)];
    Simulation::new(|| Mirror, generator, generator).history_commands_max(0).run(0..100);
}
