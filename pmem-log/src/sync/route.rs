//! Chooses between a direct write and the sync worker, by their measured latencies.
//!
//! A direct write is normally faster. But unless the device supports FUA, the kernel finishes it on
//! a worker that is bound to one CPU. If that CPU is busy, the write takes a scheduler tick: 4 ms
//! on a machine where the sync worker, which can run anywhere, takes 0.2 ms.

/// The way that a group takes to the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    Direct,
    Worker,
}

/// One in this many groups goes to the worker in any case, to keep its latency up to date.
const GROUPS_PER_SAMPLE: u32 = 256;
/// Each sample contributes one part in this many to the worker's mean latency.
const RECENT_SAMPLES: i64 = 8;
/// The credit is capped at this many of the worker's latencies, both above and below zero.
const CREDIT_MAX: i64 = 64;
/// Trying out direct writes may cost one part in this many of the time.
const TRIAL_SHARE: i64 = 64;

/// Direct writes continue while they have saved more time than they have lost.
#[derive(Debug, Default)]
pub(crate) struct Router {
    worker_nanos: i64,
    credit_nanos: i64,
    /// Direct writes since the last sample of the worker.
    direct_groups: u32,
}

impl Router {
    pub(crate) fn next(&self) -> Route {
        let is_direct = self.credit_nanos > 0 && self.direct_groups < GROUPS_PER_SAMPLE;
        if is_direct { Route::Direct } else { Route::Worker }
    }

    /// Records the latency of a group that could have taken either route.
    pub(crate) fn on_durable(&mut self, route: Route, nanos: u64) {
        let nanos = nanos.min(u32::MAX.into()) as i64;
        let earned = match route {
            Route::Direct => {
                self.direct_groups += 1;
                self.worker_nanos - nanos
            }
            Route::Worker => {
                self.direct_groups = 0;
                let samples = if self.worker_nanos == 0 { 1 } else { RECENT_SAMPLES };
                self.worker_nanos += (nanos - self.worker_nanos) / samples;
                self.worker_nanos / TRIAL_SHARE
            }
        };
        let most = CREDIT_MAX * self.worker_nanos;
        self.credit_nanos = (self.credit_nanos + earned).clamp(-most, most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the mean latency of many groups, if the worker takes 200 µs.
    fn mean_micros(router: &mut Router, direct_micros: u64) -> u64 {
        const GROUPS: u64 = 100_000;
        let write = |_| {
            let route = router.next();
            let micros = if route == Route::Direct { direct_micros } else { 200 };
            router.on_durable(route, micros * 1_000);
            micros
        };
        (0..GROUPS).map(write).sum::<u64>() / GROUPS
    }

    #[test]
    fn faster_route_wins() {
        let mut router = Router::default();
        for (direct_micros, best) in [(130, 130), (4_000, 200), (130, 130), (230, 200)] {
            let mean = mean_micros(&mut router, direct_micros);
            assert!(mean <= best + 4, "{mean} µs if a direct write takes {direct_micros} µs");
        }
    }
}
