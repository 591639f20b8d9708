//! Implements `--focus`, which biases a seed's random choices towards particular subjects.
//!
//! A focus makes bugs in its subject more likely to show up. A correct replica still passes every
//! focused run.

use crate::plan::FaultKind;
use crate::random::{Probability, percent};
use crate::shape::{MS, MembersShape, Shape};
use quorate_pmem_log::{Profile, StorageBackend};

/// Subjects that a run must exercise. The seed selects the rest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Focus {
    /// Membership changes.
    pub(crate) members: bool,
    /// Remote clients.
    pub(crate) sessions: bool,
    /// Leader leases.
    leases: bool,
    /// Frequent leadership transfers. Needs `members`.
    transfers: bool,
    /// Frequent checkpoints, with the log trimmed up to them.
    checkpoints: bool,
    /// Corrupt checkpoints.
    pub(crate) corrupt_checkpoints: bool,
    /// Successive leader failures.
    storms: bool,
    /// Members are offline for a long time or lose their disks, and are replaced. Needs `members`.
    pub(crate) absences: bool,
    /// A leader loses contact with the voters that it has just added, while its own disk and the
    /// previous voters' disks are slow. Only the previous voters store the change, so the new
    /// voters have to learn it from them.
    pub(crate) bridges: bool,
    /// Leaders are isolated, and paused right after they read the clock.
    pub(crate) stale_leaders: bool,
    /// One partition of up to a minute over TCP, and no other fault. Service must return soon after
    /// it.
    pub(crate) partitions: bool,
    /// Store scripts in large batches, mixed with commands that are retried or deferred.
    pub(crate) scripts: bool,
    /// An isolated leader has many commands from its `Leadership` on disk. It returns just after
    /// its successor has committed a barrier and failed, so that a third leader adopts those
    /// commands.
    epochs: bool,
    /// State machines on disks of their own, which crashes leave ahead of their logs.
    storage: bool,
    /// In-memory logs that are trimmed without checkpoints, past the point that isolated replicas
    /// have reached.
    volatile: bool,
    /// Rolling upgrades, rollbacks and activations.
    upgrades: bool,
    /// Slow callbacks, and maintenance on the healed cluster.
    maintenance: bool,
}

/// When the partition begins: after the bootstrap.
pub(crate) const PARTITION_AT: u64 = 2_000 * MS;

/// Subject names on the command line.
type Subject = (&'static str, fn(&mut Focus) -> &mut bool);
const SUBJECTS: [Subject; 17] = [
    ("members", |focus| &mut focus.members),
    ("sessions", |focus| &mut focus.sessions),
    ("leases", |focus| &mut focus.leases),
    ("transfers", |focus| &mut focus.transfers),
    ("checkpoints", |focus| &mut focus.checkpoints),
    ("corrupt-checkpoints", |focus| &mut focus.corrupt_checkpoints),
    ("storms", |focus| &mut focus.storms),
    ("absences", |focus| &mut focus.absences),
    ("bridges", |focus| &mut focus.bridges),
    ("stale-leaders", |focus| &mut focus.stale_leaders),
    ("partitions", |focus| &mut focus.partitions),
    ("scripts", |focus| &mut focus.scripts),
    ("epochs", |focus| &mut focus.epochs),
    ("storage", |focus| &mut focus.storage),
    ("volatile", |focus| &mut focus.volatile),
    ("upgrades", |focus| &mut focus.upgrades),
    ("maintenance", |focus| &mut focus.maintenance),
];

impl std::str::FromStr for Focus {
    type Err = String;

    /// Parses a comma-separated list of subjects.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut focus = Self::default();
        for word in text.split(',') {
            let Some((_, field)) = SUBJECTS.iter().find(|(name, _)| *name == word) else {
                let names = SUBJECTS.map(|(name, _)| name).join(", ");
                return Err(format!("unknown subject `{word}`; expected one or more of {names}"));
            };
            *field(&mut focus) = true;
        }
        Ok(focus)
    }
}

impl std::fmt::Display for Focus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut copy = *self;
        let named = SUBJECTS.iter().filter(|(_, field)| *field(&mut copy)).map(|(name, _)| *name);
        f.write_str(&named.collect::<Vec<_>>().join(","))
    }
}

