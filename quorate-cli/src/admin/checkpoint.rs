//! `quorate checkpoint`: takes a checkpoint on demand.

use crate::admin::access::unexpected;
use crate::admin::{self, AdminError, Cluster};
use crate::arguments::CheckpointArgs;
use crate::server::Server;
use anyhow::{Result, bail};
use quorate::admin::{Error, Reply, Request};
use quorate::backup::CheckpointTaken;
use std::process::ExitCode;
use std::time::Duration;

/// Runs the command.
///
/// # Errors
/// See [`take`].
pub fn run(args: &CheckpointArgs, server: &dyn Server) -> Result<ExitCode> {
    let cluster = Cluster::with_credentials(&args.addr, &args.credentials, server)?;
    let checkpoints = take(&cluster, args.timeout)?;
    for (address, taken) in cluster.addresses.iter().zip(checkpoints) {
        println!("{address}: slot {}, {} bytes", taken.slot, taken.bytes);
    }
    Ok(ExitCode::SUCCESS)
}

/// Has the replicas at all of the cluster's addresses take a checkpoint, concurrently.
///
/// # Errors
/// When a replica is unreachable, does not support checkpoints, or fails to write one in time.
pub fn take(cluster: &Cluster, timeout: Duration) -> Result<Vec<CheckpointTaken>> {
    // A frozen replica would otherwise only show at the end of the long timeout.
    for address in &cluster.addresses {
        let status = cluster.access.required_status(address);
        status.map_err(|error| admin::request_failed(cluster, address, &error))?;
    }
    std::thread::scope(|scope| {
        let start = |address| scope.spawn(move || take_one(cluster, address, timeout));
        let threads: Vec<_> = cluster.addresses.iter().map(String::as_str).map(start).collect();
        threads.into_iter().map(|thread| thread.join().expect("a request does not panic")).collect()
    })
}

fn take_one(cluster: &Cluster, address: &str, timeout: Duration) -> Result<CheckpointTaken> {
    let error = match cluster.access.request(address, &Request::Checkpoint, timeout) {
        Ok(Reply::Checkpoint(taken)) => return Ok(taken),
        Ok(other) => unexpected(&other),
        Err(AdminError::Failed(Error::InProgress(_))) => bail!(
            "timed out waiting for the checkpoint on {address}. It continues in the background; \
             use --timeout to wait longer"
        ),
        Err(AdminError::Failed(error)) => bail!(
            "the checkpoint failed on {address}: {}. Check that replica's disk and log output, \
             then run this command again",
            error.to_string().trim_start_matches("the checkpoint failed: ")
        ),
        Err(error) => error,
    };
    Err(admin::request_failed(cluster, address, &error))
}
