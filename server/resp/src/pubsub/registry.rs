//! Who subscribed to what.

use super::mailbox::{Delivery, Mailbox};
use bytes::Bytes;
use quorate_store::glob;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// Maximum size of the names of all subscriptions.
const NAME_BYTES_MAX: usize = 64 << 20;
/// What a subscription counts for besides its name.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 256;
/// Steps for matching one channel against all patterns, about two milliseconds, besides those that
/// each pattern gets in the first round.
const MATCH_STEPS_MAX: u64 = 500_000;
const FIRST_ROUND_STEPS: u64 = 64;
/// The beginning of all channels with notifications about keys.
const KEY_EVENTS: &[u8] = b"__key";

/// What a subscription names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A channel (`SUBSCRIBE`).
    Channel,
    /// A pattern of channels (`PSUBSCRIBE`).
    Pattern,
}

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) mailbox: Arc<Mailbox>,
    /// The first group of events that it receives. Earlier ones can still be in the queue.
    pub(super) since: u64,
}

/// The subscriptions to one name, by the number of the subscriber.
type Subscriptions = BTreeMap<u64, Subscription>;

/// All subscriptions.
#[derive(Debug, Default)]
pub(super) struct Registry {
    channels: BTreeMap<Bytes, Subscriptions>,
    patterns: BTreeMap<Bytes, Subscriptions>,
    name_bytes: usize,
    /// The number of subscribers so far.
    pub(super) subscribers: u64,
}

impl Registry {
    pub(super) fn names(&self, kind: Kind) -> &BTreeMap<Bytes, Subscriptions> {
        match kind {
            Kind::Channel => &self.channels,
            Kind::Pattern => &self.patterns,
        }
    }

    fn names_mut(&mut self, kind: Kind) -> &mut BTreeMap<Bytes, Subscriptions> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
        }
    }

    /// Adds a subscription that does not exist. Returns `false` if there are too many.
    pub(super) fn add(
        &mut self,
        kind: Kind,
        name: Bytes,
        subscriber: u64,
        subscription: Subscription,
    ) -> bool {
        let bytes = name.len() + SUBSCRIPTION_OVERHEAD_BYTES;
        if self.name_bytes + bytes > NAME_BYTES_MAX {
            return false;
        }
        self.name_bytes += bytes;
        self.names_mut(kind).entry(name).or_default().insert(subscriber, subscription);
        true
    }

    /// Removes an existing subscription.
    pub(super) fn remove(&mut self, kind: Kind, name: &Bytes, subscriber: u64) {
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
        !self.channels.is_empty() || !self.patterns.is_empty()
    }

    /// Whether there are subscriptions to notifications about keys.
    pub(super) fn has_key_subscriptions(&self) -> bool {
        let first = |names: &BTreeMap<Bytes, Subscriptions>| {
            names.range(Bytes::from_static(KEY_EVENTS)..).next().map(|(name, _)| name.clone())
        };
        let firsts = [first(&self.channels), first(&self.patterns)];
        firsts.iter().flatten().any(|name| name.starts_with(KEY_EVENTS))
    }

    pub(super) fn subscribers(&self, channel: &[u8]) -> usize {
        self.channels.get(channel).map_or(0, BTreeMap::len)
    }

    pub(super) fn receivers(&self, channel: &[u8]) -> usize {
        let mut by_pattern = 0;
        self.match_patterns(channel, b"", |_, subscriptions| by_pattern += subscriptions.len());
        self.subscribers(channel) + by_pattern
    }

    /// The most steps that [`Registry::match_patterns`] takes.
    pub(super) fn match_steps_max(&self) -> u64 {
        match self.patterns.len() as u64 {
            0 => 0,
            count => MATCH_STEPS_MAX + count * FIRST_ROUND_STEPS,
        }
    }

    /// Calls `on_match` for the patterns that begin with `prefix` and match `channel`. Returns
    /// those for which the steps did not suffice.
    ///
    /// All patterns share one budget. The undecided ones get four times as many steps in each
    /// round, so that expensive patterns cannot use up what cheap ones need.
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

    /// Copies a message of this group into the mailboxes of its subscribers.
    pub(super) fn deliver(
        &self,
        group: u64,
        channel: &Bytes,
        message: &Bytes,
        mailbox_bytes: &AtomicUsize,
    ) {
        self.deliver_to(group, channel, message, b"", mailbox_bytes);
    }

    /// Delivers both notifications about a key.
    pub(super) fn notify(&self, group: u64, name: &str, key: Bytes, mailbox_bytes: &AtomicUsize) {
        let name_bytes = Bytes::copy_from_slice(name.as_bytes());
        let channel = [b"__keyspace@0__:", &key[..]].concat().into();
        self.deliver_to(group, &channel, &name_bytes, KEY_EVENTS, mailbox_bytes);
        let channel = format!("__keyevent@0__:{name}").into();
        self.deliver_to(group, &channel, &key, KEY_EVENTS, mailbox_bytes);
    }

    /// Delivers a message to the subscribers of its channel, and of matching patterns that begin
    /// with `prefix`.
    fn deliver_to(
        &self,
        group: u64,
        channel: &Bytes,
        message: &Bytes,
        prefix: &[u8],
        mailbox_bytes: &AtomicUsize,
    ) {
        let push = |subscriptions: &Subscriptions, pattern: Option<&Bytes>| {
            for subscription in subscriptions.values().filter(|it| it.since <= group) {
                let pattern = pattern.cloned();
                let channel = channel.clone();
                let delivery = Delivery::Message { pattern, channel, message: message.clone() };
                subscription.mailbox.push(delivery, mailbox_bytes);
            }
        };

        if let Some(subscriptions) = self.channels.get(channel) {
            push(subscriptions, None);
        }
        let undecided =
            self.match_patterns(channel, prefix, |pattern, all| push(all, Some(pattern)));
        for subscription in undecided.into_iter().flat_map(|(_, all)| all.values()) {
            subscription.mailbox.disconnect(mailbox_bytes);
        }
    }

    /// Disconnects all subscribers.
    pub(super) fn disconnect_all(&self, mailbox_bytes: &AtomicUsize) {
        let subscriptions = self.channels.values().chain(self.patterns.values());
        subscriptions
            .flat_map(BTreeMap::values)
            .for_each(|it| it.mailbox.disconnect(mailbox_bytes));
    }
}
