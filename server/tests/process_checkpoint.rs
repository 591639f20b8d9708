//! Tests that checkpoints bound disk usage under load and let lagging replicas catch up, and that
//! `kill -9` while one is being taken or received loses nothing.

use crate::process::client::{Client, Reply};
use crate::process::load::{Account, Load};
use crate::process::{self, Cluster, environment};
use quorate::Slot;
use quorate_server::config::Config;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const SEGMENT: u64 = 512 << 10;
const LOG_BYTES: u64 = 512 << 10;

/// Small segments, a checkpoint every 512 KiB of log, and therefore a short log tail.
pub(crate) fn frequent_checkpoints(config: &mut Config) {
    config.client.value_bytes_max = Some(64 << 10);
    config.unstable.batch_bytes_max = Some(64 << 10);
    config.unstable.segment_bytes = Some(SEGMENT);
    config.checkpoints.log_bytes = Some(LOG_BYTES);
    config.checkpoints.history_bytes = Some(4 * LOG_BYTES);
    config.checkpoints.bytes_per_second = Some(0);
}

fn files(directory: &Path) -> Vec<(String, u64)> {
    let files = fs::read_dir(directory).expect("the directory is there").flatten();
    let size = |file: fs::DirEntry| {
        Some((file.file_name().to_string_lossy().into_owned(), file.metadata().ok()?.len()))
    };
    files.filter_map(size).collect()
}

/// The most slots that a replica may cache in memory in addition to its log.
const CACHED_SLOTS: u64 = 100;

/// Runs a load until the other replicas have trimmed the slots after `had`, which `node` lacks.
fn trim_beyond(cluster: &Cluster, load: &Load, node: u16, had: Slot) {
    let others: Vec<u16> = (1..=3).filter(|other| *other != node).collect();
    cluster.wait("the logs are trimmed beyond what it has", || {
        load.advance(50);
        let trimmed = |other: &u16| {
            cluster
                .report(*other)
                .is_some_and(|report| report.checkpoints.log_first.0 > had.0 + CACHED_SLOTS)
        };
        others.iter().all(trimmed).then_some(())
    });
}

#[test]
#[ignore = "very slow"]
fn long_disk_usage_is_bounded_and_lagging_replicas_catch_up_with_a_checkpoint() {
    let mut cluster = Cluster::prepare("checkpoints", "file", |config| {
        frequent_checkpoints(config);
        // This also limits the cache, from which the replica could otherwise catch up.
        config.unstable.window_bytes_max = Some(1 << 10);
    });
    cluster.start_all();
    let leader = cluster.leader();
    let lagging = cluster.follower(&[]);
    let mut account = Account::default();
    let load = Load::start(&cluster.addresses(), 2, 0);
    load.advance(200);
    cluster.kill(lagging);
    // The killed replica may have received everything that the leader had sent until then.
    let old = cluster.report(leader).expect("it answers").last_slot;
    let had = cluster.wait("a status from after the kill", || {
        load.advance(1);
        let slot = cluster.report(leader)?.last_slot;
        (slot != old).then_some(slot)
    });
    trim_beyond(&cluster, &load, lagging, had);
    cluster.restart(lagging);
    cluster.wait("a checkpoint at the restarted replica", || {
        cluster.report(lagging).filter(|report| report.checkpoints.received > 0)
    });
    // Write more than the disk usage limit.
    let begun = cluster.report(leader).expect("it answers").log.bytes_written;
    let most = 16 << 20;
    let mut peak = 0;
    cluster.wait("much is written", || {
        load.advance(50);
        let found = files(&cluster.replicas[usize::from(leader) - 1].config.replica.directory);
        let used: u64 = found.iter().map(|(_, bytes)| bytes).sum();
        let report = cluster.report(leader)?;
        let parts = &report.checkpoints;
        peak = peak.max(used);
        assert!(used <= most, "{used} bytes at replica {leader}: {found:?}, {parts:?}");
        let written = report.log.bytes_written - begun;
        (written > most + (8 << 20)).then_some(())
    });
    println!("{peak} bytes on the disk at most, of {most}");
    account.add(load.stop());
    cluster.converged();
    for node in 1..=3 {
        account.check(&cluster.address(node));
        // The restarted replica may have received its checkpoints instead of taking them. In
        // addition to the usual two checkpoints, a replica may keep two that are being sent and
        // five for the history.
        cluster.wait("a vote, checkpoints and a trimmed log", || {
            let report = cluster.report(node)?;
            let found = &report.checkpoints;
            let has = found.taken + found.received > 0 && found.kept <= 9 && found.log_first.0 > 1;
            (report.votes && has).then_some(())
        });
    }
    // A replica with an empty disk is a learner.
    let wiped = cluster.follower(&[lagging]);
    cluster.kill(wiped);
    let directory = cluster.replica(wiped).config.replica.directory.clone();
    fs::remove_dir_all(&directory).expect("the disk is wiped");
    cluster.restart(wiped);
    cluster.converged();
    account.check(&cluster.address(wiped));
    let report = cluster.wait("its report is new", || {
        cluster.report(wiped).filter(|report| report.checkpoints.received > 0)
    });
    assert!(!report.votes, "a replica that lost its state votes");
    // Take a checkpoint on demand.
    let addresses = cluster.addresses().join(",");
    let output = process::quorate(&["checkpoint", &addresses]);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && printed.lines().count() == 3, "{output:?}");
}

