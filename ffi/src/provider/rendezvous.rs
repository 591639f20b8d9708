//! The connection manager for devices written in Rust. It uses one Unix socket per connection.
//!
//! A listener binds the abstract socket name `quorate-cm/NETWORK/ADDRESS:PORT` (unix(7)). The two
//! ends exchange the same three messages as InfiniBand's connection manager: request, reply and
//! ready. When a process exits, the kernel closes its sockets, and its peers report a disconnect.
//!
//! Abstract sockets leave no file behind, but they also have no permissions, so each end checks
//! that the other runs as the same user. Both must be in the same network namespace.

use super::device::{Location, Signal};
use crate::sys::cm;
use core::ffi::c_uint;
use rustix::event::epoll;
use rustix::io::{Errno, Result};
use rustix::net::{
    self, AddressFamily, RecvFlags, SendFlags, Shutdown, SocketAddrUnix, SocketFlags, SocketType,
};
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);
/// The range from which we pick a port when asked for port 0 (RFC 6335, section 6).
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 49152..=65535;
/// Maximum number of dialers that have connected but not yet sent their request. Beyond that, we
/// evict the oldest.
const DIALERS_MAX: usize = 1024;
const ADDRESS_BYTES: usize = 18;
const HEADER_BYTES: usize = 8 + 2 * ADDRESS_BYTES;
/// The limit in the TCP port space (rdma_connect(3)).
const PRIVATE_DATA_BYTES_MAX: usize = 56;
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// [`super::Provider::locate`].
pub(super) type Locate = fn(IpAddr) -> Option<Location>;

/// An event channel: a single file descriptor that is readable whenever any of its sources is.
#[derive(Debug)]
pub(super) struct Poller {
    epoll: OwnedFd,
    /// Raised while there is a queued event that did not come from a socket.
    signal: Signal,
}

impl Poller {
    pub(super) fn new() -> std::io::Result<Self> {
        let poller =
            Self { epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?, signal: Signal::new()? };
        poller.add(&poller.signal)?;
        Ok(poller)
    }

    pub(super) fn fd(&self) -> RawFd {
        self.epoll.as_raw_fd()
    }

    fn add(&self, source: impl AsFd) -> Result<()> {
        epoll::add(&self.epoll, source, epoll::EventData::new_u64(0), epoll::EventFlags::IN)
    }

    /// Removes a source explicitly. Closing it isn't enough, because a child process keeps the
    /// socket open between `fork` and `exec`.
    fn remove(&self, source: impl AsFd) {
        // It fails if the source was not added.
        let _ = epoll::delete(&self.epoll, source);
    }
}

/// A message between the two ends. Its kind is the event that it triggers at the receiver.
#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) kind: c_uint,
    pub(super) pair: u32,
    pub(super) reads: u8,
    pub(super) private_data: Vec<u8>,
    traffic_class: u8,
    from: SocketAddr,
    to: SocketAddr,
}

impl Message {
    pub(super) const fn new(kind: c_uint) -> Self {
        let private_data = Vec::new();
        Self { kind, pair: 0, reads: 0, private_data, traffic_class: 0, from: NOWHERE, to: NOWHERE }
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.kind as u8, self.reads, self.traffic_class, 0];
        bytes.extend(self.pair.to_le_bytes());
        for address in [self.from, self.to] {
            bytes.extend(match address.ip() {
                IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
                IpAddr::V6(v6) => v6.octets(),
            });
            bytes.extend(address.port().to_le_bytes());
        }
        bytes.extend(&self.private_data);
        // InfiniBand pads private data, too.
        bytes.resize(HEADER_BYTES + PRIVATE_DATA_BYTES_MAX, 0);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let address = |[ip @ .., low, high]: [u8; ADDRESS_BYTES]| {
            SocketAddr::new(Ipv6Addr::from(ip).to_canonical(), u16::from_le_bytes([low, high]))
        };
        let (&[kind, reads, traffic_class, _, pair @ ..], rest) = bytes.split_first_chunk::<8>()?;
        let (from, rest) = rest.split_first_chunk()?;
        let (to, private_data) = rest.split_first_chunk()?;
        Some(Self {
            kind: kind.into(),
            pair: u32::from_le_bytes(pair),
            reads,
            private_data: private_data.to_vec(),
            traffic_class,
            from: address(*from),
            to: address(*to),
        })
    }

    /// The next message. Fails with `EAGAIN` if there is none yet.
    fn receive(socket: &OwnedFd) -> Result<Self> {
        let mut bytes = [0; HEADER_BYTES + PRIVATE_DATA_BYTES_MAX];
        let (length, _) = net::recv(socket, &mut bytes, RecvFlags::empty())?;
        // A closed connection reads as an empty message.
        Self::decode(&bytes[..length]).ok_or(Errno::CONNRESET)
    }
}

