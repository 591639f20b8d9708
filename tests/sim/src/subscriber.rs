//! Subscribers, in a replica's process or behind a remote client. Each must get exactly the
//! [journal](crate::journal)'s events of its topic, or be told truthfully why not (rules F2 to F4).
//!
//! They stall, and resume from their stored position after a restart or on another replica. The
//! local ones also outlive a recovery or a restore.

use crate::coverage::{Coverage, Scenario};
use crate::journal::Place;
use crate::machine::Ledger;
use crate::random::{Random, per_mille};
use crate::run::{is_member, served};
use crate::shape::{MS, NamedShape};
use crate::world::{World, WorldEvent};
use bytes::{Buf, Bytes};
use quorate_replica::{Event, Failure, Feed, Position, Reason};

/// How often local subscribers look at their feeds.
const TICK: u64 = 10 * MS;

/// What a subscriber is checked against.
pub(crate) struct Facts<'a> {
    pub(crate) ledger: &'a Ledger,
    pub(crate) shape: &'a NamedShape,
    /// The ledger of the cluster that this one has replaced.
    pub(crate) former: Option<&'a Ledger>,
}

pub(crate) struct Subscriber {
    topic: String,
    position: Position,
    /// The event at `position`: its index in the topic, and its payload.
    last: Option<(usize, Bytes)>,
    feed: Option<Feed>,
    /// Whether the feed has returned an event, and whether an earlier one has.
    has_received: (bool, bool),
    stalled_until: u64,
    /// Whether its feeds go through a client, which waits through every outage.
    is_remote: bool,
    random: Random,
}

fn place_of(position: Position) -> Place {
    let mut bytes = &position.to_bytes()[..];
    (bytes.get_u64_le(), bytes.get_u32_le())
}

impl Subscriber {
    /// `None` if the run has no topics.
    pub(crate) fn draw(shape: &NamedShape, is_remote: bool, random: &mut Random) -> Option<Self> {
        let index = random.below(shape.topics.len().max(1) as u64) as usize;
        Some(Self {
            topic: shape.topics.get(index)?.clone(),
            position: Position::START,
            last: None,
            feed: None,
            has_received: (false, false),
            stalled_until: 0,
            is_remote,
            random: Random::new(random.word()),
        })
    }

    /// Drops the feed, as when the process ends.
    pub(crate) fn unsubscribe(&mut self) {
        self.feed = None;
        self.has_received = (false, self.last.is_some());
    }

    /// Subscribes after the stored position, unless there is a feed.
    pub(crate) fn resume(
        &mut self,
        coverage: &mut Coverage,
        subscribe: impl FnOnce(&str, Position) -> Feed,
    ) {
        if self.feed.is_none() {
            let stored = self.position.to_string().parse().expect("a position can be read back");
            self.feed = Some(subscribe(&self.topic, stored));
            if self.has_received.1 {
                coverage.inject(Scenario::SubscriberResumes);
            }
        }
    }

    /// Takes the events that have arrived, unless it is stalled. It only stalls `with_faults`.
    pub(crate) fn read(
        &mut self,
        now: u64,
        with_faults: bool,
        facts: &Facts<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        if with_faults && now >= self.stalled_until && self.random.chance(facts.shape.stall_chance)
        {
            self.stalled_until = now + self.random.exponential(700 * MS);
            coverage.inject(Scenario::SubscriberFallsBehind);
        }
        if with_faults && now < self.stalled_until {
            return Ok(());
        }
        // It may stop in the middle of a page, and resume from there.
        let count = if with_faults { self.random.pick(&[1, 3, 1_000]) } else { usize::MAX };
        for _ in 0..count {
            let before = self.position;
            let checked = match self.feed.as_mut().and_then(|feed| feed.try_next().transpose()) {
                None => break,
                Some(Ok(event)) => self.on_event(event, facts, coverage),
                Some(Err(failure)) => self.on_failure(failure, facts, coverage),
            };
            checked.map_err(|what| format!("{what} ({}, before at {before})", self.name()))?;
        }
        Ok(())
    }

    fn name(&self) -> String {
        let kind = if self.is_remote { "remote" } else { "local" };
        format!("a {kind} subscriber of {:?} after {}", self.topic, self.position)
    }

    /// Whether what it has received is not part of this cluster's history.
    fn is_undone(&self, ledger: &Ledger) -> bool {
        let events = ledger.journal.events(&self.topic);
        self.last.as_ref().is_some_and(|(index, payload)| {
            events.get(*index) != Some(&(place_of(self.position), payload.clone()))
        })
    }

    /// The index in the topic of the event that it must get next.
    fn next_index(&self, ledger: &Ledger) -> usize {
        let events = ledger.journal.events(&self.topic);
        events.partition_point(|(place, _)| *place <= place_of(self.position))
    }