/// Writes values, so that a checkpoint takes seconds with the bandwidth limit of these tests.
fn fill(address: &str, values: usize, bytes: usize) {
    let mut client = Client::new(address);
    let value = vec![b'v'; bytes];
    for number in 0..values {
        let key = format!("filled-{number}");
        let reply = client.call(&[b"SET", key.as_bytes(), &value]);
        assert!(reply.is_ok(), "{reply:?}");
    }
}

fn slow_checkpoints(config: &mut Config) {
    frequent_checkpoints(config);
    // Rare automatic checkpoints, but a log tail that is shorter than what the test writes.
    config.checkpoints.log_bytes = Some(32 << 20);
    config.checkpoints.bytes_per_second = Some(2 << 20);
}

#[test]
#[ignore = "very slow"]
fn long_kill_while_a_checkpoint_is_taken_or_received_loses_nothing() {
    let rounds = environment("QUORATE_ROUNDS", 2);
    let mut cluster = Cluster::prepare("checkpoint-kill", "file", slow_checkpoints);
    cluster.start_all();
    let leader = cluster.leader();
    fill(&cluster.address(leader), 100, 60_000);
    let mut account = Account::default();
    for round in 0..rounds {
        let load = Load::start(&cluster.addresses(), 1, round);
        load.advance(20);
        let victim = cluster.follower(&[]);
        let mut client = Client::new(&cluster.address(victim));
        assert!(client.words("QUORATE CHECKPOINT").is_ok());
        cluster.wait("a checkpoint is under way", || {
            cluster.report(victim)?.checkpoints.taking_bytes.filter(|bytes| *bytes > 1 << 20)
        });
        cluster.kill(victim);
        cluster.restart(victim);
        load.advance(20);
        account.add(load.stop());
        cluster.converged();
        account.check(&cluster.address(victim));
    }
    // After all logs are trimmed, wipe a replica and kill it repeatedly while it receives a
    // checkpoint.
    let addresses = cluster.addresses().join(",");
    for _ in 0..2 {
        fill(&cluster.address(leader), 100, 60_000);
        let output = process::quorate(&["checkpoint", &addresses]);
        assert!(output.status.success(), "{output:?}");
    }
    let victim = cluster.follower(&[]);
    cluster.kill(victim);
    let directory = cluster.replica(victim).config.replica.directory.clone();
    fs::remove_dir_all(&directory).expect("the disk is wiped");
    let mut reached = 0;
    for _ in 0..rounds {
        cluster.restart(victim);
        let part = cluster.wait("more blocks of a checkpoint", || {
            let part = cluster.report(victim)?.checkpoints.receiving?;
            (part.total_bytes.is_some() && part.bytes > reached).then_some(part)
        });
        cluster.kill(victim);
        println!("killed with {} of {:?} bytes", part.bytes, part.total_bytes);
        reached = part.bytes;
    }
    cluster.restart(victim);
    cluster.converged();
    account.check(&cluster.address(victim));
    assert!(cluster.replica(victim).logged().contains("checkpoint received"));
}

