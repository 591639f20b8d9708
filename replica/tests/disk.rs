//! Disks without space, and disks that hang.

use quorate_consensus::{Nanos, NodeId, Slot};
use quorate_pmem_log::{Area, MappedMedium, Medium, MediumKind, Profile};
use quorate_replica::{Consistency, LeaderEligibility, Node, NodeOptions, Runner};
use quorate_rig::machines::Counter;
use quorate_rig::{Driven, Start, Turns, members, until};
use quorate_transport::memory::MemoryNetwork;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Files on a disk with faults.
#[derive(Clone, Debug)]
struct Disk {
    files: Arc<MappedMedium>,
    faults: Arc<Faults>,
}

#[derive(Debug, Default)]
struct Faults {
    is_full: AtomicBool,
    /// Syncs do not return.
    hangs: AtomicBool,
    has_hung: AtomicBool,
}

#[derive(Debug)]
struct File {
    area: Arc<dyn Area>,
    faults: Arc<Faults>,
}

impl Disk {
    fn new(faults: &Arc<Faults>) -> Arc<Self> {
        Arc::new(Self { files: Arc::new(MappedMedium::memory()), faults: Arc::clone(faults) })
    }

    fn file(&self, area: Arc<dyn Area>) -> Arc<dyn Area> {
        Arc::new(File { area, faults: Arc::clone(&self.faults) })
    }
}

impl Medium for Disk {
    fn profile(&self) -> Profile {
        Profile { kind: MediumKind::File, sync_thread: true, ..self.files.profile() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.files.names()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Area>> {
        Ok(self.file(self.files.open(name)?))
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        Ok(self.file(self.files.create(name, bytes)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }
}

impl Area for File {
    fn bytes(&self) -> u64 {
        self.area.bytes()
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.area.read(offset, into)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.faults.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.area.write(offset, bytes)
    }

    fn persist(&self, offset: u64, bytes: u64) -> io::Result<()> {
        while self.faults.hangs.load(Ordering::Relaxed) {
            self.faults.has_hung.store(true, Ordering::Relaxed);
            std::thread::park_timeout(Duration::from_millis(1));
        }
        self.area.persist(offset, bytes)
    }
}

#[test]
fn replicas_report_full_disks_until_there_is_space() {
    let network = MemoryNetwork::new(1);
    let faults = Arc::<Faults>::default();
    let nodes = members().into_iter().map(|node: NodeId| {
        let medium = Disk::new(&faults);
        Start { medium, ..Start::of(node) }.node_in(&network, Counter::default())
    });
    let mut cluster = Driven::new(nodes.collect::<Vec<Node>>(), Nanos::from_millis(1));
    cluster.until("a leader", |cluster| cluster.leader().is_some());

    faults.is_full.store(true, Ordering::Relaxed);
    let leader = cluster.leader().unwrap();
    let write = cluster.node(leader).handle().propose(b"add");
    let reports = |cluster: &Driven| {
        let count =
            |at: &usize| cluster.node(*at).status().unhealthy_reason.contains("cannot grow");
        (0..3).filter(count).count()
    };
    cluster.until("reports of all replicas", |cluster| reports(cluster) == 3);
    for _ in 0..3_000 {
        cluster.turn();
        assert_eq!(reports(&cluster), 3);
    }

    faults.is_full.store(false, Ordering::Relaxed);
    cluster.until("healthy replicas", |cluster| reports(cluster) == 0);
    cluster.until("a leader", |cluster| cluster.leader().is_some());
    // Whether or not it was rejected, it has an outcome.
    drop(write);
}

// Rule P9.
#[test]
fn leader_serves_while_its_fsync_hangs() {
    /// Ends the hang before the replicas stop, also after a panic.
    struct Repair(Arc<Faults>);

    impl Drop for Repair {
        fn drop(&mut self) {
            self.0.hangs.store(false, Ordering::Relaxed);
        }
    }

    let (network, faults) = (MemoryNetwork::new(1), Arc::<Faults>::default());
    let start = |node: NodeId| {
        let mut start = Start::at_random(node);
        if node == NodeId(1) {
            start.medium = Disk::new(&faults);
        }
        start.options.leader_eligible = LeaderEligibility::new(move || node == NodeId(1));
        // A starved machine must not cause an election: the leader could not promise.
        start.options.consensus.election_timeout_min = Nanos::from_millis(1_000);
        start.options.consensus.election_timeout_max = Nanos::from_millis(1_100);
        Runner::start(start.node_in(&network, Counter::default()), Duration::ZERO).unwrap()
    };
    let replicas: Vec<Runner> = members().into_iter().map(start).collect();
    let leader = replicas[0].handle();
    until("a leader", || leader.leader() == Some(NodeId(1)));
    let mut count = 0;
    let mut write = || {
        count += 1;
        assert_eq!(leader.propose(b"add").wait().unwrap(), count.to_string());
    };

    let repair = Repair(Arc::clone(&faults));
    faults.hangs.store(true, Ordering::Relaxed);
    until("an fsync that hangs", || {
        write();
        faults.has_hung.load(Ordering::Relaxed)
    });
    (0..100).for_each(|_| write());
    leader.query(b"", Consistency::Linearizable).wait().unwrap();

    let flushes = leader.status().log.flushes;
    drop(repair);
    until("further fsyncs", || {
        write();
        leader.status().log.flushes > flushes + 100
    });
}

#[test]
fn the_scrub_reports_damage_while_the_replica_runs() {
    let network = MemoryNetwork::new(1);
    let medium = Disk::new(&Arc::default());
    let mut start = Start { medium: medium.clone(), ..Start::of(NodeId(1)) };
    start.options = NodeOptions::new(NodeId(1), vec![NodeId(1)], 1);
    start.options.scrub_interval = Duration::from_millis(10);
    let mut cluster =
        Driven::new([start.node_in(&network, Counter::default())], Nanos::MILLISECOND);
    let worker = cluster.node(0).checkpoint_steps();
    let counters = |cluster: &Driven| {
        worker.step();
        cluster.node(0).status().counters
    };
    cluster.until("a leader", |cluster| cluster.node(0).status().commit_slot > Slot::ZERO);
    let passes = counters(&cluster).scrub_passes;
    cluster.until("two passes", |cluster| counters(cluster).scrub_passes > passes + 1);
    assert_eq!(counters(&cluster).scrub_damage, 0);

    medium.open("segment-0000000000000001").unwrap().write(64, &[0xff; 8192]).unwrap();
    cluster.until("the damage is found", |cluster| counters(cluster).scrub_damage > 0);
}
