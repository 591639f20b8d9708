//! The cluster as a [`Model`]: its events and their effects.

use crate::bounds::{Bounds, Rows};
use crate::history::History;
use crate::node::{JUMP, Node, member};
use quorate_consensus::{
    Accept, Ballot, Change, Configuration, Message, NodeId, Paxos, Persist, Row, Slot, Value,
    ValueKind,
};
use stateright::{Model, Property};
use std::cmp::Ordering;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// The model: replicas 1 to 3.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The bounds.
    pub bounds: Bounds,
}

/// A sent message. It can be delivered at any later time.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub struct Packet {
    from: u16,
    to: u16,
    load: Load,
}

#[derive(Clone, PartialEq, Eq, Debug, Hash)]
enum Load {
    Message(Message),
    Record(Accept),
}

impl Load {
    /// Catch-up messages. A lost one is sent again, and none is duplicated here.
    fn comes_once(&self) -> bool {
        matches!(
            self,
            Self::Message(
                Message::CatchUpRequest { .. }
                    | Message::CatchUpReply { .. }
                    | Message::Behind { .. }
            )
        )
    }
}

/// One state of the cluster.
#[derive(Clone)]
pub struct State {
    nodes: [Arc<Node>; Bounds::REPLICAS],
    /// Sorted by digest.
    network: Vec<(u64, Arc<Packet>)>,
    /// Rows in flight, oldest first, by sender and receiver.
    rows: [[Vec<Row>; Bounds::REPLICAS]; Bounds::REPLICAS],
    /// Sender and receiver pairs with a row in the current epoch. They determine which rows can
    /// have an effect.
    connected: [[bool; Bounds::REPLICAS]; Bounds::REPLICAS],
    campaigns: [u8; Bounds::REPLICAS],
    commands: u8,
    crashes: u8,
    changed: bool,
    history: History,
    /// The violation. Such a state is not expanded.
    wrong: Option<Wrong>,
}

#[derive(Clone, Debug, Hash)]
enum Wrong {
    /// Two values are chosen for a slot.
    Agreement(String),
    /// A commit slot covers a slot that is not chosen.
    Commit(String),
    /// A promise decreased.
    Promise(String),
    /// A contract of the core was violated.
    Contract(String),
}

/// An event.
#[derive(Clone, PartialEq, Eq)]
pub enum Action {
    /// A replica starts an election.
    Campaign(u16),
    /// A message arrives.
    Deliver(u64, Arc<Packet>),
    /// The newest row arrives, or an older one at this index.
    Row(u16, u16, usize),
    /// A leader proposes a command.
    Command(u16),
    /// A leader proposes the membership change.
    Change(u16),
    /// A persist becomes durable.
    Flush(u16),
    /// A replica restarts.
    Crash(u16),
}

impl fmt::Debug for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Campaign(node) => write!(f, "n{node} campaigns"),
            Self::Deliver(_, packet) => {
                let Packet { from, to, load } = &**packet;
                write!(f, "n{from} to n{to}: {load:?}")
            }
            Self::Row(from, to, place) => write!(f, "row {place} of n{from} reaches n{to}"),
            Self::Command(node) => write!(f, "n{node} proposes a command"),
            Self::Change(node) => write!(f, "n{node} proposes the change"),
            Self::Flush(node) => write!(f, "a persist of n{node} is durable"),
            Self::Crash(node) => write!(f, "n{node} stops and starts again"),
        }
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for node in &self.nodes {
            let paxos = &node.paxos;
            let vote = paxos.vote();
            let commit = paxos.commit_slot();
            let role = paxos.role();
            let log: Vec<String> =
                node.disk.log.iter().map(|entry| format!("{:?}", entry.ballot)).collect();
            writeln!(
                f,
                "{:?} {role} promised {:?} vote {vote:?} commit {commit:?} disk {log:?}",
                node.member.node,
                paxos.promised()
            )?;
        }
        write!(f, "chosen {:?} wrong {:?}", self.history.chosen(), self.wrong)
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for node in &self.nodes {
            node.digest.hash(hasher);
        }
        for (digest, _) in &self.network {
            digest.hash(hasher);
        }
        for row in self.rows.iter().flatten().flatten() {
            row.canonical().hash(hasher);
        }
        for list in self.rows.iter().flatten() {
            list.len().hash(hasher);
        }
        // States with different possible events are distinct.
        self.connected.hash(hasher);
        (self.campaigns, self.commands, self.crashes, self.changed).hash(hasher);
        (&self.history, &self.wrong).hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

