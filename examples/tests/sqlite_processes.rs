//! Runs the SQLite example as real processes. The tests kill and restart replicas, add a member,
//! and measure throughput.
//!
//! `QUORATE_SQLITE_MIB` sets the database size and `QUORATE_KILLS` sets the number of kills. If
//! `QUORATE_CGROUP` points to a writable memory cgroup, each process runs in its own child cgroup,
//! limited to 512 MiB.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod operator;

use quorate::admin::{Reply, Request};
use quorate::members::{Address, MemberChange};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Child;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(600);

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// A connection to one process.
struct Http(BufReader<TcpStream>);

impl Http {
    fn connect(host: &str, node: u16) -> io::Result<Self> {
        let stream = TcpStream::connect((host, 8000 + node))?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends a request and returns the reply's body, or an error if the status is not 200.
    fn send(&mut self, request: &str, body: &str) -> io::Result<String> {
        let length = body.len();
        let text =
            format!("{request} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}");
        self.0.get_mut().write_all(text.as_bytes())?;

        let mut head = String::new();
        while self.0.read_line(&mut head)? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.ok_or(io::ErrorKind::UnexpectedEof)?.parse().unwrap()];
        self.0.read_exact(&mut body)?;
        let body = String::from_utf8(body).unwrap();
        if head.starts_with("HTTP/1.1 200") { Ok(body) } else { Err(io::Error::other(body)) }
    }
}

struct Cluster {
    host: String,
    children: Vec<Child>,
    directory: tempfile::TempDir,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (1..=self.children.len() as u16).for_each(|node| self.kill(node));
    }
}

