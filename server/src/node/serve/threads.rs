//! The threads that serve client connections.

use anyhow::{Context, Result};
use tokio::runtime::Runtime;

/// With at least this many CPUs, client threads do all client I/O by default. That takes load off
/// the replica's thread but uses about a third more CPU time in total, so it only pays off with
/// spare cores.
const LARGE_HOST_CPUS: usize = 4;

/// Which threads serve client connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ClientThreads {
    count: usize,
    /// Whether busy connections move to the replica's thread, which saves two thread switches per
    /// request but limits the server to one core.
    pub(super) uses_replica_thread: bool,
}

impl ClientThreads {
    /// Starts the threads. `configured` is `client.threads`.
    pub(super) fn start(configured: usize) -> Result<(Self, Runtime)> {
        // This honours the CPU affinity and the cgroup's CPU quota.
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = Self::choose(configured, cpus);
        let Self { count, uses_replica_thread } = threads;
        tracing::info!(cpus, count, uses_replica_thread, "starting the client threads");
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name("quorate-client")
            .on_thread_start(quorate_ffi::thread::avoid_dedicated_cores)
            .enable_all()
            .build()
            .context(
                "cannot start the client threads (check the limits on threads and open files with \
                 `ulimit -a`)",
            )?;
        Ok((threads, runtime))
    }

    fn choose(configured: usize, cpus: usize) -> Self {
        match configured {
            0 => Self {
                count: quorate_ffi::thread::default_client_threads(cpus),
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
            let threads = ClientThreads::choose(configured, cpus);
            (threads.count, threads.uses_replica_thread)
        };
        let defaults = [1, 2, 3, 4, 64].map(|cpus| choose(0, cpus));
        assert_eq!(defaults, [(1, true), (1, true), (2, true), (3, false), (4, false)]);
        assert_eq!([choose(1, 64), choose(2, 2)], [(1, true), (2, false)]);
    }
}
