//! Works out how much memory a replica may use, and derives the default limit for its data set.

use crate::config::{CONNECTIONS_MAX, ClientConfig, Config};
use quorate_resp::BufferScale;
use rustix::process::{Resource, getrlimit};
use std::fs;
use std::path::Path;

/// Address space that a replica uses without data: its log, buffers and threads.
const ADDRESS_SPACE_BYTES: u64 = 768 << 20;
/// The amount of memory to assume if we can't find out.
const UNKNOWN_BYTES: u64 = 2 << 30;

/// The worst-case total of all queues and buffers in a three-replica cluster with default limits.
/// It has a fixed part and a part that is scaled down on small hosts. `docs/reference/limits.md`
/// has the breakdown.
const FIXED_BYTES: u64 = 384 << 20;
const SCALED_BYTES: usize = 3960 << 20;
/// The memory of each connection above the default limit: 64 KiB in the process, and 160 KiB of
/// socket buffers.
const CONNECTION_BYTES: u64 = 224 << 10;
/// The same for each connection to the Sentinel port, whose buffers are smaller.
const SENTINEL_CONNECTION_BYTES: u64 = 128 << 10;
/// The part of [`SCALED_BYTES`] from which connections borrow larger socket buffers.
const SOCKET_POOL_BYTES: usize = 480 << 20;
const SOCKET_POOL_BYTES_MIN: usize = 32 << 20;
/// The data limit if the buffers leave less than this, unless it exceeds an eighth of the memory.
const DATASET_BYTES_MIN: u64 = 64 << 20;

/// The size of the pool from which connections borrow larger socket buffers, in bytes.
#[must_use]
pub fn socket_pool_bytes(scale: BufferScale) -> usize {
    scale.of(SOCKET_POOL_BYTES).max(SOCKET_POOL_BYTES_MIN)
}

/// The data limit for a replica that may use `bytes` of memory. This is the formula in
/// `docs/reference/limits.md`, solved for `dataset_bytes_max`. If the buffers alone would not fit,
/// we assume that they are never all full at once.
fn limit_within(bytes: u64, client: &ClientConfig) -> u64 {
    let scale = BufferScale::new(bytes);
    let default = scale.of(CONNECTIONS_MAX) as u64;
    let connections = client.connections_max.map_or(default, |count| count as u64);
    let mut buffers = FIXED_BYTES + scale.of(SCALED_BYTES) as u64;
    buffers += CONNECTION_BYTES * connections.saturating_sub(default);
    if client.sentinel_port_offset.is_some() {
        buffers += SENTINEL_CONNECTION_BYTES * connections;
    }
    // Allow for three copies of the data at its hard limit, which is 1/16 above the soft limit.
    (bytes.saturating_sub(buffers) / (3 * 17) * 16).max(DATASET_BYTES_MIN.min(bytes / 8))
}

/// The data limit for a new cluster, in bytes; 0 for no limit.
#[must_use]
pub fn dataset_bytes_max(config: &Config) -> u64 {
    let bytes = config.limits.process_memory_bytes.unwrap_or_else(|| available_bytes(1));
    config.limits.dataset_bytes_max.unwrap_or(limit_within(bytes, &config.client))
}

/// The most data that this replica can hold at all, in bytes: a single copy, with only the fixed
/// buffers. The default limit is lower, because it also allows for checkpoints and busy clients.
#[must_use]
pub fn capacity(config: &Config) -> u64 {
    let bytes = config.limits.process_memory_bytes.unwrap_or_else(|| available_bytes(1));
    (bytes.saturating_sub(FIXED_BYTES) / 17 * 16).max(bytes / 2)
}

/// The memory available to each replica if `replicas` of them share this host.
#[must_use]
pub fn available_bytes(replicas: u64) -> u64 {
    let address_space = getrlimit(Resource::As).current;
    let limits = [
        machine_bytes().map(|bytes| bytes / replicas),
        cgroup_bytes().map(|bytes| bytes / replicas),
        address_space.map(|bytes| bytes.saturating_sub(ADDRESS_SPACE_BYTES)),
    ];
    limits.into_iter().flatten().min().unwrap_or(UNKNOWN_BYTES)
}

/// `MemTotal` from proc_meminfo(5).
fn machine_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kilobytes| kilobytes * 1024)
}

/// The lowest memory limit among this process's cgroups and their ancestors (cgroups(7), v1 and
/// v2). Inside a container, our own cgroup is the root of the mount.
fn cgroup_bytes() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let limits = groups.lines().filter_map(|line| {
        let (root, file, path) = match line.split_once(':')?.1.split_once(':')? {
            ("", path) => ("/sys/fs/cgroup", "memory.max", path),
            ("memory", path) => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", path),
            _ => return None,
        };
        let read = |group: &Path| fs::read_to_string(format!("{root}{}/{file}", group.display()));
        Path::new(path).ancestors().filter_map(|group| read(group).ok()?.trim().parse().ok()).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_shared_by_the_replicas_of_a_machine() {
        let one = available_bytes(1);
        let three = available_bytes(3);
        assert!(one > 0 && three > 0 && three <= one, "{one} {three}");
        assert!(machine_bytes().is_none_or(|bytes| three <= bytes / 3));
    }

    #[test]
    fn default_solves_the_formula_and_leaves_headroom_on_a_small_machine() {
        let limit = |gibibytes: u64, client| limit_within(gibibytes << 30, &client) >> 20;
        let defaults = [1, 2, 4, 8, 16, 64].map(|size| limit(size, ClientConfig::default()));
        assert_eq!(defaults, [97, 314, 750, 1_621, 3_777, 19_197]);
        let crowded = ClientConfig { connections_max: Some(10_000), ..Default::default() };
        assert_eq!(limit(1, crowded), 64);
        let sentinel = ClientConfig { sentinel_port_offset: Some(50), ..Default::default() };
        assert_eq!(limit(4, sentinel), 619);
    }
}
