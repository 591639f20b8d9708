//! The network for scripts. Nothing is delivered until the script says so.
//!
//! Each ordered pair of replicas has the channels that the transport contract describes. Control
//! messages arrive in order, records arrive in order, and each row overwrites the previous one (see
//! `rows_max`). Channels are not ordered relative to each other, so a row may arrive before records
//! that were sent earlier. When a link breaks, it loses everything in flight and later reconnects
//! in a new epoch.

use quorate_consensus::{Accept, Message, NodeId, Row};
use std::collections::{BTreeMap, VecDeque};

/// Capacity of a ring, in records.
const RECORDS_MAX: usize = 32;

/// An item in flight.
#[derive(Clone, Debug)]
pub struct InFlight<T> {
    /// The position in the order of all sent items.
    pub order: u64,
    /// The epoch of the link at the time of sending.
    pub incarnation: u64,
    /// The item.
    pub item: T,
}

/// One direction of a link.
#[derive(Clone, Debug, Default)]
pub struct Channels {
    /// The control channel.
    pub control: VecDeque<InFlight<Message>>,
    /// The ring of records.
    pub records: VecDeque<InFlight<Accept>>,
    /// Rows in flight, at most `rows_max`.
    pub rows: VecDeque<InFlight<Row>>,
    /// The newest row sent in this epoch.
    pub row_posted: Option<Row>,
    /// The newest row delivered in this epoch.
    pub row_delivered: Option<Row>,
    /// Whether delivery is stalled: an undetected network failure.
    pub stalled: bool,
    /// Messages that the last reset lost, and that a faulty network may still deliver.
    pub ghosts: Vec<InFlight<Message>>,
}

/// The state that both ends of a link share.
#[derive(Clone, Copy, Debug, Default)]
struct Link {
    /// Whether the link comes up when both ends run.
    wanted: bool,
    up: bool,
    incarnation: u64,
}

/// A channel of a pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Channel {
    /// Control messages.
    Control,
    /// Records.
    Records,
    /// Rows.
    Row,
}

/// All links.
#[derive(Clone, Debug, Default)]
pub struct Network {
    links: BTreeMap<(NodeId, NodeId), Link>,
    channels: BTreeMap<(NodeId, NodeId), Channels>,
    posted: u64,
    /// Maximum number of rows in flight per channel. Another one overwrites the newest.
    rows_max: usize,
}

fn unordered(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    if a < b { (a, b) } else { (b, a) }
}

impl Network {
    /// Links between all `nodes`, initially down, with at most `rows_max` rows in flight on each.
    #[must_use]
    pub fn new(nodes: &[NodeId], rows_max: usize) -> Self {
        let mut network = Self { rows_max, ..Self::default() };
        for &a in nodes {
            for &b in nodes.iter().filter(|b| **b != a) {
                network.channels.insert((a, b), Channels::default());
                network.links.insert(unordered(a, b), Link { wanted: true, ..Link::default() });
            }
        }
        network
    }

    /// The channels from `from` to `to`.
    #[must_use]
    pub fn channels(&self, from: NodeId, to: NodeId) -> Option<&Channels> {
        self.channels.get(&(from, to))
    }

    /// Mutable access, for fault injection.
    pub fn channels_mut(&mut self, from: NodeId, to: NodeId) -> Option<&mut Channels> {
        self.channels.get_mut(&(from, to))
    }

