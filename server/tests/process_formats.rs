//! Tests that this build can read the server's files of each generation in `tests/formats`.

use crate::process::client::{Client, Reply};
use crate::process::{Cluster, PATIENCE};
use crate::process_backup::{ran, text};
use quorate_machine::KvMachine;
use quorate_server::config::Config;
use quorate_server::local::manifest::Manifest;
use quorate_store::{Item, Limits};
use quorate_support::{generation, generations, recorded};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// One replica that has not started, and its data directory.
fn replica() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::prepare_of(1, "formats", "file", |config| {
        config.unstable.segment_bytes = Some(256 << 10);
    });
    let directory = cluster.replica(1).config.replica.directory.clone();
    (cluster, directory)
}

fn read(name: &str) -> String {
    fs::read_to_string(recorded(name)).unwrap()
}

pub(crate) fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::write(to.join(file.file_name()), fs::read(file.path()).unwrap()).unwrap();
    }
}

/// The digest after each slot of a stopped replica, and all its keys. The digests cover the replies
/// of the commands, so they also show a command whose effect a later one hides.
fn replay(directory: &Path) -> (String, String) {
    let export = directory.with_file_name("keys");
    let printed = ran(&["replay", &text(directory), "--slots", "--export", &text(&export)], 0);
    let slots = printed.split_inclusive('\n').filter(|line| line.starts_with(' '));
    (slots.collect(), keys_in(&export))
}

/// The keys of a backup in the form of `keys.jsonl`: one JSON object per line, sorted by database
/// and key.
pub(crate) fn keys_in(backup: &Path) -> String {
    let mut machine = KvMachine::new(Limits::default());
    quorate::backup::load(fs::File::open(backup).unwrap(), &mut machine).unwrap();
    let databases = machine.store().databases().iter().enumerate();
    let items = databases.flat_map(|(number, it)| it.items().map(move |item| (number, item)));
    let mut items: Vec<_> = items.collect();
    items.sort_unstable_by_key(|(database, item)| (*database, item.key));

    let field = |name: &str, bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), json!(text)),
        Err(_) => (format!("{name}_hex"), json!(hex::encode(bytes))),
    };
    let text = |bytes: &Vec<u8>| {
        std::str::from_utf8(bytes).map_or(json!({ "hex": hex::encode(bytes) }), |text| json!(text))
    };
    let mut lines = String::new();
    for (database, Item { key, string, collection, deadline_ms }) in items {
        let mut object = Map::from_iter([field("key", key)]);
        object.extend((database != 0).then(|| ("database".into(), json!(database))));
        object.extend((deadline_ms != 0).then(|| ("deadline_ms".into(), json!(deadline_ms))));
        match collection {
            None => object.extend([field("value", string)]),
            Some(collection) => {
                let elements = collection.export().map(|it| it.iter().map(text).collect::<Value>());
                object.insert("type".into(), json!(collection.kind().name()));
                object.insert("elements".into(), elements.collect());
            }
        }
        lines += &format!("{}\n", Value::Object(object));
    }
    lines
}

/// The recorded digests and keys of a generation, in the form that [`replay`] returns.
fn contents_of(generation: &Path) -> (String, String) {
    let read = |name| fs::read_to_string(generation.join(name)).unwrap();
    (read("digests.txt"), read("keys.jsonl"))
}

/// Starts the replica, and checks that a write survives a restart. Then compares all its keys with
/// the recorded ones.
fn assert_serves_the_keys(cluster: &mut Cluster, generation: &Path) {
    let ask = |cluster: &Cluster, command| Client::new(&cluster.address(1)).insist(command);
    cluster.start_all();
    assert_eq!(ask(cluster, "GET plain"), Reply::text("value"));
    assert!(ask(cluster, "SET added later").is_ok());
    cluster.kill_all();

    cluster.start_all();
    assert_eq!(ask(cluster, "GETDEL added"), Reply::text("later"));
    let backup = cluster.root.path().join("later-backup");
    ran(&["backup", &cluster.address(1), &text(&backup)], 0);
    assert_eq!(keys_in(&backup), fs::read_to_string(generation.join("keys.jsonl")).unwrap());
    cluster.kill_all();
}

#[test]
fn every_directory_opens_in_place() {
    for generation in generations() {
        let (mut cluster, directory) = replica();
        copy_files(&generation.join("directory"), &directory);
        ran(&["log", "verify", &text(&directory)], 0);
        assert_eq!(replay(&directory), contents_of(&generation));
        assert_serves_the_keys(&mut cluster, &generation);
    }
}

#[test]
fn corruption_below_the_checkpoint_is_reported_and_does_not_affect_a_replay() {
    let (mut cluster, directory) = replica();
    copy_files(&generation(5).join("directory"), &directory);
    fs::remove_file(directory.join("segment-0000000000000001")).unwrap();
    let printed = ran(&["log", "verify", &text(&directory)], 1);
    assert!(printed.contains("CORRUPT: ") && !printed.contains("repaired"), "{printed}");
    assert_eq!(replay(&directory), contents_of(&generation(5)));

    // The replica discards these entries.
    assert_serves_the_keys(&mut cluster, &generation(5));
    ran(&["log", "verify", &text(&directory)], 0);
}

