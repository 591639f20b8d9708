//! Tracks how many of each replica's clients are subscribed to each channel and pattern.
//!
//! Each replica reports its own counts through the log, so that every replica can work out how many
//! receivers a message has. The counts are not user data. No client command reads them from the
//! store, and they don't count towards its memory usage.

use crate::data::collection::{Collection, Kind};
use crate::data::tree::Element;
use crate::formats::frame::{put_varint, take_byte, take_varint};
use crate::formats::items::{Items, PackedItems};
use bytes::BufMut;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a subscription refers to. The numeric values are part of the command and checkpoint
/// formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriptionKind {
    /// A channel (`SUBSCRIBE`).
    Channel = 0,
    /// A pattern of channels (`PSUBSCRIBE`).
    Pattern = 1,
    /// A shard channel (`SSUBSCRIBE`). There is only one shard, so these are just channels in a
    /// separate namespace that patterns don't match.
    Shard = 2,
}

impl SubscriptionKind {
    /// All kinds, indexed by their numbers.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::Shard];
}

/// The reported subscriptions. A clone shares them.
#[derive(Clone, Debug, Default)]
pub struct Subscriptions(
    /// A hash from name to subscriber count for each replica and kind. None of the hashes is empty.
    pub(crate) Arc<BTreeMap<(u16, SubscriptionKind), Collection>>,
);

fn count_of(element: &Element) -> usize {
    take_varint(&mut element.value()).map_or(0, |count| count as u32 as usize)
}

impl Subscriptions {
    /// Adds a subscriber count to the list for [`crate::Command::Subscribed`].
    pub fn push_count(list: &mut PackedItems, name: &[u8], kind: SubscriptionKind, count: usize) {
        list.push(|out| {
            out.put_u8(kind as u8);
            put_varint(out, count as u64);
            out.put_slice(name);
        });
    }

    /// Returns a number that lets you detect changes without comparing the contents. It is the
    /// address of the shared data, which any update changes as long as you hold on to a clone.
    pub fn identity(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// The replicas that have subscriptions, once for each kind.
    pub fn replicas(&self) -> impl Iterator<Item = u16> {
        self.0.keys().map(|(replica, _)| *replica)
    }

    /// The number of channels or patterns of a replica.
    pub fn name_count(&self, replica: u16, kind: SubscriptionKind) -> usize {
        self.0.get(&(replica, kind)).map_or(0, Collection::len)
    }

    /// The number of subscribers to a channel on all replicas other than `except`.
    pub fn subscribers(&self, kind: SubscriptionKind, channel: &[u8], except: u16) -> usize {
        self.of_others(kind, except).filter_map(|names| names.find(channel)).map(count_of).sum()
    }

    /// The channels or patterns on all replicas other than `except`, with their subscriber counts.
    pub fn names(
        &self,
        kind: SubscriptionKind,
        except: u16,
    ) -> impl Iterator<Item = (&[u8], usize)> {
        let elements = self.of_others(kind, except).flat_map(|names| names.elements().iter());
        elements.map(|element| (element.name(), count_of(element)))
    }

    fn of_others(&self, kind: SubscriptionKind, except: u16) -> impl Iterator<Item = &Collection> {
        let wanted = self.0.iter().filter(move |(key, _)| key.0 != except && key.1 == kind);
        wanted.map(|(_, names)| names)
    }

    /// Applies [`crate::Command::Subscribed`].
    pub(crate) fn update(&mut self, replica: u16, is_reset: bool, counts: Items<'_>) {
        let all = Arc::make_mut(&mut self.0);
        if is_reset {
            all.retain(|(other, _), _| *other != replica);
        }
        for mut rest in counts.iter() {
            let kind = take_byte(&mut rest).and_then(|it| SubscriptionKind::ALL.get(it as usize));
            let Some(kind) = kind else { continue };
            let encoded = rest;
            let Some(count) = take_varint(&mut rest) else { continue };

            let names = all.entry((replica, *kind));
            let names = names.or_insert_with(|| Collection::new(Kind::Hash));
            if count == 0 {
                names.remove(rest);
            } else {
                names.put(rest, &encoded[..encoded.len() - rest.len()]);
            }
        }
        all.retain(|_, names| names.len() > 0);
    }
}
