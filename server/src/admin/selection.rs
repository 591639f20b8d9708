//! Keeps a command for one local cluster from acting on another.
//!
//! All local clusters use the same ports by default, so the replica that answers may belong to a
//! different cluster than the one the user named. That can even change while a command is waiting.
//! Every command reads a replica's status just before it acts, so we check each status.

use crate::local::manifest::Manifest;
use quorate::status::Report;
use quorate_cli::admin::AdminError;
use quorate_cli::output::escape;
use quorate_cli::shell::quoted;
use std::path::{Path, PathBuf};

/// The local cluster that a command administers.
#[derive(Debug)]
pub(crate) struct Selection {
    directory: PathBuf,
    /// The client addresses of its original members.
    addresses: Vec<String>,
}

/// A local cluster's replicas keep their data in `DIRECTORY/replica-N/log`.
fn cluster_directory(data: &Path) -> Option<&Path> {
    data.ancestors().nth(2)
}

impl Selection {
    pub(crate) fn new(directory: &Path, manifest: &Manifest) -> Self {
        Self { directory: directory.into(), addresses: manifest.client_addresses() }
    }

    /// The local cluster that has a replica with this data directory, if any.
    pub(crate) fn owner_of(data: &Path) -> Option<Self> {
        let directory = cluster_directory(data)?;
        Some(Self::new(directory, &Manifest::read(directory).ok()??))
    }

    /// Fails if the replica at `address`, which sent `status`, is not part of this cluster.
    pub(crate) fn check(&self, address: &str, status: &Report) -> Result<(), AdminError> {
        let Self { directory: expected, addresses } = self;
        let data = Path::new(&status.server.directory);
        // Also check a short path such as `/data`, which cannot belong to the selected cluster.
        let Some(found) = cluster_directory(data).or(data.parent()) else { return Ok(()) };

        let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
        // Control characters in replies are escaped, so also accept the escaped form of the path.
        let escaped = PathBuf::from(escape(&expected.to_string_lossy()));
        if resolve(found) == resolve(expected) || found == escaped {
            return Ok(());
        }

        // A member that was added by hand may keep its data anywhere. We can still rule out a
        // replica of another local cluster, and one that has both the ID and the port of an
        // original member.
        let mut original_members = (1..).zip(addresses);
        if found.join(Manifest::FILE_NAME).exists()
            || original_members.any(|(node, original)| node == status.node.0 && original == address)
        {
            return Err(AdminError::OtherCluster(format!(
                "this replica belongs to another cluster (its data is in {}). Stop that cluster and \
                 start the one in {}, or use --addr if you meant the running cluster",
                escape(&status.server.directory),
                expected.display()
            )));
        }
        Ok(())
    }

    /// Advice to append to an error if none of the replicas answers.
    pub(crate) fn start_advice(&self) -> String {
        format!(
            ". If the cluster is not running, start it with `quorate cluster --dir {}`. If you meant \
             another cluster, pass its file with --config",
            quoted(&self.directory)
        )
    }
}
