//! Runs the same workload on either Quorate or openraft. Three replicas run in this process, with
//! in-memory logs and a state machine that only counts commands. Each client task sends a write to
//! the leader and waits for it before sending the next. `compare.py` alternates between the two
//! libraries.
//!
//! ```text
//! quorate-compare-libraries LIBRARY NETWORK CLIENTS [NAME=NUMBER ...]
//! ```
//!
//! | setting | default | meaning |
//! | --- | --- | --- |
//! | `bytes` | 0 | size of a command |
//! | `warm`, `ms` | 300, 1000 | milliseconds of warm-up and of measurement |
//! | `current` | 0 | 1 runs the clients on a current-thread runtime |
//! | `workers` | 0 | threads for openraft's replicas; with 0 they share the clients' thread |
//! | `spin` | 100 | Quorate's `spin` option, in microseconds |
#![forbid(unsafe_code)]

mod with_openraft;
mod with_quorate;

use rustix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A counter on a cache line of its own.
#[repr(align(128))]
struct Count(AtomicU64);

impl Count {
    /// Each count has one writer, so it needs no locked instruction.
    fn add(&self, more: u64) {
        self.0.store(self.get() + more, Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

static APPLIED: [Count; 3] = [const { Count(AtomicU64::new(0)) }; 3];
static ANSWERED: Count = Count(AtomicU64::new(0));
static IS_OVER: AtomicBool = AtomicBool::new(false);

fn setting(name: &str, default: u64) -> u64 {
    let value = |word: String| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok();
    std::env::args().find_map(value).unwrap_or(default)
}

fn address(index: u64) -> String {
    format!("127.0.0.1:{}", 28100 + index)
}

trait Writer: Clone + Send + Sync + 'static {
    /// Commits and applies a command, and panics on any failure.
    fn write(&self, command: &[u8]) -> impl Future<Output = ()> + Send;
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

async fn measure(writer: impl Writer, clients: u64) {
    let command: &[u8] = vec![7; setting("bytes", 0) as usize].leak();
    let client = |_| {
        let writer = writer.clone();
        tokio::spawn(async move {
            while !IS_OVER.load(Relaxed) {
                writer.write(command).await;
                ANSWERED.add(1);
            }
        })
    };
    let tasks: Vec<_> = (0..clients).map(client).collect();
    let pause = |ms| tokio::time::sleep(Duration::from_millis(ms));

    pause(setting("warm", 300)).await;
    let (begin, used, answered) = (Instant::now(), cpu_seconds(), ANSWERED.get());
    pause(setting("ms", 1000)).await;
    let (time, used) = (begin.elapsed().as_secs_f64(), cpu_seconds() - used);
    let commands = (ANSWERED.get() - answered) as f64;
    IS_OVER.store(true, Relaxed);
    for task in tasks {
        task.await.expect("a write has failed");
    }

    // Every replica must have applied each acknowledged command itself, without using a snapshot.
    let end = Instant::now();
    while APPLIED.iter().any(|count| count.get() != ANSWERED.get()) {
        assert!(end.elapsed().as_secs() < 10, "a replica has not applied every command");
        pause(10).await;
    }
    println!("{:.0} per_second {:.3} cpu_us", commands / time, used * 1e6 / commands);
}

fn main() {
    let words: Vec<_> = std::env::args().collect();
    let clients = words[3].parse().expect("a number of clients");
    // Clients get a runtime with one worker, as in openraft's own benchmark.
    let is_alone = words[1] == "openraft" && setting("workers", 0) == 0;
    let mut runtime = match is_alone || setting("current", 0) == 1 {
        true => tokio::runtime::Builder::new_current_thread(),
        false => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
    match (words[1].as_str(), setting("workers", 0)) {
        ("quorate", _) => {
            let (_replicas, leader) = with_quorate::start(&words[2]);
            runtime.block_on(measure(leader, clients));
        }
        // Replicas and clients on one thread, which is the cheapest way to run openraft.
        ("openraft", 0) => {
            let leader = runtime.block_on(with_openraft::start(&words[2]));
            runtime.block_on(measure(leader, clients));
        }
        ("openraft", workers) => {
            let mut servers = tokio::runtime::Builder::new_multi_thread();
            let servers = servers.worker_threads(workers as usize).enable_all().build().unwrap();
            let leader = servers.block_on(with_openraft::start(&words[2]));
            runtime.block_on(measure(leader, clients));
            std::process::exit(0);
        }
        _ => panic!("quorate or openraft"),
    }
}
