//! Adds a [`Hint`] to library errors, pointing to the server command or setting that fixes them.
//!
//! The library can only describe a remedy in general terms, because every application that embeds
//! it has different commands.

use quorate::StartError;
use quorate::errors::{NodeError, OpenError};
use quorate::repair::RecoverError;
use std::error::Error;
use std::io::ErrorKind;

/// An error that an operator can fix with a command or a setting.
pub trait Hint: Error {
    /// What to run or to configure, as a sentence without the final period.
    fn hint(&self) -> Option<String>;

    /// The message followed by the hint, on one line.
    fn with_hint(&self) -> String {
        self.hint().map_or_else(|| self.to_string(), |hint| format!("{self}. {hint}"))
    }
}

/// The first hint in a chain of errors.
#[must_use]
pub fn find(error: &anyhow::Error) -> Option<String> {
    fn of<E: Hint + 'static>(cause: &(dyn Error + 'static)) -> Option<String> {
        cause.downcast_ref::<E>()?.hint()
    }

    let types = [of::<StartError>, of::<OpenError>, of::<RecoverError>];
    error.chain().find_map(|cause| types.iter().find_map(|hint| hint(cause)))
}

impl Hint for StartError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Log(error) | Self::Restore(quorate::backup::RestoreError::Open(error)) => {
                error.hint()
            }
            Self::Node(NodeError::Protocol { .. }) => Some(
                "Check `protocol_max` under [replica], which limits the protocol version".into(),
            ),
            Self::MonitoringPort { .. } => Some("The setting is metrics.listen".into()),
            Self::Node(NodeError::Region(_)) => Some(
                "To make these buffers smaller, set `value_bytes_max` under [client] to less than \
                 8 MiB"
                    .into(),
            ),
            #[cfg(feature = "rdma")]
            Self::Transport(error) => rdma_hint(error.get_ref()?),
            _ => None,
        }
    }
}

#[cfg(feature = "rdma")]
fn rdma_hint(cause: &(dyn Error + 'static)) -> Option<String> {
    use quorate_transport_rdma::StartError;
    use quorate_transport_rdma::proof::ProofError;
    use quorate_transport_rdma::verbs::VerbsError;

    const NO_RDMA: &str = "To test RDMA on this host, run `quorate doctor`. To run without RDMA, \
                           set transport = \"tcp\" under [replica]";
    let hint = match cause.downcast_ref() {
        Some(StartError::Verbs(_) | StartError::Proof(ProofError::Verbs(_))) => NO_RDMA,
        Some(StartError::Required(_)) => {
            "To test RDMA on this host, run `quorate doctor`. To allow TCP, remove `required` under \
             [rdma], and QUORATE_REQUIRE_RDMA from the environment"
        }
        Some(StartError::Proof(_)) => {
            "To use active followers, set followers = \"active\" under [unstable]"
        }
        // Loading libibverbs fails before the transport starts.
        _ if cause.is::<VerbsError>() => NO_RDMA,
        _ => return None,
    };
    Some(hint.into())
}

impl Hint for OpenError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Io { action: "create the directory", source, .. } => match source.kind() {
                ErrorKind::PermissionDenied => {
                    "Run this as the replica's user. If the directory is missing, create it as \
                     root and make that user its owner, or set `directory` under [replica] to a \
                     writable path"
                }
                ErrorKind::AlreadyExists | ErrorKind::NotADirectory => {
                    "This path, or a part of it, exists but is not a directory. Check `directory` \
                     under [replica]"
                }
                _ => return None,
            },
            Self::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
                "The data directory and its files must belong to the user that runs the \
                 replica. If you restored it as root, fix the owner with `chown -R`"
            }
            Self::NotALog { directory, .. } if directory.join("log/superblock").exists() => {
                return Some(format!("Did you mean {}?", directory.join("log").display()));
            }
            Self::Exists { .. } => "With --config, the path is set by `directory` under [replica]",
            Self::SuperblockCorrupt { .. } => {
                "After the replica has rejoined, run `quorate member replace ID ID` so \
                 that it can vote again. If the others cannot form a quorum, see \
                 `quorate recover --help`"
            }
            Self::WeakFileSystem { .. } => {
                "If you accept that a reboot can lose writes, set storage_backend = \
                 \"emulated\" under [replica], or run `quorate cluster --storage-backend emulated`"
            }
            Self::OtherStorageBackend { .. } => "The setting is `storage_backend` under [replica]",
            Self::NotDax { .. } | Self::NoBoot { .. } => {
                "To change the backend, set storage_backend = \"file\" under \
                 [replica], or run `quorate cluster --storage-backend file`"
            }
            _ => return None,
        };
        Some(hint.into())
    }
}

impl Hint for RecoverError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Open(error) => return error.hint(),
            Self::IncompleteLog { .. } => {
                "To save the state as a backup, run `quorate replay DIR --to SLOT --export FILE`"
            }
            Self::TooFarAhead { .. } => "Pass the other directory with `--merge`",
            _ => return None,
        };
        Some(hint.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_follows_the_type_of_a_cause_and_never_its_text() {
        let cause =
            || OpenError::NoBoot { path: "id".into(), source: std::io::Error::other("gone") };
        let wrapped: [anyhow::Error; 3] =
            [cause().into(), StartError::Log(cause()).into(), RecoverError::Open(cause()).into()];
        for error in wrapped {
            assert!(
                find(&error.context("cannot start"))
                    .unwrap()
                    .contains("storage_backend = \"file\"")
            );
        }
        assert_eq!(find(&anyhow::anyhow!(cause().to_string())), None);
    }

    #[cfg(feature = "rdma")]
    #[test]
    fn a_missing_libibverbs_suggests_tcp() {
        use quorate_transport_rdma::verbs::VerbsError;
        let cause = VerbsError::NoLibrary { library: "libibverbs.so.1", why: "not found".into() };
        let hint = StartError::Transport(std::io::Error::other(cause)).hint().unwrap();
        assert!(hint.contains("transport = \"tcp\""), "{hint}");
    }
}
