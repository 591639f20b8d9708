//! Options of a replica, with the default of each value.

use crate::state::guard::guard;
use quorate_consensus::buggify::Buggify;
use quorate_consensus::trace::Trace;
use quorate_consensus::{
    Address, Incarnation, Nanos, NodeId, PROTOCOL_FIRST, PROTOCOL_NEWEST, Settings, Slot,
};
use quorate_pmem_log::Durability;
use quorate_transport::codec::MESSAGE_BYTES_MAX;
use quorate_transport::ring::is_ring_length;
use std::sync::Arc;
use std::time::Duration;

/// Default of [`NodeOptions::requests_max`].
pub const REQUESTS_MAX: usize = 65_536;
/// Default of [`NodeOptions::spin`].
pub const SPIN: Duration = Duration::from_micros(100);

/// Largest value of `clock_drift_ppm`.
const CLOCK_DRIFT_PPM_MAX: u32 = 500_000;
/// Default of `command_bytes_max`: a value of 8 MiB with keys and framing.
const COMMAND_BYTES_MAX: usize = (8 << 20) + (256 << 10);
/// Upper bound of `batch_bytes_max`. The headers of many groups come on top of it.
const BATCH_BYTES_LIMIT: usize = MESSAGE_BYTES_MAX / 2;
/// Upper bound of `command_bytes_max`: with the headers of its batch, a command fits one message
/// between replicas. Every replica carries and stores it, whatever its own options are (rule S14).
pub const COMMAND_BYTES_LIMIT: usize = MESSAGE_BYTES_MAX - 1024;

