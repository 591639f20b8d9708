//! Random walks apply random events, faults and membership changes to the script cluster, and then
//! check that it recovers.
//!
//! The seed decides which faults occur and how often. When the walk is over, all faults are healed.
//! The cluster must then elect a leader, apply a new write on all members, and keep that leader.

use super::cluster::{Cluster, Options};
use super::replica::Replica;
use super::show;
use quorate_consensus::prng::Prng;
use quorate_consensus::trace::Trace;
use quorate_consensus::{Change, Configuration, Member, Nanos, NodeId, Paxos, Slot, ValueKind};
use std::collections::BTreeMap;

/// Events of one walk.
const EVENTS: u32 = 600;
/// Maximum time until a new write is chosen after the faults end. Failed elections and slow
/// promises extend the election timeout to 12.8 s, and two candidates may collide once.
const HEAL_MAX: Nanos = Nanos::from_millis(30_000);

/// Random choices that are reproducible from a seed.
#[derive(Clone, Debug)]
struct Chance(Prng);

impl Chance {
    fn below(&mut self, end: u64) -> u64 {
        self.0.below(end)
    }

    fn one_of<T: Copy>(&mut self, list: &[T]) -> Option<T> {
        let index = usize::try_from(self.below(list.len() as u64)).ok()?;
        list.get(index).copied()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Event {
    Deliver,
    Run,
    Tick,
    Propose,
    Read,
    Persist,
    HoldPersists,
    Crash,
    Restart,
    Disconnect,
    Connect,
    Isolate,
    Heal,
    Stall,
    Pause,
    Meddle,
    Ghost,
    Lose,
    Change,
}

/// Events of every walk, with their weights.
const ALWAYS: [(Event, u64); 5] = [
    (Event::Deliver, 60),
    (Event::Run, 12),
    (Event::Tick, 8),
    (Event::Propose, 12),
    (Event::Read, 4),
];

/// Faults with their remedies. Each seed selects about half of them.
const FAULTS: [(&[Event], u64); 9] = [
    (&[Event::Persist, Event::Persist, Event::Persist, Event::HoldPersists], 3),
    (&[Event::Crash, Event::Restart, Event::Restart], 1),
    (&[Event::Disconnect, Event::Connect], 3),
    (&[Event::Isolate, Event::Heal], 1),
    (&[Event::Stall], 4),
    (&[Event::Pause], 2),
    (&[Event::Meddle, Event::Ghost], 4),
    (&[Event::Lose], 1),
    (&[Event::Change], 4),
];

/// The result of a walk.
#[derive(Clone, Debug, Default)]
pub struct Walked {
    /// Violations and other failures.
    pub wrong: Vec<String>,
    /// Delivered control messages by kind.
    pub delivered: BTreeMap<&'static str, u64>,
    /// Whether an unfinished membership change is left without a majority of intact disks.
    /// `docs/reference/guarantees.md` does not promise availability in that case, and the simulator
    /// tests the remedy.
    pub stuck: bool,
    /// Number of chosen slots.
    pub chosen: u64,
    /// Number of proposed membership changes.
    pub changes: u64,
    /// The ID of the last configuration.
    pub configuration: u64,
}

/// One walk.
#[derive(Debug)]
struct Walk {
    cluster: Cluster,
    chance: Chance,
    weights: Vec<(Event, u64)>,
    proposals: u64,
    changes: u64,
    /// Members whose disk is lost or failed.
    lost: Vec<Member>,
    /// Members whose log is corrupt and not repaired yet.
    corrupted: Vec<Member>,
}

/// Runs the walk of `seed`. With `aloud` the trace is written to standard error. The cores record
/// their steps in `steps`.
#[must_use]
pub fn walk(seed: u64, aloud: bool, steps: Trace) -> Walked {
    let mut walk = Walk::new(seed, steps);
    walk.cluster.set_chatty(aloud);
    walk.cluster.set_aloud(aloud);
    let mut walked = Walked::default();
    for _ in 0..EVENTS {
        walk.step();
        walked.wrong = walk.cluster.take_violations();
        if !walked.wrong.is_empty() {
            break;
        }
    }
    // A change may include a disk that was lost just before, in which case only that disk could
    // help.
    walk.forget_repaired();
    walked.stuck = !walk.may_lose(None);
    if walked.wrong.is_empty() && !walked.stuck {
        walked.wrong = walk.end_faults();
    }
    walked.delivered = walk.cluster.delivered().clone();
    walked.changes = walk.changes;
    walked.configuration = walk.cluster.ledger().configuration().id;
    walked.chosen = walk.cluster.ledger().chosen().len() as u64;
    walked
}

/// Ends all faults of `cluster`, which has lost no disk, and checks that it recovers as after a
/// walk. Returns what is wrong.
pub(super) fn recover(cluster: Cluster) -> Vec<String> {
    Walk::in_cluster(cluster, Chance(Prng::new(0)), Vec::new()).end_faults()
}

impl Walk {
    fn new(seed: u64, steps: Trace) -> Self {
        let mut chance = Chance(Prng::new(seed));
        let mut options = Options::new([3, 3, 5, 5, 2, 4][chance.below(6) as usize]);
        options.steps = steps;
        options.seed = Some(seed);
        options.spares = [0, 1, 2, 3][chance.below(4) as usize];
        // With little memory and small messages, catch-up takes several steps.
        options.cache_bytes_max = [8, 64, 1 << 20][chance.below(3) as usize];
        options.catch_up_bytes = [40, 200, 1 << 16][chance.below(3) as usize];
        options.window_slots_max = [4, 1024][chance.below(2) as usize];
        options.record_bytes = [1, 4096][chance.below(2) as usize];
        options.rows_max = [1, 3][chance.below(2) as usize];
        options.quiesce_after_heartbeats = [0, 2][chance.below(2) as usize];
        options.lease = Nanos::from_millis([0, 200][chance.below(2) as usize]);
        let mut weights = ALWAYS.to_vec();
        for (events, weight) in FAULTS {
            if chance.below(2) == 0 {
                weights.extend(events.iter().map(|event| (*event, weight)));
            }
        }
        Self::in_cluster(Cluster::new(&options), chance, weights)
    }

    fn in_cluster(cluster: Cluster, chance: Chance, weights: Vec<(Event, u64)>) -> Self {
        let lost = Vec::new();
        let corrupted = Vec::new();
        Self { cluster, chance, weights, proposals: 0, changes: 0, lost, corrupted }
    }

    fn any_node(&mut self) -> NodeId {
        let nodes = self.cluster.nodes();
        self.chance.one_of(&nodes).unwrap_or_default()
    }

    fn any_pair(&mut self) -> (NodeId, NodeId) {
        let pairs: Vec<_> = self.cluster.network().pairs().collect();
        self.chance.one_of(&pairs).unwrap_or_default()
    }

    fn step(&mut self) {
        let total = self.weights.iter().map(|(_, weight)| weight).sum();
        let mut left = self.chance.below(total);
        let mut event = Event::Deliver;
        for (candidate, weight) in &self.weights {
            if left < *weight {
                event = *candidate;
                break;
            }
            left -= weight;
        }
        self.cluster.chat(|| format!("# {event:?}"));
        self.carry_out(event);
    }

    fn carry_out(&mut self, event: Event) {
        match event {
            Event::Deliver => self.deliver(),
            Event::Run => {
                let time = [1, 10, 50, 150][self.chance.below(4) as usize];
                self.cluster.run(Nanos::from_millis(time));
            }
            Event::Tick => {
                let time = [1, 5, 25, 200][self.chance.below(4) as usize];
                let some = self.chance.0.word();
                let mut nodes = self.cluster.nodes();
                nodes.retain(|node| some >> node.0 & 1 == 1);
                self.cluster.tick(Nanos::from_millis(time), &nodes);
            }
            Event::Propose => self.propose(),
            Event::Change => self.change(),
            Event::Read => {
                let node = self.any_node();
                self.cluster.read(node);
            }
            Event::Persist => {
                let node = self.any_node();
                let count = self.chance.below(4) as usize + 1;
                self.cluster.persist(node, count);
            }
            Event::HoldPersists => {
                let node = self.any_node();
                let holds = self.chance.below(2) == 0;
                self.hold_persists(node, holds);
            }
            Event::Crash | Event::Restart | Event::Pause | Event::Lose => self.process(event),
            _ => self.network(event),
        }
    }

    fn deliver(&mut self) {
        for _ in 0..=self.chance.below(6) {
            let able: Vec<_> = self.cluster.network().deliverable().collect();
            let Some((_, from, to, channel)) = self.chance.one_of(&able) else { return };
            self.cluster.deliver(from, to, channel);
        }
    }

    fn propose(&mut self) {
        let leaders = self.cluster.leaders();
        let Some(leader) = self.chance.one_of(&leaders) else { return };
        for _ in 0..=self.chance.below(3) {
            self.proposals += 1;
            let text = format!("v{}", self.proposals);
            self.cluster.propose(leader, &text);
        }
    }

    /// Proposes a random membership, with learners, and with new disks.
    fn change(&mut self) {
        let leaders = self.cluster.leaders();
        let Some(leader) = self.chance.one_of(&leaders) else { return };
        let mut change = Change::default();
        let voters = self.chance.below(5) + 1;
        for node in self.cluster.nodes() {
            match self.chance.below(8) {
                0..=4 if (change.voters.len() as u64) < voters => change.voters.push(node),
                5 => change.learners.push(node),
                _ => {}
            }
        }
        change.readmit = self.lost.iter().map(|member| member.node).collect();
        self.changes += u64::from(self.cluster.change(leader, &change));
    }

    /// Repaired members may fail again.
    fn forget_repaired(&mut self) {
        let cluster = &self.cluster;
        self.corrupted.retain(|member| {
            cluster.replica(member.node).is_some_and(|replica| replica.disk.repair.is_some())
        });
    }

    /// Whether the failed disks would still be a minority if `member` lost its disk too. This must
    /// hold in the last finalized configuration and in every later one on any disk. It is the only
    /// limit on faults, and comes from `docs/reference/guarantees.md`.
    fn may_lose(&self, member: Option<Member>) -> bool {
        let settled = self.cluster.ledger().settled_at();
        let mut known = vec![self.cluster.ledger().configuration_at(settled.next())];
        let nodes = self.cluster.nodes();
        for replica in nodes.iter().filter_map(|node| self.cluster.replica(*node)) {
            let entries = replica.disk.log.range(settled.next()..).map(|(_, entry)| &entry.value);
            let entries = entries.filter(|value| value.kind == ValueKind::Configuration);
            known.extend(entries.filter_map(|value| Configuration::decode(&value.bytes)));
            if let Some(core) = replica.core() {
                let newer = core.configurations().iter().filter(|(slot, _)| *slot > settled);
                known.extend(newer.map(|(_, known)| known.clone()));
            }
        }
        let gone = |other| self.lost.contains(&other) || self.corrupted.contains(&other);
        let stays = |other: Member| Some(other) != member && !gone(other);
        known.iter().all(|known| known.is_quorum(stays))
    }

    fn hold_persists(&mut self, node: NodeId, holds: bool) {
        if let Some(replica) = self.cluster.replica_mut(node) {
            replica.holds_persists = holds;
        }
        if !holds {
            self.cluster.persist(node, usize::MAX);
        }
    }

    fn process(&mut self, event: Event) {
        let node = self.any_node();
        let member = self.cluster.replica(node).map(Replica::member).unwrap_or_default();
        self.forget_repaired();
        match event {
            Event::Crash => self.cluster.crash(node),
            Event::Restart => {
                // The newest log records may carry an older commit slot.
                let commit = Slot(self.chance.below(40));
                let known = self.chance.below(2) == 0;
                self.cluster.restart(node, if known { Slot(u64::MAX) } else { commit });
            }
            Event::Pause => {
                let pauses = self.chance.below(3) == 0;
                self.pause(node, pauses);
            }
            _ if self.chance.below(3) > 0 || !self.may_lose(Some(member)) => {}
            _ if self.chance.below(2) == 0 => {
                self.corrupted.push(member);
                self.cluster.crash(node);
                let exact = self.chance.below(2) == 0;
                if let Some(replica) = self.cluster.replica_mut(node) {
                    let slots: Vec<Slot> = replica.disk.log.keys().copied().collect();
                    // Corrupting the newest entries has the largest effect.
                    let count = [6, 6, usize::MAX][self.chance.below(3) as usize];
                    let newest = &slots[slots.len().saturating_sub(count)..];
                    if let Some(slot) = self.chance.one_of(newest) {
                        replica.corruption(slot, exact);
                    }
                }
                self.cluster.restart(node, Slot(u64::MAX));
            }
            _ => {
                self.lost.push(member);
                if self.chance.below(2) == 0 {
                    self.cluster.fail_log(node);
                } else {
                    self.cluster.crash(node);
                    if let Some(replica) = self.cluster.replica_mut(node) {
                        replica.wipe();
                        replica.log_failed = false;
                    }
                    self.cluster.restart(node, Slot::ZERO);
                }
            }
        }
    }

    fn pause(&mut self, node: NodeId, pauses: bool) {
        if let Some(replica) = self.cluster.replica_mut(node) {
            replica.paused = pauses;
        }
        if !pauses {
            // The log may have failed during the pause.
            let has_failed = self.cluster.replica(node).is_some_and(|replica| replica.log_failed);
            self.cluster.event(node, |core, _| has_failed.then(|| core.on_log_failure()));
        }
    }

    fn network(&mut self, event: Event) {
        let (from, to) = self.any_pair();
        match event {
            Event::Disconnect => self.cluster.set_link(from, to, false),
            Event::Connect => self.cluster.set_link(from, to, true),
            Event::Isolate => {
                for other in self.cluster.nodes() {
                    if other != from {
                        self.cluster.set_link(from, other, false);
                    }
                }
            }
            Event::Heal => self.connect_all(),
            Event::Stall => {
                let stalls = self.chance.below(3) == 0;
                self.cluster.stall(from, to, stalls);
            }
            Event::Ghost => {
                self.cluster.network_mut().raise_ghosts(from, to);
            }
            _ => self.meddle(from, to),
        }
    }

    /// Drops, duplicates or delays one control message.
    fn meddle(&mut self, from: NodeId, to: NodeId) {
        let how = self.chance.below(3);
        let Some(channels) = self.cluster.network_mut().channels_mut(from, to) else { return };
        let length = channels.control.len() as u64;
        let index = self.chance.below(length) as usize;
        let Some(channels) = self.cluster.network_mut().channels_mut(from, to) else { return };
        let Some(message) = channels.control.remove(index) else { return };
        match how {
            0 => {}
            1 => {
                channels.control.insert(index, message.clone());
                channels.control.push_back(message);
            }
            _ => channels.control.push_back(message),
        }
    }

    fn connect_all(&mut self) {
        let pairs: Vec<_> = self.cluster.network().pairs().collect();
        for (a, b) in pairs {
            self.cluster.stall(a, b, false);
            self.cluster.set_link(a, b, true);
        }
    }

    /// Returns what is wrong after the faults have ended.
    fn end_faults(&mut self) -> Vec<String> {
        self.heal();
        self.recovers().err().into_iter().chain(self.cluster.take_violations()).collect()
    }

    fn heal(&mut self) {
        self.cluster.chat(|| "# heal".to_owned());
        for node in self.cluster.nodes() {
            self.cluster.restart(node, Slot(u64::MAX));
            self.pause(node, false);
            self.hold_persists(node, false);
        }
        self.connect_all();
        self.cluster.settle();
    }

    /// Checks that a leader is elected, all members apply a new write, every read is answered, and
    /// the leader then remains.
    fn recovers(&mut self) -> Result<(), String> {
        let end = self.cluster.now() + HEAL_MAX;
        let mut fresh = None;
        loop {
            self.cluster.run(Nanos::from_millis(50));
            if let Some(fresh) = fresh
                && self.everyone_applied(fresh)
                && self.leader_stays()
            {
                break;
            }
            if self.cluster.now() >= end {
                return Err(format!(
                    "no new write was committed within {HEAL_MAX:?}:\n{}",
                    self.states()
                ));
            }
            let leaders = self.cluster.leaders();
            if let ([leader], None) = (&leaders[..], fresh) {
                let before = self.cluster.ledger().chosen().len() as u64;
                self.cluster.read(*leader);
                if self.cluster.propose(*leader, "fresh") {
                    fresh = Some(Slot(before + 1));
                }
            }
        }
        let before = self.leading();
        self.cluster.run(Nanos::from_millis(2_000));
        if self.leading() != before || before.len() != 1 {
            return Err(format!(
                "the leader changed although there were no faults:\n{}",
                self.states()
            ));
        }
        let waits = |replica: &Replica| {
            replica.epoch.as_ref().is_some_and(|epoch| !epoch.reads.is_empty())
                && !replica.log_failed
        };
        let known = self.cluster.ledger().configuration();
        let mut nodes = self.cluster.nodes();
        nodes.retain(|node| known.names(*node));
        match nodes.iter().find(|node| self.cluster.replica(**node).is_some_and(waits)) {
            Some(node) => Err(format!("a read at {node:?} is never answered:\n{}", self.states())),
            None => Ok(()),
        }
    }

    /// Whether the leader votes. A leader that removed itself will step down.
    fn leader_stays(&self) -> bool {
        let known = self.cluster.ledger().configuration();
        let voters: Vec<NodeId> = known.voters.iter().map(|member| member.node).collect();
        matches!(&self.cluster.leaders()[..], [leader] if voters.contains(leader))
    }

    /// Whether all members have applied `slot` and repaired their logs, except those with a failed
    /// disk.
    fn everyone_applied(&self, slot: Slot) -> bool {
        let known = self.cluster.ledger().configuration();
        let mut nodes = self.cluster.nodes();
        nodes.retain(|node| known.names(*node));
        let mut replicas = nodes.iter().filter_map(|node| self.cluster.replica(*node));
        replicas.all(|replica| {
            let is_done = |core: &Paxos| core.applied_slot() >= slot && !core.is_repairing();
            replica.log_failed || replica.core().is_some_and(is_done)
        }) && known.finalized
    }

    fn leading(&self) -> Vec<(NodeId, quorate_consensus::Ballot)> {
        let leaders = self.cluster.leaders().into_iter();
        let ballot = |node| Some((node, self.cluster.replica(node)?.core()?.ballot()));
        leaders.filter_map(ballot).collect()
    }

    fn states(&self) -> String {
        let nodes = self.cluster.nodes();
        let lines = nodes.iter().filter_map(|node| self.cluster.replica(*node)).map(show::state);
        let nodes = nodes.iter().filter_map(|node| self.cluster.replica(*node));
        let known = nodes.map(show::configurations);
        lines.chain(known).collect::<Vec<_>>().join("\n")
    }
}