fn place(node: u16) -> usize {
    usize::from(node) - 1
}

fn number(node: NodeId) -> u16 {
    node.0
}

impl State {
    /// The digest of everything that determines later events.
    pub(crate) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    fn node(&self, node: u16) -> &Node {
        &self.nodes[place(node)]
    }

    fn send(&mut self, from: u16, to: u16, load: Load) {
        let packet = Packet { from, to, load };
        let mut hasher = DefaultHasher::new();
        packet.hash(&mut hasher);
        let digest = hasher.finish();
        if let Err(at) = self.network.binary_search_by_key(&digest, |(digest, _)| *digest) {
            self.network.insert(at, (digest, Arc::new(packet)));
        }
    }

    /// Whether every chosen value is on a quorum of disks.
    fn has_durable_quorums(&self) -> bool {
        self.history.chosen().iter().enumerate().all(|(index, value)| {
            let deciding = self.history.deciding(Slot(index as u64 + 1));
            deciding.is_quorum(|member| {
                let entry = self.node(number(member.node)).disk.log.get(index);
                entry.is_some_and(|entry| entry.value == *value)
            })
        })
    }

    fn has_one_configuration_per_slot(&self) -> bool {
        self.nodes.iter().all(|node| {
            let open = node.paxos.commit_slot().next();
            *node.paxos.configurations().at(open) == self.history.deciding(open)
        })
    }

    /// Removes messages that can have no effect. States that differ only in them are equal.
    fn prune(&mut self) {
        let mut network = std::mem::take(&mut self.network);
        network.retain(|(_, packet)| self.matters(packet));
        self.network = network;
    }

    fn matters(&self, packet: &Packet) -> bool {
        let sender = self.node(packet.from);
        let receiver = self.node(packet.to);
        let promised = receiver.disk.promised;
        match &packet.load {
            // A promise matters to a candidate, and a Nack to the owner of the ballot.
            Load::Message(Message::Promise { ballot, .. } | Message::Values { ballot, .. }) => {
                receiver.prepares(*ballot)
            }
            Load::Message(Message::Nack { ballot, .. }) => receiver.uses(*ballot),
            Load::Message(Message::Fetch { ballot, .. }) => sender.prepares(*ballot),
            // An acceptor with this promise would only repeat its answer.
            Load::Message(Message::Prepare { ballot, .. }) => match promised.cmp(ballot) {
                Ordering::Less => true,
                Ordering::Equal => sender.prepares(*ballot),
                Ordering::Greater => sender.uses(*ballot),
            },
            Load::Message(Message::Lead { ballot, .. }) => promised <= *ballot,
            Load::Message(_) => true,
            Load::Record(record) => match promised.cmp(&record.ballot) {
                Ordering::Less => true,
                // All values are accepted and durable, and the commit slot is known.
                Ordering::Equal => {
                    let (ballot, slot) = receiver.paxos.vote();
                    let voted = ballot == record.ballot && slot >= record.last();
                    !voted || receiver.paxos.commit_slot() < record.commit_slot
                }
                Ordering::Greater => sender.uses(record.ballot),
            },
        }
    }

    fn contracts_hold(&self) -> bool {
        !matches!(self.wrong, Some(Wrong::Contract(_)))
    }

    /// Whether a replica has finalized the membership change.
    fn has_finalized_change(&self) -> bool {
        self.nodes.iter().any(|node| {
            let known = node.paxos.configurations();
            let latest = known.latest();
            latest.id > 1 && latest.finalized && known.latest_slot() <= node.paxos.commit_slot()
        })
    }
}