/// The timers and limits of one replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
    /// What the builder and the simulator set.
    #[doc(hidden)]
    pub internal: Internals,
    /// Heartbeat interval. The election timeout must be at least three times this. By default 25
    /// ms.
    pub heartbeat_interval: Duration,
    /// Maximum time until followers learn of a commit while the leader has no further record for
    /// them. A follower that waits for it learns of it at once. By default 1 ms.
    pub commit_notice_delay: Duration,
    /// Minimum election timeout. A leader steps down after the same time without contact to a
    /// quorum. By default 200 ms.
    pub election_timeout_min: Duration,
    /// Maximum election timeout. Each timeout is drawn at random between the two, which ends split
    /// votes. By default 400 ms.
    pub election_timeout_max: Duration,
    /// Maximum delay of an election after the link to the leader broke. Each delay is drawn at
    /// random. With 0 the followers campaign at once, and the highest ID tends to win; a process
    /// with many state machines needs a delay to spread their leaders. By default zero.
    pub campaign_delay_max: Duration,
    /// Leader priority. A leader transfers leadership to a caught-up replica with a higher one. By
    /// default 100.
    pub priority: u8,
    /// Newest protocol version that this replica supports. A lower value keeps the cluster
    /// compatible with older programs. By default the newest.
    pub protocol: u16,
    /// Leader lease duration: a follower that acknowledged a heartbeat promises no other ballot for
    /// this long, so that the leader serves reads without a quorum round trip. 0 disables leases.
    /// At least three heartbeat intervals, and at most the minimum election timeout. A follower
    /// grants no longer lease than its own. A replica also waits this long after a restart: before
    /// lowering the value, stop the whole cluster for the old duration. By default zero.
    pub lease: Duration,
    /// Maximum rate error of any replica's clock, in parts per million. Only leases depend on it.
    /// By default 1,000.
    pub clock_drift_ppm: u32,
    /// Heartbeats without activity after which the leader and its followers quiesce; 0 disables it.
    /// One replica with 0 keeps all awake. Meant for processes with many state machines: the crash
    /// of a quiescent leader is detected only when its connection breaks or a request arrives. By
    /// default 0.
    pub quiesce_after_heartbeats: u32,
    /// Maximum number of slots in flight: proposed, and not known to be chosen. By default 8,192.
    pub window_slots_max: u64,
    /// Maximum number of payload bytes in flight. By default 64 MiB.
    pub window_bytes_max: usize,
    /// Payload bytes of applied entries kept in memory for lagging followers. By default 64 MiB.
    pub cache_bytes_max: usize,
    /// Maximum number of payload bytes per catch-up request. A slow link gets smaller ones. By
    /// default 4 MiB.
    pub catch_up_bytes: u32,
    /// Passive follower (decision 23): where the transport supports it, a completed write of the
    /// leader into this replica's ring counts as its vote. Also whether this replica, as leader,
    /// counts such votes of others. Requires a log in memory. By default false.
    pub passive: bool,
    /// Whether a voter that has lost its log asks for its vote back automatically, as
    /// [`crate::Handle::replace_member`] with equal IDs would. This needs a quorum of the other
    /// voters. The default, `None`, means yes for a log in memory, which every restart loses, and
    /// no otherwise, because a missing disk deserves an operator's attention.
    pub readmit: Option<bool>,
    /// Time limit for requests. The error states whether the request may have taken effect. Under
    /// an overload, a request that has waited for half of it fails with [`crate::Reason::Busy`]. By
    /// default 5 s.
    pub request_timeout: Duration,
    /// For how long one command or query may occupy the state machine, here or at the leader,
    /// without that time counting for the timeouts of this process's requests. A leader also
    /// keeps its role for that long, and for 5 s in any case. By default zero.
    /// Set it if commands may take longer than the timeout, and their callers need the reply.
    pub execution_grace: Duration,
    /// Maximum size of a submission in a **new** cluster, below 32 MiB. The value of its first
    /// leader counts for all replicas; [`crate::Handle::set_command_bytes_max`] changes it later.
    /// By default 8.25 MiB.
    pub command_bytes_max: usize,
    /// Maximum number of queued requests. Further ones fail with [`crate::Reason::Busy`]. By
    /// default 65,536.
    pub requests_max: usize,
    /// Size at which a batch is complete, at most 16 MiB. A larger submission is a batch by itself.
    /// By default 128 KiB.
    pub batch_bytes_max: usize,
    /// Size of the receive ring for each peer, a multiple of 64. A larger value travels in
    /// fragments. Replicas may have different sizes. By default 16 MiB.
    pub ring_bytes: usize,
    /// Take a checkpoint after this many log bytes; 0 disables this trigger. A small state is
    /// written earlier, and a large one after as many log bytes as it has. A log in memory is
    /// trimmed without checkpoints: it holds at most this size times `checkpoints_kept`, and the
    /// tail. By default 256 MiB.
    pub checkpoint_log_bytes: u64,
    /// Take a checkpoint after this many applied slots; 0 disables this trigger. By default 0.
    pub checkpoint_slots: u64,
    /// Take a checkpoint after this time, if entries were applied; zero disables this trigger. By
    /// default one hour.
    pub checkpoint_interval: Duration,
    /// Take a checkpoint once the entries after the last one took about this long to apply, plus a
    /// second for each 10 MB of that checkpoint; zero disables this trigger. A restart applies them
    /// again. Without effect for a durable state machine, and for a log in memory. By default 5 s.
    pub checkpoint_replay_time: Duration,
    /// Number of checkpoints to keep, at least 1. The log reaches back to the oldest one, which
    /// replaces a damaged newer one. By default 2.
    pub checkpoints_kept: usize,
    /// Log bytes to keep for lagging replicas, in addition to what the checkpoints need. By
    /// default 64 MiB.
    pub log_tail_bytes: u64,
    /// How far back an offline replay should reach. The replica keeps an older checkpoint and the
    /// log after it for this long, as far as `history_bytes` and the free disk space allow. Has no
    /// effect for a durable state machine or a log in memory. By default zero.
    pub history: Duration,
    /// Log bytes after which `history` ends early. The log is trimmed in steps of a quarter of
    /// this, and a restart reads all of it. By default 4 GiB.
    pub history_bytes: u64,
    /// The first slot that the log keeps for the application from the start of the replica on: see
    /// [`crate::Handle::retain_log`]. By default none.
    pub retain_log_from: Option<Slot>,
    /// The size to which the log may grow for that. Beyond it the oldest entries are trimmed. By
    /// default 4 GiB.
    pub retained_log_bytes_max: u64,
    /// As leader, slow writes to three quarters of the rate at which a replica catches up, if it
    /// needs more than 5 s. Without this, a replica that is slower than the writes never finishes.
    /// By default true.
    pub slow_writes_for_catch_up: bool,
    /// Bandwidth limit for checkpoints in bytes per second, reads and writes together; 0 for no
    /// limit. By default 64 MiB.
    pub checkpoint_bytes_per_second: u64,
    /// Minimum pause before each pass of the scrub, which verifies the log and the checkpoints in
    /// the background; zero disables it. The pause is at least ten times as long as the last pass.
    /// By default 30 s.
    pub scrub_interval: Duration,
    /// Longest time that the replica's thread polls for work before it blocks; zero disables
    /// polling. The thread yields its core meanwhile, and blocks at once while most waits are
    /// longer. By default 100 µs.
    pub spin: Duration,
    /// A processor for the replica's thread alone, by the number that `taskset` uses. The thread is
    /// pinned to it, and polls there without ever yielding or blocking; `spin` has no effect. This
    /// gives the lowest latency, and occupies the processor also while the replica is idle.
    /// Quorate's workers run on other cores, but a thread that the state machine or the front end
    /// spawns inherits this one. A log in mapped memory occupies two segments from the start, to
    /// avoid page faults. By default none.
    pub dedicated_core: Option<usize>,
}

