//! A run's shape is the set of parameters that are drawn from the seed before it starts: cluster
//! size, replica options, network and disk behavior, and the kinds of faults.

use crate::effects::{NAMES, TOPICS};
use crate::focus::Focus;
use crate::network::NetShape;
use crate::overload::{self, LoadShape};
use crate::plan::FaultKind;
use crate::random::{Probability, Random, Stream, per_mille, per_million, percent};
use quorate_consensus::buggify::Point;
use quorate_pmem_log::{Profile, StorageBackend};
use std::sync::Arc;

/// One millisecond.
pub(crate) const MS: u64 = 1_000_000;

/// The shape of a run. Times in nanoseconds.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    /// Number of replicas: the initial members, then spare ones.
    pub(crate) nodes: usize,
    /// Number of initial members.
    pub(crate) initial_members: usize,
    /// Share of tasks of the state machine that last across turns.
    pub(crate) slow_task_chance: Probability,
    /// Selects these tasks.
    pub(crate) slow_tasks_seed: u64,
    /// Whether checkpoints are staggered, and the run ends with maintenance: see `maintenance.rs`.
    pub(crate) has_maintenance: bool,
    /// Whether the key-value store runs alongside the simulator's own state machine.
    pub(crate) with_store: bool,
    /// Whether the replicas are used as a storage service uses them: see `service.rs`.
    pub(crate) is_service: bool,
    /// Whether the settings of the replicas differ, and the limit on commands changes: see
    /// `limits.rs`.
    pub(crate) is_unequal: bool,
    /// Whether the replicas run different releases of the state machine.
    pub(crate) has_upgrades: bool,
    /// Whether the latency of the network permits timers of a few milliseconds.
    pub(crate) has_fast_network: bool,
    /// A reply budget that is so small that commands are constantly skipped and deferred (rule S7).
    pub(crate) reply_budget: Option<usize>,
    /// Passive followers, as a bit set.
    pub(crate) passive: u64,
    /// Membership changes, if there are any.
    pub(crate) members: Option<MembersShape>,
    /// Clients with their own sessions, if there are any.
    pub(crate) sessions: Option<SessionsShape>,
    /// Named sessions and subscribers. Only a run with remote clients has them.
    pub(crate) named: Option<NamedShape>,
    /// Rates of disks and state machines, and a burst of commands. By default there are none.
    pub(crate) load: LoadShape,
    /// Duration of the safety phase.
    pub(crate) safety_nanos: u64,
    /// Network parameters.
    pub(crate) net: NetShape,
    /// Storage profile of the disks.
    pub(crate) profile: Profile,
    /// Segment size of the log.
    pub(crate) segment_bytes: u64,
    /// Slots between two checkpoints; 0 for none.
    pub(crate) checkpoint_slots: u64,
    /// Number of checkpoints kept.
    pub(crate) checkpoints_kept: usize,
    /// Bytes of the log that are kept although a checkpoint covers them.
    pub(crate) log_tail_bytes: u64,
    /// Mean duration of a sync.
    pub(crate) sync_mean: u64,
    /// See `NodeOptions`.
    pub(crate) heartbeat: u64,
    /// See `NodeOptions`.
    pub(crate) election_min: u64,
    /// See `NodeOptions`.
    pub(crate) election_max: u64,
    /// See `NodeOptions`: none, or a heartbeat interval as with shards.
    pub(crate) campaign_delay: u64,
    /// See `NodeOptions`: idle replicas quiesce.
    pub(crate) quiesce_after_heartbeats: u32,
    /// See `NodeOptions`; 0 for no leases.
    pub(crate) lease: u64,
    /// Whether to inject the faults that stress leases.
    pub(crate) lease_storms: bool,
    /// See `NodeOptions`.
    pub(crate) request_timeout: u64,
    /// See `NodeOptions`.
    pub(crate) command_bytes_max: usize,
    /// See `NodeOptions`.
    pub(crate) batch_bytes_max: usize,
    /// See `NodeOptions`.
    pub(crate) ring_bytes: usize,
    /// See `NodeOptions`.
    pub(crate) window_slots_max: u64,
    /// See `NodeOptions`.
    pub(crate) window_bytes_max: usize,
    /// See `NodeOptions`.
    pub(crate) cache_bytes_max: usize,
    /// Mean duration of a replica's turn.
    pub(crate) turn_mean: u64,
    /// Number of clients per replica.
    pub(crate) clients: usize,
    /// Number of keys.
    pub(crate) keys: u8,
    /// Mean time between two requests of a client.
    pub(crate) think_mean: u64,
    /// Share of reads among all requests.
    pub(crate) read_chance: Probability,
    /// Share of stale reads among all reads.
    pub(crate) stale_read_chance: Probability,
    /// Limit of the requests of all clients together. It bounds the run.
    pub(crate) requests_max: u32,
    /// Whether disks are replaced or corrupted, as far as `budget.rs` allows.
    pub(crate) loses_data: bool,
    /// The kinds of faults that this run draws from. A kind that appears twice is twice as likely.
    pub(crate) kinds: Vec<FaultKind>,
    /// Number of faults.
    pub(crate) faults: usize,
    /// Clock rate of each replica, per million.
    pub(crate) rates: Vec<u64>,
    /// Initial offset of each wall clock, in milliseconds.
    pub(crate) skews_ms: Vec<u64>,
    /// Whether a quorum of disks loses durable data.
    pub(crate) disaster: bool,
    /// Subjects that the run exercises.
    pub(crate) focus: Focus,
    /// Each fault injection point in the code under test fires once in this many times; 0 for
    /// never.
    pub(crate) buggify: [u64; Point::ALL.len()],
}

