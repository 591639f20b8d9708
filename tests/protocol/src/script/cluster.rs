//! A test cluster made of consensus cores, disks and a network. It processes one event at a time
//! and checks every invariant after each event.

use super::ledger::Ledger;
use super::network::{Channel, Network};
use super::replica::{Read, Replica, bootstrap};
use super::show;
use bytes::Bytes;
use quorate_consensus::trace::Trace;
use quorate_consensus::{
    Accept, Change, Configurations, Incarnation, Message, Nanos, NodeId, Paxos, RoleName, Settings,
    Slot, Value, ValueKind,
};
use std::collections::BTreeMap;

/// Number of deliveries after which an active cluster counts as a livelock.
const SETTLE_MAX: usize = 20_000;

/// Maximum number of trace lines that are kept without deliveries.
const TRACE_MAX: usize = 1_000;

/// Options of a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of voters, with IDs from 1 on.
    pub nodes: u16,
    /// Number of other replicas that can become members.
    pub spares: u16,
    /// Seed of the election timeouts of 200 to 400 ms. Without a seed they are fixed: 200 ms for
    /// the first of `order`, and 20 ms more for each further one.
    pub seed: Option<u64>,
    /// Replicas in the order of their election timeouts.
    pub order: Vec<NodeId>,
    /// See [`Settings::cache_bytes_max`].
    pub cache_bytes_max: usize,
    /// See [`Settings::catch_up_bytes`].
    pub catch_up_bytes: u32,
    /// See [`Settings::window_slots_max`].
    pub window_slots_max: u64,
    /// Approximate payload bytes per record.
    pub record_bytes: usize,
    /// The replica with the highest priority.
    pub prefers: Option<NodeId>,
    /// See [`Settings::commit_notice_delay`]. 0 by default: rows announce commits at once.
    pub commit_notice_delay: Nanos,
    /// See [`Settings::campaign_delay_max`]. 25 ms by default, so that a script can act between
    /// the failure of a link and the election.
    pub campaign_delay_max: Nanos,
    /// See [`Settings::lease`].
    pub lease: Nanos,
    /// See [`Settings::clock_drift_ppm`].
    pub clock_drift_ppm: u32,
    /// See [`Settings::quiesce_after_heartbeats`].
    pub quiesce_after_heartbeats: u32,
    /// Number of rows in flight per channel. With more than one, old rows may arrive late.
    pub rows_max: usize,
    /// Where all replicas record their steps.
    pub steps: Trace,
}

impl Options {
    /// The defaults for `nodes` voters.
    #[must_use]
    pub fn new(nodes: u16) -> Self {
        Self {
            nodes,
            spares: 0,
            seed: None,
            order: Vec::new(),
            cache_bytes_max: 1 << 20,
            catch_up_bytes: 1 << 16,
            window_slots_max: 1024,
            record_bytes: 4096,
            prefers: None,
            commit_notice_delay: Nanos(0),
            campaign_delay_max: Nanos::from_millis(25),
            lease: Nanos(0),
            clock_drift_ppm: 1_000,
            quiesce_after_heartbeats: 0,
            rows_max: 1,
            steps: Trace::default(),
        }
    }

    fn settings(&self, node: NodeId) -> Settings {
        let mut settings = Settings::new(node, Incarnation(u64::from(node.0)));
        settings.commit_notice_delay = self.commit_notice_delay;
        settings.campaign_delay_max = self.campaign_delay_max;
        settings.trace = self.steps.clone();
        settings.cache_bytes_max = self.cache_bytes_max;
        settings.priority += u8::from(self.prefers == Some(node));
        settings.lease = self.lease;
        settings.clock_drift_ppm = self.clock_drift_ppm;
        settings.quiesce_after_heartbeats = self.quiesce_after_heartbeats;
        settings.catch_up_bytes = self.catch_up_bytes;
        settings.window_slots_max = self.window_slots_max;
        // Initial members are configured with each other, and spares with all replicas.
        let told_of = if node.0 <= self.nodes { self.nodes } else { self.nodes + self.spares };
        settings.contacts = (1..=told_of).map(NodeId).collect();
        match self.seed {
            Some(seed) => settings.seed = seed.wrapping_mul(31).wrapping_add(u64::from(node.0)),
            None => {
                let rung = self.order.iter().position(|other| *other == node);
                let rung = rung.unwrap_or(usize::from(node.0) - 1) as u64;
                settings.election_timeout_min = Nanos::from_millis(200 + 20 * rung);
                settings.election_timeout_max = settings.election_timeout_min;
            }
        }
        settings
    }
}

