//! Tests replicas on simulated NICs whose links are slow, cut or gone, and what the operator sees
//! in each case.

use crate::process::client::{Client, Reply};
use crate::process::history::Clients;
use crate::process::{Cluster, PATIENCE, environment, wait};
use crate::process_linearizability::judge;
use crate::process_nics::prepare_with;
use quorate::NodeId;
use quorate::status::{Problem, RoleName};
use quorate_linearizability::History;
use quorate_linearizability::generate::Random;
use quorate_nics::Nics;
use quorate_server::config::{Config, Followers};
use std::time::{Duration, Instant};

fn start(nic: &str, storage_backend: &str, adjust: impl Fn(&mut Config)) -> (Cluster, Nics) {
    let (mut cluster, nics) = prepare_with(nic, storage_backend, adjust);
    cluster.start_all();
    cluster.wait_for_transport("rdma");
    (cluster, nics)
}

/// Slows down elections, so that large values and pauses don't trigger one even on a busy machine.
fn slow_elections(config: &mut Config) {
    config.timers.election_timeout = Some(Duration::from_millis(2_000));
}

fn passive(config: &mut Config) {
    config.unstable.followers = Followers::Passive;
}

/// The leader and its followers.
fn roles(cluster: &Cluster) -> [u16; 3] {
    let leader = cluster.leader();
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

fn await_problem(cluster: &Cluster, node: u16, is_expected: impl Fn(Option<&Problem>) -> bool) {
    cluster.wait("the expected problem", || {
        is_expected(cluster.report(node)?.problem.as_ref()).then_some(())
    });
}

#[test]
fn a_replica_starts_without_its_nic_reports_that_and_uses_it_later() {
    let (mut cluster, nics) = prepare_with("mlx5-roce", "file", |_| {});
    nics.nic(1).remove();
    cluster.start_all();
    assert!(Client::new(&cluster.address(1)).insist("SET key value").is_ok());
    await_problem(
        &cluster,
        1,
        |problem| matches!(problem, Some(Problem::TransportFallback { cause, .. }) if cause.contains("no device")),
    );

    nics.nic(1).bring_back();
    cluster.wait_for_transport("rdma");
    await_problem(&cluster, 1, |problem| problem.is_none());
}

#[test]
fn required_rdma_needs_a_device() {
    let (mut cluster, nics) = prepare_with("mlx5-roce", "file", |_| {});
    cluster.replica(1).config.rdma.required = true;
    cluster.replica(2).environment.push(("QUORATE_REQUIRE_RDMA".into(), "true".into()));
    for node in [1, 2] {
        nics.nic(node.into()).remove();
        cluster.restart(node);
        assert!(!wait("the end of the replica", PATIENCE, || cluster.ended(node)).success());
        let log = cluster.replica(node).logged();
        assert!(log.contains("RDMA is required") && log.contains("quorate doctor"), "{log}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_links_follow_their_address_to_another_device() {
    let (cluster, nics) = start("mlx5-roce", "file", |_| {});
    nics.nic(1).move_address();
    nics.nic(1).fail_requests(12, 4);
    await_problem(&cluster, 1, |problem| {
        matches!(problem, Some(Problem::TransportFallback { .. }))
    });
    nics.nic(1).fail_requests(0, 0);
    cluster.wait_for_transport("rdma");
}

#[test]
#[ignore = "very slow"]
fn long_a_silent_link_does_not_hold_the_send_memory_of_the_other() {
    let (cluster, nics) = start("mlx5-roce", "memory", |config| {
        config.rdma.stall_timeout = Some(Duration::from_millis(600_000));
        slow_elections(config);
    });
    let [leader, silent, _] = roles(&cluster);
    let way = nics.direction(leader.into(), silent.into());
    let before = way.traffic().bytes;
    way.set_delay(Duration::from_secs(600));

    // Three times the send memory.
    let mut client = Client::new(&cluster.address(leader)).timeout(PATIENCE);
    let value = vec![b'v'; 300_000];
    for _ in 0..80 {
        assert!(client.call(&[b"SET", b"key", &value]).is_ok());
    }
    let held = way.traffic().bytes - before;
    assert!((1 << 20..=4 << 20).contains(&held), "{held} bytes are in flight");
}

// Rule K10.
#[test]
#[ignore = "very slow"]
fn long_a_follower_at_half_the_speed_slows_no_writes() {
    let (cluster, nics) = start("mlx5-roce", "file", |config| {
        // Over TCP the follower would not be slow.
        config.rdma.stall_timeout = Some(Duration::from_millis(600_000));
        // A follower counts as catching up only when the leader's cache no longer has its values.
        config.unstable.window_bytes_max = Some(1 << 20);
        slow_elections(config);
    });
    let [leader, slow, _] = roles(&cluster);
    let mut client = Client::new(&cluster.address(leader)).timeout(PATIENCE);
    let value = vec![b'v'; 100_000];
    let mut write_for = |seconds| {
        let end = Instant::now() + Duration::from_secs(seconds);
        let mut bytes = 0;
        while Instant::now() < end {
            assert!(client.call(&[b"SET", b"key", &value]).is_ok());
            bytes += value.len() as u64;
            let problem = cluster.report(leader).unwrap().problem;
            assert!(!matches!(problem, Some(Problem::WritesSlowed { .. })));
        }
        bytes
    };

    nics.direction(leader.into(), slow.into()).set_rate(write_for(1) / 2);
    // The follower's ring must overflow, and the throttle would then wait for two seconds.
    write_for(10);
}

// Rule E5.
#[test]
#[ignore = "very slow"]
fn long_the_return_to_rdma_deposes_no_leader() {
    let (cluster, nics) = start("mlx5-roce", "file", slow_elections);
    let ballot = |node| cluster.report(node).unwrap().ballot;

    for _ in 0..3 {
        // All links fall back, so that whichever replica leads afterwards has none over RDMA.
        (1..=3).for_each(|host| nics.nic(host).remove());
        cluster.wait_for_transport("tcp");
        let leader = cluster.leader();
        assert!(Client::new(&cluster.address(leader)).insist("SET key value").is_ok());
        let before = ballot(leader);

        (1..=3).for_each(|host| nics.nic(host).bring_back());
        cluster.wait_for_transport("rdma");
        (1..=3).for_each(|node| await_problem(&cluster, node, |problem| problem.is_none()));
        assert_eq!(ballot(leader), before);
    }
}

#[test]
fn votes_are_inline_on_nics_with_a_low_limit() {
    let (cluster, nics) = start("bnxt_re", "memory", |_| {});
    let [leader, follower, _] = roles(&cluster);
    let way = nics.direction(follower.into(), leader.into());
    let mut client = Client::new(&cluster.address(leader));

    // Heartbeats are longer, and on a busy machine one vote can cover many writes.
    cluster.wait("votes with inline data for most writes of a round", || {
        let before = way.traffic().inline;
        for _ in 0..100 {
            assert!(client.insist("SET key value").is_ok());
        }
        (way.traffic().inline > before + 50).then_some(())
    });
}

#[test]
#[ignore = "very slow"]
fn long_a_nic_that_loses_completed_writes_has_no_passive_follower() {
    let (mut cluster, nics) = prepare_with("mlx5-roce", "memory", passive);
    nics.direction(1, 1).set_placement_delay(Duration::from_secs(60));
    cluster.restart(1);
    cluster
        .wait("the end of the replica", || cluster.logs().contains("loses writes").then_some(()));
}

// Rule B9.
#[test]
#[ignore = "very slow"]
fn long_a_reset_nic_loses_no_acknowledged_write() {
    let (mut cluster, nics) = start("mlx5-roce", "memory", |config| {
        passive(config);
        config.rdma.stall_timeout = Some(Duration::from_millis(60_000));
        slow_elections(config);
    });
    let [leader, reset, other] = roles(&cluster);
    let mut client = Client::new(&cluster.address(leader));
    cluster.wait("passive followers", || {
        assert!(client.insist("SET key old").is_ok());
        cluster.report(leader)?.peers.iter().all(|peer| peer.passive).then_some(())
    });

    nics.direction(leader.into(), other.into()).set_delay(Duration::from_secs(60));
    nics.direction(leader.into(), reset.into()).set_placement_delay(Duration::from_secs(60));
    assert!(client.insist("SET key new").is_ok());
    cluster.pause(leader);
    nics.nic(reset.into()).remove();
    await_problem(&cluster, reset, |problem| problem == Some(&Problem::WritesInDoubt));

    // The other follower's campaign must fail, because a replica that lacks the write can't be
    // elected.
    cluster.wait("an attempt to elect a leader", || {
        (cluster.report(other)?.role != RoleName::Follower).then_some(())
    });
    assert!(
        [reset, other]
            .iter()
            .all(|node| cluster.report(*node).unwrap().leader != Some(NodeId(*node)))
    );

    nics.direction(leader.into(), other.into()).restore();
    nics.nic(other.into()).fail_requests(12, 1);
    cluster.resume(leader);
    assert_eq!(Client::new(&cluster.address(reset)).insist("GET key"), Reply::text("new"));
    await_problem(&cluster, reset, |problem| problem != Some(&Problem::WritesInDoubt));
}

// Rule B9.
#[test]
#[ignore = "very slow"]
fn long_followers_whose_nics_were_all_reset_elect_their_leader_again() {
    let (mut cluster, nics) = start("mlx5-roce", "memory", passive);
    let mut client = Client::new(&cluster.address(cluster.leader()));
    let [leader, followers @ ..] = cluster.wait("passive followers", || {
        assert!(client.insist("SET key value").is_ok());
        let roles = roles(&cluster);
        cluster.report(roles[0])?.peers.iter().all(|peer| peer.passive).then_some(roles)
    });

    // The pauses stop the leader from repairing its followers before it steps down.
    cluster.pause(leader);
    for follower in followers {
        nics.nic(follower.into()).remove();
    }
    for follower in followers {
        await_problem(&cluster, follower, |problem| problem == Some(&Problem::WritesInDoubt));
    }
    followers.iter().for_each(|follower| cluster.pause(*follower));
    cluster.resume(leader);
    cluster.wait("the end of its leadership", || {
        (cluster.report(leader)?.leader != Some(NodeId(leader))).then_some(())
    });

    followers.iter().for_each(|follower| cluster.resume(*follower));
    let reply = Client::new(&cluster.address(followers[0])).insist("GET key");
    assert_eq!(reply, Reply::text("value"));
}

/// Injects one fault after another for `QUORATE_STORM_SECONDS`. After each fault, both channels of
/// every link must return to RDMA and replicate writes again.
fn storm(storage_backend: &str, adjust: impl Fn(&mut Config)) {
    let seconds = environment("QUORATE_STORM_SECONDS", 30);
    let (mut cluster, nics) = start("mlx5-roce", storage_backend, adjust);
    let clients = Clients::start(&cluster.addresses(), 6, Duration::from_millis(20), 7);
    let mut random = Random::new(seconds);

    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        let node = roles(&cluster)[random.below(3) as usize];
        let nic = nics.nic(node.into());
        let ways = || {
            (1..=3)
                .filter(|peer| *peer != node)
                .map(|peer| nics.direction(node.into(), peer.into()))
        };
        let fault = random.below(5);
        println!("fault {fault} at replica {node}");
        match fault {
            0 => ways().for_each(|way| way.set_cut(true)),
            1 => ways().for_each(|way| way.set_rate(20_000)),
            2 => nic.remove(),
            3 => {
                nic.move_address();
                nic.fail_requests(12, 1);
            }
            // A replica with its log in memory would need an operator after a kill.
            _ if storage_backend == "memory" => cluster.pause(node),
            _ => cluster.kill(node),
        }
        std::thread::sleep(Duration::from_millis(random.below(2_000)));

        ways().for_each(|way| way.restore());
        nic.bring_back();
        match fault {
            4 if storage_backend == "memory" => cluster.resume(node),
            4 => cluster.restart(node),
            _ => {}
        }
        clients.advance(20);
        cluster.wait_for_transport("rdma");
        cluster.wait("messages over RDMA", || {
            let reports: Option<Vec<_>> = cluster.reports().into_iter().collect();
            let mut links = reports?.into_iter().flat_map(|report| report.peers);
            links.all(|peer| peer.link.control_up && !peer.link.is_fallback()).then_some(())
        });
        for node in 1..=3 {
            assert!(Client::new(&cluster.address(node)).insist("SET probe value").is_ok());
        }
    }
    judge(&History::merge(clients.stop()), cluster.root.path());
    cluster.converged();
}

#[test]
#[ignore = "very slow"]
fn long_storms_of_the_fabric_lose_nothing_with_active_followers() {
    storm("file", |_| {});
}

#[test]
#[ignore = "very slow"]
fn long_storms_of_the_fabric_lose_nothing_with_passive_followers() {
    storm("memory", passive);
}