/// The part of the options that is not for applications.
#[derive(Clone, Debug, Default)]
pub struct Internals {
    /// See [`Settings::node`].
    pub node: NodeId,
    /// See [`Settings::contacts`].
    pub contacts: Vec<NodeId>,
    /// Random. It identifies the session of this process, and seeds the election timeouts.
    pub seed: u64,
    /// Known addresses of members. The next membership change publishes them.
    pub addresses: Vec<Address>,
    /// Where remote clients reach this replica. It is announced to the peers, and used wherever
    /// the configuration has no client address for this replica.
    pub client_address: Option<String>,
    /// Asked about 50 times per second, but only once a minute while the replica is quiescent: any
    /// request wakes it. A replica that is not eligible transfers leadership away and does not
    /// campaign; it still votes.
    pub leader_eligible: LeaderEligibility,
    /// Fault injection; inactive outside the simulator.
    pub buggify: Buggify,
    /// Where the steps of the core are recorded; inactive outside the tests.
    pub trace: Trace,
}

/// An option that is invalid, or that contradicts another one.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct OptionError {
    /// What to change: the name of a field of [`NodeOptions`], or of a method of the builder.
    pub option: &'static str,
    /// What is wrong, and what to do.
    pub message: String,
}

impl OptionError {
    #[doc(hidden)]
    pub fn new(option: &'static str, message: impl Into<String>) -> Self {
        Self { option, message: message.into() }
    }
}

/// Decides whether a replica may lead; without a function it may. The function runs on the
/// replica's thread and must not block.
#[derive(Clone, Default)]
pub struct LeaderEligibility(Option<Arc<dyn Fn() -> bool + Send + Sync>>);

impl LeaderEligibility {
    /// Calls `is_eligible` for each decision.
    #[must_use]
    pub fn new(is_eligible: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(is_eligible)))
    }

    pub(crate) fn get(&self) -> bool {
        self.0.as_ref().is_none_or(|is_eligible| guard(&**is_eligible).unwrap_or(true))
    }
}

impl std::fmt::Debug for LeaderEligibility {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LeaderEligibility").field(&self.0.is_some()).finish()
    }
}

/// Log bytes after which even a small state is not written again yet.
const LOG_BYTES_MIN: u64 = 16 << 20;
/// Log bytes per byte of a small state between two checkpoints.
const LOG_BYTES_PER_STATE_BYTE: u64 = 16;
/// Minimum time between two checkpoints of a small state.
const SMALL_STATE_INTERVAL: Nanos = Nanos::from_millis(5_000);
/// Replay time that each byte of the state allows. Writing a byte takes a fraction of it, so a
/// large state with costly commands is not written all the time.
const REPLAY_NANOS_PER_STATE_BYTE: u64 = 100;

