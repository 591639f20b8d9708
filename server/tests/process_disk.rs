//! Tests disk faults injected with `strace`: I/O errors, slow fsyncs, full disks and short writes.

use crate::process::client::{Client, Outcome};
use crate::process::load::{Account, Load};
use crate::process::{self, Cluster, PATIENCE, quorate, wait};
use quorate::status::{Problem, Status};
use rustix::io::{ReadWriteFlags, preadv2};
use std::fs;
use std::io::IoSliceMut;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Number of fsyncs before the fault starts, so that the cluster is bootstrapped. `strace` counts
/// them per thread.
const HEALTHY_SYNCS: u64 = 200;
/// Number of writes to the first log segment before short writes start.
const HEALTHY_WRITES: usize = 50;
const DELAY: Duration = Duration::from_millis(300);

/// Whether `strace` works; prints a message if not.
fn strace_works() -> bool {
    let tried = Command::new("strace")
        .args(["-f", "-qq", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fdatasync", "true"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .status();
    match tried {
        Ok(status) if status.success() => true,
        Ok(_) => {
            quorate_support::skip("strace may not trace here");
            false
        }
        Err(_) => {
            quorate_support::skip("strace is not installed");
            false
        }
    }
}

/// Three replicas with `file` storage. `strace` injects `fault` at `nodes`.
fn start(name: &str, nodes: &[u16], syscalls: &str, fault: &str) -> Cluster {
    // Avoid checkpoints, because they run on their own threads, for which `strace` would count from
    // zero again.
    let mut cluster =
        Cluster::prepare(name, "file", |config| config.checkpoints.log_bytes = Some(0));
    for node in nodes {
        let trace = format!("trace={syscalls}");
        let inject = format!("inject={syscalls}:{fault}");
        let mut arguments =
            vec!["-f", "-qq", "--seccomp-bpf", "-o", "/dev/null", "-e", &trace, "-e", &inject];

        // Only count fsyncs on the first segment, so that the delays start after a known number of
        // flushes.
        let segment = cluster.replica(*node).config.replica.directory.join(FIRST_SEGMENT);
        if fault.starts_with("delay") {
            arguments.extend(["-P", segment.to_str().expect("UTF-8")]);
        }
        cluster.set_strace(*node, &arguments);
    }
    cluster.start_all();
    cluster.leader();
    cluster
}

/// Transfers leadership until `node` is the leader, or a follower.
fn arrange(cluster: &mut Cluster, node: u16, leads: bool) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let leader = cluster.leader();
        if (leader == node) == leads {
            cluster.converged();
            if cluster.leader() == leader {
                return;
            }
        }
        assert!(Instant::now() < deadline, "replica {node} cannot be made to lead: {leads}");
        let successor = if leads { node } else { node % 3 + 1 };
        quorate(&["transfer", "--to", &successor.to_string(), "--addr", &cluster.address(leader)]);
    }
}

/// Waits until the status of `node` has such a problem.
fn unhealthy(cluster: &Cluster, node: u16, is_it: fn(&Problem) -> bool) -> Status {
    cluster.wait(&format!("unhealthy replica {node}"), || {
        cluster.report(node).filter(|report| report.problem.as_ref().is_some_and(is_it))
    })
}

/// Restarts replica 1, whose log is corrupt, without the other replicas, which would repair it
/// immediately. Returns its status from before it has contacted them.
fn restart_corrupted(cluster: &mut Cluster) -> Status {
    cluster.kill(2);
    cluster.kill(3);
    cluster.restart(1);
    let report = unhealthy(cluster, 1, |it| matches!(it, Problem::LogCorrupt { .. }));
    cluster.restart(2);
    cluster.restart(3);
    report
}