impl Cluster {
    /// Runs `event` at `node`, and handles the effects.
    fn at(&self, state: &mut State, node: u16, event: impl FnOnce(&mut Node, &mut State)) {
        let mut held = Arc::clone(&state.nodes[place(node)]);
        let before = held.paxos.promised();
        let durable = held.disk.promised;
        {
            let node = Arc::make_mut(&mut held);
            event(node, state);
            self.settle(node, state);
            node.seal();
        }
        if held.paxos.promised() < before || held.disk.promised < durable {
            let what = format!("{node}: from {before:?} to {:?}", held.paxos.promised());
            state.wrong.get_or_insert(Wrong::Promise(what));
        }
        state.nodes[place(node)] = held;
    }

    /// Handles all effects of a node.
    fn settle(&self, node: &mut Node, state: &mut State) {
        let me = number(node.member.node);
        loop {
            let mut any = node.emit();
            if !self.bounds.slow_disks {
                while node.may_flush() {
                    Self::flush(node, state);
                    any = true;
                }
            }
            while let Some((to, message)) = node.paxos.poll_message() {
                if let Message::Promise { ballot, .. } = &message
                    && *ballot > node.disk.promised
                {
                    let what = format!("{me} sent a promise of {ballot:?} that is not durable");
                    state.wrong.get_or_insert(Wrong::Promise(what));
                }
                state.send(me, number(to), Load::Message(message));
                any = true;
            }
            while let Some(read) = node.paxos.poll_log_read() {
                let entries = node.read_log(read);
                node.paxos.on_log_read(read, entries);
                any = true;
            }
            any |= Self::apply(node, state);
            for peer in 1..=Bounds::REPLICAS as u16 {
                while let Some(record) = next_record(&node.paxos, NodeId(peer)) {
                    node.paxos.shipped(NodeId(peer), record.last());
                    state.send(me, peer, Load::Record(record));
                    any = true;
                }
            }
            if !any {
                break;
            }
        }
        while node.paxos.poll_notice().is_some() {}
        if self.bounds.rows == Rows::Late {
            for peer in (1..=Bounds::REPLICAS as u16).filter(|peer| *peer != me) {
                let row = node.paxos.row(NodeId(peer));
                let published = &mut state.rows[place(me)][place(peer)];
                if published.last().map(Row::canonical) != Some(row.canonical()) {
                    published.push(row);
                }
            }
        }
    }

    fn flush(node: &mut Node, state: &mut State) {
        if let Some(Persist::Entry(entry)) = node.flush()
            && let Err(two) = state.history.accept(node.member, &entry)
        {
            state.wrong.get_or_insert(Wrong::Agreement(two));
        }
    }

    /// Applies the committed values of the node, and compares them with the chosen ones.
    fn apply(node: &mut Node, state: &mut State) -> bool {
        let commit = node.paxos.commit_slot();
        if node.paxos.applied_slot() >= commit {
            return false;
        }
        let chosen = state.history.chosen();
        if commit.0 > chosen.len() as u64 {
            let what = format!("{:?} takes {commit:?} for chosen", node.member.node);
            state.wrong.get_or_insert(Wrong::Commit(what));
        } else {
            while let Some((slot, value)) = node.paxos.next_to_apply() {
                if chosen[slot.0 as usize - 1] != *value {
                    let what = format!("{:?} applies {value:?} in {slot:?}", node.member.node);
                    state.wrong.get_or_insert(Wrong::Commit(what));
                }
                node.paxos.on_applied(slot);
            }
        }
        // After a restart earlier slots come from the disk.
        node.paxos.on_applied(commit);
        true
    }

