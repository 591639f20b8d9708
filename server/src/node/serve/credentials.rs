//! Checks that the server's ports are protected, and that its credential files stay usable.

use crate::config::Config;
use crate::node::health::Health;
use anyhow::{Context, Result, bail};
use quorate::config::{ReplicaConfig, read_secret};
use quorate::{HostPort, Secret, sockets};
use quorate_resp as resp;
use quorate_resp::users::Users;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// Refuses to listen on non-loopback addresses without authentication.
pub(super) fn check_exposure(config: &Config) -> Result<()> {
    let ReplicaConfig { secret_file, tls_certificate, listen_peer, .. } = &config.replica;
    let Some(own) = config.member(config.replica.node) else { return Ok(()) };

    let mut missing = String::new();
    let peer = listen_peer.as_ref().unwrap_or(&own.peer);
    if secret_file.is_none() && tls_certificate.is_none() && is_exposed(config, peer) {
        missing += &format!(
            "Anyone who can reach {peer} could act as a replica: set `secret_file` in [replica].\n"
        );
    }
    if let (None, Some(client)) = (&config.client.users, exposed_client_port(config)) {
        missing += &format!(
            "Anyone who can reach {client} could read and delete all data: set `users` in \
             [client].\n"
        );
    }
    if !missing.is_empty() {
        bail!(
            "this replica would be open to its network without authentication.\n\
             {missing}`quorate setup HOST...` generates these files, along with TLS certificates. \
             To run the replica unprotected, set `trusted_network = true` in [replica]"
        );
    }
    Ok(())
}

/// Whether a port with this address is reachable from an untrusted network.
fn is_exposed(config: &Config, address: &HostPort) -> bool {
    // An invalid address is reported elsewhere.
    let resolved = sockets::listen_addresses(&address.to_string());
    !config.replica.trusted_network
        && resolved.is_ok_and(|all| !all.iter().all(|it| it.ip().to_canonical().is_loopback()))
}

/// The address of a client port that is reachable from an untrusted network, if there is one.
fn exposed_client_port(config: &Config) -> Option<String> {
    let (_, client) = config.client_port().ok().filter(|_| !config.replica.trusted_network)?;
    // The RDMA connection manager treats a loopback address as all devices.
    let over_rdma = config.client.listen_rdma.as_ref().map(|_| "this host's RDMA devices".into());
    if is_exposed(config, client) { Some(client.into()) } else { over_rdma }
}

/// Loads the client port's users. If the port is exposed to an untrusted network, no user may be
/// accessible without a password.
pub(super) fn users(config: &Config) -> Result<Users> {
    let Some(file) = &config.client.users else { return Ok(Users::default()) };
    let users = Users::open(file, resp::commands::exists)?;
    match exposed_client_port(config) {
        Some(_) => users.exposed().with_context(|| file.display().to_string()),
        None => Ok(users),
    }
}

/// Periodically checks that the users file and the secret file are still usable. Otherwise the
/// operator would only find out at the next restart. `in_use` is the secret that we started with.
pub(super) async fn watch_credentials(config: Config, in_use: Option<Secret>, health: Arc<Health>) {
    const INTERVAL: Duration = Duration::from_secs(2);
    let has_files = config.client.users.is_some() || config.replica.secret_file.is_some();
    let config = Arc::new(config);
    while has_files && !health.replica.is_stopped() {
        tokio::time::sleep(INTERVAL).await;
        let config = Arc::clone(&config);
        let check = crate::node::run_blocking(move || match check_credentials(&config) {
            Err(_) if is_out_of_descriptors() => None,
            conclusive => Some(conclusive),
        });
        let Some(Some(secret)) = check.await else { continue };
        let has_peers = || !health.replica.status().peers.is_empty();
        let error = match (secret, &in_use) {
            // Use a generic message, because the real error may quote the users file, and problems
            // can be read without logging in.
            (Err(_), _) => Some(
                "its users file or secret cannot be loaded; run `quorate config check` on its host",
            ),
            (Ok(Some(secret)), Some(in_use)) if !secret.overlaps(in_use) && has_peers() => Some(
                "its secret file no longer contains the secret that is in use, so its peers would \
                 reject it. Put the old secret back on a separate line, or restart all replicas \
                 at once with the new one",
            ),
            _ => None,
        };
        *health.checked.drift.file_error.lock() = error.map(String::from);
    }
}

/// Checks that the users file and the secret file load, and returns the secret.
fn check_credentials(config: &Config) -> Result<Option<Secret>> {
    users(config)?;
    Ok(config.replica.secret_file.as_ref().map(read_secret).transpose()?)
}

/// Whether this process has run out of file descriptors, in which case an error says nothing about
/// a particular file. We test this with `/`, because it always exists.
fn is_out_of_descriptors() -> bool {
    std::fs::File::open("/").is_err_and(|error| {
        matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
    })
}
