//! Turns a configuration into the options of a remote client.

#[cfg(feature = "rdma")]
use super::TransportKind;
use super::{Config, ConfigError};
use crate::ClientOptions;
use crate::client::ClientNetwork;
use crate::tls::ClientTls;
use serde::de::IgnoredAny;
use std::path::Path;

impl ClientOptions {
    /// Takes the addresses, the secret, the TLS files and the transport from a
    /// [configuration file](crate::config). That may be a replica's file, or one with only the
    /// `[[member]]` tables and `[remote]`.
    ///
    /// # Errors
    /// If the file is invalid, or as [`Config::client_options`].
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let (config, IgnoredAny) = Config::read_unchecked(path.as_ref())?;
        config.client_options().map_err(|error| error.at(path.as_ref().display()))
    }
}

impl Config {
    /// Returns the options for a [`Client`](crate::Client) of this cluster. This reads the clients'
    /// secret, but never that of the replicas.
    ///
    /// # Errors
    /// If there is no `[remote]` section or no client address, or a file is unusable.
    pub fn client_options(&self) -> Result<ClientOptions, ConfigError> {
        let Some(remote) = &self.remote else {
            bail!("there is no [remote] section: add one, here and in the file of each replica");
        };
        let addresses = self.members.iter().filter_map(|member| member.client.as_ref());
        let mut options = ClientOptions::new(addresses);
        if options.addresses.is_empty() {
            bail!("there is no address to connect to: set `client` in each [[member]] table");
        }
        if let Some(file) = &remote.secret_file {
            options.read_secret(file).map_err(|error| error.at("remote.secret_file"))?;
        }

        let replica = &self.replica;
        let identity = match (&remote.tls_certificate, &remote.tls_key) {
            (None, None) => replica.tls_certificate.as_ref().zip(replica.tls_key.as_ref()),
            (Some(certificate), Some(key)) => Some((certificate, key)),
            _ => bail!("set both remote.tls_certificate and remote.tls_key, or neither"),
        };
        let tls = match (identity, remote.tls_ca.as_ref().or(replica.tls_ca.as_ref())) {
            (Some((certificate, key)), Some(ca)) => {
                Some(ClientTls::from_files(certificate, key, ca))
            }
            (None, Some(ca)) => Some(ClientTls::from_ca_file(ca)),
            (Some(_), None) => bail!("a client must verify the replicas: set remote.tls_ca"),
            (None, None) => None,
        };
        options.tls_files = tls.transpose().map_err(ConfigError::new)?;

        options.traffic_class = self.rdma.traffic_class;
        options.network = match replica.transport {
            #[cfg(feature = "rdma")]
            TransportKind::Rdma => ClientNetwork::Rdma,
            #[cfg(feature = "shm")]
            TransportKind::Shm => ClientNetwork::SharedMemory(self.shared_memory_file()),
            _ => ClientNetwork::Tcp,
        };
        Ok(options)
    }
}
