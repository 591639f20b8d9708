//! Options of a replica, with the default of each value.

use quorate_consensus::{Address, Incarnation, Nanos, NodeId, Settings, Slot};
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

/// Options of one replica. [`NodeOptions::new`] and [`Settings::new`] state the defaults.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Identity, members, timers and windows of the consensus protocol.
    pub consensus: Settings,
    /// Passive follower (decision 23): where the transport supports it, a completed write of the
    /// leader into this replica's ring counts as its vote. Also whether this replica, as leader,
    /// counts such votes of others. Requires a log in memory.
    pub passive: bool,
    /// Known addresses of members. The next membership change publishes them.
    pub addresses: Vec<Address>,
    /// Asked about 50 times per second, but only once a minute while the replica is quiescent: any
    /// request wakes it. A replica that is not eligible transfers leadership away and does not
    /// campaign; it still votes.
    pub leader_eligible: LeaderEligibility,
    /// Time limit for requests. The error states whether the request may have taken effect. Under
    /// an overload, a request that has waited for half of it fails with [`crate::Reason::Busy`].
    pub request_timeout: Duration,
    /// For how long one command or query may occupy the state machine, here or at the leader,
    /// without that time counting for the timeouts of this process's requests. A leader also
    /// keeps its role for that long, and for 5 s in any case. By default zero.
    /// Set it if commands may take longer than the timeout, and their callers need the reply.
    pub execution_grace: Duration,
    /// Maximum size of a submission in a **new** cluster, below 32 MiB. The value of its first
    /// leader counts for all replicas; [`crate::Handle::set_command_bytes_max`] changes it later.
    pub command_bytes_max: usize,
    /// Maximum number of queued requests. Further ones fail with [`crate::Reason::Busy`].
    pub requests_max: usize,
    /// Size at which a batch is complete, at most 16 MiB. A larger submission is a batch by itself.
    pub batch_bytes_max: usize,
    /// Size of the receive ring for each peer, a multiple of 64. A larger value travels in
    /// fragments. Replicas may have different sizes.
    pub ring_bytes: usize,
    /// Take a checkpoint after this many log bytes; 0 disables this trigger. A small state is
    /// written earlier, and a large one after as many log bytes as it has. A log in memory is
    /// trimmed without checkpoints: it holds at most this size times `checkpoints_kept`, and the
    /// tail. By default 256 MiB.
    pub checkpoint_log_bytes: u64,
    /// Take a checkpoint after this many applied slots; 0 disables this trigger.
    pub checkpoint_slots: u64,
    /// Take a checkpoint after this time, if entries were applied; zero disables this trigger.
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
    /// The first slot that the log keeps for the application from the start of the replica on: see
    /// [`crate::Handle::retain_log`].
    pub retain_log_from: Option<Slot>,
    /// The size to which the log may grow for that. Beyond it the oldest entries are trimmed. By
    /// default 4 GiB.
    pub retained_log_bytes_max: u64,
    /// As leader, slow writes to three quarters of the rate at which a replica catches up, if it
    /// needs more than 5 s. Without this, a replica that is slower than the writes never finishes.
    pub slow_writes_for_catch_up: bool,
    /// Bandwidth limit for checkpoints in bytes per second, reads and writes together; 0 for no
    /// limit.
    pub checkpoint_bytes_per_second: u64,
    /// Minimum pause before each pass of the scrub, which verifies the log and the checkpoints in
    /// the background; zero disables it. The pause is at least ten times as long as the last pass.
    pub scrub_interval: Duration,
    /// Longest time that the replica's thread polls for work before it blocks; zero disables
    /// polling. The thread yields its core meanwhile, and blocks at once while most waits are
    /// longer.
    pub spin: Duration,
    /// A processor for the replica's thread alone, by the number that `taskset` uses. The thread is
    /// pinned to it, and polls there without ever yielding or blocking; `spin` has no effect. This
    /// gives the lowest latency, and occupies the processor also while the replica is idle.
    /// Checkpoints run on other processors; name lookups and the setup of connections share it.
    /// So does a thread that the state machine or the front end spawns, since it inherits that.
    /// A log in mapped memory occupies two segments from the start, to avoid page faults.
    pub dedicated_core: Option<usize>,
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
        self.0.as_ref().is_none_or(|is_eligible| is_eligible())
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

