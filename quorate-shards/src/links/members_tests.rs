//! Adding and removing peers of one shard does not affect other shards.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::multiplexer::Multiplexer;
use super::*;
use bytes::Bytes;
use quorate_consensus::{Nanos, NodeId};
use quorate_support::network::MemoryNetwork;
use quorate_transport::{Channel, Event, OpNumber, PostError, RegionError, Transport, Wake};
use std::sync::Arc;
use std::time::{Duration, Instant};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const INBOX_BYTES: usize = 256;

struct Silent;

impl Wake for Silent {
    fn wake(&self) {}
}

struct End {
    shard: ShardTransport,
    events: Vec<Event>,
}

impl End {
    fn new(multiplexer: &Multiplexer, id: u16, peer: NodeId) -> Self {
        let named = [(peer, format!("at {peer}"))];
        let mut shard =
            multiplexer.shard_with_peers(ShardId(id), &named, Arc::new(Silent)).unwrap();
        open_inbox(&mut shard, peer).unwrap();
        Self { shard, events: Vec::new() }
    }

    fn turn(&mut self) {
        self.shard.poll(&mut self.events);
        self.shard.flush();
    }

    fn is_up(&self) -> bool {
        [Channel::Control, Channel::Data].iter().all(|channel| {
            let last = self.events.iter().rev().find_map(|event| match event {
                Event::LinkUp { channel: of, .. } if of == channel => Some(true),
                Event::LinkDown { channel: of, .. } if of == channel => Some(false),
                _ => None,
            });
            last == Some(true)
        })
    }

    fn downs(&self) -> usize {
        self.events.iter().filter(|event| matches!(event, Event::LinkDown { .. })).count()
    }

    /// Removes a peer, like a replica whose configuration no longer contains it.
    fn remove_peer_and_revoke(&mut self, peer: NodeId) {
        self.shard.remove_peer(peer);
        self.shard.revoke(RegionId::inbox(peer), peer).unwrap();
        self.shard.unregister(RegionId::inbox(peer)).unwrap();
    }

    fn write(&mut self, peer: NodeId, word: u64) -> Result<OpNumber, PostError> {
        let inbox = RegionId::inbox(self.shard.local());
        self.shard.write(peer, inbox, 0, &[Bytes::copy_from_slice(&word.to_le_bytes())])
    }

    fn inbox(&self, from: NodeId) -> u64 {
        self.shard.load(RegionId::inbox(from), 0)
    }
}

fn open_inbox(shard: &mut ShardTransport, peer: NodeId) -> Result<(), RegionError> {
    let opened = shard.register(RegionId::inbox(peer), INBOX_BYTES);
    shard.grant(RegionId::inbox(peer), peer).unwrap();
    opened
}

/// Two processes with shards 1 and 2.
struct Pair {
    network: MemoryNetwork,
    multiplexers: [Multiplexer; 2],
    a: [End; 2],
    b: [End; 2],
}

impl Pair {
    fn new(seed: u64) -> Self {
        let network = MemoryNetwork::new(seed);
        let multiplexer = |local, peer| {
            Multiplexer::new(Box::new(network.endpoint(local, &[peer])), seed + u64::from(local.0))
        };
        let multiplexers = [multiplexer(A, B), multiplexer(B, A)];
        let a = [1, 2].map(|id| End::new(&multiplexers[0], id, B));
        let b = [1, 2].map(|id| End::new(&multiplexers[1], id, A));
        let mut pair = Self { network, multiplexers, a, b };
        pair.until("all are up", |pair| pair.a.iter().chain(&pair.b).all(End::is_up));
        pair
    }

    fn turn(&mut self) {
        self.a.iter_mut().chain(&mut self.b).for_each(End::turn);
    }

    fn turns(&mut self, count: usize) {
        (0..count).for_each(|_| self.turn());
    }

    fn until(&mut self, what: &str, done: impl Fn(&mut Self) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while !done(self) {
            assert!(Instant::now() < deadline, "timeout while waiting until {what}");
            self.turn();
        }
    }

