//! The configuration file, which is the same for the `quorate` server and for your own service.
//!
//! [`Builder::from_file`](crate::Builder::from_file) configures a replica from such a file, and
//! [`ClientOptions::from_file`](crate::ClientOptions::from_file) a remote client. `quorate setup
//! --service NAME` generates the files for a cluster, and the manual's page "Configuration"
//! describes every key.
//!
//! ```toml
//! [replica]
//! node = 1
//! secret_file = "secret"
//!
//! [[member]]
//! node = 1
//! peer = "10.0.0.1:7101"
//!
//! [exchange]
//! symbols = ["ACME"]
//! ```
//!
//! Sections that Quorate doesn't know belong to the application:
//!
//! ```no_run
//! # fn main() -> Result<(), quorate::config::ConfigError> {
//! use quorate::config::Config;
//!
//! #[derive(serde::Deserialize)]
//! #[serde(deny_unknown_fields)]
//! struct Sections {
//!     exchange: Exchange,
//! }
//!
//! #[derive(serde::Deserialize)]
//! struct Exchange {
//!     symbols: Vec<String>,
//! }
//!
//! let (config, own) = Config::read_with::<Sections>("replica.toml")?;
//! let builder = config.builder()?;
//! # Ok(()) }
//! ```

/// Returns a [`ConfigError`] with this message.
macro_rules! bail {
    ($($message:tt)*) => {
        return Err($crate::config::ConfigError(format!($($message)*)))
    };
}

mod check;
mod client;
mod host;
mod location;
mod secret;
mod sections;
mod start;
mod suggestion;
pub mod units;

pub use location::{PACKAGED_STATE_DIRECTORY, resolve_path};
pub use secret::read_secret;
pub use sections::{
    AdminConfig, CheckpointConfig, Followers, MemberConfig, MetricsConfig, RdmaConfig,
    RemoteConfig, ReplicaConfig, TimerConfig, TransportKind, UnstableConfig,
};
pub use units::{parse_duration, parse_size, parse_timeout};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use std::path::Path;
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

/// The keys of the server's `[client]` section that would make a service look protected.
const REDIS_SECURITY_KEYS: [&str; 5] =
    ["tls_certificate", "tls_key", "tls_ca", "tls_only", "users"];

/// What is wrong with a configuration, and how to correct it.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

/// Shows the message as it is, because it has several lines, and `main` prints errors this way.
impl std::fmt::Debug for ConfigError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl ConfigError {
    fn new(cause: impl ToString) -> Self {
        Self(cause.to_string())
    }

    /// Says which file or key the error is about.
    fn at(self, place: impl std::fmt::Display) -> Self {
        Self(format!("{place}: {self}"))
    }
}