/// An event, with the new endpoint of a connection request.
pub(super) type Event = (Message, Option<Endpoint>);

/// The state behind a connection manager identifier.
#[derive(Debug)]
pub(super) struct Endpoint {
    locate: Locate,
    poller: Arc<Poller>,
    pub(super) location: Option<Location>,
    pub(super) local: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) traffic_class: u8,
    /// The number of the peer's queue pair, once it is known.
    pub(super) peer_pair: u32,
    socket: Option<OwnedFd>,
    state: State,
    /// A pending event that did not come from a socket.
    queued: Option<c_uint>,
}

#[derive(Debug)]
enum State {
    /// Listening, with the dialers whose request has not arrived yet.
    Listening(VecDeque<OwnedFd>),
    /// The next message must be of this kind.
    Expecting(c_uint),
    Established,
    Idle,
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.close();
    }
}

impl Endpoint {
    pub(super) const fn new(locate: Locate, poller: Arc<Poller>) -> Self {
        Self {
            locate,
            poller,
            location: None,
            local: NOWHERE,
            peer: NOWHERE,
            traffic_class: 0,
            peer_pair: 0,
            socket: None,
            state: State::Idle,
            queued: None,
        }
    }

    /// Moves the endpoint of a request to its event channel.
    pub(super) fn migrate(&mut self, poller: Arc<Poller>) -> Result<()> {
        poller.add(self.socket.as_ref().ok_or(Errno::INVAL)?)?;
        self.poller = poller;
        Ok(())
    }