    /// Checks that shard 2 saw no event, and works.
    fn other_is_undisturbed(&mut self) {
        assert_eq!((self.a[1].downs(), self.b[1].downs()), (0, 0), "{:?}", self.a[1].events);
        self.a[1].write(B, 77).unwrap();
        self.b[1].write(A, 78).unwrap();
        self.until("the other shard writes", |pair| {
            pair.b[1].inbox(A) == 77 && pair.a[1].inbox(B) == 78
        });
    }

    fn waits(&self) -> bool {
        !self.multiplexers[0].lock().detachments.is_empty()
    }
}

#[test]
fn late_writes_of_a_detached_peer_do_not_affect_other_shards() {
    let mut pair = Pair::new(31);
    for word in 1..=20 {
        pair.b[0].write(A, word).unwrap();
        pair.b[0].shard.send(A, Bytes::from_static(b"on its way")).unwrap();
    }

    // Some of the writes have arrived, and the shard has not polled yet.
    pair.b[0].shard.flush();
    pair.a[1].turn();
    pair.b[0].shard.send(A, Bytes::from_static(b"on its way")).unwrap();
    pair.a[0].remove_peer_and_revoke(B);
    assert!(pair.a[0].shard.peers().is_empty());
    assert_eq!(pair.a[0].write(B, 1), Err(PostError::Unknown(B)));

    // The peer does not know of the detachment yet, and continues.
    pair.b[0].write(A, 21).unwrap();
    pair.b[0].shard.flush();
    pair.a[0].events.clear();
    pair.until("the former peer was informed", |pair| pair.b[0].downs() == 2);
    assert_eq!(pair.b[0].write(A, 22), Err(PostError::Down(A)));
    pair.until("the memory goes", |pair| !pair.waits());
    assert!(pair.a[0].events.is_empty(), "{:?}", pair.a[0].events);
    assert_eq!(pair.a[0].shard.register(RegionId::inbox(B), INBOX_BYTES), Ok(()), "it was let go");
    pair.other_is_undisturbed();
}

#[test]
fn a_peer_that_is_added_again_before_it_learned_of_its_removal_reconnects() {
    let mut pair = Pair::new(32);
    let link_epoch = pair.b[0].events.clone();
    pair.b[0].write(A, 5).unwrap();
    pair.b[0].shard.flush();
    pair.a[0].remove_peer_and_revoke(B);
    let inbox = RegionId::inbox(B);

    // The memory was not released yet, and is reused.
    assert_eq!(open_inbox(&mut pair.a[0].shard, B), Err(RegionError::Exists(inbox)));
    pair.a[0].events.clear();
    pair.a[0].shard.add_peer(B, "at 2").unwrap();
    pair.until("both ends are up again", |pair| {
        pair.a[0].is_up() && pair.b[0].downs() == 2 && pair.b[0].is_up()
    });

    let epochs = |events: &[Event]| -> Vec<_> {
        let up = events.iter().filter_map(|event| match event {
            Event::LinkUp { incarnation, .. } => Some(*incarnation),
            _ => None,
        });
        up.collect()
    };

    let ended = epochs(&link_epoch);
    assert!(epochs(&pair.a[0].events).iter().all(|link_epoch| !ended.contains(link_epoch)));
    pair.b[0].write(A, 6).unwrap();
    pair.until("it is written to", |pair| pair.a[0].inbox(B) == 6);
    assert!(!pair.waits());
    pair.other_is_undisturbed();
}

#[test]
fn a_region_of_another_length_replaces_held_memory_at_once() {
    let mut pair = Pair::new(33);
    pair.a[0].remove_peer_and_revoke(B);
    let inbox = RegionId::inbox(B);
    assert_eq!(pair.a[0].shard.register(inbox, 2 * INBOX_BYTES), Ok(()));
    let mut last = [0; 8];
    pair.a[0].shard.copy_out(inbox, 2 * INBOX_BYTES - 8, &mut last);
    pair.until("nothing waits", |pair| !pair.waits());
    pair.other_is_undisturbed();
}

