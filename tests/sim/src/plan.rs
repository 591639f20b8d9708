//! Draws a run's fault plan. Plans are plain data, so they can be printed and minimized.

use crate::coverage::Row;
use crate::focus::PARTITION_AT;
use crate::medium::{AT_A_NAME, Corruption, FileCorruption, Survival};
use crate::network::MESSAGE_KINDS;
use crate::random::Random;
use crate::shape::{MS, Shape};
use crate::storage_faults::{Harm, Stop};
use quorate_pmem_log::StorageBackend;

/// A scheduled fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Item {
    /// Start, in nanoseconds.
    pub(crate) at: u64,
    /// End, in nanoseconds.
    pub(crate) until: u64,
    pub(crate) fault: Fault,
}

/// Kinds of faults. Replicas are counted from 0.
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
    /// Only one replica, which was isolated before, reaches a quorum.
    Constrain { node: usize, others: Vec<(usize, usize)> },
    /// A replica runs slower by a factor.
    Slow { node: usize, factor: u64 },
    /// Some directions are blocked.
    Partition { row: Row, shape: Partition },
    /// Some directions hold back all messages, but not long enough to be detected.
    Clog { pairs: Vec<(usize, usize)>, row: Row },
    /// A link fails and recovers periodically.
    Flap { a: usize, b: usize, period: u64 },
    /// A link has additional latency.
    Delay { a: usize, b: usize, extra: u64 },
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

/// Number of kinds that [`draw_kind`] draws.
pub(crate) const KINDS: usize = 34;

/// The kind with successive leader failures.
pub(crate) const STORM: usize = 22;
/// The kind in which all processes crash at once.
pub(crate) const CRASH_ALL: usize = 3;
/// A kind with [`Fault::FailOnCommit`].
pub(crate) const FAIL_ON_COMMIT: usize = 23;

/// Draws the faults of a run in which a quorum of disks loses durable data.
#[must_use]
pub(crate) fn draw_disaster(seed: u64, shape: &Shape) -> Vec<Item> {
    let mut items = draw(seed, shape);
    let random = &mut Random::split(seed, 8);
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
    items.push(Item { at, until, fault: Fault::Disaster { harms } });
    items.sort_by_key(|item| item.at);
    items
}

/// Draws the faults of a run.
#[must_use]
pub(crate) fn draw(seed: u64, shape: &Shape) -> Vec<Item> {
    if shape.focus.partitions {
        return draw_partition_only(&mut Random::split(seed, 2), shape);
    }
    let mut items = draw_plain(seed, shape);
    if shape.members.is_some() {
        draw_members(&mut Random::split(seed, 12), shape, &mut items);
    }
    if shape.profile.kind != StorageBackend::Memory && !shape.lease_storms {
        draw_storage_faults(&mut Random::split(seed, 31), shape, &mut items);
    }
    if shape.is_service {
        draw_state_machine_errors(&mut Random::split(seed, 41), shape, &mut items);
    }
    if shape.net.for_epoch {
        draw_nic_resets(&mut Random::split(seed, 43), shape, &mut items);
    }
    items.sort_by_key(|item| item.at);
    items
}

/// Draws NIC resets for passive followers.
fn draw_nic_resets(random: &mut Random, shape: &Shape, items: &mut Vec<Item>) {
    for _ in 0..random.below(5) {
        let at = random.below(shape.safety_nanos);
        let until = at + random.between(shape.election_max, 6 * shape.election_max);
        items.push(Item {
            at,
            until,
            fault: Fault::ResetNic {
                isolates: random.chance(500_000),
                all: random.chance(300_000),
            },
        });
    }
}

/// Draws errors of the storage of durable state machines. All replicas may have one at once.
fn draw_state_machine_errors(random: &mut Random, shape: &Shape, items: &mut Vec<Item>) {
    for _ in 0..random.below(5) {
        let node = random.below(shape.nodes as u64) as usize;
        let at = random.below(shape.safety_nanos);
        let until = at + MS + random.exponential(300 * MS);
        let fault = Fault::StateMachineError { node, calls: random.below(20) };
        items.push(Item { at, until, fault });
    }
}