impl Focus {
    /// Changes `shape` so that the run exercises the subjects.
    pub(crate) fn apply(self, shape: &mut Shape) {
        shape.has_upgrades |= self.upgrades;
        shape.has_maintenance |= self.maintenance;
        if self.leases && shape.lease == 0 {
            shape.lease = shape.election_min;
        }
        if self.checkpoints {
            shape.checkpoint_slots = 10;
            shape.log_tail_bytes = 0;
        }

        if self.transfers
            && let Some(members) = &mut shape.members
        {
            *members = MembersShape {
                step_mean: 20 * MS,
                transfer_chance: percent(60),
                ..members.clone()
            };
        }

        if self.storms {
            shape.kinds = vec![FaultKind::LeaderStorm];
            shape.faults = shape.faults.max(4);
        }
        if self.absences
            && let Some(members) = &mut shape.members
        {
            *members = MembersShape { step_mean: 20 * MS, ..members.clone() };
        }

        if self.bridges {
            // Smallest safe margins of a lease.
            shape.lease = shape.election_min;
            shape.rates.fill(1_000_000);
            shape.sync_mean = 50_000;
        }
        if self.corrupt_checkpoints || self.absences {
            shape.loses_data = true;
        }
        if self.scripts {
            shape.with_store = true;
            // A durable state machine resolves nothing.
            shape.is_service = false;
            shape.clients = 4;
            shape.think_mean = MS;
            (shape.command_bytes_max, shape.batch_bytes_max) = (2048, 8192);
            shape.ring_bytes = 128 << 10;
        }
        if self.epochs {
            shape.is_service = true;
            shape.kinds = vec![FaultKind::FailOnCommit];
            shape.faults = 2;
            // Each client has one request in flight, and we need enough of them to last until the
            // faults begin.
            shape.clients = 8;
            shape.think_mean = 60 * MS;
            shape.read_chance = Probability::NEVER;
            shape.requests_max = 1_200;
            (shape.window_slots_max, shape.window_bytes_max) = (1024, 1 << 20);
        }
        if self.storage {
            shape.is_service = true;
            shape.kinds.push(FaultKind::CrashAll);
        }
        if self.volatile {
            let kind = StorageBackend::Memory;
            shape.profile = Profile { kind, alignment: 8, sync_thread: false, zero_fill: false };
            shape.kinds = vec![FaultKind::LeaderStorm];
            shape.faults = shape.faults.max(4);
            // The commands must fill several segments, and no cache may keep them.
            shape.checkpoints_kept = 1;
            shape.log_tail_bytes = 0;
            shape.cache_bytes_max = 1;
            shape.segment_bytes = 32 << 10;
            shape.command_bytes_max = 2048;
            shape.ring_bytes = 128 << 10;
            shape.read_chance = percent(10);
            shape.think_mean = 10 * MS;
            shape.requests_max = 1_200;
        }
        if self.partitions {
            Self::quieten(shape);
        }
    }

    /// Leaves only partitions, in a cluster with the default timers.
    pub(crate) fn quieten(shape: &mut Shape) {
        shape.nodes = shape.initial_members.max(3);
        shape.initial_members = shape.nodes;
        (shape.members, shape.sessions, shape.named) = (None, None, None);
        shape.rates = vec![1_000_000; shape.nodes];
        shape.skews_ms = vec![0; shape.nodes];
        // The partition ends with the safety phase, after up to a minute.
        shape.safety_nanos = PARTITION_AT + (shape.safety_nanos - 1_500 * MS) * 17;
        (shape.heartbeat, shape.election_min, shape.election_max) = (25 * MS, 200 * MS, 400 * MS);
        shape.lease = if shape.lease > 0 { shape.election_min } else { 0 };
        shape.lease_storms = false;
        shape.sync_mean = shape.sync_mean.min(MS);
        shape.turn_mean = 20_000;
        shape.buggify.fill(0);

        let net = &mut shape.net;
        net.tcp = true;
        net.latency_mean = 50_000;
        net.notice_mean = MS;
        net.back_off_mean = 10 * MS;
        net.loss_chance = Probability::NEVER;
        net.corruption_chance = Probability::NEVER;
        net.duplicate_chance = Probability::NEVER;
        net.bursts = false;
    }
}