fn sync_fails(name: &str, leads: bool) {
    if !strace_works() {
        return;
    }
    let fault = format!("error=EIO:when={HEALTHY_SYNCS}+");
    let mut cluster = start(name, &[1], "fdatasync", &fault);
    arrange(&mut cluster, 1, leads);
    let load = Load::start(&cluster.addresses(), 2, 0);
    let report = unhealthy(&cluster, 1, |it| matches!(it, Problem::LogFailed { .. }));
    println!("replica 1 reports: {}", report.unhealthy_reason());
    assert!(!report.votes, "a replica whose log failed must not vote");
    assert!(
        matches!(report.problem, Some(Problem::LogFailed { .. })),
        "{}",
        report.unhealthy_reason()
    );
    let leader = cluster.leader();
    assert_ne!(leader, 1, "a replica whose log failed must not lead");
    load.advance(300);
    let account = load.stop();
    assert!(account.acknowledged > 0);
    let mut rejected = Client::new(&cluster.address(1));
    let outcome = rejected.words("SET key value");
    let says_why = matches!(&outcome, Outcome::Rejected(text) if text.contains("log"));
    assert!(says_why, "{outcome:?}");
    let printed = String::from_utf8_lossy(&cluster.status(false).stdout).into_owned();
    assert!(printed.contains("! replica 1 (") && printed.contains("stopped voting"), "{printed}");
    account.check(&cluster.address(leader));
    // With a working disk the replica votes again.
    cluster.kill(1);
    cluster.set_strace(1, &[]);
    cluster.restart(1);
    let report = cluster.converged();
    account.check(&cluster.address(1));
    let healed = cluster.report(1).expect("it answers");
    assert!(healed.votes && healed.problem.is_none(), "{healed:?}");
    println!("healed at slot {}, {} acknowledged", report.applied_slot, account.acknowledged);
}

#[test]
#[ignore = "needs strace"]
fn fsync_error_at_a_follower_stops_its_vote_and_the_cluster_continues() {
    sync_fails("disk-follower-eio", false);
}

#[test]
#[ignore = "needs strace"]
fn fsync_error_at_the_leader_transfers_leadership_and_loses_nothing() {
    sync_fails("disk-leader-eio", true);
}

/// Latencies of ten writes while the replicas `slow` have slow fsyncs and replica 1 leads.
fn write_times(name: &str, slow: &[u16]) -> Vec<Duration> {
    let fault = format!("delay_enter={}:when={HEALTHY_SYNCS}+", DELAY.as_micros());
    let mut cluster = start(name, slow, "fdatasync", &fault);
    loop {
        arrange(&mut cluster, 1, true);
        let mut client = Client::new(&cluster.address(1));
        wait("slow disks", PATIENCE, || {
            assert!(client.insist("SET warm up").is_ok());
            // Reading in between makes all fsyncs happen on the same thread.
            client.insist("GET warm");
            // On a busy machine a healthy fsync can be slow too, so we also check the count.
            let begun = |node: &u16| {
                let report = cluster.report(*node);
                report.is_some_and(|it| {
                    it.log.flushes > HEALTHY_SYNCS
                        && u128::from(it.latencies.log_fsync.max) >= DELAY.as_micros()
                })
            };
            slow.iter().all(begun).then_some(())
        });
        let times: Vec<Duration> = (0..10)
            .map(|number| {
                let sent = Instant::now();
                assert!(client.insist(&format!("SET key-{number} value")).is_ok());
                sent.elapsed()
            })
            .collect();
        println!("slow: {slow:?}: {times:?}");
        // A busy machine can delay heartbeats until another replica takes over. In that case we
        // retry.
        if cluster.leader() == 1 {
            return times;
        }
    }
}

