//! Runs replicas with different settings, and changes the cluster's command size limit (rule S14).
//!
//! Each time a replica starts, it draws new sizes, as if its configuration file had been edited.
//! The limit is raised far above the smallest ring and segment sizes, and lowered while larger
//! values are still in the logs. The usual checks then require that commits continue and that the
//! replicas' states stay equal.

use crate::random::{Random, Stream};
use crate::shape::{MS, Shape};
use quorate_replica::{Failure, Handle, NodeOptions, Pending};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The highest limit: more than two of the smallest segments.
const COMMAND_BYTES_MAX: usize = 40 << 10;

/// Never draws a limit below the shape's, which most commands are sized for.
fn draw_limit(shape: &Shape, random: &mut Random) -> usize {
    random.pick(&[0, 5_000, COMMAND_BYTES_MAX, COMMAND_BYTES_MAX]).max(shape.command_bytes_max)
}

/// Overrides the shape's settings with values drawn for this start of this replica.
pub(crate) fn vary_options(options: &mut NodeOptions, shape: &Shape, seed: u64) {
    let random = &mut Random::split(seed, Stream::ReplicaOptions);
    options.command_bytes_max = draw_limit(shape, random);
    options.unstable.batch_bytes_max = random.pick(&[64, 2048, COMMAND_BYTES_MAX]);
    options.ring_bytes = random.pick(&[2048, 6400, 128 << 10]);
    options.checkpoints_kept = options.checkpoints_kept.max(random.pick(&[1, 2]));
    options.log_tail_bytes = random.pick(&[0, 64 << 10]);

    options.window_slots_max = random.pick(&[1, 16, 1024]);
    options.unstable.window_bytes_max = random.pick(&[512, 8 << 10, 1 << 20]);
    options.unstable.cache_bytes_max = random.pick(&[0, 16 << 10, 1 << 20]);

    // Leases may differ between replicas. However, `docs/reference/guarantees.md` forbids
    // shortening the lease across a restart, because a restarted replica honours its earlier grants
    // by waiting for the currently configured duration.
    if shape.lease > 0 {
        let stream = Stream::Numbered(options.internal.node.0.into());
        *random = Random::split(shape.slow_tasks_seed, stream);
    }

    // The other replicas' heartbeat interval is then longer than this replica's election timeout.
    // The checks derive their bounds from the shape, so no replica may be slower than the shape.
    if shape.has_fast_network && shape.heartbeat == 25 * MS && random.percent(30) {
        options.heartbeat_interval = Duration::from_nanos(shape.heartbeat / 8);
        options.election_timeout_min = Duration::from_nanos(shape.election_min / 8);
        options.unstable.election_timeout_max = Some(Duration::from_nanos(shape.election_max / 8));
        options.lease = Duration::from_nanos(shape.lease / 8);
    }
}

/// The segment size of a new log.
pub(crate) fn draw_segment_bytes(seed: u64) -> u64 {
    Random::split(seed, Stream::SegmentSize).pick(&[16 << 10, 16 << 10, 32 << 10, 256 << 10])
}

/// An operator who changes the limit, one change at a time.
#[derive(Debug, Default)]
pub(crate) struct LimitChanges {
    in_flight: Option<(usize, Pending<()>)>,
    /// The last change that was acknowledged.
    acknowledged: Option<usize>,
    /// Changes that may take effect at any time.
    unknown: Vec<usize>,
}

impl LimitChanges {
    /// Sometimes begins a change at the replica of `handle`.
    pub(crate) fn step(&mut self, handle: &Handle, shape: &Shape, random: &mut Random) {
        self.poll();
        if self.in_flight.is_none() && random.percent(3) {
            // The last digits identify the change.
            let bytes = draw_limit(shape, random) + random.below(100) as usize;
            self.in_flight = Some((bytes, handle.set_command_bytes_max(bytes)));
        }
    }

    fn poll(&mut self) {
        let Some((bytes, pending)) = &mut self.in_flight else { return };
        match Pin::new(pending).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => return,
            Poll::Ready(Ok(())) => self.acknowledged = Some(*bytes),
            Poll::Ready(Err(Failure::Rejected(_))) => {}
            Poll::Ready(Err(Failure::Unknown(_))) => self.unknown.push(*bytes),
        }
        self.in_flight = None;
    }

    /// Checks the limits of replicas that have applied the same slots, at least one command among
    /// them.
    pub(crate) fn check(&mut self, limits: &[usize]) -> Result<(), String> {
        self.poll();
        let Some(limit) = limits.first() else { return Ok(()) };
        if limits.iter().any(|other| other != limit) {
            return Err(format!(
                "S14: the replicas disagree on the command size limit: {limits:?}"
            ));
        }
        let is_open = self.unknown.contains(limit)
            || self.in_flight.as_ref().is_some_and(|(bytes, _)| bytes == limit);
        match self.acknowledged {
            Some(bytes) if bytes != *limit && !is_open => {
                Err(format!("S14: the command size limit was set to {bytes}, but is {limit}"))
            }
            _ => Ok(()),
        }
    }
}
