//! A replica's options and their defaults.

use crate::state::guard::guard;
use crate::state::state_machine::{CommandFilter, Describer};
use quorate_consensus::buggify::Buggify;
use quorate_consensus::trace::Trace;
use quorate_consensus::{Address, Incarnation, Nanos, NodeId, PROTOCOL_NEWEST, Settings, Slot};
use quorate_pmem_log::Durability;
use quorate_transport::codec::MESSAGE_BYTES_MAX;
use quorate_transport::ring::is_ring_length;
use std::sync::Arc;
use std::time::Duration;

/// The default for [`UnstableOptions::requests_max`].
pub const REQUESTS_MAX: usize = 65_536;
/// The default for [`UnstableOptions::spin`].
pub const SPIN: Duration = Duration::from_micros(100);

/// The longest plausible `request_timeout` or `checkpoint_replay_time`.
const LONG_LIMIT_MAX: Duration = Duration::from_hours(7 * 24);
/// A limit of at least this, such as `Duration::MAX`, means that there is none.
const NEVER_MIN: Duration = Duration::from_hours(10 * 365 * 24);
/// A smaller `command_bytes_max` lacks its unit.
const COMMAND_BYTES_MIN: u64 = 64;
/// Largest value of `clock_drift_ppm`.
const CLOCK_DRIFT_PPM_MAX: u32 = 500_000;
/// Default of `command_bytes_max`: a value of 8 MiB with keys and framing.
const COMMAND_BYTES_MAX: usize = (8 << 20) + (256 << 10);
/// Upper bound for `batch_bytes_max`. It leaves space in a message for the headers of many groups.
const BATCH_BYTES_LIMIT: usize = MESSAGE_BYTES_MAX / 2;
/// Upper bound for `command_bytes_max`, chosen so that a command and its batch headers fit in one
/// message between replicas. Every replica can transfer and store a command of this size,
/// regardless of its own options (rule S14).
pub const COMMAND_BYTES_LIMIT: usize = MESSAGE_BYTES_MAX - 1024;