/// Measures the longest time without an acknowledgement, before and while a checkpoint of
/// `QUORATE_STATE_MB` (200) mebibytes is taken by all three replicas: `QUORATE_STATE_MB=2048 cargo
/// test --release -p quorate-server --test integration process_checkpoint -- --ignored
/// --nocapture`.
#[test]
#[ignore = "a benchmark of several minutes"]
fn commits_continue_while_a_large_checkpoint_is_taken() {
    let mebibytes = environment("QUORATE_STATE_MB", 200) as usize;
    let mut cluster = Cluster::prepare("checkpoint-stall", "file", |config| {
        config.checkpoints.log_bytes = Some(0);
        config.checkpoints.replay_time = Some(Duration::ZERO);
    });
    cluster.start_all();
    let leader = cluster.leader();
    let address = cluster.address(leader);
    let mut client = Client::new(&address).timeout(Duration::from_secs(60));
    // 256 values of 4 KiB per command.
    let value = vec![b'v'; 4 << 10];
    for number in 0..mebibytes {
        let keys: Vec<String> = (0..256).map(|key| format!("k{}", number * 256 + key)).collect();
        let mut command: Vec<&[u8]> = vec![b"MSET"];
        for key in &keys {
            command.extend([key.as_bytes(), &value[..]]);
        }
        let reply = client.call(&command);
        assert!(reply.is_ok(), "{reply:?}");
    }
    cluster.converged();
    let mut gaps = |until: &dyn Fn() -> bool| {
        let mut longest = Duration::ZERO;
        let mut count = 0u64;
        let begin = Instant::now();
        let mut all = Vec::new();
        while !until() {
            // Overwrite keys everywhere in the state: the first write to a bucket copies it.
            for _ in 0..100 {
                let asked = Instant::now();
                let key = format!("k{}", count * 7919 % (mebibytes as u64 * 256));
                let reply = client.call(&[b"SET", key.as_bytes(), &value]);
                assert!(reply.is_ok(), "{reply:?}");
                let took = asked.elapsed();
                longest = longest.max(took);
                all.push(took);
                count += 1;
            }
        }
        all.sort();
        let p999 = all[all.len() * 999 / 1000];
        (longest, p999, count, begin.elapsed())
    };
    let begin = Instant::now();
    let before = gaps(&|| begin.elapsed() > Duration::from_secs(10));
    let addresses = cluster.addresses();
    for address in &addresses {
        assert!(Client::new(address).words("QUORATE CHECKPOINT").is_ok());
    }
    let taken = || {
        (1..=3).all(|node| cluster.report(node).is_some_and(|report| report.checkpoints.taken > 0))
    };
    let during = gaps(&taken);
    for (name, (longest, p999, count, over)) in [("before", before), ("during", during)] {
        println!("{name}: longest {longest:?}, p99.9 {p999:?}, {count} writes in {over:?}");
    }
    let report = cluster.report(leader).expect("it answers");
    println!("image: {} bytes", report.checkpoints.newest_bytes);
    assert!(matches!(client.insist("DBSIZE"), Reply::Integer(_)));
}

#[test]
#[ignore = "slow"]
fn replica_that_restarts_often_takes_checkpoints() {
    let mut cluster = Cluster::prepare("checkpoint-restarts", "file", frequent_checkpoints);
    cluster.start_all();
    let victim = cluster.follower(&[]);
    let mut client = Client::new(&cluster.address(cluster.leader()));
    let value = "v".repeat(60_000);

    // Each run of the victim writes less log than a checkpoint needs.
    for _ in 0..4 {
        (0..4).for_each(|_| assert!(client.insist(&format!("SET key {value}")).is_ok()));
        // A follower applies before its own fsync. Its next run would write these records again.
        let applied = cluster.converged().applied_slot;
        cluster.wait("the vote of the victim", || {
            let peers = cluster.reports().into_iter().flatten().flat_map(|report| report.peers);
            peers.filter(|peer| peer.node.0 == victim).find(|peer| peer.vote.1 >= applied)
        });
        let report = cluster.report(victim).expect("it answers");
        assert!(report.log.bytes_written < LOG_BYTES, "{}", report.log.bytes_written);
        cluster.kill(victim);
        cluster.restart(victim);
    }
    cluster.wait("a checkpoint", || {
        (cluster.report(victim)?.checkpoints.newest_slot > Slot(0)).then_some(())
    });
}
