//! Tests membership changes under load. Commits must continue, and nothing may be lost or executed
//! twice. The tests print the longest gap between acknowledgements.

use crate::process::client::Client;
use crate::process::history::Clients;
use crate::process::load::Load;
use crate::process::stream::Stream;
use crate::process::{self, Cluster, PATIENCE, environment, wait};
use quorate::Slot;
use quorate::status::{Problem, RoleName};
use quorate_linearizability::{History, Kv, Limits, check};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Gaps between acknowledgements that are at least this long are printed individually.
const LONG: Duration = Duration::from_millis(50);

/// Interval between checks for acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Measures the longest gap between acknowledgements of a load.
struct Watch {
    begun: Instant,
    stop: Arc<AtomicBool>,
    longest_us: Arc<AtomicU64>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Watch {
    fn over(acknowledged: Arc<AtomicU64>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let longest_us = Arc::new(AtomicU64::new(0));
        let ends = Arc::clone(&stop);
        let longest = Arc::clone(&longest_us);
        let begun = Instant::now();
        let thread = std::thread::spawn(move || {
            let mut count = acknowledged.load(Ordering::Relaxed);
            let mut since = Instant::now();
            // Scheduling delay of this idle thread during the gap.
            let mut kept = Duration::ZERO;
            while !ends.load(Ordering::Relaxed) {
                let slept = Instant::now();
                std::thread::park_timeout(POLL_INTERVAL);
                kept += slept.elapsed().saturating_sub(2 * POLL_INTERVAL);
                let now = acknowledged.load(Ordering::Relaxed);
                longest.fetch_max(since.elapsed().as_micros() as u64, Ordering::Relaxed);
                if now != count {
                    if since.elapsed() >= LONG {
                        let at = since.duration_since(begun);
                        println!(
                            "{at:.3?} after the start: {:?} without a commit, with a scheduling \
                             delay of {kept:?} for an idle thread",
                            since.elapsed()
                        );
                    }
                    (count, since, kept) = (now, Instant::now(), Duration::ZERO);
                }
            }
        });
        Self { begun, stop, longest_us, thread: Some(thread) }
    }

    /// The longest gap since the last call.
    fn longest(&self) -> Duration {
        Duration::from_micros(self.longest_us.swap(0, Ordering::Relaxed))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn text(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8_lossy(&text).into_owned()
}

fn voters(cluster: &Cluster, at: u16) -> Option<Vec<u16>> {
    let members = cluster.report(at)?.configuration?;
    process::voters(&members)
}

/// A sequence of membership changes: the roles of the replicas, and the longest gap.
struct Changes {
    first: u16,
    stays: u16,
    wiped: u16,
    four: u16,
    five: u16,
    watch: Watch,
    longest: Duration,
}

impl Changes {
    /// The clients are connected to `stays`.
    fn new(cluster: &mut Cluster, first: u16, stays: u16, watch: Watch) -> Self {
        let wiped = (1..=3).find(|node| *node != first && *node != stays).expect("three replicas");
        let four = cluster.join();
        let five = cluster.join();
        Self { first, stays, wiped, four, five, watch, longest: Duration::ZERO }
    }

    fn step(
        &mut self,
        cluster: &Cluster,
        what: &str,
        arguments: &[&str],
        expected: &[u16],
    ) -> String {
        let begun = Instant::now();
        // A state of gigabytes takes minutes to transfer.
        let output = cluster.member(&[arguments, &["--timeout", "300"]].concat());
        let printed = text(&output);
        assert!(output.status.success(), "{what}: {printed}");
        let took = begun.elapsed();
        let mut expected = expected.to_vec();
        expected.sort_unstable();
        wait("the new voters are known", PATIENCE, || {
            (voters(cluster, self.stays)? == expected).then_some(())
        });
        self.look(what, took);
        printed
    }

    fn look(&mut self, what: &str, took: Duration) {
        let longest = self.watch.longest();
        let at = self.watch.begun.elapsed();
        println!("{at:.3?}: {what}: {took:?}, longest time without a commit {longest:?}");
        self.longest = self.longest.max(longest);
    }

    /// Transfers leadership to `stays`, so that no following step measures a failover.
    fn lead(&self, cluster: &Cluster, voters: &[u16]) {
        let addresses: Vec<_> = voters.iter().map(|node| cluster.address(*node)).collect();
        let to = self.stays.to_string();
        let addresses = addresses.join(",");
        wait("leadership at the replica that stays", PATIENCE, || {
            if cluster.report(self.stays)?.role == RoleName::Leader {
                return Some(());
            }
            let moved = process::quorate(&["transfer", "--to", &to, "--addr", &addresses]);
            println!("{}", text(&moved).trim_end());
            None
        });
    }

    /// Grows from 3 to 5 members, removes the leader, shrinks to 3, replaces a killed replica and
    /// readmits a wiped one.
    fn all(&mut self, cluster: &mut Cluster) {
        let Self { first, stays, wiped, four, five, .. } = *self;
        let peer4 = cluster.ports.peer(four);
        let client4 = cluster.address(four);
        let peer5 = cluster.ports.peer(five);
        let client5 = cluster.address(five);
        let peer1 = cluster.ports.peer(first);
        let client1 = cluster.address(first);
        let name = |node: u16| node.to_string();
        self.step(cluster, "3 and a learner", &["add", &name(four), &peer4, &client4], &[1, 2, 3]);
        self.step(cluster, "3 to 4", &["promote", &name(four)], &[1, 2, 3, 4]);
        let add = ["add", &name(five), &peer5, &client5];
        self.step(cluster, "4 and a learner", &add, &[1, 2, 3, 4]);
        self.step(cluster, "4 to 5", &["promote", &name(five)], &[1, 2, 3, 4, 5]);
        let remove = ["remove", &name(first)];
        let printed = self.step(cluster, "the leader goes", &remove, &[stays, wiped, four, five]);
        assert!(printed.contains("it is safe to stop it"), "{printed}");
        wait("a status of the former leader", PATIENCE, || {
            let report = cluster.report(first)?;
            (!report.votes && matches!(report.problem, Some(Problem::Removed))).then_some(())
        });
        self.step(cluster, "5 back to 3", &["remove", &name(five)], &[stays, wiped, four]);
        self.lead(cluster, &[stays, wiped, four]);
        cluster.kill(four);
        cluster.kill(five);
        let replaced = ["replace", &name(four), &name(first), &peer1, &client1];
        self.step(cluster, "the dead one is replaced", &replaced, &[stays, wiped, first]);
        // Lose a disk.
        self.lead(cluster, &[stays, wiped, first]);
        cluster.kill(wiped);
        let disk = cluster.replica(wiped).config.replica.directory.clone();
        std::fs::remove_dir_all(&disk).expect("its disk is lost");
        cluster.restart(wiped);
        wait("the wiped one follows without a vote", PATIENCE, || {
            let report = cluster.report(wiped)?;
            (report.role == RoleName::Learner && report.applied_slot > Slot::ZERO && !report.votes)
                .then_some(())
        });
        let readmitted = ["replace", &name(wiped), &name(wiped)];
        self.step(cluster, "the wiped one votes again", &readmitted, &[stays, wiped, first]);
    }
}

#[test]
#[ignore = "very slow"]
fn long_membership_changes_under_load_lose_and_double_nothing() {
    let mut cluster = Cluster::start("members", "file");
    let first = cluster.leader();
    let stays = cluster.follower(&[]);
    let load = Load::start(&[cluster.address(stays)], 8, 1);
    load.advance(500);
    let mut changes = Changes::new(&mut cluster, first, stays, Watch::over(load.count()));
    let wiped = changes.wiped;
    changes.all(&mut cluster);
    drop(changes);
    load.advance(200);
    let account = load.stop();
    wait("it votes", PATIENCE, || cluster.report(wiped)?.votes.then_some(()));
    let report = cluster.converged();
    account.check(&cluster.address(stays));
    println!("all at slot {} with configuration {:?}", report.applied_slot, report.configuration);
    // The configuration in the log survives a restart of all replicas.
    cluster.kill_all();
    for node in [1, 2, 3] {
        cluster.restart(node);
    }
    cluster.leader();
    cluster.wait("the same voters", || (voters(&cluster, stays)? == [1, 2, 3]).then_some(()));
    account.check(&cluster.address(stays));
    let rejected =
        cluster.member(&["replace", &stays.to_string(), "9", "127.0.0.1:1", "--timeout", "2"]);
    let printed = text(&rejected);
    assert!(!rejected.status.success() && printed.contains("timed out"), "{printed}");
}

/// The same changes with a constant rate of writes and a large state, which new members receive as
/// a checkpoint. `benches/README.md` has the command.
#[test]
#[ignore = "a benchmark of several minutes"]
fn membership_changes_under_a_constant_load() {
    let rate = environment("QUORATE_RATE", 50_000);
    let mebibytes = environment("QUORATE_STATE_MB", 64);
    let storage_backend =
        std::env::var("QUORATE_STORAGE_BACKEND").unwrap_or_else(|_| "file".into());
    let mut cluster = Cluster::prepare("members-load", &storage_backend, |config| {
        config.unstable.segment_bytes = Some(64 << 20);
        config.checkpoints.log_bytes = Some(0);
        config.checkpoints.replay_time = Some(Duration::ZERO);
    });
    cluster.start_all();
    let first = cluster.leader();
    let stays = cluster.follower(&[]);
    fill(&cluster.address(first), mebibytes);
    cluster.converged();
    let stream = Stream::start(&cluster.address(stays), 4, rate);
    let counted = stream.acknowledged();
    let begun = Instant::now();
    let clients = Clients::start(&[cluster.address(stays)], 4, Duration::from_millis(5), 1);
    clients.advance(100);
    let watch = Watch::over(Arc::clone(&counted));
    std::thread::park_timeout(Duration::from_secs(3));
    println!("nothing changes: longest time without a commit {:?}", watch.longest());
    let taking = Instant::now();
    let addresses = cluster.addresses().join(",");
    let output = process::quorate(&["checkpoint", &addresses]);
    assert!(output.status.success(), "{}", text(&output));
    let mut changes = Changes::new(&mut cluster, first, stays, watch);
    changes.look("a checkpoint at all three", taking.elapsed());
    let bytes = cluster.report(first).map(|report| report.checkpoints.newest_bytes);
    changes.all(&mut cluster);
    let longest = changes.longest;
    drop(changes);
    let seconds = begun.elapsed().as_secs_f64();
    let history = clients.stop();
    let ended = stream.stop();
    let (good, other) = ended.counts();
    let latency = ended.latency_us();
    let at = |quantile| latency.value_at_quantile(quantile) as f64 / 1e3;
    println!(
        "{storage_backend}, state of {mebibytes} MiB (checkpoint of {bytes:?} bytes): {good} \
         writes acknowledged in {seconds:.1} s, {:.0} a second of {rate}, {other} not \
         ({:?})\nlatency p50 {:.2} ms, p99 {:.2} ms, p99.9 {:.2} ms, longest {:.2} ms; longest \
         time without a commit {longest:?}",
        good as f64 / seconds,
        ended.first_error(),
        at(0.5),
        at(0.99),
        at(0.999),
        at(1.0),
    );
    wait("it votes", PATIENCE, || cluster.report(stays)?.votes.then_some(()));
    cluster.converged();
    ended.check(&cluster.address(stays));
    let history = History::merge(history);
    let verdict = check(&Kv, &history, &Limits::default());
    println!("{} operations of other clients: {verdict}", history.operations().len());
    assert!(verdict.is_linearizable(), "{verdict}");
    assert!(longest < Duration::from_millis(100), "commits stopped for {longest:?}");
}

/// Writes values of 4 KiB, 256 per command.
fn fill(address: &str, mebibytes: u64) {
    let mut client = Client::new(address).timeout(PATIENCE);
    let value = vec![b'v'; 4 << 10];
    for number in 0..mebibytes {
        let keys: Vec<String> = (0..256).map(|key| format!("k{}", number * 256 + key)).collect();
        let mut command: Vec<&[u8]> = vec![b"MSET"];
        for key in &keys {
            command.extend([key.as_bytes(), &value[..]]);
        }
        // A slow disk can cause a failover: retry, which writes the same values again.
        wait("capacity for more", PATIENCE, || client.call(&command).is_ok().then_some(()));
    }
}

#[test]
#[ignore = "slow"]
fn transfer_to_a_suspended_replica_names_it() {
    let mut cluster = Cluster::start("members-suspended", "file");
    let successor = cluster.follower(&[]);
    let addresses = cluster.addresses().join(",");
    cluster.pause(successor);

    let to = successor.to_string();
    let output = process::quorate(&["transfer", "--to", &to, "--addr", &addresses]);
    assert!(text(&output).contains(&format!("replica {to} is not responding")), "{output:?}");
}

#[test]
fn a_transfer_can_directly_follow_another() {
    let cluster = Cluster::start("members-transfers", "file");
    cluster.leader();
    cluster.converged();
    let addresses = cluster.addresses().join(",");
    for to in ["1", "1", "2", "2", "3", "3"].repeat(4) {
        let output = process::quorate(&["transfer", "--to", to, "--addr", &addresses]);
        assert!(output.status.success(), "{}", text(&output));
    }
}

#[test]
fn transfer_to_a_non_member_fails_immediately() {
    let mut cluster = Cluster::start("members-unknown", "file");
    let mut command = std::process::Command::new(process::QUORATE);
    command.args(["transfer", "--to", "7"]).env("QUORATE_CONFIG", &cluster.replica(1).file);
    let output = command.output().unwrap();
    assert!(text(&output).contains("error: replica 7 is not a member"), "{output:?}");
}

#[test]
#[ignore = "slow"]
fn a_replica_with_readmit_votes_again_after_the_loss_of_its_disk() {
    let mut cluster =
        Cluster::prepare("readmit", "file", |config| config.replica.readmit = Some(true));
    cluster.start_all();
    assert!(Client::new(&cluster.address(1)).insist("SET key value").is_ok());
    cluster.converged();

    // The cluster only survives the second loss if the first replica is voting again.
    for node in [1, 2] {
        cluster.kill(node);
        std::fs::remove_dir_all(&cluster.replica(node).config.replica.directory).unwrap();
        cluster.restart(node);
        cluster.wait("a healthy cluster", || cluster.status(false).status.success().then_some(()));
    }
    let rejected = String::from_utf8(cluster.member(&["remove", "3", "2", "1"]).stderr).unwrap();
    assert!(rejected.contains("nothing was changed"), "{rejected}");
    assert!(cluster.member(&["remove", "3", "2"]).status.success());
    cluster.kill(2);
    cluster.kill(3);
    let reply = Client::new(&cluster.address(1)).insist("GET key");
    assert_eq!(reply, process::client::Reply::text("value"));
}
