//! Measures CPU and memory use, and probes the disk and network, to record the conditions that a
//! benchmark ran under.

use anyhow::Result;
use procfs::process::{Process, Stat, StatFlags, all_processes};
use procfs::{Current, CurrentSI, KernelStats, LoadAverage};
use quorate_benches::{Conditions, median};
use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Processes count as idle if they use fewer cores than this.
const IDLE_CORES_MAX: f64 = 0.1;
/// Duration of a probe of the disk or the network.
const PROBE_TIME: Duration = Duration::from_millis(100);
pub(crate) const PAGE_BYTES: usize = 4096;

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

fn open(processes: &[u32]) -> impl Iterator<Item = Process> {
    processes.iter().filter_map(|id| Process::new(id.cast_signed()).ok())
}

/// CPU time of a process and its exited children.
fn total_seconds(stat: &Stat) -> f64 {
    seconds(stat.utime + stat.stime + (stat.cutime + stat.cstime).cast_unsigned())
}

/// Total user and system time of processes, in steps of 10 ms.
pub(crate) fn cpu_seconds(processes: &[u32]) -> f64 {
    open(processes).flat_map(|process| process.stat()).map(|stat| total_seconds(&stat)).sum()
}

/// How many cores the processes use during the next `interval`. This is exact, except that it
/// misses threads that exit.
pub(crate) fn used_cores(processes: &[u32], interval: Duration) -> f64 {
    let nanoseconds = || -> HashMap<i32, u64> {
        let tasks = open(processes).flat_map(|process| process.tasks()).flatten().flatten();
        tasks.filter_map(|task| Some((task.tid, task.schedstat().ok()?.sum_exec_runtime))).collect()
    };
    let (start, before) = (Instant::now(), nanoseconds());
    sleep(interval);
    let since = |(task, time): (i32, u64)| time.saturating_sub(*before.get(&task).unwrap_or(&0));
    nanoseconds().into_iter().map(since).sum::<u64>() as f64 / start.elapsed().as_nanos() as f64
}

/// Waits until processes are idle, at most for `timeout`.
pub(crate) fn settle(processes: &[u32], timeout: Duration) {
    let start = Instant::now();
    while used_cores(processes, PROBE_TIME) > IDLE_CORES_MAX && start.elapsed() < timeout {}
}

/// Resident memory of the largest of the processes.
pub(crate) fn resident_bytes(processes: &[u32]) -> u64 {
    let pages = open(processes).flat_map(|process| process.statm()).map(|statm| statm.resident);
    pages.max().unwrap_or(0) * procfs::page_size()
}

/// CPU seconds since the boot.
struct Usage {
    at: Instant,
    /// Time used by other processes. Kernel threads do not count, because they perform the
    /// benchmark's I/O.
    others: f64,
    /// Time used by everything except this process and its children, including other containers. It
    /// is sampled at timer ticks, so it is accurate only while the benchmark is idle.
    machine: f64,
    steal: f64,
}

impl Usage {
    fn read() -> Result<Self> {
        let stats = all_processes()?.flatten().flat_map(|process| process.stat());
        let programs: HashMap<i32, Stat> = stats
            .filter(|stat| stat.flags & StatFlags::PF_KTHREAD.bits() == 0)
            .map(|stat| (stat.pid, stat))
            .collect();

        let (mut own, mut others) = (0.0, 0.0);
        for stat in programs.values() {
            let mut ancestors = std::iter::successors(Some(stat), |stat| programs.get(&stat.ppid));
            if ancestors.any(|stat| stat.pid.cast_unsigned() == std::process::id()) {
                own += total_seconds(stat);
            } else {
                others += total_seconds(stat);
            }
        }

        let total = KernelStats::current()?.total;
        let machine = seconds(total.user + total.nice + total.system) - own;
        Ok(Self { at: Instant::now(), others, machine, steal: seconds(total.steal.unwrap_or(0)) })
    }

    fn cores_since(&self, before: &Self, counter: fn(&Self) -> f64) -> f64 {
        (counter(self) - counter(before)).max(0.0) / (self.at - before.at).as_secs_f64()
    }
}

/// Runs `measure` and records its conditions. `directory` is on the disk under test.
pub(crate) fn observe<T>(
    directory: &Path,
    measure: impl FnOnce() -> Result<T>,
) -> Result<(T, Conditions)> {
    let background_cores = background_cores()?;
    let mut file = SyncedFile::create(directory, 256)?;
    let fdatasync_us = median_us(PROBE_TIME, || file.append(&[1; PAGE_BYTES]))?;
    let round_trip_us = round_trip_us()?;

    let before = Usage::read()?;
    let result = measure()?;
    let after = Usage::read()?;

    let conditions = Conditions {
        cores: std::thread::available_parallelism()?.get(),
        load_average: LoadAverage::current()?.one.into(),
        other_work_cores: after.cores_since(&before, |usage| usage.others).max(background_cores),
        steal_cores: after.cores_since(&before, |usage| usage.steal),
        fdatasync_us,
        round_trip_us,
        debug_build: cfg!(debug_assertions),
    };
    Ok((result, conditions))
}

/// Cores in use while the benchmark pauses. The kernel gets time to clean up after earlier rows.
fn background_cores() -> Result<f64> {
    let mut cores = 0.0;
    for _ in 0..3 {
        let before = Usage::read()?;
        sleep(Duration::from_millis(500));
        cores = Usage::read()?.cores_since(&before, |usage| usage.machine);
        if cores <= Conditions::OTHER_WORK_CORES_MAX {
            break;
        }
    }
    Ok(cores)
}

/// Repeats `operation` for `time`, and returns its median duration.
pub(crate) fn median_us(time: Duration, mut operation: impl FnMut() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    let (mut previous, mut times) = (start, Vec::new());
    while previous - start < time {
        operation()?;
        let now = Instant::now();
        times.push((now - previous).as_secs_f64() * 1e6);
        previous = now;
    }
    Ok(median(times))
}

fn round_trip_us() -> Result<f64> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    std::thread::spawn(move || {
        while server.read_exact(&mut [0]).and_then(|()| server.write_all(&[0])).is_ok() {}
    });
    median_us(PROBE_TIME, || {
        client.write_all(&[0])?;
        Ok(client.read_exact(&mut [0])?)
    })
}

/// A ring of pages in a file. They are written in advance, so that a sync changes no metadata.
pub(crate) struct SyncedFile {
    file: File,
    pages: usize,
    next: usize,
}

impl SyncedFile {
    pub(crate) fn create(directory: &Path, pages: usize) -> Result<Self> {
        let mut file = tempfile::tempfile_in(directory)?;
        (0..pages).try_for_each(|_| file.write_all(&[0; PAGE_BYTES]))?;
        file.sync_all()?;
        Ok(Self { file, pages, next: 0 })
    }

    /// Writes to the next page and syncs it.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all_at(bytes, (self.next * PAGE_BYTES) as u64)?;
        self.next = (self.next + 1) % self.pages;
        Ok(self.file.sync_data()?)
    }
}
