//! Tests that data, peers and clients are only used by the application that they belong to.

#[cfg(feature = "typed")]
mod messages;
mod replays;
#[cfg(feature = "typed")]
mod types;

use quorate::errors::NodeError;
use quorate::replay::{Replay, Target};
use quorate::status::Problem;
use quorate::{
    AnyStateMachine, Builder, BytesMut, CheckpointView, Client, ClientOptions, Context, Replica,
    StartError, StateMachine,
};
use quorate_rig::machines::Counter;
use quorate_rig::{loopback_addresses, until};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The directory and the address of a cluster with one member.
struct Site {
    directory: tempfile::TempDir,
    addresses: Vec<String>,
}

impl Site {
    fn new() -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        Self { directory, addresses: loopback_addresses(1) }
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn builder(&self) -> Builder {
        let builder = Replica::builder(1).members(&self.addresses).directory(self.path());
        builder.clients("127.0.0.1:0").segment_bytes(256 << 10).adjust(|options| {
            options.command_bytes_max = 16 << 10;
            options.unstable.batch_bytes_max = 16 << 10;
        })
    }

    fn start(&self, machine: impl AnyStateMachine) -> Replica {
        self.builder().start(machine).inspect(crate::init).unwrap()
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = std::fs::read_dir(self.path()).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
    }

    /// Stops `replica`, and undoes whatever it has written while stopping.
    fn crash(&self, replica: Replica) {
        let files = self.files();
        drop(replica);
        self.files().into_keys().for_each(|path| std::fs::remove_file(path).unwrap());
        files.into_iter().for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    }

    /// Checks that `machine` is refused and changes no file. Returns the message.
    fn refusal(&self, machine: impl AnyStateMachine) -> String {
        let before = self.files();
        let error = self.builder().start(machine).unwrap_err();
        assert!(matches!(error, StartError::Node(NodeError::Application(_))), "{error}");
        assert!(self.files() == before, "the refused program has changed the directory");
        error.to_string()
    }
}

/// Adds each command's length to a sum, and replies with that.
#[derive(Default)]
struct Ledger {
    name: Option<&'static str>,
    sum: u8,
}

impl Ledger {
    fn named(name: &'static str) -> Self {
        Self { name: Some(name), sum: 0 }
    }
}

impl StateMachine for Ledger {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.sum += command.len() as u8;
        self.query(context, b"", reply);
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&[self.sum]);
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let sum = self.sum;
        Some(CheckpointView::new(move |out| out.write_all(&[sum])))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        image.read_exact(std::slice::from_mut(&mut self.sum))
    }

    fn application_name(&self) -> Option<&'static str> {
        self.name
    }
}

fn add(replica: &Replica, command: &[u8]) -> u8 {
    replica.handle().propose(command).wait().unwrap()[0]
}

#[track_caller]
fn assert_names(text: &str, names: &[&str]) {
    assert!(names.iter().all(|name| text.contains(name)), "{text}");
}

// Rule V7.
#[test]
fn directory_refuses_another_program() {
    let site = Site::new();
    assert_eq!(add(&site.start(Ledger::default()), b"abc"), 3);
    assert_names(&site.refusal(Counter::default()), &["`Ledger`", "`Counter`"]);
    assert_eq!(add(&site.start(Ledger::named("ledger")), b"a"), 4);
    assert_names(&site.refusal(Ledger::named("queue")), &["`ledger`", "`queue`"]);
}

#[test]
fn backup_refuses_another_program() {
    let mut backup = Vec::new();
    let original = Site::new();
    let replica = original.start(Ledger::named("ledger"));
    add(&replica, b"abc");
    replica.handle().backup(&mut backup).unwrap();

    let error = quorate::backup::load(&backup[..], &mut Ledger::named("queue")).unwrap_err();
    assert_names(&error.to_string(), &["`ledger`", "`queue`"]);

    let site = Site::new();
    site.builder().restore(&backup[..]).unwrap();
    assert_names(&site.refusal(Ledger::named("queue")), &["`ledger`", "`queue`"]);
    assert_eq!(add(&site.start(Ledger::named("ledger")), b"a"), 4);
}

#[test]
fn replay_refuses_another_program() {
    let site = Site::new();
    add(&site.start(Ledger::default()), b"abc");
    let error = Replay::open(site.path(), Counter::default(), Target::End).err().unwrap();
    assert_names(&error.to_string(), &["`Ledger`", "`Counter`"]);
}

#[test]
fn different_programs_form_no_cluster() {
    let addresses = loopback_addresses(2);
    let start = |node, name| {
        let builder = Replica::builder(node).members(&addresses);
        let builder = builder.storage_backend(quorate::options::StorageBackend::Memory);
        builder.start(Ledger::named(name)).inspect(crate::init).unwrap()
    };
    let replicas = [start(1, "ledger"), start(2, "queue")];

    let mut cause = String::new();
    until("a replica names the cause", || {
        let mut problems = replicas.iter().map(|replica| replica.status().problem.clone());
        let found = problems.find(|it| matches!(it, Some(Problem::OtherApplication { .. })));
        found.flatten().map(|problem| cause = problem.to_string()).is_some()
    });
    assert_names(&cause, &["`ledger`", "`queue`"]);
    assert!(replicas.iter().all(|replica| replica.status().cluster.is_none()));
}

#[test]
fn client_refuses_another_application() {
    let site = Site::new();
    let replica = site.start(Ledger::named("ledger"));
    add(&replica, b"abc");
    let client = |name: &str| {
        let mut options = ClientOptions::new([replica.clients_address().unwrap().to_string()]);
        options.application_name = Some(name.into());
        Client::with_options(options).unwrap()
    };

    let other = client("queue").with_timeout(Duration::from_millis(100));
    until("the client names the cause", || {
        let failure = other.propose(b"abc").wait().unwrap_err();
        failure
            .to_string()
            .contains("`ledger` (a raw Rust state machine), but this client is for `queue`")
    });
    assert_eq!(client("ledger").propose(b"a").wait().unwrap()[0], 4);
}
