//! Tests changing a shard's members while it and other shards are being written to.

use super::hosts::BareHost;
use bytes::BytesMut;
use quorate_consensus::{Address, Change, NodeId, RoleName};
use quorate_replica::{CheckpointView, Consistency, Context, Handle, StateMachine};
use quorate_rig::{Start, random, until};
use quorate_shards::links::{Multiplexer, ShardId};
use quorate_support::network::MemoryNetwork;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const COMMAND_BYTES: usize = 2048;

/// Lists the first eight bytes of each command. Replies with the length of the list.
#[derive(Default)]
struct List(Arc<Vec<u8>>);

impl StateMachine for List {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        let list = Arc::make_mut(&mut self.0);
        list.extend_from_slice(&command[..8]);
        reply.extend_from_slice(&(list.len() as u64 / 8).to_le_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let bytes = Arc::clone(&self.0);
        Some(CheckpointView::new(move |out| out.write_all(&bytes)))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut list = Vec::new();
        image.read_to_end(&mut list)?;
        self.0 = Arc::new(list);
        Ok(())
    }
}

fn nodes(numbers: &[u16]) -> Vec<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

fn host(network: &MemoryNetwork, node: u16) -> BareHost {
    let multiplexer = Multiplexer::new(Box::new(network.endpoint(NodeId(node), &[])), random());
    BareHost::start(multiplexer)
}

/// Starts a shard with an empty log. `members` includes this replica.
fn run(host: &BareHost, node: u16, shard: u16, members: &[u16], join: bool) -> Handle {
    let others = members.iter().filter(|other| **other != node);
    let peers: Vec<_> = others.map(|peer| (NodeId(*peer), format!("host-{peer}"))).collect();
    let transport = host.open_among(ShardId(shard), &peers).unwrap();
    let mut start = Start::at_random(NodeId(node));
    start.segment_bytes = 64 << 10;
    start.inits = !join;
    let options = &mut start.options;
    options.internal.contacts = nodes(members);
    options.request_timeout = Duration::from_secs(1);
    options.command_bytes_max = 16 << 10;
    options.unstable.batch_bytes_max = 16 << 10;
    options.ring_bytes = 64 << 10;
    options.unstable.cache_bytes_max = 32 << 10;
    options.log_tail_bytes = 0;
    options.checkpoints_kept = 1;
    host.run(ShardId(shard), start.node(transport, List::default()))
}

/// Waits until the replica serves. An election can take longer than the timeout of a request.
fn until_ready(handle: &Handle) {
    until("a read succeeds", || handle.query(b"", Consistency::Linearizable).wait().is_ok());
}

/// Changes the membership, and waits until the replicas in `of` show it.
fn change(handles: &[Handle], change: &Change, of: &[usize]) {
    let done = |handle: &Handle| {
        handle.status().configuration.is_some_and(|now| {
            let named = |members: &[quorate_consensus::Member]| {
                members.iter().map(|member| member.node).collect::<Vec<_>>()
            };
            let readmitted = change.readmit.is_empty() || handle.status().votes;
            now.finalized
                && readmitted
                && named(&now.voters) == change.voters
                && named(&now.learners) == change.learners
        })
    };
    until("the membership has changed", || {
        // The change may fail: the leader has changed, or the change is complete.
        let all_done = of.iter().all(|at| done(&handles[*at]));
        if !all_done {
            for handle in handles.iter().filter(|one| one.status().role == RoleName::Leader) {
                let _ = handle.change_members(change.clone()).wait();
            }
        }
        all_done
    });
}

/// Writes to one shard continuously, through alternating replicas.
struct Writer {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    thread: JoinHandle<Vec<(u64, u64)>>,
}