/// Membership changes by the operator. Times in nanoseconds.
#[derive(Clone, Debug)]
pub(crate) struct MembersShape {
    /// Mean time between two steps of the operator.
    pub(crate) step_mean: u64,
    /// Maximum number of voters.
    pub(crate) voters_max: usize,
    /// Share of requests sent to a random replica instead of the leader.
    pub(crate) misdirect_chance: Probability,
    /// Share of the operator's steps that are leadership transfers.
    pub(crate) transfer_chance: Probability,
}

/// Remote clients, and the faults of their connections. Times in nanoseconds.
#[derive(Clone, Debug)]
pub(crate) struct SessionsShape {
    /// Number of clients.
    pub(crate) clients: usize,
    /// Idle timeout of a session, in milliseconds.
    pub(crate) idle_ms: u64,
    /// See `ClientOptions`.
    pub(crate) response_timeout: u64,
    /// Mean delay of a connection.
    pub(crate) latency_mean: u64,
    /// Share of writes that are delayed for about two response timeouts.
    pub(crate) stall_chance: Probability,
    /// Share of writes after which the connection breaks.
    pub(crate) break_chance: Probability,
    /// Share of requests during which the client sleeps beyond the session timeout.
    pub(crate) sleep_chance: Probability,
    /// Share of groups that enter the log twice.
    pub(crate) copy_chance: Probability,
    /// Share of groups during which the session is closed.
    pub(crate) close_chance: Probability,
}

/// Named sessions and subscribers.
#[derive(Clone, Debug)]
pub(crate) struct NamedShape {
    /// The names for which the remote clients compete.
    pub(crate) names: Arc<[String]>,
    pub(crate) topics: Arc<[String]>,
    pub(crate) ttl_ms: u64,
    /// Mean time between two steps of a session's client, in nanoseconds.
    pub(crate) think_mean: u64,
    /// Share of those steps in which it closes its session or dies.
    pub(crate) leave_chance: Probability,
    /// Whether there is one more client, whose connections have no faults.
    pub(crate) has_steady_client: bool,
    /// Share of a subscriber's steps in which it stalls.
    pub(crate) stall_chance: Probability,
    /// See `NodeOptions`.
    pub(crate) event_bytes_max: usize,
    /// The protocol version of the replicas until the operator upgrades them, if it is an old one.
    pub(crate) old_protocol: Option<u16>,
}

