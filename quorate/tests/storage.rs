//! Tests durable state machines: on-disk state, snapshots, leadership, reading the log, and
//! operations.

mod restarts;
mod slow_backups;
mod slow_snapshots;

use quorate::durable::{Durable, DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile};
use quorate::errors::NodeError;
use quorate::members::{Address, Change, Configuration, Leadership};
use quorate::status::{Problem, RoleName};
use quorate::{
    Builder, BytesMut, Consistency, Context, Failure, Handle, NodeId, Pending, Reason, Replica,
    Slot, StartError,
};
use quorate_rig::{loopback_addresses, machines::Counter, until};
use quorate_shards::Host;
use rustix::process::Signal;
use std::io::{self, BufRead, Cursor, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// What survives a restart of a [`Journal`], and what a test observes of it.
#[derive(Default)]
struct Disk {
    /// The committed commands, and their position.
    commands: Vec<u8>,
    position: Option<Vec<u8>>,
    /// The name of the method that fails.
    failing: &'static str,
    panicking: &'static str,
    /// The name of the method that does not return, and whether a call waits.
    blocking: &'static str,
    is_blocked: bool,
    /// The size of an extra file in each snapshot.
    padding: usize,
    applied: usize,
    installed: usize,
}

#[derive(Clone, Default)]
struct SharedDisk(Arc<Mutex<Disk>>);

impl SharedDisk {
    fn with<T>(&self, access: impl FnOnce(&mut Disk) -> T) -> T {
        access(&mut self.0.lock().unwrap())
    }

    fn call(&self, method: &str) -> io::Result<()> {
        assert_ne!(self.with(|disk| disk.panicking), method);
        until("the call may return", || {
            self.with(|disk| {
                disk.is_blocked |= disk.blocking == method;
                disk.blocking != method
            })
        });
        let is_failing = self.with(|disk| disk.failing == method);
        if is_failing { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

/// Keeps the first byte of each command. Replies with all of them.
struct Journal {
    disk: SharedDisk,
    commands: Vec<u8>,
}

struct Files(Vec<Vec<u8>>, SharedDisk);

impl Snapshot for Files {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        self.1.call("files")?;
        Ok(self.0.drain(..).map(|bytes| SnapshotFile::new("", Cursor::new(bytes))).collect())
    }
}

impl DurableStateMachine for Journal {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.disk.call("position")?;
        self.commands = self.disk.with(|disk| disk.commands.clone());
        Ok(self.disk.with(|disk| disk.position.clone()))
    }

    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        self.commands.push(command[0]);
        self.disk.with(|disk| disk.applied += 1);
        self.query(context, b"", reply)?;
        self.disk.call("apply")
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        reply.extend_from_slice(&self.commands);
        self.disk.call("query")
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        self.disk.call("commit")?;
        self.disk.with(|disk| {
            disk.commands.clone_from(&self.commands);
            disk.position = Some(position.into());
        });
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        self.disk.call("snapshot")?;
        let position = self.disk.with(|disk| disk.position.clone().unwrap());
        let padding = vec![0; self.disk.with(|disk| disk.padding)];
        Ok(Box::new(Files(vec![self.commands.clone(), position, padding], self.disk.clone())))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        self.disk.call("install")?;
        // A slow installation: a member must not become a voter meanwhile.
        std::thread::sleep(Duration::from_millis(300));
        let mut contents = [Vec::new(), Vec::new()];
        for bytes in &mut contents {
            files.next_file()?;
            files.read_to_end(bytes)?;
        }
        let [commands, position] = contents;
        self.disk.with(|disk| {
            disk.commands = commands;
            disk.position = Some(position);
            disk.installed += 1;
        });
        Ok(())
    }

    fn syncer(&self) -> Option<quorate::durable::Syncer> {
        None
    }
}

/// Addresses, directories and disks for four replicas. The first `size` are the initial members.
struct Site {
    size: usize,
    addresses: Vec<String>,
    directory: tempfile::TempDir,
    disks: [SharedDisk; 4],
}

impl Site {
    fn new(size: usize) -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        Self { size, addresses: loopback_addresses(4), directory, disks: Default::default() }
    }

    fn disk(&self, node: u16) -> &SharedDisk {
        &self.disks[usize::from(node) - 1]
    }

    /// Returns a builder whose log is trimmed after a few of [`fill`]'s commands.
    fn builder(&self, node: u16) -> Builder {
        let builder = Replica::builder(node)
            .members(&self.addresses[..self.size])
            .directory(self.directory.path().join(node.to_string()))
            .segment_bytes(64 << 10)
            .adjust(|options| {
                options.command_bytes_max = 16 << 10;
                options.unstable.batch_bytes_max = 16 << 10;
                options.checkpoint_log_bytes = 32 << 10;
                options.log_tail_bytes = 0;
                options.unstable.cache_bytes_max = 1;
            });
        match usize::from(node) > self.size {
            true => builder.member(node, &self.addresses[usize::from(node) - 1]),
            false => builder,
        }
    }

    fn machine(&self, node: u16) -> Durable {
        Durable::new(Journal { disk: self.disk(node).clone(), commands: Vec::new() })
    }

    fn start(&self, node: u16) -> Replica {
        self.builder(node).start(self.machine(node)).inspect(crate::init).unwrap()
    }

    /// Starts a replica with a short request timeout.
    fn start_impatient(&self, node: u16) -> Replica {
        let timeout = Duration::from_millis(500);
        let builder = self.builder(node).adjust(move |options| options.request_timeout = timeout);
        builder.start(self.machine(node)).inspect(crate::init).unwrap()
    }
}

