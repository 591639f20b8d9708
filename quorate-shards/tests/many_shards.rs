//! Runs three hosts with a thousand shards each over TCP, and prints the figures that
//! `docs/reference/benchmarks.md` reports.
//!
//! The options are the defaults, except for a longer request timeout and [`SLOWDOWN`]. This is a
//! separate test binary because it measures its process's memory and CPU time.
//!
//! The logs are kept in memory unless `SHARDS_ON_DISK` is set. On disk, the test needs 6 GiB and
//! 15,000 file descriptors.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate::durable::{Durable, DurableStateMachine, ReceivedFiles, Snapshot, Syncer};
use quorate::options::{NodeOptions, StorageBackend};
use quorate::{BytesMut, Context, Handle, Pending, Replica};
use quorate_rig::loopback_addresses;
use quorate_rig::machines::Counter;
use quorate_shards::Host;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

const SHARDS: u16 = 1_000;
const REPLY_TIME_MAX: Duration = Duration::from_secs(5);
/// The timeout for a step that normally takes seconds. It allows for a busy host and a debug build.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How much to slow down the timers. In a debug build, sending all shards' heartbeats at the
/// default rate takes about two cores, and then no shard ever becomes quiescent.
const SLOWDOWN: u32 = if cfg!(debug_assertions) { 5 } else { 1 };

fn adjust(options: &mut NodeOptions) {
    options.request_timeout = TIMEOUT;
    options.heartbeat_interval *= SLOWDOWN;
    options.election_timeout_min *= SLOWDOWN;
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns this process's CPU time, in ticks of 10 ms.
fn cpu_ticks() -> u64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let after_name = stat.rsplit_once(')').unwrap().1;
    let field = |index: usize| after_name.split_whitespace().nth(index).unwrap();
    field(11).parse::<u64>().unwrap() + field(12).parse::<u64>().unwrap()
}

/// Waits for a two-second period in which no replica runs its event loop and the process uses at
/// most 0.5 % of a core (rule E11).
fn until_idle(handles: &[Vec<Handle>]) {
    let turns = || handles.iter().flatten().map(|one| one.status().counters.steps).sum::<u64>();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let turns_before = turns();
        let ticks_before = cpu_ticks();
        std::thread::park_timeout(Duration::from_secs(2));
        let ticks = cpu_ticks() - ticks_before;
        let turns = turns() - turns_before;
        if ticks <= 1 && turns == 0 {
            return;
        }
        assert!(Instant::now() < deadline, "{ticks} ticks and {turns} turns in two seconds");
    }
}

/// Sends a command to all shards at once. An optimized build must reply within [`REPLY_TIME_MAX`].
fn increment_all(when: &str, handles: &[Handle], count: &str) {
    let start = Instant::now();
    let pending: Vec<Pending> = handles.iter().map(|handle| handle.propose(b"+")).collect();
    for pending in pending {
        assert_eq!(pending.wait().unwrap(), count, "{when}");
    }

    let time = start.elapsed();
    println!("{when}: all shards have replied after {time:.2?}");
    assert!(cfg!(debug_assertions) || time < REPLY_TIME_MAX);
}

#[test]
#[ignore = "very slow"]
fn long_a_thousand_shards_reply_are_small_and_idle_and_survive_a_host() {
    let directory = std::env::var_os("SHARDS_ON_DISK").map(|_| tempfile::tempdir().unwrap());
    let peers = loopback_addresses(3);
    let start = |node: u16| {
        let builder = Replica::builder(node).members(&peers);
        let builder = match &directory {
            Some(directory) => builder.directory(directory.path().join(node.to_string())),
            None => builder.storage_backend(StorageBackend::Memory),
        };
        Host::start(builder.adjust(adjust)).unwrap()
    };
    let mut hosts: Vec<Host> = (1..=3).map(start).collect();

    let before = resident_kib();
    let opening = Instant::now();
    let mut handles = vec![Vec::new(); hosts.len()];
    for shard in 0..SHARDS {
        for (host, handles) in hosts.iter().zip(&mut handles) {
            handles.push(host.open(shard, Counter::default()).inspect(quorate_rig::init).unwrap());
        }
        // Check as we go, so that a regression does not exhaust the host's memory.
        assert!(resident_kib() - before < 1 << 20, "more than 1 GiB after shard {shard}");
    }
    println!("all shards are open after {:.2?}", opening.elapsed());

    increment_all("after opening", &handles[0], "1");
    until_idle(&handles);
    let each_kib = (resident_kib() - before) / (3 * u64::from(SHARDS));
    println!("{each_kib} KiB are resident for each replica");
    assert!(each_kib <= 300);

    increment_all("when quiescent", &handles[1], "2");
    until_idle(&handles);

    drop(hosts.remove(0));
    increment_all("after a host has stopped", &handles[2], "3");
    until_idle(&handles);
}

/// The cheapest storage: a commit appends its position to a file.
struct Appender(PathBuf);

impl DurableStateMachine for Appender {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        File::create_new(&self.0).map(|_| None)
    }

    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) -> io::Result<()> {
        Ok(())
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) -> io::Result<()> {
        Ok(())
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        File::options().append(true).open(&self.0)?.write_all(position)
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn install(&mut self, _: &mut ReceivedFiles<'_>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn syncer(&self) -> Option<Syncer> {
        let path = self.0.clone();
        Some(Arc::new(move || File::open(&path)?.sync_data()))
    }
}

#[test]
#[ignore = "a measurement for the benchmarks page: it needs an optimized build, and 6 GiB of the disk"]
fn active_durable_shards_reply_in_time() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: String| directory.path().join(name);
    let peers = loopback_addresses(3);
    let builder =
        |node: u16| Replica::builder(node).members(&peers).directory(path(node.to_string()));
    let hosts = [1, 2, 3].map(|node| Host::start(builder(node)).unwrap());

    let mut handles = Vec::new();
    for shard in 0..SHARDS {
        for (index, host) in hosts.iter().enumerate() {
            let machine = Durable::new(Appender(path(format!("state-{index}-{shard}"))));
            host.open(shard, machine).unwrap();
        }
        handles.extend(hosts[usize::from(shard % 3)].handle(shard).inspect(quorate_rig::init));
    }
    // The creation of a shard takes many more syncs than a command.
    for handle in &handles {
        handle.with_timeout(TIMEOUT).propose(b"").wait().unwrap();
    }
    // Two cores cannot keep up if all shards are active. The documentation states that limit.
    for active in [100, 300, 600] {
        for _ in 0..20 {
            increment_all(&format!("{active} active"), &handles[..active], "");
        }
    }
}