/// The timeouts, limits and checkpoint settings of one replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Settings that the builder and the simulator fill in.
    #[doc(hidden)]
    pub internal: Internals,
    /// How often the leader sends heartbeats. The election timeout must be at least three times
    /// this. Default: 25 ms.
    pub heartbeat_interval: Duration,
    /// The minimum election timeout. Each timeout is chosen at random between this and twice this.
    /// A leader also steps down after this long without contact with a quorum. Default: 200 ms.
    pub election_timeout_min: Duration,
    /// The maximum random delay before a follower starts an election after its connection to the
    /// leader breaks. With zero, all followers campaign immediately and the highest ID tends to
    /// win. Set a delay if one process runs many state machines, so that their leaders spread out.
    /// Default: zero.
    pub campaign_delay_max: Duration,
    /// This replica's leader priority. A leader hands over leadership to a caught-up replica with a
    /// higher priority. Default: 100.
    pub priority: u8,
    /// The newest protocol version that this replica supports. Lower it to keep the cluster
    /// compatible with older binaries. Default: the newest version.
    pub protocol: u16,
    /// The leader lease duration, or zero to disable leases. Default: zero.
    ///
    /// A follower that acknowledges a heartbeat promises not to support another ballot for this
    /// long, which lets the leader serve linearizable reads without a quorum round trip. Leases are
    /// off by default because they rely on clocks, and a replica cannot detect that its virtual
    /// machine was suspended.
    ///
    /// The value must be at least three heartbeat intervals and at most the minimum election
    /// timeout. A follower never grants a longer lease than its own setting. A replica also waits
    /// this long after a restart, so before you lower the value, stop the whole cluster for the old
    /// duration.
    pub lease: Duration,
    /// The maximum drift of any replica's clock, in parts per million. Only leases depend on it.
    /// Default: 1,000.
    pub clock_drift_ppm: u32,
    /// The maximum number of slots in flight, that is, proposed but not yet known to be chosen.
    /// Default: 8,192.
    pub window_slots_max: u64,
    /// Whether a voter that has lost its log automatically asks to vote again, as if you had called
    /// [`crate::Handle::replace_member`] with equal IDs. This needs a quorum of the other voters.
    ///
    /// The default, `None`, means yes for an in-memory log, which is lost on every restart. It
    /// means no for any other log, because an operator should look into a missing disk.
    pub readmit: Option<bool>,
    /// The request timeout. When a request times out, the error tells you whether it may have taken
    /// effect. Under overload, a request that has been queued for half of this time fails with
    /// [`crate::Reason::Busy`]. Default: 5 s.
    pub request_timeout: Duration,
    /// How long a single command or query may run, on this replica or on the leader, without that
    /// time counting toward the timeouts of this process's requests. A leader also keeps its role
    /// for this long while it executes a command, and for at least 5 s in any case. Set this if
    /// commands can take longer than the request timeout and their callers need the reply. Default:
    /// zero.
    pub execution_grace: Duration,
    /// How long a stop may spend on handing over the leadership and taking a checkpoint. With that
    /// checkpoint, the next start replays no command, so another release cannot change a result.
    /// Zero stops at once, as a crash does. Default: 5 s.
    pub stop_timeout: Duration,
    /// The maximum size of a submission in a **new** cluster. From 64 bytes to below 32 MiB. The
    /// first leader's value applies to all replicas, and you can change it later with
    /// [`crate::Handle::set_command_bytes_max`]. Default: 8.25 MiB.
    pub command_bytes_max: usize,
    /// The size of the receive ring for each peer. Must be a multiple of 64. A value that is larger
    /// than the ring is sent in fragments, and replicas may use different sizes. Default: 16 MiB.
    pub ring_bytes: usize,
    /// Take a checkpoint after this many bytes of log; 0 disables this trigger. A small state is
    /// checkpointed sooner, and a large state only after the log has grown by the state's size.
    /// Default: 256 MiB.
    ///
    /// An in-memory log is trimmed without checkpoints. It holds at most this size times
    /// `checkpoints_kept`, plus `log_tail_bytes`.
    pub checkpoint_log_bytes: u64,
    /// Limits how long a restart spends replaying the log. The replica takes a checkpoint once the
    /// entries since the last one took about this long to apply, plus one second per 10 MB of the
    /// last checkpoint. Zero disables this trigger. It has no effect with a durable state machine
    /// or an in-memory log. Default: 5 s.
    pub checkpoint_replay_time: Duration,
    /// How many checkpoints to keep, at least 1. The log is kept back to the oldest checkpoint, so
    /// the replica can fall back to it if a newer one is corrupt. Default: 2.
    pub checkpoints_kept: usize,
    /// How many bytes of log to keep for lagging replicas, in addition to what the checkpoints
    /// need. Default: 64 MiB.
    pub log_tail_bytes: u64,
    /// How far back in time an offline replay should be able to go. The replica keeps an older
    /// checkpoint and the log after it for this long, as far as `history_bytes` and the free disk
    /// space allow. Has no effect with a durable state machine or an in-memory log. Default: zero.
    pub history: Duration,
    /// Caps the log that is kept for `history`, in bytes. The log is trimmed in steps of a quarter
    /// of this size, and a restart reads all of it. Default: 4 GiB.
    pub history_bytes: u64,
    /// The first slot to keep in the log for the application, in effect from the moment the replica
    /// starts. See [`crate::Handle::retain_log`]. Default: none.
    pub retain_log_from: Option<Slot>,
    /// How large the log may grow because the application retains it. Beyond this size, the oldest
    /// entries are trimmed anyway. Default: 4 GiB.
    pub retained_log_bytes_max: u64,
    /// How many bytes of the newest [events](crate::Context::emit) to keep for subscribers, in
    /// memory and in each checkpoint. Default: 64 MiB, or 4 MiB for a shard, and for a durable
    /// state machine, which stores them with each commit. A host that owns its shards divides this
    /// among them.
    pub event_bytes_max: Option<usize>,
    /// The bandwidth limit for checkpoints in bytes per second, for reads and writes combined; 0
    /// means no limit. It is lifted while a snapshot goes to a peer and nothing is being written,
    /// except on a host, whose shards share it. Default: 64 MiB.
    pub checkpoint_bytes_per_second: u64,
    /// A CPU reserved for the replica's thread, numbered as in `taskset`. The thread is pinned to
    /// it and polls without ever yielding or blocking, whatever [`UnstableOptions::spin`] says.
    /// This gives the lowest latency, but keeps the CPU busy even when the replica is idle.
    /// Default: none.
    ///
    /// Quorate's workers run on other cores, but any thread that your state machine or front end
    /// spawns inherits this one. To avoid page faults, a memory-mapped log occupies two segments
    /// from the start.
    pub dedicated_core: Option<usize>,
    /// Expert settings, which any release may change or remove.
    pub unstable: UnstableOptions,
}

