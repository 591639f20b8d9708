//! State of the channels to a peer.

use crate::connection::{Connection, Ready};
use crate::greeting::Greeting;
use mio::net::TcpStream;
use quorate_consensus::NodeId;
use quorate_transport::integrity::Randomness;
use quorate_transport::{Channel, LinkStatus};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Minimum delay before the next connection attempt. It doubles with each consecutive failure.
pub const BACK_OFF_MIN: Duration = Duration::from_millis(10);
/// Maximum delay before the next connection attempt, without the jitter of up to one half.
pub const BACK_OFF_MAX: Duration = Duration::from_millis(250);
/// Timeout of a connection attempt, and so the longest round trip between replicas. The kernel
/// repeats a lost SYN after 1 s, 2 s, 4 s, …; a new attempt after this time finds a healed link
/// earlier.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A connection is closed when sent data stays unacknowledged for this long, or when an idle
/// connection's keepalive probes stay unanswered. Without the bound, a connection that outlives a
/// partition waits for the kernel's next retransmission, and that interval doubles up to 120 s.
pub const PEER_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time limit of a greeting.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// A channel that was up for this long resets its back-off delay.
const STEADY_AFTER: Duration = Duration::from_secs(1);

pub(crate) const CHANNELS: [Channel; 2] = [Channel::Control, Channel::Data];

#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    pub(crate) address: Address,
    /// The address in the options of this transport. It is tried too: the peer may have moved while
    /// there was no leader that could have replicated the new address.
    configured: Address,
    /// In the order of [`CHANNELS`].
    pub(crate) channels: [ChannelSlot; 2],
    pub(crate) reconnects: u64,
    pub(crate) last_error: String,
    /// The different error before the last one.
    earlier_error: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Address {
    Unset,
    Literal(SocketAddr),
    Name(String),
}

impl Address {
    /// Parses `host:port`. The host is an address or a name. Empty means unset.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self::Unset);
        }
        if let Ok(literal) = text.parse() {
            return Ok(Self::Literal(literal));
        }
        match text.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                Ok(Self::Name(text.to_owned()))
            }
            _ => Err(format!("\"{text}\" is not a valid host:port")),
        }
    }
}

#[derive(Debug)]
pub(crate) struct ChannelSlot {
    pub(crate) connection: Option<Connection>,
    /// The greeting is complete. The channel comes up at the start of the next poll, after the end
    /// of the previous epoch was reported.
    pub(crate) ready: Option<Ready>,
    pub(crate) dial: Dial,
    back_off: Duration,
    /// Number of failed attempts. It selects one of several addresses.
    failures: usize,
    was_up: bool,
}

/// State of the dialing end. The listening end stays `Idle`.
#[derive(Debug)]
pub(crate) enum Dial {
    /// Nothing to do: the channel is up, the peer dials, or its address is unknown.
    Idle,
    /// The next attempt starts at this time.
    Waiting(Instant),
    /// The host name is being resolved. The serial number identifies the request.
    Resolving(u64),
    /// The connection is being established. `ready`: the socket has an event.
    Connecting { stream: TcpStream, address: SocketAddr, deadline: Instant, ready: bool },
    /// Connected, greeting in progress.
    Greeting(Greeting),
}

impl Dial {
    /// The time of the next action that no socket event triggers.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        match self {
            Self::Idle | Self::Resolving(_) => None,
            Self::Waiting(at) => Some(*at),
            Self::Connecting { deadline, .. } => Some(*deadline),
            Self::Greeting(greeting) => Some(greeting.deadline),
        }
    }
}

impl ChannelSlot {
    pub(crate) const fn new() -> Self {
        Self {
            connection: None,
            ready: None,
            dial: Dial::Idle,
            back_off: BACK_OFF_MIN,
            failures: 0,
            was_up: false,
        }
    }

    /// Schedules the next attempt after a failure. The jitter keeps replicas that failed together
    /// from reconnecting together.
    pub(crate) fn back_off(&mut self, random: &mut Randomness, up_since: Option<Instant>) {
        if up_since.is_some_and(|since| since.elapsed() >= STEADY_AFTER) {
            self.back_off = BACK_OFF_MIN;
        } else {
            self.failures = self.failures.wrapping_add(1);
        }

        let micros = self.back_off.as_micros() as u64;
        let wait = Duration::from_micros(micros / 2 + random.below(micros));
        self.back_off = (self.back_off * 2).min(BACK_OFF_MAX);
        self.dial = Dial::Waiting(Instant::now() + wait);
    }

