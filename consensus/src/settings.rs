//! Static configuration of a [`Paxos`](crate::Paxos) instance.

use crate::trace::Trace;
use crate::{Buggify, Incarnation, Nanos, NodeId};
use alloc::vec::Vec;

/// Identity, timers and limits of one replica.
///
/// [`Settings::new`] is the only place that states the defaults.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// Replica ID.
    pub node: NodeId,
    /// Storage incarnation, from the log.
    pub incarnation: Incarnation,
    /// The members named at the start of this replica, itself included: the peers until it follows
    /// a leader that its configuration lists.
    pub contacts: Vec<NodeId>,
    /// Heartbeat interval. The election timeout must be at least three times this.
    pub heartbeat_interval: Nanos,
    /// Maximum time until followers learn of a commit while the leader has no further record for
    /// them. A follower that waits for it learns of it at once.
    pub commit_notice_delay: Nanos,
    /// Minimum election timeout. A leader steps down after the same time without contact to a
    /// quorum.
    pub election_timeout_min: Nanos,
    /// Maximum election timeout. Each timeout is drawn at random between the two, which ends split
    /// votes.
    pub election_timeout_max: Nanos,
    /// Maximum delay of an election after the link to the leader broke. Each delay is drawn at
    /// random. With 0 the followers campaign at once, and the highest ID tends to win; a process
    /// with many state machines needs a delay to spread their leaders.
    pub campaign_delay_max: Nanos,
    /// Leader priority. A leader transfers leadership to a caught-up replica with a higher one.
    pub priority: u8,
    /// Newest protocol version that this replica supports. A lower value keeps the cluster
    /// compatible with older programs.
    pub protocol: u16,
    /// Leader lease duration: a follower that acknowledged a heartbeat promises no other ballot for
    /// this long, so that the leader serves reads without a quorum round trip. 0 disables leases.
    /// At least three heartbeat intervals, and at most the minimum election timeout. A follower
    /// grants no longer lease than its own. A replica also waits this long after a restart: before
    /// lowering the value, stop the whole cluster for the old duration.
    pub lease: Nanos,
    /// Maximum rate error of any replica's clock, in parts per million. Only leases depend on it.
    pub clock_drift_ppm: u32,
    /// Heartbeats without activity after which the leader and its followers quiesce; 0 disables it.
    /// One replica with 0 keeps all awake. Meant for processes with many state machines: the crash
    /// of a quiescent leader is detected only when its connection breaks or a request arrives.
    pub quiesce_after_heartbeats: u32,
    /// Maximum number of slots in flight: proposed, and not known to be chosen.
    pub window_slots_max: u64,
    /// Maximum number of payload bytes in flight.
    pub window_bytes_max: usize,
    /// Payload bytes of applied entries kept in memory for lagging followers.
    pub cache_bytes_max: usize,
    /// Maximum number of payload bytes per catch-up request. A slow link gets smaller ones.
    pub catch_up_bytes: u32,
    /// Seed of the election timeouts, the only randomness in the core.
    pub seed: u64,
    /// Fault injection; inactive outside the simulator.
    #[doc(hidden)]
    pub buggify: Buggify,
    /// Where the steps of the core are recorded; inactive outside the tests.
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
