//! Static configuration of a [`Paxos`](crate::Paxos) instance.

use crate::trace::Trace;
use crate::{Buggify, Incarnation, Nanos, NodeId, Versions};
use alloc::vec::Vec;

/// One replica's identity, timers and limits.
///
/// All defaults are defined in [`Settings::new`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// Replica ID.
    pub node: NodeId,
    /// Storage incarnation, from the log.
    pub incarnation: Incarnation,
    /// The members that this replica was started with, including itself. It uses them as peers
    /// until it follows a leader that its configuration lists.
    pub contacts: Vec<NodeId>,
    /// Heartbeat interval. The election timeout must be at least three times this.
    pub heartbeat_interval: Nanos,
    /// How long followers may have to wait to learn of a commit when the leader has no further
    /// records for them. A follower that is waiting for the commit is told immediately.
    pub commit_notice_delay: Nanos,
    /// Minimum election timeout. A leader steps down if it is out of contact with a quorum for this
    /// long.
    pub election_timeout_min: Nanos,
    /// Maximum election timeout. Each timeout is chosen at random between the minimum and the
    /// maximum, which resolves split votes.
    pub election_timeout_max: Nanos,
    /// The maximum random delay before starting an election when the link to the leader breaks.
    /// With 0, the followers campaign immediately and the highest ID tends to win. A process with
    /// many state machines needs a delay, so that their leaders are spread across replicas.
    pub campaign_delay_max: Nanos,
    /// Leader priority. A leader transfers leadership to a caught-up replica with a higher one.
    pub priority: u8,
    /// Newest protocol version that this replica supports. A lower value keeps the cluster
    /// compatible with older releases.
    pub protocol: u16,
    /// The application versions that this replica supports.
    pub versions: Versions,
    /// The leader lease duration, or 0 to disable leases.
    ///
    /// After acknowledging a heartbeat, a follower promises no other ballot for this long, which
    /// lets the leader serve reads without a round trip to a quorum. The value must be at least
    /// three heartbeat intervals, and at most the minimum election timeout. A follower never grants
    /// a lease longer than its own setting.
    ///
    /// A replica also waits this long after a restart. Before you lower the value, stop the whole
    /// cluster for the old duration.
    pub lease: Nanos,
    /// Maximum rate error of any replica's clock, in parts per million. Only leases depend on it.
    pub clock_drift_ppm: u32,
    /// The number of idle heartbeats after which the leader and its followers become quiescent, or
    /// 0 to disable this. A single replica with 0 keeps all of them awake.
    ///
    /// This is meant for processes with many state machines. The drawback is that a quiescent
    /// leader's crash is only detected when its connection breaks or a request arrives.
    pub quiesce_after_heartbeats: u32,
    /// The maximum number of slots in flight, meaning proposed but not yet known to be chosen.
    pub window_slots_max: u64,
    /// Maximum number of payload bytes in flight.
    pub window_bytes_max: usize,
    /// Payload bytes of applied entries kept in memory for lagging followers.
    pub cache_bytes_max: usize,
    /// Maximum number of payload bytes per catch-up request. A slow link gets smaller ones.
    pub catch_up_bytes: u32,
    /// The seed for the election timeouts, which are the only randomness in the core.
    pub seed: u64,
    /// Fault injection; inactive outside the simulator.
    #[doc(hidden)]
    pub buggify: Buggify,
    /// Records the core's steps. Inactive outside the tests.
    #[doc(hidden)]
    pub trace: Trace,
}

impl Settings {
    /// The defaults for `node`.
    #[must_use]
    pub fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self {
            node,
            incarnation,
            contacts: Vec::new(),
            heartbeat_interval: Nanos::from_millis(25),
            commit_notice_delay: Nanos::from_millis(1),
            election_timeout_min: Nanos::from_millis(200),
            election_timeout_max: Nanos::from_millis(400),
            campaign_delay_max: Nanos(0),
            priority: 100,
            protocol: crate::PROTOCOL_FIRST,
            versions: Versions::default(),
            lease: Nanos(0),
            clock_drift_ppm: 1_000,
            quiesce_after_heartbeats: 0,
            window_slots_max: 8192,
            window_bytes_max: 64 << 20,
            cache_bytes_max: 64 << 20,
            catch_up_bytes: 4 << 20,
            seed: incarnation.0 ^ u64::from(node.0).rotate_left(32),
            buggify: Buggify::default(),
            trace: Trace::default(),
        }
    }
}
