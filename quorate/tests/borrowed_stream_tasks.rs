//! Tests that waiting callers and the replica's thread can borrow the tasks of client streams.
//!
//! This is a separate test binary because a process can use only one shared memory file.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate::client::ClientNetwork;
use quorate::options::StorageBackend;
use quorate::{BytesMut, Client, ClientOptions, Context, Replica, StateMachine};
use quorate_rig::{loopback_addresses, until};
use std::time::Duration;

const ROUNDS: u64 = 300;
const CALLERS: u64 = 3;

/// Counts commands. A non-empty command blocks the replica's thread, possibly while it has borrowed
/// the tasks.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        std::thread::sleep(Duration::from_millis(3 * command.len() as u64));
        self.0 += 1;
        self.query(context, command, reply);
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0.to_le_bytes());
    }

    quorate_rig::no_checkpoints!();
}

fn count(reply: &[u8]) -> u64 {
    u64::from_le_bytes(reply.try_into().unwrap())
}

/// Proposes [`ROUNDS`] commands, and waits for them in every way, or not at all.
fn call(client: &Client) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut last = 0;
    for round in 0..ROUNDS {
        let pending = client.propose(if round % 37 == 0 { b"s" } else { b"" });
        let reply = match round % 11 {
            3 => runtime.block_on(pending),
            5 => pending.spin_wait(Duration::from_micros(10)),
            7 => continue,
            9 => {
                std::thread::sleep(Duration::from_millis(round % 4));
                pending.wait()
            }
            _ => pending.wait(),
        };
        let previous = std::mem::replace(&mut last, count(&reply.unwrap()));
        assert!(previous < last);
    }
}

#[test]
fn each_command_applies_once_however_its_caller_waits() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("shm");
    let builder =
        Replica::builder(1).members(loopback_addresses(1)).storage_backend(StorageBackend::Memory);
    let builder = builder.shared_memory(&file).clients("127.0.0.1:0");
    let replica = builder
        .start(Counter::default())
        .inspect(|replica| quorate_rig::init(&replica.handle()))
        .unwrap();

    let mut options = ClientOptions::new([replica.clients_address().unwrap().to_string()]);
    options.network = ClientNetwork::SharedMemory(file);
    // A lost wake-up must fail the test instead of being hidden by a retry on another connection.
    options.response_timeout = Duration::from_secs(60);
    options.timeout = Duration::from_secs(30);
    let client = Client::with_options(options).unwrap();
    until("a stream", || client.transport() == Some("shm"));

    call(&client);
    std::thread::scope(|scope| {
        for _ in 0..CALLERS {
            scope.spawn(|| call(&client));
        }
    });
    assert_eq!(count(&client.propose(b"").wait().unwrap()), (1 + CALLERS) * ROUNDS + 1);
    assert_eq!(client.transport(), Some("shm"));

    // Nothing may keep the stream open.
    replica.stop();
    until("the end of the stream", || client.transport().is_none());
}
