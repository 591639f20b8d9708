//! Tests which work runs on the replica's thread, and which must stay off it.

use crate::process::client::{Client, Reply, encode, read_reply};
use crate::process::{Cluster, PATIENCE};
use quorate_server::config::{Config, TransportKind};
use rustix::process::Pid;
use rustix::thread::sched_getaffinity;
use std::fs;
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Starts a cluster of one replica. Returns it with a client and the replica's process ID.
fn start_one(name: &str, storage_backend: &str, adjust: fn(&mut Config)) -> (Cluster, Client, u32) {
    let mut cluster = Cluster::prepare_of(1, name, storage_backend, adjust);
    cluster.start_all();
    let mut client = Client::new(&cluster.address(1));
    client.insist("SET key value");
    let process = cluster.report(1).unwrap().process;
    (cluster, client, process)
}

/// A number from a file of `/proc` with lines such as `VmRSS: 1024 kB`.
fn proc_field(path: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{path}")).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap().split_whitespace().next().unwrap().parse().unwrap()
}

/// The paths below `/proc` of the threads with this name.
fn threads(process: u32, name: &str) -> Vec<String> {
    let ids = fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
    let paths = ids.map(|id| format!("{process}/task/{}", id.file_name().display()));
    let comm = |path: &String| fs::read_to_string(format!("/proc/{path}/comm")).unwrap_or_default();
    paths.filter(|path| comm(path).trim_end() == name).collect()
}

fn set(client: &mut Client, key: &str, value: &[u8]) {
    assert!(client.call(&[b"SET", key.as_bytes(), value]).is_ok());
}

#[test]
#[ignore = "slow"]
fn the_store_uses_no_huge_pages_and_an_idle_server_returns_freed_memory() {
    let (cluster, mut client, process) = start_one("allocator", "file", |_| {});
    let huge_kib = || proc_field(&format!("{process}/smaps_rollup"), "AnonHugePages");
    let resident_kib = || proc_field(&format!("{process}/status"), "RssAnon");
    let huge_before = huge_kib();
    for key in 0..256 {
        set(&mut client, &key.to_string(), &vec![7; 1 << 20]);
    }
    assert!(huge_kib() <= huge_before);

    let full = resident_kib();
    client.insist("FLUSHALL");
    cluster.wait("less resident memory", || (resident_kib() < full - (128 << 10)).then_some(()));
}

#[test]
fn several_client_threads_keep_all_socket_io_off_the_thread_of_the_replica() {
    const COMMANDS: u64 = 200;
    let (_cluster, mut client, process) =
        start_one("client-threads", "memory", |config| config.client.threads = 2);
    let wake_ups = || -> u64 {
        let count =
            |path: &String| proc_field(&format!("{path}/status"), "voluntary_ctxt_switches");
        threads(process, "quorate-clients").iter().map(count).sum()
    };
    let before = wake_ups();
    for _ in 0..COMMANDS {
        client.insist("INCR count");
    }
    assert!(wake_ups() - before >= COMMANDS / 2);
}

#[test]
#[ignore = "slow"]
#[cfg(feature = "scripts")]
fn the_script_interpreter_and_the_other_threads_stay_off_the_dedicated_core() {
    let cores = sched_getaffinity(None).unwrap().count();
    let (_cluster, mut client, process) =
        start_one("interpreter-core", "memory", |config| config.replica.dedicated_core = Some(-1));
    assert!(client.call(&[b"EVAL", b"return 1", b"0"]).is_integer());

    let children = format!("/proc/{}/children", threads(process, "quorate-1")[0]);
    let mut tasks = vec![fs::read_to_string(children).unwrap()];
    for name in ["clients", "tasks", "log", "purge", "launch", "1-stand"] {
        tasks.push(threads(process, &format!("quorate-{name}")).remove(0));
    }
    let affinity = |path: &str| {
        let id = path.rsplit('/').next().unwrap().trim().parse().unwrap();
        sched_getaffinity(Pid::from_raw(id)).unwrap()
    };
    let dedicated = affinity(&threads(process, "quorate-1")[0]);
    for task in &tasks {
        assert_eq!(affinity(task) == dedicated, cores == 1, "{task} of {tasks:?}");
        assert_eq!(affinity(task).count(), (cores - 1).max(1), "{task} of {tasks:?}");
    }
}