/// Quorate's sections of a configuration file. A key that is `None` keeps its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Config {
    /// This replica.
    pub replica: ReplicaConfig,
    /// All initial members, this replica included.
    #[serde(rename = "member")]
    pub members: Vec<MemberConfig>,
    /// The port for [`Client`](crate::Client)s. Without this section, it is closed.
    pub remote: Option<RemoteConfig>,
    /// The port for administration.
    #[serde(skip_serializing_if = "is_default")]
    pub admin: AdminConfig,
    /// The status page, the metrics and the probes.
    pub metrics: MetricsConfig,
    /// Timers of the protocol.
    pub timers: TimerConfig,
    /// The RDMA device to use if the transport is `rdma`.
    #[serde(skip_serializing_if = "is_default")]
    pub rdma: RdmaConfig,
    /// Checkpoints and log retention.
    pub checkpoints: CheckpointConfig,
    /// Expert settings, which any release may change or remove.
    pub unstable: UnstableConfig,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Config {
    /// Reads and checks a file, and ignores the application's sections in it. Relative paths are
    /// resolved against its directory. The files that they name are not read yet. The file may be a
    /// replica's or [a client's](Config::is_for_client).
    ///
    /// # Errors
    /// If the file is unreadable, or as [`Config::parse_with`] and [`Config::check`].
    pub fn read(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        Self::read_path(path.as_ref())
    }

    fn read_path(path: &Path) -> Result<Self, ConfigError> {
        Ok(Self::read_with::<IgnoredAny>(path)?.0)
    }

    /// Like [`Config::read`], but also returns the application's sections, as the fields of `T`.
    ///
    /// # Errors
    /// As [`Config::read`].
    pub fn read_with<T: DeserializeOwned>(
        path: impl AsRef<Path>,
    ) -> Result<(Self, T), ConfigError> {
        let path = path.as_ref();
        let (config, own) = Self::read_unchecked(path)?;
        config.check().map_err(|error| error.at(path.display()))?;
        Ok((config, own))
    }

    fn read_unchecked<T: DeserializeOwned>(path: &Path) -> Result<(Self, T), ConfigError> {
        let text = crate::text::read(path).map_err(|error| {
            let advice = match error.kind() {
                std::io::ErrorKind::PermissionDenied => "Run this as a user who can read it",
                std::io::ErrorKind::InvalidData => "Save it as UTF-8",
                _ => "Give the path of a TOML file, such as DIR/replica.toml",
            };
            let path = path.display();
            ConfigError(format!("cannot read the configuration file {path}: {error}. {advice}"))
        })?;
        let in_file = |error: ConfigError| error.at(path.display());
        let (mut config, own) = Self::parse_with(&text).map_err(in_file)?;
        config.check_redis_keys(&text, suggestion::known_keys::<T>).map_err(in_file)?;
        config.locate(path).map_err(in_file)?;
        Ok((config, own))
    }

    /// Parses the text of a file, without checking it or resolving its paths. The application's
    /// sections become the fields of `T`.
    ///
    /// # Errors
    /// Reports the first error with its line number, and suggests the closest match for an unknown
    /// key. A section that looks like a misspelling of one of Quorate's is an error too.
    pub fn parse_with<T: DeserializeOwned>(text: &str) -> Result<(Self, T), ConfigError> {
        let (ours, theirs) = Self::split_sections(text)?;
        let explain = |mut error: toml::de::Error| {
            error.set_input(Some(text));
            ConfigError(suggestion::explain::<T>(&error))
        };
        let own = T::deserialize(theirs).map_err(explain)?;
        Ok((Self::from_sections(ours).map_err(explain)?, own))
    }

    /// This is not generic, so that the large derived code is compiled once, and not in each
    /// caller.
    fn from_sections(sections: toml::Deserializer<'_>) -> Result<Self, toml::de::Error> {
        Self::deserialize(sections)
    }

    /// Returns the library's sections, and the application's.
    fn split_sections(
        text: &str,
    ) -> Result<(toml::Deserializer<'_>, toml::Deserializer<'_>), ConfigError> {
        let mut ours = DeTable::parse(text)
            .map_err(|error| ConfigError(suggestion::explain_syntax(&error, text)))?;
        let known = suggestion::library_keys("");

        let mut theirs = Spanned::new(ours.span(), DeTable::new());
        for (name, value) in std::mem::take(ours.get_mut()) {
            let is_known = known.iter().any(|known| known == name.get_ref());
            if !is_known {
                theirs.get_mut().insert(name.clone(), value.clone());
            }
            // A key outside of any section is misplaced, so leave it for serde to refuse.
            if is_known || !is_section(value.get_ref()) {
                ours.get_mut().insert(name, value);
            }
        }
        suggestion::check_section_names(theirs.get_ref(), text)?;
        Ok((ours.into(), theirs.into()))
    }

    /// Refuses the [`REDIS_SECURITY_KEYS`] in `text`, if that is the file of a library service.
    fn check_redis_keys(
        &self,
        text: &str,
        own_keys: fn(&str) -> Vec<String>,
    ) -> Result<(), ConfigError> {
        let file: Table = text.parse().map_err(ConfigError::new)?;
        let is_set = |key: &&str| file.get("client").is_some_and(|it| it.get(key).is_some());
        // The server reads `[client]` itself, and refuses `[remote]`.
        let reads_it = || own_keys("").iter().any(|name| name == "client");
        if let Some(key) = REDIS_SECURITY_KEYS.into_iter().find(is_set)
            && (self.replica.service.is_some() || self.remote.is_some() && !reads_it())
        {
            bail!(
                "client.{key} has no effect, because [client] is only for Quorate's Redis server: \
                 configure the clients' TLS and secret under [remote]. If the section is your \
                 application's own, give it another name"
            );
        }
        Ok(())
    }

    /// Sets one key, such as `timers.election_timeout`. The value is written as in the file, but
    /// without quotes. A relative path is resolved against the working directory.
    ///
    /// # Errors
    /// If there is no such key, or the value is invalid. The configuration is then unchanged.
    // Inlined, so that programs that don't call it don't spend seconds compiling it.
    #[inline]
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        let Some((section, name)) = key.split_once('.').filter(|(it, _)| *it != "member") else {
            bail!("`{key}` is not a key of the form SECTION.KEY, such as `timers.heartbeat`");
        };
        let file = Table::try_from(&*self).map_err(ConfigError::new)?;
        let with = |value: Value| {
            let mut file = file.clone();
            if let Value::Table(keys) = file.entry(section).or_insert(Table::new().into()) {
                keys.insert(name.into(), value);
            }
            Self::deserialize(file)
        };
        // Only the key knows whether `7` is a number or the name of a directory.
        let changed = match (with(value.into()), value.parse()) {
            (Err(_), Ok(typed @ (Value::Integer(_) | Value::Boolean(_)))) => with(typed),
            (changed, _) => changed,
        };
        let in_one_line = |error| suggestion::explain::<IgnoredAny>(&error).replace('\n', ", ");
        let mut changed = changed.map_err(in_one_line).map_err(ConfigError)?;
        changed.resolve_paths(Path::new("."))?;
        changed.check_values()?;
        *self = changed;
        Ok(())
    }

    /// The member with this ID.
    #[must_use]
    pub fn member(&self, node: u16) -> Option<&MemberConfig> {
        self.members.iter().find(|member| member.node == node)
    }
}

/// Whether `value` is a `[section]`, or a list of `[[sections]]`.
fn is_section(value: &DeValue<'_>) -> bool {
    let first = value.as_array().and_then(|list| list.first());
    first.map_or(value, |first| first.get_ref()).is_table()
}

#[cfg(test)]
mod tests;
