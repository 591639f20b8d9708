//! Reads this process's memory usage, CPU time and open file count.

use procfs::ProcResult;
use procfs::process::Process;

/// The resources that this process uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessUsage {
    /// CPU time spent in user mode.
    pub user_seconds: f64,
    /// CPU time spent in the kernel.
    pub system_seconds: f64,
    /// Resident memory.
    pub resident_bytes: u64,
    /// Highest value of `resident_bytes` so far.
    pub peak_bytes: u64,
    /// Open file descriptors.
    pub open_files: usize,
    /// When the process started, in seconds since the Unix epoch.
    pub started_at_seconds: f64,
}

impl ProcessUsage {
    /// Reads the current values.
    ///
    /// # Errors
    /// Fails if `/proc` is not available.
    pub fn now() -> ProcResult<Self> {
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
            open_files: process.fd_count()?,
            started_at_seconds: procfs::boot_time_secs()? as f64 + seconds(stat.starttime),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn usage_is_that_of_this_process() {
        let before = ProcessUsage::now().unwrap();
        let files: Vec<_> = (0..50).map(|_| File::open("/dev/null").unwrap()).collect();
        let usage = ProcessUsage::now().unwrap();
        // Other tests of this process open and close files too.
        assert!(usage.open_files >= files.len(), "{before:?} {usage:?}");
        assert!((1 << 20..=usage.peak_bytes).contains(&usage.resident_bytes), "{usage:?}");

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let age = now - usage.started_at_seconds;
        assert!((-2.0..3600.0).contains(&age), "started {age} seconds ago");
    }
}
