//! Sets up the network between replicas from a configuration.

use super::{Config, RdmaConfig, TransportKind};
use quorate::{Builder, Replica};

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
        TransportKind::Rdma => builder.rdma_with(_rdma.adapter_options()),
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