fn read(replica: &Replica) -> Vec<u8> {
    replica.handle().query(b"", Consistency::Linearizable).wait().unwrap().into()
}

/// Proposes commands until the first slot has left the log of each replica. Returns the state.
fn fill(replicas: &[Replica]) -> Vec<u8> {
    until("the logs are trimmed", || {
        replicas[0].handle().propose(&[b'f'; 10_000]).wait().unwrap();
        replicas.iter().all(|replica| replica.status().checkpoints.log_first > Slot(1))
    });
    read(&replicas[0])
}

/// The outcome of a call that has no timeout of its own.
fn outcome(pending: Pending<Configuration>) -> Result<Configuration, Failure> {
    let waiting = std::thread::spawn(|| pending.wait());
    until("an outcome", || waiting.is_finished());
    waiting.join().unwrap()
}

fn storage_failure(replica: &Replica) -> String {
    until("a problem", || matches!(replica.status().problem, Some(Problem::StorageFailed { .. })));
    replica.status().problem.unwrap().to_string()
}

fn directory_bytes(directory: &Path, prefix: &str) -> u64 {
    let files = std::fs::read_dir(directory).unwrap().flatten();
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

// Rule K11.
#[test]
fn a_restart_applies_only_what_followed_the_last_commit() {
    let site = Site::new(1);
    let replica = site.start(1);
    replica.handle().propose(b"a").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == b"a"));
    site.disk(1).with(|disk| disk.failing = "commit");
    replica.handle().propose(b"b").wait().unwrap();
    assert!(storage_failure(&replica).contains("no storage space"));
    replica.stop();

    site.disk(1).with(|disk| (disk.failing, disk.applied) = ("", 0));
    let replica = site.start(1);
    assert_eq!(read(&replica), b"ab");
    assert_eq!(site.disk(1).with(|disk| (disk.applied, disk.installed)), (1, 0));
}

#[test]
fn an_error_of_the_storage_is_no_reply() {
    let site = Site::new(1);
    let failed = Reason::StateMachineFailed;
    site.disk(1).with(|disk| disk.failing = "apply");
    let replica = site.start(1);
    assert_eq!(replica.handle().propose(b"a").wait(), Err(Failure::Unknown(failed)));
    storage_failure(&replica);
    replica.stop();

    site.disk(1).with(|disk| disk.failing = "");
    let replica = site.start(1);
    assert_eq!(read(&replica), b"a");
    site.disk(1).with(|disk| disk.failing = "query");
    let answer = replica.handle().query(b"", Consistency::Stale).wait();
    assert!(matches!(answer, Err(Failure::Rejected(Reason::QueryFailed(_)))), "{answer:?}");
    // Only that query has failed.
    site.disk(1).with(|disk| disk.failing = "");
    replica.handle().propose(b"b").wait().unwrap();
    assert_eq!(read(&replica), b"ab");
    replica.stop();

    site.disk(1).with(|disk| disk.failing = "position");
    let error = site.builder(1).start(site.machine(1)).unwrap_err();
    assert!(matches!(error, StartError::Node(NodeError::Storage(_))), "{error}");
}

