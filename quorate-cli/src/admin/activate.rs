//! `quorate activate`: finishes a rolling upgrade by activating an application version.

use crate::admin::{self, AdminError};
use crate::arguments::ActivateArgs;
use anyhow::{Context, Result, bail};
use std::process::ExitCode;

/// Runs the command.
///
/// # Errors
/// When there is no leader, or a member does not support the version.
pub fn run(args: &ActivateArgs) -> Result<ExitCode> {
    let polls = admin::poll_members(&args.cluster.addresses()?);
    let leader = admin::transfer::leader(&polls);
    let (address, _) = leader.with_context(|| admin::missing_leader(&polls))?;

    let version = args.version;
    match admin::activate(&address, version) {
        Ok(()) => println!("application version {version} is active"),
        Err(AdminError::Declined(reason)) => bail!("{reason}"),
        Err(error @ (AdminError::Reply(_) | AdminError::Io(_))) => bail!(
            "version {version} may or may not have been activated ({error}); run this command \
             again before you roll back any replica"
        ),
        Err(error) => return Err(admin::request_failed(&address, &error)),
    }
    Ok(ExitCode::SUCCESS)
}
