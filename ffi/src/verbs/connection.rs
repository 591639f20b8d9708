//! Reliable connections by IP address, through the connection manager (rdma_cm(7)).
//!
//! ```text
//!  dialer     resolve ──► Route ────────────────────────► connect ──► QueuePair, Connection
//!  acceptor   listen ───► Listener ──► ConnectRequest ──► accept ───► QueuePair, Connection
//! ```
//!
//! librdmacm opens one context for each device and shares it within the process. Queue pairs are
//! not created on it, but on a [`super::Device`] of the same name, and the manager receives only
//! their numbers (rdma_init_qp_attr(3), rdma_establish(3)). Each user of a device therefore has its
//! own asynchronous events, can open the device again after a reset, and receives the result of
//! `ibv_destroy_qp`, which `rdma_destroy_qp` discards.
//!
//! On RoCE the kernel gives both ends the dialer's MTU (`cma_resolve_iboe_route`), so a host with a
//! smaller one drops every full-size packet. Each end therefore announces its MTU in the private
//! data, and both use the smaller one.

use super::cm_id::{CmId, Proposal, Reads, announced_mtu};
use super::queue_pair::Core;
use super::{InitQueuePair, Library, NewQueuePair, QueuePair, VerbsError};
use crate::sys::{cm, verbs as sys};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::time::{Duration, Instant};
use sys::ibv_qp_state as state;

/// Some devices retry forever with 7.
const RETRIES_MAX: u8 = 6;
/// The number of receiver-not-ready retries that means no limit.
const RETRY_FOREVER: u8 = 7;
/// Receiver-not-ready delay: code 12 is 0.64 ms (IBTA table 45). The manager proposes 655 ms.
const RNR_TIMER: u8 = 12;
/// Outstanding reads in each direction, if the devices permit them.
const READS: u8 = 16;
/// Time limit of [`Library::connect_pairs`].
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Retry policy and traffic class of a connection. With iWARP, TCP retransmits instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectOptions {
    /// Acknowledgment timeout: 4.096 µs × 2^`timeout`, for 1 to 31. By default 14: 67 ms.
    pub timeout: u8,
    /// Retransmissions before the queue pair fails. At most 6, which is the default.
    pub retries: u8,
    /// Retransmissions to a peer that has posted no receive, up to 6. The default, 7, is no limit.
    pub receiver_retries: u8,
    /// Traffic class of the packets; on Ethernet the DSCP and ECN bits. The dialer's applies to
    /// both directions. By default that of the host: `default_roce_tos` of `rdma_cm`.
    pub traffic_class: Option<u8>,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            timeout: 14,
            retries: RETRIES_MAX,
            receiver_retries: RETRY_FOREVER,
            traffic_class: None,
        }
    }
}

/// Receives connection requests. Its descriptor is readable when there may be one.
#[derive(Debug)]
pub struct Listener(CmId);

/// A resolved route to a listener.
#[derive(Debug)]
pub struct Route {
    id: CmId,
    options: ConnectOptions,
}

/// A request that a [`Listener`] has received. Dropping it rejects it.
#[derive(Debug)]
pub struct ConnectRequest {
    id: CmId,
    private_data: Vec<u8>,
    reads: Reads,
}

/// The manager's part of a connection. Its descriptor is readable when there may be an event.
///
/// Dropping it disconnects. Neither this nor a disconnect of the peer is a fence: only
/// [`QueuePair::destroy`] is.
#[derive(Debug)]
pub struct Connection {
    id: CmId,
    private_data: Vec<u8>,
    is_disconnected: bool,
}

/// An event of a [`Connection`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectionEvent {
    /// The dialer has confirmed the connection. Only the acceptor receives this.
    Established,
    /// Either end has disconnected, the peer's process has ended, the setup has failed, or the
    /// device was removed. No event follows. A peer whose machine fails causes none.
    Disconnected,
}

fn failed(step: &'static str, address: SocketAddr) -> impl Fn(io::Error) -> VerbsError {
    move |source| VerbsError::Connect { step, address, source }
}

impl Library {
    /// Listens in the port space of TCP (`RDMA_PS_TCP`). Port 0 selects a free port. With iWARP the
    /// listener also occupies the TCP port of that number.
    ///
    /// # Errors
    /// [`VerbsError::Connect`]: the port is in use, or no device has the address.
    pub fn listen(&self, address: SocketAddr) -> Result<Listener, VerbsError> {
        let listen = || {
            let mut id = CmId::new(self)?;
            if address.port() != 0 {
                id.reuse_address()?;
            }
            id.listen(address)?;
            Ok(Listener(id))
        };
        listen().map_err(failed("listen on", address))
    }

