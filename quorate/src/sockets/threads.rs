//! [`ClientThreads`], the choice of threads for a client port.

/// With at least this many CPUs, client threads do all client I/O by default. That takes load off
/// the replica's thread but uses about a third more CPU time in total, so it only pays off with
/// spare cores.
const LARGE_HOST_CPUS: usize = 4;

/// Which threads serve client connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ClientThreads {
    /// The number of client threads.
    pub count: usize,
    /// Whether the replica's thread serves the connections instead, which saves two thread switches
    /// per request but limits the port to one core.
    pub uses_replica_thread: bool,
}

impl ClientThreads {
    /// Chooses for the `configured` number of threads. For 0, the choice follows the CPU affinity
    /// and the cgroup's CPU quota.
    #[must_use]
    pub fn choose(configured: usize) -> Self {
        Self::for_cpus(configured, std::thread::available_parallelism().map_or(1, usize::from))
    }

    fn for_cpus(configured: usize, cpus: usize) -> Self {
        match configured {
            // One CPU is left to the replica's thread.
            0 => Self {
                count: cpus.saturating_sub(1).clamp(1, 4),
                uses_replica_thread: cpus < LARGE_HOST_CPUS,
            },
            count => Self { count, uses_replica_thread: count == 1 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_hosts_and_a_single_client_thread_use_the_replica_thread() {
        let choose = |configured, cpus| {
            let threads = ClientThreads::for_cpus(configured, cpus);
            (threads.count, threads.uses_replica_thread)
        };
        let defaults = [1, 2, 3, 4, 64].map(|cpus| choose(0, cpus));
        assert_eq!(defaults, [(1, true), (1, true), (2, true), (3, false), (4, false)]);
        assert_eq!([choose(1, 64), choose(2, 2)], [(1, true), (2, false)]);
    }
}