    pub(super) fn bind(&mut self, address: SocketAddr) -> Result<()> {
        let location = (self.locate)(address.ip()).ok_or(Errno::NODEV)?;
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, FLAGS, None)?;
        self.local = address;
        for _ in DYNAMIC_PORTS {
            if address.port() == 0 {
                self.local.set_port(dynamic_port());
            }
            match net::bind(&socket, &name(&location, self.local)?) {
                Err(Errno::ADDRINUSE) if address.port() == 0 => {}
                Err(error) => return Err(error),
                Ok(()) => {
                    self.location = (!address.ip().is_unspecified()).then_some(location);
                    self.socket = Some(socket);
                    return Ok(());
                }
            }
        }
        Err(Errno::ADDRINUSE)
    }

    pub(super) fn listen(&mut self, backlog: i32) -> Result<()> {
        let socket = self.socket.as_ref().ok_or(Errno::INVAL)?;
        net::listen(socket, backlog)?;
        self.state = State::Listening(VecDeque::new());
        self.poller.add(socket)
    }

    pub(super) fn resolve_address(&mut self, from: Option<IpAddr>, to: SocketAddr) -> Result<()> {
        let from = from.unwrap_or(to.ip());
        self.location = Some((self.locate)(from).ok_or(Errno::NODEV)?);
        self.local = SocketAddr::new(from, dynamic_port());
        self.peer = to;
        self.queue(cm::RDMA_CM_EVENT_ADDR_RESOLVED);
        Ok(())
    }

    pub(super) fn queue(&mut self, kind: c_uint) {
        self.queued = Some(kind);
        self.poller.signal.raise();
    }

    pub(super) fn connect(&mut self, request: Message) -> Result<()> {
        let location = self.location.as_ref().ok_or(Errno::INVAL)?;
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, FLAGS, None)?;
        let wildcards = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()];
        let reaches = |ip: IpAddr| {
            let name = name(location, SocketAddr::new(ip, self.peer.port()));
            name.and_then(|name| net::connect(&socket, &name)).is_ok()
        };
        let is_connected = reaches(self.peer.ip()) || wildcards.into_iter().any(reaches);
        if !is_connected || !is_of_this_user(&socket) {
            self.queue(cm::RDMA_CM_EVENT_REJECTED);
            return Ok(());
        }

        self.poller.add(&socket)?;
        self.socket = Some(socket);
        self.state = State::Expecting(cm::RDMA_CM_EVENT_CONNECT_RESPONSE);
        self.send(request);
        Ok(())
    }

    /// Sends a message. If the peer has gone, the next event reports this.
    pub(super) fn send(&self, message: Message) {
        let traffic_class = self.traffic_class;
        let message = Message { traffic_class, from: self.local, to: self.peer, ..message };
        if let Some(socket) = &self.socket {
            let _ = net::send(socket, &message.encode(), SendFlags::NOSIGNAL);
        }
    }

    /// Triggers a disconnect event at both ends.
    pub(super) fn disconnect(&self) {
        if let Some(socket) = &self.socket {
            let _ = net::shutdown(socket, Shutdown::Both);
        }
    }

    fn close(&mut self) {
        self.disconnect();
        self.state = State::Idle;
        if let Some(socket) = self.socket.take() {
            self.poller.remove(socket);
        }
    }

    pub(super) fn next_event(&mut self) -> Option<Event> {
        if let Some(kind) = self.queued.take() {
            self.poller.signal.clear();
            return Some((Message::new(kind), None));
        }
        if matches!(self.state, State::Listening(_)) {
            return self.next_request();
        }

        let last = match (Message::receive(self.socket.as_ref()?), &self.state) {
            (Err(Errno::AGAIN), _) => return None,
            (Ok(message), State::Expecting(kind)) if message.kind == *kind => {
                if message.kind == cm::RDMA_CM_EVENT_CONNECT_RESPONSE {
                    self.peer_pair = message.pair;
                }
                self.state = State::Established;
                return Some((message, None));
            }
            (_, State::Established) => cm::RDMA_CM_EVENT_DISCONNECTED,
            _ => cm::RDMA_CM_EVENT_REJECTED,
        };
        self.close();
        Some((Message::new(last), None))
    }

    fn next_request(&mut self) -> Option<Event> {
        let State::Listening(dialers) = &mut self.state else { return None };
        while let Ok(socket) = net::accept_with(self.socket.as_ref()?, FLAGS) {
            if is_of_this_user(&socket) && self.poller.add(&socket).is_ok() {
                dialers.push_back(socket);
            }
            if dialers.len() > DIALERS_MAX {
                self.poller.remove(dialers.pop_front()?);
            }
        }

        for _ in 0..dialers.len() {
            let socket = dialers.pop_front()?;
            let received = Message::receive(&socket);
            if matches!(received, Err(Errno::AGAIN)) {
                dialers.push_back(socket);
                continue;
            }
            self.poller.remove(&socket);
            if let Ok(request) = received
                && request.kind == cm::RDMA_CM_EVENT_CONNECT_REQUEST
                && let Some(location) = (self.locate)(request.to.ip())
            {
                let mut endpoint = Self::new(self.locate, Arc::clone(&self.poller));
                endpoint.location = Some(location);
                endpoint.local = request.to;
                endpoint.peer = request.from;
                endpoint.traffic_class = request.traffic_class;
                endpoint.peer_pair = request.pair;
                endpoint.socket = Some(socket);
                endpoint.state = State::Expecting(cm::RDMA_CM_EVENT_ESTABLISHED);
                return Some((request, Some(endpoint)));
            }
        }
        None
    }
}

fn name(location: &Location, address: SocketAddr) -> Result<SocketAddrUnix> {
    let name = format!("quorate-cm/{:x}/{}:{}", location.network, address.ip(), address.port());
    SocketAddrUnix::new_abstract_name(name.as_bytes())
}

fn is_of_this_user(socket: &OwnedFd) -> bool {
    net::sockopt::socket_peercred(socket).is_ok_and(|peer| peer.uid == rustix::process::geteuid())
}

/// Cycles through the dynamic ports, starting at one that depends on the process.
fn dynamic_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let turn =
        NEXT.fetch_add(1, Ordering::Relaxed).wrapping_add(std::process::id().wrapping_mul(97));
    DYNAMIC_PORTS.start() + (turn % DYNAMIC_PORTS.len() as u32) as u16
}