impl NamedShape {
    fn draw(random: &mut Random) -> Self {
        let ttl_ms = random.pick(&[50, 200, 400, 400, 1_000]);
        Self {
            names: NAMES.map(String::from).into(),
            topics: TOPICS.map(String::from).into(),
            ttl_ms,
            think_mean: random.pick(&[20, 60]) * MS,
            leave_chance: percent(random.pick(&[1, 5, 20])),
            // With less, a slow clock and a slow connection together can cost a session.
            has_steady_client: ttl_ms >= 400,
            stall_chance: per_mille(random.pick(&[0, 5, 30])),
            event_bytes_max: random.pick(&[10_000, 10_000, 30_000, 1 << 20]),
            old_protocol: None,
        }
    }
}

impl SessionsShape {
    pub(crate) fn without_faults(self) -> Self {
        Self {
            stall_chance: Probability::NEVER,
            break_chance: Probability::NEVER,
            sleep_chance: Probability::NEVER,
            copy_chance: Probability::NEVER,
            close_chance: Probability::NEVER,
            ..self
        }
    }
}

impl Shape {
    /// Draws the shape of `seed`.
    #[must_use]
    pub(crate) fn draw(seed: u64) -> Self {
        Self::draw_towards(seed, Focus::default())
    }

    /// Draws the shape of `seed` and applies `focus`.
    #[must_use]
    pub(crate) fn draw_focused(seed: u64, focus: Focus) -> Self {
        let mut shape = Self::draw_towards(seed, focus);
        focus.apply(&mut shape);
        shape.focus = focus;
        shape
    }

    fn draw_towards(seed: u64, focus: Focus) -> Self {
        let mut shape = Self::draw_plain(seed);
        shape.draw_lease(&mut Random::split(seed, Stream::Leases), focus.stale_leaders);
        shape.quiesce_after_heartbeats =
            Random::split(seed, Stream::Quiescence).pick(&[0, 0, 0, 1, 2, 8]);
        shape.initial_members = shape.nodes;
        shape.draw_members(&mut Random::split(seed, Stream::Members), focus.members);
        shape.draw_sessions(&mut Random::split(seed, Stream::Sessions), focus.sessions);
        shape.draw_named(&mut Random::split(seed, Stream::Named));
        shape.draw_reply_budget(&mut Random::split(seed, Stream::ReplyBudget), focus.scripts);
        shape
    }

    /// Draws the shape of `seed` with passive followers: logs in memory, grants for one channel
    /// epoch, and completions.
    #[must_use]
    pub(crate) fn draw_passive(seed: u64) -> Self {
        let mut shape = Self::draw_initial_members(seed);
        let random = &mut Random::split(seed, Stream::Passive);
        shape.profile = Profile {
            kind: StorageBackend::Memory,
            alignment: 8,
            sync_thread: false,
            zero_fill: false,
        };
        let some = random.word();
        shape.passive = random.pick(&[u64::MAX, u64::MAX, u64::MAX, some]);
        shape.net.for_epoch = true;
        shape.net.completions = true;
        shape.net.grant_refusal_chance = percent(random.pick(&[0, 0, 5, 50]));
        shape.net.late_writes = random.percent(60);
        shape.net.tear_bytes =
            random.pick(&[None, Some(1), Some(8), Some(64), Some(64), Some(1024)]);
        shape.net.late_completion_mean = random.pick(&[10_000, MS, 20 * MS]);
        shape.draw_members(&mut Random::split(seed, Stream::Members), false);
        shape.draw_sessions(&mut Random::split(seed, Stream::Sessions), false);
        shape.draw_named(&mut Random::split(seed, Stream::Named));
        shape
    }

    /// Draws the shape of `seed` with limited rates and a burst of commands.
    #[must_use]
    pub(crate) fn draw_overload(seed: u64) -> Self {
        let mut shape = Self::draw_initial_members(seed);
        overload::draw(seed, &mut shape);
        shape
    }

    /// A session charges 128 bytes per group in addition to the replies. The smaller budgets
    /// therefore defer it after a single group, and the largest after a few.
    fn draw_reply_budget(&mut self, random: &mut Random, always: bool) {
        if random.percent(15) || always {
            self.reply_budget = Some(random.pick(&[8, 100, 400]));
        }
    }