/// When a replica takes a checkpoint, and how much of the log it keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CheckpointPolicy {
    /// Log bytes between two checkpoints; 0 disables this trigger.
    pub(crate) log_bytes: u64,
    /// Slots between two checkpoints; 0 disables this trigger.
    pub(crate) slots: u64,
    /// Time between two checkpoints; 0 disables this trigger.
    pub(crate) interval: Nanos,
    /// Time spent applying between two checkpoints of an empty state; 0 disables this trigger.
    pub(crate) replay_time: Nanos,
    /// Number of checkpoints to keep.
    pub(crate) kept: usize,
    /// Log bytes to keep for lagging replicas.
    pub(crate) log_tail_bytes: u64,
    /// How far back a replay should reach; 0 keeps nothing for that purpose.
    pub(crate) history: Nanos,
    /// Log bytes after which `history` ends early.
    pub(crate) history_bytes: u64,
    /// The log is volatile: it is trimmed without checkpoints, which only peers need (rule K8).
    pub(crate) on_demand: bool,
}

impl CheckpointPolicy {
    /// Size of the log while no peer fetches a checkpoint.
    pub(crate) fn usual_log_bytes(&self) -> u64 {
        self.log_bytes.saturating_mul(self.kept as u64).saturating_add(self.log_tail_bytes)
    }

    /// Log bytes after which a checkpoint is due, `elapsed` after the last one, which has
    /// `state_bytes`; 0 disables this trigger.
    ///
    /// A restarted replica applies the log after its newest checkpoint before it serves clients. A
    /// small state is therefore written often. A large one is written at most as often as the log
    /// has grown by its size.
    pub(crate) fn log_bytes_due(&self, state_bytes: u64, elapsed: Nanos) -> u64 {
        let small = state_bytes.saturating_mul(LOG_BYTES_PER_STATE_BYTE).max(LOG_BYTES_MIN);
        match self.log_bytes {
            0 => 0,
            log_bytes if elapsed < SMALL_STATE_INTERVAL => log_bytes.max(state_bytes),
            log_bytes => log_bytes.min(small).max(state_bytes),
        }
    }

    /// Time spent applying after which a checkpoint is due, if the last one has `state_bytes`; 0
    /// disables this trigger.
    pub(crate) fn replay_time_due(&self, state_bytes: u64) -> Nanos {
        match self.replay_time {
            Nanos(0) => Nanos(0),
            time => time + Nanos(state_bytes.saturating_mul(REPLAY_NANOS_PER_STATE_BYTE)),
        }
    }
}

impl Default for NodeOptions {
    fn default() -> Self {
        let core = Settings::new(NodeId(0), Incarnation(0));
        Self {
            internal: Internals::default(),
            heartbeat_interval: Duration::from_nanos(core.heartbeat_interval.0),
            commit_notice_delay: Duration::from_nanos(core.commit_notice_delay.0),
            election_timeout_min: Duration::from_nanos(core.election_timeout_min.0),
            election_timeout_max: Duration::from_nanos(core.election_timeout_max.0),
            campaign_delay_max: Duration::from_nanos(core.campaign_delay_max.0),
            priority: core.priority,
            protocol: PROTOCOL_NEWEST,
            lease: Duration::from_nanos(core.lease.0),
            clock_drift_ppm: core.clock_drift_ppm,
            quiesce_after_heartbeats: core.quiesce_after_heartbeats,
            window_slots_max: core.window_slots_max,
            window_bytes_max: core.window_bytes_max,
            cache_bytes_max: core.cache_bytes_max,
            catch_up_bytes: core.catch_up_bytes,
            passive: false,
            readmit: None,
            request_timeout: Duration::from_secs(5),
            execution_grace: Duration::ZERO,
            command_bytes_max: COMMAND_BYTES_MAX,
            requests_max: REQUESTS_MAX,
            batch_bytes_max: 128 << 10,
            ring_bytes: 16 << 20,
            checkpoint_log_bytes: 256 << 20,
            checkpoint_slots: 0,
            checkpoint_interval: Duration::from_secs(3600),
            checkpoint_replay_time: Duration::from_secs(5),
            checkpoints_kept: 2,
            log_tail_bytes: 64 << 20,
            history: Duration::ZERO,
            history_bytes: 4 << 30,
            retain_log_from: None,
            retained_log_bytes_max: 4 << 30,
            slow_writes_for_catch_up: true,
            checkpoint_bytes_per_second: 64 << 20,
            scrub_interval: Duration::from_secs(30),
            spin: SPIN,
            dedicated_core: None,
        }
    }
}