#[test]
fn a_panic_of_the_storage_blames_no_command() {
    let site = Site::new(1);
    site.disk(1).with(|disk| disk.panicking = "commit");
    let replica = site.start(1);
    replica.handle().backup(io::sink()).unwrap_err();
    assert!(storage_failure(&replica).contains("the state machine panicked"));
}

#[test]
fn a_replica_whose_storage_has_failed_keeps_no_values_in_memory() {
    let site = Site::new(3);
    let replicas = [1, 2, 3].map(|node| site.start(node));
    read(&replicas[2]);
    site.disk(3).with(|disk| disk.failing = "apply");
    replicas[2].handle().propose(b"a").wait().unwrap_err();

    for _ in 0..5 {
        replicas[0].handle().propose(&[b'f'; 10_000]).wait().unwrap();
    }
    let last = replicas[0].handle().applied_slot();
    until("the chosen values are released", || {
        let status = replicas[2].status();
        status.commit_slot >= last && status.window_bytes < 20_000
    });
}

#[test]
fn storage_and_directory_must_belong_together() {
    let site = Site::new(1);
    let replicas = [site.start(1)];
    fill(&replicas);
    drop(replicas);
    let error = site.builder(1).start(Counter::default()).unwrap_err();
    assert!(matches!(error, StartError::Node(NodeError::Application(_))), "{error}");
    // A directory from before identities has only its checkpoints to go by.
    std::fs::remove_file(site.directory.path().join("1/application")).unwrap();
    let error = site.builder(1).start(Counter::default()).unwrap_err();
    assert!(matches!(error, StartError::Node(NodeError::MachineKind { .. })), "{error}");

    let new = Site::new(1);
    let replica = new.builder(1).start(site.machine(1)).inspect(crate::init).unwrap();
    assert!(storage_failure(&replica).contains("does not continue"));

    let other = Site::new(1);
    read(&other.start(1));
    let error = other.builder(1).start(site.machine(1)).unwrap_err();
    assert!(matches!(error, StartError::Node(NodeError::ForeignState { .. })), "{error}");

    let volatile = Replica::builder(1).members(&site.addresses[..1]);
    let error = volatile
        .storage_backend(quorate::options::StorageBackend::Memory)
        .start(site.machine(1))
        .unwrap_err();
    assert!(error.to_string().contains("survives a restart"), "{error}");
}

// Rules K12, K13.
#[test]
fn emptied_storage_comes_from_a_peer_also_after_a_failed_installation() {
    let site = Site::new(3);
    let mut replicas = Vec::from([1, 2, 3].map(|node| site.start(node)));
    let state = fill(&replicas);
    replicas.pop();

    site.disk(3).with(|disk| *disk = Disk { failing: "install", ..Disk::default() });
    let replica = site.start(3);
    storage_failure(&replica);
    let files = replica.status().checkpoints.newest_slot;
    replica.stop();
    site.disk(3).with(|disk| disk.failing = "");
    let replica = site.start(3);
    assert_eq!(read(&replica), state);
    assert_eq!(replica.status().checkpoints.received, 0, "the files were kept");

    // The temporary copy is deleted.
    replica.handle().propose(b"a").wait().unwrap();
    until("a marker replaces the files", || {
        let checkpoints = replica.status().checkpoints;
        checkpoints.newest_slot > files && checkpoints.oldest_slot != files
    });
    assert_eq!(site.disk(3).with(|disk| disk.installed), 1);
}

// Rule K14.
#[test]
fn storage_ahead_of_the_commit_slot_serves_the_peer_that_the_quorum_needs() {
    let site = Site::new(3);
    let mut replicas = Vec::from([1, 2, 3].map(|node| site.start(node)));
    read(&replicas[2]);
    replicas.pop();
    fill(&replicas);
    replicas.remove(0).stop();

    // Storage commits don't wait for the log. Restoring an older log simulates a crash in between.
    let directory = site.directory.path().join("1");
    let older = site.directory.path().join("older");
    assert!(Command::new("cp").arg("-r").args([&directory, &older]).status().unwrap().success());
    let first = site.start(1);
    let state = first.handle().propose(b"a").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == state));
    drop((first, replicas));
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::rename(&older, &directory).unwrap();

    let _first = site.start(1);
    let third = site.start(3);
    assert_eq!(read(&third), state);
}