    fn draw_sessions(&mut self, random: &mut Random, always: bool) {
        if !random.percent(30) && !always {
            return;
        }
        self.sessions = Some(SessionsShape {
            clients: random.between(1, 3) as usize,
            idle_ms: random.pick(&[100, 500, 2_000, 60_000]),
            response_timeout: random.pick(&[20, 100, 500]) * MS,
            latency_mean: random.pick(&[50_000, MS, 5 * MS]),
            stall_chance: percent(random.pick(&[0, 1, 10])),
            break_chance: percent(random.pick(&[0, 2, 20])),
            sleep_chance: percent(random.pick(&[0, 1, 5])),
            copy_chance: percent(random.pick(&[0, 30])),
            close_chance: percent(random.pick(&[0, 2, 10])),
        });
    }

    fn draw_named(&mut self, random: &mut Random) {
        if self.sessions.is_none() || random.percent(33) {
            return;
        }
        let mut named = NamedShape::draw(random);
        if self.profile.kind != StorageBackend::Memory && random.percent(15) {
            named.old_protocol = Some(random.pick(&[1, 2, 3]));
            self.has_upgrades = true;
        }
        self.named = Some(named);
    }

    /// Uses only an application's session names and topics, and in every run if it has any.
    pub(crate) fn use_names(&mut self, seed: u64, names: &[String], topics: &[String]) {
        self.named = None;
        if names.is_empty() && topics.is_empty() {
            return;
        }
        self.draw_sessions(&mut Random::split(seed, Stream::Sessions), true);
        let drawn = NamedShape::draw(&mut Random::split(seed, Stream::Named));
        let (names, topics) = (names.into(), topics.into());
        self.named = Some(NamedShape { names, topics, has_steady_client: false, ..drawn });
    }

    fn draw_initial_members(seed: u64) -> Self {
        let mut shape = Self::draw_plain(seed);
        shape.draw_lease(&mut Random::split(seed, Stream::Leases), false);
        shape.quiesce_after_heartbeats =
            Random::split(seed, Stream::Quiescence).pick(&[0, 0, 0, 1, 2, 8]);
        shape.initial_members = shape.nodes;
        shape
    }

    /// Enables membership changes in a third of the runs. A separate random stream keeps all other
    /// draws of a seed unchanged.
    fn draw_members(&mut self, random: &mut Random, always: bool) {
        if random.percent(35) || always {
            self.draw_spares(random);
        }
    }

    fn draw_spares(&mut self, random: &mut Random) {
        let spares = random.pick(&[0, 1, 2, 2, 3]);
        for _ in 0..spares {
            let rate = random.pick(&self.rates);
            self.rates.push(rate);
            self.skews_ms.push(random.exponential(500));
        }
        self.nodes += spares;
        self.loses_data = random.percent(70);
        self.members = Some(MembersShape {
            step_mean: random.pick(&[20, 60, 60, 200]) * MS,
            voters_max: random.pick(&[3, 5, 5, 7]).max(self.initial_members),
            misdirect_chance: percent(random.pick(&[0, 10, 30])),
            transfer_chance: percent(random.pick(&[0, 10, 30])),
        });
    }

    /// Enables leases in half of the runs, from the shortest valid duration to an election timeout.
    /// The worst clock runs exactly at the configured drift bound: see [`Shape::clock_drift_ppm`].
    fn draw_lease(&mut self, random: &mut Random, storms: bool) {
        self.lease = random.pick(&[0, 0, 3 * self.heartbeat, self.election_min, self.election_min]);
        if !random.percent(15) && !storms {
            return;
        }

        self.lease_storms = true;
        self.lease = self.election_min;
        self.nodes = random.pick(&[3, 3, 5]);
        self.loses_data = false;

        // Clocks run at the drift bound, in both directions.
        let drift = random.pick(&[50_000, 200_000, 400_000]);
        self.rates =
            (0..self.nodes).map(|_| random.pick(&[1_000_000 - drift, 1_000_000 + drift])).collect();
        self.skews_ms = vec![0; self.nodes];

        self.profile = Profile {
            kind: StorageBackend::Emulated,
            alignment: 8,
            sync_thread: false,
            zero_fill: false,
        };

        self.net.latency_mean = 50_000;
        self.net.loss_chance = Probability::NEVER;
        self.net.notice_mean = 100_000;
        self.net.back_off_mean = MS;
        self.election_max = self.election_min * 5 / 4;
        self.turn_mean = 20_000;
        self.clients = 2;
        self.keys = 3;
        self.think_mean = 2 * MS;
        self.read_chance = percent(50);
        self.stale_read_chance = Probability::NEVER;
        self.requests_max = 2_000;
    }

