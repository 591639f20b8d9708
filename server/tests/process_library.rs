//! Runs the administrative commands against a plain counter, through its admin ports.

use crate::process::{Directory, quorate};
use quorate::session::Ended;
use quorate::status::{Problem, Severity};
use quorate::{Builder, BytesMut, CheckpointView, Client, Context, Replica, StateMachine};
use quorate_rig::{TIMEOUT, loopback_addresses, until};
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::RangeInclusive;

const SECRET: &str = "the secret of the operators";
/// The number of replicas that a test can start. The first three are the initial members.
const HOSTS: usize = 4;

/// Counts commands. Its release supports the versions up to `newest`.
struct Counter {
    count: u64,
    newest: u32,
}

impl StateMachine for Counter {
    fn apply(&mut self, context: &Context, _: &[u8], reply: &mut BytesMut) {
        self.count += 1;
        self.query(context, b"", reply);
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(self.count.to_string().as_bytes());
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let count = self.count;
        Some(CheckpointView::new(move |out| out.write_all(&count.to_le_bytes())))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut count = [0; 8];
        image.read_exact(&mut count)?;
        self.count = u64::from_le_bytes(count);
        Ok(())
    }

    fn versions(&self) -> RangeInclusive<u32> {
        1..=self.newest
    }
}

struct Service {
    replicas: Vec<Option<Replica>>,
    /// The peer addresses, followed by the admin addresses.
    addresses: Vec<String>,
    home: Directory,
}

impl Service {
    /// Starts three replicas that have no cluster yet.
    fn start() -> Self {
        let home = Directory::new("library");
        fs::write(home.path().join("admin.secret"), format!("{SECRET}\r\n")).unwrap();
        let addresses = loopback_addresses(2 * HOSTS as u16);
        let mut service = Self { replicas: (0..HOSTS).map(|_| None).collect(), addresses, home };
        (1..=3).for_each(|node| service.restart(node, 1));
        service
    }

    fn initialized() -> Self {
        let service = Self::start();
        assert!(service.run(&["init"], 1).contains("created cluster"));
        service
    }

    fn peer(&self, node: u16) -> &str {
        &self.addresses[usize::from(node) - 1]
    }

    fn admin(&self, node: u16) -> &str {
        &self.addresses[HOSTS + usize::from(node) - 1]
    }

    fn file(&self, name: &str) -> String {
        self.home.path().join(name).to_str().unwrap().to_owned()
    }

    fn builder(&self, node: u16) -> Builder {
        let members = 1..=node.max(3);
        let builder = members.fold(Replica::builder(node), |builder, member| {
            builder.member(member, self.peer(member)).member_admin(member, self.admin(member))
        });
        let builder = builder.directory(self.file(&node.to_string())).segment_bytes(1 << 20);
        builder.admin(self.admin(node), SECRET)
    }

    fn stop(&mut self, node: u16) {
        self.replicas[usize::from(node) - 1] = None;
    }

    fn restart(&mut self, node: u16, newest: u32) {
        self.stop(node);
        let replica = self.builder(node).start(Counter { count: 0, newest }).unwrap();
        self.replicas[usize::from(node) - 1] = Some(replica);
    }

    fn replica(&self, node: u16) -> &Replica {
        self.replicas[usize::from(node) - 1].as_ref().unwrap()
    }

    /// Runs a command with the admin secret. Returns its exit code and all its output.
    fn command(&self, words: &[&str]) -> (Option<i32>, String) {
        let output =
            quorate(&[words, &["--admin-secret-file", &self.file("admin.secret")]].concat());
        let printed = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&printed).into_owned())
    }

    /// Runs a command that is only given the address of `node`, and must succeed.
    fn run(&self, words: &[&str], node: u16) -> String {
        let (code, printed) = self.command(&[words, &["--addr", self.admin(node)]].concat());
        assert_eq!(code, Some(0), "{words:?}: {printed}");
        printed
    }

    /// Repeats `quorate status` until it exits with `code` and prints `text`.
    fn await_status(&self, node: u16, code: i32, text: &str) -> String {
        let mut last = (None, String::new());
        until(text, || {
            last = self.command(&["status", self.admin(node)]);
            println!("{}", last.1);
            last.0 == Some(code) && last.1.contains(text)
        });
        last.1
    }
}

