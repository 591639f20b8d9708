//! [`Runner`], which runs one replica that was put together without the builder.

use quorate_replica::threads::{Driver, Hosted, Polling};
use quorate_replica::{Handle, Node};
use std::time::{Duration, Instant};

/// A [`Driver`] of one replica. Dropping it stops the replica.
#[derive(Debug)]
pub(crate) struct Runner {
    handle: Handle,
    driver: Driver,
}

impl Runner {
    pub(crate) fn start(node: Node, spin: Duration) -> std::io::Result<Self> {
        let (handle, start) = (node.handle(), Instant::now());
        let name = format!("quorate-{}", handle.status().node);
        let polling = Polling::Adaptive(spin);
        let driver = Driver::start(&name, Hosted::new(node, start), None, start, polling)?;
        Ok(Self { handle, driver })
    }

    pub(crate) fn handle(&self) -> Handle {
        self.handle.clone()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.driver.is_running() && !self.handle.is_stopped()
    }

    pub(crate) fn stop(&mut self) {
        self.driver.stop();
    }
}
