//! Rule E11: idle shards use no processor time and wake up on demand. This test is a
//! program of its own, since it measures the processor time of its process.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "shards/hosts.rs"]
mod hosts;

use hosts::hosts;
use quorate::shards::HostRunner;
use quorate::shards::links::ShardId;
use quorate_consensus::NodeId;
use quorate_replica::{Consistency, Handle};
use quorate_rig::Start;
use quorate_rig::machines::Counter;
use quorate_support_network::MemoryNetwork;
use std::time::{Duration, Instant};

/// Shards on each of three hosts in this process.
const SHARDS: u16 = 100;

fn run(host: &HostRunner, node: u16, shard: u16) -> Handle {
    let mut start = Start::at_random(NodeId(node));
    start.segment_bytes = 64 << 10;
    start.options.command_bytes_max = 4 << 10;
    start.options.ring_bytes = 16 << 10;
    start.options.consensus.quiesce_after_heartbeats = 4;
    let transport = host.open(ShardId(shard)).unwrap();
    host.run(ShardId(shard), start.node(transport, Counter::default()))
}

/// Processor time of this process, in ticks of 10 ms.
fn processor_ticks() -> u64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let after_name = stat.rsplit_once(')').unwrap().1;
    let field = |index: usize| after_name.split_whitespace().nth(index).unwrap();
    field(11).parse::<u64>().unwrap() + field(12).parse::<u64>().unwrap()
}

/// Processor time during one second, in ticks of 10 ms.
fn ticks_in_a_second() -> u64 {
    let before = processor_ticks();
    std::thread::park_timeout(Duration::from_secs(1));
    processor_ticks() - before
}

#[test]
#[ignore = "a search, or slow: `.ci/run long`"]
fn long_idle_shards_use_no_processor_time_and_survive_their_leaders() {
    let network = MemoryNetwork::new(31);
    let mut hosts = hosts(&network);
    let handles: Vec<Vec<Handle>> = (0..SHARDS)
        .map(|shard| hosts.iter().zip(1..).map(|(host, node)| run(host, node, shard)).collect())
        .collect();
    for shard in &handles {
        shard[0].propose(b"+").wait().unwrap();
    }

    // 300 idle replicas use at most 1 % of a processor.
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut ticks = u64::MAX;
    while ticks > 1 {
        assert!(Instant::now() < deadline, "{ticks} ticks per second");
        ticks = ticks_in_a_second();
    }

    let steps = || -> u64 {
        let of = |handle: &Handle| handle.status().counters.steps;
        handles.iter().flatten().map(of).sum()
    };
    let before = steps();
    std::thread::park_timeout(Duration::from_secs(1));
    assert_eq!(steps(), before, "no replica runs a turn");

    // A request at a follower wakes one shard.
    let started = Instant::now();
    for (handle, count) in handles[7].iter().zip(2..) {
        assert_eq!(handle.propose(b"+").wait().unwrap(), count.to_string());
    }
    assert!(started.elapsed() < Duration::from_secs(5));

    // After a process stopped, its shards elect other leaders.
    hosts.remove(0).stop();
    for (number, shard) in handles.iter().enumerate() {
        let count = if number == 7 { "4" } else { "1" };
        let read = shard[2].query(b"", Consistency::Linearizable).wait().unwrap();
        assert_eq!(read, count, "shard {number}");
    }

    let mut ticks = u64::MAX;
    let deadline = Instant::now() + Duration::from_secs(60);
    while ticks > 1 {
        assert!(Instant::now() < deadline, "after a process stopped: {ticks} ticks per second");
        ticks = ticks_in_a_second();
    }
}
