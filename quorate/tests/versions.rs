//! Tests application versions with a raw state machine (rules V2, V4 and V5).

use quorate::errors::NodeError;
use quorate::members::{Address, MemberChange};
use quorate::options::{PROTOCOL_FIRST, PROTOCOL_NEWEST};
use quorate::repair::Recovery;
use quorate::replay::{Replay, Target};
use quorate::status::Problem;
use quorate::{
    Builder, BytesMut, CheckpointView, Consistency, Context, Failure, NodeId, Reason, Replica,
    StartError, StateMachine,
};
use quorate_rig::{loopback_addresses, until};
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// A release that supports these versions. It replies with the active version, and panics if it is
/// asked to apply or restore anything that it doesn't support.
struct Release(RangeInclusive<u32>);

impl StateMachine for Release {
    fn apply(&mut self, context: &Context, _: &[u8], reply: &mut BytesMut) {
        assert!(self.0.contains(&context.version));
        reply.extend_from_slice(&[context.version as u8]);
    }

    fn query(&self, context: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&[context.version as u8]);
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(move |out| write!(out, "{version}")))
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        assert!(self.0.contains(&version));
        assert_eq!(io::read_to_string(image)?, version.to_string());
        Ok(())
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.0.clone()
    }
}

struct Site {
    directory: tempfile::TempDir,
    addresses: Vec<String>,
    initial_members: usize,
}

impl Site {
    fn new(initial_members: usize) -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        Self { directory, addresses: loopback_addresses(3), initial_members }
    }

    fn path(&self, node: u16) -> PathBuf {
        self.directory.path().join(node.to_string())
    }

    fn builder(&self, node: u16) -> Builder {
        let members = &self.addresses[..self.initial_members.max(node.into())];
        Replica::builder(node).members(members).directory(self.path(node)).segment_bytes(64 << 10)
    }

    fn start(&self, node: u16, versions: RangeInclusive<u32>) -> Replica {
        let replica = self.builder(node).start(Release(versions)).unwrap();
        if node == 1 {
            crate::init(&replica);
        }
        replica
    }

    /// Creates the cluster with a release that only has version 1, and then starts `versions`.
    fn upgraded<const N: usize>(&self, versions: RangeInclusive<u32>) -> [Replica; N] {
        let first: [Replica; N] = std::array::from_fn(|at| self.start(at as u16 + 1, 1..=1));
        assert!(first.iter().all(|replica| active(replica) == 1));
        drop(first);
        std::array::from_fn(|at| self.start(at as u16 + 1, versions.clone()))
    }

    fn add_learner(&self, leader: &Replica, node: u16) {
        let peer = self.addresses[usize::from(node) - 1].clone();
        let learner = MemberChange::Learner(Address { node: node.into(), peer, client: "".into() });
        leader.handle().change_member(learner).wait().unwrap();
    }
}

fn active(replica: &Replica) -> u8 {
    replica.ready().wait().unwrap();
    replica.handle().propose(b"").wait().unwrap()[0]
}

fn activate(replica: &Replica, version: u32) -> Result<(), Failure> {
    replica.ready().wait().unwrap();
    replica.handle().activate(version).wait()
}

fn trim_log(replica: &Replica) {
    let first = replica.handle().applied_slot();
    until("a trimmed log", || {
        replica.handle().propose(&[0; 32 << 10]).wait().unwrap();
        replica.handle().checkpoint().wait().unwrap();
        replica.status().checkpoints.log_first > first
    });
}

#[track_caller]
fn assert_needs(replica: &Replica, version: u32) {
    let failure = replica.ready().wait().unwrap_err();
    let Failure::Rejected(Reason::UnsupportedVersion(error)) = failure else { panic!("{failure}") };
    assert_eq!(error.needed, version);
    assert_eq!(replica.status().problem, Some(Problem::UnsupportedVersion(error)));
    replica.handle().query(b"", Consistency::Stale).wait().unwrap_err();
}

#[track_caller]
fn assert_refused(started: Result<Replica, StartError>, version: u32) {
    match started {
        Err(StartError::Node(NodeError::UnsupportedVersion(it))) => assert_eq!(it.needed, version),
        other => panic!("{other:?}"),
    }
}