impl NodeOptions {
    /// Default options. `members` are the initial members, this replica included; for a replica
    /// that joins a cluster, some of that cluster's members and itself. `seed` must be random: it
    /// identifies the session of this process and seeds the election timeouts.
    #[must_use]
    pub fn new(node: NodeId, members: Vec<NodeId>, seed: u64) -> Self {
        // The log supplies the incarnation at the start.
        let mut consensus = Settings::new(node, Incarnation(0));
        consensus.contacts = members;
        consensus.seed = seed;
        Self {
            consensus,
            passive: false,
            addresses: Vec::new(),
            leader_eligible: LeaderEligibility::default(),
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
            retain_log_from: None,
            retained_log_bytes_max: 4 << 30,
            slow_writes_for_catch_up: true,
            checkpoint_bytes_per_second: 64 << 20,
            scrub_interval: Duration::from_secs(30),
            spin: SPIN,
            dedicated_core: None,
        }
    }

    /// Checks that the values are valid and consistent.
    ///
    /// # Errors
    /// The option, its value and what it must be.
    pub fn check(&self) -> Result<(), String> {
        self.check_identity()?;
        self.check_timers()?;

        for (name, bytes, limit) in [
            ("command_bytes_max", self.command_bytes_max, COMMAND_BYTES_LIMIT),
            ("batch_bytes_max", self.batch_bytes_max, BATCH_BYTES_LIMIT),
        ] {
            if bytes > limit {
                return Err(format!(
                    "{name} is {bytes}: replicas exchange a batch in one message, so it must be at \
                     most {limit}"
                ));
            }
        }
        if !is_ring_length(self.ring_bytes) {
            return Err(format!(
                "ring_bytes is {}: it must be a multiple of 64, from 1 KiB to below 4 GiB",
                self.ring_bytes
            ));
        }
        let window_is_empty =
            self.consensus.window_slots_max == 0 || self.consensus.window_bytes_max == 0;
        if self.batch_bytes_max == 0 || window_is_empty {
            return Err(
                "batch_bytes_max, window_slots_max and window_bytes_max must be above 0".into()
            );
        }
        if self.request_timeout.is_zero() {
            return Err("request_timeout is 0: every request would fail at once".into());
        }
        if self.checkpoints_kept == 0 {
            return Err("checkpoints_kept is 0: keep at least one checkpoint".into());
        }
        Ok(())
    }

    fn check_identity(&self) -> Result<(), String> {
        let Settings { node, contacts, .. } = &self.consensus;
        if *node == NodeId(0) || !contacts.contains(node) {
            return Err(format!("replica {node} is not among the members"));
        }
        Ok(())
    }

    fn check_timers(&self) -> Result<(), String> {
        let Settings { election_timeout_min, election_timeout_max, lease, .. } = self.consensus;
        let three_heartbeats = Nanos(self.consensus.heartbeat_interval.0.saturating_mul(3));

        if three_heartbeats == Nanos(0) || election_timeout_min < three_heartbeats {
            return Err("the election timeout must be at least three heartbeats".into());
        }
        if election_timeout_max <= election_timeout_min {
            return Err("election_timeout_max must be above election_timeout_min".into());
        }
        if lease > Nanos(0) && (lease < three_heartbeats || lease > election_timeout_min) {
            return Err("a lease must be at least three heartbeats and at most \
                        election_timeout_min long, or 0 for none"
                .into());
        }
        if self.consensus.clock_drift_ppm > CLOCK_DRIFT_PPM_MAX {
            return Err(format!("clock_drift_ppm must be at most {CLOCK_DRIFT_PPM_MAX}"));
        }
        Ok(())
    }

    /// Checks the options against the log of the replica.
    pub(crate) fn check_log(&self, durability: Durability) -> Result<(), String> {
        // Rule B6.
        if self.passive && durability != Durability::Volatile {
            return Err(format!(
                "passive followers vote with their memory alone, and this log survives \
                 {durability}: keep the log in memory, or remove `passive`"
            ));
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