/// Commands with this text.
#[must_use]
pub fn value_of(text: &str) -> Value {
    Value::new(ValueKind::Commands, Bytes::copy_from_slice(text.as_bytes()))
}

/// A cluster under test.
#[derive(Debug)]
pub struct Cluster {
    pub(super) now: Nanos,
    pub(super) replicas: BTreeMap<NodeId, Replica>,
    pub(super) network: Network,
    pub(super) ledger: Ledger,
    pub(super) configurations: Configurations,
    pub(super) record_bytes: usize,
    pub(super) trace: Vec<String>,
    /// Whether deliveries are traced, in addition to notices.
    pub(super) chatty: bool,
    /// Whether the trace is written to standard error at once, so that a panic does not lose it.
    pub(super) aloud: bool,
    pub(super) delivered: BTreeMap<&'static str, u64>,
}

impl Cluster {
    /// All replicas run and all links are up. Nothing has been delivered.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        let all = options.nodes + options.spares;
        let nodes: Vec<NodeId> = (1..=all).map(NodeId).collect();
        let replica = |node: &NodeId| (*node, Replica::new(options.settings(*node)));
        let configurations = bootstrap(options.nodes);
        let mut cluster = Self {
            now: Nanos(0),
            replicas: nodes.iter().map(replica).collect(),
            network: Network::new(&nodes, options.rows_max),
            ledger: Ledger::new(configurations.latest().clone()),
            configurations,
            record_bytes: options.record_bytes,
            trace: Vec::new(),
            chatty: true,
            aloud: false,
            delivered: BTreeMap::new(),
        };
        for node in nodes {
            cluster.restart(node, Slot(u64::MAX));
        }
        cluster.trace.clear();
        cluster
    }

    /// All replicas.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.replicas.keys().copied().collect()
    }

    /// The replica `node`.
    #[must_use]
    pub fn replica(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.get(&node)
    }

    /// Mutable access, for fault injection.
    pub fn replica_mut(&mut self, node: NodeId) -> Option<&mut Replica> {
        self.replicas.get_mut(&node)
    }

    /// The network.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Mutable access, for fault injection.
    pub fn network_mut(&mut self) -> &mut Network {
        &mut self.network
    }

    /// The history of the cluster.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Takes the trace lines.
    pub fn take_trace(&mut self) -> Vec<String> {
        std::mem::take(&mut self.trace)
    }

    /// Whether deliveries are traced, in addition to notices.
    pub fn set_chatty(&mut self, chatty: bool) {
        self.chatty = chatty;
    }

    /// Sets whether the trace is written to standard error at once.
    pub fn set_aloud(&mut self, aloud: bool) {
        self.aloud = aloud;
    }

    /// Delivered control messages by kind.
    #[must_use]
    pub fn delivered(&self) -> &BTreeMap<&'static str, u64> {
        &self.delivered
    }

    /// Adds a line to the trace.
    pub fn note(&mut self, line: String) {
        if self.aloud {
            eprintln!("{:>10?} {line}", self.now);
        } else if self.chatty || self.trace.len() < TRACE_MAX {
            self.trace.push(line);
        }
    }

    /// Adds a line to the trace, if deliveries are traced.
    pub fn chat(&mut self, line: impl FnOnce() -> String) {
        if self.chatty {
            self.note(line());
        }
    }

    /// Takes the violated invariants.
    pub fn take_violations(&mut self) -> Vec<String> {
        self.ledger.take_violations()
    }

    /// The replicas that consider themselves leaders.
    #[must_use]
    pub fn leaders(&self) -> Vec<NodeId> {
        let leads =
            |replica: &&Replica| replica.core().is_some_and(|core| core.role() == RoleName::Leader);
        self.replicas.values().filter(leads).map(|replica| replica.node).collect()
    }
}

