//! Tests that a broken replica is given neither a vote nor the leadership.

use super::wait;
use quorate::admin::{self, Error, Reply, Request};
use quorate::members::{Address, MemberChange, ReconfigurationError};
use quorate::status::Notification;
use quorate::{BytesMut, Context, Handle, NodeId, Replica, StateMachine};
use quorate_rig::{TIMEOUT, until};
use quorate_support::network::MemoryNetwork;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const LEARNER: u16 = 4;
const FOREVER: u64 = u64::MAX;

/// Takes this many milliseconds for each command. A change also affects the running command.
#[derive(Clone, Default)]
struct Delay(Arc<AtomicU64>);

impl StateMachine for Delay {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(self.0.load(Ordering::Relaxed)) {
            sleep(Duration::from_millis(1));
        }
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    HungApply,
    DeletedDirectory,
}

const FAULTS: [Fault; 2] = [Fault::HungApply, Fault::DeletedDirectory];

/// Three voters and a learner. Replica 1 leads, and replica 2 is the preferred successor.
struct Cluster {
    replicas: Vec<Option<Replica>>,
    delays: [Delay; 4],
    root: TempDir,
}

impl Cluster {
    /// The election timeout is long, so that a busy host does not change the leader.
    fn start() -> Self {
        Self::with(Duration::from_secs(1))
    }

    fn with(election_timeout: Duration) -> Self {
        let (root, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(1));
        let delays = <[Delay; 4]>::default();
        let start = |(node, delay): (u16, &Delay)| {
            let peers: Vec<_> = (1..=LEARNER).filter(|it| *it != node).map(NodeId).collect();
            let builder = Replica::builder(node)
                .members((1..=node.max(3)).map(|node| address(node).peer))
                .transport(Box::new(network.endpoint(NodeId(node), &peers)))
                .directory(root.path().join(node.to_string()))
                .segment_bytes(1 << 20)
                .adjust(move |options| {
                    options.priority = 100 - node as u8;
                    options.election_timeout_min = election_timeout;
                });
            builder.start(delay.clone()).ok()
        };
        let replicas = (1..).zip(&delays).map(start).collect();
        let cluster = Self { replicas, delays, root };
        quorate_rig::init(&cluster.handle(1));
        cluster.handle(1).change_member(MemberChange::Learner(address(LEARNER))).wait().unwrap();
        (1..=LEARNER).for_each(|node| cluster.handle(node).ready().wait().unwrap());
        cluster.lead(1);
        cluster.handle(1).safe_to_stop().wait().unwrap();
        cluster
    }

    fn handle(&self, node: u16) -> Handle {
        self.replicas[usize::from(node) - 1].as_ref().unwrap().handle().with_timeout(TIMEOUT)
    }

    fn lead(&self, node: u16) {
        until("the wanted leader", || {
            let leader = wait("a leader", || self.handle(node).leader());
            if leader.0 != node {
                let _ = self.handle(leader.0).transfer(Some(NodeId(node))).wait();
            }
            leader.0 == node
        });
    }

    fn delay(&self, node: u16, milliseconds: u64) {
        self.delays[usize::from(node) - 1].0.store(milliseconds, Ordering::Relaxed);
    }

    /// Returns once the replica has noticed the fault, and has had time to tell its peers.
    fn inflict(&self, node: u16, fault: Fault) {
        match fault {
            Fault::HungApply => self.delay(node, FOREVER),
            Fault::DeletedDirectory => {
                std::fs::remove_dir_all(self.root.path().join(node.to_string())).unwrap();
            }
        }
        self.handle(3).propose(b"+").wait().unwrap();
        until("the problem", || self.handle(node).report().problem.is_some());
        sleep(Duration::from_millis(500));
    }

    fn transfer(&self, to: Option<u16>) -> Result<Reply, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let request = Request::Transfer { to: to.map(NodeId) };
        runtime.block_on(admin::execute(&self.handle(1), request, TIMEOUT))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (1..=LEARNER).for_each(|node| self.delay(node, 0));
    }
}

fn address(node: u16) -> Address {
    Address { node: NodeId(node), peer: format!("host-{node}:7101"), client: String::new() }
}

fn replacement() -> MemberChange {
    MemberChange::Replace { old: NodeId(2), new: address(LEARNER) }
}

// Rule C5.
#[test]
fn broken_learner_is_not_promoted() {
    for fault in FAULTS {
        let cluster = Cluster::start();
        cluster.inflict(LEARNER, fault);
        let impatient = cluster.handle(1).with_timeout(Duration::from_secs(2));
        let failure = impatient.change_member(replacement()).wait().unwrap_err().to_string();
        let reason = ReconfigurationError::NotReady { node: NodeId(LEARNER) };
        assert!(failure.contains(&reason.to_string()), "{fault:?}: {failure}");
    }
}

/// The learner has only just hung, so it reports no problem yet (rule C5).
#[test]
fn promotion_waits_for_apply() {
    let cluster = Cluster::start();
    cluster.delay(LEARNER, FOREVER);
    cluster.handle(1).propose(b"+").wait().unwrap();
    let change = cluster.handle(1).change_member(replacement());
    sleep(Duration::from_secs(2));
    assert!(!cluster.handle(LEARNER).status().votes);

    cluster.delay(LEARNER, 0);
    change.wait().unwrap();
}

/// It falls further and further behind, and has to replace a voter that is down (rule C5).
#[test]
fn busy_learner_is_promoted() {
    let mut cluster = Cluster::start();
    cluster.replicas[1] = None;
    cluster.delay(LEARNER, 30);
    let (writer, is_done) = (cluster.handle(1), AtomicBool::new(false));
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let _ = writer.propose(b"+").wait();
                sleep(Duration::from_millis(10));
            }
        });
        sleep(Duration::from_secs(2));
        let outcome = cluster.handle(3).change_member(replacement()).wait();
        is_done.store(true, Ordering::Relaxed);
        outcome
    });
    outcome.unwrap();
}

// Rule E9.
#[test]
fn transfer_avoids_a_broken_follower() {
    for fault in FAULTS {
        let cluster = Cluster::start();
        cluster.inflict(2, fault);
        let outcome = cluster.transfer(Some(2));
        let is_refused = matches!(&outcome, Err(Error::Rejected(it)) if it.contains("a problem"));
        assert!(is_refused, "{fault:?}: {outcome:?}");
        let outcome = cluster.transfer(None);
        assert!(matches!(outcome, Ok(Reply::Leader(NodeId(3)))), "{fault:?}: {outcome:?}");
    }
}

// Rules C8, E9.
#[test]
fn removed_leader_avoids_a_broken_follower() {
    let cluster = Cluster::start();
    cluster.inflict(2, Fault::DeletedDirectory);
    cluster.handle(3).remove_member(1).wait().unwrap();
    let successor = wait("a successor", || cluster.handle(3).leader().filter(|it| it.0 != 1));
    assert_eq!(successor, NodeId(3));
}

// Rule E10.
#[test]
fn priority_waits_for_a_broken_follower() {
    let cluster = Cluster::with(Duration::from_millis(200));
    cluster.lead(2);
    cluster.inflict(1, Fault::HungApply);
    let mut notifications = cluster.handle(2).subscribe();
    sleep(Duration::from_secs(5));
    while let Some(notification) = notifications.try_recv() {
        assert_ne!(notification, Notification::Transferring(NodeId(1)));
    }

    cluster.delay(1, 0);
    until("replica 1 leads again", || cluster.handle(3).leader() == Some(NodeId(1)));
}
