//! Checks that this build and the storage backends support what a configuration asks for.

use super::{Config, Followers, TransportKind};
use anyhow::{Result, bail};
use quorate::options::StorageBackend;

/// Checks that this build includes the transport.
///
/// # Errors
/// If it does not. The message lists the alternatives.
pub fn check_transport(transport: TransportKind) -> Result<()> {
    match transport {
        TransportKind::Rdma if !cfg!(feature = "rdma") => {
            bail!(
                "this build does not include RDMA: remove this option to use only TCP, or build \
                 with the feature `rdma`"
            )
        }
        TransportKind::Shm if !cfg!(feature = "shm") => {
            bail!(
                "this build does not include shared memory: use tcp, or build with the feature \
                 `shm`"
            )
        }
        TransportKind::Tcp | TransportKind::Rdma | TransportKind::Shm => Ok(()),
    }
}

/// Checks that a segment size is valid for every storage backend. The log itself only checks this
/// when it is opened.
pub(super) fn check_segment(bytes: u64) -> Result<()> {
    if (16 << 10..=1 << 30).contains(&bytes) && bytes.is_multiple_of(4096) {
        return Ok(());
    }
    bail!("{bytes} is not a valid segment size: use a multiple of 4096 from 16 KiB to 1 GiB")
}

/// Checks that the follower mode is compatible with the transport and the storage backend.
///
/// # Errors
/// If it is not. The message says what to change.
pub fn check_followers(Config { replica, unstable, .. }: &Config) -> Result<()> {
    if unstable.followers == Followers::Active {
        return Ok(());
    }
    if replica.transport == TransportKind::Tcp {
        bail!(
            "passive followers require transport = \"rdma\" or \"shm\": change the transport, or \
             set followers = \"active\""
        );
    }
    let reason = match replica.storage_backend {
        StorageBackend::Memory => return Ok(()),
        StorageBackend::Dax => "DAX memory cannot be registered with the RDMA device",
        StorageBackend::Emulated => "a vote must survive a crash of all processes",
        _ => "a vote must survive power failure",
    };
    bail!(
        "passive followers vote as soon as an entry is in their RAM, so they cannot be used with \
         storage_backend = \"{}\" ({reason}): set storage_backend = \"memory\" or followers = \
         \"active\"",
        replica.storage_backend
    )
}
