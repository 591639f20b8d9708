//! The data channel to one peer, including the decision whether it uses RDMA or TCP.

use crate::link::{Cause, Link};
use crate::registration::Registered;
use crate::setup::handshake::Attempt;
use crate::setup::negotiation::Negotiation;
use crate::setup::paths::Paths;
use crate::setup::reaper::Reaped;
use crate::setup::tasks::Task;
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::RegionId;
use std::time::{Duration, Instant};

/// How long a channel that fell back to TCP initially waits before it retries RDMA. The delay
/// doubles with each failure.
pub const RETRY_MIN: Duration = Duration::from_secs(1);
/// The longest that a channel on TCP waits before it retries RDMA. The device, the data channel and
/// the control channel recover one after another, and all three must be back within half a minute.
pub const RETRY_MAX: Duration = Duration::from_secs(8);
/// A channel falls back to TCP after three connections in a row fail early, or after six in a row
/// have their writes rejected by the peer's device. One failure is not enough, because a connection
/// also closes when an address changes, and writes are also rejected when the peer revokes a grant.
const PENALTY_MAX: u32 = 6;
const PENALTY_FAILURE: u32 = 2;
const PENALTY_REJECTION: u32 = 1;
/// A connection that lasts this long has not failed early, and resets the penalty.
const STEADY_AFTER: Duration = Duration::from_secs(10);
/// How long we remember a fault that the probe has missed.
const SUSPICION: Duration = Duration::from_hours(1);
/// How long a channel stays on TCP if even the simplest requests have such a fault. Another probe
/// would pass again, and so only make the link flap. Each relapse quadruples this time.
const REST_MIN: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    pub(crate) channel: DataChannel,
    /// The connection epoch, while the TCP connection of the channel is up.
    pub(crate) epoch: Option<Incarnation>,
    /// Whether the caller received [`quorate_transport::Event::LinkUp`] for this epoch.
    pub(crate) announced: bool,
    /// Whether this epoch may fall back to TCP.
    pub(crate) tcp_policy: TcpPolicy,
    /// Whether the control channel is connected over TCP although we require RDMA. The caller is
    /// never told about such a connection.
    pub(crate) is_control_refused: bool,
    /// The newest attempt of this epoch that either end has started.
    pub(crate) attempt: Attempt,
    /// Whether this epoch's wire version lets the two ends choose a path together.
    pub(crate) exchanges_addresses: bool,
    /// The index of the device that the peer's connection and its grants use.
    pub(crate) device: usize,
    pub(crate) paths: Paths,
    /// When a connection that had passed its probe last showed a fault of a driver.
    suspected_at: Option<Instant>,
    /// What has last arrived with wrong bytes.
    pub(crate) corruption: String,
    /// When the link last left a path because messages could not use it.
    pub(crate) moved_for_messages_at: Option<Instant>,
    /// The end of the last rest on TCP, and its length.
    rest: Option<(Instant, Duration)>,
    /// The peer's process that `penalty` applies to.
    process: Option<u64>,
    /// The penalty accumulated by consecutive connections that failed early.
    penalty: u32,
    retry_after: Duration,
    /// When a channel on TCP will next try RDMA. Only the end with the higher ID starts attempts.
    pub(crate) retry_at: Option<Instant>,
    pub(crate) last_error: String,
    /// See [`quorate_transport::LinkStatus::fallbacks`].
    pub(crate) fallbacks: u64,
    /// The reason for the most recent fallback.
    pub(crate) fallback_reason: String,
    /// Bytes that earlier connections to this peer copied into staging memory.
    pub(crate) staged_bytes: u64,
    /// Regions for which the peer has requested a grant in this epoch, and that we have not
    /// answered yet.
    pub(crate) grant_requests: Vec<RegionId>,
    /// Whether some grant to this peer may still need to be registered with the device.
    pub(crate) is_registration_due: bool,
    pub(crate) registering: Option<Reaped<Task<Registered>>>,
}

