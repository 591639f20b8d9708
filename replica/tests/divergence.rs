//! Tests that replicas detect a diverged state, and serve at most one of several.

use crate::runner::Runner;
use crate::threads::Cluster;
use bytes::BytesMut;
use quorate_replica::{CheckpointView, Context, Failure, Reason, StateMachine};
use quorate_rig::until;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// The only command whose reply depends on the state.
const SHOW: &[u8] = b"show";

/// One byte that no command changes, but the test can, and the time that a view takes.
#[derive(Clone, Default)]
struct Byte(Arc<AtomicU8>, Duration);

impl StateMachine for Byte {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        if command == SHOW {
            reply.extend_from_slice(&[self.0.load(Ordering::Relaxed)]);
        }
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        std::thread::sleep(self.1);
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

    third.handle().with_timeout(Duration::from_millis(300)).ready().wait().unwrap_err();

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
    let (third, _) = start(&cluster, 3);
    third.handle().ready().wait().unwrap();
    write(&third);
}

// Rule D4.
#[test]
fn slow_states_are_compared() {
    let cluster = Cluster::new(1, |options| options.unstable.checkpoint_slots = 0);
    let slow = |node| Byte(Arc::new(u8::from(node == 3).into()), Duration::from_millis(260));
    let [first, _second, third] = [1, 2, 3].map(|node| cluster.start(node, slow(node)));
    write(&first);
    first.handle().checkpoint().wait().unwrap();
    until("the difference is found", || is_diverged(&third));
}

/// Starts a replica whose state differs from every other replica's.
fn start_unique(cluster: &Cluster, node: u16) -> Runner {
    cluster.start(node, Byte(Arc::new((node as u8).into()), Duration::ZERO))
}

/// Waits until all replicas but one have stopped serving, and returns the index of that one.
fn sole_server(replicas: &[Runner]) -> usize {
    let serving = || (0..replicas.len()).filter(|index| !is_diverged(&replicas[*index]));
    until("only one replica serves", || serving().count() == 1);
    serving().next().unwrap()
}

/// Three replicas differ, which `reveal` shows. One state is served, even after all of them have
/// restarted, and rebuilding the others makes the cluster healthy again.
fn check_three_states(reveal: fn(&Runner)) {
    let cluster = Cluster::new(1, |options| options.unstable.checkpoint_slots = 0);
    let replicas = [1, 2, 3].map(|node| start_unique(&cluster, node));
    replicas.iter().for_each(write);
    reveal(&replicas[0]);
    let index = sole_server(&replicas);

    drop(replicas);
    let replicas = [1, 2, 3].map(|node| start_unique(&cluster, node));
    write(&replicas[index]);
    for other in [1, 2].map(|offset| &replicas[(index + offset) % 3]) {
        assert_eq!(other.handle().propose(SHOW).wait(), Err(Failure::Rejected(Reason::Diverged)));
        other.handle().rebuild().wait().unwrap();
        write(other);
    }
    for replica in &replicas {
        until("the leader's state", || {
            replica.handle().propose(SHOW).wait().is_ok_and(|reply| reply == [index as u8 + 1][..])
        });
        until("it is healthy", || replica.handle().status().problem.is_none());
    }
}

// Rule D6.
#[test]
fn one_of_three_replies_is_served() {
    check_three_states(|runner| drop(runner.handle().propose(SHOW).wait()));
}

// Rule D6.
#[test]
fn one_of_three_silent_states_is_served() {
    check_three_states(|runner| drop(runner.handle().checkpoint().wait()));
}

/// The leader's state is wrong, and the voter that could show it is down at first (rule D6).
#[test]
fn returning_voter_overrules_the_leader() {
    let cluster = Cluster::new(1, |options| options.unstable.checkpoint_slots = 0);
    let [first, second, third] = [1, 2, 3].map(|node| start(&cluster, node));
    write(&third.0);
    drop(third);
    write(&first.0);
    let leads =
        |runner: &Runner| runner.handle().status().leader == Some(runner.handle().status().node);
    until("a leader", || leads(&first.0) || leads(&second.0));
    let (leader, follower) = if leads(&first.0) { (first, second) } else { (second, first) };
    leader.1.0.store(1, Ordering::Relaxed);
    leader.0.handle().checkpoint().wait().unwrap();
    until("the follower yields", || is_diverged(&follower.0));

    let _third = start(&cluster, 3);
    until("the majority wins", || is_diverged(&leader.0) && !is_diverged(&follower.0));
    write(&follower.0);
}
