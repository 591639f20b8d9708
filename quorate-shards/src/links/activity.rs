//! Tells a peer which shards have written to it, for transports that don't report incoming writes.
//!
//! A one-sided write raises no event, so a host would have to poll the ring buffers and status rows
//! of all its shards, and every idle shard would slow down the active ones. Instead, the sender
//! follows each flush with an activity list, a small block that lists the shards that wrote most
//! recently. The receiver polls one word per peer, and wakes only the shards that are new in the
//! list. Writes take effect in order (contract TC1), so those shards' data has already arrived.
//!
//! Like a row, each list overwrites the previous one. It therefore needs no flow control, and if a
//! list is torn or missed, the next one makes up for it. If more shards have written than fit in a
//! list, the receiver wakes all shards.
//!
//! ```text
//! list  = checksum u64, evicted u64, entry u64 × 30      the checksum is seeded with the epoch
//! entry = list number << 16 | shard                      0 if unused
//! ```
//!
//! Lists are numbered from 1 in each epoch of the data channel. An entry holds the number of the
//! list that announced the shard's latest write. `evicted` is the highest list number of any entry
//! that was evicted to make space for another.

use super::ShardId;
use quorate_consensus::{Incarnation, NodeId, checksum};
use quorate_transport::{RegionError, RegionId, Signaling, Transport};

const ENTRIES: usize = 30;
const HEADER_WORDS: usize = 2;
const LIST_BYTES: usize = 8 * (HEADER_WORDS + ENTRIES);
const SHARD_BITS: u32 = u16::BITS;

/// Returns the region for `writer`'s lists. Rings and rows use the two ID ranges below it.
fn region(writer: NodeId) -> RegionId {
    RegionId(0x3_0000 | u32::from(writer.0))
}

