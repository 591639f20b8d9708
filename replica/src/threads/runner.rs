//! [`Runner`], which runs one replica that was put together without the builder.

use super::driver::{Driver, Polling};
use super::hosted::Hosted;
use crate::client::handle::Handle;
use crate::node::Node;
use std::time::{Duration, Instant};

/// A [`Driver`] of one replica, for tests and benchmarks. Dropping it stops the replica.
#[derive(Debug)]
pub struct Runner {
    handle: Handle,
    driver: Driver,
}

impl Runner {
    /// Starts the threads. For `spin`, see [`crate::UnstableOptions::spin`].
    ///
    /// # Errors
    /// Fails if the system cannot create a thread.
    pub fn start(node: Node, spin: Duration) -> std::io::Result<Self> {
        let (handle, start) = (node.handle(), Instant::now());
        let name = format!("quorate-{}", handle.status().node);
        let polling = Polling::Adaptive(spin);
        let driver = Driver::start(&name, Hosted::new(node, start), None, start, polling)?;
        Ok(Self { handle, driver })
    }

    /// The interface for clients in this process.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Whether the replica is running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver.is_running() && !self.handle.is_stopped()
    }

    /// See [`Driver::stop`].
    pub fn stop(&mut self) {
        self.driver.stop();
    }
}