impl NodeOptions {
    /// The options of a replica that starts without the builder, in the first protocol version.
    #[doc(hidden)]
    #[must_use]
    pub fn new(node: NodeId, contacts: Vec<NodeId>, seed: u64) -> Self {
        let internal = Internals { node, contacts, seed, ..Internals::default() };
        Self { internal, readmit: Some(false), protocol: PROTOCOL_FIRST, ..Self::default() }
    }

    /// The settings of the consensus core, for the log with this incarnation.
    pub(crate) fn settings(&self, incarnation: Incarnation) -> Settings {
        let Internals { node, contacts, seed, buggify, trace, .. } = self.internal.clone();
        let mut settings = Settings::new(node, incarnation);
        settings.contacts = contacts;
        settings.seed = seed;
        settings.buggify = buggify;
        settings.trace = trace;

        settings.heartbeat_interval = nanos(self.heartbeat_interval);
        settings.commit_notice_delay = nanos(self.commit_notice_delay);
        settings.election_timeout_min = nanos(self.election_timeout_min);
        settings.election_timeout_max = nanos(self.election_timeout_max);
        settings.campaign_delay_max = nanos(self.campaign_delay_max);
        settings.priority = self.priority;
        settings.protocol = self.protocol;
        settings.lease = nanos(self.lease);
        settings.clock_drift_ppm = self.clock_drift_ppm;
        settings.quiesce_after_heartbeats = self.quiesce_after_heartbeats;
        settings.window_slots_max = self.window_slots_max;
        settings.window_bytes_max = self.window_bytes_max;
        settings.cache_bytes_max = self.cache_bytes_max;
        settings.catch_up_bytes = self.catch_up_bytes;
        settings
    }

    /// Checks that the values are valid and consistent. The start of a replica does the same.
    ///
    /// # Errors
    /// The option, its value and what it must be.
    pub fn check(&self) -> Result<(), OptionError> {
        self.check_timers()?;

        for (name, bytes, limit) in [
            ("command_bytes_max", self.command_bytes_max, COMMAND_BYTES_LIMIT),
            ("batch_bytes_max", self.batch_bytes_max, BATCH_BYTES_LIMIT),
        ] {
            if bytes > limit {
                let message = format!(
                    "{name} is {bytes}: replicas exchange a batch in one message, so it must be at \
                     most {limit}"
                );
                return Err(OptionError::new(name, message));
            }
        }
        if !is_ring_length(self.ring_bytes) {
            let message = format!(
                "ring_bytes is {}: it must be a multiple of 64, from 1 KiB to below 4 GiB",
                self.ring_bytes
            );
            return Err(OptionError::new("ring_bytes", message));
        }
        for (name, is_zero) in [
            ("batch_bytes_max", self.batch_bytes_max == 0),
            ("window_slots_max", self.window_slots_max == 0),
            ("window_bytes_max", self.window_bytes_max == 0),
            ("request_timeout", self.request_timeout.is_zero()),
            ("checkpoints_kept", self.checkpoints_kept == 0),
        ] {
            if is_zero {
                return Err(OptionError::new(name, format!("{name} is 0: it must be above 0")));
            }
        }
        Ok(())
    }

    /// Checks that this replica is among its members.
    #[doc(hidden)]
    pub fn check_identity(&self) -> Result<(), OptionError> {
        let Internals { node, contacts, .. } = &self.internal;
        if *node == NodeId(0) || !contacts.contains(node) {
            let message = format!("replica {node} is not among the members");
            return Err(OptionError::new("members", message));
        }
        Ok(())
    }

