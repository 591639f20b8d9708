//! The monitoring port: the status page, the metrics and the health probes.

mod http;
mod page;

use crate::builder::resolve;
use crate::remote::{IdleRuntime, PortThread};
use crate::sockets::{Listener, Port};
use crate::{Builder, Replica, StartError};
use quorate_replica::Served;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

impl Builder {
    /// Opens an HTTP port with the status page at `/`, the [metrics](crate::Handle::metrics) at
    /// `/metrics`, and the probes `/healthz`, `/ready` and `/ready/cluster`.
    ///
    /// The port is read-only and has no login. It shows the members' addresses and the replica's
    /// problems, but none of your data. If you pass port 0, [`Replica::monitoring_address`] returns
    /// the one that the operating system has picked.
    #[must_use]
    pub fn monitoring(mut self, address: impl Into<String>) -> Self {
        self.monitoring = Some(address.into());
        self
    }
}

impl Replica {
    /// Returns the address of the [monitoring port](Builder::monitoring), if there is one.
    #[must_use]
    pub fn monitoring_address(&self) -> Option<SocketAddr> {
        self.process.monitoring_address()
    }
}

/// An open port with its thread. Dropping it closes the port.
#[derive(Debug)]
pub(crate) struct MonitoringPort {
    pub(crate) address: SocketAddr,
    site: Arc<http::Site>,
    _thread: PortThread,
}

impl MonitoringPort {
    /// Call this before you open the log. That can take minutes, and an unanswered liveness probe
    /// would get the process killed.
    pub(crate) fn open(address: &str) -> Result<Self, StartError> {
        resolve("monitoring", address)?;
        Self::bind(address)
            .map_err(|source| StartError::MonitoringPort { address: address.into(), source })
    }

    fn bind(address: &str) -> io::Result<Self> {
        let runtime = IdleRuntime::new()?;
        let listener = {
            let _inside = runtime.handle().enter();
            Listener::open(address, Port::Monitoring)?
        };
        let address = listener.local_addr()?;
        let site = Arc::new(http::Site::new());
        let serve = http::serve(listener, Arc::clone(&site));
        Ok(Self { address, site, _thread: PortThread::start("quorate-http", runtime, serve)? })
    }

    /// Until this is called, the port answers that the replica is starting.
    pub(crate) fn attach(&self, replica: Served) {
        self.site.replica.get_or_init(|| replica);
    }
}
