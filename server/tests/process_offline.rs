//! Tests the offline commands on the directories of services that embed the library.

use crate::process::{Directory, PATIENCE, Ports, quorate, wait};
use quorate::replay::{PointInTime, ReplayError, Target};
use quorate::typed::{Typed, TypedContext, TypedStateMachine};
use quorate::{
    AnyStateMachine, Builder, Bytes, BytesMut, CheckpointView, Consistency, Context, Replica, Slot,
    StateMachine,
};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, Read};
use std::path::Path;

#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _: &Context, command: &[u8], _: &mut BytesMut) {
        self.0 = if command.starts_with(b"reset") { 0 } else { self.0 + 1 };
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(self.0.to_string().as_bytes());
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let bytes = self.0.to_le_bytes();
        Some(CheckpointView::new(move |out| out.write_all(&bytes)))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut bytes = [0; 8];
        image.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct TypedCounter(u64);

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    Add(u64),
    Reset,
}

impl TypedStateMachine for TypedCounter {
    type Command = Change;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &TypedContext<Self>, change: Change) {
        match change {
            Change::Add(amount) => self.0 += amount,
            Change::Reset => self.0 = 0,
        }
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> u64 {
        self.0
    }
}

/// Runs a cluster of one replica, which executes `commands` and stops.
fn record(machine: impl AnyStateMachine, commands: &[impl AsRef<[u8]>]) -> Directory {
    let directory = Directory::new("offline");
    let builder = Replica::builder(1).member(1, "127.0.0.1:0").directory(directory.path());
    let replica = builder.start(machine).unwrap();
    quorate_rig::init(&replica.handle());
    for command in commands {
        replica.handle().propose(command.as_ref()).wait().unwrap();
    }
    directory
}

