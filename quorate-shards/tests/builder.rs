//! Tests many state machines per process, over TCP and with file logs.

use quorate::members::{Address, Change};
use quorate::status::{Problem, RoleName};
use quorate::{BytesMut, Consistency, Context, Handle, NodeId, Replica, StartError, StateMachine};
use quorate_rig::loopback_addresses;
use quorate_shards::Host;
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(Default)]
struct Last(Vec<u8>);

impl StateMachine for Last {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
        self.0 = command.to_vec();
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }

    quorate_rig::no_checkpoints!();
}

fn start(addresses: &[String], directory: &Path) -> Vec<Host> {
    let host = |node: u16| {
        let directory = directory.join(node.to_string());
        Host::start(Replica::builder(node).members(addresses).directory(directory)).unwrap()
    };
    (1..=3).map(host).collect()
}

fn open(hosts: &[Host], shard: u16) -> Vec<Handle> {
    hosts
        .iter()
        .map(|host| host.open(shard, Last::default()).inspect(quorate_rig::init).unwrap())
        .collect()
}

#[test]
fn shards_restart_with_their_own_logs() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let addresses = loopback_addresses(3);
    let hosts = start(&addresses, directory.path());
    for shard in [0, 1, 77] {
        let handles = open(&hosts, shard);
        let command = format!("of {shard}");
        assert_eq!(handles[usize::from(shard) % 3].propose(command.as_bytes()).wait().unwrap(), "");
    }
    let again = hosts[0].open(77, Last::default());
    assert!(matches!(again, Err(StartError::Options(_))), "{again:?}");
    drop(hosts);

    let hosts = start(&addresses, directory.path());
    for shard in [77, 0, 1] {
        let handles = open(&hosts, shard);
        let read = handles[1].query(b"", Consistency::Linearizable).wait().unwrap();
        assert_eq!(read, format!("of {shard}"));
    }
}

#[test]
fn a_host_refuses_the_directory_of_a_single_replica_until_its_files_are_moved() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let addresses = loopback_addresses(1);
    let builder = |name| {
        let directory = directory.path().join(name);
        Replica::builder(1).members(&addresses).directory(directory).segment_bytes(1 << 20)
    };
    let small = |options: &mut quorate::options::NodeOptions| options.command_bytes_max = 256 << 10;
    let replica = builder("single")
        .adjust(small)
        .start(Last::default())
        .inspect(|it| quorate_rig::init(&it.handle()))
        .unwrap();
    replica.handle().propose(b"kept").wait().unwrap();
    replica.stop();

    let error = Host::start(builder("single")).unwrap_err();
    assert!(error.to_string().contains("shard-ID"), "{error}");

    std::fs::create_dir(directory.path().join("host")).unwrap();
    std::fs::rename(directory.path().join("single"), directory.path().join("host/shard-5"))
        .unwrap();
    let host = Host::start(builder("host")).unwrap();
    let shard = host.open(5, Last::default()).inspect(quorate_rig::init).unwrap();
    assert_eq!(shard.query(b"", Consistency::Linearizable).wait().unwrap(), "kept");
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "not within 60 s: {what}");
        std::thread::yield_now();
    }
}

fn change(handles: &[Handle], change: &Change, done_at: &Handle) {
    until("the members are changed", || {
        let done = done_at.status().configuration.is_some_and(|now| {
            let voters: Vec<NodeId> = now.voters.iter().map(|member| member.node).collect();
            let learners: Vec<NodeId> = now.learners.iter().map(|member| member.node).collect();
            now.finalized && voters == change.voters && learners == change.learners
        });
        if !done {
            for handle in handles.iter().filter(|one| one.status().role == RoleName::Leader) {
                let _ = handle.change_members(change.clone()).wait();
            }
        }
        done
    });
}

#[test]
fn shard_moves_to_an_added_process() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let addresses = loopback_addresses(4);
    let mut hosts = start(&addresses[..3], directory.path());
    let stays = open(&hosts, 0);
    let mut moves = open(&hosts, 1);
    stays[0].propose(b"stays").wait().unwrap();
    moves[0].propose(b"one").wait().unwrap();

    let fourth = || {
        let home = directory.path().join("4");
        Host::start(Replica::builder(4).member(4, &addresses[3]).directory(home)).unwrap()
    };
    let joining = |host: &Host| {
        let shard = (1..=3).fold(host.shard(1), |shard, node| {
            shard.member(node, &addresses[usize::from(node) - 1])
        });
        shard.open(Last::default()).inspect(quorate_rig::init).unwrap()
    };
    hosts.push(fourth());
    moves.push(joining(&hosts[3]));
    let nodes = |nodes: &[u16]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
    let fourth_is_at =
        Address { node: NodeId(4), peer: addresses[3].clone(), client: String::new() };
    let learner = Change {
        voters: nodes(&[1, 2, 3]),
        learners: nodes(&[4]),
        addresses: vec![fourth_is_at],
        ..Change::default()
    };
    change(&moves, &learner, &moves[3]);
    change(&moves, &Change { voters: nodes(&[2, 3, 4]), ..Change::default() }, &moves[3]);
    hosts[0].close(1);
    until("it stopped", || moves[0].is_stopped());
    assert_eq!(moves[3].propose(b"two").wait().unwrap(), "one");
    assert_eq!(stays[0].propose(b"on").wait().unwrap(), "stays");

    // After a restart the shard finds its own members, which differ from those of the builders.
    drop(hosts);
    let mut hosts = start(&addresses[..3], directory.path());
    hosts.push(fourth());
    let stays = open(&hosts[..3], 0);
    let mut moves = open(&hosts[1..3], 1);
    moves.push(joining(&hosts[3]));
    assert_eq!(moves[2].propose(b"three").wait().unwrap(), "two");
    assert_eq!(stays[0].propose(b"and on").wait().unwrap(), "on");
    // The first process rejoins the shard with its old log.
    let back = Change { voters: nodes(&[2, 3, 4]), learners: nodes(&[1]), ..Change::default() };
    let again = joining_again(&hosts[0], &addresses);
    change(&moves, &back, &again);
    until("it has it all", || {
        again.query(b"", Consistency::Stale).wait().is_ok_and(|last| last == "three")
    });
}

fn joining_again(host: &Host, addresses: &[String]) -> Handle {
    let shard = (2..=4)
        .fold(host.shard(1), |shard, node| shard.member(node, &addresses[usize::from(node) - 1]));
    shard.open(Last::default()).inspect(quorate_rig::init).unwrap()
}

/// The hosts' connection belongs to no cluster, so the shards tell each other (rule N11).
#[test]
fn old_majority_of_a_recovered_shard_retires() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let addresses = loopback_addresses(3);
    let hosts = start(&addresses, directory.path());
    for handle in [0, 1].into_iter().flat_map(|shard| open(&hosts, shard)) {
        handle.propose(b"old").wait().unwrap();
    }
    drop(hosts);
    let survivor = directory.path().join("1/shard-1");
    quorate::repair::Recovery::plan(&survivor, &[]).unwrap().carry_out(77).unwrap();

    let hosts = start(&addresses, directory.path());
    let shard: Vec<_> = hosts.iter().map(|host| host.open(1, Last::default()).unwrap()).collect();
    for old in &shard[1..] {
        let has_retired = || matches!(old.status().problem, Some(Problem::Retired { .. }));
        until("the old replica retires", has_retired);
        old.propose(b"late").wait().unwrap_err();
    }
    assert_eq!(shard[0].propose(b"new").wait().unwrap(), "old");
    assert_eq!(open(&hosts, 0)[2].propose(b"new").wait().unwrap(), "old");
}