#[test]
fn the_links_drop_a_peer_with_its_last_shard() {
    let mut pair = Pair::new(34);
    pair.a[0].remove_peer_and_revoke(B);
    assert_eq!(pair.multiplexers[0].lock().transport.peers(), [B]);
    pair.a[1].remove_peer_and_revoke(B);
    assert!(pair.multiplexers[0].lock().transport.peers().is_empty());
    assert!(!pair.waits(), "a detachment is pending");
    pair.until("the other end was informed", |pair| {
        pair.b.iter().all(|end| end.downs() == 2)
            && pair.multiplexers[1].lock().unreachable.contains_key(&A)
    });

    open_inbox(&mut pair.a[1].shard, B).unwrap();
    pair.a[1].events.clear();
    pair.a[1].shard.add_peer(B, "at 2").unwrap();
    pair.until("one of them is back", |pair| pair.a[1].is_up() && pair.b[1].is_up());
    pair.turns(100);
    assert!(!pair.b[0].is_up() && pair.a[0].events.iter().all(|event| event.peer() == B));
    assert_eq!(pair.b[0].downs(), 2, "it is no peer of this shard");
}

#[test]
fn a_detach_request_is_repeated_until_it_is_answered() {
    let mut pair = Pair::new(35);
    pair.network.cut(A, B);
    pair.a[0].remove_peer_and_revoke(B);
    pair.turns(50);
    assert!(pair.waits());
    pair.network.heal(A, B);
    pair.until("the memory goes", |pair| !pair.waits());
    pair.until("the other is up again", |pair| pair.a[1].is_up() && pair.b[1].is_up());

    // One of the two channels fails, with the request or the answer in flight.
    for channel in [Channel::Control, Channel::Data] {
        let back = open_inbox(&mut pair.a[0].shard, B);
        assert_eq!(back, Ok(()));
        pair.a[0].events.clear();
        pair.a[0].shard.add_peer(B, "").unwrap();
        pair.until("the channels are up again", |pair| pair.a[0].is_up() && pair.b[0].is_up());
        pair.b[0].write(A, 9).unwrap();
        pair.a[0].remove_peer_and_revoke(B);
        pair.a[0].shard.flush();
        pair.network.fail(A, B, channel);
        pair.until("the memory goes", |pair| !pair.waits());
        pair.until("the other is up again", |pair| pair.a[1].is_up() && pair.b[1].is_up());
    }
}

#[test]
fn a_dropped_shard_is_down_for_its_peers_and_can_be_opened_again() {
    let mut pair = Pair::new(36);
    for word in 1..=20 {
        pair.b[0].write(A, word).unwrap();
    }

    let late = End::new(&pair.multiplexers[0], 3, B);
    let gone = std::mem::replace(&mut pair.a[0], late);
    let held = pair.multiplexers[0].shard(ShardId(1), Arc::new(Silent));
    assert!(matches!(held, Err(ShardError::Exists(_))));
    drop(gone);
    pair.until("its peer was informed", |pair| pair.b[0].downs() == 2);
    pair.until("the memory goes", |pair| !pair.waits());
    pair.b[0].events.clear();
    pair.a[0] = End::new(&pair.multiplexers[0], 1, B);
    pair.until("the channels are up again", |pair| pair.a[0].is_up() && pair.b[0].is_up());
    pair.b[0].write(A, 21).unwrap();
    pair.until("it is written to", |pair| pair.a[0].inbox(B) == 21);
    pair.other_is_undisturbed();
}

