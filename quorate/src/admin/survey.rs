//! [`Survey`], what the hosts of a sharded service have reported.

use super::Error;
use crate::NodeId;
use crate::members::Address;
use crate::status::{HostReport, ShardReport};
use std::collections::{BTreeMap, BTreeSet};

/// What the hosts have reported.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// The hosts that have answered, each with its admin address.
    pub hosts: BTreeMap<NodeId, (String, HostReport)>,
    /// The admin addresses that did not answer, each with its error.
    pub silent: BTreeMap<String, Error>,
}

impl Survey {
    /// The IDs of all shards that a host has reported.
    #[must_use]
    pub fn shards(&self) -> BTreeSet<u16> {
        self.hosts.values().flat_map(|(_, host)| &host.shards).map(|shard| shard.id).collect()
    }

    /// The replicas of shard `id`, each with its host.
    pub fn replicas(&self, id: u16) -> impl Iterator<Item = (NodeId, &ShardReport)> {
        self.hosts.iter().filter_map(move |(node, (_, host))| Some((*node, host.shard(id)?)))
    }

    /// The replica that knows most about shard `id`, or `None` if the shard was not created.
    #[must_use]
    pub fn newest(&self, id: u16) -> Option<(NodeId, &ShardReport)> {
        let created = self.replicas(id).filter(|(_, it)| it.cluster.is_some());
        created.max_by_key(|(node, it)| {
            (it.leader.is_some(), it.configuration, it.leader == Some(*node))
        })
    }

    pub(super) fn replica(&self, id: u16, node: NodeId) -> Option<&ShardReport> {
        self.hosts.get(&node)?.1.shard(id)
    }

    /// The addresses of host `node`, which must have answered.
    pub(super) fn address(&self, node: NodeId) -> Result<Address, Error> {
        let known = self.hosts.get(&node).into_iter().flat_map(|(_, host)| &host.addresses);
        let own = known.into_iter().find(|at| at.node == node).cloned();
        own.ok_or_else(|| self.incomplete(format!("host {node} is unknown, or did not answer")))
    }

    /// The error for a call that needs more hosts to answer.
    pub(super) fn incomplete(&self, what: String) -> Error {
        let add = |text, (address, error): (&String, &Error)| format!("{text}. {address}: {error}");
        Error::TryAgain(self.silent.iter().fold(what, add))
    }
}
