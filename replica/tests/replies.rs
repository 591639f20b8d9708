//! Long replies delay other commands, and never change their outcome.

use bytes::BytesMut;
use quorate_consensus::Nanos;
use quorate_consensus::batch::{put_item, take_item};
use quorate_replica::{Context, StateMachine};
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support_network::MemoryNetwork;

const REPLY_BYTES: usize = 6 << 20;

/// Counts its commands. Replies with the count, and to `long` with many copies of it.
#[derive(Default)]
struct Counter(u8);

impl StateMachine for Counter {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0 += 1;
        reply.extend_from_slice(&vec![self.0; if command == b"long" { REPLY_BYTES } else { 1 }]);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}
}

fn start() -> Driven {
    let network = MemoryNetwork::new(1);
    let start = |node| Start::of(node).node_in(&network, Counter::default());
    let mut cluster = Driven::new(members().into_iter().map(start), Nanos::MILLISECOND);
    cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
    cluster.turns(100);
    cluster
}

// Rule S7.
#[test]
fn commands_behind_the_long_replies_of_others_are_deferred() {
    let mut cluster = start();
    let handle = cluster.node((cluster.leader().unwrap() + 1) % 3).handle();
    let pending: Vec<_> = (0..8).map(|_| handle.propose(b"long")).collect();
    cluster.turns(500);

    for (count, pending) in (1..).zip(pending) {
        let reply = pending.wait().unwrap();
        assert_eq!((reply[0], reply.len()), (count, REPLY_BYTES));
    }
}

// Rule S7.
#[test]
fn a_request_ends_with_the_command_that_spends_its_budget() {
    let mut cluster = start();
    let handle = cluster.node(cluster.leader().unwrap()).handle();
    let mut commands = BytesMut::new();
    (0..5).for_each(|_| put_item(&mut commands, b"long"));
    let request = handle.propose_items(5, commands.freeze());
    let next = handle.propose(b"short");
    cluster.turns(500);

    let replies = request.wait().unwrap();
    let mut rest = &replies[..];
    let lengths: Vec<_> = std::iter::from_fn(|| take_item(&mut rest).map(<[u8]>::len)).collect();
    assert_eq!(lengths, [REPLY_BYTES; 3]);
    assert_eq!(next.wait().unwrap()[..], [4], "a command without a reply had an effect");
}
