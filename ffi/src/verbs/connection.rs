//! Sets up reliable connections by IP address, using the connection manager (rdma_cm(7)).
//!
//! ```text
//!  dialer     resolve ──► Route ────────────────────────► connect ──► QueuePair, Connection
//!  acceptor   listen ───► Listener ──► ConnectRequest ──► accept ───► QueuePair, Connection
//! ```
//!
//! librdmacm opens one context for each device and shares it within the process. We don't create
//! queue pairs on that context. Instead, we create them on our own [`super::Device`] with the same
//! name, and give the connection manager only their numbers (rdma_init_qp_attr(3),
//! rdma_establish(3)). That way, each user of a device gets its own asynchronous events, can reopen
//! the device after a reset, and sees the result of `ibv_destroy_qp`, which `rdma_destroy_qp`
//! discards.
//!
//! On RoCE the kernel gives both ends the dialer's MTU (`cma_resolve_iboe_route`), so a host with a
//! smaller MTU would drop every full-size packet. Each end therefore announces its MTU in the
//! private data, and both use the smaller one.

use super::cm_id::{CmId, Proposal, Reads, announced_mtu};
use super::queue_pair::Core;
use super::{InitQueuePair, Library, NewQueuePair, QueuePair, VerbsError};
use crate::sys::{cm, verbs as sys};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::time::{Duration, Instant};
use sys::ibv_qp_state as state;

/// We stop at 6 because some devices treat 7 as "retry forever".
const RETRIES_MAX: u8 = 6;
/// The number of receiver-not-ready retries that means no limit.
const RETRY_FOREVER: u8 = 7;
/// Receiver-not-ready delay: code 12 is 0.64 ms (IBTA table 45). The manager proposes 655 ms.
const RNR_TIMER: u8 = 12;
/// How many reads may be outstanding in each direction, if both devices allow that many.
const READS: u8 = 16;
/// Timeout for [`Library::connect_pairs`].
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection's retry policy and traffic class. On iWARP, TCP handles retransmission instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectOptions {
    /// The acknowledgment timeout is 4.096 µs × 2^`timeout`, where `timeout` is from 1 to 31. The
    /// default of 14 gives 67 ms.
    pub timeout: u8,
    /// Retransmissions before the queue pair fails. At most 6, which is the default.
    pub retries: u8,
    /// How often to retransmit when the peer has no receive posted, up to 6. The default, 7, means
    /// no limit.
    pub receiver_retries: u8,
    /// The packets' traffic class, which on Ethernet is the DSCP and ECN bits. The dialer's value
    /// applies in both directions. Defaults to the host's `default_roce_tos` setting for `rdma_cm`.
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

/// Listens for connection requests. Its file descriptor becomes readable when a request may be
/// waiting.
#[derive(Debug)]
pub struct Listener(CmId);

/// A resolved route to a listener.
#[derive(Debug)]
pub struct Route {
    id: CmId,
    options: ConnectOptions,
}

/// A connection request that has been sent. Dropping it withdraws the request.
#[derive(Debug)]
pub struct Dialing {
    // Dropped first, because with iWARP an attempt holds its queue pair until the identifier is
    // destroyed.
    route: Route,
    pair: InitQueuePair,
}

/// A connection request received by a [`Listener`]. Dropping it rejects the request.
#[derive(Debug)]
pub struct ConnectRequest {
    id: CmId,
    private_data: Vec<u8>,
    reads: Reads,
}

/// The connection manager's side of a connection. Its file descriptor becomes readable when an
/// event may be waiting.
///
/// Dropping it disconnects. Note that a disconnect, whether ours or the peer's, is not a fence.
/// Only [`QueuePair::destroy`] is.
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
    /// One of the ends disconnected, the peer's process exited, setup failed, or the device was
    /// removed. This is the last event. You don't get it if the peer's host crashes.
    Disconnected,
}

fn failed(step: &'static str, address: SocketAddr) -> impl Fn(io::Error) -> VerbsError {
    move |source| VerbsError::Connect { step, address, source }
}

impl Library {
    /// Listens in the TCP port space (`RDMA_PS_TCP`). Port 0 picks a free port. On iWARP, the
    /// listener also occupies the real TCP port with the same number.
    ///
    /// # Errors
    /// Returns [`VerbsError::Connect`] if the port is in use or no device has the address.
    pub fn listen(&self, address: SocketAddr) -> Result<Listener, VerbsError> {
        let mut id = CmId::new(self).map_err(VerbsError::NoConnectionManager)?;
        let listen = || {
            if address.port() != 0 {
                id.reuse_address()?;
            }
            id.listen(address)?;
            Ok(Listener(id))
        };
        listen().map_err(failed("listen on", address))
    }

