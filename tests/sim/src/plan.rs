//! Draws a run's fault plan. Plans are plain data, so they can be printed and minimized.

use crate::coverage::Scenario;
use crate::focus::PARTITION_AT;
use crate::medium::{AT_A_NAME, Corruption, FileCorruption, Survival};
use crate::network::MESSAGE_KINDS;
use crate::random::{Random, Stream};
use crate::shape::{MS, Shape};
use crate::storage_faults::{Harm, Stop};
use quorate_pmem_log::StorageBackend;

/// A scheduled fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PlannedFault {
    /// Start, in nanoseconds.
    pub(crate) at: u64,
    /// End, in nanoseconds.
    pub(crate) until: u64,
    pub(crate) fault: Fault,
}

/// A fault with its target and parameters, as `faults.rs` injects it. Replicas are counted from 0.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// A process crashes. It restarts at the end.
    Crash { node: Victim, survival: Survival },
    /// A process crashes at a later change to its disk.
    CrashWithin { node: usize, operations: u64 },
    /// All processes crash at once.
    CrashAll { survival: Survival },
    /// A process crashes and restarts with an empty disk.
    Wipe { node: usize },
    /// A process crashes, and its disk loses durable data.
    Corruption { node: usize, kind: Corruption },
    /// Saves a disk's state, so that a file can later be rolled back to it.
    RememberDisk { node: usize },
    /// A process stops, and one of its files is corrupted as a whole.
    CorruptFile { node: usize, kind: FileCorruption, stop: Stop },
    /// All processes crash, and each log is corrupted in different slots.
    CorruptEach,
    /// A process crashes, and then again in each of several recoveries.
    CrashRecovering { node: usize, operations: u64, times: u32 },
    /// A process crashes and stays offline for the rest of the safety phase.
    Gone { node: usize },
    /// Corrupts as many disks as the budget allows, starting with `first`. Where their logs are
    /// identical, they are corrupted in the same place.
    CorruptMinority { first: usize, kind: Corruption },
    /// Half of the voters or more lose durable data, each in one of these ways.
    Disaster { harms: Vec<Harm> },
    /// The leader crashes right after it learned that a slot is committed, before any other replica
    /// does. The partition that began at `partition_at` then ends at once.
    FailOnCommit { partition_at: u64 },
    /// The next time a leader commits while a NIC has not yet placed one of its writes, that NIC is
    /// reset. With `isolates`, the leader loses its links and everything in flight on them. With
    /// `all`, the other followers' NICs are reset at the same moment.
    ResetNic { isolates: bool, all: bool },
    /// The next leader that appends a membership change crashes or is isolated at that moment.
    FailOnChange { crashes: bool },
    /// A process is paused. With `stale`, it is paused right after it read the clock.
    Pause { node: Victim, stale: bool },
    /// The channels of a replica reject one message of a type.
    Refuse { node: usize, kind: u8 },
    /// One-sided writes between two replicas are rejected.
    Fence { from: usize, to: usize },
    /// Cuts every link that bypasses `node`, so that only this lagging replica can win an election.
    Constrain { node: usize, others: Vec<(usize, usize)> },
    /// A replica runs slower by a factor.
    Slow { node: usize, factor: u64 },
    /// Some directions are blocked.
    Partition { scenario: Scenario, shape: Partition },
    /// Some directions hold back all messages, but not long enough to be detected.
    Clog { pairs: Vec<(usize, usize)>, scenario: Scenario },
    /// A link fails and recovers periodically.
    Flap { a: usize, b: usize, period: u64 },
    /// One direction of a link has additional latency.
    Delay { from: usize, to: usize, extra: u64 },
    /// A channel fails.
    Break { a: usize, b: usize, channel: usize },
    /// Syncs take longer.
    Stall { node: Victim, extra: u64 },
    /// A sync fails. The process is restarted at the end.
    SyncError { node: usize },
    /// A call of the storage fails once. The process is restarted at the end.
    StorageError { node: usize, operations: u64 },
    /// The same for the storage of a durable state machine.
    StateMachineError { node: usize, calls: u64 },
    /// A read fails once. The process is restarted at the end.
    ReadError { node: usize },
    /// The disk is full.
    Full { node: usize },
    /// The wall clock jumps.
    Clock { node: usize, milliseconds: i64 },
}