#[test]
fn completions_of_an_earlier_epoch_are_not_reported_in_the_next() {
    let mut pair = Pair::new(37);
    for word in 1..=50 {
        pair.a[0].write(B, word).unwrap();
    }

    pair.a[0].remove_peer_and_revoke(B);
    open_inbox(&mut pair.a[0].shard, B).unwrap_err();
    pair.a[0].events.clear();
    pair.a[0].shard.add_peer(B, "").unwrap();
    pair.until("the channels are up again", |pair| pair.a[0].is_up() && pair.b[0].is_up());
    assert_eq!(pair.a[0].write(B, 51), Ok(OpNumber(1)));
    let announced = |end: &End| -> Vec<OpNumber> {
        let announced = end.events.iter().filter_map(|event| match event {
            Event::Completed { through, .. } => Some(*through),
            _ => None,
        });
        announced.collect()
    };

    pair.until("it is complete", |pair| !announced(&pair.a[0]).is_empty());
    pair.turns(50);
    assert!(
        announced(&pair.a[0]).iter().all(|through| *through == OpNumber(1)),
        "{:?}",
        pair.a[0].events
    );

    pair.other_is_undisturbed();
}

#[test]
fn no_message_precedes_a_queued_hello() {
    let mut pair = Pair::new(39);
    let epoch = pair.multiplexers[0].lock().shards[&ShardId(1)].attachments[&B].local_epoch;
    let announcements = |pair: &Pair| {
        let mut inner = pair.multiplexers[0].lock();
        inner.links.get_mut(&B).unwrap().announcements.insert(ShardId(1), Some(epoch));
    };
    announcements(&pair);
    let word = Bytes::from_static(b"word");
    assert_eq!(pair.a[0].shard.send(B, word.clone()), Err(PostError::Full(B)));
    pair.turn();
    assert_eq!(pair.a[0].shard.send(B, word), Ok(()));
}

#[test]
fn the_newest_address_of_a_peer_is_used_while_the_peer_is_reachable() {
    let mut pair = Pair::new(40);
    let address = |pair: &Pair| pair.multiplexers[0].lock().links[&B].address.clone();
    pair.a[0].shard.add_peer(B, "elsewhere").unwrap();
    assert_eq!(address(&pair), "elsewhere");

    // An empty address, or one that the other shard already had, must not count as a change.
    pair.a[1].shard.add_peer(B, "at 2").unwrap();
    pair.a[0].shard.add_peer(B, "").unwrap();
    pair.turn();
    assert_eq!(address(&pair), "elsewhere");
    let late = |pair: &Pair| {
        let mut inner = pair.multiplexers[0].lock();
        inner.unreachable.insert(B, Some(Nanos(0)));
        inner.now = Nanos::from_millis(60_000);
        inner.try_other_addresses();
        inner.try_other_addresses();
    };

    late(&pair);
    assert_eq!(address(&pair), "at 2");
    late(&pair);
    assert_eq!(address(&pair), "elsewhere");

    // That address belongs to a shard that no longer has the peer.
    pair.a[0].remove_peer_and_revoke(B);
    late(&pair);
    late(&pair);
    assert_eq!(address(&pair), "at 2");
    pair.other_is_undisturbed();
}

#[test]
fn a_shard_has_its_own_set_of_peers() {
    let network = MemoryNetwork::new(38);
    let multiplexer = Multiplexer::new(Box::new(network.endpoint(A, &[])), 1);
    let named = |nodes: &[u16]| -> Vec<(NodeId, String)> {
        nodes.iter().map(|node| (NodeId(*node), format!("at {node}"))).collect()
    };
    let one = multiplexer.shard_with_peers(ShardId(1), &named(&[2, 3]), Arc::new(Silent)).unwrap();
    let two = multiplexer.shard_with_peers(ShardId(2), &named(&[3, 4]), Arc::new(Silent)).unwrap();

    assert_eq!(one.peers(), [NodeId(2), NodeId(3)]);
    assert_eq!(two.peers(), [NodeId(3), NodeId(4)]);
    assert!(!two.status(NodeId(2)).control_up);
    let own = multiplexer.shard_with_peers(ShardId(3), &named(&[5, 1]), Arc::new(Silent));
    assert!(matches!(own, Err(ShardError::Peer(_))), "{own:?}");
    assert_eq!(
        multiplexer.lock().transport.peers(),
        [2, 3, 4].map(NodeId),
        "nothing is left of it"
    );
    drop(one);
    assert_eq!(multiplexer.lock().transport.peers(), [3, 4].map(NodeId));
}
