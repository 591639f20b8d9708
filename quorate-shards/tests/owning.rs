//! Tests hosts that own their shards, and the calls that create, move, restore and delete those.

use crate::parity::{Echo, fill_events};
use quorate::admin::{self, Error, Hosts, Request};
use quorate::{Consistency, Handle, NodeId, Replica, Secret, StartError};
use quorate_rig::machines::Byte;
use quorate_rig::{TIMEOUT, loopback_addresses, until};
use quorate_shards::Host;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;

const SECRET: &str = "the secret of the operators";

/// Four hosts, whose shards count their commands.
struct Site {
    running: BTreeMap<u16, Host>,
    hosts: Hosts,
    addresses: Vec<String>,
    /// The ID of the host that may not lead.
    ineligible: Arc<AtomicU16>,
    root: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let addresses = loopback_addresses(8);
        let hosts = Hosts::new(&addresses[4..], SECRET).with_timeout(TIMEOUT);
        let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let (running, ineligible) = Default::default();
        let mut site = Self { running, hosts, addresses, ineligible, root };
        (1..=4).for_each(|node| site.start(node));
        site
    }

    fn try_start(&self, node: u16) -> Result<Host, StartError> {
        let ineligible = Arc::clone(&self.ineligible);
        let builder = Replica::builder(node)
            .members(&self.addresses[..4])
            .directory(self.path(node, ""))
            .admin(&self.addresses[usize::from(node) + 3], SECRET)
            .leader_eligible(move || ineligible.load(Relaxed) != node);
        Host::start_with(builder, |_, state| {
            fs::create_dir_all(state)?;
            Ok(Box::new(Byte { step: 1, ..Byte::default() }))
        })
    }

    fn start(&mut self, node: u16) {
        self.running.insert(node, self.try_start(node).unwrap());
    }

    fn stop(&mut self, node: u16) {
        self.running.remove(&node);
    }

    fn restart_all(&mut self) {
        self.running.clear();
        (1..=4).for_each(|node| self.start(node));
    }

    fn path(&self, node: u16, name: &str) -> PathBuf {
        self.root.path().join(node.to_string()).join(name)
    }

    fn files(&self, node: u16) -> usize {
        fs::read_dir(self.path(node, "")).unwrap().count()
    }

    fn shard(&self, node: u16, id: u16) -> Handle {
        self.running[&node].handle(id).unwrap().with_timeout(TIMEOUT)
    }

    fn add(&self, node: u16, id: u16) {
        self.shard(node, id).propose(b"").wait().unwrap();
    }

    fn count(&self, node: u16, id: u16) -> u8 {
        self.shard(node, id).query(b"", Consistency::Linearizable).wait().unwrap()[0]
    }

    /// Creates shard 7 on the first three hosts, and counts one command.
    fn with_shard() -> Self {
        let site = Self::new();
        assert_eq!(run(site.hosts.create(7, [1, 2, 3])), Ok(true));
        site.add(1, 7);
        site
    }

    fn backup(&self) -> PathBuf {
        let path = self.root.path().join("backup");
        quorate::backup::write_file(&path, |file| self.shard(1, 7).backup(file)).unwrap();
        path
    }

    fn leaders(&self) -> Vec<usize> {
        let survey = run(self.hosts.survey());
        survey.hosts.values().map(|(_, host)| host.led()).collect()
    }
}

fn run<T>(call: impl Future<Output = T> + Send) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(call)
}

fn refusal(call: impl Future<Output = Result<bool, Error>> + Send) -> String {
    run(call).unwrap_err().to_string()
}

#[test]
fn shards_return_after_a_restart() {
    let mut site = Site::with_shard();
    run(site.hosts.create(9, [2, 3, 4])).unwrap();
    site.restart_all();
    let ids = |host: &Host| Vec::from_iter(host.shards().into_iter().map(|(id, _)| id));
    let listed = Vec::from_iter(site.running.values().map(ids));
    assert_eq!(listed, [&[7][..], &[7, 9], &[7, 9], &[9]]);
    assert_eq!((site.count(3, 7), site.count(4, 9)), (1, 0));
}

#[test]
fn a_shard_is_created_once() {
    let mut site = Site::with_shard();
    assert_eq!(run(site.hosts.create(7, [1, 2, 3])), Ok(false));
    assert!(refusal(site.hosts.create(7, [4])).contains("exists on the hosts 1,2,3"));
    assert!(refusal(site.hosts.create(8, [1, 9])).contains("host 9 is unknown"));
    assert!(refusal(site.hosts.create(20_000, [1])).contains("too large"));

    (1..=3).for_each(|node| site.stop(node));
    assert!(refusal(site.hosts.create(7, [4])).contains("may exist on the silent hosts"));
    assert_eq!(site.files(4), 0);
}