impl Writer {
    fn start(handles: Vec<Handle>) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let acknowledged = Arc::<AtomicU64>::default();
        let stopping = Arc::clone(&stop);
        let count = Arc::clone(&acknowledged);
        let thread = std::thread::spawn(move || {
            let mut outcomes = Vec::new();
            let mut number = 0u64;
            while !stopping.load(Ordering::Relaxed) {
                number += 1;
                let mut command = vec![7; COMMAND_BYTES];
                command[..8].copy_from_slice(&number.to_le_bytes());
                let handle = &handles[number as usize % handles.len()];
                if let Ok(reply) = handle.propose(&command).wait() {
                    let place = u64::from_le_bytes(reply[..].try_into().unwrap());
                    outcomes.push((number, place));
                    count.fetch_add(1, Ordering::Relaxed);
                }
                // The test needs steady writes, not many.
                std::thread::park_timeout(Duration::from_millis(1));
            }
            outcomes
        });
        Self { stop, acknowledged, thread }
    }

    fn count(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    fn more(&self, count: u64) {
        let before = self.count();
        until("writes are acknowledged", || self.count() >= before + count);
    }

    /// Checks that each acknowledged command was applied once, at the index in its reply.
    fn check(self, handle: &Handle) {
        self.stop.store(true, Ordering::Relaxed);
        let outcomes = self.thread.join().unwrap();
        let list = handle.query(b"", Consistency::Linearizable).wait().unwrap();
        let list: Vec<u64> =
            list.chunks(8).map(|word| u64::from_le_bytes(word.try_into().unwrap())).collect();

        assert!(outcomes.len() > 10);
        for (number, place) in &outcomes {
            assert_eq!(list[*place as usize - 1], *number, "at index {place}");
        }

        let mut once: Vec<u64> = list.iter().copied().filter(|number| *number != 0).collect();
        let all = once.len();
        once.sort_unstable();
        once.dedup();
        assert_eq!(once.len(), all, "a command was applied twice");
        // The writer has one command in flight, so the indexes increase.
        assert!(outcomes.windows(2).all(|pair| pair[0].1 < pair[1].1));
    }
}

/// Checks that the connections of a shard were never interrupted. Adds zeros to its list.
fn check_connections(handles: &[Handle]) {
    for handle in handles {
        let shown = Arc::new(AtomicU64::new(handle.status().counters.commands_applied));
        handle.propose(&[0; 8]).wait().unwrap();
        until("the status is current", || {
            handle.status().counters.commands_applied > shown.load(Ordering::Relaxed)
        });
        for peer in handle.status().peers {
            assert_eq!(peer.link.reconnects, 0, "{:?}", peer.link);
        }
    }
}

fn addresses(numbers: &[u16]) -> Vec<Address> {
    let address = |node: &u16| Address {
        node: NodeId(*node),
        peer: format!("host-{node}"),
        client: String::new(),
    };
    numbers.iter().map(address).collect()
}

#[test]
#[ignore = "very slow"]
fn long_replacing_a_member_of_a_shard_does_not_affect_other_shards() {
    let network = MemoryNetwork::new(51);
    let mut hosts: Vec<BareHost> = (1..=3).map(|node| host(&network, node)).collect();
    let start = |shard: u16| -> Vec<Handle> {
        let hosts = hosts.iter().zip(1..);
        hosts.map(|(host, node)| run(host, node, shard, &[1, 2, 3], false)).collect()
    };
    let others = [start(0), start(2)];
    let mut moving = start(1);
    until_ready(&moving[0]);
    let writers: Vec<Writer> = others.iter().map(|shard| Writer::start(shard.clone())).collect();

    // More than the log keeps after a checkpoint.
    for number in 0..150u64 {
        let mut command = vec![7; COMMAND_BYTES];
        command[..8].copy_from_slice(&(u64::MAX - number).to_le_bytes());
        moving[0].propose(&command).wait().unwrap();
    }
    let writer = Writer::start(moving.clone());
    until("the logs are trimmed", || {
        moving.iter().all(|handle| {
            handle.checkpoint().wait().unwrap();
            handle.status().checkpoints.log_first.0 > 100
        })
    });

    // A new process gets a replica of the shard.
    hosts.push(host(&network, 4));
    moving.push(run(&hosts[3], 4, 1, &[1, 2, 3, 4], true));
    let learner = Change {
        voters: nodes(&[1, 2, 3]),
        learners: nodes(&[4]),
        addresses: addresses(&[1, 2, 3, 4]),
        ..Change::default()
    };
    change(&moving, &learner, &[0, 1, 2, 3]);
    assert!(moving[3].status().checkpoints.received > 0, "the log does not reach back");
    writer.more(20);

    let replaced = Change { voters: nodes(&[2, 3, 4]), ..Change::default() };
    change(&moving, &replaced, &[1, 2, 3]);
    writer.more(20);
    hosts[0].stop_shard(ShardId(1));
    until("the old replica has stopped", || moving[0].is_stopped());
    writer.more(20);
    writers.iter().for_each(|writer| writer.more(20));
    others.iter().for_each(|shard| check_connections(shard));

    // The quorum now needs the new replica.
    hosts[1].stop_shard(ShardId(1));
    writer.more(20);

    // The first host returns with an empty log, as a new member.
    moving[0] = run(&hosts[0], 1, 1, &[1, 3, 4], true);
    let learner = Change { voters: nodes(&[2, 3, 4]), learners: nodes(&[1]), ..Change::default() };
    change(&moving, &learner, &[0, 2, 3]);
    let back = Change { voters: nodes(&[1, 3, 4]), ..Change::default() };
    change(&moving, &back, &[0, 2, 3]);
    writer.more(20);
    writers.iter().for_each(|writer| writer.more(20));
    others.iter().for_each(|shard| check_connections(shard));

    writer.check(&moving[0]);
    for (writer, shard) in writers.into_iter().zip(&others) {
        writer.check(&shard[1]);
    }
}