    /// Finds the device and route for reaching `to`. The local address is `from`, or if that is
    /// `None`, whichever the routing table picks. Blocks until `deadline` at the latest.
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
        let mut id = CmId::new(self).map_err(VerbsError::NoConnectionManager)?;
        let resolve = || {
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

    /// Connects two queue pairs on the device that has `address` to each other, for testing the
    /// device. The first one dials.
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
        let route = self.resolve(Some(address), to, options, deadline)?;
        let dialer = route.init(dialer)?;
        let dialing = route.request(dialer, &[])?;

        let event = listener.expect(&[cm::RDMA_CM_EVENT_CONNECT_REQUEST], deadline);
        let request = event.and_then(|event| {
            ConnectRequest::new(event).ok_or_else(|| io::ErrorKind::ConnectionAborted.into())
        });
        let request = request.map_err(failed("connect to", to))?;
        let acceptor = request.init(acceptor)?;
        let accepted = request.accept(acceptor, &[], options)?;
        Ok([dialing.complete(deadline)?, accepted])
    }
}

impl Listener {
    /// The listening address, including the port that was actually bound.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    /// The name of the device that has the address. Returns `None` if the listener serves all
    /// devices, which is the case for the wildcard address and for the kernel's loopback addresses.
    #[must_use]
    pub fn device_name(&self) -> Option<String> {
        self.0.device_name()
    }

    /// The port number on that device, starting at 1.
    #[must_use]
    pub fn device_port(&self) -> u8 {
        self.0.port()
    }

    /// Returns the next request, if there is one, without blocking.
    ///
    /// # Errors
    /// Returns [`VerbsError::Connect`] if the device was removed. The listener will not receive any
    /// more requests after that.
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

    /// Blocks until a request may be waiting or `timeout` expires.
    pub fn wait(&self, timeout: Duration) {
        self.0.wait(timeout);
    }
}

impl Route {
    /// The name of the device that the route uses. The queue pair must be created on this device.
    #[must_use]
    pub fn device_name(&self) -> String {
        self.id.device_name().unwrap_or_default()
    }

    /// Binds a queue pair to the route's port, so that you can post receives on it.
    ///
    /// # Errors
    /// Returns [`VerbsError::Modify`] if the device refuses, or if the queue pair belongs to
    /// another device.
    pub fn init(&self, pair: NewQueuePair) -> Result<InitQueuePair, VerbsError> {
        init(&self.id, pair)
    }

    /// Connects the queue pair, blocking until the peer answers or `deadline` passes.
    /// `private_data` can be at most [`super::PRIVATE_DATA_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// Returns [`VerbsError::Connect`] or [`VerbsError::Modify`]. If nobody is listening or the
    /// listener rejects the request, the error kind is `ConnectionRefused`.
    pub fn connect(
        self,
        pair: InitQueuePair,
        private_data: &[u8],
        deadline: Instant,
    ) -> Result<(QueuePair, Connection), VerbsError> {
        self.request(pair, private_data)?.complete(deadline)
    }

    /// The first half of [`Route::connect`], which sends the request.
    ///
    /// # Errors
    /// [`VerbsError::Connect`] or [`VerbsError::Modify`].
    pub fn request(
        mut self,
        pair: InitQueuePair,
        private_data: &[u8],
    ) -> Result<Dialing, VerbsError> {
        check_device(&self.id, &pair.0)?;
        let reads = reads(&pair.0)?;
        let reads = Reads { outgoing: reads, incoming: reads };
        let proposal = proposal(&self.id, &pair.0, reads, self.options, private_data)?;
        self.id.connect(&proposal).map_err(failed("connect to", self.id.peer_addr()))?;
        Ok(Dialing { route: self, pair })
    }
}

impl Dialing {
    /// Blocks until the answer has arrived or `timeout` expires, and returns whether it has.
    #[must_use]
    pub fn wait(&self, timeout: Duration) -> bool {
        self.route.id.wait(timeout)
    }

