//! Tests that waiting callers and the replica's thread can serve the ends of a client's connection.
//!
//! This is a separate test binary because a process can use only one shared memory file.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate::client::ClientNetwork;
use quorate::options::StorageBackend;
use quorate::{BytesMut, Client, ClientOptions, Context, Replica, Secret, StateMachine};
use quorate_rig::{loopback_addresses, until};
use std::path::Path;
use std::time::Duration;

const ROUNDS: u64 = 300;
const CALLERS: u64 = 3;
/// A secret encrypts the connection.
const SECRETS: [Option<&str>; 2] = [None, Some("the secret of the clients")];

/// Counts commands. A non-empty command blocks the replica's thread.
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
fn each_command_applies_once_however_its_caller_waits_for_a_stream() {
    let directory = tempfile::tempdir().unwrap();
    for secret in SECRETS {
        call_in_every_way(Some(&directory.path().join("shm")), 0, secret);
    }
}

#[test]
fn each_command_applies_once_however_its_caller_waits_for_a_socket() {
    // With one thread, the replica's serves the connection.
    for (client_threads, secret) in [1, 2].into_iter().zip(SECRETS) {
        call_in_every_way(None, client_threads, secret);
    }
}

fn call_in_every_way(shared_memory: Option<&Path>, client_threads: usize, secret: Option<&str>) {
    let mut builder =
        Replica::builder(1).members(loopback_addresses(1)).storage_backend(StorageBackend::Memory);
    if let Some(file) = shared_memory {
        builder = builder.shared_memory(file);
    }
    if let Some(secret) = secret {
        builder = builder.client_secret(Secret::new(secret));
    }
    let replica = builder
        .clients("127.0.0.1:0")
        .client_threads(client_threads)
        .start(Counter::default())
        .inspect(|replica| quorate_rig::init(&replica.handle()))
        .unwrap();

    let mut options = ClientOptions::new([replica.clients_address().unwrap().to_string()]);
    let transport = Some(if shared_memory.is_some() { "shm" } else { "tcp" });
    options.network =
        shared_memory.map_or(ClientNetwork::Tcp, |file| ClientNetwork::SharedMemory(file.into()));
    options.secret = secret.map(Secret::new);
    // A lost wake-up must fail the test instead of being hidden by a retry on another connection.
    options.response_timeout = Duration::from_secs(60);
    options.timeout = Duration::from_secs(30);
    let client = Client::with_options(options).unwrap();
    until("a connection", || client.transport() == transport);

    call(&client);
    std::thread::scope(|scope| {
        for _ in 0..CALLERS {
            scope.spawn(|| call(&client));
        }
    });
    assert_eq!(count(&client.propose(b"").wait().unwrap()), (1 + CALLERS) * ROUNDS + 1);
    assert_eq!(client.transport(), transport);

    // Nothing may keep the connection open.
    replica.stop();
    until("the end of the connection", || client.transport().is_none());
}