/// Runs the binary, checks its exit code, and returns everything that it printed.
fn run(code: i32, arguments: &[&str]) -> String {
    let output = quorate(arguments);
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {printed}");
    printed
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Searches the log for `name`, and returns the position of the only match, which is `row`.
fn find(directory: &Path, name: &str, row: &str) -> Target {
    let printed = run(0, &["log", "inspect", text(directory), "--command", name]);
    let mut lines = printed.lines().skip(1);
    let line = lines.next().filter(|line| line.contains(row)).expect(&printed);
    assert!(!lines.any(|line| line.contains(" byte)") || line.contains(" bytes)")), "{printed}");
    let (slot, number) = line.split_whitespace().next().unwrap().split_once('.').unwrap();
    Target::Before { slot: Slot(slot.parse().unwrap()), number: number.parse().unwrap() }
}

#[test]
fn log_commands_read_a_counter() {
    let directory = record(Counter::default(), &["add", "add\n\x1b[2J"]);
    let path = text(directory.path());
    let listing = run(0, &["log", "inspect", path]);
    assert!(listing.contains(r#"  "add" (3 bytes)"#), "{listing}");
    assert!(listing.contains(r#"  "add\n\u{1b}[2J" (8 bytes)"#), "{listing}");
    assert!(run(0, &["log", "export", path]).contains("\"commands\""));
    run(0, &["log", "verify", path]);
    run(0, &["log", "truncate-report", path]);
    assert!(run(2, &["replay", path]).contains("quorate::replay::PointInTime"));
}

#[test]
fn mistake_is_undone() {
    let directory = record(Counter::default(), &["add", "add", "reset", "add", "add", "add"]);
    let before = find(directory.path(), "reset", r#""reset" (5 bytes)"#);
    let home = Directory::new("offline-backup");
    let backup = home.path().join("before.backup");
    PointInTime::new(directory.path(), before).export(Counter::default, &backup).unwrap();

    let mut loaded = Counter::default();
    quorate::backup::load(fs::File::open(&backup).unwrap(), &mut loaded).unwrap();
    assert_eq!(loaded.0, 2);
    let newest = PointInTime::new(directory.path(), Target::End).replay(Counter::default);
    assert_eq!(newest.unwrap().machine().0, 3);
}

#[test]
fn typed_commands_are_named() {
    let changes = [Change::Add(7), Change::Reset, Change::Add(1), Change::Add(1)];
    let commands = changes.map(|change| Typed::<TypedCounter>::encode_command(&change).unwrap());
    let empty = || Typed::new(TypedCounter::default());
    let directory = record(empty(), &commands);

    let before = find(directory.path(), "reset", "Reset (2 bytes)");
    let replay = PointInTime::new(directory.path(), before).replay(empty).unwrap();
    assert_eq!(replay.machine().state().0, 7);
    let typo = run(2, &["log", "inspect", text(directory.path()), "--command", "Rest"]);
    assert!(typo.contains("which has Add, Reset"), "{typo}");
}

#[test]
fn opened_sessions_are_listed() {
    let directory = record(Counter::default(), &["add"]);
    let builder = Replica::builder(1).member(1, "127.0.0.1:0").directory(directory.path());
    let replica = builder.start(Counter::default()).unwrap();
    let client = quorate::Client::local(&replica.handle()).unwrap();
    client.open_session("desk\n7", std::time::Duration::from_secs(30)).wait().unwrap();

    let listing = run(0, &["log", "inspect", text(directory.path())]);
    assert!(listing.contains(r#"open session "desk\n7", time to live 30000 ms"#), "{listing}");
}

/// A running replica's directory cannot show that it has the newest writes.
#[test]
fn export_refuses_to_lose_writes() {
    let directory = record(Counter::default(), &["add"]);
    let builder = Replica::builder(1).member(1, "127.0.0.1:0").directory(directory.path());
    let _replica = builder.start(Counter::default()).unwrap();
    let home = Directory::new("offline-backup");
    let backup = home.path().join("newest.backup");

    let newest = PointInTime::new(directory.path(), Target::End);
    let refused = newest.export(Counter::default, &backup);
    assert!(matches!(refused, Err(ReplayError::MayLose { .. })), "{refused:?}");
    assert!(!backup.exists());
    assert_eq!(newest.accept_loss().export(Counter::default, &backup).unwrap().machine().0, 1);
}

/// The configuration files of a counter's replicas.
struct Service {
    home: Directory,
    _ports: Ports,
}

impl Service {
    fn new(replicas: u16, has_admin_port: bool) -> Self {
        let (home, ports) = (Directory::new("offline-service"), Ports::reserve());
        let mut shared = String::from("[counter]\nunit = \"visits\"\n");
        if has_admin_port {
            fs::write(home.path().join("admin.secret"), "the secret of the administrator").unwrap();
            shared += "[admin]\nsecret_file = \"admin.secret\"\n";
        }
        for node in 1..=replicas {
            shared += &format!("[[member]]\nnode = {node}\npeer = \"{}\"\n", ports.peer(node));
            if has_admin_port {
                shared += &format!("admin = \"{}\"\n", ports.client(node));
            }
        }
        let service = Self { home, _ports: ports };
        for node in 1..=replicas {
            let own = format!("[replica]\nnode = {node}\ndirectory = \"{node}\"\n");
            fs::write(service.file(node), own + &shared).unwrap();
        }
        service
    }

    fn path(&self, name: &str) -> String {
        text(&self.home.path().join(name)).to_owned()
    }

    fn file(&self, node: u16) -> String {
        self.path(&format!("{node}.toml"))
    }

    fn start(&self, node: u16) -> Replica {
        Builder::from_file(self.file(node)).unwrap().start(Counter::default()).unwrap()
    }
}

/// Creates the cluster, and counts to two.
fn count_to_two(replica: &Replica) {
    quorate_rig::init(&replica.handle());
    for _ in 0..2 {
        replica.handle().propose(b"add").wait().unwrap();
    }
}

fn count(replica: &Replica) -> Bytes {
    let query = || replica.handle().query(b"", Consistency::Linearizable).wait().ok();
    wait("a reply", PATIENCE, query)
}

#[test]
fn backup_from_the_admin_port_is_restored() {
    let service = Service::new(1, true);
    let (config, backup) = (service.file(1), service.path("counter.backup"));
    let replica = service.start(1);
    count_to_two(&replica);
    run(0, &["backup", &backup, "--config", &config]);
    replica.stop();
    fs::remove_dir_all(service.path("1")).unwrap();

    let (whole, cut) = (fs::read(&backup).unwrap(), service.path("cut.backup"));
    fs::write(&cut, &whole[..whole.len() - 1]).unwrap();
    assert!(run(2, &["restore", &cut, "--config", &config]).contains("was not restored"));
    let printed = run(0, &["restore", &backup, "--config", &config]);
    assert!(printed.starts_with("restored the state as of"), "{printed}");

    let replica = service.start(1);
    run(0, &["init", "--config", &config]);
    assert_eq!(count(&replica), "2");
}

#[test]
fn server_refuses_the_backup_of_a_service() {
    let directory = record(Counter::default(), &["add"]);
    let home = Directory::new("offline-server");
    let (backup, file) = (home.path().join("counter.backup"), home.path().join("replica.toml"));
    PointInTime::new(directory.path(), Target::End).export(Counter::default, &backup).unwrap();
    let server = "[replica]\nnode = 1\ndirectory = \"log\"\n[[member]]\nnode = 1\n\
                  peer = \"127.0.0.1:7101\"\nclient = \"127.0.0.1:7001\"\n";
    fs::write(&file, server).unwrap();

    let printed = run(2, &["restore", text(&backup), "--config", text(&file)]);
    assert!(printed.contains("configures the Redis server"), "{printed}");
    assert!(!home.path().join("log").exists());
}

#[test]
fn survivor_is_recovered_once_all_have_stopped() {
    for has_admin_port in [true, false] {
        let service = Service::new(2, has_admin_port);
        let (survivor, other) = (service.start(1), service.start(2));
        count_to_two(&survivor);
        let cluster = format!("{:016x}", survivor.status().cluster.unwrap());
        survivor.stop();

        let config = service.file(1);
        let recover = ["recover", "--config", &config, "--accept-loss", &cluster];
        let refusal = run(2, &recover);
        assert!(refusal.contains("replica 2"), "{refusal}");
        other.stop();
        run(0, &recover);
        assert_eq!(count(&service.start(1)), "2");
    }
}
