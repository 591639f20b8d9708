//! Tests that an active shard doesn't wake idle ones when the transport uses one-sided writes.

use quorate::options::StorageBackend;
use quorate::{Handle, Replica};
use quorate_rig::machines::Counter;
use quorate_rig::{loopback_addresses, until};
use quorate_shards::Host;
use std::path::Path;
use std::time::{Duration, Instant};

/// Starts three hosts with `count` shards each. Returns them, and each shard's three handles.
fn start(device: &Path, count: u16) -> (Vec<Host>, Vec<Vec<Handle>>) {
    let addresses = loopback_addresses(3);
    let host = |node| {
        let builder =
            Replica::builder(node).members(&addresses).storage_backend(StorageBackend::Memory);
        Host::start(builder.shared_memory(device)).unwrap()
    };
    let hosts: Vec<Host> = (1..=3).map(host).collect();
    let open = |shard| -> Vec<Handle> {
        let open = |host: &Host| host.open(shard, Counter::default()).unwrap();
        hosts.iter().map(open).inspect(quorate_rig::init).collect()
    };
    let shards: Vec<_> = (0..count).map(open).collect();
    for handles in &shards {
        handles[0].with_timeout(quorate_rig::TIMEOUT).propose(b"+").wait().unwrap();
    }
    until("all links use shared memory", || {
        let mut peers = shards[0].iter().flat_map(|handle| handle.status().peers);
        peers.all(|peer| peer.link.data_up && peer.link.transport == "shm")
    });
    (hosts, shards)
}

/// Keeps committing in the first shard until none of the others has run for a while.
fn until_others_are_left_alone(shards: &[Vec<Handle>]) {
    let turns = || shards[1..].iter().flatten().map(|it| it.status().counters.steps).sum::<u64>();
    until("the idle shards run no turn while one is active", || {
        let before = turns();
        // A shard that is running publishes its status every 50 ms.
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(300) {
            shards[0][0].propose(b"+").wait().unwrap();
        }
        turns() == before
    });
}

#[test]
fn idle_shards_run_no_turns_for_an_active_one_and_wake_up_for_their_own_commands() {
    let directory = tempfile::tempdir().unwrap();
    let device = directory.path().join("device");
    let (_hosts, shards) = start(&device, 4);
    until_others_are_left_alone(&shards);
    for handles in &shards[1..] {
        assert_eq!(handles[1].propose(b"+").wait().unwrap(), "2");
    }
    // A process can only use one such file.
    check_that_shards_of_a_client_move_together(device);
}

fn check_that_shards_of_a_client_move_together(device: std::path::PathBuf) {
    let builder = Replica::builder(1).members(loopback_addresses(1)).clients("127.0.0.1:0");
    let builder = builder.storage_backend(StorageBackend::Memory).shared_memory(&device);
    let host = Host::start(builder).unwrap();
    let handles = [0, 1].map(|id| host.open(id, Counter::default()).unwrap());
    handles.iter().for_each(quorate_rig::init);
    let mut options = quorate::ClientOptions::new([host.clients_address().unwrap().to_string()]);
    options.network = quorate::client::ClientNetwork::SharedMemory(device);
    let client = quorate::Client::with_options(options).unwrap();

    let (shards, mut count) = ([0, 1].map(|id| client.shard(id)), 0);
    until("both have committed over shared memory", || {
        let has_moved = shards.iter().all(|shard| shard.transport() == Some("shm"));
        count += 1;
        let replies = shards.each_ref().map(|shard| shard.propose(b"+"));
        assert_eq!(replies.map(|it| it.wait().unwrap()), [count.to_string(), count.to_string()]);
        has_moved
    });
}
