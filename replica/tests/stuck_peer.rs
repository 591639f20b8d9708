//! Tests a replica that has fetched a snapshot and cannot restore it, and its effect on the others.

use crate::runner::Runner;
use crate::threads::Cluster;
use bytes::BytesMut;
use quorate_consensus::{NodeId, Slot};
use quorate_replica::{CheckpointView, Consistency, Context, Problem, StateMachine};
use quorate_rig::until;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Counts its commands. While `is_broken` is set, `restore` fails halfway.
#[derive(Default)]
struct Counter {
    count: u64,
    is_broken: Arc<AtomicBool>,
}

impl StateMachine for Counter {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        self.count += 1;
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.count.to_le_bytes());
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let count = self.count;
        Some(CheckpointView::new(move |out| out.write_all(&count.to_le_bytes())))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        self.count = u64::MAX;
        if self.is_broken.load(Ordering::Relaxed) {
            return Err(io::Error::other("too many open files"));
        }
        let mut count = [0; 8];
        image.read_exact(&mut count)?;
        self.count = u64::from_le_bytes(count);
        Ok(())
    }
}

fn write(replica: &Runner) {
    replica.handle().propose(&[0; 4 << 10]).wait().unwrap();
}

fn problem(replica: &Runner) -> Option<Problem> {
    replica.handle().status().problem
}

/// Returns three replicas. The last one fails to restore a snapshot until the flag is cleared.
fn with_failing_restore() -> ([Runner; 3], Arc<AtomicBool>, Cluster) {
    let cluster = Cluster::new(1, |options| {
        options.checkpoint_log_bytes = 64 << 10;
        options.checkpoints_kept = 1;
        // The last replica must have no checkpoint of its own.
        options.stop_timeout = Duration::ZERO;
        options.unstable.slow_writes_for_catch_up = false;
    });
    let mut replicas = [1, 2, 3].map(|node| cluster.start(node, Counter::default()));
    write(&replicas[2]);
    replicas[2].stop();
    until("both logs are trimmed", || {
        write(&replicas[0]);
        replicas[..2].iter().all(|it| it.handle().status().checkpoints.log_first > Slot(20))
    });

    let is_broken = Arc::new(AtomicBool::new(true));
    replicas[2] = cluster.start(3, Counter { count: 0, is_broken: Arc::clone(&is_broken) });
    until("the restore has failed", || {
        matches!(problem(&replicas[2]), Some(Problem::SnapshotNotRestored { cause })
            if cause.contains("too many open files"))
    });
    (replicas, is_broken, cluster)
}

// Rule K6.
#[test]
fn failed_restore_is_retried() {
    let (replicas, is_broken, _cluster) = with_failing_restore();
    let handle = replicas[2].handle();
    assert!(handle.query(b"", Consistency::Stale).wait().is_err(), "the state is half restored");

    is_broken.store(false, Ordering::Relaxed);
    until("it is healthy", || problem(&replicas[2]).is_none());
    let count = |it: &Runner| it.handle().query(b"", Consistency::Linearizable).wait().unwrap();
    assert_eq!(count(&replicas[2]), count(&replicas[0]));
    assert!(handle.status().votes);
    assert_eq!(handle.status().checkpoints.received, 1);
}

// Rule K5.
#[test]
fn peer_that_holds_the_log_is_named() {
    let (replicas, is_broken, _cluster) = with_failing_restore();
    let is_named =
        |it: &Runner| matches!(problem(it), Some(Problem::LogHeld { peer: NodeId(3), .. }));
    until("the problem", || {
        write(&replicas[0]);
        replicas[..2].iter().any(is_named)
    });
    is_broken.store(false, Ordering::Relaxed);
    until("all are healthy", || replicas.iter().all(|it| problem(it).is_none()));
}