/// Events at one replica.
impl Cluster {
    /// Passes an event to a replica and handles all effects. None if the replica is stopped.
    pub fn event<R>(
        &mut self,
        node: NodeId,
        event: impl FnOnce(&mut Paxos, Nanos) -> R,
    ) -> Option<R> {
        let now = self.now;
        let replica = self.replicas.get_mut(&node).filter(|replica| replica.runs())?;
        let core = &mut replica.epoch.as_mut()?.core;
        // A replica does this in every event loop iteration. Not all events carry the time, so a
        // quiescent core would otherwise wake up with a stale clock.
        core.update_time(now);
        let answer = event(core, now);
        self.drain(node);
        Some(answer)
    }

    /// Proposes a value. Returns whether the replica accepted it.
    pub fn propose(&mut self, node: NodeId, text: &str) -> bool {
        let value = value_of(text);
        let slot = self.event(node, |core, _| core.propose(value)).flatten();
        match slot {
            Some(slot) => self.chat(|| format!("{node:?} proposes {slot:?} [{text}]")),
            None => self.chat(|| format!("{node:?} refuses [{text}]")),
        }
        slot.is_some()
    }

    /// Starts a linearizable read. Returns its ticket.
    pub fn read(&mut self, node: NodeId) -> Option<u64> {
        let floor = self.ledger.commit_max();
        let now = self.now;
        let replica = self.replicas.get_mut(&node).filter(|replica| replica.runs())?;
        let epoch = replica.epoch.as_mut()?;
        let ticket = epoch.core.read_index(now);
        epoch.reads.push_back(Read { ticket, floor });
        epoch.core.start_reads();
        self.chat(|| format!("{node:?} reads, ticket {ticket}, at least {floor:?}"));
        self.drain(node);
        Some(ticket)
    }

    /// Makes the first `count` persists of a replica durable, unless it is stopped.
    pub fn persist(&mut self, node: NodeId, count: usize) {
        if !self.replicas.get(&node).is_some_and(Replica::runs) {
            return;
        }
        let Some(number) = self.write_disk(node, count) else { return };
        self.event(node, |core, _| core.on_persisted(number));
    }
}

/// Deliveries and time.
impl Cluster {
    /// Delivers the next item of a channel. Returns false if there is none, or the receiver is
    /// stopped.
    pub fn deliver(&mut self, from: NodeId, to: NodeId, channel: Channel) -> bool {
        if !self.replicas.get(&to).is_some_and(Replica::runs) {
            return false;
        }
        match channel {
            Channel::Control => self.deliver_control(from, to),
            Channel::Records => self.deliver_record(from, to),
            Channel::Row => self.deliver_row(from, to),
        }
    }

    fn deliver_control(&mut self, from: NodeId, to: NodeId) -> bool {
        let channels = self.network.channels_mut(from, to);
        let Some(queued) = channels.and_then(|channels| channels.control.pop_front()) else {
            return false;
        };
        let line = if self.chatty { show::message(&queued.item) } else { String::new() };
        *self.delivered.entry(show::kind(&queued.item)).or_default() += 1;
        if self.network.is_current(from, to, queued.incarnation) {
            self.chat(|| format!("{from:?} -> {to:?} {line}"));
            self.inject_message(from, to, queued.item);
        } else {
            self.chat(|| format!("{from:?} -> {to:?} {line} (of an older incarnation: ignored)"));
        }
        true
    }

    /// Passes a message from `from` to a replica.
    pub fn inject_message(&mut self, from: NodeId, to: NodeId, message: Message) {
        self.event(to, |core, now| core.on_message(now, from, message));
    }

