//! Tests which checkpoints the worker keeps, and how it resumes a transfer.

use super::*;
use crate::checkpoint::CheckpointSteps;
use quorate_consensus::{Configuration, Configurations, Incarnation, Member};
use quorate_pmem_log::{BlockEncoder, FileMedium, MappedMedium};
use quorate_transport::Wake;

struct NoWake;

impl Wake for NoWake {
    fn wake(&self) {}
}

fn id(slot: u64) -> CheckpointId {
    CheckpointId { slot: Slot(slot), digest: slot, cluster: 7 }
}

fn source(slot: u64) -> Source {
    let voter = |node| Member { node: NodeId(node), incarnation: Incarnation(9) };
    let voters = Configuration::of_voters(1, (1..=3).map(voter).collect());
    Source::new(Preamble::empty(id(slot), Configurations::new(voters)), CheckpointView::EMPTY)
}

/// A worker whose jobs return the slots of the installed checkpoints.
struct Rig(CheckpointSteps);

impl Rig {
    fn new(keep: usize, purpose: Purpose) -> Self {
        let store = CheckpointStore::open(Arc::new(MappedMedium::memory()), keep).unwrap();
        Self(CheckpointSteps::new(store, purpose, Arc::new(NoWake)).0)
    }

    fn installed(&self) -> Vec<u64> {
        self.0.summary().installed.iter().map(|found| found.id.slot.0).collect()
    }

    fn begin(&self, job: Job) -> Vec<u64> {
        assert!(self.0.submit(job));
        self.0.step();
        self.installed()
    }

    fn finish(&self) -> Vec<u64> {
        while self.0.is_due() {
            self.0.step();
        }
        while self.0.poll().is_some() {}
        self.installed()
    }

    fn begin_taking(&self, slot: u64, now_ms: u64) -> Vec<u64> {
        let now = Nanos::from_millis(now_ms);
        self.begin(Job::Take { id: id(slot), source: source(slot), replaces_log: false, now })
    }

    fn take(&self, slot: u64, now_ms: u64) -> Vec<u64> {
        self.begin_taking(slot, now_ms);
        self.finish()
    }

    /// Peer `node` requests the newest checkpoint, provided that it is at or above slot
    /// `at_least`.
    fn read(&self, node: u16, at_least: u64, now_ms: u64) {
        let to = NodeId(node);
        let at_least = Slot(at_least);
        let now = Nanos::from_millis(now_ms);
        self.begin(Job::Read { to, cluster: 7, at_least, want: None, bytes_max: 1 << 20, now });
        self.finish();
    }
}

#[test]
fn a_checkpoint_in_transfer_is_kept_for_30_seconds() {
    let rig = Rig::new(2, Purpose::All);
    rig.take(10, 1_000);
    rig.read(2, 10, 2_000);
    rig.take(20, 3_000);
    assert_eq!(rig.take(30, 4_000), [10, 20, 30]);
    assert_eq!(rig.take(40, 33_000), [30, 40]);

    // Each peer pins one checkpoint.
    for (node, slot) in [(3, 50), (2, 60), (2, 70)] {
        rig.take(slot, 34_000);
        rig.read(node, slot, 34_000);
    }
    rig.take(80, 34_000);
    assert_eq!(rig.take(90, 34_000), [50, 70, 80, 90]);

    // Only the two that were read last are kept.
    rig.read(4, 90, 34_000);
    rig.take(100, 34_000);
    assert_eq!(rig.take(110, 34_000), [70, 90, 100, 110]);
}

// Rule K8.
#[test]
fn a_checkpoint_in_memory_is_removed_before_the_next_one_unless_it_is_being_read() {
    let rig = Rig::new(1, Purpose::OnDemand);
    rig.take(10, 1_000);
    rig.read(2, 10, 1_000);
    assert_eq!(rig.take(20, 1_000), [10, 20]);

    // The peer has restored the first one, and is too far behind again.
    rig.read(2, 30, 1_000);
    assert!(rig.begin_taking(30, 1_000).is_empty());
    assert_eq!(rig.finish(), [30]);

    let blocks = Bytes::new();
    let now = Nanos(0);
    assert!(
        rig.begin(Job::Write { id: id(40), first: 0, count: 1, blocks, replaces_own: false, now })
            .is_empty()
    );
}

