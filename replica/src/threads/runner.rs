//! A replica with threads of its own.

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
    /// Starts the threads. For `spin`, see [`crate::NodeOptions::spin`].
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub fn start(node: Node, spin: Duration) -> std::io::Result<Self> {
        Self::start_with(node, spin, None)
    }

    /// The same as [`Runner::start`], with an event loop that runs between the turns.
    ///
    /// # Errors
    /// Also when the transport cannot wait for the descriptor of the front end, or if the dedicated
    /// core is not available.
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

    /// Whether the replica runs. It ends only by [`Runner::stop`], or by a panic of this library or
    /// of the front end.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver.is_running() && !self.handle.is_stopped()
    }

    /// Stops the replica and releases its files. Requests in flight fail. Waits for the end of its
    /// threads: afterwards the state machine is dropped. A call from the state machine or the front
    /// end does not wait.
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
