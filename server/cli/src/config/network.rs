//! The network between replicas that a configuration describes.

use super::{Config, RdmaConfig, TransportKind};
use quorate::{Builder, Replica};

/// A replica with the network of the configuration.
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

/// Selects the transport between replicas, which [`crate::config::check_transport`] has accepted.
fn replicate_over(builder: Builder, transport: TransportKind, _rdma: &RdmaConfig) -> Builder {
    match transport {
        #[cfg(feature = "rdma")]
        TransportKind::Rdma => builder.rdma_with(_rdma.adapter_options()),
        #[cfg(feature = "shm")]
        TransportKind::Shm => builder.shared_memory(shared_memory_file()),
        _ => builder,
    }
}

/// The file that all replicas of this user share. Its name has the PID namespace, since processes
/// of another one, such as a container, cannot be reached. It also has the version of the layout,
/// since the file outlasts an upgrade; replicas with different files use TCP.
#[cfg(feature = "shm")]
fn shared_memory_file() -> std::path::PathBuf {
    use std::os::unix::fs::MetadataExt;
    let user = rustix::process::getuid().as_raw();
    // Without `/proc` the name does not matter: opening the file reads the same link, and fails.
    let namespace = std::fs::metadata("/proc/self/ns/pid").map_or(0, |file| file.ino());
    format!("/dev/shm/quorate-{user}-{namespace}-{}", quorate_transport_rdma::shm::FORMAT).into()
}
