//! One connection's subscriptions.
//!
//! The client sees a single ordered stream of messages. Subscription changes are handled in groups
//! called rounds (see `rounds.rs`), and each round's confirmations are inserted into the stream at
//! the point where the round takes effect. A subscription collects messages from the moment it is
//! requested until its unsubscribe is confirmed, but we only send the messages that fall after the
//! subscribe confirmation.

use super::mailbox::{Delivery, Disconnected, Mailbox};
use super::{Broker, Kind, Request, Round};
use bytes::Bytes;
use quorate_store::Args;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Maximum number of subscriptions of one connection.
const SUBSCRIPTIONS_MAX: usize = 65_536;
/// A connection stops accepting requests once its unconfirmed ones reach this size.
const UNCONFIRMED_BYTES_MAX: usize = 256 << 10;

/// A subscription that collects messages.
#[derive(Debug, Default)]
struct Subscription {
    is_confirmed: bool,
    /// The number of unconfirmed requests for this subscription.
    requests: usize,
}

/// A connection's subscriptions. Dropping this unsubscribes from all of them.
#[derive(Debug)]
pub(crate) struct Subscriber {
    broker: Arc<Broker>,
    number: u64,
    mailbox: Arc<Mailbox>,
    /// For each [`Kind`], the subscriptions and how many of them are confirmed.
    subscriptions: [BTreeMap<Bytes, Subscription>; 3],
    confirmed: [usize; 3],
    /// The unconfirmed rounds, the requests for the next round, and their combined size.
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

    /// Adds a subscribe request to the next round.
    pub(crate) fn subscribe(&mut self, kind: Kind, names: Args<'_>) {
        let names = names.iter().map(|name| self.register(kind, name)).collect();
        self.push(Request::Subscribe { kind, names });
    }

    /// Adds an unsubscribe request to the next round. An empty `names` means all subscriptions.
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

    /// Starts collecting messages for `name`. Returns `None` if that would exceed a limit.
    fn register(&mut self, kind: Kind, name: &[u8]) -> Option<Bytes> {
        let name = Bytes::copy_from_slice(name);
        if !self.subscriptions[kind as usize].contains_key(&name) {
            if self.subscriptions.iter().map(BTreeMap::len).sum::<usize>() >= SUBSCRIPTIONS_MAX {
                return None;
            }
            // Old messages that a lagging replica applies before the read must not fill up the
            // mailbox.
            let since = self.broker.position() + 1;
            let subscriber = (self.number, Arc::clone(&self.mailbox));
            if !self.broker.change(|registry| registry.add(kind, name.clone(), subscriber, since)) {
                return None;
            }
        }
        self.subscriptions[kind as usize].entry(name.clone()).or_default().requests += 1;
        Some(name)
    }

    /// Whether any requests are waiting for [`Subscriber::begin_round`].
    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Starts a round with the requests collected so far. `read` must answer one query
    /// linearizably.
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

    /// Takes the oldest round if it is complete and all earlier messages have been taken. The
    /// caller must pass each of its names to [`Subscriber::confirm`] or [`Subscriber::end`].
    pub(crate) fn take_round(&mut self) -> Option<Round> {
        let round = self.rounds.pop_front_if(|round| {
            round.is_complete() && !self.mailbox.has_message_below(round.position())
        })?;
        let bytes: usize = round.requests.iter().map(Request::bytes).sum();
        self.unconfirmed_bytes -= Round::BYTES + bytes;
        Some(round)
    }

    /// Records that a subscribe request has been confirmed to the client.
    pub(crate) fn confirm(&mut self, kind: Kind, name: &Bytes) {
        self.update(kind, name, |subscription| {
            subscription.requests -= 1;
            subscription.is_confirmed = true;
        });
    }

    /// Records that an unsubscribe request has been confirmed to the client, and removes the
    /// subscription if it existed.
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

    /// The total size of the unconfirmed requests, which is 0 if there are none.
    pub(crate) fn unconfirmed_bytes(&self) -> usize {
        self.unconfirmed_bytes
    }

    /// Whether there is capacity for another unconfirmed request.
    pub(crate) fn has_space(&self) -> bool {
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

    /// The subscription count to show in a confirmation of this kind. Shard channels are counted
    /// separately.
    pub(crate) fn count_for_confirmation(&self, kind: Kind) -> usize {
        let shards = self.count_of(Kind::Shard);
        if kind == Kind::Shard { shards } else { self.count() - shards }
    }

    /// The number of confirmed subscriptions.
    pub(crate) fn count(&self) -> usize {
        self.confirmed.iter().sum()
    }

    /// Takes the next messages that come before all unconfirmed rounds. Call this only after the
    /// previous messages have been sent, and only pass on those that belong to confirmed
    /// subscriptions.
    ///
    /// # Errors
    /// Fails if the subscriber missed messages.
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
        // Release this mailbox's share of the global limit, first for the queued messages and then
        // for the ones that were taken last.
        self.mailbox.disconnect(&self.broker.mailbox_bytes);
        let _ = self.take_messages();
    }
}
