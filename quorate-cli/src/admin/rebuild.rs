//! `quorate rebuild`: replaces a diverged replica's state with a copy from its peers.

use super::status::explain;
use crate::admin::{self, AdminError};
use crate::arguments::RebuildArgs;
use anyhow::{Result, bail};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the command.
///
/// # Errors
/// When the replica is unreachable, has not diverged, or is not rebuilt in time.
pub fn run(args: &RebuildArgs) -> Result<ExitCode> {
    let address = &args.addr;
    let failed = |error: AdminError| admin::request_failed(address, &error);
    let deadline = Instant::now() + Duration::from_secs(args.timeout);
    let before = admin::required_status(address).map_err(failed)?;
    if !before.diverged {
        bail!(
            "replica {} has not detected any divergence from the majority, so there is nothing to \
             rebuild",
            before.node
        );
    }
    admin::begin_rebuild(address).map_err(failed)?;

    loop {
        std::thread::sleep(POLL_INTERVAL);
        let status = admin::required_status(address).map_err(failed)?;
        if !status.diverged {
            let slot = status.checkpoints.newest_slot;
            println!("replica {} was rebuilt from a peer's checkpoint at slot {slot}", status.node);
            return Ok(ExitCode::SUCCESS);
        }
        if Instant::now() >= deadline {
            bail!(
                "timed out waiting for the rebuild (see --timeout) after {} checkpoint(s) were \
                 received from peers. Replica {} reports: {}",
                status.checkpoints.received.saturating_sub(before.checkpoints.received),
                status.node,
                explain(&status)
            );
        }
    }
}
