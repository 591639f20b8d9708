//! Tests `quorate reset-time` after the clocks on all hosts ran ahead.

use crate::process::Cluster;
use crate::process::client::{Client, Reply};
use crate::process_backup::ran;
use quorate::status::Problem;
use std::path::PathBuf;
use std::time::Duration;
use std::time::{SystemTime, UNIX_EPOCH};

/// The library that shifts the clock of a process.
fn libfaketime() -> Option<PathBuf> {
    let directories = std::fs::read_dir("/usr/lib").ok()?.flatten();
    directories.map(|it| it.path().join("faketime/libfaketime.so.1")).find(|it| it.exists())
}

// Rule T6.
#[test]
#[ignore = "needs libfaketime"]
fn a_reset_moves_time_back_and_keys_keep_their_time_to_live_across_a_restart() {
    let Some(library) = libfaketime() else {
        return quorate_support::skip("no libfaketime here");
    };
    let mut cluster = Cluster::prepare("reset-time", "file", |config| {
        // With a lease, the leader serves reads on another thread, which computes the time
        // independently.
        config.timers.lease = Some(Duration::from_millis(100));
    });
    let ahead = [
        ("LD_PRELOAD", library.to_str().unwrap()),
        ("FAKETIME", "+8h"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    for replica in &mut cluster.replicas {
        replica.environment = ahead.map(|(name, value)| (name.into(), value.into())).into();
    }
    cluster.start_all();
    let mut client = Client::new(&cluster.address(1));
    for command in ["SET lock owner EX 1000", "RPUSH list a b", "EXPIRE list 1000"] {
        client.insist(command);
    }
    cluster.kill_all();
    cluster.replicas.iter_mut().for_each(|replica| replica.environment.clear());
    cluster.start_all();

    cluster.wait("the problem at all replicas", || {
        let mut problems = cluster.reports().into_iter().map(|report| report?.problem);
        problems.all(|problem| matches!(problem, Some(Problem::TimeAhead { .. }))).then_some(())
    });
    let addresses = cluster.addresses().join(",");
    assert!(ran(&["status", "--addr", &addresses], 1).contains("`quorate reset-time`"));
    assert!(ran(&["reset-time", "--addr", &addresses], 0).contains("matches the clocks again"));
    assert!(ran(&["reset-time", "--addr", &addresses], 0).contains("nothing to reset"));

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    client.insist(&format!("SET session x EXAT {}", now + 1_000));
    let assert_times_to_live = |cluster: &Cluster| {
        for address in cluster.addresses() {
            for key in ["lock", "list", "session"] {
                let reply = Client::new(&address).insist(&format!("TTL {key}"));
                assert!(matches!(reply, Reply::Integer(800..=1_001)), "{key}: {reply:?}");
            }
        }
    };
    assert_times_to_live(&cluster);

    // One replica resumes from a checkpoint, and the others apply the reset again.
    ran(&["checkpoint", &cluster.address(1)], 0);
    cluster.kill_all();
    cluster.start_all();
    assert_times_to_live(&cluster);
    cluster.converged();
    assert!(ran(&["reset-time", "--addr", &addresses], 0).contains("nothing to reset"));
}
