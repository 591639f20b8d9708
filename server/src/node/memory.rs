//! The default limit for the data of a store.

use rustix::process::{Resource, getrlimit};
use std::fs;

/// Address space that a replica uses without data: its log, buffers and threads.
const ADDRESS_SPACE_BYTES: u64 = 768 << 20;
/// Memory without any information about the machine.
const UNKNOWN_BYTES: u64 = 2 << 30;

/// Half of the memory that this process may use, shared by `replicas` on this machine. The other
/// half is for the log, buffers, and pages that a checkpoint shares.
#[must_use]
pub fn default_limit(replicas: u64) -> u64 {
    let address_space = getrlimit(Resource::As).current;
    let limits = [
        machine_bytes().map(|bytes| bytes / replicas),
        control_group_bytes().map(|bytes| bytes / replicas),
        address_space.map(|bytes| bytes.saturating_sub(ADDRESS_SPACE_BYTES)),
    ];
    limits.into_iter().flatten().min().unwrap_or(UNKNOWN_BYTES) / 2
}

/// `MemTotal` of proc_meminfo(5).
fn machine_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kilobytes| kilobytes * 1024)
}

/// `memory.max` of the control group of this process (cgroups(7), version 2).
fn control_group_bytes() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let limit = fs::read_to_string(format!("/sys/fs/cgroup{path}/memory.max")).ok()?;
    limit.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_shared_by_the_replicas_of_a_machine() {
        let one = default_limit(1);
        let three = default_limit(3);
        assert!(one > 0 && three > 0 && three <= one, "{one} {three}");
        assert!(machine_bytes().is_none_or(|bytes| one <= bytes / 2));
    }
}