    fn deliver_record(&mut self, from: NodeId, to: NodeId) -> bool {
        let channels = self.network.channels_mut(from, to);
        let Some(queued) = channels.and_then(|channels| channels.records.pop_front()) else {
            return false;
        };
        let line = if self.chatty { show::accept(&queued.item) } else { String::new() };
        self.chat(|| format!("{from:?} => {to:?} {line}"));
        self.inject_record(from, to, queued.item);
        // The ring has capacity again.
        if self.replicas.get(&from).is_some_and(Replica::runs) {
            self.drain(from);
        }
        true
    }

    /// Passes a record to a replica. A gap resets the link.
    pub fn inject_record(&mut self, from: NodeId, to: NodeId, mut accept: Accept) {
        let outcome = self.event(to, |core, now| core.on_accept(now, from, &mut accept));
        if let Some(Err(gap)) = outcome {
            self.note(format!("{to:?} resets the link to {from:?}: {gap}"));
            self.bring_down(from, to);
            self.bring_up(from, to);
        }
    }

    fn deliver_row(&mut self, from: NodeId, to: NodeId) -> bool {
        let Some(channels) = self.network.channels_mut(from, to) else { return false };
        let Some(queued) = channels.rows.pop_front() else { return false };
        let before = channels.row_delivered.replace(queued.item).unwrap_or_default();
        if self.chatty
            && let Some(news) = show::row_news(&before, &queued.item)
        {
            self.chat(|| format!("{from:?} => {to:?} row{news}"));
        }
        self.event(to, |core, now| core.on_row(now, from, queued.item));
        true
    }

    /// Delivers everything in the order of sending.
    pub fn settle(&mut self) {
        for _ in 0..SETTLE_MAX {
            let able = self
                .network
                .deliverable()
                .filter(|(_, _, to, _)| self.replicas.get(to).is_some_and(Replica::runs));
            let Some((_, from, to, channel)) = able.min() else { return };
            self.deliver(from, to, channel);
        }
        self.ledger.violation(format!(
            "livelock: messages are still in flight after {SETTLE_MAX} deliveries"
        ));
    }

    /// The current time.
    #[must_use]
    pub fn now(&self) -> Nanos {
        self.now
    }

    /// Advances the time, and runs the timers of `nodes`.
    pub fn tick(&mut self, by: Nanos, nodes: &[NodeId]) {
        self.now = self.now + by;
        for &node in nodes {
            self.event(node, Paxos::on_time);
        }
    }

    /// Advances the time, runs all timers when they are due, and delivers everything at once.
    pub fn run(&mut self, by: Nanos) {
        let end = self.now + by;
        loop {
            let due = self.replicas.values().filter(|replica| replica.runs());
            let due = due.filter_map(|replica| replica.core().map(Paxos::poll_timeout)).min();
            let Some(due) = due.filter(|due| *due <= end) else { break };
            self.now = self.now.max(due);
            for node in self.nodes() {
                let is_due = self.replicas.get(&node).and_then(Replica::core);
                if is_due.is_some_and(|core| core.poll_timeout() <= self.now) {
                    let next = self.event(node, |core, now| {
                        core.on_time(now);
                        core.poll_timeout()
                    });
                    if next.is_some_and(|next| next <= self.now) {
                        self.ledger.violation(format!(
                            "{node:?} ran its timers, but its deadline is still in the past"
                        ));
                        return;
                    }
                }
            }
            self.settle();
        }
        self.now = end;
    }
}

/// Faults.
impl Cluster {
    /// Crashes a replica. It loses its volatile state, and its links break.
    pub fn crash(&mut self, node: NodeId) {
        let Some(replica) = self.replicas.get_mut(&node) else { return };
        replica.epoch = None;
        replica.paused = false;
        for peer in self.nodes() {
            self.bring_down(node, peer);
        }
    }

