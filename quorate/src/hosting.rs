//! What the crate `quorate-shards` needs of a [`Builder`], to start many replicas from one.

use crate::options::{NodeOptions, OptionError};
pub use crate::remote::{Listener, RouteError, Router};
use crate::{Builder, NodeId, StartError};
use quorate_pmem_log::LogOptions;
use quorate_transport::Transport;

/// The settings that all shards of a host have in common.
#[derive(Debug)]
pub struct Template(Builder);

impl Template {
    /// `defaults` and `segment_bytes` apply where the builder has no settings of its own.
    pub fn new(
        mut builder: Builder,
        defaults: fn(&mut NodeOptions),
        segment_bytes: u64,
    ) -> Result<Self, OptionError> {
        if builder.front_end.is_some() {
            return Err(OptionError::new(
                "front_end",
                "a host runs no front end: omit `front_end`",
            ));
        }
        if builder.options.is_none() {
            builder.adjustments.0.insert(0, Box::new(defaults));
        }
        builder.segment_bytes.get_or_insert(segment_bytes);
        Ok(Self(builder))
    }

    /// The ID of this host.
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// The members of a shard that names none.
    pub fn members(&self) -> &[(NodeId, String)] {
        &self.0.members
    }

    /// The options of a shard with these members, with a new seed.
    pub fn node_options(&self, members: &[(NodeId, String)]) -> Result<NodeOptions, StartError> {
        self.0.node_options_among(members)
    }

    /// The options of a log in the directory of the host.
    pub fn log_options(&self) -> Result<LogOptions, StartError> {
        self.0.log_options()
    }

    /// Opens the transport. Called once.
    pub fn take_transport(&mut self) -> Result<Box<dyn Transport>, StartError> {
        self.0.take_transport()
    }

    /// Opens the port for clients, if the builder has one.
    pub fn listen(&self, router: impl Router) -> Result<Option<Listener>, StartError> {
        self.0
            .clients
            .as_ref()
            .map(|address| self.0.listen_for_clients(address, router))
            .transpose()
    }
}
