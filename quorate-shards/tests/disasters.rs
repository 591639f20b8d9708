//! Tests that a drill harms nothing and a disaster leaves one cluster, both for single replicas and
//! for shards (rule N11).

use quorate::repair::Recovery;
use quorate::status::Problem;
use quorate::{Builder, Handle, Replica};
use quorate_rig::machines::Byte;
use quorate_rig::{loopback_addresses, random, until};
use quorate_shards::Host;
use std::any::Any;
use std::path::{Path, PathBuf};

/// A replica, and what keeps it running.
struct Running {
    handle: Handle,
    _process: Box<dyn Any>,
}

impl Running {
    fn has_retired(&self) -> bool {
        matches!(self.handle.status().problem, Some(Problem::Retired { .. }))
    }

    fn await_write(&self) {
        until("a write", || self.handle.propose(b"x").wait().is_ok());
    }

    fn await_retirement(&self) {
        until("it retires", || self.has_retired());
    }
}

/// The directories of a stopped cluster of three, and a backup of it.
struct Site {
    has_shards: bool,
    root: tempfile::TempDir,
    addresses: Vec<String>,
    backup: Vec<u8>,
}

fn sites() -> impl Iterator<Item = Site> {
    [false, true].into_iter().map(|has_shards| {
        let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut site = Site { has_shards, root, addresses: loopback_addresses(3), backup: vec![] };
        let replicas = [1, 2, 3].map(|node| site.start("old", node));
        quorate_rig::init(&replicas[0].handle);
        replicas.iter().for_each(Running::await_write);
        replicas[0].handle.backup(&mut site.backup).unwrap();
        site
    })
}

impl Site {
    fn host_directory(&self, name: &str, node: u16) -> PathBuf {
        self.root.path().join(format!("{name}-{node}"))
    }

    fn directory(&self, name: &str, node: u16) -> PathBuf {
        self.host_directory(name, node).join(if self.has_shards { "shard-7" } else { "" })
    }

    fn builder(node: u16, addresses: &[String], directory: &Path) -> Builder {
        let builder = Replica::builder(node).members(addresses).directory(directory);
        builder.secret("the secret of the replicas").segment_bytes(1 << 20)
    }

    fn start_among(&self, name: &str, node: u16, addresses: &[String]) -> Running {
        let builder = Self::builder(node, addresses, &self.host_directory(name, node));
        if self.has_shards {
            let host = Host::start(builder).unwrap();
            Running { handle: host.open(7, Byte::default()).unwrap(), _process: Box::new(host) }
        } else {
            let replica = builder.start(Byte::default()).unwrap();
            Running { handle: replica.handle(), _process: Box::new(replica) }
        }
    }

    fn start(&self, name: &str, node: u16) -> Running {
        self.start_among(name, node, &self.addresses)
    }

    fn recover_copy(&self, node: u16) {
        let copy = self.directory("new", node);
        std::fs::create_dir_all(&copy).unwrap();
        for file in std::fs::read_dir(self.directory("old", node)).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
        Recovery::plan(&copy, &[]).unwrap().carry_out(random() | 1).unwrap();
    }
}

#[test]
fn drill_is_harmless() {
    for site in sites() {
        for copied in [1, 3] {
            site.recover_copy(copied);
            let mut addresses = site.addresses.clone();
            addresses[usize::from(copied) - 1] = loopback_addresses(1).remove(0);
            let drill = site.start_among("new", copied, &addresses);
            drill.await_write();

            // The copy gets to connect before its original does.
            let others = [2, 4 - copied].map(|node| site.start("old", node));
            others.iter().for_each(Running::await_write);
            let original = site.start("old", copied);
            original.await_write();
            assert!(!others.iter().chain([&original, &drill]).any(Running::has_retired));
        }
    }
}

#[test]
fn recovery_retires_the_old_majority() {
    for site in sites() {
        site.recover_copy(3);
        let old = [1, 2].map(|node| site.start("old", node));
        old[0].await_write();
        let new = site.start("new", 3);
        old.iter().for_each(Running::await_retirement);
        new.await_write();
    }
}

#[test]
fn restore_retires_the_old_majority() {
    for site in sites() {
        let addresses = [&site.addresses[..1], &loopback_addresses(2)].concat();
        // The member that creates the cluster has not seen the backup.
        let restored = Site::builder(2, &addresses, &site.directory("new", 2));
        restored.restore(&site.backup[..]).unwrap();
        let new = [1, 2, 3].map(|node| site.start_among("new", node, &addresses));
        quorate_rig::init(&new[0].handle);
        new[0].await_write();

        // Their IDs are in use again, on other hosts.
        [2, 3].map(|node| site.start("old", node)).iter().for_each(Running::await_retirement);
        new.iter().for_each(Running::await_write);
    }
}

#[test]
fn second_recovery_yields() {
    for (site, [first, second]) in sites().zip([[1, 2]; 2]).chain(sites().zip([[3, 1]; 2])) {
        [first, second].into_iter().for_each(|node| site.recover_copy(node));
        site.start("new", first).await_write();

        // They only meet later.
        let second = site.start("new", second);
        second.await_write();
        let first = site.start("new", first);
        second.await_retirement();
        first.await_write();
    }
}

#[test]
fn retired_replica_tells_the_others() {
    for (site, [told, other]) in sites().zip([[2, 3]; 2]).chain(sites().zip([[3, 2]; 2])) {
        site.recover_copy(1);
        let (new, told) = (site.start("new", 1), site.start("old", told));
        told.await_retirement();
        drop(new);
        site.start("old", other).await_retirement();
    }
}