    fn campaign(&self, state: &mut State, node: u16) -> bool {
        state.campaigns[place(node)] += 1;
        // The round is above all earlier ones. A candidate with a lower ballot is unaware of the
        // higher one, so that the order of both elections can be exchanged.
        let rounds: u8 = state.campaigns.iter().sum();
        let seen = Ballot { round: u64::from(rounds) - 1, node: NodeId(node) };
        let mut asked = Vec::new();
        self.at(state, node, |node, state| {
            let news = Message::Nack { ballot: Ballot::ZERO, promised: seen };
            node.paxos.on_message(node.now, other_than(node.member.node), news);
            // The first timer makes a leader step down, and the second starts the election.
            while node.paxos.promised().round <= seen.round && asked.is_empty() {
                let led = node.paxos.is_leader();
                jump(node);
                node.paxos.on_time(node.now);
                asked = take_pre_votes(node, state);
                if !led {
                    break;
                }
            }
        });
        for (to, message) in asked {
            let mut answers = Vec::new();
            self.at(state, number(to), |voter, state| {
                voter.paxos.on_message(voter.now, NodeId(node), message.clone());
                answers = take_pre_votes(voter, state);
                if refuses(&answers) {
                    // The replica was in contact with a leader: lets an election timeout pass.
                    jump(voter);
                    voter.paxos.on_message(voter.now, NodeId(node), message);
                    answers = take_pre_votes(voter, state);
                }
                hear_all(voter);
            });
            for (_, answer) in answers {
                self.at(state, node, |node, _| node.paxos.on_message(node.now, to, answer));
            }
        }
        self.at(state, node, |node, _| hear_all(node));
        let ballot = state.node(node).paxos.promised();
        ballot.round > seen.round && state.node(node).uses(ballot)
    }

    fn deliver(&self, state: &mut State, packet: &Packet) {
        let from = NodeId(packet.from);
        self.at(state, packet.to, |node, _| match &packet.load {
            Load::Message(message) => node.paxos.on_message(node.now, from, message.clone()),
            Load::Record(record) => {
                // A gap would reset the link. Here the missing records are still in flight.
                let _ = node.paxos.on_accept(node.now, from, &mut record.clone());
            }
        });
    }

    fn deliver_row(&self, state: &mut State, from: u16, to: u16, at: usize) {
        let row = match self.bounds.rows {
            Rows::Fresh => state.node(from).paxos.row(NodeId(to)),
            Rows::Late => {
                let published = &mut state.rows[place(from)][place(to)];
                published.drain(..at);
                published[0]
            }
        };
        state.connected[place(from)][place(to)] = true;
        self.at(state, to, |node, _| node.paxos.on_row(node.now, NodeId(from), row));
    }

    fn crash(&self, state: &mut State, node: u16) {
        state.crashes += 1;
        // Links have epochs, so that messages to a replica do not arrive after its restart.
        state.network.retain(|(_, packet)| packet.to != node);
        for peer in (1..=Bounds::REPLICAS as u16).filter(|peer| *peer != node) {
            for (one, other) in [(node, peer), (peer, node)] {
                state.rows[place(one)][place(other)].clear();
                state.connected[place(one)][place(other)] = false;
            }
        }
        let promised = state.node(node).disk.promised;
        let disk = state.node(node).disk.clone();
        let fresh = Node::start(&self.bounds, member(node), disk);
        if fresh.paxos.promised() < promised {
            state.wrong.get_or_insert(Wrong::Promise(format!("{node} forgot {promised:?}")));
        }
        state.nodes[place(node)] = Arc::new(fresh);
        self.link(state, node);
        for peer in (1..=Bounds::REPLICAS as u16).filter(|peer| *peer != node) {
            self.at(state, peer, |peer, _| {
                peer.paxos.on_link_down(peer.now, NodeId(node));
                peer.paxos.on_link_up(peer.now, NodeId(node));
            });
        }
    }

    fn link(&self, state: &mut State, node: u16) {
        self.at(state, node, |node, _| {
            for peer in 1..=Bounds::REPLICAS as u16 {
                node.paxos.on_link_up(node.now, NodeId(peer));
            }
        });
    }

