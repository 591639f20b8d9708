//! The state of the two channels to a peer, including dialing and backoff.

use crate::ByteStream;
use crate::connection::{Connection, Ready};
use crate::error::LinkError;
use crate::greeting::Greeting;
use crate::tokens;
use mio::Token;
use quorate_consensus::NodeId;
use quorate_transport::integrity::Randomness;
use quorate_transport::{Channel, HostPort, LinkStatus};
use std::time::{Duration, Instant};

/// Minimum delay before the next connection attempt. It doubles with each consecutive failure.
pub const BACK_OFF_MIN: Duration = Duration::from_millis(10);
/// Maximum delay before the next connection attempt. Jitter adds up to 50% on top.
pub const BACK_OFF_MAX: Duration = Duration::from_millis(250);
/// Timeout for a connection attempt, which also limits the round-trip time between replicas.
///
/// The kernel retransmits a lost SYN after 1 s, 2 s, 4 s and so on. Starting a new attempt instead
/// lets us notice sooner that a link has recovered.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long sent data or keepalive probes may go unacknowledged before the connection is closed.
///
/// Without this limit, a connection that survives a partition would stall until the kernel's next
/// retransmission, and that interval doubles up to 120 s.
pub const PEER_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout for the handshake on a new connection.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// A channel's backoff is reset once it has been up for this long.
const STEADY_AFTER: Duration = Duration::from_secs(1);

pub(crate) const CHANNELS: [Channel; 2] = [Channel::Control, Channel::Data];

#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    /// The peer's address, or empty if it is unknown.
    pub(crate) address: String,
    /// The address from this transport's options. We try it too, because the peer may have moved
    /// while there was no leader to replicate its new address.
    configured: String,
    /// The process that last answered at one of these addresses.
    pub(crate) listener: Option<u64>,
    /// In the order of [`CHANNELS`].
    pub(crate) channels: [ChannelSlot; 2],
    pub(crate) reconnects: u64,
    /// Whether a lost channel has been logged as a warning since a channel last came up.
    pub(crate) is_loss_logged: bool,
    pub(crate) last_error: String,
    /// The previous error that differed from the last one.
    earlier_error: String,
}

/// Returns the host name that the certificate of a replica at `address` must be valid for.
pub(crate) fn host(address: &str) -> String {
    HostPort::parse_listen(address).as_ref().map_or(address, HostPort::host).to_owned()
}

#[derive(Debug)]
pub(crate) struct ChannelSlot {
    /// Identifies the events of the connection. A dial always has the token of its channel.
    pub(crate) token: Token,
    pub(crate) connection: Option<Connection>,
    /// A connection that has completed its handshake. The channel comes up at the start of the next
    /// poll, after we have reported the end of the previous epoch.
    pub(crate) ready: Option<Ready>,
    pub(crate) dial: Dial,
    back_off: Duration,
    /// Number of failed attempts, used to rotate through the peer's addresses.
    failures: usize,
    /// Number of attempts that failed after we sent our proof, used to rotate through our secrets.
    pub(crate) failed_proofs: usize,
    was_up: bool,
}

/// State of the dialing end. The listening end stays `Idle` unless it is knocking (see `links.rs`).
#[derive(Debug)]
pub(crate) enum Dial {
    /// Nothing to do: the channel is up, the peer dials, or its address is unknown.
    Idle,
    /// The next attempt starts at this time.
    Waiting(Instant),
    /// The connector has no stream yet. We call it again after a wake-up, or at this time.
    Requested(Instant),
    /// The stream has not accepted a byte of the greeting yet.
    Connecting { greeting: Greeting, address: String },
    /// The stream is connected and the handshake is in progress.
    Greeting(Greeting),
}

impl Dial {
    /// Called when the stream or the connector may have made progress.
    pub(crate) fn on_progress(&mut self) {
        match self {
            Self::Requested(at) => *at = Instant::now(),
            Self::Connecting { greeting, .. } | Self::Greeting(greeting) => greeting.ready = true,
            Self::Idle | Self::Waiting(_) => {}
        }
    }

    /// Returns when the next timer is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        match self {
            Self::Idle => None,
            Self::Waiting(at) | Self::Requested(at) => Some(*at),
            Self::Connecting { greeting, .. } | Self::Greeting(greeting) => Some(greeting.deadline),
        }
    }
}

