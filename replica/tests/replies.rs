//! Tests that large replies and expensive commands only delay other commands, and never change
//! their outcome.

use bytes::BytesMut;
use quorate_consensus::Nanos;
use quorate_consensus::batch::{put_item, take_item};
use quorate_replica::{AnyStateMachine, Consistency, Context, ExecutionHooks, StateMachine};
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;
use std::time::Duration;

const REPLY_BYTES: usize = 6 << 20;

/// Counts its commands. Replies with the count, and to `long` with many copies of it. The command
/// `slow` replies with its slot.
#[derive(Default)]
struct Counter(u8);

impl StateMachine for Counter {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.0 += 1;
        if command == b"slow" {
            return reply.extend_from_slice(&[self.0, context.slot.0 as u8]);
        }
        reply.extend_from_slice(&vec![self.0; if command == b"long" { REPLY_BYTES } else { 1 }]);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

/// Charges 15 ms of work for every query, and for the command `slow`.
#[derive(Default)]
struct Metered(Counter);

impl AnyStateMachine for Metered {
    fn methods(&self) -> &dyn StateMachine {
        &self.0
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        &mut self.0
    }

    fn hooks(&self) -> Option<&dyn ExecutionHooks> {
        Some(&self.0)
    }

    fn hooks_mut(&mut self) -> Option<&mut dyn ExecutionHooks> {
        Some(&mut self.0)
    }
}

impl ExecutionHooks for Counter {
    fn apply_metered(
        &mut self,
        context: &Context,
        command: &[u8],
        reply: &mut BytesMut,
    ) -> Duration {
        self.apply(context, command, reply);
        Duration::from_millis(if command == b"slow" { 15 } else { 0 })
    }

    fn query_metered(&self, _: &Context, _: &[u8], _: &mut BytesMut) -> Duration {
        Duration::from_millis(15)
    }
}

fn start() -> Driven {
    let network = MemoryNetwork::new(1);
    let start = |node| Start::of(node).node_in(&network, Metered::default());
    let mut cluster = Driven::new(members().into_iter().map(start), Nanos::MILLISECOND);
    cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
    cluster.turns(100);
    cluster
}

// Rule S7.
#[test]
fn commands_after_the_long_replies_of_others_are_deferred() {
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

// Rule S7.
#[test]
fn work_ends_a_batch_a_request_and_a_read_as_long_replies_do() {
    let mut cluster = start();
    let handle = cluster.node(cluster.leader().unwrap()).handle();
    let pending: Vec<_> = (0..9).map(|_| handle.propose(b"slow")).collect();
    cluster.turns(500);
    let replies: Vec<_> = pending.into_iter().map(|it| it.wait().unwrap()).collect();
    assert!(replies.iter().map(|reply| reply[0]).eq(1..=9), "each ran once, in order");
    assert!(replies.chunk_by(|a, b| a[1] == b[1]).all(|slot| slot.len() <= 3), "{replies:?}");

    let mut items = BytesMut::new();
    (0..5).for_each(|_| put_item(&mut items, b"slow"));
    let items = items.freeze();
    let request = handle.propose_items(5, items.clone());
    let read = handle.query_items(5, items, Consistency::Stale);
    cluster.turns(500);
    for replies in [request.wait().unwrap(), read.wait().unwrap()] {
        let mut rest = &replies[..];
        assert_eq!(std::iter::from_fn(|| take_item(&mut rest)).count(), 3);
    }
}
