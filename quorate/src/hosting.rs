//! Gives `quorate-shards` the access it needs to start many replicas from one [`Builder`].

use crate::options::{NodeOptions, OptionError};
pub use crate::remote::{Listener, RouteError, Router};
use crate::{Builder, NodeId, StartError};
use quorate_pmem_log::LogOptions;
use quorate_transport::Transport;

/// The settings that all shards of a host have in common.
#[derive(Debug)]
pub struct Template(Builder);

impl Template {
    /// Creates a template. `defaults` apply unless the builder overrides them.
    pub fn new(mut builder: Builder, defaults: fn(&mut NodeOptions)) -> Result<Self, OptionError> {
        if builder.front_end.is_some() {
            return Err(OptionError::new(
                "front_end",
                "shards do not support a front end: remove the call to `front_end`",
            ));
        }
        if builder.monitoring.is_some() {
            return Err(OptionError::new(
                "monitoring",
                "shards do not support a monitoring port: remove the call to `monitoring`, and use \
                 each shard's `Handle::health` and `Handle::metrics`",
            ));
        }
        if builder.admin.port.is_some() {
            return Err(OptionError::new(
                "admin",
                "shards do not support an admin port: remove the call to `admin`, and pass \
                 requests for a shard to `quorate::admin::execute`",
            ));
        }
        if builder.options.is_none() {
            builder.adjustments.0.insert(0, Box::new(defaults));
        }
        builder.segment_bytes.get_or_insert(crate::builder::SHARD_SEGMENT_BYTES);
        Ok(Self(builder))
    }

    /// The ID of this host.
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// The default members, for shards that don't specify their own.
    pub fn members(&self) -> &[(NodeId, String)] {
        &self.0.members
    }

    /// Returns the options for a shard with these members, with a fresh random seed.
    pub fn node_options(&self, members: &[(NodeId, String)]) -> Result<NodeOptions, StartError> {
        self.0.node_options_among(members)
    }

    /// Returns the options for a log in the host's directory.
    pub fn log_options(&self) -> Result<LogOptions, StartError> {
        self.0.log_options()
    }

    /// Opens the transport. Called once.
    pub fn take_transport(&mut self) -> Result<Box<dyn Transport>, StartError> {
        self.0.take_transport()
    }

    /// Opens the client port, if the builder configures one.
    pub fn listen(&self, router: impl Router) -> Result<Option<Listener>, StartError> {
        self.0
            .clients
            .as_ref()
            .map(|address| self.0.listen_for_clients(address, router, false))
            .transpose()
    }
}