/// A write from that thread would stop the replica on a frozen file system.
#[test]
fn only_the_sync_thread_writes_the_log() {
    let (_cluster, mut client, process) = start_one("sync-thread", "file", |_| {});
    let written = |name| proc_field(&format!("{}/io", threads(process, name)[0]), "write_bytes");
    let before = ["quorate-1", "quorate-sync"].map(written);
    (0..200).for_each(|_| set(&mut client, "key", b"value"));
    assert_eq!(written("quorate-1"), before[0]);
    assert!(written("quorate-sync") >= before[1] + 200 * 4096);
}

#[test]
fn the_sync_thread_polls_before_it_sleeps() {
    let (_cluster, mut client, process) = start_one("sync-spin", "file", |config| {
        config.unstable.spin = Some(Duration::from_secs(10));
        config.unstable.segment_bytes = Some(1 << 20);
    });
    let stat = format!("/proc/{}/stat", threads(process, "quorate-sync")[0]);
    let sleeps = (0..20).filter(|_| {
        set(&mut client, "key", b"value");
        fs::read_to_string(&stat).unwrap().contains(") S ")
    });
    // It can also sleep for a lock.
    assert!(sleeps.count() < 10);
}

#[test]
#[ignore = "slow"]
fn the_log_reuses_its_segments_instead_of_zeroing_new_ones() {
    const VALUE_BYTES: usize = 28_000;
    const RECORD_BYTES: u64 = 28 << 10;
    let (_cluster, mut client, process) = start_one("recycling", "file", |config| {
        config.unstable.segment_bytes = Some(2 << 20);
        config.checkpoints.log_bytes = Some(2 << 20);
        config.checkpoints.history_bytes = Some(16 << 20);
    });
    let written = || proc_field(&format!("{}/io", threads(process, "quorate-sync")[0]), "wchar");
    let mut write = |count| (0..count).for_each(|_| set(&mut client, "key", &[7; VALUE_BYTES]));

    // The log first grows to its usual size.
    write(1_200);
    let before = written();
    write(1_200);
    let ratio = (written() - before) as f64 / (1_200 * RECORD_BYTES) as f64;
    assert!(ratio <= 1.15, "{ratio:.2} bytes were written per byte of the log");
}

// Rules R9 and R11.
#[test]
#[ignore = "slow"]
#[cfg(feature = "shm")]
fn a_leader_on_a_dedicated_core_serves_no_stale_read_after_a_pause_longer_than_its_lease() {
    let mut cluster = Cluster::prepare("paused-lease", "memory", |config| {
        config.replica.transport = TransportKind::Shm;
        config.client.threads = 1;
        config.timers.lease = Some(Duration::from_millis(200));
        if config.replica.node == 1 {
            config.replica.dedicated_core = Some(-1);
            config.replica.priority = Some(200);
        }
    });
    cluster.start_all();
    let mut writer = Client::new(&cluster.address(2));
    writer.insist("SET key 0");

    for round in 1..=3 {
        // These reads move the connection to the replica's thread.
        let mut reader = BufReader::new(TcpStream::connect(cluster.address(1)).unwrap());
        reader.get_ref().set_read_timeout(Some(PATIENCE)).unwrap();
        let request = encode(&["GET", "key"]);
        for _ in 0..20 {
            reader.get_mut().write_all(&request).unwrap();
            read_reply(&mut reader).unwrap();
        }
        cluster.wait("a lease", || cluster.report(1).filter(|status| status.holds_lease));

        cluster.pause(1);
        writer.insist(&format!("SET key {round}"));
        reader.get_mut().write_all(&request).unwrap();
        cluster.resume(1);
        // An error or a closed connection is allowed, but an older value is not.
        if let Ok(reply @ Reply::Bulk(_)) = read_reply(&mut reader) {
            assert_eq!(reply, Reply::text(&round.to_string()));
        }
    }
}