/// Draws corruption of all logs at once, and of whole files.
fn draw_storage_faults(random: &mut Random, shape: &Shape, items: &mut Vec<Item>) {
    use FileCorruption::{Empty, Exchanged, Missing, Older, Short};
    if shape.nodes > 1 && random.chance(if shape.loses_data { 100_000 } else { 400_000 }) {
        let at = random.between(shape.safety_nanos / 2, shape.safety_nanos);
        items.push(Item { at, until: at + 20 * MS, fault: Fault::CorruptEach });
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
        items.push(Item { at: before, until: at, fault: Fault::RememberDisk { node } });
        let until = at + MS + random.exponential(100 * MS);
        items.push(Item { at, until, fault: Fault::CorruptFile { node, kind, stop } });
    }
    if random.chance(500_000) {
        let node = random.below(shape.nodes as u64) as usize;
        let at = random.between(300 * MS, shape.safety_nanos);
        let fault = Fault::Corruption { node, kind: Corruption::EndAndWatermark };
        items.push(Item { at, until: at + MS + random.exponential(100 * MS), fault });
    }
}

/// Draws one partition that lasts to the end of the safety phase.
fn draw_partition_only(random: &mut Random, shape: &Shape) -> Vec<Item> {
    let node = random.below(shape.nodes as u64) as usize;
    let (row, partition) = match random.between(7, 14) as usize {
        7 => {
            let pairs = (0..shape.nodes).flat_map(|a| (0..shape.nodes).map(move |b| (a, b)));
            (Row::F03, Partition::Blocked(pairs.filter(|(a, b)| a != b).collect()))
        }
        kind => draw_partition(random, kind, shape.nodes, node),
    };
    let fault = Fault::Partition { row, shape: partition };
    vec![Item { at: PARTITION_AT, until: shape.safety_nanos, fault }]
}

/// Draws the faults that are critical for membership changes: a leader that fails with a change
/// that it has just proposed, and a member that is replaced while another one is slow.
fn draw_members(random: &mut Random, shape: &Shape, items: &mut Vec<Item>) {
    let durable = shape.profile.kind != StorageBackend::Memory;
    let count = if shape.focus.bridges { 12 } else { random.below(4) };
    for _ in 0..count {
        let at = random.between(200 * MS, shape.safety_nanos);
        let until = at + random.between(2, 12) * shape.election_max;
        items.push(Item {
            at,
            until,
            fault: Fault::FailOnChange { crashes: durable && random.chance(400_000) },
        });
    }

    if shape.focus.corrupt_checkpoints && durable {
        for _ in 0..random.between(4, 8) {
            let at = random.between(400 * MS, shape.safety_nanos);
            let node = random.below(shape.nodes as u64) as usize;
            let fault = Fault::Corruption { node, kind: Corruption::Checkpoint };
            items.push(Item { at, until: at + 20 * MS, fault });
        }
    }

    if durable && shape.checkpoint_slots > 0 && shape.loses_data && random.chance(300_000) {
        let at = random.between(600 * MS, shape.safety_nanos);
        let node = random.below(shape.nodes as u64) as usize;
        let fault = Fault::Corruption { node, kind: Corruption::Checkpoint };
        items.push(Item { at, until: at + 20 * MS, fault });
    }

    if shape.focus.absences {
        for _ in 0..random.between(2, 5) {
            let at = random.between(200 * MS, shape.safety_nanos);
            let until = at + random.between(10, 40) * shape.election_max;
            let node = random.below(shape.nodes as u64) as usize;
            let away = match durable && random.chance(500_000) {
                true => Fault::Crash { node: Victim::Node(node), survival: Survival::Everything },
                false => Fault::Wipe { node },
            };
            items.push(Item { at, until, fault: away });
        }
    }

    if random.chance(400_000) && shape.nodes > 2 {
        let at = random.between(200 * MS, shape.safety_nanos);
        let until = at + random.between(5, 30) * shape.election_max;
        let node = random.below(shape.nodes as u64) as usize;
        let away = match durable {
            true => Fault::Crash { node: Victim::Node(node), survival: Survival::Everything },
            false => Fault::Pause { node: Victim::Node(node), stale: false },
        };
        items.push(Item { at, until, fault: away });
        let other = (node + 1 + random.below(shape.nodes as u64 - 1) as usize) % shape.nodes;
        let slow = match random.chance(500_000) {
            true => Fault::Slow { node: other, factor: 10 },
            false => Fault::Stall { node: Victim::Node(other), extra: 20 * MS },
        };
        items.push(Item { at, until, fault: slow });
    }
}

