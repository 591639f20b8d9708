//! Hosts without a builder or ports, whose tests put each replica together themselves.

use quorate::NodeId;
use quorate_replica::threads::{Driver, Hosted, Polling};
use quorate_replica::{Handle, Node};
use quorate_rig::{members, peers_of, random};
use quorate_shards::links::{Multiplexer, ShardId};
use quorate_shards::scheduler::{Control, Scheduler};
use quorate_support::network::MemoryNetwork;
use std::time::{Duration, Instant};

/// A scheduler on its own thread, which sleeps when idle. It dereferences to its [`Control`].
pub(crate) struct BareHost {
    driver: Driver,
    control: Control,
    start: Instant,
}

impl BareHost {
    pub(crate) fn start(multiplexer: Multiplexer) -> Self {
        let (mut shards, control) = Scheduler::new(multiplexer);
        shards.close_on_threads();
        let (start, polling) = (Instant::now(), Polling::Adaptive(Duration::ZERO));
        Self {
            driver: Driver::start("host", shards, None, start, polling).unwrap(),
            control,
            start,
        }
    }

    pub(crate) fn run(&self, id: ShardId, node: Node) -> Handle {
        let handle = node.handle();
        self.control.run(id, Hosted::new(node, self.start));
        handle
    }

    pub(crate) fn is_running(&self) -> bool {
        self.driver.is_running()
    }

    pub(crate) fn stop(&mut self) {
        self.driver.stop();
    }
}

impl std::ops::Deref for BareHost {
    type Target = Control;

    fn deref(&self) -> &Control {
        &self.control
    }
}

/// One host for each of three replicas.
pub(crate) fn hosts(network: &MemoryNetwork) -> Vec<BareHost> {
    let host = |node: NodeId| {
        let transport = Box::new(network.endpoint(node, &peers_of(node)));
        BareHost::start(Multiplexer::new(transport, random()))
    };
    members().into_iter().map(host).collect()
}