#[test]
fn a_replay_does_not_stop_silently_at_corruption() {
    for (segment, expected) in [(5, "the log is corrupt at slot"), (6, "the end of the log")] {
        let (_cluster, directory) = replica();
        copy_files(&generation(5).join("directory"), &directory);
        fs::remove_file(directory.join(format!("segment-{segment:016}"))).unwrap();
        let printed = ran(&["replay", &text(&directory)], 2);
        assert!(printed.contains(expected), "{printed}");
        let by_time = ran(&["replay", &text(&directory), "--to", "2999-01-01T00:00:00Z"], 2);
        assert!(by_time.contains(expected), "{by_time}");

        let last_offered = printed.split_whitespace().last().unwrap();
        ran(&["replay", &text(&directory), "--to", last_offered], 0);
    }
}

/// As [`replica`], with a recorded backup in its directory.
fn restored_replica(backup: &Path) -> (Cluster, PathBuf) {
    let (mut cluster, directory) = replica();
    let replica = cluster.replica(1);
    fs::write(&replica.file, toml::to_string(&replica.config).unwrap()).unwrap();
    ran(&["restore", &text(backup), "--config", &text(&replica.file)], 0);
    (cluster, directory)
}

#[test]
fn every_backup_restores() {
    for generation in [vec![generation(3)], generations()].concat() {
        let (mut cluster, directory) = restored_replica(&generation.join("backup"));
        ran(&["log", "verify", &text(&directory)], 0);
        assert_serves_the_keys(&mut cluster, &generation);
    }
}

/// This backup has three blocks.
#[test]
fn large_backup_of_generation_3_restores() {
    let (mut cluster, _) = restored_replica(&generation(3).join("backup-large"));
    cluster.start_all();
    let value = Client::new(&cluster.address(1)).insist("GET large");
    assert!(value == Reply::text(&"0123456789".repeat(14_000)));
}

#[test]
fn corrupt_backup_of_generation_3_is_refused() {
    let (mut cluster, directory) = replica();
    let replica = cluster.replica(1);
    fs::write(&replica.file, toml::to_string(&replica.config).unwrap()).unwrap();
    let mut backup = fs::read(generation(3).join("backup-large")).unwrap();
    backup[100_000] ^= 1;
    let file = directory.with_file_name("backup");
    fs::write(&file, backup).unwrap();
    let printed = ran(&["restore", &text(&file), "--config", &text(&replica.file)], 2);
    assert!(printed.contains("corrupt in block 1"), "{printed}");
}

#[test]
fn directory_of_generation_3_is_refused_untouched() {
    let (mut cluster, directory) = replica();
    let superblock = fs::read(generation(3).join("superblock")).unwrap();
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("superblock"), &superblock).unwrap();
    let replica = cluster.replica(1);
    fs::write(&replica.file, toml::to_string(&replica.config).unwrap()).unwrap();

    let printed = ran(&["serve", "--config", &text(&replica.file)], 2);
    assert!(printed.contains("take a backup, and restore"), "{printed}");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    assert!(fs::read(directory.join("superblock")).unwrap() == superblock);
}

#[test]
fn a_restored_directory_without_its_checkpoint_is_not_taken_for_an_empty_one() {
    let (mut cluster, directory) = restored_replica(&generation(5).join("backup"));
    for file in fs::read_dir(&directory).unwrap().map(Result::unwrap) {
        if file.file_name().to_string_lossy().starts_with("checkpoint-") {
            fs::remove_file(file.path()).unwrap();
        }
    }
    let printed = ran(&["log", "verify", &text(&directory)], 1);
    assert!(printed.contains("MISSING: slots 1 to "), "{printed}");
    let printed = ran(&["serve", "--config", &text(&cluster.replica(1).file)], 2);
    assert!(printed.contains("restore the backup again"), "{printed}");
}

/// A key that the fixture lacks could be renamed without failing any test.
#[test]
fn fixture_has_every_stable_key() {
    let page = include_str!("../../docs/reference/configuration.md");
    let mut documented = BTreeSet::new();
    for section in page.split("\n## `").skip(1) {
        let (heading, text) = section.split_once('`').unwrap();
        let table = heading.trim_matches(['[', ']']);
        if table == "unstable" {
            continue;
        }
        // One item can describe several keys.
        for item in text.lines().filter(|line| line.starts_with("- **`")) {
            let keys = item.split("**`").skip(1).map(|rest| rest.split('`').next().unwrap());
            documented.extend(keys.map(|key| format!("{table}.{key}")));
        }
    }

    let mut recorded = BTreeSet::new();
    for (table, value) in read("replica.toml").parse::<toml::Table>().unwrap() {
        let first = value.get(0).unwrap_or(&value);
        recorded.extend(first.as_table().unwrap().keys().map(|key| format!("{table}.{key}")));
    }
    let differences: Vec<_> = documented.symmetric_difference(&recorded).collect();
    assert!(differences.is_empty(), "only in the page or only in the fixture: {differences:?}");
}

