//! Tests that shards on one thread elect their leaders and fail independently.

use super::hosts::{BareHost, hosts};
use quorate::status::Problem;
use quorate_consensus::{NodeId, RoleName};
use quorate_replica::{Consistency, Failure, Handle, Reason};
use quorate_rig::machines::Counter;
use quorate_rig::{Start, until};
use quorate_shards::links::ShardId;
use quorate_support::network::MemoryNetwork;

fn run(host: &BareHost, node: u16, shard: u16) -> Handle {
    let mut start = Start::at_random(NodeId(node));
    start.segment_bytes = 1 << 20;
    start.options.command_bytes_max = 16 << 10;
    start.options.ring_bytes = 64 << 10;
    let transport = host.open(ShardId(shard)).unwrap();
    host.run(ShardId(shard), start.node(transport, Counter::default()))
}

#[test]
#[ignore = "very slow"]
fn long_shards_are_independent() {
    let network = MemoryNetwork::new(21);
    let hosts = hosts(&network);
    let shards = 40u16;
    let handles: Vec<Vec<Handle>> = (0..shards)
        .map(|shard| hosts.iter().zip(1..).map(|(host, node)| run(host, node, shard)).collect())
        .collect();
    let pending: Vec<_> = handles
        .iter()
        .enumerate()
        .flat_map(|(shard, handles)| {
            let commands = 1 + shard % 5;
            (0..commands).map(|index| handles[index % 3].propose(b"+")).collect::<Vec<_>>()
        })
        .collect();

    pending.into_iter().for_each(|one| assert!(one.wait().is_ok()));
    for (shard, handles) in handles.iter().enumerate() {
        for handle in handles {
            let count = handle.query(b"", Consistency::Linearizable).wait().unwrap();
            assert_eq!(count, (1 + shard % 5).to_string(), "shard {shard}");
        }
    }
}

#[test]
fn a_failed_or_stopped_shard_does_not_affect_others() {
    let network = MemoryNetwork::new(22);
    let mut hosts = hosts(&network);
    let handles: Vec<Vec<Handle>> = (0..3)
        .map(|shard| hosts.iter().zip(1..).map(|(host, node)| run(host, node, shard)).collect())
        .collect();
    let [good, bad, stopped] = &handles[..] else { panic!() };
    for shard in &handles {
        assert_eq!(shard[0].propose(b"+").wait().unwrap(), "1");
    }

    let outcome = bad[0].propose(b"bang").wait();
    assert!(matches!(outcome, Err(Failure::Unknown(_))), "{outcome:?}");
    // Every replica that applies the command panics.
    for handle in bad {
        until("the panic is reported", || {
            matches!(handle.status().problem, Some(Problem::StateMachineFailed { .. }))
        });
        let outcome = handle.propose(b"+").wait();
        assert_eq!(outcome, Err(Failure::Rejected(Reason::StateMachineFailed)));
    }

    hosts[0].stop_shard(ShardId(2));
    until("the shard stopped", || stopped[0].is_stopped());
    assert_eq!(stopped[1].propose(b"+").wait().unwrap(), "2", "two of three are a quorum");
    assert_eq!(good[2].propose(b"+").wait().unwrap(), "2");
    assert!(hosts.iter().all(BareHost::is_running));

    // Without one process, each shard elects another leader.
    hosts.remove(0).stop();
    assert_eq!(good[1].propose(b"+").wait().unwrap(), "3");
    until("a leader is known", || {
        [&good[1], &good[2]].iter().any(|handle| handle.status().role == RoleName::Leader)
    });
}
