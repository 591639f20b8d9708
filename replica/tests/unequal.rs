//! Tests replicas with different options, and the command size limit that they share.

use quorate_consensus::Nanos;
use quorate_replica::{COMMAND_BYTES_LIMIT, Failure, Pending, Reason};
use quorate_rig::machines::CommandLog;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

fn cluster(machines: &[CommandLog; 3], adjust: impl Fn(usize, &mut Start)) -> Driven {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().zip(machines).enumerate().map(|(at, (node, machine))| {
        let mut start = Start::of(node);
        // The seed identifies the session, and all three replicas propose.
        start.options.internal.seed = 2 * u64::from(node.0);
        adjust(at, &mut start);
        start.node_in(&network, machine.clone())
    });
    let mut cluster = Driven::new(nodes, Nanos::MILLISECOND);
    cluster.within(20_000, "a leader", |cluster| cluster.leader().is_some());
    cluster
}

fn outcome<T: Unpin>(cluster: &mut Driven, mut pending: Pending<T>) -> Result<T, Failure> {
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..10_000 {
        if let Poll::Ready(outcome) = Pin::new(&mut pending).poll(&mut context) {
            return outcome;
        }
        cluster.turn();
    }
    panic!("no outcome after 10000 turns");
}

fn propose(cluster: &mut Driven, at: usize, bytes: usize) -> Result<(), Failure> {
    let pending = cluster.node(at).handle().propose(&vec![at as u8; bytes]);
    outcome(cluster, pending).map(drop)
}

fn set_limit(cluster: &mut Driven, at: usize, bytes: usize) -> Result<(), Failure> {
    let pending = cluster.node(at).handle().set_command_bytes_max(bytes);
    outcome(cluster, pending)
}

fn limits(cluster: &Driven) -> [usize; 3] {
    [0, 1, 2].map(|at| cluster.node(at).handle().command_bytes_max())
}

// Rule S14.
#[test]
fn one_limit_holds_at_all_replicas_whatever_their_rings_and_segments() {
    let machines = <[CommandLog; 3]>::default();
    let mut cluster = cluster(&machines, |at, start| {
        start.options.command_bytes_max = [1_000, 2_000, 3_000][at];
        start.options.ring_bytes = [4096, 64 << 10, 1 << 20][at];
        start.segment_bytes = [1 << 20, 16 << 10, 64 << 10][at];
    });
    let leader = cluster.leader().unwrap();
    let [follower, late] = [(leader + 1) % 3, (leader + 2) % 3];
    propose(&mut cluster, follower, 10).unwrap();
    let initial = [1_000, 2_000, 3_000][leader];
    cluster.within(100, "the leader's limit", |cluster| limits(cluster) == [initial; 3]);

    // Neither the change nor the large commands wait for the third replica.
    cluster.pause_only(&[late]);
    set_limit(&mut cluster, follower, 300_000).unwrap();
    for at in [leader, follower] {
        propose(&mut cluster, at, 299_000).unwrap();
    }
    set_limit(&mut cluster, leader, 500).unwrap();
    let too_large = Reason::TooLarge { length: 602, limit: 500 };
    assert_eq!(propose(&mut cluster, leader, 600), Err(Failure::Rejected(too_large)));

    cluster.pause_only(&[]);
    cluster.within(5_000, "the lower limit", |cluster| limits(cluster) == [500; 3]);
    propose(&mut cluster, late, 400).unwrap();
    assert_eq!(
        machines[late].commands().iter().map(Vec::len).collect::<Vec<_>>(),
        [10, 299_000, 299_000, 400]
    );

    let above = set_limit(&mut cluster, late, COMMAND_BYTES_LIMIT + 1);
    assert!(matches!(above, Err(Failure::Rejected(Reason::TooLarge { .. }))), "{above:?}");
}

// Rule S14.
#[test]
fn a_batch_that_no_message_could_carry_is_an_error_in_the_options() {
    let mut options = Start::of(members()[0]).options;
    options.unstable.batch_bytes_max = COMMAND_BYTES_LIMIT;
    assert!(options.check().unwrap_err().message.starts_with("batch_bytes_max is"));
}

// Rule E14.
#[test]
fn a_leader_stays_although_the_heartbeats_of_others_are_slower_than_its_timeout() {
    for fast in [1, 2] {
        let mut cluster = cluster(&Default::default(), |at, start| {
            if at >= fast {
                let settings = &mut start.options;
                settings.heartbeat_interval = Duration::from_millis(1_000);
                settings.election_timeout_min = Duration::from_millis(5_000);
                settings.unstable.election_timeout_max = Some(Duration::from_millis(10_000));
            }
        });
        // First a fast replica leads, then a slow one.
        for _ in 0..2 {
            propose(&mut cluster, 0, 1).unwrap();
            let ballot = cluster.core(0).leader_ballot();
            for _ in 0..3_000 {
                cluster.turn();
                assert_eq!(cluster.core(0).leader_ballot(), ballot);
            }
            let leader = cluster.leader().unwrap();
            if leader != 2 {
                let transfer = cluster.node(leader).handle().transfer(Some(members()[2]));
                outcome(&mut cluster, transfer).unwrap();
            }
        }
    }
}
