//! Tests that the log and the state machine share large commands instead of copying them.

use bytes::{Bytes, BytesMut};
use quorate_consensus::Nanos;
use quorate_consensus::batch::put_item;
use quorate_replica::{AnyStateMachine, Commands, Context, ExecutionHooks, StateMachine};
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const LARGE_BYTES: usize = 300 << 10;

/// Keeps each command that it gets through `apply_shared`, and an empty placeholder for every other
/// command.
#[derive(Clone, Default)]
struct SharingMachine(Arc<Mutex<Vec<Bytes>>>);

impl SharingMachine {
    fn commands(&self) -> Vec<Bytes> {
        self.0.lock().unwrap().clone()
    }
}

impl StateMachine for SharingMachine {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        self.0.lock().unwrap().push(Bytes::new());
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

struct Sharing(SharingMachine);

impl AnyStateMachine for Sharing {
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

impl ExecutionHooks for SharingMachine {
    fn apply_shared(&mut self, _: &Context, command: Bytes, _: &mut BytesMut) -> Duration {
        self.0.lock().unwrap().push(command);
        Duration::ZERO
    }
}

/// Three replicas that keep no applied value in their windows, and the index of the leader.
fn cluster(machines: &[SharingMachine; 3]) -> (Driven, usize) {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().zip(machines).map(|(node, machine)| {
        let mut start = Start::of(node);
        start.options.unstable.cache_bytes_max = 0;
        start.options.command_bytes_max = 3 * LARGE_BYTES;
        start.node_in(&network, Sharing(machine.clone()))
    });
    let mut cluster = Driven::new(nodes, Nanos::MILLISECOND);
    cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
    cluster.turns(100);
    let leader = cluster.leader().unwrap();
    (cluster, leader)
}

#[test]
fn leader_applies_from_the_buffer_of_the_client_and_its_log_serves_a_late_follower() {
    let machines = <[SharingMachine; 3]>::default();
    let (mut cluster, leader) = cluster(&machines);
    let follower = (leader + 1) % 3;
    let late = (leader + 2) % 3;
    let expected: Vec<Bytes> = (0..20).map(|number| vec![number; LARGE_BYTES].into()).collect();

    // More than the ring of the late follower holds.
    cluster.pause_only(&[late]);
    for (index, command) in expected.iter().enumerate() {
        let commands = Commands::encode(LARGE_BYTES + 5, |out| put_item(out, command));
        let end = commands.as_ptr_range().end;
        let _reply = cluster.node(leader).handle().propose_items(1, commands);
        cluster.within(100, "the commit", |_| machines[leader].commands().len() > index);
        assert_eq!(machines[leader].commands()[index].as_ptr_range().end, end, "no copy");
    }

    cluster.pause_only(&[]);
    cluster.within(5_000, "the catch-up", |_| machines[late].commands().len() == expected.len());
    assert!(machines.iter().all(|machine| machine.commands() == expected));

    for at in [leader, follower] {
        let first = machines[at].0.lock().unwrap().remove(0);
        assert!(!first.is_unique(), "the log has the same buffer");
    }
}

#[test]
fn command_is_not_shared_if_it_is_small_or_keeps_other_commands_in_memory() {
    let machines = <[SharingMachine; 3]>::default();
    let (mut cluster, leader) = cluster(&machines);
    let handle = cluster.node(leader).handle();

    let _small = handle.propose(&vec![1; Commands::LARGE_BYTES - 1]);
    let two = Commands::encode(0, |out| (0..2).for_each(|_| put_item(out, &[2; LARGE_BYTES])));
    let _two = handle.propose_items(2, two);
    cluster.within(100, "the commits", |_| machines.iter().all(|one| one.commands().len() == 3));
    assert!(machines.iter().flat_map(SharingMachine::commands).all(|command| command.is_empty()));
}

#[test]
fn the_lag_of_a_follower_falls_while_it_catches_up() {
    let (mut cluster, leader) = cluster(&Default::default());
    let late = (leader + 1) % 3;
    let lag = |cluster: &Driven| {
        let peers = cluster.node(leader).status().peers;
        peers.iter().find(|peer| peer.node == members()[late]).unwrap().lag.unwrap()
    };

    // Several times what its ring holds, so that it reads the leader's log and casts no votes.
    cluster.pause_only(&[late]);
    for _ in 0..60 {
        let _reply = cluster.node(leader).handle().propose(&vec![7; LARGE_BYTES]);
        cluster.turns(5);
    }
    assert!(lag(&cluster) >= 60);

    cluster.pause_only(&[]);
    let mut lags = Vec::new();
    while lags.last() != Some(&0) {
        assert!(lags.len() < 5_000, "no catch-up");
        cluster.turns(1);
        lags.push(lag(&cluster));
    }
    assert!(lags.iter().any(|lag| (5..40).contains(lag)), "{lags:?}");
}