#[test]
fn the_keys_and_the_metrics_of_the_release_remain() {
    Config::parse(&read("replica.toml")).unwrap();
    // `process_monitoring.rs` compares that page with a replica.
    let page = include_str!("../../docs/reference/metrics.md");
    for row in read("metrics.txt").lines() {
        assert!(page.contains(row), "{row}");
    }
}

/// Commands read the status of replicas that have not been upgraded yet.
#[test]
fn every_status_parses() {
    // The samples start with generation 5.
    for generation in generations().iter().filter(|generation| !generation.ends_with("4")) {
        let text = fs::read_to_string(generation.join("status.json")).unwrap();
        let json: Value = serde_json::from_str(&text).unwrap();
        let report: quorate::status::Report = serde_json::from_str(&text).unwrap();
        let status = serde_json::to_value(report).unwrap();
        assert_keeps_fields(&status, &json, "status");
    }
}

/// A renamed field with a default would still parse, but lose its value.
fn assert_keeps_fields(now: &Value, recorded: &Value, path: &str) {
    match recorded {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| {
            let path = format!("{path}.{name}");
            assert_keeps_fields(now.get(name).expect(&path), value, &path);
        }),
        Value::Array(items) => (0..).zip(items).for_each(|(index, item): (usize, _)| {
            assert_keeps_fields(&now[index], item, path);
        }),
        _ => assert_eq!(now, recorded, "{path}"),
    }
}

/// Sends each line of `commands.txt` in a transaction with a write, so that reads enter the log
/// too.
fn send_every_command(client: &mut Client) {
    for line in read("commands.txt").lines() {
        for command in ["WATCH watched", "MULTI", line, "INCR transactions", "EXEC"] {
            let reply = format!("{:?}", client.reply(command));
            assert!(!reply.contains("Error("), "{line}: {reply}");
        }
    }

    let Reply::Bulk(Some(dump)) = client.reply("DUMP hash") else { panic!("no dump") };
    assert!(client.call(&[b"RESTORE", b"restored", b"0", &dump]).is_ok());
    let script = b"for i = 1, 300 do redis.call('zadd', 'large', i, 'member' .. i) end return 1";
    assert!(client.call(&[b"EVAL", script, b"0"]).is_integer());
    for command in [
        "SCRIPT LOAD return(1)",
        "CONFIG SET maxmemory 100mb",
        "CONFIG SET proto-max-bulk-len 2mb",
        "CONFIG SET command-time-limit 9000",
    ] {
        assert!(!matches!(client.reply(command), Reply::Error(_)), "{command}");
    }
}

#[test]
#[ignore = "run by tests/formats/record"]
fn record_a_generation() {
    let folder = PathBuf::from(std::env::var("QUORATE_RECORD_INTO").expect("a folder"));
    let commands = read("commands.txt") + "restore\n";
    for operation in quorate_store::OPERATIONS.iter() {
        let name = operation.name.replace('|', " ") + " ";
        assert!(commands.lines().any(|line| format!("{line} ").starts_with(&name)), "{name}");
    }

    // The checkpoint contains every data type, and the log after it contains every command.
    let (mut cluster, directory) = replica();
    cluster.start_all();
    let address = cluster.address(1);
    let mut client = Client::new(&address).timeout(PATIENCE);
    client.insist("DEL absent");
    send_every_command(&mut client);
    ran(&["checkpoint", &address], 0);
    let mut subscriber = Client::new(&address);
    subscriber.reply("SUBSCRIBE channel");
    send_every_command(&mut client);
    // A record stores the commit slot from when it was written, so we need one more to mark these
    // as committed.
    client.insist("DEL absent");
    cluster.kill_all();

    copy_files(&directory, &folder.join("directory"));
    let (digests, keys) = replay(&directory);
    fs::write(folder.join("digests.txt"), digests).unwrap();
    fs::write(folder.join("keys.jsonl"), keys).unwrap();

    // A backup takes a checkpoint, which in the recorded directory would replace the commands.
    cluster.start_all();
    client.insist("DEL absent");
    ran(&["backup", &address, &text(&folder.join("backup"))], 0);

    Manifest::default().write(&folder).unwrap();
    let generated = cluster.root.path().join("generated");
    ran(&["setup", "--dir", &text(&generated), "a.example", "b.example", "c.example"], 0);
    fs::copy(generated.join("members.toml"), folder.join("members.toml")).unwrap();

    let cluster = Cluster::start("formats-status", "file");
    let status = quorate_server::admin::status(&cluster.address(1)).unwrap();
    let mut json = serde_json::to_value(status).unwrap();
    json["server"]["directory"] = json!("/var/lib/quorate/log");
    fs::write(folder.join("status.json"), format!("{json}\n")).unwrap();
}