/// Tuning knobs and experimental features. The defaults suit almost every application.
///
/// These settings expose how the replica works internally, so they are exempt from semantic
/// versioning: any release may change or remove them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnstableOptions {
    /// How long the leader may wait before telling followers about a commit, when it has no further
    /// record to send them. A follower that is waiting for the commit is told immediately. Default:
    /// 1 ms.
    pub commit_notice_delay: Duration,
    /// The maximum election timeout. Each timeout is chosen at random between the minimum and the
    /// maximum, which breaks split votes. Default: twice the minimum.
    pub election_timeout_max: Option<Duration>,
    /// The number of idle heartbeats after which the leader and its followers quiesce, that is,
    /// stop their heartbeats and election timers. 0 disables this, and a single replica with 0
    /// keeps all of them awake. Default: 0.
    ///
    /// This is meant for processes that run many state machines. The drawback is that a quiescent
    /// leader's crash is only noticed when its connection breaks or a request arrives.
    pub quiesce_after_heartbeats: u32,
    /// The maximum number of payload bytes in flight. Default: 64 MiB.
    pub window_bytes_max: usize,
    /// How many payload bytes of applied entries to keep in memory for lagging followers. Default:
    /// 64 MiB.
    pub cache_bytes_max: usize,
    /// The maximum number of payload bytes per catch-up request. Requests are smaller on a slow
    /// link. Default: 4 MiB.
    pub catch_up_bytes: u32,
    /// Makes this replica a passive follower. If the transport supports it, the completion of the
    /// leader's write into this replica's ring counts as its vote. When this replica is the leader,
    /// it also counts such votes from others. Requires an in-memory log. Default: false.
    pub passive: bool,
    /// The maximum number of queued requests. Further requests fail with [`crate::Reason::Busy`].
    /// Default: 65,536.
    pub requests_max: usize,
    /// The size at which a batch is considered full, at most 16 MiB. A larger submission gets a
    /// batch of its own. Default: 128 KiB.
    pub batch_bytes_max: usize,
    /// Take a checkpoint after this many applied slots; 0 disables this trigger. Default: 0.
    pub checkpoint_slots: u64,
    /// Take a checkpoint after this much time, if any entries were applied; zero disables this
    /// trigger. Default: one hour.
    pub checkpoint_interval: Duration,
    /// Whether the leader throttles writes while a replica catches up. After a grace period of 2 s,
    /// writes are limited to about half the rate at which that replica reads the log. Without
    /// throttling, a replica that is slower than the incoming writes never catches up. Default:
    /// true.
    pub slow_writes_for_catch_up: bool,
    /// The minimum pause before each pass of the scrub, which verifies the log and the checkpoints
    /// in the background. Zero disables the scrub. The pause is also at least ten times as long as
    /// the last pass took. Default: 30 s.
    pub scrub_interval: Duration,
    /// How long the replica's thread and the log's sync thread poll for work before they block;
    /// zero disables polling. A thread yields its core while it polls, and skips polling if most
    /// recent waits were longer than this. Default: 100 µs.
    pub spin: Duration,
}