#[test]
fn a_move_leaves_nothing_behind() {
    let mut site = Site::with_shard();
    assert_eq!(run(site.hosts.move_to(7, [2, 3, 4])), Ok(true));
    assert_eq!(run(site.hosts.move_to(7, [2, 3, 4])), Ok(false));
    assert_eq!((site.files(1), site.count(4, 7)), (0, 1));

    run(site.hosts.move_to(7, [1])).unwrap();
    site.restart_all();
    assert_eq!((site.count(1, 7), [2, 3, 4].map(|node| site.files(node))), (1, [0; 3]));
}

#[test]
fn a_shard_moves_off_a_host_that_is_down() {
    let mut site = Site::with_shard();
    site.stop(1);
    run(site.hosts.move_to(7, [2, 3, 4])).unwrap();
    site.start(1);
    assert_eq!(run(site.hosts.move_to(7, [2, 3, 4])), Ok(true));
    assert_eq!((site.files(1), site.count(4, 7)), (0, 1));
}

#[test]
fn a_move_never_costs_the_quorum() {
    let mut site = Site::with_shard();
    site.stop(3);
    let hosts = site.hosts.clone().with_timeout(Duration::from_secs(1));
    run(hosts.move_to(7, [2, 3])).unwrap_err();
    site.add(1, 7);
}

#[test]
fn a_move_repairs_a_lost_disk() {
    let mut site = Site::with_shard();
    site.stop(2);
    fs::remove_dir_all(site.path(2, "")).unwrap();
    site.start(2);
    assert!(refusal(site.hosts.create(7, [1, 2, 3])).contains("host 2 has no replica"));
    run(site.hosts.move_to(7, [1, 2, 3])).unwrap();
    site.stop(1);
    assert_eq!(site.count(2, 7), 1);
}

#[test]
fn a_restore_never_replaces_a_shard() {
    let site = Site::with_shard();
    let backup = site.backup();
    site.add(1, 7);
    assert!(refusal(site.hosts.restore(7, &backup, [1, 2, 3])).contains("delete it first"));

    assert_eq!(run(site.hosts.delete(7)), Ok(true));
    assert_eq!(run(site.hosts.delete(7)), Ok(false));
    assert_eq!([1, 2, 3].map(|node| site.files(node)), [0; 3]);
    assert_eq!(run(site.hosts.restore(7, &backup, [2, 3, 4])), Ok(true));
    site.add(4, 7);
    assert_eq!(run(site.hosts.restore(7, &backup, [2, 3, 4])), Ok(false));
    assert_eq!(site.count(3, 7), 2);
}

#[test]
fn a_bad_backup_leaves_nothing_behind() {
    let site = Site::with_shard();
    let backup = site.backup();
    assert!(refusal(site.hosts.restore(8, &backup, [4])).contains("belongs to shard 7"));
    let bytes = fs::read(&backup).unwrap();
    fs::write(&backup, &bytes[..bytes.len() / 2]).unwrap();
    run(site.hosts.restore(8, &backup, [4])).unwrap_err();
    assert_eq!(site.files(4), 0);
}

#[test]
fn a_deletion_names_a_silent_member() {
    let mut site = Site::with_shard();
    site.stop(3);
    for _ in 0..2 {
        assert!(refusal(site.hosts.delete(7)).contains("may still have a replica"));
    }
    site.start(3);
    run(site.hosts.delete(7)).unwrap();
    assert_eq!(site.files(3), 0);
}

#[test]
fn a_late_deletion_spares_a_member() {
    let site = Site::with_shard();
    let cluster = site.shard(1, 7).status().cluster;
    for (cluster, removed_in) in [(None, None), (cluster, Some(1))] {
        let step = serde_json::json!({ "id": 7, "cluster": cluster, "removed_in": removed_in });
        let request = serde_json::json!({ "host": { "delete": step } });
        let request: Request = serde_json::from_value(request).unwrap();
        let outcome = run(async {
            let stream = tokio::net::TcpStream::connect(&site.addresses[4]).await.unwrap();
            admin::call(stream, &Secret::new(SECRET), &request, TIMEOUT).await.unwrap()
        });
        assert!(outcome.unwrap_err().to_string().contains("has changed"));
    }
    assert_eq!(site.count(1, 7), 1);
}

