//! The threads that serve client connections.

use crate::config::Config;
use anyhow::{Context, Result};
use quorate::sockets::{ClientThreads, EventLoops};
use std::sync::Arc;
use tokio::runtime::Runtime;

const FAILED: &str =
    "cannot start the client threads (check the limits on threads and open files with `ulimit -a`)";

/// Starts the runtime for handshakes, timers and background work.
pub(super) fn start(threads: ClientThreads) -> Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads.count)
        .thread_name("quorate-tasks")
        .on_thread_start(quorate_ffi::thread::avoid_dedicated_cores)
        .enable_all()
        .build()
        .context(FAILED)
}

pub(super) fn start_loops(config: &Config, threads: ClientThreads) -> Result<Arc<EventLoops>> {
    let ClientThreads { count, uses_replica_thread, .. } = threads;
    tracing::info!(count, uses_replica_thread, "starting the client threads");
    let spin = config.node_options().unstable.spin;
    Ok(EventLoops::start(threads, false, spin).context(FAILED)?.into())
}
