//! `quorate checkpoint`: takes a checkpoint on demand.

use crate::admin::{self, AdminError};
use crate::arguments::CheckpointArgs;
use anyhow::{Result, bail};
use quorate::status::Status;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the command.
///
/// # Errors
/// See [`take`].
pub fn run(args: &CheckpointArgs) -> Result<ExitCode> {
    let statuses = take(&args.addr, Duration::from_secs(args.timeout))?;
    for (address, status) in args.addr.iter().zip(statuses) {
        let slot = status.checkpoints.newest_slot;
        let bytes = status.checkpoints.newest_bytes;
        println!("{address}: slot {slot}, {bytes} bytes");
    }
    Ok(ExitCode::SUCCESS)
}

/// Asks each replica to take a checkpoint, and waits until all of them have finished. Returns their
/// statuses.
///
/// # Errors
/// When a replica is unreachable, does not support checkpoints, or fails to write one in time.
pub fn take(addresses: &[String], timeout: Duration) -> Result<Vec<Status>> {
    let mut before = Vec::new();
    for address in addresses {
        let status = request(address, admin::required_status)?;
        if !status.checkpoints.supported {
            bail!(
                "the replica at {address} runs a state machine that does not support checkpoints. \
                 `quorate serve` always supports them, so check the address, and report a bug if \
                 it is correct"
            );
        }
        request(address, admin::begin_checkpoint)?;
        before.push(status);
    }

    let deadline = Instant::now() + timeout;
    addresses.iter().zip(&before).map(|(address, before)| wait(address, before, deadline)).collect()
}

/// Waits for a checkpoint that covers all slots applied at the time of the request.
fn wait(address: &str, before: &Status, deadline: Instant) -> Result<Status> {
    loop {
        let status = request(address, admin::required_status)?;
        let checkpoints = &status.checkpoints;
        if checkpoints.newest_slot >= before.applied_slot {
            return Ok(status.into());
        }
        if checkpoints.failed > before.checkpoints.failed {
            bail!(
                "the checkpoint failed on {address}: {}. Check that replica's disk and log \
                 output, then run this command again",
                checkpoints.error
            );
        }
        if Instant::now() >= deadline {
            bail!(
                "timed out waiting for the checkpoint on {address}. It continues in the \
                 background; use --timeout to wait longer"
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn request<T>(address: &str, send: impl FnOnce(&str) -> Result<T, AdminError>) -> Result<T> {
    send(address).map_err(|error| admin::request_failed(address, &error))
}