impl Cluster {
    /// Each test passes a different `number`, to keep its cluster apart from the others.
    fn start(number: u8) -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let [.., high, low] = std::process::id().to_be_bytes();
        let host = format!("127.{high}.{low}.{number}");
        let mut cluster = Self { host, children: Vec::new(), directory };
        cluster.children = (1..=3).map(|node| cluster.spawn(node)).collect();
        operator::request(&cluster.host, 1, &Request::Init { skip_grace: true });
        cluster.until(1, "POST /execute", "CREATE TABLE IF NOT EXISTS rows (number, text)");
        cluster
    }

    fn spawn(&self, node: u16) -> Child {
        let binary = env!("CARGO_BIN_EXE_sqlite");
        let mut command = operator::replica(binary, self.directory.path(), &self.host, node);
        let child = command.spawn().unwrap();
        if let Ok(parent) = std::env::var("QUORATE_CGROUP") {
            let group = format!("{parent}/{node}");
            fs::create_dir_all(&group).unwrap();
            let limit = |file| fs::write(format!("{group}/{file}"), "512M");
            limit("memory.max").or_else(|_| limit("memory.limit_in_bytes")).unwrap();
            fs::write(format!("{group}/cgroup.procs"), child.id().to_string()).unwrap();
        }
        child
    }

    fn child(&mut self, node: u16) -> &mut Child {
        &mut self.children[usize::from(node) - 1]
    }

    fn kill(&mut self, node: u16) {
        let _ = self.child(node).kill();
        let _ = self.child(node).wait();
    }

    /// Retries a request until it succeeds.
    fn until(&self, node: u16, request: &str, body: &str) -> String {
        let start = Instant::now();
        loop {
            match Http::connect(&self.host, node).and_then(|mut it| it.send(request, body)) {
                Ok(reply) => return reply,
                Err(error) => assert!(start.elapsed() < PATIENCE, "{node}, {request}: {error}"),
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Kills and restarts a process. Returns how long it took to start serving, and how many bytes
    /// it wrote in that time.
    fn restart(&mut self, node: u16) -> (Duration, u64) {
        assert_eq!(self.child(node).try_wait().unwrap(), None, "process {node} has ended");
        self.kill(node);
        let start = Instant::now();
        *self.child(node) = self.spawn(node);
        self.until(node, "POST /query", "SELECT 1");
        let counts = fs::read_to_string(format!("/proc/{}/io", self.child(node).id()));
        let counts = counts.unwrap_or_default();
        let written = counts.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        (start.elapsed(), written.map_or(0, |bytes| bytes.parse().unwrap()))
    }

    /// Inserts rows of 256 KiB through the log. Once the log has been trimmed, a new member has to
    /// fetch the database file.
    fn fill(&self, mib: u64) {
        self.until(1, "POST /execute", "CREATE TABLE IF NOT EXISTS ballast (number UNIQUE, text)");
        for number in 0..4 * mib {
            let text = "x".repeat(256 << 10);
            let sql = format!("INSERT OR IGNORE INTO ballast VALUES ({number}, '{text}')");
            self.until(1, "POST /execute", &sql);
        }
    }
}

/// Inserts each number once, rotating between the processes. Returns the numbers that were
/// acknowledged.
fn insert_until(host: &str, numbers: &AtomicU64, has_ended: &AtomicBool) -> Vec<u64> {
    let mut acknowledged = Vec::new();
    while !has_ended.load(Ordering::Relaxed) {
        let node = (numbers.fetch_add(1, Ordering::Relaxed) % 3) as u16 + 1;
        let Ok(mut connection) = Http::connect(host, node) else { continue };
        for _ in 0..100 {
            let number = numbers.fetch_add(1, Ordering::Relaxed);
            let sql = format!("INSERT INTO rows VALUES ({number}, '{number:0100}')");
            if connection.send("POST /execute", &sql).is_err() {
                break;
            }
            acknowledged.push(number);
        }
    }
    acknowledged
}

/// Stops the load when dropped, even if the test panics.
struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "very slow"]
fn long_kills_under_load_lose_no_row_and_double_none() {
    let mut cluster = Cluster::start(10);
    let database_mib = setting("QUORATE_SQLITE_MIB", 4);
    cluster.fill(database_mib);
    let host = cluster.host.clone();
    let numbers = AtomicU64::new(0);
    let has_ended = AtomicBool::new(false);
    let mut restarts = Vec::new();

    let acknowledged: Vec<u64> = std::thread::scope(|scope| {
        let end = EndOnDrop(&has_ended);
        let clients = [(); 4].map(|()| scope.spawn(|| insert_until(&host, &numbers, &has_ended)));
        let mut random = quorate_test::Rng::new();
        for _ in 0..setting("QUORATE_KILLS", 10) {
            std::thread::sleep(Duration::from_millis(random.u64(..500)));
            restarts.push(cluster.restart(random.u16(1..=3)));
        }

        let start = Instant::now();
        cluster.children.push(cluster.spawn(4));
        let new = Address { node: 4.into(), peer: format!("{host}:7004"), client: String::new() };
        operator::request(&host, 2, &Request::ChangeMember(MemberChange::Voter(new)));
        println!("a new member votes after {:.1?}", start.elapsed());
        drop(end);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });

    // Kill all replicas at once.
    (1..=4).for_each(|node| cluster.kill(node));
    cluster.children = (1..=4).map(|node| cluster.spawn(node)).collect();
    let rows = |node| cluster.until(node, "POST /query", "SELECT number FROM rows");
    let first = rows(1);
    let stored: BTreeSet<u64> = first.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(stored.len(), first.lines().count(), "a row is doubled");
    assert!(acknowledged.len() > 10 && acknowledged.iter().all(|number| stored.contains(number)));
    assert!((2..=4).all(|node| rows(node) == first), "the rows differ");
    assert_eq!(cluster.until(4, "POST /query", "SELECT count(*) > 0 FROM ballast"), "1\n");

    let start = Instant::now();
    let status = |node| match operator::request(&cluster.host, node, &Request::Status) {
        Reply::Status(status) => (status.applied_slot, status.digest, status.votes),
        other => panic!("{other:?}"),
    };
    let statuses = || BTreeSet::from([1, 2, 3, 4].map(status));
    while statuses().len() > 1 {
        assert!(start.elapsed() < Duration::from_secs(60), "{:?}", statuses());
    }

    println!("{} rows; {:?}", stored.len(), statuses());
    for (index, (time, written)) in restarts.iter().enumerate() {
        if *time > Duration::from_secs(2) || *written >= 16 << 20 {
            println!("restart {index} served after {time:.2?} and {written} bytes");
        }
    }
    let (mut times, mut written): (Vec<_>, Vec<_>) = restarts.into_iter().unzip();
    times.sort_unstable();
    written.sort_unstable();
    let middle = times.len() / 2;
    println!("the median restart served after {:.2?} and {} bytes", times[middle], written[middle]);
    println!(
        "the worst served after {:.2?}, or {} bytes",
        times[times.len() - 1],
        written[times.len() - 1]
    );
    // If a restart rewrote the database, it would write the database's full size. The bound is
    // loose because the count also includes catching up under load and preparing log segments, both
    // of which write more on a slow machine.
    assert!(written[0] < (database_mib / 2) << 20);
    assert!(written[middle] < 16 << 20);
}

/// Transactions per second.
fn rate(mut transaction: impl FnMut()) -> f64 {
    let start = Instant::now();
    let mut count = 0;
    while start.elapsed() < Duration::from_secs(1) {
        transaction();
        count += 1;
    }
    f64::from(count) / start.elapsed().as_secs_f64()
}

#[test]
#[ignore = "by hand: `cargo test -r -- --ignored insert_rate`"]
fn insert_rate_beside_one_local_sqlite() {
    let cluster = Cluster::start(11);
    let local = rusqlite::Connection::open(cluster.directory.path().join("local.db")).unwrap();
    let setup = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
        CREATE TABLE rows (number, text)";
    local.execute_batch(setup).unwrap();

    for (rows, clients) in [(1, 1), (1, 16), (100, 1), (100, 16)] {
        let values = vec![format!("(1, '{:0100}')", 1); rows].join(",");
        let sql = format!("INSERT INTO rows VALUES {values}");
        let client = |node| {
            let mut connection = Http::connect(&cluster.host, node).unwrap();
            rate(|| drop(connection.send("POST /execute", &sql).unwrap()))
        };
        // The clients use each replica in turn, so two thirds of the rounds are at a follower.
        for node in [1, 2, 3] {
            let alone = rate(|| local.execute_batch(&sql).unwrap());
            let replicated: f64 = std::thread::scope(|scope| {
                let clients: Vec<_> = (0..clients).map(|_| scope.spawn(|| client(node))).collect();
                clients.into_iter().map(|client| client.join().unwrap()).sum()
            });
            let ratio = replicated / alone;
            println!(
                "{rows} rows, {clients} clients at {node}: {replicated:.0}/s, {ratio:.2} × local"
            );
        }
    }
}
