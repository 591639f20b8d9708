//! The workloads that a benchmark agent generates.

use crate::bench::protocol::{Load, Sample};
use anyhow::{Result, anyhow, ensure};
use hdrhistogram::Histogram;
use quorate::{Failure, Handle, Reason};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const WARM_UP: Duration = Duration::from_millis(200);
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `load` at the leader. With `polls`, this thread never sleeps.
pub(super) fn measure(leader: &Handle, load: Load, polls: bool) -> Result<Sample> {
    closed_loop(leader, Load { time: WARM_UP, ..load }, polls)?;
    closed_loop(leader, load, polls)
}

fn closed_loop(leader: &Handle, load: Load, polls: bool) -> Result<Sample> {
    let command = vec![7; load.bytes];
    let mut latencies = Histogram::<u64>::new_with_max(TIMEOUT.as_nanos() as u64, 3)?;
    let propose = || (Instant::now(), leader.propose(&command));
    let start = Instant::now();
    let mut in_flight: VecDeque<_> = std::iter::repeat_with(propose).take(load.in_flight).collect();
    while let Some((proposed_at, pending)) = in_flight.pop_front() {
        let outcome = if polls { pending.spin_wait(TIMEOUT) } else { pending.wait() };
        let now = Instant::now();
        outcome.map_err(|failure| {
            let advice = match failure {
                Failure::Rejected(Reason::TimedOut) | Failure::Unknown(Reason::TimedOut) => {
                    ". Check the network and the load on the hosts, or raise --election-timeout"
                }
                _ => "",
            };
            anyhow!("a benchmark command failed: {failure}{advice}")
        })?;
        latencies.saturating_record((now - proposed_at).as_nanos() as u64);
        if now - start < load.time {
            in_flight.push_back(propose());
        }
    }
    Ok(Sample {
        commands_per_second: latencies.len() as f64 / start.elapsed().as_secs_f64(),
        commands: latencies.len(),
        p50_us: latencies.value_at_quantile(0.5) as f64 / 1e3,
        p99_us: latencies.value_at_quantile(0.99) as f64 / 1e3,
    })
}

/// Proposes commands in a closed loop until a new leader has committed one, and returns the longest
/// gap between two replies. Calls `on_ready` after the first reply.
pub(super) fn failover(follower: &Handle, on_ready: impl FnOnce()) -> Result<Duration> {
    follower.propose(&[7; 64]).wait()?;
    let old = follower.leader();
    on_ready();

    let start = Instant::now();
    let mut replied_at = start;
    let mut longest = Duration::ZERO;
    loop {
        ensure!(
            start.elapsed() < TIMEOUT,
            "failover did not complete: no new leader committed a command within {TIMEOUT:?}. \
             Check the network between the hosts"
        );
        let leader = follower.leader();
        if follower.propose(&[7; 64]).wait().is_ok() {
            longest = longest.max(replied_at.elapsed());
            replied_at = Instant::now();
            if leader.is_some() && leader != old {
                return Ok(longest);
            }
        }
    }
}