/// Lets `peer` write its lists. Calling this again has no effect.
pub(super) fn open(transport: &mut dyn Transport, peer: NodeId) -> Result<(), RegionError> {
    match transport.register(region(peer), LIST_BYTES) {
        Ok(()) => transport.grant(region(peer), peer),
        Err(RegionError::Exists(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Releases the memory for the lists of a peer that the transport has removed.
pub(super) fn close(transport: &mut dyn Transport, peer: NodeId) {
    // These cannot fail, since `open` has registered the region.
    let _ = transport.revoke(region(peer), peer);
    let _ = transport.unregister(region(peer));
}

/// Writes the lists for one peer during one epoch of the data channel.
#[derive(Default)]
pub(super) struct ActivityWriter {
    /// The number of the last list that was sent.
    sent: u64,
    evicted: u64,
    entries: [u64; ENTRIES],
    is_due: bool,
}

impl ActivityWriter {
    /// Adds `shard` to the next list, replacing its existing entry or else the oldest one.
    pub(super) fn on_write(&mut self, shard: ShardId) {
        let own = self.entries.iter().position(|entry| *entry != 0 && *entry as u16 == shard.0);
        let index = own.unwrap_or_else(|| {
            let oldest = (0..ENTRIES).min_by_key(|index| self.entries[*index]).unwrap_or(0);
            self.evicted = self.evicted.max(self.entries[oldest] >> SHARD_BITS);
            oldest
        });
        self.entries[index] = (self.sent + 1) << SHARD_BITS | u64::from(shard.0);
        self.is_due = true;
    }

    /// Sends a list if any shard has written since the last one. If the send queue is full, the
    /// list stays pending, and the transport wakes the host once there is space.
    pub(super) fn send(&mut self, transport: &mut dyn Transport, peer: NodeId, epoch: Incarnation) {
        if !self.is_due {
            return;
        }
        let mut words = [[0; 8]; HEADER_WORDS + ENTRIES];
        words[1] = self.evicted.to_le_bytes();
        words[HEADER_WORDS..].copy_from_slice(&self.entries.map(u64::to_le_bytes));
        words[0] = checksum::seeded(epoch.0, words[1..].as_flattened()).to_le_bytes();

        let region = region(transport.local());
        if transport.write_inline(peer, region, 0, words.as_flattened(), Signaling::Lazy).is_ok() {
            self.sent += 1;
            self.is_due = false;
        }
    }
}

/// The shards that a peer has written to.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Written<I> {
    These(I),
    /// More shards than fit in a list, so all of them must be checked.
    Any,
}

/// Reads the lists from one peer during one epoch of the data channel.
#[derive(Default)]
pub(super) struct ActivityReader {
    /// The number and the checksum of the last valid list.
    number: u64,
    checksum: u64,
}

impl ActivityReader {
    /// Returns the shards that were written since the last call, if a complete new list has
    /// arrived.
    pub(super) fn poll(
        &mut self,
        transport: &dyn Transport,
        peer: NodeId,
        epoch: Incarnation,
    ) -> Option<Written<impl Iterator<Item = ShardId> + use<>>> {
        if transport.load(region(peer), 0) == self.checksum {
            return None;
        }
        let mut words = [[0; 8]; HEADER_WORDS + ENTRIES];
        transport.copy_out(region(peer), 0, words.as_flattened_mut());
        let [checksum, evicted, entries @ ..] = words.map(u64::from_le_bytes);
        if checksum != checksum::seeded(epoch.0, words[1..].as_flattened()) {
            return None;
        }

        self.checksum = checksum;
        let seen = self.number;
        self.number = entries.into_iter().max()? >> SHARD_BITS;
        if evicted > seen {
            return Some(Written::Any);
        }
        let new = entries.into_iter().filter(move |entry| entry >> SHARD_BITS > seen);
        Some(Written::These(new.map(|entry| ShardId(entry as u16))))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use quorate_support::network::{Landing, MemoryNetwork, MemoryTransport};
    use quorate_transport::integrity::Randomness;
    use std::collections::BTreeSet;

    const SENDER: NodeId = NodeId(1);
    const RECEIVER: NodeId = NodeId(2);
    const EPOCH: Incarnation = Incarnation(7);

    fn connect(network: &MemoryNetwork) -> (MemoryTransport, MemoryTransport) {
        let mut sender = network.endpoint(SENDER, &[RECEIVER]);
        let mut receiver = network.endpoint(RECEIVER, &[SENDER]);
        open(&mut receiver, SENDER).unwrap();
        while !sender.status(RECEIVER).data_up {
            sender.poll(&mut Vec::new());
            receiver.poll(&mut Vec::new());
        }
        (sender, receiver)
    }

    #[test]
    fn the_reader_learns_of_every_write_and_of_no_idle_shard_unless_the_list_overflows() {
        for (shards, tear_bytes) in [(3, None), (ENTRIES, Some(8)), (3 * ENTRIES, Some(64))] {
            let network = MemoryNetwork::new(1);
            let (mut sender, mut receiver) = connect(&network);
            network.set_landing(RECEIVER, Landing { tear_bytes, ..Landing::default() });

            let mut writer = ActivityWriter::default();
            let mut reader = ActivityReader::default();
            let mut random = Randomness::new(1);
            let mut overflows = 0;
            for _ in 0..100 {
                // The reader misses all of these lists but the last.
                let mut written = BTreeSet::new();
                for _ in 0..=random.below(2 * ENTRIES as u64) {
                    let shard = ShardId(random.below(shards as u64) as u16);
                    written.insert(shard);
                    writer.on_write(shard);
                    if random.below(20) == 0 {
                        writer.send(&mut sender, RECEIVER, EPOCH);
                    }
                }
                writer.send(&mut sender, RECEIVER, EPOCH);
                sender.flush();

                let mut woken = BTreeSet::new();
                for _ in 0..200 {
                    receiver.poll(&mut Vec::new());
                    match reader.poll(&receiver, SENDER, EPOCH) {
                        Some(Written::These(shards)) => woken.extend(shards),
                        Some(Written::Any) => {
                            overflows += 1;
                            woken.extend(&written);
                        }
                        None => {}
                    }
                }
                assert_eq!(woken, written);
            }
            assert_eq!(overflows > 0, shards > ENTRIES);
            let next_epoch = ActivityReader::default().poll(&receiver, SENDER, Incarnation(8));
            assert!(next_epoch.is_none());
        }
    }

    #[test]
    fn a_list_that_finds_the_send_queue_full_is_sent_later() {
        let network = MemoryNetwork::new(1);
        let (mut sender, mut receiver) = connect(&network);
        network.stall(SENDER, RECEIVER);
        let filler = [0; LIST_BYTES];
        while sender.write_inline(RECEIVER, region(SENDER), 0, &filler, Signaling::Lazy).is_ok() {}

        let mut writer = ActivityWriter::default();
        writer.on_write(ShardId(5));
        writer.send(&mut sender, RECEIVER, EPOCH);

        // The list must be retried even though no shard writes again.
        network.heal(SENDER, RECEIVER);
        let mut reader = ActivityReader::default();
        let woken = (0..10_000).find_map(|_| {
            sender.poll(&mut Vec::new());
            writer.send(&mut sender, RECEIVER, EPOCH);
            sender.flush();
            receiver.poll(&mut Vec::new());
            match reader.poll(&receiver, SENDER, EPOCH)? {
                Written::These(shards) => Some(Vec::from_iter(shards)),
                Written::Any => None,
            }
        });
        assert_eq!(woken, Some(vec![ShardId(5)]));
    }
}