/// Options that applications should not set.
#[derive(Clone, Debug, Default)]
pub struct Internals {
    /// See [`Settings::node`].
    pub node: NodeId,
    /// See [`Settings::contacts`].
    pub contacts: Vec<NodeId>,
    /// The shard, if the process runs several.
    pub shard: Option<u16>,
    /// What it shares with the other shards.
    pub budgets: Option<Arc<crate::Budgets>>,
    /// A random number that identifies this process's session and seeds the election timeouts.
    pub seed: u64,
    /// The known addresses of members. The next membership change publishes them.
    pub addresses: Vec<Address>,
    /// The address at which remote clients reach this replica. It is announced to the peers, and
    /// used whenever the configuration has no client address for this replica.
    pub client_address: Option<String>,
    /// Decides whether this replica may lead. An ineligible replica hands over leadership and does
    /// not campaign, but still votes. A quiescent shard relies on its host to wake it when the
    /// answer changes.
    pub leader_eligible: LeaderEligibility,
    /// Names a slow or failing command in the status and the logs.
    pub describer: Option<Describer>,
    /// Recognizes the commands that remote clients may not propose.
    pub privileged: Option<CommandFilter>,
    /// Decides which topics remote clients may subscribe to.
    pub subscription_filter: Option<crate::SubscriptionFilter>,
    /// Replaces the 30 s after which a peer's checkpoint or snapshot counts as hung (rules K17 and
    /// K18), so that tests don't have to wait that long.
    pub hang_timeout: Option<Duration>,
    /// Starts checkpoints without waiting for peers (rule K18), so that a short simulated run can
    /// take many of them.
    pub skips_staggering: bool,
    /// Fault injection; inactive outside the simulator.
    pub buggify: Buggify,
    /// Records the consensus core's steps; inactive outside the tests.
    pub trace: Trace,
}

impl Internals {
    /// Checks that this replica is in its own member list.
    ///
    /// # Errors
    /// Fails if it is not, or if its ID is 0.
    pub fn check_identity(&self) -> Result<(), OptionError> {
        let Self { node, contacts, .. } = self;
        if *node == NodeId(0) {
            return Err(OptionError::new("members", "0 is not a valid replica ID; IDs start at 1"));
        }
        if !contacts.contains(node) {
            let message =
                format!("replica {node} is not in the member list; add it, or correct its ID");
            return Err(OptionError::new("members", message));
        }
        Ok(())
    }
}

impl Internals {
    /// How long a peer may work on a snapshot without visible progress before it counts as hung. A
    /// callback reports nothing until it returns, so only time can tell a slow one from a hung one.
    pub(crate) fn hang_timeout(&self) -> Nanos {
        self.hang_timeout.map_or(Nanos::from_millis(30_000), nanos)
    }
}

/// An option that is invalid, or that contradicts another one.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct OptionError {
    /// The setting to change: the name of a [`NodeOptions`] field or of a builder method.
    pub option: &'static str,
    /// What is wrong, and what to do.
    pub message: String,
}

impl OptionError {
    /// Creates an error about `option`, for settings that you check yourself.
    pub fn new(option: &'static str, message: impl Into<String>) -> Self {
        Self { option, message: message.into() }
    }
}

/// Decides whether a replica may become leader. By default it may. The function runs on the
/// replica's thread and must not block.
#[derive(Clone, Default)]
pub struct LeaderEligibility(Option<Arc<dyn Fn() -> bool + Send + Sync>>);

impl LeaderEligibility {
    /// How often the function is called while nothing else happens.
    pub const IDLE_INTERVAL: Nanos = Nanos::from_millis(100);

