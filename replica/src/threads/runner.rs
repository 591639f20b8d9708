//! [`Runner`], which runs one replica on its own threads.

use super::driver::{Driver, Polling};
use super::front_end::FrontEnd;
use super::hosted::Hosted;
use crate::client::handle::Handle;
use crate::node::Node;
use std::time::{Duration, Instant};

/// A replica on its own threads. Dropping it stops them.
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
        Self::start_with(node, spin, None)
    }

    /// Like [`Runner::start`], with a front end that runs between the event loop's iterations.
    ///
    /// # Errors
    /// Also fails if the transport cannot wait on the front end's file descriptor, or if the
    /// dedicated core is not available.
    pub fn start_with(
        mut node: Node,
        spin: Duration,
        front_end: Option<Box<dyn FrontEnd>>,
    ) -> std::io::Result<Self> {
        if let Some(descriptor) = front_end.as_ref().and_then(|front_end| front_end.descriptor()) {
            node.transport().wake_on(descriptor)?;
        }
        let polling =
            node.options().dedicated_core.map_or(Polling::Adaptive(spin), Polling::OnCore);
        let handle = node.handle();
        let name = format!("quorate-{}", handle.status().node);
        let start = Instant::now();
        let driver = Driver::start(&name, Hosted::new(node, start), front_end, start, polling)?;
        Ok(Self { handle, driver })
    }

    /// The interface for clients in this process.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Whether the replica is running. It only stops through [`Runner::stop`], or if this library
    /// or the front end panics.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver.is_running() && !self.handle.is_stopped()
    }

    /// Stops the replica as [`crate::NodeOptions::stop_timeout`] describes, and releases its files.
    /// This waits for the threads to exit, so the state machine has been dropped when it returns.
    /// If you call it from the state machine or the front end, it does not wait.
    pub fn stop(&mut self) {
        self.handle.shared.stop();
        self.driver.join();
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.stop();
    }
}
