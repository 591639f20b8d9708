//! A process's use of the CPU and of memory, from `/proc`.

use rustix::param::{clock_ticks_per_second, page_size};
use std::time::Duration;
use std::{fs, io};

/// Some fields of proc_pid_stat(5).
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// CPU time in user mode.
    pub user: Duration,
    /// CPU time in the kernel.
    pub system: Duration,
    /// How long after the host's boot the process started.
    pub started: Duration,
    /// The size of its address space.
    pub virtual_bytes: u64,
    /// Its resident memory.
    pub resident_bytes: u64,
}

impl Usage {
    /// Reads the figures of the process with this ID, or else of this one.
    ///
    /// # Errors
    /// Fails if the process is gone, or `/proc` is not available.
    pub fn of(process: Option<u32>) -> io::Result<Self> {
        let name = process.map_or("self".into(), |id| id.to_string());
        let stat = fs::read(format!("/proc/{name}/stat"))?;
        Self::parse(&String::from_utf8_lossy(&stat)).ok_or(io::ErrorKind::InvalidData.into())
    }

    fn parse(stat: &str) -> Option<Self> {
        // The second field is a name that may have spaces.
        let after_name = stat.rsplit_once(')')?.1;
        let field = |number: usize| after_name.split_whitespace().nth(number - 3)?.parse().ok();
        let time =
            |number| Some(Duration::from_secs(field(number)?) / clock_ticks_per_second() as u32);
        Some(Self {
            user: time(14)?,
            system: time(15)?,
            started: time(22)?,
            virtual_bytes: field(23)?,
            resident_bytes: field(24)? * page_size() as u64,
        })
    }
}

/// The most resident memory that this process has had, or `None` if `/proc` is not available.
#[must_use]
pub fn peak_resident_bytes() -> Option<u64> {
    let status = fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_that_of_this_process() -> io::Result<()> {
        let usage = Usage::of(Some(std::process::id()))?;
        assert!((1 << 20..usage.virtual_bytes).contains(&usage.resident_bytes), "{usage:?}");
        assert!(peak_resident_bytes() > Some(usage.resident_bytes / 2));
        Ok(())
    }
}
