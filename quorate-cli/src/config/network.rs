//! Sets up the network between replicas from a configuration.

use super::{Config, RdmaConfig, TransportKind};
use anyhow::{Result, bail, ensure};
use quorate::{Builder, Replica};

/// Checks that every address has the form `HOST:PORT`, and that peer addresses are unique. Host
/// names are not resolved, because a member's name may only appear in DNS once it has started.
pub(super) fn check_addresses(config: &Config) -> Result<()> {
    let check = |key: &str, address: &str| {
        let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && !host.contains([' ', '/']) && port.parse::<u16>().is_ok()
        });
        ensure!(
            is_valid,
            "{key} is {address:?}, which is not a valid address: write it as HOST:PORT, with a \
             port number of at most 65535"
        );
        Ok(())
    };
    for member in &config.members {
        check(&format!("member.peer of replica {}", member.node), &member.peer)?;
        check(&format!("member.client of replica {}", member.node), &member.client)?;
        let mut others = config.members.iter().filter(|other| other.node != member.node);
        if let Some(other) = others.find(|other| other.peer == member.peer) {
            bail!(
                "replicas {} and {} have the same peer address, {}: give each its own",
                member.node,
                other.node,
                member.peer
            );
        }
    }
    for (key, address) in [
        ("replica.listen_peer", &config.replica.listen_peer),
        ("client.listen", &config.client.listen),
        ("client.listen_rdma", &config.client.listen_rdma),
        ("metrics.listen", &config.metrics.listen),
    ] {
        address.iter().try_for_each(|address| check(key, address))?;
    }
    Ok(())
}

/// Returns a replica builder with the network settings from `config`.
pub fn network(config: &Config) -> Builder {
    let builder = Replica::builder(config.replica.node);
    let mut builder = replicate_over(builder, config.replica.transport, &config.rdma);
    for member in &config.members {
        builder =
            builder.member(member.node, &member.peer).member_data(member.node, &member.client);
    }
    if let Some(listen) = &config.replica.listen_peer {
        builder = builder.listen(listen);
    }
    builder
}

/// Selects the transport between replicas. It must have passed [`crate::config::check_transport`].
fn replicate_over(builder: Builder, transport: TransportKind, _rdma: &RdmaConfig) -> Builder {
    match transport {
        #[cfg(feature = "rdma")]
        TransportKind::Rdma => {
            let builder = if _rdma.trusted_fabric { builder.trusted_fabric() } else { builder };
            builder.rdma_with(_rdma.adapter_options())
        }
        #[cfg(feature = "shm")]
        TransportKind::Shm => builder.shared_memory(shared_memory_file()),
        _ => builder,
    }
}

/// The file shared by all of this user's replicas. Its name includes the PID namespace, because we
/// can't reach processes in another namespace, such as a container. It also includes the layout
/// version, because the file survives upgrades. Replicas that end up with different files use TCP.
#[cfg(feature = "shm")]
fn shared_memory_file() -> std::path::PathBuf {
    use std::os::unix::fs::MetadataExt;
    let user = rustix::process::getuid().as_raw();
    // Without `/proc` the name does not matter: opening the file reads the same link, and fails.
    let namespace = std::fs::metadata("/proc/self/ns/pid").map_or(0, |file| file.ino());
    format!("/dev/shm/quorate-{user}-{namespace}-{}", quorate_transport_rdma::shm::FORMAT).into()
}