// Rule K6.
#[test]
fn a_received_checkpoint_without_a_certificate_is_installed_after_a_crash() {
    let memory = || Arc::new(MappedMedium::memory());
    let store =
        |medium: &Arc<MappedMedium>| CheckpointStore::open(Arc::clone(medium) as _, 2).unwrap();
    let mut source = store(&memory());
    let mut writer = source.create(id(12)).unwrap();
    writer.write(&[7; 1000]).unwrap();
    let checkpoint = source.install(writer.finish().unwrap(), Slot(1)).unwrap();
    let blocks = source.blocks(&checkpoint, 0, usize::MAX).unwrap();

    // The receiver crashes before it writes the certificate.
    let here = memory();
    store(&here).receive(id(12)).unwrap().take(&blocks).unwrap();
    let (steps, _) = CheckpointSteps::new(store(&here), Purpose::All, Arc::new(NoWake));
    let begun = steps.summary().partial;
    assert_eq!(begun, Some((id(12), checkpoint.blocks)), "all blocks are here");

    // The source has no further block, so it starts over.
    let now = Nanos::from_millis(1);
    steps.submit(Job::Write {
        id: id(12),
        first: 0,
        count: 1,
        blocks: blocks.into(),
        replaces_own: false,
        now,
    });
    steps.step();
    let Some(Done::Written { result, .. }) = steps.poll() else { panic!("nothing was done") };
    assert_eq!(result.unwrap().map(|installed| installed.id), Some(id(12)));
    assert_eq!(steps.summary().installed.len(), 1);
}

#[test]
fn oversized_transfer_writes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let medium = Arc::new(FileMedium::open(directory.path()).unwrap());
    let store = CheckpointStore::open(medium, 2).unwrap();
    let rig = Rig(CheckpointSteps::new(store, Purpose::All, Arc::new(NoWake)).0);
    rig.take(10, 1_000);

    let send_first_block = |image_bytes| {
        let mut encoder = BlockEncoder::new(id(20), image_bytes);
        let blocks = encoder.blocks(0, BLOCK_BYTES, |_, _| Ok(())).unwrap().into();
        let count = encoder.count();
        rig.begin(Job::Write {
            id: id(20),
            first: 0,
            count,
            blocks,
            replaces_own: false,
            now: Nanos(0),
        });
        let Some(Done::Written { next, result, .. }) = rig.0.poll() else { panic!("no result") };
        (next, result.err().map(|error| error.to_string()))
    };
    let (next, error) = send_first_block(1 << 60);
    assert!(next == 0 && error.unwrap().contains("MiB are free"));
    assert_eq!(rig.installed(), [10]);
    assert_eq!(send_first_block(1 << 20), (1, None));
}

#[test]
fn transfer_causes_no_errors() {
    let rig = Rig::new(2, Purpose::All);
    rig.begin_taking(10, 0);
    // A reply from the middle of an earlier attempt arrives first.
    let mut encoder = BlockEncoder::new(id(20), 1 << 20);
    encoder.blocks(0, BLOCK_BYTES, |_, _| Ok(())).unwrap();
    let blocks = encoder.blocks(1, BLOCK_BYTES, |_, _| Ok(())).unwrap().into();
    let count = encoder.count();
    let job =
        Job::Write { id: id(20), first: 1, count, blocks, replaces_own: false, now: Nanos(0) };
    rig.0.worker.lock().run(job);
    assert!(matches!(rig.0.poll(), Some(Done::Superseded)));
    assert!(matches!(rig.0.poll(), Some(Done::Written { next: 0, result: Ok(None), .. })));
}
