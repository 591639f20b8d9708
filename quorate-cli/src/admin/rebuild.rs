//! `quorate rebuild`: replaces a diverged replica's state with a copy from its peers.

use crate::admin::access::unexpected;
use crate::admin::{self, AdminError, Cluster};
use crate::arguments::RebuildArgs;
use crate::server::Server;
use anyhow::{Result, bail};
use quorate::admin::{Error, Reply, Request};
use std::process::ExitCode;

/// Runs the command.
///
/// # Errors
/// When the replica is unreachable, has not diverged, or is not rebuilt in time.
pub fn run(args: &RebuildArgs, server: &dyn Server) -> Result<ExitCode> {
    let address = &args.addr;
    let cluster =
        Cluster::with_credentials(std::slice::from_ref(address), &args.credentials, server)?;
    let failed = |error: AdminError| admin::request_failed(&cluster, address, &error);
    let status = cluster.access.required_status(address).map_err(failed)?;
    let node = status.node;
    if !status.diverged {
        bail!(
            "replica {node} has not detected any divergence from the majority, so there is nothing \
             to rebuild"
        );
    }
    match cluster.access.request(address, &Request::Rebuild, args.timeout) {
        Ok(Reply::Rebuilt(slot)) => {
            println!("replica {node} was rebuilt from a peer's checkpoint at slot {slot}");
            Ok(ExitCode::SUCCESS)
        }
        Ok(other) => Err(failed(unexpected(&other))),
        Err(AdminError::Failed(Error::InProgress(progress))) => {
            bail!("timed out waiting for the rebuild (see --timeout) after {progress}")
        }
        Err(error) => Err(failed(error)),
    }
}
