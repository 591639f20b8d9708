//! Tests that replicas detect a diverged state even when all replies are equal.

use crate::threads::Cluster;
use bytes::BytesMut;
use quorate_replica::{CheckpointView, Context, Failure, Reason, Runner, StateMachine};
use quorate_rig::until;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// One byte that no command touches, and that the test can change.
#[derive(Clone, Default)]
struct Byte(Arc<AtomicU8>);

impl StateMachine for Byte {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let bytes = [self.0.load(Ordering::Relaxed)];
        Some(CheckpointView::new(move |out| out.write_all(&bytes)))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut byte = [0];
        image.read_exact(&mut byte)?;
        self.0.store(byte[0], Ordering::Relaxed);
        Ok(())
    }

    fn checkpoint_format(&self) -> Option<u32> {
        Some(1)
    }
}

fn start(cluster: &Cluster, node: u16) -> (Runner, Byte) {
    let byte = Byte::default();
    (cluster.start(node, byte.clone()), byte)
}

fn write(runner: &Runner) {
    until("a write", || runner.handle().propose(b"x").wait().is_ok());
}

fn is_diverged(runner: &Runner) -> bool {
    runner.handle().status().diverged
}

// Rule D4.
#[test]
fn a_silent_difference_is_found_at_a_regular_checkpoint() {
    for odd in 0..3 {
        let cluster = Cluster::new(1, |options| options.unstable.checkpoint_slots = 10);
        let replicas = [1, 2, 3].map(|node| start(&cluster, node));
        replicas.iter().for_each(|(runner, _)| write(runner));
        replicas[odd].1.0.store(1, Ordering::Relaxed);

        until("the difference is found", || {
            (0..10).for_each(|_| write(&replicas[(odd + 1) % 3].0));
            is_diverged(&replicas[odd].0)
        });
        assert_eq!(replicas.iter().filter(|(runner, _)| is_diverged(runner)).count(), 1);
    }
}

// Rules D2 to D4.
#[test]
fn a_difference_in_a_requested_checkpoint_outlasts_a_restart_until_a_rebuild() {
    let cluster = Cluster::new(1, |options| options.unstable.checkpoint_slots = 0);
    let [(first, _), (second, _), (third, byte)] = [1, 2, 3].map(|node| start(&cluster, node));
    write(&third);
    byte.0.store(1, Ordering::Relaxed);
    third.handle().checkpoint().wait().unwrap();
    until("the difference is found", || is_diverged(&third));

    // The replica restores the wrong byte, and agrees with its peers on every reply.
    drop(third);
    let (third, byte) = start(&cluster, 3);
    until("the restore", || byte.0.load(Ordering::Relaxed) == 1);
    // Digests are sent ten times per second, so this takes several rounds of them.
    let since = std::time::Instant::now();
    until("the replica has followed for a while", || {
        write(&first);
        assert_eq!(third.handle().propose(b"x").wait(), Err(Failure::Rejected(Reason::Diverged)));
        since.elapsed() > Duration::from_millis(600)
    });

    third.handle().rebuild().wait().unwrap();
    write(&third);
    assert_eq!(byte.0.load(Ordering::Relaxed), 0);
    assert!(!is_diverged(&first) && !is_diverged(&second));
}

// Rules D2, D4.
#[test]
fn a_restart_that_ends_the_difference_brings_the_replica_back() {
    let cluster = Cluster::new(1, |options| options.unstable.checkpoint_slots = 0);
    let [(first, _), _second, (third, byte)] = [1, 2, 3].map(|node| start(&cluster, node));
    write(&third);
    write(&first);
    byte.0.store(1, Ordering::Relaxed);
    first.handle().checkpoint().wait().unwrap();
    until("the difference is found", || is_diverged(&third));

    drop(third);
    write(&start(&cluster, 3).0);
}