    fn check_timers(&self) -> Result<(), OptionError> {
        let Self { election_timeout_min, election_timeout_max, lease, .. } = *self;
        let three_heartbeats = self.heartbeat_interval.saturating_mul(3);

        if three_heartbeats.is_zero() || election_timeout_min < three_heartbeats {
            let message = "the election timeout must be at least three heartbeats";
            return Err(OptionError::new("heartbeat_interval", message));
        }
        if election_timeout_max <= election_timeout_min {
            let message = "election_timeout_max must be above election_timeout_min";
            return Err(OptionError::new("election_timeout_max", message));
        }
        if !lease.is_zero() && (lease < three_heartbeats || lease > election_timeout_min) {
            let message = "a lease must be at least three heartbeats and at most \
                           election_timeout_min long, or 0 for none";
            return Err(OptionError::new("lease", message));
        }
        if self.clock_drift_ppm > CLOCK_DRIFT_PPM_MAX {
            let message = format!("clock_drift_ppm must be at most {CLOCK_DRIFT_PPM_MAX}");
            return Err(OptionError::new("clock_drift_ppm", message));
        }
        Ok(())
    }

    /// Checks the options against the log of the replica.
    pub(crate) fn check_log(&self, durability: Durability) -> Result<(), OptionError> {
        // Rule B6.
        if self.passive && durability != Durability::Volatile {
            let message = format!(
                "passive followers vote with their memory alone, and this log survives \
                 {durability}: keep the log in memory, or remove `passive`"
            );
            return Err(OptionError::new("passive", message));
        }
        Ok(())
    }

    pub(crate) fn checkpoint_policy(&self, durability: Durability) -> CheckpointPolicy {
        let policy = CheckpointPolicy {
            log_bytes: self.checkpoint_log_bytes,
            slots: self.checkpoint_slots,
            interval: nanos(self.checkpoint_interval),
            replay_time: nanos(self.checkpoint_replay_time),
            kept: self.checkpoints_kept,
            log_tail_bytes: self.log_tail_bytes,
            history: if durability == Durability::Volatile {
                Nanos(0)
            } else {
                nanos(self.history)
            },
            history_bytes: self.history_bytes,
            on_demand: false,
        };
        let on_demand = durability == Durability::Volatile && policy.log_bytes > 0;
        CheckpointPolicy { on_demand, ..policy }
    }
}

/// Converts a duration to the core's unit.
pub(crate) fn nanos(duration: Duration) -> Nanos {
    Nanos(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_states_are_written_early_and_large_ones_late() {
        const MIB: u64 = 1 << 20;
        let policy =
            NodeOptions::new(NodeId(1), Vec::new(), 0).checkpoint_policy(Durability::PowerFailure);
        let due = |state_bytes| policy.log_bytes_due(state_bytes, SMALL_STATE_INTERVAL) / MIB;
        assert_eq!([0, MIB, 4 * MIB, 100 * MIB, 500 * MIB].map(due), [16, 16, 64, 256, 500]);

        let soon = Nanos(SMALL_STATE_INTERVAL.0 - 1);
        assert_eq!(policy.log_bytes_due(MIB, soon), policy.log_bytes);
        assert_eq!(policy.log_bytes_due(500 * MIB, soon), 500 * MIB);
        let disabled = CheckpointPolicy { log_bytes: 0, ..policy };
        assert_eq!(disabled.log_bytes_due(500 * MIB, SMALL_STATE_INTERVAL), 0);
        let often = CheckpointPolicy { log_bytes: MIB, ..policy };
        assert_eq!(often.log_bytes_due(0, SMALL_STATE_INTERVAL), MIB);

        assert_eq!(policy.replay_time_due(100_000_000), Nanos::from_millis(15_000));
        let disabled = CheckpointPolicy { replay_time: Nanos(0), ..policy };
        assert_eq!(disabled.replay_time_due(MIB), Nanos(0));
    }
}
