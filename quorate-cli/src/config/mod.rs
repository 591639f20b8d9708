//! Reads a configuration file as the program that it is meant for: a service, its client, or the
//! server.

pub mod choices;
pub mod location;
pub mod permissions;

pub use quorate::config::{Config, Followers, MemberConfig, TransportKind};

use crate::admin::ClientPort;
use crate::logging;
use crate::server::Server;
use anyhow::{Result, bail};
use std::ops::Deref;
use std::path::Path;
use std::process::ExitCode;

/// The advice for a file that may not be meant for the server.
pub const SERVICE_ADVICE: &str =
    "If this file is for a service of your own, set `service = \"NAME\"` under [replica]";

/// The file of any replica. It dereferences to the library's sections.
#[derive(Debug)]
pub struct ReplicaFile {
    /// The library's sections, with the application's defaults.
    pub common: Config,
    /// If the file is the server's, its client port with the file's credentials.
    pub client_port: Option<Box<dyn ClientPort>>,
}

impl Deref for ReplicaFile {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.common
    }
}

impl ReplicaFile {
    /// Reads the file of the server or of a service.
    ///
    /// # Errors
    /// If the file is valid for neither.
    pub fn read(path: &Path, server: &dyn Server) -> Result<Self> {
        server.read_file(path).or_else(|error| {
            let Some(outline) = Outline::read(path) else { return Err(error) };
            let common = match Config::read(path) {
                Ok(common) if common.is_for_client() => bail!(
                    "{}: replica.node is missing, so this file is for a client: use a replica's \
                     file instead",
                    path.display()
                ),
                common if outline.service().is_some() => common?,
                // A mistake in the server's sections doesn't make the file a service's.
                Ok(common) if !outline.has("client") && !outline.has("limits") => common,
                _ => return Err(error),
            };
            Ok(Self { common, client_port: None })
        })
    }

    /// The addresses at which clients reach the members.
    #[must_use]
    pub fn client_addresses(&self) -> Vec<String> {
        self.members.iter().filter_map(|member| member.client.as_ref()).map(String::from).collect()
    }
}

/// `quorate config check`.
///
/// # Errors
/// If the program that the file is meant for would refuse it.
pub fn check(path: &Path, server: &dyn Server) -> Result<ExitCode> {
    let mut scope = "(the ports and the data directory were not tested)";
    match is_for_library(path).then(|| Config::read(path)).transpose()? {
        Some(config) if config.is_for_client() => {
            config.client_options()?;
            permissions::check_keys_are_private(&config, &[])?;
            scope = "for a client";
        }
        Some(config) => {
            config.check_start(&[])?;
            permissions::check_keys_are_private(&config, &[])?;
            permissions::check_service_can_read(path, &config, &[])?;
        }
        None => server.check_file(path)?,
    }
    logging::print(&format!("{} is valid {scope}", path.display()));
    Ok(ExitCode::SUCCESS)
}

/// The service that a file names, even if the file is invalid.
#[must_use]
pub fn service_of(path: &Path) -> Option<String> {
    Outline::read(path)?.service().map(String::from)
}

/// Whether a file is meant for a library service or for one of its clients, even if it is invalid.
fn is_for_library(path: &Path) -> bool {
    Outline::read(path).is_some_and(|outline| {
        outline.service().is_some() || outline.has("remote") && outline.replica("node").is_none()
    })
}

/// A file's unchecked contents. They say what it is for, and so which of its errors matter.
struct Outline(toml::Table);

impl Outline {
    /// Skips a pipe, which can only be read once.
    fn read(path: &Path) -> Option<Self> {
        quorate::text::read(path.is_file().then_some(path)?).ok()?.parse().ok().map(Self)
    }

    fn has(&self, section: &str) -> bool {
        self.0.contains_key(section)
    }

    fn replica(&self, key: &str) -> Option<&toml::Value> {
        self.0.get("replica")?.get(key)
    }

    fn service(&self) -> Option<&str> {
        self.replica("service")?.as_str()
    }
}