    /// Finds the device and the route to `to`, from the local address `from` or the one that the
    /// routing table selects. Blocks until `deadline` at most.
    ///
    /// # Errors
    /// [`VerbsError::Connect`].
    pub fn resolve(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        options: ConnectOptions,
        deadline: Instant,
    ) -> Result<Route, VerbsError> {
        let resolve = || {
            let mut id = CmId::new(self)?;
            if let Some(class) = options.traffic_class {
                id.set_traffic_class(class)?;
            }
            id.resolve_address(from.map(|from| (from, 0).into()), to, deadline)?;
            id.expect(&[cm::RDMA_CM_EVENT_ADDR_RESOLVED], deadline)?;
            id.resolve_route(deadline)?;
            id.expect(&[cm::RDMA_CM_EVENT_ROUTE_RESOLVED], deadline)?;
            Ok(Route { id, options })
        };
        resolve().map_err(failed("find a route to", to))
    }

    /// Connects two queue pairs of the device that has `address`, to test it. The first one dials.
    ///
    /// # Errors
    /// [`VerbsError::Connect`] or [`VerbsError::Modify`].
    pub fn connect_pairs(
        &self,
        address: IpAddr,
        [dialer, acceptor]: [NewQueuePair; 2],
        options: ConnectOptions,
    ) -> Result<[(QueuePair, Connection); 2], VerbsError> {
        let deadline = Instant::now() + LOOPBACK_TIMEOUT;
        let Listener(mut listener) = self.listen((address, 0).into())?;
        let to = listener.local_addr();
        let mut route = self.resolve(Some(address), to, options, deadline)?;
        let dialer = route.init(dialer)?;
        route.request(&dialer, &[])?;

        let event = listener.expect(&[cm::RDMA_CM_EVENT_CONNECT_REQUEST], deadline);
        let request = event.and_then(|event| {
            ConnectRequest::new(event).ok_or_else(|| io::ErrorKind::ConnectionAborted.into())
        });
        let request = request.map_err(failed("connect to", to))?;
        let acceptor = request.init(acceptor)?;
        let accepted = request.accept(acceptor, &[], options)?;
        Ok([route.complete(dialer, deadline)?, accepted])
    }
}

impl Listener {
    /// The address, with the actual port.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    /// The device that has the address. `None` if the listener serves all devices: for the wildcard
    /// address, and for a loopback address of the kernel.
    #[must_use]
    pub fn device_name(&self) -> Option<String> {
        self.0.device_name()
    }

    /// The port of that device, from 1.
    #[must_use]
    pub fn device_port(&self) -> u8 {
        self.0.port()
    }

    /// Takes the next request, without waiting.
    ///
    /// # Errors
    /// [`VerbsError::Connect`]: the device was removed, and this listener receives nothing more.
    pub fn next_request(&mut self) -> Result<Option<ConnectRequest>, VerbsError> {
        let failed = failed("listen on", self.local_addr());
        while let Some(event) = self.0.next_event().map_err(&failed)? {
            if event.kind == cm::RDMA_CM_EVENT_DEVICE_REMOVAL {
                return Err(failed(event.error()));
            }
            if let Some(request) = ConnectRequest::new(event) {
                return Ok(Some(request));
            }
        }
        Ok(None)
    }

    /// Blocks until there may be a request, for `timeout` at most.
    pub fn wait(&self, timeout: Duration) {
        self.0.wait(timeout);
    }
}

impl Route {
    /// The device of the route. The queue pair must be created on it.
    #[must_use]
    pub fn device_name(&self) -> String {
        self.id.device_name().unwrap_or_default()
    }

    /// Binds a queue pair to the port of the route, so that it accepts receives.
    ///
    /// # Errors
    /// [`VerbsError::Modify`], also if it belongs to another device.
    pub fn init(&self, pair: NewQueuePair) -> Result<InitQueuePair, VerbsError> {
        init(&self.id, pair)
    }

    /// Connects the queue pair. Blocks until the peer has answered, or until `deadline`.
    /// `private_data` has at most [`super::PRIVATE_DATA_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// [`VerbsError::Connect`], of the kind `ConnectionRefused` if there is no listener or it has
    /// rejected the request. [`VerbsError::Modify`].
    pub fn connect(
        mut self,
        pair: InitQueuePair,
        private_data: &[u8],
        deadline: Instant,
    ) -> Result<(QueuePair, Connection), VerbsError> {
        self.request(&pair, private_data)?;
        self.complete(pair, deadline)
    }