    /// Creates a policy that calls `is_eligible` for each decision.
    #[must_use]
    pub fn new(is_eligible: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(is_eligible)))
    }

    /// Whether there is a function, so that the answer can change.
    #[must_use]
    pub fn may_change(&self) -> bool {
        self.0.is_some()
    }

    /// The current answer.
    #[must_use]
    pub fn get(&self) -> bool {
        self.0.as_ref().is_none_or(|is_eligible| guard(&**is_eligible).unwrap_or(true))
    }
}

impl std::fmt::Debug for LeaderEligibility {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LeaderEligibility").field(&self.0.is_some()).finish()
    }
}

/// Even a small state is not checkpointed until the log has grown by this many bytes.
const LOG_BYTES_MIN: u64 = 16 << 20;
/// For a small state, how many bytes of log to write between checkpoints per byte of state.
const LOG_BYTES_PER_STATE_BYTE: u64 = 16;
/// Minimum time between two checkpoints of a small state.
const SMALL_STATE_INTERVAL: Nanos = Nanos::from_millis(5_000);
/// The extra replay time allowed per byte of state. Writing a byte takes only a fraction of this,
/// so a large state with expensive commands is not checkpointed constantly.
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
    /// Whether the log is volatile. Such a log is trimmed without checkpoints, which are only taken
    /// when a peer needs one (rule K8).
    pub(crate) on_demand: bool,
}

impl CheckpointPolicy {
    /// The log's size while no peer is fetching a checkpoint.
    pub(crate) fn usual_log_bytes(&self) -> u64 {
        self.log_bytes.saturating_mul(self.kept as u64).saturating_add(self.log_tail_bytes)
    }

    /// Returns how many bytes of log make a checkpoint due, given that the last one had
    /// `state_bytes` and was taken `elapsed` ago. 0 disables this trigger.
    ///
    /// A restarted replica has to replay the log after its newest checkpoint before it can serve
    /// clients, so we checkpoint a small state often. For a large state, we wait until the log has
    /// grown by at least the state's size.
    pub(crate) fn log_bytes_due(&self, state_bytes: u64, elapsed: Nanos) -> u64 {
        let small = state_bytes.saturating_mul(LOG_BYTES_PER_STATE_BYTE).max(LOG_BYTES_MIN);
        match self.log_bytes {
            0 => 0,
            log_bytes if elapsed < SMALL_STATE_INTERVAL => log_bytes.max(state_bytes),
            log_bytes => log_bytes.min(small).max(state_bytes),
        }
    }

    /// Returns how much time spent applying commands makes a checkpoint due, given that the last
    /// one had `state_bytes`. 0 disables this trigger.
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
            election_timeout_min: Duration::from_nanos(core.election_timeout_min.0),
            campaign_delay_max: Duration::from_nanos(core.campaign_delay_max.0),
            priority: core.priority,
            protocol: PROTOCOL_NEWEST,
            lease: Duration::from_nanos(core.lease.0),
            clock_drift_ppm: core.clock_drift_ppm,
            window_slots_max: core.window_slots_max,
            readmit: None,
            request_timeout: Duration::from_secs(5),
            execution_grace: Duration::ZERO,
            stop_timeout: Duration::from_secs(5),
            command_bytes_max: COMMAND_BYTES_MAX,
            ring_bytes: 16 << 20,
            checkpoint_log_bytes: 256 << 20,
            checkpoint_replay_time: Duration::from_secs(5),
            checkpoints_kept: 2,
            log_tail_bytes: 64 << 20,
            history: Duration::ZERO,
            history_bytes: 4 << 30,
            retain_log_from: None,
            retained_log_bytes_max: 4 << 30,
            event_bytes_max: None,
            checkpoint_bytes_per_second: 64 << 20,
            dedicated_core: None,
            unstable: UnstableOptions::default(),
        }
    }
}

