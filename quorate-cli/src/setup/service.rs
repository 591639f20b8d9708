//! The files that `quorate setup --service NAME` generates for a service that embeds the library.

use super::{CA_CERTIFICATE, Host, SECRET};
use anyhow::{Error, Result, ensure};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

pub(super) const ADMIN_SECRET: &str = "admin.secret";
pub(super) const CLIENT_SECRET: &str = "client.secret";
pub(super) const CLIENT_CONFIG: &str = "client.toml";
pub(super) const DROP_IN: &str = "service.conf";

/// The name of a service, which is also the name of its program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Service(String);

impl Service {
    /// A replica's sections of its configuration file, without the members.
    pub(super) fn settings(&self, node: u16, host: &Host) -> String {
        format!(
            r#"[replica]
node = {node}
service = "{self}"
secret_file = "{SECRET}"
tls_certificate = "replica.crt"
tls_key = "replica.key"
tls_ca = "{CA_CERTIFICATE}"

[metrics]
listen = "{metrics}"

[admin]
secret_file = "{ADMIN_SECRET}"

# Serves `quorate::Client`. Remove this section if your program listens on the client port itself.
[remote]
secret_file = "{CLIENT_SECRET}"
tls_certificate = "replica.crt"
tls_key = "replica.key"
"#,
            metrics = host.metrics_address()
        )
    }

    /// A remote client's configuration file, without the members.
    pub(super) fn client_settings(&self) -> String {
        format!(
            r#"# For the clients of {self}: pass this file to `ClientOptions::from_file`.

[remote]
secret_file = "{CLIENT_SECRET}"
tls_ca = "{CA_CERTIFICATE}"
"#
        )
    }

    /// The drop-in that makes the package's systemd unit run this service.
    pub(super) fn drop_in(&self) -> String {
        format!(
            "# Install this file in /etc/systemd/system/quorate.service.d/.

[Unit]
Description=Replica of {self}

[Service]
# Remove this line if your program calls sd_notify(3) once it has started.
Type=exec
Environment=QUORATE_CONFIG=/etc/quorate/replica.toml
ExecStart=
ExecStart=/usr/local/bin/{self} /etc/quorate/replica.toml
"
        )
    }
}

impl FromStr for Service {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        ensure!(
            name.starts_with(char::is_alphanumeric) && name.chars().all(is_plain),
            "expected the name of your program, without a directory: letters, digits, `-`, `_` \
             and `.`"
        );
        ensure!(name.parse::<std::net::IpAddr>().is_err(), "expected a name before the hosts");
        Ok(Self(name.into()))
    }
}

impl TryFrom<String> for Service {
    type Error = Error;

    fn try_from(name: String) -> Result<Self> {
        name.parse()
    }
}

impl fmt::Display for Service {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}