    fn take(&self, state: &mut State, action: &Action) -> bool {
        match action {
            Action::Campaign(node) => return self.campaign(state, *node),
            Action::Deliver(digest, packet) => {
                if packet.load.comes_once() {
                    state.network.retain(|(held, _)| held != digest);
                }
                self.deliver(state, packet);
            }
            Action::Row(from, to, at) => self.deliver_row(state, *from, *to, *at),
            Action::Command(node) => {
                let ballot = state.node(*node).paxos.promised();
                let slot = state.node(*node).paxos.last_slot().next();
                let bytes = format!("{ballot} {slot}").into_bytes();
                let value = Value { kind: ValueKind::Commands, checksum: 0, bytes: bytes.into() };
                let mut done = false;
                state.commands += 1;
                self.at(state, *node, |node, _| done = node.paxos.propose(value).is_some());
                return done;
            }
            Action::Change(node) => {
                let voters = self.bounds.change.iter().flatten().copied().map(NodeId).collect();
                let change = Change { voters, ..Change::default() };
                let mut done = false;
                state.changed = true;
                self.at(state, *node, |node, _| {
                    done = node.paxos.propose_configuration(&change).is_ok();
                });
                return done;
            }
            Action::Flush(node) => self.at(state, *node, Self::flush),
            Action::Crash(node) => self.crash(state, *node),
        }
        true
    }

    fn first(&self) -> State {
        let nodes = [1, 2, 3].map(|node| Arc::new(Node::new(&self.bounds, node)));
        let voters = self.bounds.voters.iter().map(|node| member(*node)).collect();
        let mut state = State {
            nodes,
            network: Vec::new(),
            rows: Default::default(),
            connected: Default::default(),
            campaigns: [0; Bounds::REPLICAS],
            commands: 0,
            crashes: 0,
            changed: false,
            history: History::new(Configuration::of_voters(1, voters)),
            wrong: None,
        };
        for node in 1..=Bounds::REPLICAS as u16 {
            self.link(&mut state, node);
        }
        // All replicas have exchanged rows, so that all positions are known.
        for (from, to) in pairs() {
            let row = state.node(from).paxos.row(NodeId(to));
            state.connected[place(from)][place(to)] = true;
            self.at(&mut state, to, |node, _| node.paxos.on_row(node.now, NodeId(from), row));
        }
        state
    }

    /// Whether the row of `from` can affect `to`: a vote or a promise can affect a leader, and a
    /// commit slot a replica that accepted values of the leader.
    fn has_news(state: &State, from: u16, to: u16) -> bool {
        let sender = &state.node(from).paxos;
        let receiver = &state.node(to).paxos;
        if receiver.is_leader() {
            let ballot = receiver.promised();
            let commit = receiver.commit_slot();
            let vote = |row: Row| {
                (row.accepted_slot > commit).then_some((row.accepted_ballot, row.accepted_slot))
            };
            let says = |row: Row| (row.promised > ballot, vote(row));
            let known = receiver.peer_row(NodeId(from));
            let row = sender.row(NodeId(to));
            return !state.connected[place(from)][place(to)]
                || known.is_none_or(|(known, _)| says(known) != says(row));
        }
        sender.is_leader()
            && sender.commit_slot() > receiver.commit_slot()
            && receiver.ballot() == sender.promised()
    }
}

fn pairs() -> impl Iterator<Item = (u16, u16)> {
    let nodes = 1..=Bounds::REPLICAS as u16;
    nodes
        .clone()
        .flat_map(move |from| nodes.clone().map(move |to| (from, to)))
        .filter(|(from, to)| from != to)
}

/// The next record for `peer`, with one value.
fn next_record(paxos: &Paxos, peer: NodeId) -> Option<Accept> {
    let shipment = paxos.next_shipment(peer, 1)?;
    Some(Accept {
        ballot: shipment.ballot,
        first: shipment.first,
        // Only rows carry the commit slot.
        commit_slot: Slot::ZERO,
        values: shipment.values().cloned().collect(),
    })
}

fn other_than(node: NodeId) -> NodeId {
    NodeId(if node.0 == 1 { 2 } else { 1 })
}

/// Advances the clock of this replica beyond every timeout.
fn jump(node: &mut Node) {
    node.now = node.now + JUMP;
    node.paxos.update_time(node.now);
}

/// Heartbeats continued during this time: connected peers remain in contact.
fn hear_all(node: &mut Node) {
    for peer in (1..=Bounds::REPLICAS as u16).map(NodeId).filter(|peer| *peer != node.member.node) {
        if let Some((row, _)) = node.paxos.peer_row(peer) {
            node.paxos.on_row(node.now, peer, row);
        }
    }
}

