//! Helpers for picking addresses for benchmark processes and waiting until they are ready.

use anyhow::{Context, Result, bail};
pub(crate) use quorate_support::server::Process;
use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, Instant};

/// How long a server may take to start, even with a large state.
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn ids(processes: &[Process]) -> Vec<u32> {
    processes.iter().map(Process::id).collect()
}

pub(crate) fn loopback(port: u16) -> String {
    format!("{}:{port}", Ipv4Addr::LOCALHOST)
}

/// Returns `address` if it is unused, so that a benchmark never writes to somebody else's server.
pub(crate) fn unused(address: String) -> Result<String> {
    TcpListener::bind(&address).with_context(|| {
        format!("cannot listen on {address}; choose other ports with --base-port")
    })?;
    Ok(address)
}

/// Retries `attempt` until it returns a result.
pub(crate) fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> Result<T> {
    let start = Instant::now();
    while start.elapsed() < START_TIMEOUT {
        if let Some(result) = attempt() {
            return Ok(result);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    bail!("timed out after {START_TIMEOUT:?} waiting for {what}")
}