/// Whether a link may fall back to TCP, which both ends have to allow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TcpPolicy {
    /// We allow it, but the peer's first message has not arrived.
    Unknown,
    Allowed,
    Forbidden,
}

/// State of a data channel.
///
/// ```text
///  Down ──► Connecting ──► Rdma
///               │
///               └────────► Tcp ──► (next epoch)
/// ```
#[derive(Debug, Default)]
pub(crate) enum DataChannel {
    /// No connection.
    #[default]
    Down,
    /// The TCP connection is up and an RDMA connection is being set up. The channel is not
    /// announced yet.
    Connecting(Reaped<Negotiation>),
    /// Writes go over RDMA.
    Rdma(Box<Link>),
    /// Writes go over TCP if the [`TcpPolicy`] allows that, and otherwise the channel is not
    /// announced. We may try an RDMA connection in the background. If it works, the channel is
    /// reset so that its next epoch uses RDMA.
    Tcp(Option<Reaped<Negotiation>>),
}

impl Peer {
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            channel: DataChannel::Down,
            epoch: None,
            announced: false,
            tcp_policy: TcpPolicy::Unknown,
            is_control_refused: false,
            attempt: Attempt::FIRST,
            exchanges_addresses: false,
            device: 0,
            paths: Paths::default(),
            suspected_at: None,
            corruption: String::new(),
            moved_for_messages_at: None,
            rest: None,
            process: None,
            penalty: 0,
            retry_after: RETRY_MIN,
            retry_at: None,
            last_error: String::new(),
            fallbacks: 0,
            fallback_reason: String::new(),
            staged_bytes: 0,
            grant_requests: Vec::new(),
            is_registration_due: false,
            registering: None,
        }
    }

    /// Records which process the peer runs in this epoch. A host that crashes stops responding over
    /// RDMA too, so failures from before a restart say nothing about the network.
    pub(crate) fn on_process(&mut self, process: u64) {
        if self.process.replace(process) != Some(process) {
            (self.penalty, self.retry_after) = (0, RETRY_MIN);
            (self.paths, self.suspected_at, self.rest, self.corruption) = Default::default();
        }
    }

    /// Whether connections must use only the simplest requests.
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspected_at.is_some_and(|at| at.elapsed() < SUSPICION)
    }

    /// Whether to try another path because this one carries no messages, as when a driver without
    /// hot removal loses its device. The cause may affect all paths, so one try has to do.
    pub(crate) fn moves_for_messages(&mut self, now: Instant) -> bool {
        let is_recent = self.moved_for_messages_at.is_some_and(|at| now < at + SUSPICION);
        let moves = self.paths.has_alternatives && !is_recent;
        if moves {
            self.moved_for_messages_at = Some(now);
        }
        moves
    }

    /// Returns why RDMA must not be retried yet. A link that may not use TCP has nothing to lose.
    pub(crate) fn reason_to_rest(&self) -> Option<String> {
        let is_resting = self.rest.is_some_and(|(end, _)| Instant::now() < end);
        (is_resting && self.tcp_policy != TcpPolicy::Forbidden).then(|| self.last_error.clone())
    }

    #[cfg(test)]
    pub(crate) fn end_rest(&mut self) -> Option<Duration> {
        self.rest.as_mut().map(|rest| std::mem::replace(rest, (Instant::now(), rest.1)).1)
    }

    /// Whether the next epoch starts over TCP.
    pub(crate) const fn avoids_rdma(&self) -> bool {
        self.penalty >= PENALTY_MAX
    }

    /// Records that an RDMA connection could not be set up, or that the network broke it after
    /// `uptime`. The next epoch uses another path or TCP.
    pub(crate) fn rdma_failed(&mut self, reason: &str, uptime: Duration) {
        self.connection_failed(Cause::Unreachable, uptime);
        reason.clone_into(&mut self.last_error);
    }

    /// Records an RDMA connection that failed after it was up for `uptime`.
    pub(crate) fn connection_failed(&mut self, cause: Cause, uptime: Duration) {
        if uptime >= STEADY_AFTER {
            self.penalty = 0;
            self.retry_after = RETRY_MIN;
        }
        let was_suspect = self.is_suspect();
        self.penalty += match cause {
            Cause::Unreachable => PENALTY_MAX,
            Cause::Corruption if was_suspect => PENALTY_MAX,
            Cause::Request | Cause::Corruption => PENALTY_FAILURE,
            Cause::Rejected => PENALTY_REJECTION,
            Cause::Peer => 0,
        };

        let is_repeated = cause == Cause::Request && self.penalty > PENALTY_FAILURE;
        if cause == Cause::Corruption || is_repeated {
            let now = Instant::now();
            self.suspected_at = Some(now);
            if !was_suspect {
                self.rest = None;
            } else if self.avoids_rdma() {
                let length = self.rest.map_or(REST_MIN, |(_, last)| SUSPICION.min(4 * last));
                self.rest = Some((now + length, length));
            }
        }
        if self.avoids_rdma() && self.paths.on_failure() {
            self.penalty = 0;
        }
    }

    /// Records that an RDMA connection closed after `uptime`. We may not have seen a failure,
    /// because the peer may have closed it. The backoff from earlier outages must not keep
    /// accumulating in that case either.
    pub(crate) fn on_closed(&mut self, uptime: Duration) {
        if uptime >= STEADY_AFTER {
            self.retry_after = RETRY_MIN;
            self.paths.on_steady();
        }
    }

    /// Records that a test connection succeeded while the channel was on TCP. If the next
    /// connection fails early too, the channel falls back to TCP immediately. A rejected write,
    /// which on iWARP includes any flushed connection, gets one more try.
    pub(crate) fn rdma_works(&mut self) {
        self.penalty = self.penalty.min(PENALTY_MAX - PENALTY_FAILURE);
        self.paths.on_proved();
    }

    pub(crate) fn retry_later(&mut self, now: Instant) {
        tracing::debug!(peer = %self.id, delay = ?self.retry_after, "will retry RDMA");
        self.retry_at = Some(now + self.retry_after);
        self.retry_after = (self.retry_after * 2).min(RETRY_MAX);
    }

    pub(crate) const fn link(&self) -> Option<&Link> {
        match &self.channel {
            DataChannel::Rdma(link) => Some(link),
            _ => None,
        }
    }

    pub(crate) fn link_mut(&mut self) -> Option<&mut Link> {
        match &mut self.channel {
            DataChannel::Rdma(link) => Some(link),
            _ => None,
        }
    }

    pub(crate) fn is_negotiating(&mut self) -> bool {
        self.negotiation_mut().is_some()
    }

    /// The negotiation in progress, if it is the one for `attempt`.
    pub(crate) fn negotiation_of(&mut self, attempt: Attempt) -> Option<&mut Negotiation> {
        self.negotiation_mut().filter(|negotiation| negotiation.attempt == attempt)
    }

    pub(crate) fn negotiation_mut(&mut self) -> Option<&mut Negotiation> {
        match &mut self.channel {
            DataChannel::Connecting(negotiation) | DataChannel::Tcp(Some(negotiation)) => {
                Some(negotiation)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_starts_anew_after_a_steady_connection_whichever_end_has_closed_it() {
        let now = Instant::now();
        let mut peer = Peer::new(NodeId(2));
        let next_delay = |peer: &mut Peer| {
            peer.retry_later(now);
            peer.retry_at.map(|at| (at - now).as_secs())
        };
        assert_eq!([(); 5].map(|()| next_delay(&mut peer)), [1, 2, 4, 8, 8].map(Some));

        peer.on_closed(STEADY_AFTER / 2);
        assert_eq!(next_delay(&mut peer), Some(8));
        peer.on_closed(STEADY_AFTER);
        assert_eq!(next_delay(&mut peer), Some(1));
    }
}
