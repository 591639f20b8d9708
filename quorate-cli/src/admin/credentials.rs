//! Finds the login and the CA that administrative commands use.
//!
//! Environment variables take precedence. Anything they don't set comes from the configuration file
//! that selected the cluster. If a command is given only an address, we use the default
//! configuration file, but only if it lists that address. That way the admin password is never sent
//! to a different cluster.

use super::AdminError;
use crate::config::{Config, location};
use quorate_resp::tls::client::{
    CA_VARIABLE, CERTIFICATE_VARIABLE, ClientFiles, KEY_VARIABLE, LOGIN_VARIABLE,
};
use std::path::PathBuf;
use std::sync::OnceLock;

/// The configuration of the cluster that this process administers.
static SELECTED: OnceLock<Config> = OnceLock::new();

/// Makes all later requests of this process use the credentials in `config`. Only the first call
/// has an effect.
pub fn select(config: &Config) {
    SELECTED.get_or_init(|| config.clone());
}

/// The configuration with the credentials for `address`.
fn config_for(address: &str) -> Option<&'static Config> {
    static DEFAULT: OnceLock<Option<Config>> = OnceLock::new();
    let read = || Config::read(&location::default_file()).ok();
    SELECTED.get().or_else(|| {
        let default = DEFAULT.get_or_init(read).as_ref()?;
        let is_listed = default.members.iter().any(|member| member.client == address);
        // Select the file, so that its credentials are also used for members that we discover
        // through this replica.
        is_listed.then(|| SELECTED.get_or_init(|| default.clone()))
    })
}

/// The credentials to send to a replica.
pub(super) struct Credentials {
    /// `USER:PASSWORD`, or the password of the default user.
    pub(super) login: Option<String>,
    /// `None` for plaintext.
    pub(super) tls: Option<ClientFiles>,
}

impl Credentials {
    /// The credentials for the replica at `address`.
    pub(super) fn find(address: &str) -> Result<Self, AdminError> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let path = |name| variable(name).map(PathBuf::from);
        let config = config_for(address);

        let login_file = config.and_then(|config| config.client.admin_login_file.as_ref());
        let login = match (variable(LOGIN_VARIABLE), login_file) {
            (Some(login), _) => Some(login.to_string_lossy().into_owned()),
            (None, Some(file)) => {
                let text = std::fs::read_to_string(file)
                    .map_err(|error| AdminError::LoginFile { file: file.clone(), error })?;
                Some(text.trim_end_matches(['\r', '\n']).to_owned())
            }
            (None, None) => None,
        };

        let mut ca = path(CA_VARIABLE);
        let mut identity = match (path(CERTIFICATE_VARIABLE), path(KEY_VARIABLE)) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                let error =
                    format!("set both {CERTIFICATE_VARIABLE} and {KEY_VARIABLE}, or neither");
                return Err(AdminError::Tls(error));
            }
        };
        if let Some(Config { replica, client, .. }) = config
            && client.tls_certificate.is_some()
        {
            // While a cluster migrates to TLS, some replicas have no certificate yet.
            if client.tls_only || login.is_some() {
                ca = ca.or(replica.tls_ca.clone()).or(client.tls_ca.clone());
            }
            // Never send a password in plaintext to a replica that is known to support TLS.
            if ca.is_none() && login.is_some() {
                return Err(AdminError::NoTls);
            }
            if client.tls_ca.is_some() && client.tls_ca == replica.tls_ca {
                identity =
                    identity.or(replica.tls_certificate.clone().zip(replica.tls_key.clone()));
            }
        }
        Ok(Self { login, tls: ca.map(|ca| ClientFiles { ca, identity }) })
    }
}
