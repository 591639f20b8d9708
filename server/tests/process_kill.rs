//! Kills replicas with `kill -9` under load, and checks that no acknowledged write is lost and no
//! command is executed twice.

use crate::process::client::{Client, Outcome};
use crate::process::load::{Account, Load};
use crate::process::{self, Cluster, PATIENCE, environment, wait};
use quorate_linearizability::generate::Random;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Maximum failover time with the default timers.
const FAIL_OVER: Duration = Duration::from_secs(1);

/// Time from `since` to the first acknowledgement of a later write at one of `addresses`.
fn first_acknowledgement(addresses: Vec<String>, since: Instant) -> Duration {
    let (sender, receiver) = mpsc::channel();
    for address in addresses {
        let sender = sender.clone();
        std::thread::spawn(move || {
            let mut client = Client::new(&address);
            let deadline = Instant::now() + PATIENCE;
            while Instant::now() < deadline {
                if client.words("SET probe after").is_ok() {
                    // The receiver is gone if the other thread was faster.
                    let _ = sender.send(since.elapsed());
                    return;
                }
                std::thread::park_timeout(Duration::from_millis(2));
            }
        });
    }
    receiver.recv_timeout(PATIENCE).expect("a write is acknowledged after the leader's death")
}

#[test]
#[ignore = "slow"]
fn killed_leader_is_replaced_and_nothing_is_lost_or_doubled() {
    let rounds = environment("QUORATE_ROUNDS", 4);
    let mut cluster = Cluster::start("kill-leader", "file");
    let mut account = Account::default();
    let mut times = Vec::new();
    for round in 0..rounds {
        let leader = cluster.leader();
        let load = Load::start(&cluster.addresses(), 2, round);
        load.advance(300);
        cluster.kill(leader);
        let killed = Instant::now();
        let survivors = (1..=3).filter(|node| *node != leader).map(|node| cluster.address(node));
        times.push(first_acknowledgement(survivors.collect(), killed));
        load.advance(300);
        cluster.restart(leader);
        load.advance(100);
        account.add(load.stop());
        let report = cluster.converged();
        account.check(&cluster.address(leader));
        println!(
            "round {round}: replica {leader} killed, acknowledged elsewhere after {:?}; all three \
             at slot {} with {} acknowledged commands",
            times[times.len() - 1],
            report.applied_slot,
            account.acknowledged
        );
    }
    times.sort();
    let median = times[times.len() / 2];
    let worst = times[times.len() - 1];
    println!("failover of {rounds} rounds: p50 {median:?}, max {worst:?}");
    // The time depends on the other tests. `.ci/run failover` runs this one alone.
    if std::env::var_os("QUORATE_ROUNDS").is_some() {
        assert!(worst <= FAIL_OVER, "failover took {worst:?}: {times:?}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_replicas_killed_in_turn_under_load_lose_and_double_nothing() {
    killed_in_turn(Cluster::start("kill-any", "file"));
}

#[test]
#[ignore = "very slow"]
fn long_replicas_killed_while_they_write_shared_memory_lose_and_double_nothing() {
    let cluster = killed_in_turn(Cluster::start_over_shared_memory("kill-shm", "file"));
    cluster.wait_for_transport("shm");
}

fn killed_in_turn(mut cluster: Cluster) -> Cluster {
    let rounds = environment("QUORATE_ROUNDS", 4);
    let mut random = Random::new(29);
    let mut account = Account::default();
    for round in 0..rounds {
        let victim = if round == 0 { cluster.follower(&[]) } else { 1 + random.below(3) as u16 };
        let load = Load::start(&cluster.addresses(), 2, round);
        load.advance(200);
        cluster.kill(victim);
        load.advance(200);
        cluster.restart(victim);
        load.advance(50);
        account.add(load.stop());
        cluster.converged();
        account.check(&cluster.address(victim));
    }
    cluster
}

fn all_killed_at_once(name: &str, storage_backend: &str, rounds: u64) {
    let mut cluster = Cluster::start(name, storage_backend);
    let mut account = Account::default();
    for round in 0..rounds {
        let load = Load::start(&cluster.addresses(), 2, round);
        load.advance(400);
        cluster.kill_all();
        account.add(load.stop());
        // Restart in a different order each time: the first replica must not decide alone.
        for step in 0..3 {
            cluster.restart(1 + ((round + step) % 3) as u16);
        }
        cluster.leader();
        cluster.converged();
        account.check(&cluster.address(1 + (round % 3) as u16));
    }
    assert!(
        account.acknowledged >= 400 * rounds / 2,
        "too little was acknowledged to mean anything"
    );
}

#[test]
#[ignore = "slow"]
fn kill_of_all_replicas_with_file_storage_backend_loses_nothing() {
    all_killed_at_once("kill-all-file", "file", environment("QUORATE_ROUNDS", 3));
}

#[test]
fn kill_of_all_replicas_with_emulated_storage_backend_loses_nothing() {
    all_killed_at_once("kill-all-emulated", "emulated", environment("QUORATE_ROUNDS", 2));
}

#[test]
fn single_replica_of_three_acknowledges_nothing_until_another_restarts() {
    let mut cluster = Cluster::start("kill-two", "file");
    let mut client = Client::new(&cluster.address(1));
    client.insist("SET before yes");
    cluster.converged();
    cluster.kill(2);
    cluster.kill(3);
    wait("a leaderless replica", PATIENCE, || cluster.report(1)?.leader.is_none().then_some(()));
    let outcome = client.words("SET alone yes");
    assert!(!matches!(outcome, Outcome::Reply(_)), "one of three acknowledged: {outcome:?}");
    cluster.restart(3);
    cluster.leader();
    let mut client = Client::new(&cluster.address(1));
    assert_eq!(client.insist("GET before"), process::client::Reply::text("yes"));
    assert!(client.insist("SET together yes").is_ok());
}
