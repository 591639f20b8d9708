//! Reads this process's memory usage and CPU time, for `INFO`.

use procfs::ProcResult;
use procfs::process::Process;

/// The resources that this process uses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessUsage {
    /// CPU time spent in user mode.
    pub(crate) user_seconds: f64,
    /// CPU time spent in the kernel.
    pub(crate) system_seconds: f64,
    /// Resident memory.
    pub(crate) resident_bytes: u64,
    /// Highest value of `resident_bytes` so far.
    pub(crate) peak_bytes: u64,
}

impl ProcessUsage {
    /// Reads the current values.
    ///
    /// # Errors
    /// Fails if `/proc` is not available.
    pub(crate) fn now() -> ProcResult<Self> {
        let process = Process::myself()?;
        let stat = process.stat()?;
        let status = process.status()?;
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        let bytes = |kilobytes: Option<u64>| kilobytes.unwrap_or(0) * 1024;
        Ok(Self {
            user_seconds: seconds(stat.utime),
            system_seconds: seconds(stat.stime),
            resident_bytes: bytes(status.vmrss),
            peak_bytes: bytes(status.vmhwm),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_that_of_this_process() {
        let usage = ProcessUsage::now().unwrap();
        assert!((1 << 20..=usage.peak_bytes).contains(&usage.resident_bytes), "{usage:?}");
    }
}