fn draw_plain(seed: u64, shape: &Shape) -> Vec<Item> {
    let random = &mut Random::split(seed, 2);
    let mut items = Vec::new();
    if shape.lease_storms {
        draw_lease_storms(random, shape, &mut items);
        return items;
    }
    for _ in 0..shape.faults {
        let kind = random.pick(&shape.kinds);
        let at = random.between(50 * MS, shape.safety_nanos);
        let length = match random.below(4) {
            0 => random.exponential(10 * MS),
            1 | 2 => random.exponential(150 * MS),
            _ => random.exponential(1_000 * MS),
        };
        draw_kind(random, shape, kind, at, at + length + MS, &mut items);
    }
    items.sort_by_key(|item| item.at);
    items
}

fn draw_victim(random: &mut Random, nodes: usize) -> Victim {
    if random.chance(400_000) {
        Victim::Leader
    } else {
        Victim::Node(random.below(nodes as u64) as usize)
    }
}

fn survival(random: &mut Random) -> Survival {
    random.pick(&[Survival::Everything, Survival::Nothing, Survival::Subset, Survival::Lines])
}

fn draw_kind(
    random: &mut Random,
    shape: &Shape,
    kind: usize,
    at: u64,
    until: u64,
    items: &mut Vec<Item>,
) {
    let nodes = shape.nodes;
    let node = random.below(nodes as u64) as usize;
    let other =
        (node + 1 + random.below(nodes as u64 - 1 + u64::from(nodes == 1)) as usize) % nodes;
    let volatile = shape.profile.kind == StorageBackend::Memory;
    let victim = shape.loses_data.then(|| random.below(nodes as u64) as usize);
    let mut add = |fault| items.push(Item { at, until, fault });

    match kind {
        // A log in memory is lost with its process.
        0..=3 if volatile => {
            if let Some(node) = victim {
                add(Fault::Wipe { node });
            }
        }
        0 | 1 => add(Fault::Crash { node: draw_victim(random, nodes), survival: survival(random) }),
        2 => {
            let count = random.below(12);
            let operations = if random.chance(400_000) { AT_A_NAME } else { count };
            add(Fault::CrashWithin { node, operations });
        }
        CRASH_ALL => add(Fault::CrashAll { survival: survival(random) }),
        4 => {
            if let Some(node) = victim {
                add(Fault::Wipe { node });
            }
        }
        5 => {
            let kind =
                random.pick(&[Corruption::Flip, Corruption::LostSector, Corruption::Misdirected]);
            if let Some(node) = victim.filter(|_| !volatile) {
                add(Fault::Corruption { node, kind });
            }
        }
        6 => add(Fault::Pause { node: draw_victim(random, nodes), stale: random.chance(300_000) }),
        7 => add(Fault::Slow { node, factor: random.pick(&[10, 100]) }),
        8..=14 if nodes > 1 => {
            let (row, shape) = draw_partition(random, kind, nodes, node);
            add(Fault::Partition { row, shape });
        }
        15 if nodes > 1 => {
            if random.chance(500_000) {
                let pairs = vec![(node, other)];
                return add(Fault::Clog { pairs, row: Row::F13 });
            }
            // Block the links one by one, and release them in another order.
            let mut ends: Vec<u64> = (0..nodes as u64).map(|step| until + step * 10 * MS).collect();
            random.shuffle(&mut ends);
            for (step, until) in ends.into_iter().enumerate().filter(|(step, _)| *step != node) {
                let fault = Fault::Clog { pairs: vec![(node, step), (step, node)], row: Row::F14 };
                items.push(Item { at: at + step as u64 * 5 * MS, until, fault });
            }
        }
        16 if nodes > 1 => {
            let period = random.between(shape.election_min / 2, shape.election_max * 2);
            add(Fault::Flap { a: node, b: other, period });
        }
        17 if nodes > 1 => {
            let extra = random.pick(&[2 * MS, 20 * MS, 200 * MS]);
            add(Fault::Delay { a: node, b: other, extra });
        }
        18 if nodes > 1 => {
            add(Fault::Break { a: node, b: other, channel: random.below(2) as usize });
        }
        19 => add(Fault::Stall {
            node: draw_victim(random, nodes),
            extra: random.pick(&[20 * MS, 500 * MS]),
        }),
        20 if volatile => {}
        20 => add(Fault::SyncError { node }),
        21 if random.chance(500_000) => add(Fault::Full { node }),
        21 => {
            let milliseconds = random.pick(&[-3_600_000, -1_000, 1_000, 3_600_000]);
            add(Fault::Clock { node, milliseconds });
        }
        STORM if nodes > 1 => draw_storm(random, shape, at, items),
        FAIL_ON_COMMIT | 24 if nodes > 2 => draw_fail_on_commit(random, shape, at, items),
        25 if nodes > 1 => {
            let kind = random.between(1, u64::from(MESSAGE_KINDS)) as u8;
            add(Fault::Refuse { node, kind });
        }
        26 if nodes > 1 => add(Fault::Fence { from: node, to: other }),
        27 if !volatile => add(Fault::StorageError { node, operations: random.below(30) }),
        28 if !volatile => add(Fault::ReadError { node }),
        29 if !volatile => {
            let times = random.between(1, 4) as u32;
            add(Fault::CrashRecovering { node, operations: random.below(8), times });
        }
        30 if nodes > 2 => {
            let others = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
            let others = others.filter(|(a, b)| a != b && *a != node && *b != node).collect();
            let behind = at + random.between(shape.election_max, shape.election_max * 3);
            let cut = Partition::Isolate { node: Victim::Node(node), sends: true, receives: true };
            let fault = Fault::Partition { row: Row::F01, shape: cut };
            items.push(Item { at, until: behind, fault });
            let until = behind + random.between(4, 10) * shape.election_max;
            items.push(Item { at: behind, until, fault: Fault::Constrain { node, others } });
        }
        31 if nodes > 2 => {
            let fault = if volatile {
                victim.map(|node| Fault::Wipe { node })
            } else {
                Some(Fault::Gone { node })
            };
            if let Some(fault) = fault {
                items.push(Item { at, until: shape.safety_nanos, fault });
            }
        }
        32 if !volatile && shape.loses_data => {
            let kind = random.pick(&[Corruption::Flip, Corruption::LostSector]);
            add(Fault::CorruptMinority { first: node, kind });
        }
        33 if !volatile => {
            if let Some(node) = victim {
                add(Fault::Corruption { node, kind: Corruption::Superblock });
            }
        }
        _ => {}
    }
}