impl ChannelSlot {
    pub(crate) const fn new(token: Token) -> Self {
        Self {
            token,
            connection: None,
            ready: None,
            dial: Dial::Idle,
            back_off: BACK_OFF_MIN,
            failures: 0,
            failed_proofs: 0,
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

    /// Returns the peer's stream if it is connected from a process other than `process`.
    pub(crate) fn other_process(&self, process: u64) -> Option<&dyn ByteStream> {
        let connection = self.connection.as_ref().filter(|connection| connection.is_open());
        let connected = connection.map(|connection| (&connection.stream, connection.process));
        let ready = self.ready.as_ref().map(|ready| (&ready.stream, ready.process));
        let (stream, _) = ready.or(connected).filter(|(_, other)| *other != process)?;
        Some(stream.inner())
    }

    /// Records that the channel is up. Returns `true` if this is a reconnect.
    pub(crate) fn came_up(&mut self) -> bool {
        std::mem::replace(&mut self.was_up, true)
    }
}

impl Peer {
    pub(crate) const fn new(id: NodeId, address: String, configured: String) -> Self {
        Self {
            id,
            address,
            configured,
            listener: None,
            channels: [
                ChannelSlot::new(tokens::of_channel(id, Channel::Control)),
                ChannelSlot::new(tokens::of_channel(id, Channel::Data)),
            ],
            reconnects: 0,
            is_loss_logged: false,
            last_error: String::new(),
            earlier_error: String::new(),
        }
    }

    /// The address for the next attempt on `channel`, and how often it has failed.
    pub(crate) fn next_address(&self, channel: Channel) -> (&str, usize) {
        let failures = self.channels[channel_index(channel)].failures;
        let has_moved = self.address != self.configured;
        if !has_moved || self.address.is_empty() || self.configured.is_empty() {
            return (&self.address, failures);
        }
        let address = if failures.is_multiple_of(2) { &self.address } else { &self.configured };
        (address, failures / 2)
    }

    /// Returns the host names and IP addresses that we accept in this peer's certificate.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let known = [&self.address, &self.configured].into_iter().filter(|at| !at.is_empty());
        let mut hosts: Vec<_> = known.map(|address| host(address)).collect();
        hosts.dedup();
        hosts
    }

    /// Records why an attempt failed, and returns `true` if the error is new. We remember two
    /// errors, because they alternate when a peer has two addresses.
    pub(crate) fn note_failure(&mut self, reason: &str) -> bool {
        if self.last_error == reason {
            return false;
        }
        let earlier = std::mem::replace(&mut self.last_error, reason.to_owned());
        std::mem::replace(&mut self.earlier_error, earlier) != reason
    }

    /// Rejects a second process that uses this peer's ID. Otherwise the two processes would keep
    /// replacing each other's connections forever. A restarted peer is not locked out, because its
    /// old connections are closed by its kernel or time out. Nor is the process at the peer's
    /// address, if a copy of it has connected first.
    ///
    /// The error includes the first process's address only if the recipient `is_trusted`.
    pub(crate) fn check_process(&self, process: u64, is_trusted: bool) -> Result<(), LinkError> {
        let other = self.channels.iter().find_map(|slot| slot.other_process(process));
        other.filter(|_| self.listener != Some(process)).map_or(Ok(()), |stream| {
            let place = match stream.remote_address() {
                Some(address) if is_trusted => format!(", at {address}"),
                _ => String::new(),
            };
            Err(LinkError::DuplicateId { id: self.id, place })
        })
    }

    pub(crate) fn channel(&mut self, channel: Channel) -> &mut ChannelSlot {
        &mut self.channels[channel_index(channel)]
    }

    pub(crate) fn status(&self, transport: &'static str) -> LinkStatus {
        let up = |channel| self.channels[channel_index(channel)].connection.is_some();
        let connections = self.channels.iter().filter_map(|channel| channel.connection.as_ref());
        LinkStatus {
            control_up: up(Channel::Control),
            data_up: up(Channel::Data),
            transport,
            control_transport: transport,
            configured_transport: transport,
            control_may_differ: false,
            device: String::new(),
            provider: String::new(),
            corruption: String::new(),
            wire_version: connections.clone().map(|connection| connection.version).min(),
            encrypted: connections.clone().map(|it| it.stream.is_encrypted()).min() == Some(true),
            queued_bytes: connections.map(Connection::queued_bytes).sum(),
            staged_bytes: 0,
            fallbacks: 0,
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