    fn request(&mut self, pair: &InitQueuePair, private_data: &[u8]) -> Result<(), VerbsError> {
        check_device(&self.id, &pair.0)?;
        let reads = reads(&pair.0)?;
        let reads = Reads { outgoing: reads, incoming: reads };
        let proposal = proposal(&self.id, &pair.0, reads, self.options, private_data)?;
        self.id.connect(&proposal).map_err(failed("connect to", self.id.peer_addr()))
    }

    fn complete(
        self,
        pair: InitQueuePair,
        deadline: Instant,
    ) -> Result<(QueuePair, Connection), VerbsError> {
        let Self { mut id, options } = self;
        let failed = failed("connect to", id.peer_addr());
        let answers = [cm::RDMA_CM_EVENT_CONNECT_RESPONSE, cm::RDMA_CM_EVENT_ESTABLISHED];
        let event = match id.expect(&answers, deadline) {
            Ok(event) => event,
            Err(error) => {
                // With iWARP, an attempt holds its queue pair until the identifier is destroyed.
                drop(id);
                return Err(failed(error));
            }
        };

        // With iWARP there is no response: the kernel has changed the state of the queue pair.
        if event.kind == cm::RDMA_CM_EVENT_CONNECT_RESPONSE {
            make_ready(&id, &pair.0, options, None, announced_mtu(&event.private_data))?;
            id.establish().map_err(failed)?;
        }
        let connection =
            Connection { id, private_data: event.private_data, is_disconnected: false };
        Ok((QueuePair(pair.0), connection))
    }
}

impl ConnectRequest {
    fn new(event: super::cm_id::Event) -> Option<Self> {
        Some(Self { id: event.request?, private_data: event.private_data, reads: event.reads })
    }

    /// The device that has received the request. The queue pair must be created on it.
    #[must_use]
    pub fn device_name(&self) -> String {
        self.id.device_name().unwrap_or_default()
    }

    /// The address that the dialer claims to have.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.id.peer_addr()
    }

    /// The dialer's private data. Padding may follow it.
    #[must_use]
    pub fn private_data(&self) -> &[u8] {
        &self.private_data
    }

    /// Binds a queue pair to the port of the request, so that it accepts receives.
    ///
    /// # Errors
    /// [`VerbsError::Modify`], also if it belongs to another device.
    pub fn init(&self, pair: NewQueuePair) -> Result<InitQueuePair, VerbsError> {
        init(&self.id, pair)
    }

    /// Connects the queue pair and replies, without waiting for the dialer. `private_data` has at
    /// most [`super::PRIVATE_DATA_BYTES_MAX`] bytes.
    ///
    /// Requests can be lost until [`ConnectionEvent::Established`] or the first receive. With
    /// iWARP the dialer must send first (RFC 5044, section 7.1.2).
    ///
    /// # Errors
    /// [`VerbsError::Connect`] or [`VerbsError::Modify`]. The request is then rejected.
    pub fn accept(
        self,
        pair: InitQueuePair,
        private_data: &[u8],
        options: ConnectOptions,
    ) -> Result<(QueuePair, Connection), VerbsError> {
        let Self { mut id, private_data: received, reads: asked } = self;
        check_device(&id, &pair.0)?;
        let limit = reads(&pair.0)?;
        let reads =
            Reads { outgoing: asked.outgoing.min(limit), incoming: asked.incoming.min(limit) };

        make_ready(&id, &pair.0, options, Some(reads), announced_mtu(&received))?;
        let proposal = proposal(&id, &pair.0, reads, options, private_data)?;
        id.accept(&proposal).map_err(failed("accept a connection from", id.peer_addr()))?;
        Ok((QueuePair(pair.0), Connection { id, private_data: received, is_disconnected: false }))
    }

    /// Rejects the request.
    pub fn reject(self) {
        // The kernel rejects a request whose identifier is destroyed.
        drop(self);
    }
}

impl Connection {
    /// The address of this end.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.id.local_addr()
    }

    /// The address of the peer.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.id.peer_addr()
    }

    /// The peer's private data. Padding may follow it.
    #[must_use]
    pub fn private_data(&self) -> &[u8] {
        &self.private_data
    }

    /// Takes the next event, without waiting.
    pub fn next_event(&mut self) -> Option<ConnectionEvent> {
        loop {
            match self.id.next_event().map(|event| event.map(|event| event.kind)) {
                Ok(None) => return None,
                Err(_) if self.is_disconnected => return None,
                // Later events are taken, so that the descriptor does not stay readable.
                Ok(Some(_)) if self.is_disconnected => {}
                Ok(Some(cm::RDMA_CM_EVENT_ESTABLISHED)) => {
                    return Some(ConnectionEvent::Established);
                }
                // A bond has changed its active interface. The connection may survive this.
                Ok(Some(cm::RDMA_CM_EVENT_ADDR_CHANGE)) => {}
                Ok(Some(_)) | Err(_) => {
                    self.is_disconnected = true;
                    // The peer's event waits for this answer.
                    self.disconnect();
                    return Some(ConnectionEvent::Disconnected);
                }
            }
        }
    }

    /// Blocks until there may be an event, for `timeout` at most.
    pub fn wait(&self, timeout: Duration) {
        self.id.wait(timeout);
    }

    /// Notifies the peer. [`QueuePair::fail`] flushes the requests of this end.
    pub fn disconnect(&mut self) {
        // It fails if the connection has already ended.
        let _ = self.id.disconnect();
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.fd()
    }
}

