//! A helper that starts three shard hosts in this process.

use quorate::NodeId;
use quorate_rig::{members, peers_of, random};
use quorate_shards::HostRunner;
use quorate_shards::links::Multiplexer;
use quorate_support::network::MemoryNetwork;
use std::time::Duration;

/// One shard host per replica, each on its own thread, which sleeps when idle.
pub(crate) fn hosts(network: &MemoryNetwork) -> Vec<HostRunner> {
    let host = |node: NodeId| {
        let multiplexer =
            Multiplexer::new(Box::new(network.endpoint(node, &peers_of(node))), random());
        HostRunner::start(multiplexer, Duration::ZERO).unwrap()
    };
    members().into_iter().map(host).collect()
}
