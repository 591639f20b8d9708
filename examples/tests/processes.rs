//! Runs each example as three processes and uses its HTTP API.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod operator;

use quorate::admin::Request;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Child;
use std::time::{Duration, Instant};

struct Processes {
    host: String,
    children: Vec<Child>,
    _directory: tempfile::TempDir,
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Processes {
    /// Starts three processes of an example. Each test passes a different `number`, so that its
    /// cluster gets its own loopback address.
    fn start(binary: &str, number: u8) -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let [.., high, low] = std::process::id().to_be_bytes();
        let host = format!("127.{high}.{low}.{number}");
        let start =
            |node| operator::replica(binary, directory.path(), &host, node).spawn().unwrap();
        let processes =
            Self { children: (1..=3).map(start).collect(), host, _directory: directory };
        operator::request(&processes.host, 1, &Request::Init { skip_grace: true });
        processes
    }

    /// Retries a request until the process and its cluster are available, and returns the reply.
    fn request(&self, node: u16, request: &str, body: &str) -> String {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.try_request(node, request, body) {
                Ok(reply) if !reply.starts_with("HTTP/1.1 50") => return reply,
                other => assert!(Instant::now() < deadline, "{request}: {other:?}"),
            }
            std::thread::yield_now();
        }
    }

    fn try_request(&self, node: u16, request: &str, body: &str) -> std::io::Result<String> {
        let mut stream = TcpStream::connect((&*self.host, 8000 + node))?;
        let length = body.len();
        write!(stream, "{request} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n", self.host)?;
        write!(stream, "content-length: {length}\r\n\r\n{body}")?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply)?;
        Ok(reply)
    }
}

#[test]
fn job_queue_survives_a_killed_process() {
    let mut jobs = Processes::start(env!("CARGO_BIN_EXE_jobs"), 1);
    let added = jobs.request(1, "POST /jobs", "first task");
    assert!(added.contains("{\"id\":1,"), "{added}");
    jobs.request(2, "POST /jobs", "second task");

    let taken = jobs.request(3, "POST /jobs/take", "");
    assert!(taken.contains("first task"), "{taken}");
    let lease = taken.split_once("\"lease\":").unwrap().1.split(',').next().unwrap();

    jobs.children[0].kill().unwrap();
    let taken = jobs.request(2, "POST /jobs/take", "");
    assert!(taken.contains("second task"), "{taken}");
    let finished = jobs.request(3, &format!("DELETE /jobs/1/{lease}"), "");
    assert!(finished.contains("first task"), "{finished}");
    let again = jobs.request(2, &format!("DELETE /jobs/1/{lease}"), "");
    assert!(again.starts_with("HTTP/1.1 404"), "{again}");
}

#[test]
fn settings_can_be_watched_from_another_process() {
    let settings = Processes::start(env!("CARGO_BIN_EXE_settings"), 2);
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| settings.request(1, "GET /settings/after/1", ""));
        settings.request(2, "POST /settings/color", "red");
        settings.request(3, "POST /settings/color", "blue");
        let seen = watcher.join().unwrap();
        assert!(seen.ends_with("{\"version\":2,\"values\":{\"color\":\"blue\"}}"), "{seen}");
    });
}

#[test]
fn tutorial_shows_the_job_queue() {
    let tutorial = include_str!("../../docs/start/library.md");
    let mut rest = include_str!("../jobs.rs").to_owned();
    for block in tutorial.split("```rust\n").skip(1) {
        let block = block.split("```").next().unwrap();
        assert!(rest.contains(block), "not in jobs.rs:\n{block}");
        rest = rest.replace(block, "");
    }
    let is_shown = |line: &str| line.is_empty() || line.starts_with("//!");
    assert!(rest.lines().all(is_shown), "not in the tutorial:\n{rest}");
}

#[test]
fn tutorials_show_code_of_their_examples() {
    let sqlite = [include_str!("../sqlite.rs"), include_str!("../sqlite_reads.rs")].concat();
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/etcd/src")).unwrap();
    let etcd = files.flat_map(|file| std::fs::read_to_string(file.unwrap().path())).collect();
    let counter = include_str!("../c/counter.c").to_owned();
    let rocksdb = [include_str!("../rocksdb/store.hpp"), include_str!("../rocksdb/main.cpp")];
    let upgrade = include_str!("../../docs/operating/upgrade.md");
    for (tutorial, fence, source) in [
        (include_str!("../../docs/library/sqlite.md"), "```rust\n", sqlite),
        (include_str!("../../docs/library/etcd.md"), "```rust\n", etcd),
        (include_str!("../../docs/start/c.md"), "```c\n", counter),
        (include_str!("../../docs/library/rocksdb.md"), "```cpp\n", rocksdb.concat()),
        (upgrade, "```cpp\n", rocksdb.concat()),
        (upgrade, "```rust\n", include_str!("../../quorate/tests/upgrade.rs").to_owned()),
    ] {
        assert!(tutorial.contains(fence), "this tutorial has no code to compare:\n{tutorial}");
        for block in tutorial.split(fence).skip(1) {
            let block = block.split("```").next().unwrap();
            assert!(source.contains(block), "not in the example:\n{block}");
        }
    }
}