impl AsRawFd for Listener {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.id.fd()
    }
}

impl AsRawFd for Connection {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

/// The manager takes the number of a queue pair for one of its own device.
fn check_device(id: &CmId, pair: &Core) -> Result<(), VerbsError> {
    let expected = id.device_name().unwrap_or_default();
    let device = pair.device();
    if device.name() == expected {
        return Ok(());
    }
    let why = format!("it belongs to {}, and the connection uses {expected}", device.name());
    Err(VerbsError::Modify { to: "Init", source: io::Error::new(io::ErrorKind::InvalidInput, why) })
}

fn reads(pair: &Core) -> Result<u8, VerbsError> {
    Ok(pair.device().limits()?.reads.min(READS.into()) as u8)
}

fn port_mtu(id: &CmId, pair: &Core) -> Result<sys::ibv_mtu, VerbsError> {
    // The enumeration counts doublings from 256 bytes, which is 1.
    Ok(sys::ibv_mtu(pair.device().port(id.port())?.mtu.ilog2() - 7))
}

fn proposal<'d>(
    id: &CmId,
    pair: &Core,
    reads: Reads,
    options: ConnectOptions,
    private_data: &'d [u8],
) -> Result<Proposal<'d>, VerbsError> {
    let retries = options.retries.min(RETRIES_MAX);
    let receiver_retries = options.receiver_retries.min(RETRY_FOREVER);
    let mtu = port_mtu(id, pair)?;
    Ok(Proposal { pair: pair.number(), reads, retries, receiver_retries, private_data, mtu })
}

fn init(id: &CmId, pair: NewQueuePair) -> Result<InitQueuePair, VerbsError> {
    check_device(id, &pair.0)?;
    enter(id, &pair.0, ("Init", state::IBV_QPS_INIT), |_| {})?;
    Ok(InitQueuePair(pair.0))
}

/// Makes the state changes that librdmacm makes for its own queue pairs. `reads` replaces the
/// limits that the peer has asked for.
fn make_ready(
    id: &CmId,
    pair: &Core,
    options: ConnectOptions,
    reads: Option<Reads>,
    peer_mtu: Option<sys::ibv_mtu>,
) -> Result<(), VerbsError> {
    let own_mtu = port_mtu(id, pair)?;
    // The partition of the connection is known only now.
    enter(id, pair, ("Init", state::IBV_QPS_INIT), |_| {})?;
    enter(id, pair, ("Ready To Receive", state::IBV_QPS_RTR), |attributes| {
        attributes.min_rnr_timer = RNR_TIMER;
        // Both ends must agree, so a peer that does not take part keeps the kernel's value.
        if let Some(peer_mtu) = peer_mtu {
            attributes.path_mtu.0 = attributes.path_mtu.0.min(own_mtu.0).min(peer_mtu.0);
        }
        if let Some(reads) = reads {
            attributes.max_dest_rd_atomic = reads.incoming;
        }
    })?;
    enter(id, pair, ("Ready To Send", state::IBV_QPS_RTS), |attributes| {
        attributes.timeout = options.timeout;
        attributes.retry_cnt = options.retries.min(RETRIES_MAX);
        attributes.rnr_retry = options.receiver_retries.min(RETRY_FOREVER);
        if let Some(reads) = reads {
            attributes.max_rd_atomic = reads.outgoing;
        }
    })
}

/// Changes the state of a queue pair, with the attributes of the manager after `adjust`.
fn enter(
    id: &CmId,
    pair: &Core,
    (to, next): (&'static str, sys::ibv_qp_state),
    adjust: impl FnOnce(&mut sys::ibv_qp_attr),
) -> Result<(), VerbsError> {
    use sys::ibv_access_flags as a;
    let (mut attributes, mask) =
        id.attributes(next).map_err(|source| VerbsError::Modify { to, source })?;
    // The rights of each memory region restrict these.
    attributes.qp_access_flags = a::IBV_ACCESS_REMOTE_WRITE.0 | a::IBV_ACCESS_REMOTE_READ.0;
    adjust(&mut attributes);
    pair.modify(to, &mut attributes, mask)
}
