//! Gives `quorate-shards` the access it needs to start many replicas from one [`Builder`].

pub use crate::admin::host::{Owner, Step, check_deletion};
pub use crate::admin::placement::{Goal, Placement, Plan};
pub use crate::builder::start::{Opened, Process, open_node};
use crate::builder::{SHARD_SEGMENT_BYTES, set_members};
use crate::members::Address;
use crate::options::NodeOptions;
pub use crate::remote::{Listener, RouteError, Router};
use crate::{Builder, NodeId, StartError};
use std::collections::BTreeMap;

/// The settings that all shards of a host have in common.
#[derive(Debug)]
pub struct Template {
    /// The options of a shard that has the builder's members.
    pub options: NodeOptions,
    members: Vec<(NodeId, String)>,
    member_data: BTreeMap<NodeId, String>,
}

impl Template {
    /// Gives `builder` a shard's `defaults`, and copies its settings.
    pub fn new(builder: &mut Builder, defaults: fn(&mut NodeOptions)) -> Result<Self, StartError> {
        if builder.options.is_none() {
            builder.adjustments.0.insert(0, Box::new(defaults));
        }
        builder.segment_bytes.get_or_insert(SHARD_SEGMENT_BYTES);
        let options = builder.node_options()?;
        for (option, is_set, what) in [
            ("front_end", builder.front_end.is_some(), "a front end"),
            ("dedicated_core", options.dedicated_core.is_some(), "a dedicated core"),
            (
                "passive",
                options.unstable.passive,
                "passive followers, because they share their connections",
            ),
        ] {
            if is_set {
                let message = format!("shards do not support {what}: remove `{option}`");
                return Err(StartError::option(option, message));
            }
        }
        let (members, member_data) = (builder.members.clone(), builder.member_data.clone());
        Ok(Self { options, members, member_data })
    }

    /// The ID and the addresses of this host.
    pub fn own(&self) -> Address {
        let internal = &self.options.internal;
        let own = internal.addresses.iter().find(|at| at.node == internal.node);
        let mut own = own.expect("the options were checked").clone();
        if own.client.is_empty() {
            own.client = internal.client_address.clone().unwrap_or_default();
        }
        own
    }

    /// The options of shard `id`. Its members are this host and the `given` ones, or if there are
    /// none, the builder's.
    pub fn options_of(
        &self,
        id: u16,
        given: &[(NodeId, String)],
    ) -> Result<NodeOptions, StartError> {
        let mut members = if given.is_empty() { self.members.clone() } else { given.to_vec() };
        let own = self.own();
        if members.iter().all(|(node, _)| *node != own.node) {
            members.push((own.node, own.peer));
        }
        let mut options = self.options.clone();
        options.internal.shard = Some(id);
        set_members(&mut options, &members, &self.member_data)?;
        Ok(options)
    }
}
