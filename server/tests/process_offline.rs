//! Tests the offline commands on the directories of services that embed the library.

use crate::process::{Directory, quorate};
use quorate::replay::{PointInTime, ReplayError, Target};
use quorate::typed::{Typed, TypedContext, TypedStateMachine};
use quorate::{AnyStateMachine, BytesMut, CheckpointView, Context, Replica, Slot, StateMachine};
use serde::{Deserialize, Serialize};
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
    quorate::backup::load(std::fs::File::open(&backup).unwrap(), &mut loaded).unwrap();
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