#[test]
#[ignore = "very slow"]
fn long_slow_fsyncs_at_both_followers_delay_every_write() {
    if strace_works() {
        let times = write_times("disk-two-slow", &[2, 3]);
        assert!(times.iter().all(|time| *time >= DELAY), "{times:?}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_slow_fsyncs_at_one_follower_do_not_delay_writes() {
    if strace_works() {
        let mut times = write_times("disk-one-slow", &[3]);
        times.sort();
        assert!(times[times.len() / 2] < DELAY / 2, "{times:?}");
    }
}

/// Rule C5.
#[test]
#[ignore = "very slow"]
fn long_no_change_of_the_members_relies_on_a_disk_that_hangs() {
    if !strace_works() {
        return;
    }
    // Much longer than a membership change waits for a disk. The test has to wait out the last
    // delay when it ends.
    let hangs = format!("delay_enter=20s:when={HEALTHY_SYNCS}+");
    let mut cluster = start("disk-hangs", &[3], "fdatasync", &hangs);
    arrange(&mut cluster, 1, true);
    let mut client = Client::new(&cluster.address(1));
    // The replica stays only a few slots behind, as it would in a cluster with little traffic.
    wait("the disk hangs", PATIENCE, || {
        client.insist("INCR writes");
        let report = cluster.report(3)?;
        (report.durable_slot.0 + 100 < report.applied_slot.0).then_some(())
    });

    let refused = cluster.member(&["remove", "2"]);
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && printed.contains("only 1 of the new"), "{refused:?}");
    assert!(cluster.member(&["remove", "3"]).status.success());
    assert!(client.insist("SET still served").is_ok());
}

/// Fills the disk of replica 1 until the log cannot allocate a segment.
fn disk_fills(name: &str, leads: bool) {
    if !strace_works() {
        return;
    }
    // A thread's first calls allocate the initial segments. The following calls fail, about one
    // every 20 ms, until there is space again after `tries` of them.
    let tries = if leads { 300 } else { 150 };
    let fault = format!("error=ENOSPC:when=3..{}", 2 + tries);
    let mut cluster = start(name, &[1], "fallocate", &fault);
    arrange(&mut cluster, 1, leads);
    let writer_at = if leads { 1 } else { cluster.leader() };
    let mut writer = Client::new(&cluster.address(writer_at));
    let value = vec![b'v'; 512 << 10];
    let mut acknowledged = Vec::new();
    let mut rejected = 0;
    let report = wait("a report about the full disk", PATIENCE, || {
        let key = format!("key-{}", acknowledged.len());
        match writer.call(&[b"SET", key.as_bytes(), &value]) {
            outcome if outcome.is_ok() => acknowledged.push(key),
            Outcome::Rejected(_) => rejected += 1,
            other => println!("{other:?}"),
        }
        cluster.report(1).filter(|report| report.unhealthy_reason().contains("no space"))
    });
    println!(
        "{} writes, {rejected} rejected, then: {}",
        acknowledged.len(),
        report.unhealthy_reason()
    );
    // The other replicas keep serving, because a leader with a full disk transfers leadership.
    let other =
        cluster.wait("a leader with space", || Some(cluster.leader()).filter(|it| *it != 1));
    let mut elsewhere = Client::new(&cluster.address(other));
    elsewhere.insist("SET while-full yes");
    let still = cluster.report(1).expect("it runs");
    assert!(
        still.unhealthy_reason().contains("no space"),
        "inconclusive: there was space again: {still:?}"
    );
    cluster.wait("space again", || cluster.report(1).filter(|it| it.problem.is_none()));
    cluster.converged();
    for key in &acknowledged {
        let reply = elsewhere.insist(&format!("STRLEN {key}"));
        assert_eq!(reply, process::client::Reply::Integer(value.len() as i64), "{key}");
    }
    writer.insist("SET after yes");
}

#[test]
#[ignore = "very slow"]
fn long_full_disk_at_a_follower_is_reported_until_there_is_space() {
    disk_fills("disk-follower-full", false);
}

#[test]
#[ignore = "very slow"]
fn long_full_disk_at_the_leader_rejects_writes_or_transfers_leadership() {
    disk_fills("disk-leader-full", true);
}

#[test]
#[ignore = "very slow"]
fn long_fsync_errors_at_all_replicas_stop_writes_and_lose_nothing() {
    if !strace_works() {
        return;
    }
    let fault = format!("error=EIO:when={HEALTHY_SYNCS}+");
    let mut cluster = start("disk-all-eio", &[1, 2, 3], "fdatasync", &fault);
    let load = Load::start(&cluster.addresses(), 2, 0);
    cluster.wait("no majority of disks", || {
        let reports = cluster.reports();
        let failed = reports
            .iter()
            .flatten()
            .filter(|it| matches!(it.problem, Some(Problem::LogFailed { .. })));
        (failed.count() >= 2).then_some(())
    });
    let mut account = Account::default();
    account.add(load.stop());
    for node in 1..=3 {
        let outcome = Client::new(&cluster.address(node)).words("SET key value");
        assert!(!matches!(outcome, Outcome::Reply(_)), "acknowledged without disks: {outcome:?}");
    }
    cluster.kill_all();
    for node in 1..=3 {
        cluster.set_strace(node, &[]);
        cluster.restart(node);
    }
    cluster.converged();
    account.check(&cluster.address(1));
    assert!(account.acknowledged > 0);
}

/// File name of the first log segment.
const FIRST_SEGMENT: &str = "segment-0000000000000001";

/// Restarts `node` with read errors in its first log segment: `when` selects the reads, in all
/// threads or only in the one that opens the log. `misses` selects the reads from the page cache
/// that find nothing.
fn reads_fail(cluster: &mut Cluster, node: u16, when: &str, misses: &str, in_all_threads: bool) {
    let directory = cluster.replica(node).config.replica.directory.clone();
    let segment = directory.join(FIRST_SEGMENT).display().to_string();
    let inject = format!("inject=pread64:error=EIO:when={when}");
    let mut arguments = vec!["-qq", "-o", "/dev/null", "-P", &segment];
    let miss = format!("inject=preadv2:error=EAGAIN:when={misses}");
    arguments.extend(["-e", "trace=pread64,preadv2", "-e", &inject, "-e", &miss]);
    if in_all_threads {
        arguments.extend(["-f", "--seccomp-bpf"]);
    }
    cluster.set_strace(node, &arguments);
}

/// The segment is unreadable from its start through an entry that no later record replaces.
#[test]
#[ignore = "needs strace"]
fn unreadable_log_records_stop_the_vote_until_they_are_repaired() {
    if !strace_works() {
        return;
    }
    let mut cluster = Cluster::start("disk-read-eio", "file");
    let load = Load::start(&cluster.addresses(), 2, 0);
    load.advance(300);
    let mut account = load.stop();
    cluster.converged();
    arrange(&mut cluster, 1, false);
    cluster.kill(1);

    // A contested election can fill the first pages with records whose loss is harmless.
    let mut offsets = std::collections::BTreeMap::new();
    quorate_pmem_log::inspect(&cluster.replica(1).config.replica.directory, &mut |record| {
        if record.value_kind.is_some() {
            offsets.insert(record.slot, record.offset);
        }
    })
    .unwrap();
    let pages = offsets.values().nth(5).expect("several entries") / 4096 + 1;
    // Recovery reads the whole segment, and after an error each page on its own.
    reads_fail(&mut cluster, 1, &format!("1..{}", 1 + pages), "1+", false);
    let report = restart_corrupted(&mut cluster);
    println!("replica 1 reports: {}", report.unhealthy_reason());
    assert!(!report.votes, "it may have accepted what it cannot read: {report:?}");
    assert!(report.unhealthy_reason().contains("cannot vote"), "{}", report.unhealthy_reason());
    let printed = cluster.replica(1).logged();
    assert!(printed.contains("the disk could not read part of the log"), "{printed}");
    // The other replicas serve, and the corrupted one catches up.
    let load = Load::start(&cluster.addresses(), 2, 1_000_000);
    load.advance(300);
    account.add(load.stop());
    cluster.converged();
    account.check(&cluster.address(1));
    // It has everything that the leader had proposed (rule A10).
    cluster.wait("a vote for the repaired replica", || {
        cluster.report(1).filter(|report| report.votes && report.problem.is_none())
    });
    cluster.converged();
    account.check(&cluster.address(1));
}

/// A cluster whose replica 3 needs the log of the others, where every read from the disk fails.
fn start_with_lagging_replica(name: &str, misses: &str) -> Cluster {
    let mut cluster = Cluster::prepare(name, "file", |config| {
        config.unstable.window_bytes_max = Some(1 << 20);
    });
    // A new log is read only when a peer needs entries that are not in memory.
    reads_fail(&mut cluster, 1, "1+", misses, true);
    reads_fail(&mut cluster, 2, "1+", misses, true);
    cluster.start_all();
    arrange(&mut cluster, 3, false);
    cluster.kill(3);
    let leader = cluster.leader();
    let mut client = Client::new(&cluster.address(leader));
    let value = vec![b'v'; 64 << 10];
    for number in 0..100 {
        let key = format!("key-{number}");
        wait("a write", PATIENCE, || {
            client.call(&[b"SET", key.as_bytes(), &value]).is_ok().then_some(())
        });
    }
    cluster.restart(3);
    cluster
}

#[test]
#[ignore = "needs strace"]
fn lagging_peer_is_served_without_a_read_that_waits_for_the_disk() {
    if !strace_works() {
        return;
    }
    let cluster = start_with_lagging_replica("disk-read-miss", "1..20");

    let file = tempfile::tempfile_in(cluster.root.path()).expect("a file");
    let probe = preadv2(file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
    if let Err(error) = probe {
        return quorate_support::skip(format!("no RWF_NOWAIT here: {error}"));
    }
    cluster.converged();
}

#[test]
#[ignore = "very slow"]
fn long_read_errors_while_serving_a_peer_are_reported_and_send_no_wrong_data() {
    if !strace_works() {
        return;
    }
    let mut cluster = start_with_lagging_replica("disk-read-peer", "1+");
    let (node, report) = cluster.wait("a replica that cannot read its log", || {
        let reports = [1, 2].map(|node| (node, cluster.report(node)));
        reports.into_iter().find_map(|(node, report)| {
            Some((
                node,
                report.filter(|it| matches!(it.problem, Some(Problem::LogUnreadable { .. })))?,
            ))
        })
    });
    println!("replica {node} reports: {}", report.unhealthy_reason());
    assert!(report.votes, "the replica has its complete state: {report:?}");
    let behind = cluster.report(3).expect("it runs");
    assert!(
        behind.applied_slot < report.applied_slot,
        "inconclusive: it has everything: {behind:?}"
    );
    // One disk works again, and its replica serves the peer.
    cluster.kill(node);
    cluster.set_strace(node, &[]);
    cluster.restart(node);
    cluster.converged();
    let mut client = Client::new(&cluster.address(3));
    for number in 0..100 {
        let reply = client.insist(&format!("STRLEN key-{number}"));
        assert_eq!(reply, process::client::Reply::Integer(64 << 10), "{number}");
    }
}

/// Length and offset of a traced `pwrite64`: its last two arguments.
fn extent(line: &str) -> (u64, u64) {
    let (call, _) = line.rsplit_once(") = ").expect("a call that returned");
    let mut last = call.rsplit(", ").map(|it| it.parse().expect("a number"));
    let offset = last.next().expect("an offset");
    (last.next().expect("a count"), offset)
}

/// The kernel reports 512 written bytes but writes none. The log writes the rest, as after any
/// short write. The next start must detect the missing bytes.
#[test]
#[ignore = "needs strace"]
fn missing_bytes_of_short_writes_are_detected_at_the_next_start() {
    if !strace_works() {
        return;
    }
    let mut cluster = Cluster::start("disk-short-write", "file");
    arrange(&mut cluster, 1, false);
    cluster.kill(1);
    let directory = cluster.replica(1).config.replica.directory.clone();
    let segment = directory.join(FIRST_SEGMENT).display().to_string();
    let trace = directory.with_file_name("short-writes").display().to_string();
    let inject = format!("inject=pwrite64:retval=512:when={HEALTHY_WRITES}+10");
    let arguments = ["-f", "-qq", "--seccomp-bpf", "-o", &trace, "-P", &segment];
    cluster.set_strace(1, &[&arguments[..], &["-e", "trace=pwrite64", "-e", &inject]].concat());
    cluster.restart(1);
    let load = Load::start(&cluster.addresses(), 2, 0);
    // A quorum does not need this replica, and a slow disk takes many records in one write.
    cluster.wait("short writes", || {
        (fs::read_to_string(&trace).ok()?.matches("(INJECTED)").count() > 10).then_some(())
    });
    let mut account = load.stop();
    cluster.converged();
    cluster
        .wait("the last sync", || cluster.report(1).filter(|it| it.durable_slot == it.last_slot));
    cluster.kill(1);
    let traced = fs::read_to_string(&trace).expect("the trace of strace");
    let writes: Vec<&str> = traced.lines().filter(|line| line.contains(" pwrite64(")).collect();
    let short: Vec<usize> =
        (0..writes.len()).filter(|at| writes[*at].ends_with("= 512 (INJECTED)")).collect();
    assert!(short.len() > 10, "inconclusive: {} writes came short", short.len());
    for at in &short {
        let ((bytes, offset), rest) =
            (extent(writes[*at]), writes.get(at + 1).map(|it| extent(it)));
        assert_eq!(rest, Some((bytes - 512, offset + 512)), "the rest of a write follows it");
    }
    cluster.set_strace(1, &[]);
    let report = restart_corrupted(&mut cluster);
    println!("{} writes came short; replica 1 reports: {}", short.len(), report.unhealthy_reason());
    assert!(!report.votes, "it may have accepted what is missing: {report:?}");
    // The last write is indistinguishable from one that a crash interrupted.
    let Some(Problem::LogCorrupt { parts: found, .. }) = report.problem else {
        panic!("{report:?}")
    };
    assert!(found == short.len() || found + 1 == short.len(), "{}", report.unhealthy_reason());
    // The other replicas serve, and the corrupted one catches up.
    let load = Load::start(&cluster.addresses(), 2, 1_000_000);
    load.advance(300);
    account.add(load.stop());
    cluster.converged();
    account.check(&cluster.address(1));
}