#[test]
fn activation_needs_every_member() {
    let site = Site::new(2);
    let voters = site.upgraded::<2>(1..=2);
    let learner = site.start(3, 1..=1);
    assert_eq!(active(&voters[0]), 1);
    site.add_learner(&voters[0], 3);

    let not_upgraded =
        Reason::NotUpgraded { node: NodeId(3), supported: (1..=1).into(), version: 2 };
    for replica in [&voters[0], &voters[1], &learner] {
        assert_eq!(activate(replica, 2), Err(Failure::Rejected(not_upgraded.clone())));
    }

    // An upgraded member that is down may come back with the old release.
    drop(learner);
    let learner = site.start(3, 1..=2);
    learner.ready().wait().unwrap();
    drop(learner);
    let is_down = |voter: &Replica| voter.status().peers.iter().any(|peer| peer.outdated);
    until("the learner is down", || voters.iter().all(is_down));
    let outcome = voters[0].handle().with_timeout(Duration::from_secs(1)).activate(2).wait();
    assert_eq!(outcome, Err(Failure::Rejected(Reason::VersionsUnknown(NodeId(3)))));
    assert_eq!(active(&voters[1]), 1);

    let learner = site.start(3, 1..=2);
    activate(&learner, 2).unwrap();
    assert_eq!(learner.status().application_version, 2);
    assert_eq!(voters.each_ref().map(active), [2, 2]);
}

#[test]
fn version_never_decreases() {
    let site = Site::new(1);
    let [replica] = site.upgraded(1..=3);
    activate(&replica, 3).unwrap();
    activate(&replica, 3).unwrap();
    assert_eq!(activate(&replica, 2), Err(Failure::Rejected(Reason::NewerVersionActive(3))));
    assert_eq!(active(&replica), 3);

    drop(replica);
    assert_refused(site.builder(1).start(Release(1..=2)), 3);
    let replay = Replay::open(&site.path(1), Release(1..=2), Target::End);
    let error = replay.and_then(|mut it| it.run(&mut |_| {})).unwrap_err().to_string();
    assert!(error.contains("version 3 is required"), "{error}");
}

#[test]
fn old_release_cannot_join() {
    let site = Site::new(1);
    let [leader] = site.upgraded(1..=2);
    activate(&leader, 2).unwrap();

    let from_log = site.start(2, 1..=1);
    site.add_learner(&leader, 2);
    assert_needs(&from_log, 2);
    let promotion = leader.handle().with_timeout(Duration::from_millis(500));
    let failure = promotion.add_member(2, &site.addresses[1]).wait().unwrap_err().to_string();
    assert!(failure.contains("replica 2 only supports application version 1"), "{failure}");

    drop(from_log);
    let leader = {
        drop(leader);
        let builder = site.builder(1).adjust(|options| options.log_tail_bytes = 0);
        builder.start(Release(1..=2)).unwrap()
    };
    leader.ready().wait().unwrap();
    trim_log(&leader);
    let from_checkpoint = site.start(3, 1..=1);
    site.add_learner(&leader, 3);
    assert_needs(&from_checkpoint, 2);
    assert_eq!(from_checkpoint.status().checkpoints.bad, 0);

    drop(from_checkpoint);
    assert_eq!(active(&site.start(3, 1..=2)), 2);
}

#[test]
fn old_version_can_be_dropped() {
    let site = Site::new(1);
    let crashing = || site.builder(1).adjust(|options| options.stop_timeout = Duration::ZERO);
    assert_eq!(active(&crashing().start(Release(1..=1)).inspect(crate::init).unwrap()), 1);
    activate(&crashing().start(Release(1..=2)).unwrap(), 2).unwrap();

    // Without a checkpoint, the replica would have to replay commands from version 1.
    assert_needs(&site.start(1, 2..=3), 1);

    site.start(1, 1..=2).ready().wait().unwrap();
    assert_refused(site.builder(1).start(Release(3..=3)), 2);
    assert_eq!(active(&site.start(1, 2..=3)), 2);
}

#[test]
fn new_member_skips_dropped_versions() {
    let site = Site::new(1);
    let [leader] = site.upgraded(1..=2);

    // This one joins before there is any state that it could run.
    let early = site.start(2, 2..=2);
    site.add_learner(&leader, 2);
    until("a report", || matches!(early.status().problem, Some(Problem::UnsupportedVersion(_))));
    activate(&leader, 2).unwrap();
    assert_eq!(active(&early), 2);

    let late = site.start(3, 2..=2);
    leader.handle().add_member(3, &site.addresses[2]).wait().unwrap();
    assert_eq!(active(&late), 2);
    assert_eq!(leader.status().checkpoints.log_first.0, 1);
}