    fn on_event(
        &mut self,
        Event { position, payload, .. }: Event,
        facts: &Facts<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        if self.is_undone(facts.ledger) {
            return Err("F3: the feed goes on, although its last event was undone".into());
        }
        let index = self.next_index(facts.ledger);
        let expected = facts.ledger.journal.events(&self.topic).get(index);
        let received = (place_of(position), payload);
        if expected != Some(&received) {
            return Err(format!("F2: the next event is {expected:?}, not {received:?}"));
        }
        if self.has_received == (false, true) {
            coverage.observe(Scenario::SubscriberResumes);
        }
        self.has_received.0 = true;
        (self.position, self.last) = (position, Some((index, received.1)));
        Ok(())
    }

    fn on_failure(
        &mut self,
        failure: Failure,
        Facts { ledger, shape, former }: &Facts<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let (Failure::Rejected(reason) | Failure::Unknown(reason)) = failure;
        let journal = &ledger.journal;
        let is_true = match reason {
            Reason::EventsTrimmed { resume } => {
                coverage.observe(Scenario::SubscriberFallsBehind);
                let events = journal.events(&self.topic);
                let index = events.binary_search_by_key(&place_of(resume), |(place, _)| *place);
                let index = index.ok().filter(|index| *index >= self.next_index(ledger));
                // Events are dropped a page at a time, which is a sixteenth of the limit.
                let is_due =
                    8 * journal.event_bytes_from(resume.slot().0) > 7 * shape.event_bytes_max;
                let is_true = index.is_some() && is_due && !self.is_undone(ledger);
                self.last = index.map(|index| (index, events[index].1.clone()));
                self.position = resume;
                is_true
            }
            Reason::EventsUndone { resume } => {
                coverage.inject_and_observe(Scenario::EventsUndone);
                // What it keeps must be the same in both histories.
                let is_shared = |former: &Ledger| {
                    let [old, new] = [&former.journal, journal].map(|it| {
                        let events = it.events(&self.topic);
                        &events[..events.partition_point(|(place, _)| *place <= place_of(resume))]
                    });
                    old == new
                };
                let is_true =
                    former.is_some_and(is_shared) && self.position.slot().0 > ledger.proven;
                (self.position, self.last) = (resume, None);
                is_true
            }
            Reason::ForeignPosition => {
                let is_true = former.is_some() && !journal.has_events_through(ledger.inherited);
                (self.position, self.last) = (Position::START, None);
                is_true
            }
            Reason::ProtocolTooOld => {
                journal.expected.begins_old && self.position == Position::START
            }
            _ => !(self.is_remote && self.has_received.0),
        };
        self.unsubscribe();
        if is_true { Ok(()) } else { Err(format!("F2: the feed fails without cause: {reason:?}")) }
    }

    /// What it lacks, if it is not up to date.
    pub(crate) fn lacking(&self, ledger: &Ledger) -> Option<String> {
        if self.is_undone(ledger) {
            return Some(format!("F3: {} is not told that events were undone", self.name()));
        }
        let (place, _) = ledger.journal.events(&self.topic).get(self.next_index(ledger))?;
        Some(format!("F4: {} does not get the event at {place:?}", self.name()))
    }
}

/// A subscriber that moves from the process of one replica to that of another.
pub(crate) struct LocalSubscriber {
    pub(crate) subscriber: Subscriber,
    /// The replica of its feed, and that replica's process.
    at: Option<(usize, u64)>,
}

impl LocalSubscriber {
    pub(crate) fn draw(shape: &NamedShape, random: &mut Random) -> Option<Self> {
        Some(Self { subscriber: Subscriber::draw(shape, false, random)?, at: None })
    }
}

impl World {
    pub(crate) fn step_local_subscribers(&mut self) {
        self.queue.schedule(self.now + TICK, WorldEvent::Subscribers);
        let with_faults = !self.clients.is_stopped;
        let mut nodes: Vec<usize> = match with_faults {
            true => (0..self.shape.nodes).collect(),
            false => served(self).into_iter().filter(|node| is_member(self, *node)).collect(),
        };
        let process = |node: usize| {
            let replica = &self.replicas[node];
            replica.process.as_ref().filter(|_| !replica.is_former)
        };
        nodes.retain(|node| process(*node).is_some());
        let Some(shape) = self.shape.named.as_ref().filter(|_| !nodes.is_empty()) else { return };

        let ledger = self.ledger.lock();
        let former = self.former.as_ref().map(|former| former.ledger.lock());
        let facts = Facts { ledger: &ledger, shape, former: former.as_deref() };
        let checked = self.subscribers.iter_mut().try_for_each(|local| {
            let LocalSubscriber { subscriber, at } = local;
            let stays = at.is_some_and(|(node, epoch)| {
                nodes.contains(&node) && process(node).is_some_and(|it| it.epoch == epoch)
            });
            if !stays || with_faults && subscriber.random.chance(per_mille(20)) {
                subscriber.unsubscribe();
            }
            let node = subscriber.random.pick(&nodes);
            subscriber.resume(&mut self.coverage, |topic, after| {
                let process = process(node).expect("the replica is running");
                *at = Some((node, process.epoch));
                process.handle.subscribe_to(topic, after)
            });
            subscriber.read(self.now, with_faults, &facts, &mut self.coverage)
        });
        drop((ledger, former));
        if let Err(what) = checked {
            self.fail(what);
        }
    }
}
