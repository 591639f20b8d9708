//! Keeps a command for one local cluster from acting on another.
//!
//! All local clusters use the same ports by default, so the replica that answers may belong to a
//! different cluster than the one the user named. That can even change while a command is waiting.
//! Every command reads a replica's status just before it acts, so we check each status.

use crate::admin::AdminError;
use crate::config::Config;
use crate::local::manifest::Manifest;
use crate::output::escape;
use crate::shell::quoted;
use quorate::status::Report;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The directory and client addresses of the local cluster that this process administers, if any.
static SELECTED: OnceLock<(PathBuf, Vec<String>)> = OnceLock::new();

/// Records that this process administers the local cluster in `directory`.
pub(crate) fn select(directory: &Path, manifest: &Manifest) {
    SELECTED.get_or_init(|| (directory.into(), manifest.client_addresses()));
}

/// Selects the local cluster that the configuration `file` was written for. Does nothing for any
/// other file.
pub(crate) fn select_owner_of(file: &Path) {
    if let Ok(config) = Config::read(file)
        && let Some(directory) = cluster_directory(&config.replica.directory)
        && let Ok(Some(manifest)) = Manifest::read(directory)
    {
        select(directory, &manifest);
    }
}

/// A local cluster's replicas keep their data in `DIRECTORY/replica-N/log`.
fn cluster_directory(data: &Path) -> Option<&Path> {
    data.ancestors().nth(2)
}

/// Fails if the replica at `address`, which sent `status`, is not part of the selected cluster.
pub(crate) fn check(address: &str, status: &Report) -> Result<(), AdminError> {
    let Some((expected, addresses)) = SELECTED.get() else { return Ok(()) };
    let data = Path::new(&status.server.directory);
    // Also check a short path such as `/data`, which cannot belong to the selected cluster.
    let Some(found) = cluster_directory(data).or(data.parent()) else { return Ok(()) };

    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
    // Control characters in replies are escaped, so also accept the escaped form of the path.
    let escaped = PathBuf::from(escape(&expected.to_string_lossy()));
    if resolve(found) == resolve(expected) || found == escaped {
        return Ok(());
    }

    // A member that was added by hand may keep its data anywhere. We can still rule out a replica
    // of another local cluster, and one that has both the ID and the port of an original member.
    let mut original_members = (1..).zip(addresses);
    if found.join(Manifest::FILE_NAME).exists()
        || original_members.any(|(node, original)| node == status.node.0 && original == address)
    {
        return Err(AdminError::OtherCluster { found: data.into(), expected: expected.clone() });
    }
    Ok(())
}

/// Advice to append to an error if none of the selected cluster's replicas answers.
pub(crate) fn start_advice() -> Option<String> {
    let (directory, _) = SELECTED.get()?;
    Some(format!(
        ". If the cluster is not running, start it with `quorate cluster --dir {}`",
        quoted(directory)
    ))
}