#[test]
fn new_cluster_starts_at_the_newest_common_version() {
    let site = Site::new(2);
    let replicas = [site.start(1, 1..=4), site.start(2, 2..=3)];
    assert_eq!(replicas.each_ref().map(active), [3, 3]);
}

#[test]
fn old_release_reports_a_newer_first_version() {
    let site = Site::new(1);
    let leader = site.start(1, 1..=2);
    assert_eq!(active(&leader), 2);
    let old = site.start(2, 1..=1);
    site.add_learner(&leader, 2);
    assert_needs(&old, 2);
    drop(old);
    assert_eq!(active(&site.start(2, 1..=2)), 2);
}

#[test]
fn backup_keeps_the_version() {
    let source = Site::new(1);
    let [replica] = source.upgraded(1..=3);
    activate(&replica, 2).unwrap();
    let mut backup = Vec::new();
    replica.handle().backup(&mut backup).unwrap();
    let error = quorate::backup::load(&backup[..], &mut Release(1..=1)).unwrap_err().to_string();
    assert!(error.contains("version 2 is required"), "{error}");

    // The replica that writes the bootstrap record does not have the backup.
    let site = Site::new(2);
    site.builder(2).restore(&backup[..]).unwrap();
    assert_refused(site.builder(2).start(Release(1..=1)), 2);
    let replicas = [1, 2].map(|node| site.start(node, 1..=3));
    assert_eq!(replicas.each_ref().map(active), [2, 2]);
}

#[test]
fn recovery_keeps_the_versions() {
    let site = Site::new(2);
    let replicas = [1, 2].map(|node| site.start(node, 2..=3));
    activate(&replicas[0], 3).unwrap();
    until("the newest protocol", || replicas[0].status().protocol == PROTOCOL_NEWEST);
    drop(replicas);

    Recovery::plan(&site.path(1), &[]).unwrap().carry_out(7).unwrap();
    // This would start with a lower protocol version, if the recovery had reset it.
    let limited = site.builder(1).adjust(|options| options.protocol = PROTOCOL_FIRST);
    assert!(matches!(
        limited.start(Release(2..=3)),
        Err(StartError::Node(NodeError::Protocol { .. }))
    ));
    assert_eq!(active(&site.start(1, 2..=3)), 3);
}

/// A release may bring a newer Quorate with it, whose protocol would prevent the rollback.
#[test]
fn protocol_waits_for_the_activation() {
    let site = Site::new(1);
    let older = site.builder(1).adjust(|options| options.protocol = PROTOCOL_FIRST);
    older.start(Release(1..=1)).inspect(crate::init).unwrap().ready().wait().unwrap();

    let replica = site.start(1, 1..=2);
    replica.ready().wait().unwrap();
    let start = std::time::Instant::now();
    until("several heartbeats", || {
        assert_eq!(replica.status().protocol, PROTOCOL_FIRST);
        start.elapsed() > Duration::from_millis(200)
    });

    activate(&replica, 2).unwrap();
    until("the newest protocol", || replica.status().protocol == PROTOCOL_NEWEST);
}

// Rule V6.
#[test]
fn log_format_waits_for_the_activation() {
    let site = Site::new(1);
    let format = || {
        let superblock = std::fs::read(site.directory.path().join("1/superblock")).unwrap();
        let copies = superblock.chunks(superblock.len() / 2);
        copies.map(|copy| u32::from_le_bytes(copy[8..12].try_into().unwrap())).max().unwrap()
    };
    let older = site.builder(1).adjust(|options| options.protocol = PROTOCOL_FIRST);
    older.start(Release(1..=1)).inspect(crate::init).unwrap().ready().wait().unwrap();

    let replica = site.start(1, 1..=2);
    replica.ready().wait().unwrap();
    replica.handle().checkpoint().wait().unwrap();
    assert_eq!(format(), 5);

    activate(&replica, 2).unwrap();
    until("the log is migrated", || format() == 6);
}

#[test]
fn invalid_range_is_refused() {
    let site = Site::new(1);
    for versions in [0..=1, RangeInclusive::new(2, 1)] {
        let error = site.builder(1).start(Release(versions)).unwrap_err().to_string();
        assert!(error.contains("the oldest must be at least 1"), "{error}");
    }
}