impl Default for UnstableOptions {
    fn default() -> Self {
        let core = Settings::new(NodeId(0), Incarnation(0));
        Self {
            commit_notice_delay: Duration::from_nanos(core.commit_notice_delay.0),
            election_timeout_max: None,
            quiesce_after_heartbeats: core.quiesce_after_heartbeats,
            window_bytes_max: core.window_bytes_max,
            cache_bytes_max: core.cache_bytes_max,
            catch_up_bytes: core.catch_up_bytes,
            passive: false,
            requests_max: REQUESTS_MAX,
            batch_bytes_max: 128 << 10,
            checkpoint_slots: 0,
            checkpoint_interval: Duration::from_secs(3600),
            slow_writes_for_catch_up: true,
            scrub_interval: Duration::from_secs(30),
            spin: SPIN,
        }
    }
}

impl NodeOptions {
    /// Creates the options for a replica that is started without the builder.
    #[doc(hidden)]
    #[must_use]
    pub fn new(node: NodeId, contacts: Vec<NodeId>, seed: u64) -> Self {
        let internal = Internals { node, contacts, seed, ..Internals::default() };
        Self { internal, readmit: Some(false), ..Self::default() }
    }

    /// The upper bound of the randomized election timeout.
    #[must_use]
    pub fn election_timeout_max(&self) -> Duration {
        self.unstable.election_timeout_max.unwrap_or(self.election_timeout_min.saturating_mul(2))
    }

    /// Returns the consensus core's settings for the log with this incarnation.
    pub(crate) fn settings(&self, incarnation: Incarnation) -> Settings {
        let Internals { node, contacts, seed, buggify, trace, .. } = self.internal.clone();
        let mut settings = Settings::new(node, incarnation);
        settings.contacts = contacts;
        settings.seed = seed;
        settings.buggify = buggify;
        settings.trace = trace;

        settings.heartbeat_interval = nanos(self.heartbeat_interval);
        settings.commit_notice_delay = nanos(self.unstable.commit_notice_delay);
        settings.election_timeout_min = nanos(self.election_timeout_min);
        settings.election_timeout_max = nanos(self.election_timeout_max());
        settings.campaign_delay_max = nanos(self.campaign_delay_max);
        settings.priority = self.priority;
        settings.protocol = self.protocol;
        settings.lease = nanos(self.lease);
        settings.clock_drift_ppm = self.clock_drift_ppm;
        settings.quiesce_after_heartbeats = self.unstable.quiesce_after_heartbeats;
        settings.window_slots_max = self.window_slots_max;
        settings.window_bytes_max = self.unstable.window_bytes_max;
        settings.cache_bytes_max = self.unstable.cache_bytes_max;
        settings.catch_up_bytes = self.unstable.catch_up_bytes;
        settings
    }

    /// Checks that the values are valid and consistent, and that none looks like a mistake in its
    /// unit. A replica runs the same check when it starts.
    ///
    /// # Errors
    /// An [`OptionError`] that names the option and says which values are allowed.
    pub fn check(&self) -> Result<(), OptionError> {
        self.check_durations()?;
        self.check_sizes()?;
        self.check_usable()
    }