/// Target of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Victim {
    /// This replica.
    Node(usize),
    /// The leader at that time.
    Leader,
    /// This replica, unless it leads.
    Follower(usize),
}

/// Blocked directions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Partition {
    /// Messages from one replica, to it, or both.
    Isolate { node: Victim, sends: bool, receives: bool },
    /// These directions.
    Blocked(Vec<(usize, usize)>),
}

/// Defines [`FaultKind`] together with its list, so that no kind can be left out of the draw. An
/// entry is `Name: weight`.
macro_rules! fault_kinds {
    ($($(#[$doc:meta])* $name:ident: $weight:literal,)*) => {
        /// A recipe for one or more [`Fault`]s. Each run enables some kinds, and [`draw_faults`]
        /// picks their targets and parameters.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub(crate) enum FaultKind { $($(#[$doc])* $name,)* }

        impl FaultKind {
            /// All kinds in order, each repeated according to its weight.
            pub(crate) fn weighted() -> Vec<Self> {
                [$(&[Self::$name; $weight][..],)*].concat()
            }
        }
    };
}

// Adding, reordering or reweighting a kind changes the run of every seed.
fault_kinds! {
    Crash: 2,
    CrashDuringWrite: 1,
    CrashAll: 1,
    Wipe: 1,
    Corruption: 1,
    Pause: 1,
    SlowReplica: 1,
    Isolation: 1,
    OneWayIsolation: 1,
    SplitPartition: 1,
    StarPartition: 1,
    ChainPartition: 1,
    BridgePartition: 1,
    RingPartition: 1,
    Clog: 1,
    FlappingLink: 1,
    SlowLink: 1,
    BrokenChannel: 1,
    DiskStall: 1,
    SyncError: 1,
    FullDiskOrClockJump: 1,
    /// Successive leaders fail: see [`draw_storm`].
    LeaderStorm: 1,
    /// See [`draw_fail_on_commit`].
    FailOnCommit: 2,
    RejectedMessage: 1,
    RejectedWrites: 1,
    StorageError: 1,
    ReadError: 1,
    CrashDuringRecovery: 1,
    /// A replica is isolated until it lags, and then becomes the center of a star partition.
    LaggingStarCenter: 1,
    /// A replica stays offline for the rest of the safety phase.
    LongOutage: 1,
    MinorityCorruption: 1,
    SuperblockCorruption: 1,
}

impl FaultKind {
    /// Whether this kind makes sense in a run of this shape. If not, drawing it has no effect.
    fn applies_to(self, shape: &Shape) -> bool {
        let has_disks = shape.profile.kind != StorageBackend::Memory;
        match self {
            Self::Crash
            | Self::CrashDuringWrite
            | Self::CrashAll
            | Self::Wipe
            | Self::Corruption
            | Self::Pause
            | Self::SlowReplica
            | Self::DiskStall
            | Self::FullDiskOrClockJump => true,
            Self::Isolation
            | Self::OneWayIsolation
            | Self::SplitPartition
            | Self::StarPartition
            | Self::ChainPartition
            | Self::BridgePartition
            | Self::RingPartition
            | Self::Clog
            | Self::FlappingLink
            | Self::SlowLink
            | Self::BrokenChannel
            | Self::LeaderStorm
            | Self::RejectedMessage
            | Self::RejectedWrites => shape.nodes > 1,
            Self::FailOnCommit | Self::LaggingStarCenter | Self::LongOutage => shape.nodes > 2,
            Self::SyncError | Self::StorageError | Self::ReadError | Self::CrashDuringRecovery => {
                has_disks
            }
            Self::MinorityCorruption | Self::SuperblockCorruption => has_disks && shape.loses_data,
        }
    }
}

/// Which links still work during a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Topology {
    /// None.
    Disconnected,
    /// All except those of one replica.
    Isolation,
    /// All, but one replica can only send or only receive.
    OneWayIsolation,
    /// Those within each half of the cluster.
    Split,
    /// Those of one replica.
    Star,
    /// Those between neighbors in a line.
    Chain,
    /// Those within each half of the cluster, and those of one replica.
    Bridge,
    /// Those between nearby replicas on a circle, so that each replica has a different majority.
    Ring,
}

impl Topology {
    const ALL: [Self; 8] = [
        Self::Disconnected,
        Self::Isolation,
        Self::OneWayIsolation,
        Self::Split,
        Self::Star,
        Self::Chain,
        Self::Bridge,
        Self::Ring,
    ];
}

/// Draws the faults of a run in which a quorum of disks loses durable data.
#[must_use]
pub(crate) fn draw_disaster(seed: u64, shape: &Shape) -> Vec<PlannedFault> {
    let mut items = draw(seed, shape);
    let random = &mut Random::split(seed, Stream::Disaster);
    let kinds =
        [Corruption::Flip, Corruption::LostSector, Corruption::Misdirected, Corruption::Checkpoint];
    let files = [
        FileCorruption::Short,
        FileCorruption::Missing,
        FileCorruption::Empty,
        FileCorruption::Exchanged,
    ];
    let mut harms = vec![Harm::Wipe, Harm::Gone, Harm::Gone, Harm::Corruption(random.pick(&kinds))];
    harms.push(Harm::CorruptFile(random.pick(&files)));
    random.shuffle(&mut harms);
    harms.truncate(random.pick(&[1, 1, 2, 5]));

    let at = random.between(shape.safety_nanos / 3, shape.safety_nanos);
    let until = at + random.exponential(100 * MS);
    items.push(PlannedFault { at, until, fault: Fault::Disaster { harms } });
    items.sort_by_key(|item| item.at);
    items
}

/// Draws the faults of a run.
#[must_use]
pub(crate) fn draw(seed: u64, shape: &Shape) -> Vec<PlannedFault> {
    if shape.focus.partitions {
        return draw_partition_only(&mut Random::split(seed, Stream::Faults), shape);
    }
    let mut items = draw_plain(seed, shape);
    if shape.members.is_some() {
        draw_members(&mut Random::split(seed, Stream::MemberFaults), shape, &mut items);
    }
    if shape.profile.kind != StorageBackend::Memory && !shape.lease_storms {
        draw_storage_faults(&mut Random::split(seed, Stream::StorageFaults), shape, &mut items);
    }
    if shape.is_service {
        draw_state_machine_errors(
            &mut Random::split(seed, Stream::StateMachineErrors),
            shape,
            &mut items,
        );
    }
    if shape.net.for_epoch {
        draw_nic_resets(&mut Random::split(seed, Stream::NicResets), shape, &mut items);
    }
    items.sort_by_key(|item| item.at);
    items
}

/// Draws NIC resets for passive followers.
fn draw_nic_resets(random: &mut Random, shape: &Shape, items: &mut Vec<PlannedFault>) {
    for _ in 0..random.below(5) {
        let at = random.below(shape.safety_nanos);
        let until = at + random.between(shape.election_max, 6 * shape.election_max);
        items.push(PlannedFault {
            at,
            until,
            fault: Fault::ResetNic { isolates: random.percent(50), all: random.percent(30) },
        });
    }
}

/// Draws errors of the storage of durable state machines. All replicas may have one at once.
fn draw_state_machine_errors(random: &mut Random, shape: &Shape, items: &mut Vec<PlannedFault>) {
    for _ in 0..random.below(5) {
        let node = random.below(shape.nodes as u64) as usize;
        let at = random.below(shape.safety_nanos);
        let until = at + MS + random.exponential(300 * MS);
        let fault = Fault::StateMachineError { node, calls: random.below(20) };
        items.push(PlannedFault { at, until, fault });
    }
}

/// Draws corruption of all logs at once, and of whole files.
fn draw_storage_faults(random: &mut Random, shape: &Shape, items: &mut Vec<PlannedFault>) {
    use FileCorruption::{Empty, Exchanged, Missing, Older, Short};
    if shape.nodes > 1 && random.percent(if shape.loses_data { 10 } else { 40 }) {
        let at = random.between(shape.safety_nanos / 2, shape.safety_nanos);
        items.push(PlannedFault { at, until: at + 20 * MS, fault: Fault::CorruptEach });
    }
    if !shape.loses_data {
        return;
    }
    for _ in 0..random.below(3) {
        let node = random.below(shape.nodes as u64) as usize;
        let at = random.between(300 * MS, shape.safety_nanos);
        let kind = random.pick(&[Short, Missing, Empty, Exchanged, Older]);
        let stop = random.pick(&[Stop::Clean, Stop::Crash, Stop::PowerFailure]);
        let before = at.saturating_sub(random.exponential(100 * MS));
        items.push(PlannedFault { at: before, until: at, fault: Fault::RememberDisk { node } });
        let until = at + MS + random.exponential(100 * MS);
        items.push(PlannedFault { at, until, fault: Fault::CorruptFile { node, kind, stop } });
    }
    if random.percent(50) {
        let node = random.below(shape.nodes as u64) as usize;
        let at = random.between(300 * MS, shape.safety_nanos);
        let fault = Fault::Corruption { node, kind: Corruption::EndAndWatermark };
        items.push(PlannedFault { at, until: at + MS + random.exponential(100 * MS), fault });
    }
}

/// Draws one partition that lasts to the end of the safety phase.
fn draw_partition_only(random: &mut Random, shape: &Shape) -> Vec<PlannedFault> {
    let node = random.below(shape.nodes as u64) as usize;
    let topology = random.pick(&Topology::ALL);
    let fault = draw_partition(random, topology, shape.nodes, node);
    vec![PlannedFault { at: PARTITION_AT, until: shape.safety_nanos, fault }]
}

/// Draws the faults that are critical for membership changes: a leader that fails with a change
/// that it has just proposed, and a member that is replaced while another one is slow.
fn draw_members(random: &mut Random, shape: &Shape, items: &mut Vec<PlannedFault>) {
    let durable = shape.profile.kind != StorageBackend::Memory;
    let count = if shape.focus.bridges { 12 } else { random.below(4) };
    for _ in 0..count {
        let at = random.between(200 * MS, shape.safety_nanos);
        let until = at + random.between(2, 12) * shape.election_max;
        items.push(PlannedFault {
            at,
            until,
            fault: Fault::FailOnChange { crashes: durable && random.percent(40) },
        });
    }

    if shape.focus.corrupt_checkpoints && durable {
        for _ in 0..random.between(4, 8) {
            let at = random.between(400 * MS, shape.safety_nanos);
            let node = random.below(shape.nodes as u64) as usize;
            let fault = Fault::Corruption { node, kind: Corruption::Checkpoint };
            items.push(PlannedFault { at, until: at + 20 * MS, fault });
        }
    }

    if durable && shape.checkpoint_slots > 0 && shape.loses_data && random.percent(30) {
        let at = random.between(600 * MS, shape.safety_nanos);
        let node = random.below(shape.nodes as u64) as usize;
        let fault = Fault::Corruption { node, kind: Corruption::Checkpoint };
        items.push(PlannedFault { at, until: at + 20 * MS, fault });
    }

    if shape.focus.absences {
        for _ in 0..random.between(2, 5) {
            let at = random.between(200 * MS, shape.safety_nanos);
            let until = at + random.between(10, 40) * shape.election_max;
            let node = random.below(shape.nodes as u64) as usize;
            let away = match durable && random.percent(50) {
                true => Fault::Crash { node: Victim::Node(node), survival: Survival::Everything },
                false => Fault::Wipe { node },
            };
            items.push(PlannedFault { at, until, fault: away });
        }
    }

    if random.percent(40) && shape.nodes > 2 {
        let at = random.between(200 * MS, shape.safety_nanos);
        let until = at + random.between(5, 30) * shape.election_max;
        let node = random.below(shape.nodes as u64) as usize;
        let away = match durable {
            true => Fault::Crash { node: Victim::Node(node), survival: Survival::Everything },
            false => Fault::Pause { node: Victim::Node(node), stale: false },
        };
        items.push(PlannedFault { at, until, fault: away });
        let other = (node + 1 + random.below(shape.nodes as u64 - 1) as usize) % shape.nodes;
        let slow = match random.percent(50) {
            true => Fault::Slow { node: other, factor: 10 },
            false => Fault::Stall { node: Victim::Node(other), extra: 20 * MS },
        };
        items.push(PlannedFault { at, until, fault: slow });
    }
}

fn draw_plain(seed: u64, shape: &Shape) -> Vec<PlannedFault> {
    let random = &mut Random::split(seed, Stream::Faults);
    let mut items = Vec::new();
    if shape.lease_storms {
        draw_lease_storms(random, shape, &mut items);
        return items;
    }
    for _ in 0..shape.faults {
        let kind = random.pick(&shape.kinds);
        let at = random.between(50 * MS, shape.safety_nanos);
        let mean_length = random.pick(&[10, 150, 150, 1_000]) * MS;
        let length = random.exponential(mean_length);
        draw_faults(random, shape, kind, at, at + length + MS, &mut items);
    }
    items.sort_by_key(|item| item.at);
    items
}

fn draw_victim(random: &mut Random, nodes: usize) -> Victim {
    if random.percent(40) {
        Victim::Leader
    } else {
        Victim::Node(random.below(nodes as u64) as usize)
    }
}

fn survival(random: &mut Random) -> Survival {
    random.pick(&[Survival::Everything, Survival::Nothing, Survival::Subset, Survival::Lines])
}

/// Adds the faults for one occurrence of `kind` to `items`.
fn draw_faults(
    random: &mut Random,
    shape: &Shape,
    kind: FaultKind,
    at: u64,
    until: u64,
    items: &mut Vec<PlannedFault>,
) {
    let nodes = shape.nodes;
    let node = random.below(nodes as u64) as usize;
    let other =
        (node + 1 + random.below(nodes as u64 - 1 + u64::from(nodes == 1)) as usize) % nodes;
    let volatile = shape.profile.kind == StorageBackend::Memory;
    // The replica that loses durable data, if this run allows that.
    let victim = shape.loses_data.then(|| random.below(nodes as u64) as usize);
    if !kind.applies_to(shape) {
        return;
    }

    let mut add = |fault| items.push(PlannedFault { at, until, fault });

    match kind {
        // A log in memory is lost with its process.
        FaultKind::Crash | FaultKind::CrashDuringWrite | FaultKind::CrashAll if volatile => {
            if let Some(node) = victim {
                add(Fault::Wipe { node });
            }
        }
        FaultKind::Crash => {
            add(Fault::Crash { node: draw_victim(random, nodes), survival: survival(random) })
        }
        FaultKind::CrashDuringWrite => {
            let count = random.below(12);
            let operations = if random.percent(40) { AT_A_NAME } else { count };
            add(Fault::CrashWithin { node, operations });
        }
        FaultKind::CrashAll => add(Fault::CrashAll { survival: survival(random) }),
        FaultKind::Wipe => {
            if let Some(node) = victim {
                add(Fault::Wipe { node });
            }
        }
        FaultKind::Corruption => {
            let kind =
                random.pick(&[Corruption::Flip, Corruption::LostSector, Corruption::Misdirected]);
            if !volatile && let Some(node) = victim {
                add(Fault::Corruption { node, kind });
            }
        }
        FaultKind::Pause => {
            add(Fault::Pause { node: draw_victim(random, nodes), stale: random.percent(30) })
        }
        FaultKind::SlowReplica => add(Fault::Slow { node, factor: random.pick(&[10, 100]) }),
        FaultKind::Isolation => add(draw_partition(random, Topology::Isolation, nodes, node)),
        FaultKind::OneWayIsolation => {
            add(draw_partition(random, Topology::OneWayIsolation, nodes, node))
        }
        FaultKind::SplitPartition => add(draw_partition(random, Topology::Split, nodes, node)),
        FaultKind::StarPartition => add(draw_partition(random, Topology::Star, nodes, node)),
        FaultKind::ChainPartition => add(draw_partition(random, Topology::Chain, nodes, node)),
        FaultKind::BridgePartition => add(draw_partition(random, Topology::Bridge, nodes, node)),
        FaultKind::RingPartition => add(draw_partition(random, Topology::Ring, nodes, node)),
        FaultKind::Clog => {
            if random.percent(50) {
                let pairs = vec![(node, other)];
                return add(Fault::Clog { pairs, scenario: Scenario::CloggedLink });
            }
            // Block the links one by one, and release them in another order.
            let mut ends: Vec<u64> = (0..nodes as u64).map(|step| until + step * 10 * MS).collect();
            random.shuffle(&mut ends);
            for (step, until) in ends.into_iter().enumerate().filter(|(step, _)| *step != node) {
                let fault = Fault::Clog {
                    pairs: vec![(node, step), (step, node)],
                    scenario: Scenario::StaggeredClogs,
                };
                items.push(PlannedFault { at: at + step as u64 * 5 * MS, until, fault });
            }
        }
        FaultKind::FlappingLink => {
            let period = random.between(shape.election_min / 2, shape.election_max * 2);
            add(Fault::Flap { a: node, b: other, period });
        }
        FaultKind::SlowLink => {
            let extra = random.pick(&[2 * MS, 20 * MS, 200 * MS]);
            add(Fault::Delay { from: node, to: other, extra });
        }
        FaultKind::BrokenChannel => {
            add(Fault::Break { a: node, b: other, channel: random.below(2) as usize });
        }
        FaultKind::DiskStall => add(Fault::Stall {
            node: draw_victim(random, nodes),
            extra: random.pick(&[20 * MS, 500 * MS]),
        }),
        FaultKind::SyncError => add(Fault::SyncError { node }),
        FaultKind::FullDiskOrClockJump if random.percent(50) => add(Fault::Full { node }),
        FaultKind::FullDiskOrClockJump => {
            let milliseconds = random.pick(&[-3_600_000, -1_000, 1_000, 3_600_000]);
            add(Fault::Clock { node, milliseconds });
        }
        FaultKind::LeaderStorm => draw_storm(random, shape, at, items),
        FaultKind::FailOnCommit => draw_fail_on_commit(random, shape, at, items),
        FaultKind::RejectedMessage => {
            let kind = random.between(1, u64::from(MESSAGE_KINDS)) as u8;
            add(Fault::Refuse { node, kind });
        }
        FaultKind::RejectedWrites => add(Fault::Fence { from: node, to: other }),
        FaultKind::StorageError => add(Fault::StorageError { node, operations: random.below(30) }),
        FaultKind::ReadError => add(Fault::ReadError { node }),
        FaultKind::CrashDuringRecovery => {
            let times = random.between(1, 4) as u32;
            add(Fault::CrashRecovering { node, operations: random.below(8), times });
        }
        FaultKind::LaggingStarCenter => {
            let others = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
            let others = others.filter(|(a, b)| a != b && *a != node && *b != node).collect();
            let behind = at + random.between(shape.election_max, shape.election_max * 3);
            let cut = Partition::Isolate { node: Victim::Node(node), sends: true, receives: true };
            let fault = Fault::Partition { scenario: Scenario::ReplicaIsolated, shape: cut };
            items.push(PlannedFault { at, until: behind, fault });
            let until = behind + random.between(4, 10) * shape.election_max;
            items.push(PlannedFault {
                at: behind,
                until,
                fault: Fault::Constrain { node, others },
            });
        }
        FaultKind::LongOutage => {
            let fault = if volatile {
                victim.map(|node| Fault::Wipe { node })
            } else {
                Some(Fault::Gone { node })
            };
            if let Some(fault) = fault {
                items.push(PlannedFault { at, until: shape.safety_nanos, fault });
            }
        }
        FaultKind::MinorityCorruption => {
            let kind = random.pick(&[Corruption::Flip, Corruption::LostSector]);
            add(Fault::CorruptMinority { first: node, kind });
        }
        FaultKind::SuperblockCorruption => {
            if let Some(node) = victim {
                add(Fault::Corruption { node, kind: Corruption::Superblock });
            }
        }
    }
}

/// Successive leaders fail soon after their election, so that values accepted under several ballots
/// are adopted under yet another one.
fn draw_storm(random: &mut Random, shape: &Shape, begin: u64, items: &mut Vec<PlannedFault>) {
    let mut at = begin;
    for _ in 0..random.between(2, 8) {
        let until = at + random.between(shape.election_min / 2, shape.election_max * 3);
        let fault = if random.percent(40) && shape.profile.kind != StorageBackend::Memory {
            Fault::Crash { node: Victim::Leader, survival: survival(random) }
        } else {
            let cut = Partition::Isolate {
                node: Victim::Leader,
                sends: random.percent(80),
                receives: random.percent(80),
            };
            Fault::Partition { scenario: Scenario::LeaderIsolated, shape: cut }
        };
        items.push(PlannedFault { at, until, fault });
        at += random.between(shape.election_min / 2, shape.election_max * 2);
    }
}

/// The replicas that restart while a leader with a lease is isolated.
#[derive(Clone, Copy)]
enum Restarts {
    AllFollowers,
    OneFollower,
    None,
}

/// Isolates the leader repeatedly. The others detect it at once, and some of them restart before
/// their lease grants have expired. Clients continue to send requests to the old leader.
fn draw_lease_storms(random: &mut Random, shape: &Shape, items: &mut Vec<PlannedFault>) {
    let mut at = 200 * MS;
    while at < shape.safety_nanos {
        let until = at + shape.election_max * 3;
        let cut = Partition::Isolate { node: Victim::Leader, sends: true, receives: true };
        items.push(PlannedFault {
            at,
            until,
            fault: Fault::Partition { scenario: Scenario::LeaderIsolated, shape: cut },
        });
        if shape.focus.stale_leaders {
            let until = until - shape.election_max / 4;
            items.push(PlannedFault {
                at,
                until,
                fault: Fault::Pause { node: Victim::Leader, stale: true },
            });
            at = until + random.between(shape.election_max, shape.election_max * 3);
            continue;
        }
        let survival = Survival::Everything;
        let mut bounce = |node, at| {
            let fault = Fault::Crash { node: Victim::Follower(node), survival };
            items.push(PlannedFault { at, until: at + MS, fault });
        };
        match random.pick(&[Restarts::AllFollowers, Restarts::OneFollower, Restarts::None]) {
            // A log in memory does not survive a restart.
            _ if shape.profile.kind == StorageBackend::Memory => {}
            Restarts::AllFollowers => (0..shape.nodes)
                .for_each(|node| bounce(node, at + random.between(MS, shape.lease / 4))),
            Restarts::OneFollower => {
                // A replica that the leader did not reach has granted no lease. It requests a
                // promise from a replica that did grant a lease, but forgot about it in a restart.
                let node = random.below(shape.nodes as u64) as usize;
                let other = (node + 1) % shape.nodes;
                let third = (node + 2) % shape.nodes;
                bounce(if random.percent(50) { other } else { third }, at + 2 * MS);
                let begin = at.saturating_sub(shape.election_max * 2);
                let pairs = Partition::Blocked(vec![(node, other), (other, node)]);
                let fault = Fault::Partition { scenario: Scenario::ChainPartition, shape: pairs };
                items.push(PlannedFault { at: begin, until, fault });
            }
            Restarts::None => {}
        }
        at = until + random.between(shape.election_max, shape.election_max * 3);
    }

    items.sort_by_key(|item| item.at);
}

/// An isolated leader continues to propose. The next leader commits a value and fails before any
/// other replica learns it, and the first one returns for the third election. (Figure 8 of the Raft
/// paper, for Paxos.)
fn draw_fail_on_commit(
    random: &mut Random,
    shape: &Shape,
    begin: u64,
    items: &mut Vec<PlannedFault>,
) {
    let mut at = begin;
    for _ in 0..random.between(1, 3) {
        let until = at + 12 * shape.election_max;
        let alone =
            Partition::Isolate { node: Victim::Leader, sends: true, receives: random.percent(30) };
        let fault = Fault::Partition { scenario: Scenario::ReceiveOnlyReplica, shape: alone };
        let partition_at = at;
        items.push(PlannedFault { at, until, fault });
        let fail_on_commit = at + random.between(shape.election_min / 4, shape.election_max);
        items.push(PlannedFault {
            at: fail_on_commit,
            until,
            fault: Fault::FailOnCommit { partition_at },
        });
        at = until + random.below(shape.election_max * 4);
    }
}

fn draw_partition(random: &mut Random, topology: Topology, nodes: usize, node: usize) -> Fault {
    let mut order: Vec<usize> = (0..nodes).collect();
    random.shuffle(&mut order);
    let position = |node: usize| order.iter().position(|other| *other == node).unwrap_or(0);
    let pairs = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b))).filter(|(a, b)| a != b);
    let blocked = |open: &dyn Fn(usize, usize) -> bool| {
        Partition::Blocked(
            pairs.clone().filter(|(a, b)| !open(position(*a), position(*b))).collect(),
        )
    };

    let half = nodes / 2;
    let (scenario, shape) = match topology {
        Topology::Disconnected => (Scenario::SplitPartition, blocked(&|_, _| false)),
        Topology::Isolation => {
            let node = draw_victim(random, nodes);
            let scenario = if node == Victim::Leader {
                Scenario::LeaderIsolated
            } else {
                Scenario::ReplicaIsolated
            };
            (scenario, Partition::Isolate { node, sends: true, receives: true })
        }
        Topology::OneWayIsolation => {
            let sends = random.percent(50);
            let scenario =
                if sends { Scenario::ReceiveOnlyReplica } else { Scenario::SendOnlyReplica };
            let node = draw_victim(random, nodes);
            (scenario, Partition::Isolate { node, sends, receives: !sends })
        }
        Topology::Split => (Scenario::SplitPartition, blocked(&|a, b| (a < half) == (b < half))),
        Topology::Star => (Scenario::StarPartition, blocked(&|a, b| a == 0 || b == 0)),
        Topology::Chain => (Scenario::ChainPartition, blocked(&|a, b| a.abs_diff(b) == 1)),
        Topology::Bridge => (
            Scenario::BridgePartition,
            blocked(&|a, b| a == 0 || b == 0 || (a <= half) == (b <= half)),
        ),
        Topology::Ring if nodes > 3 => {
            let reach = nodes / 4 + 1;
            let ring = move |a: usize, b: usize| {
                let apart = a.abs_diff(b);
                apart.min(nodes - apart) <= reach
            };
            (Scenario::RingPartition, blocked(&ring))
        }
        // A ring of three replicas would block nothing.
        Topology::Ring => (
            Scenario::ReplicaIsolated,
            Partition::Isolate { node: Victim::Node(node), sends: true, receives: true },
        ),
    };
    Fault::Partition { scenario, shape }
}
