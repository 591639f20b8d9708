//! Tests authentication on the client port.

use quorate::options::StorageBackend;
use quorate::{Builder, Client, ClientOptions, Replica, Secret};
use quorate_rig::machines::Counter;
use quorate_rig::{TIMEOUT, loopback_addresses};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const OF_REPLICAS: &str = "the secret of the replicas";
const OLD: &str = "the former secret of the clients";
const NEW: &str = "the secret of the clients";

fn builder() -> Builder {
    let builder =
        Replica::builder(1).members(loopback_addresses(1)).storage_backend(StorageBackend::Memory);
    builder.secret(OF_REPLICAS).clients("127.0.0.1:0")
}

fn start(builder: Builder) -> (SocketAddr, Replica) {
    let replica = builder.start(Counter::default()).inspect(crate::init).unwrap();
    (replica.clients_address().unwrap(), replica)
}

/// Asserts whether a client with this secret is served at this address.
fn assert_served(is_expected: bool, address: SocketAddr, secret: Option<&str>) {
    let mut options = ClientOptions::new([address.to_string()]);
    options.secret = secret.map(Secret::new);
    options.timeout = if is_expected { TIMEOUT } else { Duration::from_millis(500) };
    let outcome = Client::with_options(options).unwrap().propose(b"+").wait();
    assert_eq!(outcome.is_ok(), is_expected, "{secret:?}: {outcome:?}");
}

#[test]
fn client_port_demands_a_secret_of_the_clients_and_not_that_of_the_replicas() {
    let (address, _replica) = start(builder().client_secret(Secret::new(NEW).or(OLD)));
    for secret in [None, Some(OF_REPLICAS)] {
        assert_served(false, address, secret);
    }
    for secret in [NEW, OLD] {
        assert_served(true, address, Some(secret));
    }

    for builder in [builder(), builder().client_secret(Secret::new(NEW).or(OF_REPLICAS))] {
        let error = builder.start(Counter::default()).unwrap_err();
        assert!(error.to_string().contains("`Builder::client_secret`"), "{error}");
    }
}

/// Forwards the first connections on `listener` to `target`, as a NAT router would. Returns a
/// record of the traffic.
fn relay(listener: TcpListener, target: SocketAddr) -> Arc<Mutex<Vec<u8>>> {
    let seen = Arc::<Mutex<Vec<u8>>>::default();
    let record = Arc::clone(&seen);
    std::thread::spawn(move || {
        for client in listener.incoming().take(100).flatten() {
            let Ok(replica) = TcpStream::connect(target) else { return };
            let copies = (client.try_clone().unwrap(), replica.try_clone().unwrap());
            for (mut from, mut to) in [(client, replica), (copies.1, copies.0)] {
                let record = Arc::clone(&record);
                std::thread::spawn(move || {
                    let mut buffer = [0; 4096];
                    while let Ok(length @ 1..) = from.read(&mut buffer) {
                        record.lock().unwrap().extend_from_slice(&buffer[..length]);
                        let _ = to.write_all(&buffer[..length]);
                    }
                });
            }
        }
    });
    seen
}

#[test]
fn client_secret_hides_commands_from_a_relay() {
    const CANARY: &[u8] = b"card 4111-1111-1111-1111";
    let router = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut options = ClientOptions::new([router.local_addr().unwrap().to_string()]);
    options.secret = Some(NEW.into());
    let (address, _replica) = start(builder().client_secret(NEW));
    let seen = relay(router, address);

    Client::with_options(options).unwrap().propose(CANARY).wait().unwrap();
    let seen = seen.lock().unwrap();
    assert!(seen.len() > CANARY.len() && !seen.windows(CANARY.len()).any(|it| it == CANARY));
}

#[cfg(feature = "config")]
#[test]
fn running_client_follows_a_rotation() {
    let (venue, file) = (crate::venue::Venue::new(1), tempfile::NamedTempFile::new().unwrap());
    let start = |secret| start(venue.builder(1).client_secret(secret)).1;
    std::fs::write(&file, OLD).unwrap();
    let mut options = venue.options();
    options.read_secret(&file).unwrap();
    let replica = start(OLD);
    let client = Client::with_options(options).unwrap();
    client.propose(b"+").wait().unwrap();
    assert!(client.is_connected());

    drop(replica);
    let _replica = start(NEW);
    let is_refused = || client.last_error().is_some_and(|it| it.to_string().contains("secret"));
    quorate_rig::until("a refusal", is_refused);
    assert!(!client.is_connected());

    std::fs::write(&file, NEW).unwrap();
    client.propose(b"+").wait().unwrap();
}
