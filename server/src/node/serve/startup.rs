//! Builds the replica and the settings of its front end from the configuration.

use super::credentials::{check_exposure, users, watch_credentials};
use super::ports;
use crate::config::{ClientConfig, Config};
use crate::node::drift::Drift;
use crate::node::health::{Checked, Health};
use anyhow::Result;
use quorate::config::read_secret;
use quorate::sockets::EventLoops;
use quorate::tls::TlsFiles;
use quorate::{Builder, Replica};
use quorate_cli::logging;
use quorate_machine::KvMachine;
use quorate_resp as resp;
use quorate_resp::pubsub::Publisher;
use quorate_store::Limits;
use std::sync::Arc;

/// Checks what [`super::serve`] would build from `config`, without starting it.
///
/// # Errors
/// If a file or an address is unusable. The message gives the first one and says what to do.
pub fn check_files(config: &Config) -> Result<()> {
    check_exposure(config)?;
    users(config)?;
    config.check_start()?;
    client_certificate_files(config).iter().try_for_each(TlsFiles::check)?;
    config.warn_about_open_users();
    config.check_keys_are_private()
}

/// Opens the log, and starts the replica. `clients` is the address of its client port.
pub(super) async fn start(
    config: &Config,
    settings: &resp::Settings,
    (loops, clients): (&EventLoops, std::net::SocketAddr),
    publisher: Publisher,
    statistics: &Arc<resp::Statistics>,
) -> Result<(Replica, Arc<Health>)> {
    let machine = KvMachine::new(Limits::default());
    #[cfg(feature = "scripts")]
    let machine = machine.with_interpreter(resp::scripts::Runner::new(
        settings,
        publisher.broker(),
        &[crate::SCRIPT_WORKER],
    ));
    let machine = machine.with_observer(publisher);
    let keyspace = machine.keyspace();
    let checked = Checked {
        directory: Some(config.replica.directory.clone()),
        users: Arc::clone(&settings.users),
        statistics: Arc::clone(statistics),
        drift: Drift::new(config),
        outage_timeout: config.client.outage_timeout.unwrap_or(crate::config::OUTAGE_TIMEOUT),
    };
    let mut builder = replica_builder(config, settings)?;
    if let Some(front_end) = loops.front_end() {
        builder = builder.front_end(front_end);
    }
    // Read the secret first, so that a change is noticed even if opening the log takes minutes.
    let secret = config.replica.secret_file.as_ref().and_then(|file| read_secret(file).ok());
    let replica = builder.start(machine)?;
    let handle = replica.handle();
    let health = Health::new(handle.clone(), keyspace, checked);
    tokio::spawn(watch_credentials(config.clone(), secret, Arc::clone(&health)));
    let status = handle.status();
    tracing::info!(
        node = config.replica.node,
        %clients,
        peers = config.member(config.replica.node).map(|own| tracing::field::display(&own.peer)),
        storage_backend = %status.storage_backend,
        "listening for clients; with this storage backend, {}",
        status.durability.guarantee()
    );
    if status.durability == quorate::options::Durability::Volatile {
        tracing::warn!(
            "storage_backend is `memory`, so this replica loses all its data when the process \
             exits. To keep data on disk, use `file`"
        );
    }
    Ok((replica, health))
}

fn replica_builder(config: &Config, settings: &resp::Settings) -> Result<Builder> {
    let mut builder = config.with_defaults().builder()?;
    if let Some(tls) = &settings.tls {
        builder = builder.client_tls(tls.certificates.clone());
    }
    Ok(builder)
}

pub(super) fn front_end_settings(config: &Config) -> Result<resp::Settings> {
    let users = Arc::new(users(config)?);
    let tls = client_certificate_files(config)
        .map(TlsFiles::open)
        .transpose()?
        .map(|certificates| resp::Tls { certificates, is_required: config.client.tls_only });
    let idle_timeout = config.client.idle_timeout.unwrap_or_default();
    Ok(resp::Settings {
        max_clients: ports::max_clients(config),
        request_timeout: config.node_options().request_timeout,
        batch_time: config.node_options().request_timeout / 5,
        idle_timeout: Some(idle_timeout).filter(|timeout| !timeout.is_zero()),
        users,
        allows_scripts: config.client.scripts,
        sentinel_name: config.client.sentinel_name.clone(),
        tls,
        log_filter: logging::filter().map(|it| Arc::new(ProcessFilter(it)) as _),
        ..resp::Settings::default()
    })
}

/// The files for client TLS, if the configuration enables it.
fn client_certificate_files(config: &Config) -> Option<TlsFiles> {
    let ClientConfig { tls_certificate, tls_key, tls_ca, .. } = config.client.clone();
    let address = config.client_address(config.replica.node)?;
    Some(TlsFiles::clients(tls_certificate?, tls_key?, tls_ca).address(address))
}

/// Lets `CONFIG SET loglevel` change the process's filter.
#[derive(Debug)]
struct ProcessFilter(&'static logging::Filter);

impl resp::LogFilter for ProcessFilter {
    fn get(&self) -> String {
        self.0.get()
    }

    fn set(&self, filter: &str) -> Result<(), String> {
        self.0.set(filter)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn filter_protects_the_audit_log() {
        assert_eq!(quorate_cli::logging::AUDIT_TARGET, quorate_resp::AUDIT_TARGET);
    }
}