/// The caller dies after ever longer times, and all hosts restart after each attempt.
fn interrupt(site: &mut Site, call: impl AsyncFn(&Hosts) -> Result<bool, Error>) {
    let mut time = Duration::from_millis(10);
    loop {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        match runtime.block_on(async { tokio::time::timeout(time, call(&site.hosts)).await }) {
            Ok(outcome) => return outcome.map(drop).unwrap(),
            Err(_) => time = time * 3 / 2,
        }
        drop(runtime);
        site.restart_all();
    }
}

#[test]
#[ignore = "slow"]
fn interrupted_calls_continue() {
    let mut site = Site::new();
    interrupt(&mut site, async |hosts| hosts.create(7, [1, 2, 3]).await);
    site.add(1, 7);
    let backup = site.backup();
    interrupt(&mut site, async |hosts| hosts.move_to(7, [2, 3, 4]).await);
    assert_eq!((site.files(1), site.count(4, 7)), (0, 1));
    interrupt(&mut site, async |hosts| hosts.delete(7).await);
    assert_eq!([2, 3, 4].map(|node| site.files(node)), [0; 3]);
    interrupt(&mut site, async |hosts| hosts.restore(7, &backup, [1, 2, 4]).await);
    assert_eq!(site.count(4, 7), 1);
}

#[test]
fn a_start_removes_what_a_crash_has_left() {
    let mut site = Site::with_shard();
    site.stop(1);
    fs::rename(site.path(1, "shard-7"), site.path(1, "shard-7.deleted")).unwrap();
    fs::create_dir_all(site.path(1, "shard-8.restoring/part")).unwrap();
    site.start(1);
    assert_eq!((site.running[&1].shards().len(), site.files(1)), (0, 0));
}

#[test]
fn one_broken_shard_does_not_stop_a_host() {
    let mut site = Site::with_shard();
    run(site.hosts.create(8, [1])).unwrap();
    site.stop(1);
    fs::write(site.path(1, "shard-8.members"), "broken").unwrap();
    site.start(1);
    assert_eq!(site.count(1, 7), 1);
    let verdict = run(site.running[&1].health()).verdict;
    assert!(
        !verdict.ready && verdict.reason.contains("shard 8: this host cannot open"),
        "{verdict:?}"
    );
    assert!(refusal(site.hosts.create(8, [1])).contains("not running"));

    site.stop(1);
    fs::write(site.path(1, "shard-7.members"), "broken").unwrap();
    assert!(site.try_start(1).unwrap_err().to_string().contains("corrupt"));
}

#[test]
fn a_program_keeps_the_shards_that_it_opens() {
    let addresses = loopback_addresses(2);
    let builder = Replica::builder(1).members(&addresses[..1]).admin(&addresses[1], SECRET);
    let host = Host::start(builder.storage_backend(quorate::options::StorageBackend::Memory));
    host.as_ref().unwrap().open(7, Echo).unwrap();
    assert!(refusal(Hosts::new(&addresses[1..], SECRET).delete(7)).contains("Host::start_with"));
}

#[test]
#[ignore = "slow"]
fn leaders_spread_after_a_restart() {
    let mut site = Site::new();
    (0..9).for_each(|id| assert!(run(site.hosts.create(id, [1, 2, 3])).unwrap()));
    let until_led = |site: &Site, counts: [usize; 3]| {
        until("the leaders are spread", || {
            std::thread::sleep(Duration::from_millis(100));
            let mut led = site.leaders();
            led[..2].sort_unstable();
            led[..3] == counts
        });
    };
    until_led(&site, [3, 3, 3]);
    site.stop(3);
    site.start(3);
    until_led(&site, [3, 3, 3]);

    site.ineligible.store(3, Relaxed);
    until_led(&site, [4, 5, 0]);
    site.ineligible.store(0, Relaxed);
    until_led(&site, [3, 3, 3]);
    assert!(site.running[&3].shards().iter().any(|(_, it)| it.leader() == Some(NodeId(3))));
}

#[test]
fn shards_share_the_memory_for_events() {
    let builder = Replica::builder(1)
        .members(loopback_addresses(1))
        .storage_backend(quorate::options::StorageBackend::Memory)
        .adjust(|options| options.event_bytes_max = Some(4 << 20));
    let host = Host::start_with(builder, |_, _| Ok(Box::new(Echo))).unwrap();
    let shards = [0, 1, 2, 3].map(|id| host.open(id, Echo).inspect(quorate_rig::init).unwrap());
    assert!((1 << 19..=1 << 20).contains(&fill_events(&shards[0])));
}
