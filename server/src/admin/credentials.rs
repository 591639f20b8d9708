//! Finds the login and the CA for the server's Redis port.
//!
//! Environment variables take precedence. Anything they don't set comes from the configuration file
//! that selected the cluster.

use super::tls::{
    self, CA_VARIABLE, CERTIFICATE_VARIABLE, ClientFiles, KEY_VARIABLE, LOGIN_VARIABLE,
};
use crate::config::Config;
use quorate_cli::admin::AdminError;
use std::io;
use std::path::{Path, PathBuf};

/// The credentials to send to a replica.
pub(super) struct Credentials {
    /// `USER:PASSWORD`, or the password of the default user.
    pub(super) login: Option<String>,
    /// `None` for plaintext.
    pub(super) tls: Option<ClientFiles>,
}

impl Credentials {
    /// The credentials for the cluster that `config` describes.
    pub(super) fn find(config: Option<&Config>) -> Result<Self, AdminError> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let path = |name| variable(name).map(PathBuf::from);

        let login_file = config.and_then(|config| config.client.admin_login_file.as_ref());
        let login = match (variable(LOGIN_VARIABLE), login_file) {
            (Some(login), _) => Some(login.to_string_lossy().trim().to_owned()),
            (None, Some(file)) => {
                let text = quorate::text::read(file).map_err(|error| unreadable(file, &error))?;
                Some(text.trim().to_owned())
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
                return Err(AdminError::Refused(error));
            }
        };
        if let Some((replica, client)) = config.map(|config| (&config.replica, &config.client))
            && client.tls_certificate.is_some()
        {
            // While a cluster migrates to TLS, some replicas have no certificate yet.
            if client.tls_only || login.is_some() {
                ca = ca.or(replica.tls_ca.clone()).or(client.tls_ca.clone());
            }
            // Never send a password in plaintext to a replica that is known to support TLS.
            if ca.is_none() && login.is_some() {
                return Err(tls::required());
            }
            if client.tls_ca.is_some() && client.tls_ca == replica.tls_ca {
                identity =
                    identity.or(replica.tls_certificate.clone().zip(replica.tls_key.clone()));
            }
        }
        Ok(Self { login, tls: ca.map(|ca| ClientFiles { ca, identity }) })
    }
}

fn unreadable(file: &Path, error: &io::Error) -> AdminError {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => "Run this command as the file's owner",
        _ => "Check client.admin_login_file",
    };
    AdminError::Credentials(format!(
        "cannot read the login from {}: {error}. {advice}, or set {LOGIN_VARIABLE}=USER:PASSWORD",
        file.display()
    ))
}
