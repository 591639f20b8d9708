//! Tests that `quorate cluster` and `quorate setup` read the files of earlier releases, and change
//! nothing in a directory that they refuse.

use crate::process::client::{Client, Reply};
use crate::process::{Directory, Process, QUORATE};
use crate::process_backup::{ran, text};
use crate::process_formats::copy_files;
use crate::process_operations::free_base_port;
use quorate_server::local::manifest::Manifest;
use quorate_support::{generation, generations};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

/// The time of the last write to each file below `directory`, and its contents.
fn files_in(directory: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            let modified = path.metadata().unwrap().modified().unwrap();
            files.insert(path.clone(), (modified, fs::read(path).unwrap()));
        }
    }
    files
}

#[track_caller]
fn assert_refused_untouched(directory: &Path, command: &[&str], reason: &str) {
    let before = files_in(directory);
    let printed = ran(&[command, &["--dir", &text(directory)]].concat(), 2);
    assert!(printed.contains(reason), "{printed}");
    assert!(files_in(directory) == before, "the command has changed a file");
}

/// A local cluster with the manifest and the log of a generation, and its port.
fn local_cluster(generation: &Path) -> (Directory, u16) {
    let (root, port) = (Directory::new("local-files"), free_base_port());
    let manifest = fs::read_to_string(generation.join("cluster.toml")).unwrap();
    let mut manifest: toml::Table = manifest.parse().unwrap();
    manifest["replicas"] = 1.into();
    manifest["base_port"] = i64::from(port).into();
    fs::write(root.path().join("cluster.toml"), manifest.to_string()).unwrap();
    copy_files(&generation.join("directory"), &root.path().join("replica-1/log"));
    (root, port)
}

fn assert_serves(directory: &Path, port: u16) {
    let mut command = Command::new(QUORATE);
    command.args(["cluster", "--dir"]).arg(directory).stdout(Stdio::null());
    let mut process = Process::start(command).unwrap();
    let mut client = Client::new(&format!("127.0.0.1:{port}"));
    assert_eq!(client.insist("GET plain"), Reply::text("value"));
    kill_process(Pid::from_raw(process.id() as i32).unwrap(), Signal::INT).unwrap();
    assert!(process.wait().success());
}

#[test]
fn local_cluster_keeps_unchanged_files() {
    for generation in generations() {
        let (root, port) = local_cluster(&generation);
        let settings = || {
            let mut files = files_in(root.path());
            files.retain(|path, _| path.extension().is_some_and(|it| it == "toml"));
            files
        };
        // The second start also finds a `replica.toml`.
        for _ in 0..2 {
            let before = settings();
            assert_serves(root.path(), port);
            let after = settings();
            assert!(before.iter().all(|(path, file)| after[path] == *file));
        }
    }
}

#[test]
fn changed_manifest_keeps_its_format() {
    for generation in generations() {
        let (root, _) = local_cluster(&generation);
        let read = || fs::read_to_string(root.path().join("cluster.toml")).unwrap();
        let mut expected: toml::Table = read().parse().unwrap();
        expected["base_port"] = 9000.into();

        let manifest = Manifest::read(root.path()).unwrap().unwrap();
        Manifest { base_port: 9000, ..manifest }.write(root.path()).unwrap();
        assert_eq!(read(), expected.to_string());
    }
}

#[test]
fn refused_log_leaves_a_local_cluster_untouched() {
    let (root, _) = local_cluster(&generation(4));
    fs::copy(generation(3).join("superblock"), root.path().join("replica-1/log/superblock"))
        .unwrap();
    let command = ["cluster", "--base-port", &free_base_port().to_string()];
    assert_refused_untouched(root.path(), &command, "take a backup");
}

#[test]
fn newer_files_are_refused_untouched() {
    for (command, file) in [("cluster", "cluster.toml"), ("setup", "members.toml")] {
        let root = Directory::new("local-newer");
        fs::write(root.path().join(file), "version = 99\nanything = 1\n").unwrap();
        assert_refused_untouched(root.path(), &[command], "Run the newer release");
    }
}

fn generated() -> Directory {
    let root = Directory::new("local-setup");
    ran(&["setup", "--dir", &text(root.path()), "a.example", "b.example", "c.example"], 0);
    root
}

#[test]
fn setup_reads_every_roster() {
    for generation in generations() {
        let root = generated();
        fs::copy(generation.join("members.toml"), root.path().join("members.toml")).unwrap();
        let printed = ran(&["setup", "--dir", &text(root.path())], 0);
        assert_eq!(printed.matches("unchanged").count(), 3, "{printed}");
    }
}

#[test]
fn setup_checks_every_configuration_first() {
    let root = generated();
    let last = root.path().join("c.example/replica.toml");
    let edited = fs::read_to_string(&last).unwrap().replace("[metrics]", "unknown = 1\n[metrics]");
    fs::write(last, edited).unwrap();
    assert_refused_untouched(root.path(), &["setup", "d.example"], "cannot update");
}
