//! This replica's subscriptions, indexed by channel and pattern, and delivery to their mailboxes.
//!
//! The broker protects the registry with a single lock. A subscription is registered in two steps.
//! First, `add` makes it collect messages as soon as its request is parsed, so that it misses none.
//! Then, once its position is known (see `rounds.rs`), `set_counted` makes it visible to `PUBLISH`,
//! to `PUBSUB` and to the reports that are sent to the other replicas.

use super::Kind;
use super::mailbox::{Delivery, Mailbox, MailboxBytes, Message};
use super::notifications::Notifications;
use bytes::Bytes;
use quorate_store::{PackedItems, Subscriptions as Reported, glob};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum size of the names of all subscriptions.
pub(super) const NAME_BYTES_MAX: usize = 64 << 20;
/// The maximum length of a name. A report is also cut off at this many bytes, or at the maximum
/// number of names below.
const REPORT_BYTES: usize = 256 << 10;
const REPORT_NAMES: usize = 2_000;
/// The per-subscription overhead that we count in addition to the name.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 256;
/// The step budget for matching one channel against all patterns, about two milliseconds. The steps
/// that each pattern gets in the first round come on top of this.
const MATCH_STEPS_MAX: u64 = 500_000;
const FIRST_ROUND_STEPS: u64 = 64;
/// The prefix of all keyspace notification channels.
const KEY_EVENTS: &[u8] = b"__key";

#[derive(Debug)]
struct Subscription {
    mailbox: Arc<Mailbox>,
    /// The position of the first message to collect. The connection drops any messages that come
    /// before the confirmation.
    since: u64,
    /// Whether the subscription is in effect, meaning that we have passed the position of its
    /// `SUBSCRIBE` but not of an `UNSUBSCRIBE`.
    is_counted: bool,
}

/// The subscriptions to one name, keyed by subscriber ID.
type Subscriptions = BTreeMap<u64, Subscription>;

/// All subscriptions.
#[derive(Debug, Default)]
pub(super) struct Registry {
    channels: BTreeMap<Bytes, Subscriptions>,
    patterns: BTreeMap<Bytes, Subscriptions>,
    shard_channels: BTreeMap<Bytes, Subscriptions>,
    /// For each [`Kind`], the number of subscriptions in effect per name. Pending subscriptions are
    /// not counted, because a client that has seen a subscriber expects its next message to be
    /// delivered.
    counts: [BTreeMap<Bytes, usize>; 3],
    pub(super) name_bytes: usize,
    /// How many times all subscribers have been disconnected.
    pub(super) gaps: u64,
    /// The number of subscribers so far.
    pub(super) subscribers: u64,
    /// The number of subscriptions that have started or ended so far.
    pub(super) changes: u64,
    /// The names whose counts have changed since they were last reported. `None` before the first
    /// report.
    unreported: Option<BTreeSet<(Kind, Bytes)>>,
}

/// Subscriber counts to send to the other replicas.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) counts: PackedItems,
    /// Set if this report leaves no names unreported. Holds the number of changes so far and the
    /// number of names of each kind.
    pub(super) completes: Option<(u64, [usize; 3])>,
}

impl Registry {
    /// Takes the next report. If `is_reset` is set, reporting starts over with all names.
    pub(super) fn take_report(&mut self, is_reset: bool) -> Report {
        let mut unreported = self.unreported.take().unwrap_or_default();
        if is_reset {
            let names = |kind| self.counts(kind).keys().map(move |name| (kind, name.clone()));
            unreported = Kind::ALL.into_iter().flat_map(names).collect();
        }

        let mut counts = PackedItems::default();
        while counts.bytes() < REPORT_BYTES
            && counts.count() < REPORT_NAMES
            && let Some((kind, name)) = unreported.pop_first()
        {
            let count = self.count(kind, &name);
            Reported::push_count(&mut counts, &name, kind, count);
        }
        let name_counts = self.counts.each_ref().map(BTreeMap::len);
        let completes = unreported.is_empty().then_some((self.changes, name_counts));
        self.unreported = Some(unreported);
        Report { counts, completes }
    }

