//! The subscriptions of one connection.
//!
//! The client sees one sequence: messages in the order of their positions, and between them the
//! confirmations of each round (`rounds.rs`) at its position. A subscription collects messages from
//! its request until the confirmation of its end. Those are sent for which it is confirmed.

use super::mailbox::{Delivery, Disconnected, Mailbox};
use super::{Broker, Kind, Request, Round};
use bytes::Bytes;
use quorate_store::Args;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Maximum number of subscriptions of one connection.
const SUBSCRIPTIONS_MAX: usize = 65_536;
/// Size of the unconfirmed requests at which a connection accepts no further one.
const UNCONFIRMED_BYTES_MAX: usize = 256 << 10;

/// A subscription that collects messages.
#[derive(Debug, Default)]
struct Subscription {
    is_confirmed: bool,
    /// The number of unconfirmed requests for it.
    requests: usize,
}

/// A connection with subscriptions. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscriber {
    broker: Arc<Broker>,
    number: u64,
    mailbox: Arc<Mailbox>,
    /// For each [`Kind`], the subscriptions, and the number of those that are confirmed.
    subscriptions: [BTreeMap<Bytes, Subscription>; 3],
    confirmed: [usize; 3],
    /// The unconfirmed rounds, the requests of the next one, and the size of both.
    rounds: VecDeque<Round>,
    requests: Vec<Request>,
    unconfirmed_bytes: usize,
}

impl Subscriber {
    /// A subscriber without subscriptions.
    pub(crate) fn new(broker: Arc<Broker>) -> Self {
        let number = {
            let mut registry = broker.registry();
            registry.subscribers += 1;
            registry.subscribers
        };
        Self {
            broker,
            number,
            mailbox: Arc::default(),
            subscriptions: Default::default(),
            confirmed: [0; 3],
            rounds: VecDeque::new(),
            requests: Vec::new(),
            unconfirmed_bytes: 0,
        }
    }

    /// Adds a request for subscriptions to the next round.
    pub(crate) fn subscribe(&mut self, kind: Kind, names: Args<'_>) {
        let names = names.iter().map(|name| self.register(kind, name)).collect();
        self.push(Request::Subscribe { kind, names });
    }

    /// Adds a request for the end of subscriptions to the next round. No name stands for all.
    pub(crate) fn unsubscribe(&mut self, kind: Kind, names: Args<'_>) {
        let is_all = names.is_empty();
        let names = match is_all {
            true => self.names(kind).cloned().collect(),
            false => names.iter().map(Bytes::copy_from_slice).collect(),
        };
        self.push(Request::Unsubscribe { kind, names, is_all });
    }

    fn push(&mut self, request: Request) {
        self.unconfirmed_bytes += request.bytes();
        self.requests.push(request);
    }

    /// Collects the messages for `name`, unless that exceeds a limit.
    fn register(&mut self, kind: Kind, name: &[u8]) -> Option<Bytes> {
        let name = Bytes::copy_from_slice(name);
        if !self.subscriptions[kind as usize].contains_key(&name) {
            if self.subscriptions.iter().map(BTreeMap::len).sum::<usize>() >= SUBSCRIPTIONS_MAX {
                return None;
            }
            // What a lagging replica applies before the read must not fill the mailbox.
            let since = self.broker.position() + 1;
            let subscriber = (self.number, Arc::clone(&self.mailbox));
            if !self.broker.change(|registry| registry.add(kind, name.clone(), subscriber, since)) {
                return None;
            }
        }
        self.subscriptions[kind as usize].entry(name.clone()).or_default().requests += 1;
        Some(name)
    }

    /// Whether requests wait for [`Subscriber::begin_round`].
    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Begins a round with the requests so far. `read` answers one query linearizably.
    pub(crate) fn begin_round<F: Future<Output = Option<Bytes>> + Send>(
        &mut self,
        read: impl Fn(Bytes) -> F + Send + Sync + 'static,
    ) {
        let broker = Arc::clone(&self.broker);
        let subscriber = (self.number, Arc::clone(&self.mailbox));
        let requests = std::mem::take(&mut self.requests).into();
        let round = Round::spawn(broker, subscriber, requests, self.rounds.back_mut(), read);
        self.rounds.push_back(round);
        self.unconfirmed_bytes += Round::BYTES;
    }