    fn check_durations(&self) -> Result<(), OptionError> {
        let (zero, seconds) = (Duration::ZERO, Duration::from_secs);
        let mut ranges = vec![
            (
                "heartbeat_interval",
                self.heartbeat_interval,
                Duration::from_micros(10)..=seconds(100),
            ),
            (
                "election_timeout_min",
                self.election_timeout_min,
                Duration::from_micros(30)..=seconds(300),
            ),
            ("campaign_delay_max", self.campaign_delay_max, zero..=seconds(300)),
            ("spin", self.unstable.spin, zero..=seconds(10)),
        ];
        for (name, time) in [
            ("request_timeout", self.request_timeout),
            ("checkpoint_replay_time", self.checkpoint_replay_time),
        ] {
            // A long limit is deliberate if it is in quarters of an hour, or stands for "never".
            let is_round = time >= seconds(900) && time.as_secs().is_multiple_of(900);
            if time > LONG_LIMIT_MAX && time < NEVER_MIN {
                let message = format!(
                    "{name} is {} days, which is out of range: use at most 7 days",
                    time.as_secs().div_ceil(24 * 3600)
                );
                return Err(OptionError::new(name, message));
            }
            if !time.is_zero() && !is_round && time < NEVER_MIN {
                ranges.push((name, time, Duration::from_millis(1)..=seconds(3600)));
            }
        }

        let Some((name, time, range)) = ranges.into_iter().find(|it| !it.2.contains(&it.1)) else {
            return Ok(());
        };
        let (min, max) = range.into_inner();
        let mut message =
            format!("{name} is {time:?}, which is out of range: use {min:?} to {max:?}");
        match time.as_secs() {
            _ if time < min && time * 1000 >= min => {
                message += &format!(". Did you mean {:?}?", time * 1000);
            }
            _ if time < min => {}
            count if count.is_multiple_of(60) => {
                let minutes = count / 60;
                message += &format!(". That is {minutes} minutes; did you mean {minutes}ms?");
            }
            count => message += &format!(". Did you mean {count}ms?"),
        }
        Err(OptionError::new(name, message))
    }

    fn check_sizes(&self) -> Result<(), OptionError> {
        if self.command_bytes_max == 0 {
            let message = "command_bytes_max is 0, which would refuse every command. There is \
                           always a limit, so leave it at its default, or use up to 31MiB";
            return Err(OptionError::new("command_bytes_max", message));
        }
        if self.event_bytes_max == Some(0) {
            let message = "event_bytes_max is 0, so subscribers would miss events: set a size";
            return Err(OptionError::new("event_bytes_max", message.to_owned()));
        }
        for (name, bytes, plausible) in [
            ("command_bytes_max", self.command_bytes_max as u64, COMMAND_BYTES_MIN),
            ("checkpoint_log_bytes", self.checkpoint_log_bytes, 10_000),
            ("checkpoint_bytes_per_second", self.checkpoint_bytes_per_second, 10_000),
            ("history_bytes", self.history_bytes, 10_000),
            // A configuration file derives the tail from `checkpoint_log_bytes`.
            ("log_tail_bytes", self.log_tail_bytes, 10_000 / 4),
            ("retained_log_bytes_max", self.retained_log_bytes_max, 10_000),
            ("event_bytes_max", self.event_bytes_max.unwrap_or(0) as u64, 10_000),
        ] {
            if (1..plausible).contains(&bytes) {
                let message = format!("{name} is only {bytes} bytes: did you mean {bytes}MiB?");
                return Err(OptionError::new(name, message));
            }
        }
        Ok(())
    }

    /// The part of [`NodeOptions::check`] that also holds for the simulator's extreme values.
    pub(crate) fn check_usable(&self) -> Result<(), OptionError> {
        self.check_timers()?;

        for (name, bytes, limit) in [
            ("command_bytes_max", self.command_bytes_max, COMMAND_BYTES_LIMIT),
            ("batch_bytes_max", self.unstable.batch_bytes_max, BATCH_BYTES_LIMIT),
        ] {
            if bytes > limit {
                let message = format!(
                    "{name} is {bytes}, but must be at most {limit} so that a batch fits in one \
                     message between replicas"
                );
                return Err(OptionError::new(name, message));
            }
        }
        if !is_ring_length(self.ring_bytes) {
            let message = format!(
                "ring_bytes is {}, but must be a multiple of 64, at least 1 KiB and less than 4 \
                 GiB",
                self.ring_bytes
            );
            return Err(OptionError::new("ring_bytes", message));
        }
        for (name, is_zero) in [
            ("batch_bytes_max", self.unstable.batch_bytes_max == 0),
            ("window_slots_max", self.window_slots_max == 0),
            ("window_bytes_max", self.unstable.window_bytes_max == 0),
            ("request_timeout", self.request_timeout.is_zero()),
            ("checkpoints_kept", self.checkpoints_kept == 0),
        ] {
            if is_zero {
                return Err(OptionError::new(name, format!("{name} must be greater than 0")));
            }
        }
        Ok(())
    }