    fn set_count(&mut self, kind: Kind, name: &Bytes, count: usize) {
        match count {
            0 => self.counts[kind as usize].remove(name),
            _ => self.counts[kind as usize].insert(name.clone(), count),
        };
        self.changes += 1;
        if let Some(unreported) = &mut self.unreported {
            unreported.insert((kind, name.clone()));
        }
    }

    pub(super) fn counts(&self, kind: Kind) -> &BTreeMap<Bytes, usize> {
        &self.counts[kind as usize]
    }

    pub(super) fn count(&self, kind: Kind, name: &[u8]) -> usize {
        self.counts(kind).get(name).copied().unwrap_or(0)
    }

    fn names_mut(&mut self, kind: Kind) -> &mut BTreeMap<Bytes, Subscriptions> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shard_channels,
        }
    }

    /// Adds a new subscription, which collects messages starting at position `since` but is not
    /// counted yet. Returns `false` if there are too many subscriptions.
    pub(super) fn add(
        &mut self,
        kind: Kind,
        name: Bytes,
        (subscriber, mailbox): (u64, Arc<Mailbox>),
        since: u64,
    ) -> bool {
        let bytes = name.len() + SUBSCRIPTION_OVERHEAD_BYTES;
        if self.name_bytes + bytes > NAME_BYTES_MAX || name.len() > REPORT_BYTES {
            return false;
        }
        self.name_bytes += bytes;
        let subscription = Subscription { mailbox, since, is_counted: false };
        self.names_mut(kind).entry(name).or_default().insert(subscriber, subscription);
        true
    }

    /// Sets whether a subscription is counted. Does nothing if it doesn't exist.
    pub(super) fn set_counted(&mut self, kind: Kind, name: &Bytes, subscriber: u64, to: bool) {
        let found = self.names_mut(kind).get_mut(name).and_then(|all| all.get_mut(&subscriber));
        if found.is_some_and(|found| std::mem::replace(&mut found.is_counted, to) != to) {
            let count = self.count(kind, name);
            self.set_count(kind, name, if to { count + 1 } else { count - 1 });
        }
    }

    /// Removes an existing subscription.
    pub(super) fn remove(&mut self, kind: Kind, name: &Bytes, subscriber: u64) {
        self.set_counted(kind, name, subscriber, false);
        let names = self.names_mut(kind);
        if let Some(subscriptions) = names.get_mut(name) {
            subscriptions.remove(&subscriber);
            if subscriptions.is_empty() {
                names.remove(name);
            }
            self.name_bytes -= name.len() + SUBSCRIPTION_OVERHEAD_BYTES;
        }
    }

    /// Whether there are subscriptions.
    pub(super) fn has_subscriptions(&self) -> bool {
        !self.channels.is_empty() || !self.patterns.is_empty() || !self.shard_channels.is_empty()
    }

    /// Whether anyone is subscribed to keyspace notifications.
    pub(super) fn has_key_subscriptions(&self) -> bool {
        // Names are sorted, so it is enough to check the first name at or after the prefix.
        let first = |names: &BTreeMap<Bytes, Subscriptions>| {
            names.range(Bytes::from_static(KEY_EVENTS)..).next().map(|(name, _)| name.clone())
        };
        let firsts = [first(&self.channels), first(&self.patterns)];
        firsts.iter().flatten().any(|name| name.starts_with(KEY_EVENTS))
    }

    pub(super) fn receivers(&self, channel: &[u8]) -> usize {
        let mut by_pattern = 0;
        self.match_patterns(channel, b"", |name, _| by_pattern += self.count(Kind::Pattern, name));
        self.count(Kind::Channel, channel) + by_pattern
    }

    /// An upper bound on the steps that [`Registry::match_patterns`] takes.
    pub(super) fn match_steps_max(&self) -> u64 {
        match self.patterns.len() as u64 {
            0 => 0,
            count => MATCH_STEPS_MAX + count * FIRST_ROUND_STEPS,
        }
    }

    /// Calls `on_match` for each pattern that starts with `prefix` and matches `channel`. Returns
    /// the patterns that were still undecided when the steps ran out.
    ///
    /// All patterns share one budget. Undecided patterns get four times as many steps in each
    /// round, so that expensive patterns cannot use up the steps that cheap ones need.
    fn match_patterns(
        &self,
        channel: &[u8],
        prefix: &[u8],
        mut on_match: impl FnMut(&Bytes, &Subscriptions),
    ) -> Vec<(&Bytes, &Subscriptions)> {
        let mut steps_left = self.match_steps_max();
        let mut undecided: Vec<_> =
            self.patterns.iter().filter(|it| it.0.starts_with(prefix)).collect();
        let mut share = FIRST_ROUND_STEPS;
        while !undecided.is_empty() {
            undecided.retain(|(pattern, subscriptions)| {
                let mut steps = share;
                let matches = glob::matches_within(pattern, channel, false, &mut steps);
                steps_left -= share - steps;
                if matches {
                    on_match(pattern, subscriptions);
                }
                !matches && steps == 0
            });
            let next = (4 * share).min(steps_left / undecided.len().max(1) as u64);
            if next <= std::mem::replace(&mut share, next) {
                break;
            }
        }
        undecided
    }

    /// Copies a message at this position into the mailboxes of its subscribers.
    pub(super) fn deliver(
        &self,
        position: u64,
        (kind, channel): (Kind, &Bytes),
        message: &Bytes,
        mailbox_bytes: &MailboxBytes,
    ) {
        if kind != Kind::Shard {
            return self.deliver_to(position, channel, message, b"", mailbox_bytes);
        }
        if let Some(subscriptions) = self.shard_channels.get(channel) {
            let message = Message::new(position, channel, message, mailbox_bytes);
            push(subscriptions, (kind, channel), &message, mailbox_bytes);
        }
    }

    /// Delivers the keyspace notifications for a key event.
    pub(super) fn notify(
        &self,
        position: u64,
        (name, database, key): (&'static str, u8, Bytes),
        selected: Notifications,
        mailbox_bytes: &MailboxBytes,
    ) {
        let [by_key, by_name] = selected.channels(name);
        if by_key {
            let channel = [format!("__keyspace@{database}__:").as_bytes(), &key].concat().into();
            self.deliver_to(position, &channel, &name.into(), KEY_EVENTS, mailbox_bytes);
        }
        if by_name {
            let channel = format!("__keyevent@{database}__:{name}").into();
            self.deliver_to(position, &channel, &key, KEY_EVENTS, mailbox_bytes);
        }
    }

    /// Delivers a message to the channel's subscribers, and to the subscribers of matching patterns
    /// that start with `prefix`.
    fn deliver_to(
        &self,
        position: u64,
        channel: &Bytes,
        message: &Bytes,
        prefix: &[u8],
        mailbox_bytes: &MailboxBytes,
    ) {
        // Most notifications have no subscriber.
        let shared = LazyCell::new(|| Message::new(position, channel, message, mailbox_bytes));
        if let Some(subscriptions) = self.channels.get(channel) {
            push(subscriptions, (Kind::Channel, channel), &shared, mailbox_bytes);
        }
        let undecided = self.match_patterns(channel, prefix, |pattern, subscriptions| {
            push(subscriptions, (Kind::Pattern, pattern), &shared, mailbox_bytes);
        });
        // These patterns might match. An open connection must never miss a message, so disconnect
        // their subscribers.
        for subscription in undecided.into_iter().flat_map(|(_, all)| all.values()) {
            subscription.mailbox.disconnect(mailbox_bytes);
        }
    }

    /// Disconnects all subscribers. Subscriptions that are not in effect yet are spared, because
    /// they have missed nothing.
    pub(super) fn disconnect_all(&mut self, mailbox_bytes: &MailboxBytes) {
        self.gaps += 1;
        let names = [&self.channels, &self.patterns, &self.shard_channels]
            .into_iter()
            .flat_map(BTreeMap::values);
        for subscription in names.flat_map(BTreeMap::values).filter(|it| it.is_counted) {
            subscription.mailbox.disconnect(mailbox_bytes);
        }
    }
}

/// Puts a message into the mailboxes of the subscriptions to `name`.
fn push(
    subscriptions: &Subscriptions,
    (kind, name): (Kind, &Bytes),
    message: &Arc<Message>,
    mailbox_bytes: &MailboxBytes,
) {
    for subscription in subscriptions.values().filter(|it| it.since <= message.position) {
        let delivery = Delivery { kind, name: name.clone(), message: Arc::clone(message) };
        subscription.mailbox.push(delivery, mailbox_bytes);
    }
}
