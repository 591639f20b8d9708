//! `quorate activate`: finishes a rolling upgrade by activating an application version.

use crate::admin::{self, AdminError, Cluster};
use crate::arguments::ActivateArgs;
use crate::server::Server;
use anyhow::{Context, Result, bail};
use quorate::admin::{Error, Request};
use std::process::ExitCode;
use std::time::Duration;

/// How long a replica tries to activate a version before it replies.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the command.
///
/// # Errors
/// When there is no leader, or a member does not support the version.
pub fn run(args: &ActivateArgs, server: &dyn Server) -> Result<ExitCode> {
    let cluster = Cluster::select(&args.cluster, &[], server)?;
    let polls = cluster.poll_members();
    let (address, _) = admin::coordinator(&polls).with_context(|| admin::missing_leader(&polls))?;

    let version = args.version;
    match cluster.access.request(address, &Request::Activate { version }, TIMEOUT) {
        Ok(_) => println!("application version {version} is active"),
        Err(AdminError::Failed(Error::Rejected(reason))) => bail!("{reason}"),
        Err(error) if error.is_rejection() => {
            return Err(admin::request_failed(&cluster, address, &error));
        }
        Err(error) => bail!(
            "version {version} may or may not have been activated ({error}); run this command \
             again before you roll back any replica"
        ),
    }
    Ok(ExitCode::SUCCESS)
}
