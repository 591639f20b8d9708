//! Records what else was happening on the machine during a measurement, which decides whether the
//! result is valid.

use serde::Serialize;
use std::fmt;

/// The state of the machine during a measurement.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Conditions {
    /// Cores that the benchmark may use.
    pub cores: usize,
    /// Load average of the last minute. It includes the benchmark, so validity ignores it.
    pub load_average: f64,
    /// Cores that other processes used.
    pub other_work_cores: f64,
    /// Steal time, in cores: CPU time that the hypervisor took from this virtual machine.
    pub steal_cores: f64,
    /// Median time to write and sync one page.
    pub fdatasync_us: f64,
    /// Median TCP round trip on loopback.
    pub round_trip_us: f64,
    /// Whether the benchmark was built with debug assertions.
    pub debug_build: bool,
}

impl Conditions {
    /// Limit of [`Self::other_work_cores`] for a valid figure.
    pub const OTHER_WORK_CORES_MAX: f64 = 0.1;
    /// Limit of the steal time of each core. The benchmark's own wake-ups and syncs cause some.
    const STEAL_SHARE_MAX: f64 = 0.1;

    /// Whether a figure that was measured under these conditions is valid.
    #[must_use]
    pub fn are_valid(&self) -> bool {
        self.other_work_cores <= Self::OTHER_WORK_CORES_MAX
            && self.steal_cores <= Self::STEAL_SHARE_MAX * self.cores as f64
            && !self.debug_build
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} cores, load {:.1}, other work {:.2}, steal {:.2}, fdatasync {:.0} µs, round trip \
             {:.0} µs{}",
            self.cores,
            self.load_average,
            self.other_work_cores,
            self.steal_cores,
            self.fdatasync_us,
            self.round_trip_us,
            if self.debug_build { ", debug build" } else { "" },
        )
    }
}