    /// The oldest round, if it is complete and the messages before it are taken. Each of its names
    /// must be passed to [`Subscriber::confirm`] or [`Subscriber::end`].
    pub(crate) fn take_round(&mut self) -> Option<Round> {
        let round = self.rounds.pop_front_if(|round| {
            round.is_complete() && !self.mailbox.has_message_below(round.position())
        })?;
        let bytes: usize = round.requests.iter().map(Request::bytes).sum();
        self.unconfirmed_bytes -= Round::BYTES + bytes;
        Some(round)
    }

    /// A request for this subscription is confirmed to the client.
    pub(crate) fn confirm(&mut self, kind: Kind, name: &Bytes) {
        self.update(kind, name, |subscription| {
            subscription.requests -= 1;
            subscription.is_confirmed = true;
        });
    }

    /// The end of a subscription is confirmed to the client, if there was one.
    pub(crate) fn end(&mut self, kind: Kind, name: &Bytes) {
        self.update(kind, name, |subscription| subscription.is_confirmed = false);
    }

    fn update(&mut self, kind: Kind, name: &Bytes, change: impl FnOnce(&mut Subscription)) {
        let subscriptions = &mut self.subscriptions[kind as usize];
        let Some(subscription) = subscriptions.get_mut(name) else { return };
        self.confirmed[kind as usize] -= usize::from(subscription.is_confirmed);
        change(subscription);
        self.confirmed[kind as usize] += usize::from(subscription.is_confirmed);

        if !subscription.is_confirmed && subscription.requests == 0 {
            subscriptions.remove(name);
            self.broker.change(|registry| registry.remove(kind, name, self.number));
        }
    }

    /// The size of the unconfirmed requests; 0 without any.
    pub(crate) fn unconfirmed_bytes(&self) -> usize {
        self.unconfirmed_bytes
    }

    /// Whether another request may follow the unconfirmed ones.
    pub(crate) fn has_room(&self) -> bool {
        self.unconfirmed_bytes < UNCONFIRMED_BYTES_MAX
    }

    /// The channels or patterns that are subscribed or requested.
    pub(crate) fn names(&self, kind: Kind) -> impl ExactSizeIterator<Item = &Bytes> {
        self.subscriptions[kind as usize].keys()
    }

    pub(crate) fn is_confirmed(&self, kind: Kind, name: &[u8]) -> bool {
        self.subscriptions[kind as usize].get(name).is_some_and(|it| it.is_confirmed)
    }

    /// The number of confirmed subscriptions of one kind.
    pub(crate) fn count_of(&self, kind: Kind) -> usize {
        self.confirmed[kind as usize]
    }

    /// The number that a confirmation of this kind shows. Shard channels are counted apart.
    pub(crate) fn count_beside(&self, kind: Kind) -> usize {
        let shards = self.count_of(Kind::Shard);
        if kind == Kind::Shard { shards } else { self.count() - shards }
    }

    /// The number of confirmed subscriptions.
    pub(crate) fn count(&self) -> usize {
        self.confirmed.iter().sum()
    }

    /// Takes the next messages that precede all unconfirmed rounds, after those of the last call
    /// were sent. Only those of confirmed subscriptions are for the client.
    ///
    /// # Errors
    /// If the subscriber missed messages.
    pub(crate) fn take_messages(&self) -> Result<Vec<Delivery>, Disconnected> {
        let end = self.rounds.front().map_or(u64::MAX, Round::position);
        self.mailbox.take(end, &self.broker.mailbox_bytes)
    }

    /// Resolves when there may be a confirmation or messages to take.
    pub(crate) async fn has_messages(&self) {
        self.mailbox.has_messages.notified().await;
    }

    /// Resolves when the connection must be closed.
    pub(crate) async fn is_disconnected(&self) {
        self.mailbox.is_disconnected.notified().await;
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.broker.change(|registry| {
            for kind in Kind::ALL {
                self.names(kind).for_each(|name| registry.remove(kind, name, self.number));
            }
        });
        // Return this mailbox's part of the shared limit: first for the waiting messages, then for
        // those that were taken last.
        self.mailbox.disconnect(&self.broker.mailbox_bytes);
        let _ = self.take_messages();
    }
}