    fn draw_plain(seed: u64) -> Self {
        let random = &mut Random::split(seed, Stream::Shape);
        let nodes = random.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7]);
        let slow = random.percent(20);

        // Without leases, only liveness may depend on clocks. These rates leave time for two
        // heartbeats per election timeout.
        let rates =
            random.pick(&[(999_900, 1_000_100), (950_000, 1_050_000), (650_000, 1_450_000)]);
        // Timeouts shorter than the latency of a slow network would be a wrong configuration.
        let heartbeat = if slow { 25 } else { random.pick(&[5, 10, 25, 25]) } * MS;
        let election_min = heartbeat * random.between(4, 8);

        let command_bytes_max = random.pick(&[256, 512, 2048]);
        let batch_bytes_max = random.pick(&[64, 256, 2048, 8192]);
        let smallest_ring = (batch_bytes_max.max(command_bytes_max) + 4096) * 2;

        let loses_data = random.percent(60);

        // Most runs have few kinds of faults: a single fault has little effect among many others.
        let mut kinds = FaultKind::weighted();
        random.shuffle(&mut kinds);
        let few = random.between(1, 4) as usize;
        if !random.percent(25) {
            kinds.truncate(few);
        }
        kinds.sort_unstable();

        let tasks = &mut Random::split(seed, Stream::SlowTasks);
        let has_slow_tasks = tasks.percent(20);
        Self {
            nodes,
            initial_members: nodes,
            slow_task_chance: if has_slow_tasks {
                per_mille(tasks.pick(&[2, 10, 50]))
            } else {
                Probability::NEVER
            },
            slow_tasks_seed: tasks.word(),
            has_maintenance: Random::split(seed, Stream::HasMaintenance).percent(20),
            with_store: Random::split(seed, Stream::HasStore).percent(10),
            is_service: Random::split(seed, Stream::IsService).percent(20),
            is_unequal: Random::split(seed, Stream::IsUnequal).percent(20),
            has_upgrades: Random::split(seed, Stream::HasUpgrades).percent(15),
            has_fast_network: !slow,
            reply_budget: None,
            passive: 0,
            members: None,
            sessions: None,
            named: None,
            load: LoadShape::default(),
            safety_nanos: random.between(1_500, 5_000) * MS,
            net: draw_net(random, slow),
            profile: draw_profile(random),
            segment_bytes: random.pick(&[32 << 10, 32 << 10, 64 << 10, 256 << 10]),
            sync_mean: random.pick(&[50_000, 200_000, MS, 4 * MS]),
            heartbeat,
            election_min,
            election_max: election_min * random.pick(&[2, 2, 3]),
            campaign_delay: Random::split(seed, Stream::CampaignDelay).pick(&[0, 1, 1, 1])
                * heartbeat,
            quiesce_after_heartbeats: 0,
            lease: 0,
            lease_storms: false,
            request_timeout: random.between(300, 2_000) * MS,
            command_bytes_max,
            batch_bytes_max,
            ring_bytes: random
                .pick(&[smallest_ring, smallest_ring * 2, 128 << 10])
                .max(smallest_ring)
                .next_multiple_of(64),
            window_slots_max: random.pick(&[1, 2, 16, 1024]),
            window_bytes_max: random.pick(&[512, 8 << 10, 1 << 20]),
            cache_bytes_max: random.pick(&[1, 1 << 10, 16 << 10, 1 << 20]),
            turn_mean: random.pick(&[2_000, 20_000, 200_000]),
            clients: random.between(1, 3) as usize,
            keys: random.between(2, 8) as u8 * 3,
            think_mean: random.pick(&[MS, 5 * MS, 20 * MS]),
            read_chance: percent(random.pick(&[10, 40, 70])),
            stale_read_chance: percent(random.pick(&[0, 20, 50])),
            requests_max: random.pick(&[100, 300, 600, 1_200]),
            loses_data,
            kinds,
            faults: random.between(0, 24) as usize,
            rates: (0..nodes).map(|_| random.between(rates.0, rates.1)).collect(),
            skews_ms: (0..nodes).map(|_| random.exponential(500)).collect(),
            checkpoint_slots: random.pick(&[0, 10, 40, 40, 200]),
            checkpoints_kept: random.pick(&[1, 2, 2]),
            log_tail_bytes: random.pick(&[0, 0, 64 << 10]),
            disaster: false,
            focus: Focus::default(),
            buggify: draw_fault_rates(random),
        }
    }

    /// Whether the operator rolls out upgrades. They need restarts, which an in-memory log does not
    /// survive.
    pub(crate) fn runs_upgrades(&self) -> bool {
        self.has_upgrades && self.profile.kind != StorageBackend::Memory && !self.focus.partitions
    }

    /// Deviation of the worst clock, per million.
    #[must_use]
    pub(crate) fn clock_drift_ppm(&self) -> u32 {
        let off = self.rates.iter().map(|rate| rate.abs_diff(1_000_000)).max();
        off.unwrap_or_default() as u32
    }

    /// Draws the shape of a run in which a quorum of disks loses durable data.
    #[must_use]
    pub(crate) fn draw_disaster(seed: u64) -> Self {
        Self { disaster: true, ..Self::draw(seed) }
    }
}