    /// The address of the peer's process, if it is connected and is not `process`.
    fn other_process(&self, process: u64) -> Option<SocketAddr> {
        let connection = self.connection.as_ref().filter(|connection| connection.is_open());
        let connected = connection.map(|connection| (&connection.stream, connection.process));
        let ready = self.ready.as_ref().map(|ready| (&ready.stream, ready.process));
        let (stream, _) = ready.or(connected).filter(|(_, other)| *other != process)?;
        stream.socket().peer_addr().ok()
    }

    /// Whether this is a rebuilt channel, not the first.
    pub(crate) fn came_up(&mut self) -> bool {
        std::mem::replace(&mut self.was_up, true)
    }
}

impl Peer {
    pub(crate) const fn new(id: NodeId, address: Address, configured: Address) -> Self {
        Self {
            id,
            address,
            configured,
            channels: [ChannelSlot::new(), ChannelSlot::new()],
            reconnects: 0,
            last_error: String::new(),
            earlier_error: String::new(),
        }
    }

    /// The address for the next attempt on `channel`, and how often it has failed.
    pub(crate) fn next_address(&self, channel: Channel) -> (&Address, usize) {
        let failures = self.channels[channel_index(channel)].failures;
        let is_known = |address: &Address| *address != Address::Unset;
        let has_moved = self.address != self.configured;
        if !(has_moved && is_known(&self.address) && is_known(&self.configured)) {
            return (&self.address, failures);
        }
        let address = if failures.is_multiple_of(2) { &self.address } else { &self.configured };
        (address, failures / 2)
    }

    /// The host name of the connected address, or its IP address.
    pub(crate) fn host(&self, channel: Channel, connected: SocketAddr) -> String {
        match self.next_address(channel).0 {
            Address::Name(name) => name.rsplit_once(':').map_or("", |(host, _)| host).to_owned(),
            _ => connected.ip().to_string(),
        }
    }

    /// The host names or IP addresses that the certificate of this peer may name.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let host = |address: &Address| match address {
            Address::Unset => None,
            Address::Literal(address) => Some(address.ip().to_string()),
            Address::Name(name) => name.rsplit_once(':').map(|(host, _)| host.to_owned()),
        };
        let mut hosts: Vec<_> =
            [&self.address, &self.configured].into_iter().filter_map(host).collect();
        hosts.dedup();
        hosts
    }

    /// Records why an attempt failed. Returns whether that is new: with two addresses, two errors
    /// alternate.
    pub(crate) fn note_failure(&mut self, reason: &str) -> bool {
        if self.last_error == reason {
            return false;
        }
        let earlier = std::mem::replace(&mut self.last_error, reason.to_owned());
        std::mem::replace(&mut self.earlier_error, earlier) != reason
    }

    /// Rejects a second process with the ID of this peer. Otherwise the two would replace each
    /// other's connections, forever. The connections of a process that has ended are closed by its
    /// kernel, or by a timeout.
    ///
    /// The error contains the address of the first process only if its reader `is_trusted`.
    pub(crate) fn check_process(&self, process: u64, is_trusted: bool) -> Result<(), String> {
        let other = self.channels.iter().find_map(|slot| slot.other_process(process));
        other.map_or(Ok(()), |address| {
            let place = if is_trusted { format!(", at {address}") } else { String::new() };
            Err(format!(
                "another process uses the replica ID {}{place}: stop one of them, or give it an ID \
                 of its own",
                self.id
            ))
        })
    }

    pub(crate) fn channel(&mut self, channel: Channel) -> &mut ChannelSlot {
        &mut self.channels[channel_index(channel)]
    }

    pub(crate) fn status(&self) -> LinkStatus {
        let up = |channel| self.channels[channel_index(channel)].connection.is_some();
        let connections = self.channels.iter().filter_map(|channel| channel.connection.as_ref());
        LinkStatus {
            control_up: up(Channel::Control),
            data_up: up(Channel::Data),
            carrier: "tcp",
            queued_bytes: connections.map(Connection::queued_bytes).sum(),
            reconnects: self.reconnects,
            last_error: self.last_error.clone(),
        }
    }
}

pub(crate) const fn channel_index(channel: Channel) -> usize {
    match channel {
        Channel::Control => 0,
        Channel::Data => 1,
    }
}