    fn check_timers(&self) -> Result<(), OptionError> {
        let Self { election_timeout_min, lease, .. } = *self;
        let three_heartbeats = self.heartbeat_interval.saturating_mul(3);

        if three_heartbeats.is_zero() || election_timeout_min < three_heartbeats {
            let message = format!(
                "heartbeat_interval is {:?} and election_timeout_min is {election_timeout_min:?}: \
                 the timeout must be at least three times the heartbeat interval, which must be \
                 greater than 0",
                self.heartbeat_interval
            );
            return Err(OptionError::new("heartbeat_interval", message));
        }
        if self.election_timeout_max() <= election_timeout_min {
            let message = "election_timeout_max must be greater than election_timeout_min";
            return Err(OptionError::new("election_timeout_max", message));
        }
        if !lease.is_zero() && (lease < three_heartbeats || lease > election_timeout_min) {
            let message = "the lease must be at least three heartbeat intervals and at most \
                 the election timeout, or 0 to disable leases";
            return Err(OptionError::new("lease", message));
        }
        if self.clock_drift_ppm > CLOCK_DRIFT_PPM_MAX {
            let message = format!("clock_drift_ppm must be at most {CLOCK_DRIFT_PPM_MAX}");
            return Err(OptionError::new("clock_drift_ppm", message));
        }
        Ok(())
    }

    /// Checks that the options are compatible with the replica's log.
    pub(crate) fn check_log(&self, durability: Durability) -> Result<(), OptionError> {
        // Rule B6.
        if self.unstable.passive && durability != Durability::Volatile {
            let message = format!(
                "passive followers require an in-memory log, but this log is configured to \
                 survive a {durability}; keep the log in memory, or turn off `passive`"
            );
            return Err(OptionError::new("passive", message));
        }
        Ok(())
    }

    pub(crate) fn checkpoint_policy(&self, durability: Durability) -> CheckpointPolicy {
        let policy = CheckpointPolicy {
            log_bytes: self.checkpoint_log_bytes,
            slots: self.unstable.checkpoint_slots,
            interval: nanos(self.unstable.checkpoint_interval),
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
    fn wrong_units_are_refused() {
        let check = |change: fn(&mut NodeOptions)| {
            let mut options = NodeOptions::default();
            change(&mut options);
            options.check().map_err(|error| error.message)
        };
        let refused = |change| check(change).unwrap_err();
        assert!(
            refused(|it| it.election_timeout_min = Duration::from_mins(500)).ends_with("500ms?")
        );
        assert!(
            refused(|it| it.election_timeout_min = Duration::from_secs(500)).ends_with("500ms?")
        );
        assert!(refused(|it| it.request_timeout = Duration::from_secs(5000)).ends_with("5000ms?"));
        assert!(refused(|it| it.checkpoint_bytes_per_second = 64).ends_with("64MiB?"));
        assert!(refused(|it| it.request_timeout = Duration::from_micros(5)).ends_with("5ms?"));
        assert!(refused(|it| it.request_timeout = Duration::from_hours(8766)).contains("7 days"));
        assert!(refused(|it| it.command_bytes_max = 8).ends_with("8MiB?"));
        assert!(refused(|it| it.command_bytes_max = 0).contains("refuse every command"));

        check(|it| it.request_timeout = Duration::from_hours(24)).unwrap();
        check(|it| it.request_timeout = Duration::from_mins(90)).unwrap();
        check(|it| it.request_timeout = Duration::MAX).unwrap();
        check(|it| it.checkpoint_log_bytes = 0).unwrap();
    }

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