#[test]
fn shards_have_different_members() {
    let network = MemoryNetwork::new(52);
    let hosts: Vec<BareHost> = (1..=4).map(|node| host(&network, node)).collect();
    let sets: [&[u16]; 4] = [&[1, 2, 3], &[2, 3, 4], &[1, 3, 4], &[2, 4]];
    let shards: Vec<Vec<Handle>> = sets
        .iter()
        .zip(0..)
        .map(|(members, shard)| {
            let run =
                |node: &u16| run(&hosts[usize::from(*node) - 1], *node, shard, members, false);
            members.iter().map(run).collect()
        })
        .collect();

    for (handles, members) in shards.iter().zip(sets) {
        for handle in handles {
            until_ready(handle);
            handle.propose(&[9; 8]).wait().unwrap();
        }
        let own = handles[0].status().node;
        let peers: Vec<NodeId> = handles[0].status().peers.iter().map(|peer| peer.node).collect();
        let expected: Vec<NodeId> =
            nodes(members).into_iter().filter(|node| *node != own).collect();
        assert_eq!(peers, expected);
    }
}

#[test]
fn a_readmitted_replica_votes_with_its_new_log() {
    let network = MemoryNetwork::new(53);
    let hosts: Vec<BareHost> = (1..=3).map(|node| host(&network, node)).collect();
    let start = |shard: u16| -> Vec<Handle> {
        let hosts = hosts.iter().zip(1..);
        hosts.map(|(host, node)| run(host, node, shard, &[1, 2, 3], false)).collect()
    };
    let mut shard = start(0);
    let other = start(1);
    shard.iter().chain(&other).for_each(until_ready);
    shard[0].propose(&[1; 8]).wait().unwrap();
    other[0].propose(&[1; 8]).wait().unwrap();

    hosts[2].stop_shard(ShardId(0));
    until("it has stopped", || shard[2].is_stopped());
    // The log was in memory: the replica returns with an empty one.
    shard[2] = run(&hosts[2], 3, 0, &[1, 2, 3], false);
    until_ready(&shard[1]);
    shard[1].propose(&[2; 8]).wait().unwrap();
    until("it follows", || shard[2].status().counters.commands_applied == 2);
    assert!(!shard[2].status().votes);

    let readmit = Change { voters: nodes(&[1, 2, 3]), readmit: nodes(&[3]), ..Change::default() };
    change(&shard, &readmit, &[0, 1, 2]);
    hosts[0].stop_shard(ShardId(0));
    until("it has stopped", || shard[0].is_stopped());
    until_ready(&shard[2]);
    shard[2].propose(&[3; 8]).wait().unwrap();
    let list = shard[1].query(b"", Consistency::Linearizable).wait().unwrap();
    assert_eq!(list, [[1; 8], [2; 8], [3; 8]].concat());
    check_connections(&other);
}