#[test]
fn status_finds_every_member_from_one() {
    let mut service = Service::start();
    service.await_status(1, 1, "quorate init");
    service.run(&["init"], 1);
    assert!(service.run(&["init"], 2).contains("already exists"));

    let printed = service.await_status(2, 0, "It is safe to stop one replica.");
    assert!((1..=3).all(|node| printed.contains(service.admin(node))), "{printed}");

    service.stop(3);
    let printed = service.await_status(2, 1, "It is NOT safe to stop another replica.");
    let row = printed.lines().find(|line| line.starts_with(service.admin(3)));
    assert!(row.is_some_and(|row| row.contains("unreachable")), "{printed}");
}

#[test]
fn status_escapes_a_problem_once() {
    let service = Service::initialized();
    let message = "full\u{9b}2J\nforged";
    let problem = Problem::application("queue", Severity::Warning, message);
    service.replica(1).handle().report_problems("queue", [problem]);
    service.await_status(1, 0, r"full\u{9b}2J\nforged");

    let (_, printed) = service.command(&["status", "--json", service.admin(1)]);
    assert!(printed.contains(r#""message": "full\u009b2J\nforged""#), "{printed}");
}

#[test]
fn every_command_needs_the_admin_secret() {
    let service = Service::initialized();
    let (address, backup) = (service.admin(1), service.file("backup"));
    let output = quorate(&["status", address]);
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && printed.contains("--admin-secret-file"), "{printed}");

    fs::write(service.file("admin.secret"), "the secret of somebody else").unwrap();
    for words in [
        &["status", address][..],
        &["init", "--addr", address],
        &["transfer", "--addr", address],
        &["member", "remove", "3", "--addr", address],
        &["activate", "1", "--addr", address],
        &["reset-time", "--addr", address],
        &["sessions", "list", "--addr", address],
        &["sessions", "end", "a", "--addr", address],
        &["checkpoint", address],
        &["rebuild", address],
        &["backup", address, &backup],
    ] {
        let (code, printed) = service.command(words);
        assert!(code == Some(2) && printed.contains("admin secret was refused"), "{printed}");
    }
    assert!(!fs::exists(backup).unwrap());
}

#[test]
fn transfer_reports_the_new_leader() {
    let service = Service::initialized();
    for to in [2, 3, 1] {
        let printed = service.run(&["transfer", "--to", &to.to_string()], 1);
        assert!(printed.contains(&format!("replica {to}")), "{printed}");
        until("the new leader", || service.replica(to).handle().leader() == Some(to.into()));
    }
    let (code, printed) = service.command(&["transfer", "--to", "9", "--addr", service.admin(1)]);
    assert!(code == Some(1) && printed.contains("replica 9 is not a member"), "{printed}");
}

#[test]
fn transfer_to_a_stopped_voter_is_refused() {
    let mut service = Service::initialized();
    service.run(&["transfer", "--to", "1"], 1);
    service.stop(3);
    service.await_status(1, 1, "It is NOT safe to stop another replica.");
    let (code, printed) = service.command(&["transfer", "--to", "3", "--addr", service.admin(1)]);
    assert!(code == Some(1) && printed.contains("replica 3 is not connected"), "{printed}");
    assert!(!printed.contains("timed out"), "{printed}");
}

#[test]
fn member_is_replaced() {
    let mut service = Service::initialized();
    service.replica(1).handle().propose(b"+").wait().unwrap();
    service.stop(2);
    service.restart(4, 1);
    let printed = service.run(&["member", "replace", "2", "4", service.peer(4)], 1);
    assert!(printed.contains("replica 4 replaced replica 2"), "{printed}");

    // Replica 1 was never told the admin address of replica 4.
    let printed = service.await_status(1, 0, service.admin(4));
    assert!(!printed.contains(service.admin(2)), "{printed}");
    assert!(service.run(&["member", "list"], 1).contains(service.peer(4)));
    assert_eq!(service.replica(4).handle().propose(b"+").wait().unwrap(), "2");
}

#[test]
fn version_is_activated_once_all_support_it() {
    let mut service = Service::initialized();
    let (code, printed) = service.command(&["activate", "2", "--addr", service.admin(1)]);
    assert!(code == Some(2) && printed.contains("upgrade that replica"), "{printed}");

    (1..=3).for_each(|node| service.restart(node, 2));
    service.await_status(1, 0, "run `quorate activate 2`");
    assert!(service.run(&["activate", "2"], 3).contains("version 2 is active"));
    until("the version", || service.replica(1).status().application_version == 2);
}

#[test]
fn backup_is_restored_into_a_new_cluster() {
    let mut service = Service::initialized();
    for _ in 0..3 {
        service.replica(1).handle().propose(b"+").wait().unwrap();
    }
    let (code, printed) = service.command(&["checkpoint", service.admin(1)]);
    assert!(code == Some(0) && printed.contains(": slot "), "{printed}");
    let backup = service.file("backup");
    assert!(service.run(&["backup", &backup], 2).contains("the state as of"));
    assert!(service.replica(2).metrics().contains("\nquorate_backup_last_success"));
    let rdb = ["backup", "--rdb", service.admin(2), &service.file("rdb")];
    let (code, printed) = service.command(&rdb);
    assert!(code == Some(2) && printed.contains("only works for the Redis server"), "{printed}");

    for node in 1..=3 {
        service.stop(node);
        fs::remove_dir_all(service.file(&node.to_string())).unwrap();
    }
    service.builder(1).restore(File::open(backup).unwrap()).unwrap();
    (1..=3).for_each(|node| service.restart(node, 1));
    service.run(&["init"], 3);
    assert_eq!(service.replica(3).handle().propose(b"+").wait().unwrap(), "4");
}

#[test]
fn needless_repairs_change_nothing() {
    let service = Service::initialized();
    assert!(service.run(&["reset-time"], 1).contains("nothing to reset"));
    let (code, printed) = service.command(&["rebuild", service.admin(1)]);
    assert!(code == Some(2) && printed.contains("nothing to rebuild"), "{printed}");
}

/// One reply has at most 1,000 sessions.
#[test]
fn every_session_is_listed() {
    let service = Service::initialized();
    assert!(service.run(&["sessions", "list"], 1).contains("no session is open"));
    let client = Client::local(&service.replica(1).handle()).unwrap().with_timeout(TIMEOUT);
    let opening =
        Vec::from_iter((0..1_100).map(|it| client.open_session(&format!("a{it:04}"), TIMEOUT)));
    let _sessions = Vec::from_iter(opening.into_iter().map(|it| it.wait().unwrap()));

    assert_eq!(service.run(&["sessions", "list"], 2).lines().count(), 1 + 1_100);
    let json = service.run(&["sessions", "list", "--json"], 2);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json[1_099]["name"], "a1099");
    assert!(json[0]["since_renewal_ms"].as_u64() <= json[0]["ttl_ms"].as_u64(), "{}", json[0]);
    service.await_status(1, 0, "Sessions: 1100 open, 0 expired.");

    // More than one list lies between this name and its prefix.
    let _last = client.open_session("az", TIMEOUT).wait().unwrap();
    assert!(service.run(&["sessions", "end", "az"], 1).contains("ended the session `az`"));
}

#[test]
fn session_is_ended_by_its_escaped_name() {
    let service = Service::initialized();
    let client = Client::local(&service.replica(1).handle()).unwrap().with_timeout(TIMEOUT);
    let session = client.open_session("a\0\u{9b}2J\n", TIMEOUT).wait().unwrap();
    let shown = r"a\u{0}\u{9b}2J\n";
    assert!(service.run(&["sessions", "list"], 1).contains(shown));
    assert!(service.run(&["sessions", "list", "--json"], 1).contains(r"a\u0000\u009b2J\n"));

    assert!(service.run(&["sessions", "end", shown], 2).contains(shown));
    session.propose(b"+").wait().unwrap_err();
    assert_eq!(session.ended().wait(), Ok(Ended::Revoked));
    let (code, printed) = service.command(&["sessions", "end", shown, "--addr", service.admin(1)]);
    assert!(code == Some(2) && printed.contains("no open session is named"), "{printed}");
}