    /// Restarts a replica from its disk, with a commit slot of at most `commit_max`.
    pub fn restart(&mut self, node: NodeId, commit_max: Slot) {
        let now = self.now;
        let configurations = self.configurations.clone();
        let Some(replica) = self.replicas.get_mut(&node) else { return };
        if replica.epoch.is_some() || replica.log_failed {
            return;
        }
        replica.start(&configurations, commit_max, now);
        for peer in self.nodes() {
            self.bring_up(node, peer);
        }
        self.drain(node);
    }

    /// Fails the disk of a replica permanently.
    pub fn fail_log(&mut self, node: NodeId) {
        if let Some(replica) = self.replicas.get_mut(&node) {
            replica.log_failed = true;
        }
        self.event(node, |core, _| core.on_log_failure());
    }

    /// Connects or disconnects a pair.
    pub fn set_link(&mut self, a: NodeId, b: NodeId, wanted: bool) {
        self.network.want(a, b, wanted);
        if wanted {
            self.bring_up(a, b);
        } else {
            self.bring_down(a, b);
        }
    }

    /// Breaks a link and restores it.
    pub fn reset_link(&mut self, a: NodeId, b: NodeId) {
        self.bring_down(a, b);
        self.bring_up(a, b);
    }

    /// Stalls or continues one direction of a link.
    pub fn stall(&mut self, from: NodeId, to: NodeId, stalled: bool) {
        if let Some(channels) = self.network.channels_mut(from, to) {
            channels.stalled = stalled;
        }
    }

    /// Whether `a` has `b` as a peer.
    fn wants(&self, a: NodeId, b: NodeId) -> bool {
        let core = self.replicas.get(&a).and_then(Replica::core);
        core.is_some_and(|core| core.peer_nodes().any(|peer| peer == b))
    }

    /// Updates the links of a replica after its peers changed.
    pub(super) fn follow_members(&mut self, node: NodeId) {
        let Some(epoch) = self.replicas.get_mut(&node).and_then(|replica| replica.epoch.as_mut())
        else {
            return;
        };
        let version = epoch.core.members_version();
        if epoch.members_seen.replace(version) == Some(version) {
            return;
        }
        for peer in self.nodes() {
            if self.wants(node, peer) {
                self.bring_up(node, peer);
            } else {
                self.bring_down(node, peer);
            }
        }
    }

    /// Proposes a membership change. Returns whether the replica accepted it.
    pub fn change(&mut self, node: NodeId, change: &Change) -> bool {
        match self.event(node, |core, _| core.propose_configuration(change)) {
            Some(Ok(slot)) => {
                self.chat(|| format!("{node:?} proposes members at {slot:?}"));
                true
            }
            Some(Err(rejection)) => {
                self.chat(|| format!("{node:?} refuses: {rejection}"));
                false
            }
            None => false,
        }
    }

    fn bring_down(&mut self, a: NodeId, b: NodeId) {
        if a != b && self.network.bring_down(a, b) {
            self.link_event(a, b, |core, now, peer| {
                core.on_link_down(now, peer);
                core.on_disconnected(now, peer);
            });
        }
    }

    fn bring_up(&mut self, a: NodeId, b: NodeId) {
        let live = |node| self.replicas.get(&node).is_some_and(|replica| replica.epoch.is_some());
        let joined = live(a) && live(b) && self.wants(a, b) && self.wants(b, a);
        if a != b && joined && self.network.bring_up(a, b) {
            self.link_event(a, b, |core, now, peer| core.on_link_up(now, peer));
        }
    }

    /// Reports a link event to both ends. A paused process handles the effects when it continues.
    fn link_event(&mut self, a: NodeId, b: NodeId, tell: impl Fn(&mut Paxos, Nanos, NodeId)) {
        let now = self.now;
        for (node, peer) in [(a, b), (b, a)] {
            if let Some(core) = self.core_mut(node) {
                tell(core, now, peer);
                if self.replicas.get(&node).is_some_and(Replica::runs) {
                    self.drain(node);
                }
            }
        }
    }
}