#[test]
fn a_follower_adds_replaces_and_removes_members() {
    let site = Site::new(2);
    let mut replicas = Vec::from([1, 2].map(|node| site.start(node)));
    let state = fill(&replicas);
    let leader = replicas[0].handle().leader().unwrap().0;
    let follower = 3 - leader;
    let handle = replicas[usize::from(follower) - 1].handle();
    let voters = |outcome: Result<Configuration, Failure>| {
        outcome.unwrap().voters.iter().map(|voter| voter.node.0).collect::<Vec<_>>()
    };

    replicas.push(site.start(3));
    assert_eq!(voters(handle.add_member(3, &site.addresses[2]).wait()), [1, 2, 3]);
    assert_eq!(site.disk(3).with(|disk| disk.installed), 1, "it votes before it has the state");
    assert_eq!(read(&replicas[2]), state);
    until("a repetition succeeds", || handle.add_member(3, &site.addresses[2]).wait().is_ok());
    let moved = handle.add_member(3, &site.addresses[3]).wait();
    assert_eq!(moved, Err(Failure::Rejected(Reason::AlreadyVoter(NodeId(3)))));
    let mistyped = handle.replace_member(9, 4, &site.addresses[3]).wait();
    assert_eq!(mistyped, Err(Failure::Rejected(Reason::NotMember(NodeId(9)))));

    replicas.pop();
    std::fs::remove_dir_all(site.directory.path().join("3")).unwrap();
    replicas.push(site.start(3));
    read(&replicas[2]);
    let added = replicas[2].handle().add_member(3, &site.addresses[2]).wait();
    assert_eq!(added, Err(Failure::Rejected(Reason::VoterAbsent(NodeId(3)))));
    assert_eq!(
        voters(replicas[2].handle().replace_member(3, 3, &site.addresses[2]).wait()),
        [1, 2, 3]
    );
    until("the new disk votes", || replicas[2].status().votes);

    replicas.push(site.start(4));
    let replaced = handle.replace_member(leader, 4, &site.addresses[3]).wait();
    assert_eq!(voters(replaced), [follower, 3, 4]);
    assert_eq!(voters(handle.remove_member(follower).wait()), [3, 4]);
    assert_eq!(read(&replicas[3]), state);
}

#[test]
fn a_member_that_never_appears_fails_with_the_reason() {
    let site = Site::new(1);
    let replica = site.start_impatient(1);
    until("a leader", || replica.handle().barrier().wait().is_ok());
    let failure = replica.handle().add_member(2, &site.addresses[1]).wait().unwrap_err();
    assert!(failure.to_string().contains("replica 2 cannot vote"), "{failure}");
}

#[test]
fn a_replica_without_a_quorum_does_not_confirm_a_membership() {
    let site = Site::new(2);
    let builder = site.builder(1).adjust(|it| it.request_timeout = Duration::from_millis(300));
    let replica = builder.start(site.machine(1)).inspect(crate::init).unwrap();
    read(&site.start(2));
    let outcome = replica.handle().remove_member(4).wait();
    assert!(matches!(outcome, Err(Failure::Rejected(_))), "{outcome:?}");
}

#[test]
fn a_learner_whose_storage_has_failed_does_not_replace_a_voter() {
    let site = Site::new(1);
    let replica = site.start_impatient(1);
    let handle = replica.handle();
    site.disk(2).with(|disk| disk.failing = "apply");
    until("a command", || handle.propose(b"a").wait().is_ok());
    let learner = site.start(2);
    let replacing = handle.replace_member(1, 2, &site.addresses[1]);
    storage_failure(&learner);

    let failure = outcome(replacing).unwrap_err();
    assert!(failure.to_string().contains("is stalled or has failed"), "{failure}");
}

#[test]
fn a_learner_without_the_state_does_not_replace_a_voter() {
    let site = Site::new(1);
    let replica = site.start(1);
    let handle = replica.handle();
    handle.propose(b"a").wait().unwrap();
    site.disk(2).with(|disk| disk.blocking = "apply");
    let _learner = site.start(2);
    let replacing = handle.replace_member(1, 2, &site.addresses[1]);
    until("the learner applies", || site.disk(2).with(|disk| disk.is_blocked));
    // We have to sleep to show that nothing happens. The leader retries five times meanwhile.
    std::thread::sleep(Duration::from_millis(500));

    assert_eq!(handle.remove_member(2).wait().unwrap().voters[0].node, NodeId(1));
    assert_eq!(replacing.wait(), Err(Failure::Unknown(Reason::NotMember(NodeId(2)))));
    site.disk(2).with(|disk| disk.blocking = "");
}