/// Successive leaders fail soon after their election, so that values accepted under several ballots
/// are adopted under yet another one.
fn draw_storm(random: &mut Random, shape: &Shape, begin: u64, items: &mut Vec<Item>) {
    let mut at = begin;
    for _ in 0..random.between(2, 8) {
        let until = at + random.between(shape.election_min / 2, shape.election_max * 3);
        let fault = if random.chance(400_000) && shape.profile.kind != StorageBackend::Memory {
            Fault::Crash { node: Victim::Leader, survival: survival(random) }
        } else {
            let cut = Partition::Isolate {
                node: Victim::Leader,
                sends: random.chance(800_000),
                receives: random.chance(800_000),
            };
            Fault::Partition { row: Row::F02, shape: cut }
        };
        items.push(Item { at, until, fault });
        at += random.between(shape.election_min / 2, shape.election_max * 2);
    }
}

/// Isolates the leader repeatedly. The others detect it at once, and some of them restart before
/// their lease grants have expired. Clients continue to send requests to the old leader.
fn draw_lease_storms(random: &mut Random, shape: &Shape, items: &mut Vec<Item>) {
    let mut at = 200 * MS;
    while at < shape.safety_nanos {
        let until = at + shape.election_max * 3;
        let cut = Partition::Isolate { node: Victim::Leader, sends: true, receives: true };
        items.push(Item { at, until, fault: Fault::Partition { row: Row::F02, shape: cut } });
        if shape.focus.stale_leaders {
            let until = until - shape.election_max / 4;
            items.push(Item {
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
            items.push(Item { at, until: at + MS, fault });
        };
        match random.below(3) {
            // A log in memory does not survive a restart.
            _ if shape.profile.kind == StorageBackend::Memory => {}
            0 => (0..shape.nodes)
                .for_each(|node| bounce(node, at + random.between(MS, shape.lease / 4))),
            1 => {
                // A replica that the leader did not reach has granted no lease. It requests a
                // promise from a replica that did grant a lease, but forgot about it in a restart.
                let node = random.below(shape.nodes as u64) as usize;
                let other = (node + 1) % shape.nodes;
                let third = (node + 2) % shape.nodes;
                bounce(if random.chance(500_000) { other } else { third }, at + 2 * MS);
                let begin = at.saturating_sub(shape.election_max * 2);
                let pairs = Partition::Blocked(vec![(node, other), (other, node)]);
                let fault = Fault::Partition { row: Row::F21, shape: pairs };
                items.push(Item { at: begin, until, fault });
            }
            _ => {}
        }
        at = until + random.between(shape.election_max, shape.election_max * 3);
    }

    items.sort_by_key(|item| item.at);
}

/// An isolated leader continues to propose. The next leader commits a value and fails before any
/// other replica learns it, and the first one returns for the third election. (Figure 8 of the Raft
/// paper, for Paxos.)
fn draw_fail_on_commit(random: &mut Random, shape: &Shape, begin: u64, items: &mut Vec<Item>) {
    let mut at = begin;
    for _ in 0..random.between(1, 3) {
        let until = at + 12 * shape.election_max;
        let alone = Partition::Isolate {
            node: Victim::Leader,
            sends: true,
            receives: random.chance(300_000),
        };
        let fault = Fault::Partition { row: Row::F05, shape: alone };
        let partition_at = at;
        items.push(Item { at, until, fault });
        let fail_on_commit = at + random.between(shape.election_min / 4, shape.election_max);
        items.push(Item { at: fail_on_commit, until, fault: Fault::FailOnCommit { partition_at } });
        at = until + random.below(shape.election_max * 4);
    }
}

fn draw_partition(random: &mut Random, kind: usize, nodes: usize, node: usize) -> (Row, Partition) {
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
    match kind {
        8 => {
            let node = draw_victim(random, nodes);
            let row = if node == Victim::Leader { Row::F02 } else { Row::F01 };
            (row, Partition::Isolate { node, sends: true, receives: true })
        }
        9 => {
            let sends = random.chance(500_000);
            let row = if sends { Row::F05 } else { Row::F04 };
            let node = draw_victim(random, nodes);
            (row, Partition::Isolate { node, sends, receives: !sends })
        }
        10 => (Row::F03, blocked(&|a, b| (a < half) == (b < half))),
        // All replicas reach only the first one.
        11 => (Row::F19, blocked(&|a, b| a == 0 || b == 0)),
        12 => (Row::F21, blocked(&|a, b| a.abs_diff(b) == 1)),
        13 => (Row::F22, blocked(&|a, b| a == 0 || b == 0 || (a <= half) == (b <= half))),
        _ if nodes > 3 => {
            let reach = nodes / 4 + 1;
            let ring = move |a: usize, b: usize| {
                let apart = a.abs_diff(b);
                apart.min(nodes - apart) <= reach
            };
            (Row::F23, blocked(&ring))
        }
        _ => {
            (Row::F01, Partition::Isolate { node: Victim::Node(node), sends: true, receives: true })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_fault_is_below_the_number_of_kinds() {
        for seed in 0..100 {
            let shape = Shape::draw(seed);
            let random = &mut Random::split(seed, 2);
            let mut items = Vec::new();
            (KINDS..KINDS + 10).for_each(|kind| draw_kind(random, &shape, kind, 0, 1, &mut items));
            assert_eq!(items, [], "raise KINDS, or no run will ever draw this fault");
        }
    }
}
