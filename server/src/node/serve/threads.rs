//! The threads that serve client connections.

use anyhow::{Context, Result};
use quorate::sockets::ClientThreads;
use tokio::runtime::Runtime;

pub(super) fn start(threads: ClientThreads) -> Result<Runtime> {
    let ClientThreads { count, uses_replica_thread, .. } = threads;
    tracing::info!(count, uses_replica_thread, "starting the client threads");
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(count)
        .thread_name("quorate-client")
        .on_thread_start(quorate_ffi::thread::avoid_dedicated_cores)
        .enable_all()
        .build()
        .context(
            "cannot start the client threads (check the limits on threads and open files with \
             `ulimit -a`)",
        )
}
