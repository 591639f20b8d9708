//! Tests what becomes of the old replicas after a recovery from quorum loss (rule N11).

use quorate::repair::Recovery;
use quorate::status::Problem;
use quorate::{BytesMut, Consistency, Context, Failure, Reason, Replica, StateMachine};
use quorate_rig::{loopback_addresses, until};
use std::path::PathBuf;
use std::time::Duration;

const SECRET: &str = "the secret of the replicas";
const SUCCESSOR: u64 = 77;

#[derive(Default)]
struct Last(Vec<u8>);

impl StateMachine for Last {
    fn apply(&mut self, _: &Context, command: &[u8], _: &mut BytesMut) {
        self.0 = command.to_vec();
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }

    quorate_rig::no_checkpoints!();
}

/// The directories of a stopped cluster of three, which has executed the command `old`.
struct Site {
    root: tempfile::TempDir,
    addresses: Vec<String>,
}

impl Site {
    fn new() -> Self {
        let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let site = Self { root, addresses: loopback_addresses(3) };
        let replicas = [1, 2, 3].map(|node| site.start(node));
        crate::init(&replicas[0]);
        replicas[0].handle().propose(b"old").wait().unwrap();
        for replica in &replicas {
            assert_eq!(read(replica, Consistency::Linearizable).unwrap(), "old");
        }
        site
    }

    fn directory(&self, node: u16) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    fn builder(&self, node: u16) -> quorate::Builder {
        Replica::builder(node)
            .members(&self.addresses)
            .directory(self.directory(node))
            .secret(SECRET)
    }

    fn start(&self, node: u16) -> Replica {
        self.builder(node).start(Last::default()).unwrap()
    }

    fn recover(&self, node: u16, cluster: u64) -> Replica {
        Recovery::plan(&self.directory(node), &[]).unwrap().carry_out(cluster).unwrap();
        self.start(node)
    }
}

fn read(replica: &Replica, consistency: Consistency) -> Result<quorate::Bytes, Failure> {
    replica.handle().query(b"", consistency).wait()
}

fn assert_retires(replica: &Replica) {
    until("it retires", || matches!(replica.status().problem, Some(Problem::Retired { .. })));
    assert!(!replica.status().votes);
    assert_eq!(replica.handle().propose(b"late").wait(), Err(Failure::Rejected(Reason::Retired)));
    assert_eq!(read(replica, Consistency::Stale), Err(Failure::Rejected(Reason::Retired)));
}

#[test]
fn old_majority_stays_retired() {
    for (survivor, others) in [(1, [2, 3]), (3, [1, 2])] {
        let site = Site::new();
        let recovered = site.recover(survivor, SUCCESSOR);
        others.map(|node| site.start(node)).iter().for_each(assert_retires);
        recovered.handle().propose(b"new").wait().unwrap();

        drop(recovered);
        others.map(|node| site.start(node)).iter().for_each(assert_retires);
    }
}

#[test]
fn serving_majority_retires() {
    let site = Site::new();
    let old = [2, 3].map(|node| site.start(node));
    until("a write", || old[0].handle().propose(b"lost").wait().is_ok());

    let recovered = site.recover(1, SUCCESSOR);
    old.iter().for_each(assert_retires);
    drop((old, recovered));

    // The write that the recovery has lost is still there.
    assert_eq!(read(&site.recover(2, 78), Consistency::Linearizable).unwrap(), "lost");
}

#[test]
fn second_recovery_retires_the_first_cluster() {
    let site = Site::new();
    let recovered = site.recover(1, SUCCESSOR);
    let address = loopback_addresses(1).remove(0);
    let builder = Replica::builder(4).member(4, &address).directory(site.directory(4));
    let added = builder.secret(SECRET).start(Last::default()).unwrap();
    recovered.handle().add_member(4, address).wait().unwrap();
    drop((recovered, added));

    let _recovered = site.recover(1, 78);
    [2, 3].map(|node| site.start(node)).iter().for_each(assert_retires);
}

#[test]
fn second_recovery_acknowledges_nothing() {
    let site = Site::new();
    let first = site.recover(2, SUCCESSOR);
    first.handle().propose(b"first").wait().unwrap();

    // It looks for the first one for one election timeout, which a slow machine could miss.
    Recovery::plan(&site.directory(1), &[]).unwrap().carry_out(78).unwrap();
    let builder = site.builder(1).adjust(|it| it.election_timeout_min = Duration::from_secs(10));
    let second = builder.start(Last::default()).unwrap();
    let outcome = second.handle().with_timeout(quorate_rig::TIMEOUT).propose(b"second").wait();
    assert_eq!(outcome, Err(Failure::Rejected(Reason::Retired)));
    assert_eq!(read(&first, Consistency::Linearizable).unwrap(), "first");
}

/// The operator replaces the old replicas one at a time.
#[test]
fn empty_replica_joins_the_new_cluster() {
    let site = Site::new();
    let (recovered, retired) = (site.recover(1, SUCCESSOR), site.start(2));
    assert_retires(&retired);

    std::fs::remove_dir_all(site.directory(3)).unwrap();
    let empty = site.start(3);
    let refusal = || empty.status().peers.into_iter().find(|peer| peer.node.0 == 2);
    until("a refusal", || refusal().is_some_and(|peer| !peer.link.last_error.is_empty()));
    recovered.handle().add_member(3, &site.addresses[2]).wait().unwrap();
    until("it joins", || empty.status().cluster == Some(SUCCESSOR));
}
