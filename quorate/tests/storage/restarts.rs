//! Tests starting with storage that is ahead of the log or belongs to another cluster.

use super::*;
use quorate_shards::Host;

// Rule K14.
#[test]
fn a_restart_after_a_crash_keeps_the_retained_log() {
    let site = Site::new(1);
    let host = Host::start(site.builder(1)).unwrap();
    let handle = host.open(1, site.machine(1)).inspect(quorate_rig::init).unwrap();
    until("the log is trimmed", || {
        handle.propose(&[b'f'; 10_000]).wait().unwrap();
        handle.status().checkpoints.log_first > Slot(1)
    });
    let first = handle.applied_slot().next();
    drop(host);

    // Without checkpoints, the directory does not change while it is copied.
    let builder = || {
        site.builder(1).adjust(move |options| {
            options.retain_log_from = Some(first);
            options.checkpoint_log_bytes = 1 << 30;
        })
    };
    let host = Host::start(builder()).unwrap();
    let state = host
        .open(1, site.machine(1))
        .inspect(quorate_rig::init)
        .unwrap()
        .propose(b"a")
        .wait()
        .unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == state));
    let crashed = site.directory.path().join("crashed");
    let mut copy = Command::new("cp");
    copy.arg("-rT").arg(site.directory.path().join("1")).arg(&crashed);
    until("a copy", || copy.status().unwrap().success());
    drop(host);

    let host = Host::start(builder().directory(crashed)).unwrap();
    // The periodic checks of a shard precede its first task if the host has run for a while.
    std::thread::sleep(Duration::from_millis(100));
    let handle = host.open(1, site.machine(1)).inspect(quorate_rig::init).unwrap();
    let state = handle.propose(b"b").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == state));
    assert_eq!(read_log(&handle, first).unwrap(), b"ab");
}

// Rules C11, K14.
#[test]
fn storage_ahead_of_the_commit_slot_replaces_lost_markers() {
    let site = Site::new(1);
    fill(&[site.start(1)]);

    // Storage commits don't wait for the log. Restoring an older log simulates a crash in between.
    let directory = site.directory.path().join("1");
    let older = site.directory.path().join("older");
    assert!(Command::new("cp").arg("-r").args([&directory, &older]).status().unwrap().success());
    let replica = site.start(1);
    let state = replica.handle().propose(b"a").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == state));
    drop(replica);
    for file in std::fs::read_dir(&older).unwrap().flatten() {
        if file.file_name().to_string_lossy().starts_with("checkpoint-") {
            std::fs::write(file.path(), "garbage").unwrap();
        }
    }

    assert_eq!(
        read(
            &site.builder(1).directory(older).start(site.machine(1)).inspect(crate::init).unwrap()
        ),
        state
    );
}

// Rules A10, K14.
#[test]
fn storage_that_contains_a_corrupt_entry_replaces_the_log() {
    let site = Site::new(1);
    let start = || {
        let builder = site.builder(1).adjust(|options| options.checkpoint_log_bytes = 1 << 30);
        builder.start(site.machine(1)).inspect(crate::init).unwrap()
    };
    let replica = start();
    replica.handle().propose(b"the only copy").wait().unwrap();
    let state = replica.handle().propose(b"a").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == state));
    drop(replica);

    let files = std::fs::read_dir(site.directory.path().join("1")).unwrap().flatten();
    let is_segment =
        |file: &std::fs::DirEntry| file.file_name().to_string_lossy().starts_with("seg");
    let segment = files.filter(is_segment).map(|file| file.path()).min().unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    let offset = bytes.windows(9).rposition(|window| window == b"only copy").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(&segment, bytes).unwrap();

    assert_eq!(read(&start()), state);
}

// Rule K11.
#[test]
fn a_recovered_cluster_refuses_later_storage_of_the_lost_one() {
    let site = Site::new(3);
    let [first, second, third] = [1, 2, 3].map(|node| site.start(node));
    first.handle().propose(b"a").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == b"a"));
    drop(first);
    second.handle().propose(b"x").wait().unwrap();
    until("a commit", || site.disk(2).with(|disk| disk.commands == b"ax"));
    drop((second, third));

    quorate::repair::Recovery::plan(&site.directory.path().join("1"), &[])
        .unwrap()
        .carry_out(77)
        .unwrap();
    let recovered = site.start(1);
    assert_eq!(read(&recovered), b"a");
    (0..20).for_each(|_| drop(recovered.handle().propose(b"b").wait().unwrap()));
    drop(recovered);

    let error = site.builder(1).start(site.machine(2)).unwrap_err();
    assert!(matches!(error, StartError::Node(NodeError::ForeignState { .. })), "{error}");
}

// Rule K11.
#[test]
fn storage_from_the_backup_belongs_to_the_restored_cluster() {
    let site = Site::new(1);
    let replica = site.start(1);
    replica.handle().propose(b"a").wait().unwrap();
    until("a commit", || site.disk(1).with(|disk| disk.commands == b"a"));
    drop(replica);
    let mut backup = Vec::new();
    site.machine(1).backup(&mut backup).unwrap();

    let restored = Site::new(2);
    restored.builder(1).restore(&backup[..]).unwrap();
    let mut replicas = Vec::from([1, 2].map(|node| restored.start(node)));
    replicas[1].handle().propose(b"b").wait().unwrap();
    let slot = replicas[1].handle().applied_slot();
    // The marker that replaces the restored snapshot may precede that slot, so write enough bytes
    // to trigger another one.
    until("a marker", || {
        replicas[1].handle().propose(&[b'f'; 10_000]).wait().unwrap();
        replicas[1].status().checkpoints.newest_slot >= slot
    });
    let state = read(&replicas[1]);
    replicas.pop();
    assert_eq!(
        read(&restored.builder(2).start(site.machine(1)).inspect(crate::init).unwrap()),
        state
    );
}
