//! The start of a process, which is the same for a single replica and for a host of shards. A
//! feature that is added here reaches both.

use super::Builder;
#[cfg(feature = "client")]
use crate::monitoring::MonitoringPort;
use crate::options::NodeOptions;
use crate::{AnyStateMachine, StartError};
use parking_lot::Mutex;
use quorate_consensus::Incarnation;
use quorate_ffi::process::Usage;
use quorate_pmem_log::{Log, LogOptions, SyncDriver, open_medium};
use quorate_replica::threads::{Driver, Polling, Replicas};
use quorate_replica::{Node, Served};
use quorate_transport::Transport;
use std::sync::Arc;
use std::time::Instant;

/// One or more replicas that have opened their logs, but don't run yet.
#[derive(Debug)]
pub struct Opened<R> {
    served: Served,
    replicas: R,
    clock_start: Instant,
    /// What opens and deletes shards for the admin port.
    #[cfg(feature = "client")]
    pub owner: Option<Arc<dyn crate::admin::host::Owner>>,
}

impl<R> Opened<R> {
    /// `clock_start` is the start of the replicas' monotonic clock.
    pub fn new(served: Served, replicas: R, clock_start: Instant) -> Self {
        Self {
            served,
            replicas,
            clock_start,
            #[cfg(feature = "client")]
            owner: None,
        }
    }
}

/// Running replicas and their ports. Dropping it stops them in the order of the fields, so that
/// clients leave first, and probes are answered to the end.
#[derive(Debug)]
pub struct Process {
    #[cfg(feature = "client")]
    listener: Option<crate::remote::Listener>,
    #[cfg(feature = "client")]
    admin: Option<crate::admin::port::AdminPort>,
    /// The replicas' threads.
    pub driver: Driver,
    #[cfg(feature = "client")]
    monitoring: Option<MonitoringPort>,
}

#[cfg(feature = "client")]
impl Process {
    /// The address of the client port, if there is one.
    pub fn clients_address(&self) -> Option<std::net::SocketAddr> {
        self.listener.as_ref().map(crate::remote::Listener::address)
    }

    /// The address of the admin port, if there is one.
    pub fn admin_address(&self) -> Option<std::net::SocketAddr> {
        self.admin.as_ref().map(|port| port.address)
    }

    /// The address of the monitoring port, if there is one.
    pub fn monitoring_address(&self) -> Option<std::net::SocketAddr> {
        self.monitoring.as_ref().map(|port| port.address)
    }
}

impl Builder {
    /// Opens the transport and the ports, has `open` open the logs, and starts the threads.
    #[doc(hidden)]
    pub fn launch<R: Replicas>(
        mut self,
        options: &NodeOptions,
        open: impl FnOnce(Box<dyn Transport>, LogOptions) -> Result<Opened<R>, StartError>,
    ) -> Result<Process, StartError> {
        let _span = quorate_replica::replica_span(self.node, None).entered();
        #[cfg(feature = "client")]
        let monitoring = self.monitoring.as_deref().map(MonitoringPort::open).transpose()?;
        #[cfg(feature = "tls")]
        let certificates = crate::tls::Monitor::new(&self);
        // A custom transport may be unable to wait for a front end.
        #[cfg(feature = "client")]
        let is_free =
            self.front_end.is_none() && !matches!(self.network, super::Network::Custom(_));
        let transport = self.take_transport()?;
        #[cfg(feature = "client")]
        let admin = self.bind_admin_port()?;

        let opened = open(transport, self.log_options()?)?;
        let served = opened.served;
        let name = self.service_name.clone();
        served.describe_service(move |service| {
            service.name.clone_from(&name);
            service.resident_bytes = Usage::of(None).ok().map(|usage| usage.resident_bytes);
        });

        #[cfg(feature = "client")]
        let listener = self.listen_for_clients(served.clone(), is_free)?;
        #[cfg(feature = "client")]
        if let Some(port) = &monitoring {
            port.attach(served.clone());
        }
        #[cfg(feature = "client")]
        let admin = admin.map(|port| port.serve(served.clone(), opened.owner)).transpose()?;
        let front_end = self.front_end.map(Mutex::into_inner);
        #[cfg(feature = "client")]
        let front_end = front_end.or_else(|| listener.as_ref()?.front_end());

        let name = match served {
            Served::Replica(_) => format!("quorate-{}", self.node),
            Served::Host(_) => "quorate-host".into(),
        };
        let polling = Polling::of(options);
        let driver = Driver::start(&name, opened.replicas, front_end, opened.clock_start, polling)?;
        #[cfg(feature = "tls")]
        certificates.start(served)?;
        Ok(Process {
            #[cfg(feature = "client")]
            listener,
            #[cfg(feature = "client")]
            admin,
            driver,
            #[cfg(feature = "client")]
            monitoring,
        })
    }
}

/// Opens or creates a replica's log, if its directory belongs to `machine`.
///
/// # Errors
/// If it doesn't, or the log is unusable.
pub fn open_node(
    options: NodeOptions,
    log: &LogOptions,
    transport: Box<dyn Transport>,
    syncs: SyncDriver<'_>,
    mut machine: Box<dyn AnyStateMachine>,
) -> Result<Node, StartError> {
    let medium = open_medium(log.medium, &log.directory)?;
    quorate_replica::check_directory(&medium, &options, &*machine)?;

    let waker = transport.waker();
    let wake = Arc::new(move || waker.wake());
    let needed = quorate_replica::needed_log(&medium, &options, &mut *machine);
    let fresh = Incarnation(crate::random());
    let (log, recovered) = Log::open_with(medium, log, fresh, wake, syncs, needed)?;
    Ok(Node::new(options, transport, log, recovered, machine)?)
}
