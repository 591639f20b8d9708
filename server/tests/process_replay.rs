//! Tests that `quorate replay` can reconstruct the state at any slot without modifying the
//! directory.

use crate::process::client::{Client, Reply, encode, read_reply};
use crate::process::load::{Account, Load};
use crate::process::{Cluster, quorate};
use crate::process_formats::keys_in;
use quorate_cli::point_in_time::{format_time, now_ms};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

fn output(arguments: &[&str]) -> (Option<i32>, String) {
    let output = quorate(arguments);
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(!text.contains("panicked"), "{text}");
    (output.status.code(), text)
}

/// Output of a successful run.
fn replayed(arguments: &[&str]) -> String {
    let (code, text) = output(arguments);
    assert_eq!(code, Some(0), "{text}");
    text
}

fn error_of(arguments: &[&str]) -> String {
    let (code, text) = output(arguments);
    assert_eq!(code, Some(2), "{text}");
    text
}

fn digest(text: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix("digest "));
    line.and_then(|line| line.split(' ').next()).expect("it prints a digest").to_owned()
}

/// All files with their contents.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = fs::read_dir(directory).expect("the directory is there").flatten();
    files.map(|file| (file.path(), fs::read(file.path()).expect("it can be read"))).collect()
}

#[test]
#[ignore = "slow"]
fn directory_is_replayed_to_any_slot_and_not_changed() {
    let mut cluster = Cluster::prepare("replay", "file", |config| {
        config.client.value_bytes_max = Some(64 << 10);
        config.unstable.batch_bytes_max = Some(64 << 10);
        config.unstable.segment_bytes = Some(512 << 10);
        config.checkpoints.log_bytes = Some(0);
    });
    cluster.start_all();
    let leader = cluster.leader();
    // Change the leader, so that sessions change and slots are written twice.
    let mut account = Account::default();
    for round in 0..2 {
        let load = Load::start(&cluster.addresses(), 1, round);
        load.advance(300);
        if round == 0 {
            cluster.kill(leader);
            load.advance(100);
            cluster.restart(leader);
        }
        account.add(load.stop());
    }
    let mut client = Client::new(&cluster.address(cluster.leader()));
    for command in ["SET text value", "SET soon gone PX 1", "SET later gone EX 100000"] {
        assert!(client.words(command).is_ok(), "{command}");
    }
    assert!(client.call(&[b"SET", b"\xff\x00", b"\xfe"]).is_ok());
    cluster.wait("the key expires", || {
        (client.insist("EXISTS soon") == Reply::Integer(0)).then_some(())
    });
    // Wait for a status that includes all of this.
    let Reply::Integer(written) = client.insist("QUORATE SLOT") else { panic!("no slot") };
    let middle = cluster.wait("a recent status", || {
        Some(cluster.converged()).filter(|report| report.applied_slot.0 >= written as u64)
    });
    let addresses = cluster.addresses().join(",");
    let (_, text) = output(&["checkpoint", &addresses]);
    assert_eq!(text.lines().count(), 3, "{text}");
    assert!(client.words("SET text other").is_ok());
    let last = cluster.converged();
    let directories: Vec<String> = (1..=3)
        .map(|node| cluster.replica(node).config.replica.directory.to_string_lossy().into_owned())
        .collect();

    let newest = |node| cluster.report(node).expect("it answers").checkpoints.newest_slot.0;
    let checkpoints: Vec<u64> = (1..=3).map(newest).collect();

    let live = replayed(&["replay", &directories[0], "--to", &middle.applied_slot.to_string()]);
    assert_eq!(digest(&live), format!("{:016x}", middle.digest));
    // After a kill, unlike a clean stop, the last slots are possibly not known to be committed.
    for node in 1..=3 {
        cluster.kill(node);
    }
    for (directory, checkpoint) in directories.iter().zip(checkpoints) {
        let before = contents(Path::new(directory));
        let at = |slot: u64| replayed(&["replay", directory, "--to", &slot.to_string()]);
        // Start from the checkpoint, and from the beginning of the log.
        assert_eq!(digest(&at(middle.applied_slot.0)), format!("{:016x}", middle.digest));
        let whole = at(checkpoint);
        assert!(whole.contains(&format!("from the checkpoint at slot {checkpoint}")), "{whole}");
        let early = replayed(&["replay", directory, "--to", "20", "--slots"]);
        assert!(early.contains("from the beginning of the log"), "{early}");
        assert_eq!(early.lines().filter(|line| line.starts_with("    ")).count(), 20, "{early}");
        let printed = error_of(&["replay", directory, "--to", "1000000"]);
        assert!(printed.contains("slot 1000000 is past the end of this log"), "{printed}");
        assert!(before == contents(Path::new(directory)), "{directory} was changed");
    }
    // Export as of a slot that is certainly committed in the log.
    let export = cluster.root.path().join("backup");
    let file = export.to_string_lossy().into_owned();
    let slot = middle.applied_slot.to_string();
    replayed(&["replay", &directories[1], "--to", &slot, "--export", &file]);
    let exported = keys_in(&export);
    assert!(exported.contains(r#"{"key":"text","value":"value"}"#), "{exported}");
    assert!(exported.contains(r#"{"key_hex":"ff00","value_hex":"fe"}"#), "{exported}");
    assert!(exported.contains(r#"{"deadline_ms":"#) && !exported.contains("soon"), "{exported}");
    // The cluster restarts with all data.
    cluster.start_all();
    cluster.wait("all of it is there again", || {
        (cluster.converged().applied_slot >= last.applied_slot).then_some(())
    });
    for node in 1..=3 {
        account.check(&cluster.address(node));
    }
}

#[test]
#[ignore = "slow"]
fn unreachable_slots_are_rejected_with_the_available_range() {
    let mut cluster = Cluster::prepare("replay-trimmed", "file", |config| {
        config.client.value_bytes_max = Some(64 << 10);
        config.unstable.batch_bytes_max = Some(64 << 10);
        config.unstable.segment_bytes = Some(512 << 10);
        config.checkpoints.log_bytes = Some(256 << 10);
        config.checkpoints.bytes_per_second = Some(0);
        config.checkpoints.history_bytes = Some(1 << 20);
    });
    let directory = cluster.replica(2).config.replica.directory.to_string_lossy().into_owned();
    let printed = error_of(&["replay", &directory]);
    assert!(printed.contains(&directory), "{printed}");
    cluster.start_all();
    cluster.leader();
    let load = Load::start(&cluster.addresses(), 1, 0);
    cluster.wait("the log is trimmed", || {
        load.advance(50);
        cluster.report(2).filter(|report| report.checkpoints.history_slot > Some(quorate::Slot(20)))
    });
    load.stop();
    cluster.converged();
    replayed(&["checkpoint", &cluster.address(2)]);
    // Stopping the replica would not bring the slot back, so the error must not suggest it.
    let printed = cluster.wait("a read that does not race with trimming", || {
        Some(error_of(&["replay", &directory, "--to", "5"])).filter(|it| it.contains("to slot 5"))
    });
    assert!(!printed.contains("stop the replica"), "{printed}");
    let report = cluster.report(2).expect("it answers");
    cluster.kill(2);
    let printed = error_of(&["replay", &directory, "--to", "5"]);
    assert!(printed.contains("cannot replay to slot 5"), "{printed}");
    assert!(printed.contains("Reachable slots: "), "{printed}");
    let printed = error_of(&["replay", &directory, "--to", "2020-01-01T00:00:00Z"]);
    assert!(printed.contains("the history reaches back to slot"), "{printed}");

    // The status and `log inspect` agree on the start of the history, and its time is reachable.
    let history = &report.checkpoints;
    let time = format_time(history.history_time_ms.expect("a time"));
    let start = format!("reaches back to slot {} at {time}", history.history_slot.expect("a slot"));
    let printed = replayed(&["log", "inspect", &directory, "--command", "flushall"]);
    assert!(
        printed.contains(&start) && printed.contains("no matching command"),
        "{start}: {printed}"
    );
    replayed(&["replay", &directory, "--to", &time]);

    // The first slot of the available range works.
    let printed = error_of(&["replay", &directory, "--to", "5"]);
    let text = replayed(&["replay", &directory]);
    let offered = printed.split("any slot from ").nth(1).expect("it offers a range");
    let from = offered.split(' ').next().expect("a slot");
    replayed(&["replay", &directory, "--to", from]);
    let slot = report.applied_slot.to_string();
    if text.contains(&format!("slot {slot} of")) {
        assert_eq!(digest(&text), format!("{:016x}", report.digest));
    }
}

/// Clients that each set `WRITER-0`, `WRITER-1` and so on.
struct Writers {
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<u64>>,
}

impl Writers {
    fn start(addresses: &[String]) -> Self {
        let acknowledged = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let spawn = |(writer, address): (usize, &String)| {
            let (acknowledged, stop) = (Arc::clone(&acknowledged), Arc::clone(&stop));
            let mut client = Client::new(address);
            std::thread::spawn(move || {
                let mut count = 0;
                while !stop.load(Ordering::Relaxed) {
                    assert!(client.insist(&format!("SET {writer}-{count} value")).is_ok());
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                    count += 1;
                }
                count
            })
        };
        let threads = addresses.iter().chain(addresses).enumerate().map(spawn).collect();
        Self { acknowledged, stop, threads }
    }

    fn advance(&self, cluster: &Cluster, writes: u64) {
        let goal = self.acknowledged.load(Ordering::Relaxed) + writes;
        cluster
            .wait("writes", || (self.acknowledged.load(Ordering::Relaxed) >= goal).then_some(()));
    }

    /// Returns all acknowledged keys.
    fn stop(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        let counts = self.threads.into_iter().map(|thread| thread.join().expect("no write fails"));
        let keys = |(writer, count)| (0..count).map(move |number| format!("{writer}-{number}"));
        counts.enumerate().flat_map(keys).collect()
    }
}

/// Sends commands in one write, so that they share a slot, and waits for their replies.
fn pipeline(address: &str, commands: &[&[&str]]) {
    let mut stream = BufReader::new(TcpStream::connect(address).expect("it listens"));
    let requests: Vec<u8> = commands.iter().flat_map(|words| encode(words)).collect();
    stream.get_mut().write_all(&requests).expect("it is open");
    for command in commands {
        let reply = read_reply(&mut stream).expect("a reply");
        assert!(!matches!(reply, Reply::Error(_)), "{command:?}: {reply:?}");
    }
}

fn all_keys(address: &str) -> Vec<String> {
    let Reply::Array(Some(keys)) = Client::new(address).insist("KEYS *") else {
        panic!("no array")
    };
    let name = |key| match key {
        Reply::Bulk(Some(key)) => String::from_utf8_lossy(&key).into_owned(),
        other => panic!("{other:?}"),
    };
    keys.into_iter().map(name).collect()
}

/// The position, and the database and command, in each line of `log inspect --command`.
fn find(directory: &str, command: &str) -> Vec<(String, String)> {
    let printed = replayed(&["log", "inspect", directory, "--command", command]);
    let rows = printed.lines().skip(1).take_while(|line| !line.is_empty());
    let row = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        (words[0].to_owned(), words[2..].join(" "))
    };
    rows.map(row).collect()
}

// Rule K16. This is the procedure "Undo a FLUSHALL" in docs/operating/backup.md.
#[test]
#[ignore = "slow"]
fn a_flushall_under_load_is_undone_after_later_backups_and_checkpoints() {
    let mut cluster = Cluster::prepare("undo", "file", |config| {
        config.unstable.segment_bytes = Some(256 << 10);
        config.checkpoints.log_bytes = Some(128 << 10);
        config.checkpoints.history = Some(std::time::Duration::from_hours(1));
    });
    cluster.start_all();
    let address = cluster.address(cluster.leader());
    let file = cluster.root.path().join("backup").to_string_lossy().into_owned();
    let writers = Writers::start(&cluster.addresses());
    writers.advance(&cluster, 200);
    pipeline(
        &address,
        &[
            &["SET", "short", "1", "PX", "200"],
            &["SET", "long", "1", "EX", "100000"],
            &["FLUSHALL"],
            &["SET", "after", "1"],
        ],
    );
    let Reply::Integer(flushed_by) = Client::new(&address).insist("QUORATE SLOT") else {
        panic!("no slot")
    };
    for _ in 0..2 {
        writers.advance(&cluster, 100);
        replayed(&["backup", &cluster.address(1), &file]);
    }
    // Peers are not served from the history, so this is where the log would begin without it.
    cluster.wait("a trim beyond the FLUSHALL", || {
        let checkpoints = cluster.report(1)?.checkpoints;
        (checkpoints.log_first.0 > flushed_by as u64 && checkpoints.taken > 3).then_some(())
    });
    let checkpoints = cluster.report(1).expect("it answers").checkpoints;
    assert!(checkpoints.kept <= 5, "{checkpoints:?}");

    // The replica and the load keep running.
    let directory = cluster.replica(1).config.replica.directory.to_string_lossy().into_owned();
    let found = find(&directory, "FLUSHALL");
    let (position, command) = &found[0];
    assert!(command == "0 FLUSHALL" && !position.ends_with(".1"), "{found:?}");
    let export = ["replay", &directory, "--before", position, "--export", &file];
    assert!(error_of(&export).contains("may have writes that this backup lacks"));
    fs::remove_file(&file).expect("it was kept");
    let printed = replayed(&export);
    assert!(printed.contains("before FLUSHALL"), "{printed}");
    assert!(printed.contains("1 of these keys have expired"), "{printed}");

    let mut acknowledged = writers.stop();
    let mut keys = all_keys(&address);
    cluster.kill_all();
    for replica in &cluster.replicas {
        fs::remove_dir_all(&replica.config.replica.directory).expect("it is there");
    }
    let config = cluster.replica(1).file.to_string_lossy().into_owned();
    let restored = replayed(&["restore", &file, "--config", &config]);
    let count_and_date = printed.lines().find(|line| line.contains(" as of ")).expect("a count");
    assert!(restored.contains(count_and_date.split(',').next().expect("a part")), "{restored}");
    cluster.start_all();
    cluster.init();
    let mut client = Client::new(&cluster.address(3));
    assert_eq!(client.insist("DEL absent"), Reply::Integer(0));
    assert!(matches!(client.insist("TTL long"), Reply::Integer(90_000..=100_000)));

    // Each acknowledged write either survived the FLUSHALL or is restored, and none is both.
    keys.extend(all_keys(&cluster.address(3)));
    keys.sort();
    acknowledged.extend(["long".into(), "after".into()]);
    acknowledged.sort();
    assert!(keys == acknowledged, "{} keys of {}", keys.len(), acknowledged.len());
}

#[test]
fn a_command_that_a_later_leader_has_replaced_is_not_offered_for_a_restore() {
    let mut cluster = Cluster::start("undo-replaced", "file");
    let old = cluster.leader();
    let others: Vec<u16> = (1..=3).filter(|node| *node != old).collect();
    Client::new(&cluster.address(old)).insist("SET key value");
    let directory = cluster.replica(old).config.replica.directory.to_string_lossy().into_owned();
    let is_logged = || replayed(&["log", "inspect", &directory]).contains("FLUSHALL");

    let mut connection = TcpStream::connect(cluster.address(old)).expect("it listens");
    others.iter().for_each(|node| cluster.pause(*node));
    connection.write_all(b"FLUSHALL\r\n").expect("it is open");
    cluster.wait("the record at the old leader", || is_logged().then_some(()));
    cluster.kill_all();

    others.iter().for_each(|node| cluster.restart(*node));
    let mut client = Client::new(&cluster.address(others[0]));
    (0..5).for_each(|_| drop(client.insist("SET key later")));
    cluster.restart(old);
    cluster.converged();
    client.insist("SET key last");
    cluster.converged();
    assert!(is_logged());
    assert_eq!(find(&directory, "FLUSHALL"), []);
}

#[test]
#[cfg(feature = "scripts")]
fn commands_are_found_and_undone_inside_transactions_and_scripts_and_by_time() {
    let mut cluster = Cluster::prepare_of(1, "undo-nested", "file", |config| {
        config.unstable.segment_bytes = Some(256 << 10);
        config.client.value_bytes_max = Some(64 << 10);
        config.unstable.batch_bytes_max = Some(64 << 10);
    });
    cluster.start_all();
    let address = cluster.address(1);
    let mut client = Client::new(&address);
    client.insist("SET first 1");
    let between = now_ms() + 20;
    cluster.wait("a later time", || (now_ms() > between + 200).then_some(()));

    pipeline(&address, &[&["MULTI"], &["SET", "a", "1"], &["FLUSHALL"], &["EXEC"]]);
    let flush = "redis.call('select', 3) redis.call('flushall')";
    pipeline(&address, &[&["SET", "second", "1"], &["MULTI"], &["EVAL", flush, "0"], &["EXEC"]]);
    // The writes of this script span several slots.
    let large = "for i = 1, 40 do redis.call('set', 'b', string.rep('x', 60000)) end";
    pipeline(&address, &[&["SET", "third", "1"], &["EVAL", &format!("{large} {flush}"), "0"]]);
    let started = now_ms();
    // Keys in two databases, for the count.
    pipeline(&address, &[&["SET", "c", "1"], &["SELECT", "5"], &["SET", "d", "1"]]);
    let file = cluster.root.path().join("backup").to_string_lossy().into_owned();
    let printed = replayed(&["backup", &address, &file]);
    let date = printed.split("2 keys as of ").nth(1).expect("a count and a date");
    assert!(date > format_time(started - 100).as_str(), "{printed}");
    fs::remove_file(&file).expect("it is there");
    // No later record says that this one is committed.
    client.insist("FLUSHDB");
    cluster.kill_all();

    let directory = cluster.replica(1).config.replica.directory.to_string_lossy().into_owned();
    let found = find(&directory, "flushdb,FLUSHALL");
    let last = "0 FLUSHDB (not known to be committed: run `quorate status`, and look again)";
    let names = ["0 FLUSHALL (in EXEC)", "3 FLUSHALL (in EVAL)", "3 FLUSHALL (in EVAL)", last];
    assert!(replayed(&["replay", &directory]).contains("warning: the newest writes are missing"));
    assert_eq!(found.iter().map(|(_, name)| name).collect::<Vec<_>>(), names);
    let only = |key: &str| format!("{{\"key\":\"{key}\",\"value\":\"1\"}}\n");
    for ((position, _), key) in found.iter().zip(["first", "second", "third"]) {
        replayed(&["replay", &directory, "--before", position, "--export", &file]);
        assert_eq!(keys_in(Path::new(&file)), only(key));
        fs::remove_file(&file).expect("it is there");
    }
    assert!(replayed(&["replay", &directory, "--before", &found[3].0]).contains("2 keys"));
    replayed(&["replay", &directory, "--to", &format_time(between + 100), "--export", &file]);
    assert_eq!(keys_in(Path::new(&file)), only("first"));

    let listed = replayed(&["log", "inspect", &directory]);
    assert!(listed.contains(r#"db  0  SET "a" (in EXEC)"#), "{listed}");
    for (arguments, expected) in [
        (["log", "inspect", &directory, "--command=FLUSHAL"], "not a write command"),
        (["replay", &directory, "--to", "2020-01-01T00:00:00Z"], "before the first write"),
        (["replay", &directory, "--before", "3.99"], "number 99. Find the position with"),
    ] {
        let printed = error_of(&arguments);
        assert!(printed.contains(expected), "{printed}");
    }
}

/// One replica misses the last writes, and no log knows that they are committed.
#[test]
fn export_has_every_write_or_fails() {
    let mut cluster = Cluster::prepare("export", "file", |_| {});
    cluster.start_all();
    let leader = cluster.leader();
    let mut client = Client::new(&cluster.address(leader));
    assert!(client.insist("SET early 1").is_ok());
    let behind = leader % 3 + 1;
    cluster.kill(behind);
    assert!(client.insist("SET late 1").is_ok());
    cluster.kill_all();

    let [behind, leader] = [behind, leader]
        .map(|node| cluster.replica(node).config.replica.directory.to_string_lossy().into_owned());
    let export = |name: &str, arguments: &[&str]| {
        let file = cluster.root.path().join(name).to_string_lossy().into_owned();
        let (code, text) = output(&[&["replay", "--export", &file], arguments].concat());
        assert_eq!(code == Some(0), Path::new(&file).exists(), "{text}");
        if code == Some(0) { keys_in(Path::new(&file)) } else { text }
    };
    assert!(export("refused", &[&behind]).contains("--merge DIR"));
    assert!(export("merged", &[&behind, "--merge", &leader]).contains(r#""key":"late""#));
    assert!(export("accepted", &[&leader, "--accept-loss"]).contains(r#""key":"late""#));
}

#[test]
fn backup_replaces_only_its_predecessor() {
    let clusters = ["replaced", "replacing"].map(|name| {
        let mut cluster = Cluster::prepare(name, "file", |_| {});
        cluster.start_all();
        cluster
    });
    let [own, other] = clusters.each_ref().map(|cluster| cluster.address(cluster.leader()));
    let path = clusters[0].root.path().join("nightly");
    let file = path.to_string_lossy();
    let read = || fs::read(&path).expect("it exists");

    for format in [&[][..], &["--rdb"]] {
        let backup = |address| [&["backup", address, &file], format].concat();
        fs::write(&path, "[replica]").expect("it is writable");
        assert!(error_of(&backup(&own)).contains("is not a backup"));
        assert_eq!(read(), b"[replica]");

        fs::write(&path, "").expect("it is writable");
        replayed(&backup(&own));
        let first = read();
        assert!(error_of(&backup(&other)).contains("is a backup of cluster"));
        assert!(read() == first);
        replayed(&backup(&own));
        assert!(read() != first);
    }
}

#[test]
fn inspect_shows_databases_and_keys() {
    let mut cluster = Cluster::prepare_of(1, "undo-keys", "file", |_| {});
    cluster.start_all();
    pipeline(
        &cluster.address(1),
        &[
            &["DEL", "lock\n1"],
            &["SELECT", "7"],
            &["DEL", "customers", "orders"],
            &["MULTI"],
            &["DEL", "a"],
            &["SELECT", "12"],
            &["DEL", "b"],
            &["EXEC"],
        ],
    );
    Client::new(&cluster.address(1)).insist("SET later 1");
    cluster.kill_all();

    let directory = cluster.replica(1).config.replica.directory.to_string_lossy().into_owned();
    let found: Vec<_> = find(&directory, "DEL").into_iter().map(|(_, row)| row).collect();
    let expected = [
        r#"0 DEL "lock\n1""#,
        r#"7 DEL "customers" and 1 more"#,
        r#"7 DEL "a" (in EXEC)"#,
        r#"12 DEL "b" (in EXEC)"#,
    ];
    assert_eq!(found, expected);
}