    /// The second half of [`Route::connect`], which waits for the answer until `deadline`.
    ///
    /// # Errors
    /// See [`Route::connect`].
    pub fn complete(self, deadline: Instant) -> Result<(QueuePair, Connection), VerbsError> {
        let Self { route: Route { mut id, options }, pair } = self;
        let failed = failed("connect to", id.peer_addr());
        let answers = [cm::RDMA_CM_EVENT_CONNECT_RESPONSE, cm::RDMA_CM_EVENT_ESTABLISHED];
        let event = match id.expect(&answers, deadline) {
            Ok(event) => event,
            Err(error) => {
                // Before the queue pair, as in `Dialing`.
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

    /// The dialer's private data, possibly followed by padding.
    #[must_use]
    pub fn private_data(&self) -> &[u8] {
        &self.private_data
    }

    /// Binds a queue pair to the port that the request arrived on, so that you can post receives on
    /// it.
    ///
    /// # Errors
    /// Returns [`VerbsError::Modify`] if the device refuses, or if the queue pair belongs to
    /// another device.
    pub fn init(&self, pair: NewQueuePair) -> Result<InitQueuePair, VerbsError> {
        init(&self.id, pair)
    }

    /// Connects the queue pair and replies, without waiting for the dialer. `private_data` can be
    /// at most [`super::PRIVATE_DATA_BYTES_MAX`] bytes.
    ///
    /// Work requests that you post before [`ConnectionEvent::Established`] or the first receive can
    /// be lost. With iWARP the dialer must send first (RFC 5044, section 7.1.2).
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

    /// The peer's private data, possibly followed by padding.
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
                // Keep consuming later events, so that the file descriptor does not stay readable.
                Ok(Some(_)) if self.is_disconnected => {}
                Ok(Some(cm::RDMA_CM_EVENT_ESTABLISHED)) => {
                    return Some(ConnectionEvent::Established);
                }
                // A bond has changed its active interface. The connection may survive this.
                Ok(Some(cm::RDMA_CM_EVENT_ADDR_CHANGE)) => {}
                Ok(Some(_)) | Err(_) => {
                    self.is_disconnected = true;
                    // The peer only gets its own disconnect event once we answer.
                    self.disconnect();
                    return Some(ConnectionEvent::Disconnected);
                }
            }
        }
    }

    /// Blocks until an event may be waiting or `timeout` expires.
    pub fn wait(&self, timeout: Duration) {
        self.id.wait(timeout);
    }

    /// Tells the peer that we are disconnecting. Use [`QueuePair::fail`] to flush our own
    /// outstanding requests.
    pub fn disconnect(&mut self) {
        // This fails if the connection is already closed.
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

/// Checks that the queue pair is on the connection's device. The connection manager only gets its
/// number, and would assume so without checking.
fn check_device(id: &CmId, pair: &Core) -> Result<(), VerbsError> {
    let expected = id.device_name().unwrap_or_default();
    let device = pair.device();
    if device.name() == expected {
        return Ok(());
    }
    let why = format!(
        "the queue pair belongs to device {}, but the connection uses {expected}",
        device.name()
    );
    Err(VerbsError::Modify { to: "Init", source: io::Error::new(io::ErrorKind::InvalidInput, why) })
}

fn reads(pair: &Core) -> Result<u8, VerbsError> {
    Ok(pair.device().limits()?.reads.min(READS.into()) as u8)
}

fn port_mtu(id: &CmId, pair: &Core) -> Result<sys::ibv_mtu, VerbsError> {
    // The enum value is 1 for 256 bytes, and goes up by one with each doubling.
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

/// Performs the state transitions that librdmacm would perform on its own queue pairs. `reads`
/// overrides the limits that the peer asked for.
fn make_ready(
    id: &CmId,
    pair: &Core,
    options: ConnectOptions,
    reads: Option<Reads>,
    peer_mtu: Option<sys::ibv_mtu>,
) -> Result<(), VerbsError> {
    let own_mtu = port_mtu(id, pair)?;
    // Enter Init again, because we only now know the connection's partition.
    enter(id, pair, ("Init", state::IBV_QPS_INIT), |_| {})?;
    enter(id, pair, ("Ready To Receive", state::IBV_QPS_RTR), |attributes| {
        attributes.min_rnr_timer = RNR_TIMER;
        // Both ends must use the same MTU, so if the peer did not announce one, we keep the
        // kernel's value.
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

/// Moves a queue pair to a new state, using the connection manager's attributes as modified by
/// `adjust`.
fn enter(
    id: &CmId,
    pair: &Core,
    (to, next): (&'static str, sys::ibv_qp_state),
    adjust: impl FnOnce(&mut sys::ibv_qp_attr),
) -> Result<(), VerbsError> {
    use sys::ibv_access_flags as a;
    let (mut attributes, mask) = id.attributes(next).map_err(|source| match source.kind() {
        // The kernel has no attributes for a connection that has already ended.
        io::ErrorKind::InvalidInput => failed("set up a connection with", id.peer_addr())(
            io::Error::other("the other end has given up, perhaps because a host is overloaded"),
        ),
        _ => VerbsError::Modify { to, source },
    })?;
    // Each memory region's own access rights restrict this further.
    attributes.qp_access_flags = a::IBV_ACCESS_REMOTE_WRITE.0 | a::IBV_ACCESS_REMOTE_READ.0;
    adjust(&mut attributes);
    pair.modify(to, &mut attributes, mask)
}