/// Removes and returns pre-votes and their answers, and sends all other messages.
fn take_pre_votes(node: &mut Node, state: &mut State) -> Vec<(NodeId, Message)> {
    let mut taken = Vec::new();
    while let Some((to, message)) = node.paxos.poll_message() {
        if matches!(message, Message::PreVote { .. } | Message::PreVoteReply { .. }) {
            taken.push((to, message));
        } else if !matches!(message, Message::CatchUpRequest { .. }) {
            // Catch-up requests are lost, since a timer repeats them.
            state.send(number(node.member.node), number(to), Load::Message(message));
        }
    }
    taken
}

fn refuses(answers: &[(NodeId, Message)]) -> bool {
    let no = |message: &Message| matches!(message, Message::PreVoteReply { granted: false, .. });
    answers.iter().any(|(_, message)| no(message))
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.first()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.wrong.is_some() {
            return;
        }
        for (index, node) in state.nodes.iter().enumerate() {
            let number = index as u16 + 1;
            let first = state.campaigns.iter().all(|count| *count == 0);
            if state.campaigns[index] < self.bounds.campaigns[index] && (!first || index == 0) {
                actions.push(Action::Campaign(number));
            }
            if node.may_flush() {
                actions.push(Action::Flush(number));
            }
            if state.crashes < self.bounds.crashes {
                actions.push(Action::Crash(number));
            }
            if node.paxos.is_leader() && node.paxos.last_slot().0 < self.bounds.slots {
                if state.commands < self.bounds.commands
                    && node.paxos.commit_slot() < node.paxos.last_slot()
                {
                    actions.push(Action::Command(number));
                }
                if self.bounds.change.is_some() && !state.changed {
                    actions.push(Action::Change(number));
                }
            }
        }
        for (from, to) in pairs() {
            match self.bounds.rows {
                Rows::Fresh if Self::has_news(state, from, to) => {
                    actions.push(Action::Row(from, to, 0));
                }
                Rows::Fresh => {}
                Rows::Late => {
                    let count = state.rows[place(from)][place(to)].len();
                    actions.extend((0..count).map(|at| Action::Row(from, to, at)));
                }
            }
        }
        for (digest, packet) in &state.network {
            actions.push(Action::Deliver(*digest, Arc::clone(packet)));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let taken = catch_unwind(AssertUnwindSafe(|| self.take(&mut next, &action)));
        match taken {
            Ok(true) => {
                next.prune();
                Some(next)
            }
            Ok(false) => None,
            Err(panic) => {
                let text = panic.downcast_ref::<String>().cloned();
                let text = text.or_else(|| panic.downcast_ref::<&str>().map(|&text| text.into()));
                let mut next = state.clone();
                next.wrong = Some(Wrong::Contract(text.unwrap_or_default()));
                Some(next)
            }
        }
    }

    fn within_boundary(&self, state: &State) -> bool {
        state.nodes.iter().all(|node| node.paxos.last_slot().0 <= self.bounds.last_slot)
    }

    fn format_action(&self, action: &Action) -> String {
        format!("{action:?}")
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("one chosen value per slot", |_, state: &State| {
                !matches!(state.wrong, Some(Wrong::Agreement(_)))
            }),
            Property::always("commit slots cover chosen slots only", |_, state: &State| {
                !matches!(state.wrong, Some(Wrong::Commit(_)))
            }),
            Property::always("chosen values are durable on a quorum", |_, state: &State| {
                state.has_durable_quorums()
            }),
            Property::always("one configuration per slot", |_, state: &State| {
                state.has_one_configuration_per_slot()
            }),
            Property::always("promises only grow", |_, state: &State| {
                !matches!(state.wrong, Some(Wrong::Promise(_)))
            }),
            Property::always("contracts hold", |_, state: &State| state.contracts_hold()),
            Property::sometimes("a slot is chosen", |_, state: &State| {
                !state.history.chosen().is_empty()
            }),
        ];
        if self.bounds.change.is_some() {
            properties.push(Property::sometimes(
                "a membership change is finalized",
                |_, state: &State| state.has_finalized_change(),
            ));
        }
        properties
    }
}