    /// All ordered pairs.
    pub fn pairs(&self) -> impl Iterator<Item = (NodeId, NodeId)> + '_ {
        self.channels.keys().copied()
    }

    /// Whether the link is up.
    #[must_use]
    pub fn is_up(&self, a: NodeId, b: NodeId) -> bool {
        self.links.get(&unordered(a, b)).is_some_and(|link| link.up)
    }

    /// Whether the link is up while both ends run.
    #[must_use]
    pub fn is_wanted(&self, a: NodeId, b: NodeId) -> bool {
        self.links.get(&unordered(a, b)).is_some_and(|link| link.wanted)
    }

    /// Sets whether a pair may connect. The caller brings the link up or down.
    pub fn want(&mut self, a: NodeId, b: NodeId, wanted: bool) {
        if let Some(link) = self.links.get_mut(&unordered(a, b)) {
            link.wanted = wanted;
        }
    }

    /// Brings a link up in a new epoch. Returns whether it was down.
    pub fn bring_up(&mut self, a: NodeId, b: NodeId) -> bool {
        let Some(link) = self.links.get_mut(&unordered(a, b)) else { return false };
        if link.up || !link.wanted {
            return false;
        }
        link.up = true;
        link.incarnation += 1;
        true
    }

    /// Breaks a link, and drops everything in flight. Returns whether it was up.
    pub fn bring_down(&mut self, a: NodeId, b: NodeId) -> bool {
        let Some(link) = self.links.get_mut(&unordered(a, b)) else { return false };
        if !link.up {
            return false;
        }
        link.up = false;
        for pair in [(a, b), (b, a)] {
            if let Some(channels) = self.channels.get_mut(&pair) {
                let ghosts = channels.control.drain(..).collect();
                let stalled = channels.stalled;
                *channels = Channels { ghosts, stalled, ..Channels::default() };
            }
        }
        true
    }

    fn stamp<T>(&mut self, from: NodeId, to: NodeId, item: T) -> InFlight<T> {
        self.posted += 1;
        let incarnation = self.links.get(&unordered(from, to)).map_or(0, |link| link.incarnation);
        InFlight { order: self.posted, incarnation, item }
    }

    /// Sends a control message. It is lost if the link is down.
    pub fn post_control(&mut self, from: NodeId, to: NodeId, message: Message) {
        if self.is_up(from, to) {
            let message = self.stamp(from, to, message);
            if let Some(channels) = self.channels.get_mut(&(from, to)) {
                channels.control.push_back(message);
            }
        }
    }

    /// Whether a record can be sent now.
    #[must_use]
    pub fn has_credit(&self, from: NodeId, to: NodeId) -> bool {
        self.is_up(from, to)
            && self
                .channels
                .get(&(from, to))
                .is_some_and(|channels| channels.records.len() < RECORDS_MAX)
    }

    /// Sends a record.
    pub fn post_record(&mut self, from: NodeId, to: NodeId, accept: Accept) {
        let accept = self.stamp(from, to, accept);
        if let Some(channels) = self.channels.get_mut(&(from, to)) {
            channels.records.push_back(accept);
        }
    }

    /// Sends a row, which overwrites the newest one if too many are in flight. Returns the previous
    /// row of this epoch.
    pub fn post_row(&mut self, from: NodeId, to: NodeId, row: Row) -> Option<Row> {
        let posted = self.stamp(from, to, row);
        let channels = self.channels.get_mut(&(from, to))?;
        if channels.rows.len() >= self.rows_max {
            channels.rows.pop_back();
        }
        channels.rows.push_back(posted);
        channels.row_posted.replace(row)
    }

    /// Redelivers the messages that the last reset lost, ahead of all others, as a faulty network
    /// might. Returns how many there were.
    pub fn raise_ghosts(&mut self, from: NodeId, to: NodeId) -> usize {
        let Some(channels) = self.channels.get_mut(&(from, to)) else { return 0 };
        let ghosts = std::mem::take(&mut channels.ghosts);
        let count = ghosts.len();
        for ghost in ghosts.into_iter().rev() {
            channels.control.push_front(ghost);
        }
        count
    }

    /// Whether `incarnation` is the current epoch of the link.
    #[must_use]
    pub fn is_current(&self, from: NodeId, to: NodeId, incarnation: u64) -> bool {
        self.links
            .get(&unordered(from, to))
            .is_some_and(|link| link.up && link.incarnation == incarnation)
    }

    /// The next item of each channel, with its position in the order of sending.
    pub fn deliverable(&self) -> impl Iterator<Item = (u64, NodeId, NodeId, Channel)> + '_ {
        self.channels.iter().filter(|(_, channels)| !channels.stalled).flat_map(
            |(&(from, to), channels)| {
                let control =
                    channels.control.front().map(|item| (item.order, from, to, Channel::Control));
                let record =
                    channels.records.front().map(|item| (item.order, from, to, Channel::Records));
                let row = channels.rows.front().map(|item| (item.order, from, to, Channel::Row));
                [control, record, row].into_iter().flatten()
            },
        )
    }
}