/// Draws how often the fault injection points fire. Most runs enable only a few points, and some
/// enable all.
fn draw_fault_rates(random: &mut Random) -> [u64; Point::ALL.len()] {
    let share = percent(random.pick(&[0, 10, 30, 100]));
    let mut rate = |_| {
        let rate = random.pick(&[10, 50, 500]);
        if random.chance(share) { rate } else { 0 }
    };
    let mut rates = std::array::from_fn(&mut rate);
    // Each new segment takes memory of the run.
    rates[Point::EarlyRoll as usize] *= 20;
    // Rare operations are shortened every time.
    for point in [Point::ShortValues, Point::ShortCatchUp, Point::ShortReplay] {
        rates[point as usize] = rates[point as usize].min(2);
    }
    rates
}

fn draw_net(random: &mut Random, slow: bool) -> NetShape {
    let scale = if slow { 10 } else { 1 };
    NetShape {
        latency_min: random.between(5_000, 100_000) * scale,
        latency_mean: random.pick(&[5_000, 50_000, 300_000]) * scale,
        byte_nanos: random.pick(&[0, 0, 1, 10]),
        link_byte_nanos: 0,
        loss_chance: per_million(random.pick(&[0, 0, 100, 1_000, 10_000])),
        tear_bytes: random.pick(&[None, None, Some(1), Some(8), Some(64), Some(1024)]),
        landing_mean: random.pick(&[1_000, 20_000, 200_000]),
        bursts: random.percent(10),
        duplicate_chance: per_mille(random.pick(&[0, 0, 1, 50, 300])),
        corruption_chance: per_million(random.pick(&[0, 0, 0, 200, 5_000])),
        completions: random.percent(20),
        late_writes: random.percent(30),
        hints: random.percent(70),
        notice_mean: random.pick(&[100_000, 2 * MS, 50 * MS, 400 * MS]),
        back_off_mean: random.pick(&[MS, 10 * MS, 50 * MS]),
        queue_operations: random.pick(&[8, 64, 4096]),
        for_epoch: false,
        grant_refusal_chance: Probability::NEVER,
        late_completion_mean: 0,
        tcp: false,
    }
}

fn draw_profile(random: &mut Random) -> Profile {
    match random.below(10) {
        0..6 => Profile {
            kind: StorageBackend::File,
            alignment: random.pick(&[512, 512, 4096]),
            sync_thread: true,
            zero_fill: random.percent(20),
        },
        6..9 => Profile {
            kind: StorageBackend::Emulated,
            alignment: 8,
            sync_thread: false,
            zero_fill: false,
        },
        _ => Profile {
            kind: StorageBackend::Memory,
            alignment: 8,
            sync_thread: false,
            zero_fill: false,
        },
    }
}