#[test]
fn a_voter_that_works_is_not_readmitted_at_another_address() {
    let site = Site::new(1);
    let replicas = [1, 2].map(|node| site.start_impatient(node));
    let handle = replicas[0].handle();
    until("two voters", || handle.add_member(2, &site.addresses[1]).wait().is_ok());

    for node in [1, 2] {
        handle.replace_member(node, node, &site.addresses[3]).wait().unwrap_err();
    }
    let addresses = replicas[0].status().configuration.unwrap().addresses;
    assert!(addresses.iter().map(|address| &address.peer).eq(&site.addresses[..2]));
}

#[test]
fn storage_that_the_log_does_not_reach_is_reported() {
    let site = Site::new(1);
    let directory = site.directory.path().join("1");
    let older = site.directory.path().join("older");
    read(&site.start(1));
    assert!(Command::new("cp").arg("-r").args([&directory, &older]).status().unwrap().success());
    fill(&[site.start(1)]);

    let disk = site.disk(1).with(std::mem::take);
    let replica = site.start(1);
    until("a problem", || matches!(replica.status().problem, Some(Problem::StateMissing { .. })));
    let stale = replica.handle().query(b"", Consistency::Stale).wait();
    assert_eq!(stale, Err(Failure::Rejected(Reason::Restoring)));
    replica.stop();

    site.disk(1).with(|empty| *empty = disk);
    let replica =
        site.builder(1).directory(older).start(site.machine(1)).inspect(crate::init).unwrap();
    assert!(storage_failure(&replica).contains("logs of a quorum no longer contain"));
}

// Rule K6.
#[test]
fn the_only_voter_gets_its_lost_storage_back_from_a_learner() {
    let site = Site::new(1);
    let replicas = [1, 2].map(|node| site.start(node));
    let address =
        Address { node: NodeId(2), peer: site.addresses[1].clone(), client: String::new() };
    let change = Change {
        voters: vec![NodeId(1)],
        learners: vec![NodeId(2)],
        addresses: vec![address],
        ..Change::default()
    };
    until("a learner", || replicas[0].handle().change_members(change.clone()).wait().is_ok());
    let state = fill(&replicas);
    let [voter, learner] = replicas;
    voter.stop();
    learner.stop();

    site.disk(1).with(std::mem::take);
    let voter = site.start(1);
    until("it leads without a state", || voter.status().role == RoleName::Leader);
    let _learner = site.start(2);
    let query = || voter.handle().query(b"", Consistency::Linearizable).wait();
    until("the state is back", || query().is_ok_and(|it| it == state));
}

#[test]
fn storage_without_its_log_starts_a_new_cluster() {
    let site = Site::new(1);
    assert_eq!(site.machine(1).backup(io::sink()).unwrap_err().kind(), io::ErrorKind::NotFound);
    site.disk(1).with(|disk| disk.padding = 3 << 20);
    let replica = site.start(1);
    replica.handle().propose(b"a").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == b"a"));
    replica.stop();

    let mut backup = Vec::new();
    site.machine(1).backup(&mut backup).unwrap();
    let restored = Site::new(2);
    restored.builder(1).restore(&backup[..]).unwrap();
    let replicas = [1, 2].map(|node| restored.start(node));
    assert_eq!(replicas[1].handle().propose(b"b").wait().unwrap(), "ab");
}

/// A backup destination that can block in `write`, like a slow disk.
struct Destination(SharedDisk, Vec<u8>);

