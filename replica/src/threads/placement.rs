//! Dedicated cores: see [`crate::NodeOptions::dedicated_core`].

use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::io;

/// The cores that replicas of this process occupy.
static DEDICATED: Mutex<Vec<usize>> = Mutex::new(Vec::new());

/// The claim of the current thread to a core.
#[derive(Debug)]
pub(super) struct Dedicated(usize);

impl Dedicated {
    /// Pins the current thread to `core`.
    pub(super) fn claim(core: usize) -> io::Result<Self> {
        let unusable = |why: &str| {
            let text = format!("`dedicated_core` is {core}, {why}: choose another core");
            io::Error::new(io::ErrorKind::InvalidInput, text)
        };
        let mut dedicated = DEDICATED.lock();
        if dedicated.contains(&core) {
            return Err(unusable("which another replica of this process occupies"));
        }

        let mut only = CpuSet::new();
        if core < CpuSet::MAX_CPU {
            only.set(core);
        }
        sched_setaffinity(None, &only).map_err(|_| unusable("on which this process cannot run"))?;
        dedicated.push(core);
        Ok(Self(core))
    }
}

impl Drop for Dedicated {
    fn drop(&mut self) {
        DEDICATED.lock().retain(|core| *core != self.0);
    }
}

/// For a worker, which has inherited the affinity of the replica's thread: moves it to the other
/// cores of the process, or to all of them if there are no others.
pub(crate) fn leave_dedicated_cores() {
    let dedicated = DEDICATED.lock().clone();
    if dedicated.is_empty() {
        return;
    }
    let Ok(all) = sched_getaffinity(Some(rustix::process::getpid())) else { return };
    let mut others = all;
    dedicated.into_iter().for_each(|core| others.unset(core));
    // After a failure the worker shares the core of its replica, which only costs latency.
    let _ = sched_setaffinity(None, if others.count() > 0 { &others } else { &all });
}