impl Write for Destination {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.call("write")?;
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until a new cluster has applied its own entries, so that only commands take further slots.
fn until_settled(handle: &Handle) {
    handle.ready().wait().unwrap();
    until("the last entry", || {
        let status = handle.status();
        status.applied_slot > Slot(0) && status.applied_slot == status.last_slot
    });
}

/// Runs `meanwhile` in the midst of a backup of `replica`, and checks that backup.
fn during_a_backup(site: &Site, replica: &Replica, meanwhile: impl FnOnce()) {
    site.disk(1).with(|disk| disk.padding = 3 << 20);
    let disk = SharedDisk::default();
    disk.with(|disk| disk.blocking = "write");
    let mut destination = Destination(disk.clone(), Vec::new());
    std::thread::scope(|scope| {
        let backup = scope.spawn(|| replica.handle().backup(&mut destination));
        until("the backup has begun", || disk.with(|disk| disk.is_blocked));
        meanwhile();
        disk.with(|disk| disk.blocking = "");
        backup.join().unwrap().unwrap();
    });
    Site::new(1).builder(1).restore(&destination.1[..]).unwrap();
}

#[test]
fn a_failed_backup_does_not_delay_the_next() {
    let site = Site::new(1);
    site.disk(1).with(|disk| disk.padding = 3 << 20);
    let replica = site.start(1);
    replica.handle().backup(&mut [0; 10][..]).unwrap_err();
    let failed_at = std::time::Instant::now();
    replica.handle().propose(b"a").wait().unwrap();
    replica.handle().backup(io::sink()).unwrap();
    assert!(failed_at.elapsed() < Duration::from_secs(25), "it waited for the timeout of a reader");
}

#[test]
fn a_shard_that_is_closed_during_an_export_does_not_stall_its_host() {
    let site = Site::new(1);
    let host = Host::start(site.builder(1)).unwrap();
    let handles = [1, 2]
        .map(|shard| host.open(shard, site.machine(shard)).inspect(quorate_rig::init).unwrap());
    handles[0].propose(b"a").wait().unwrap();
    site.disk(1).with(|disk| disk.blocking = "files");
    let _snapshot = handles[0].checkpoint();
    until("the export runs", || site.disk(1).with(|disk| disk.is_blocked));

    host.close(1);
    until("the shard is closed", || handles[0].propose(b"b").wait().is_err());
    assert_eq!(handles[1].propose(b"c").wait().unwrap(), "c");
    assert!(!handles[0].is_stopped());
    site.disk(1).with(|disk| disk.blocking = "");
    until("the shard has stopped", || handles[0].is_stopped());
}

#[test]
fn a_backup_is_no_second_copy_and_starts_a_new_cluster() {
    let site = Site::new(1);
    let replica = site.start(1);
    replica.handle().propose(b"a").wait().unwrap();
    site.disk(1).with(|disk| disk.failing = "snapshot");
    replica.handle().backup(io::sink()).unwrap_err();
    site.disk(1).with(|disk| disk.failing = "");
    let mut backup = Vec::new();
    replica.handle().backup(&mut backup).unwrap();
    let directory = site.directory.path().join("1");
    assert!(directory_bytes(&directory, "") > 0 && directory_bytes(&directory, "checkpoint") == 0);

    let restored = Site::new(2);
    restored.builder(1).restore(&backup[..backup.len() - 1]).unwrap_err();
    restored.builder(1).restore(&backup[..]).unwrap();
    for expected in ["ab", "abb"] {
        let replicas = [1, 2].map(|node| restored.start(node));
        assert_eq!(replicas[1].handle().propose(b"b").wait().unwrap(), expected);
    }
}

fn leadership(replicas: &[Replica]) -> (usize, Leadership) {
    let mut found = None;
    until("an epoch", || {
        let mut all = replicas.iter().enumerate();
        found = all.find_map(|(index, it)| Some((index, it.handle().try_leadership()?)));
        found.is_some()
    });
    found.unwrap()
}

// Rule S11.
#[test]
fn a_former_leader_cannot_propose_under_its_epoch() {
    let site = Site::new(3);
    let mut replicas = Vec::from([1, 2, 3].map(|node| site.start(node)));
    let (index, first) = leadership(&replicas);
    assert_eq!(first.propose(b"a").wait().unwrap(), "a");

    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let handle = replicas[index].handle();
    assert_eq!(runtime.block_on(handle.leadership()).unwrap().ballot(), first.ballot());
    until("a transfer", || handle.transfer(None).wait().is_ok());
    runtime.block_on(first.ended());
    assert_eq!(first.propose(b"x").wait(), Err(Failure::Rejected(Reason::LeadershipEnded)));

    let (index, second) = leadership(&replicas);
    assert!(second.ballot() > first.ballot());
    let state = replicas[index].handle().query(b"", Consistency::Stale).wait();
    assert_eq!(state.unwrap(), "a");
    assert_eq!(second.propose(b"b").wait().unwrap(), "ab");

    replicas.clear();
    assert!(second.has_ended());
    runtime.block_on(handle.leadership()).unwrap_err();
}

/// The first bytes of the commands from `first` on, up to the applied slot.
fn read_log(handle: &Handle, mut first: Slot) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    while first <= handle.applied_slot() {
        let committed = handle.read_log(first).wait()?;
        bytes.extend(committed.commands().map(|(_, command)| command[0]));
        first = committed.next;
    }
    Ok(bytes)
}

// Rule S12.
#[test]
fn the_log_is_followed_and_retained_within_its_limit() {
    let site = Site::new(1);
    let builder = site.builder(1).adjust(|options| {
        options.retain_log_from = Some(Slot(1));
        options.retained_log_bytes_max = 1 << 20;
    });
    let replicas = [builder.start(site.machine(1)).inspect(crate::init).unwrap()];
    let handle = replicas[0].handle();
    until_settled(&handle);
    handle.propose(b"a").wait().unwrap();
    let following = handle.read_log(handle.applied_slot().next());
    handle.propose(b"b").wait().unwrap();
    assert!(following.wait().unwrap().commands().eq([(handle.applied_slot(), &"b".into())]));

    for _ in 0..4 {
        let before = handle.applied_slot();
        (0..10).for_each(|_| drop(handle.propose(&[b'f'; 10_000]).wait().unwrap()));
        until("a marker", || handle.status().checkpoints.newest_slot > before);
    }
    assert_eq!(read_log(&handle, Slot(1)).unwrap(), read(&replicas[0]));

    fill(&replicas);
    // Trimming may continue while we read.
    let mut start = Slot(1);
    let retained = loop {
        match read_log(&handle, start) {
            Err(Failure::Rejected(Reason::Trimmed { first })) if first > start => start = first,
            outcome => break outcome.unwrap(),
        }
    };
    assert!(start > Slot(1), "the log is trimmed");
    assert!(retained.len() >= 50);
}

/// If set, the test below runs as replica 1's process. The value lists all three addresses.
const PAUSED_LEADER: &str = "QUORATE_PAUSED_LEADER";

fn counter(node: u16, addresses: &[String], is_eligible: &Arc<AtomicBool>) -> Replica {
    let is_eligible = Arc::clone(is_eligible);
    let builder = Replica::builder(node)
        .members(addresses)
        .storage_backend(quorate::options::StorageBackend::Memory);
    let builder = builder.leader_eligible(move || is_eligible.load(Ordering::Relaxed));
    builder.start(Counter::default()).inspect(crate::init).unwrap()
}

/// Proposes under its first leadership for each line of input, and prints the outcome.
fn lead_until_paused(addresses: &str) {
    let addresses: Vec<_> = addresses.split(',').map(String::from).collect();
    let replicas = [counter(1, &addresses, &Arc::new(true.into()))];
    let (_, epoch) = leadership(&replicas);
    for _ in io::stdin().lines() {
        println!("outcome {:?}", epoch.propose(b"add").wait());
    }
}

// Rule S11.
#[test]
fn a_paused_leader_cannot_commit_under_its_epoch() {
    if let Ok(addresses) = std::env::var(PAUSED_LEADER) {
        return lead_until_paused(&addresses);
    }
    let addresses = loopback_addresses(3);
    let is_eligible = Arc::default();
    let replicas = [2, 3].map(|node| counter(node, &addresses, &is_eligible));
    let mut leader = Command::new(std::env::current_exe().unwrap())
        .args(["a_paused_leader_cannot_commit", "--nocapture"])
        .env(PAUSED_LEADER, addresses.join(","))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = leader.stdin.take().unwrap();
    let lines = io::BufReader::new(leader.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut outcomes = lines.filter(|line| line.contains("outcome"));
    let process = rustix::process::Pid::from_child(&leader);

    writeln!(input).unwrap();
    assert!(outcomes.next().unwrap().contains("Ok("));
    rustix::process::kill_process(process, Signal::STOP).unwrap();
    is_eligible.store(true, Ordering::Relaxed);
    let (_, epoch) = leadership(&replicas);
    let second = epoch.propose(b"add").wait();

    // The line waits for the process, which may read it before it hears of the new leader.
    writeln!(input).unwrap();
    rustix::process::kill_process(process, Signal::CONT).unwrap();
    let outcome = outcomes.next().unwrap();
    let third = replicas[0].handle().propose(b"add").wait();
    drop(input);
    leader.wait().unwrap();
    assert!(outcome.contains("LeadershipEnded"), "{outcome}");
    assert_eq!((second.unwrap(), third.unwrap()), ("2".into(), "3".into()));
}
