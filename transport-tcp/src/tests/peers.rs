//! Peers that moved, and processes with the same replica ID.

use super::{A, B, Running, options, until};
use crate::wire::{Hello, NO_PROOF, PROOF_BYTES};
use crate::{Secret, TcpOptions, TcpTransport};
use quorate_consensus::NodeId;
use quorate_transport::{Channel, Transport};
use std::io::Write;
use std::net::TcpStream;

/// Replica A, its address, and an address without a listener.
fn moved() -> (TcpTransport, String, String) {
    let a = TcpTransport::bind(options(A, &[], 0)).unwrap();
    let address = a.local_addr().to_string();
    let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let outdated = unused.local_addr().unwrap().to_string();
    (a, address, outdated)
}

fn is_up(running: &Running, peer: NodeId) -> bool {
    let status = running.transport.status(peer);
    status.control_up && status.data_up
}

#[test]
fn a_peer_that_moved_is_found_at_its_configured_address() {
    let (mut a, address, outdated) = moved();
    a.add_peer(B, "").unwrap();
    let options = TcpOptions { peers: vec![(A, address)], ..options(B, &[], 0) };
    let mut b = TcpTransport::bind(options).unwrap();

    // The membership in the log still contains the old address.
    b.add_peer(A, &outdated).unwrap();
    let mut a = Running::new(a);
    let mut b = Running::new(b);
    until("both channels are up", || {
        a.turn();
        b.turn();
        is_up(&a, B) && is_up(&b, A)
    });
}

#[test]
fn a_second_process_with_the_same_id_is_rejected_while_the_first_is_connected() {
    reject_second_process(None, "another process already uses replica ID 2, at 127.0.0.1:");
}

#[test]
fn a_rejection_before_the_proof_of_the_secret_contains_no_address() {
    reject_second_process(Some("secret"), "another process already uses replica ID 2: stop");
}

fn reject_second_process(secret: Option<&str>, expected: &str) {
    let options = |node, peers: &[_], cluster| TcpOptions {
        secret: secret.map(Secret::new),
        ..options(node, peers, cluster)
    };
    let mut a = Running::new(TcpTransport::bind(options(A, &[B], 7)).unwrap());
    let address = a.transport.local_addr().to_string();
    let dial = || {
        let options = TcpOptions { peers: vec![(A, address.clone())], ..options(B, &[], 7) };
        Running::new(TcpTransport::bind(options).unwrap())
    };
    let mut first = dial();
    until("the first process is connected", || {
        a.turn();
        first.turn();
        is_up(&a, B) && is_up(&first, A)
    });

    let mut second = dial();
    until("the second process was rejected repeatedly", || {
        a.turn();
        first.turn();
        second.turn();
        a.transport.statistics().refused > 6
    });
    let error = second.transport.status(A).last_error;
    assert!(error.contains(expected), "{error}");
    assert_eq!((a.epochs().len(), first.epochs().len()), (2, 2), "the first one was disconnected");

    drop(first);
    until("the second process replaces the first", || {
        a.turn();
        second.turn();
        is_up(&a, B) && is_up(&second, A)
    });
}

#[test]
fn peers_connect_only_if_both_prove_the_same_secret() {
    let connect = |a: Option<&str>, b: Option<&str>| {
        // The dialing end may need an attempt for each of its secrets.
        let may_retry = b.is_some_and(|secrets| secrets.contains(' '));
        let secret = |text: Option<&str>| text?.split(' ').map(Secret::new).reduce(Secret::or);
        let options_a = TcpOptions { secret: secret(a), ..options(A, &[B], 7) };
        let mut a = Running::new(TcpTransport::bind(options_a).unwrap());
        let peers = vec![(A, a.transport.local_addr().to_string())];
        let options_b = TcpOptions { peers, secret: secret(b), ..options(B, &[], 7) };
        let mut b = Running::new(TcpTransport::bind(options_b).unwrap());
        until("the greeting succeeded or failed", || {
            a.turn();
            b.turn();
            let has_failed = !b.transport.status(A).last_error.is_empty();
            is_up(&a, B) && is_up(&b, A) || has_failed && !may_retry
        });
        if is_up(&b, A) { "up".into() } else { b.transport.status(A).last_error }
    };
    assert_eq!(connect(Some("secret"), Some("secret")), "up");
    // Replicas at adjacent steps of a secret rotation can connect, whichever end dials.
    for pair in ["old", "old new", "new", "newer new", "new newest"].windows(2) {
        assert_eq!(connect(Some(pair[0]), Some(pair[1])), "up");
        assert_eq!(connect(Some(pair[1]), Some(pair[0])), "up");
    }
    assert_ne!(connect(Some("old new"), Some("another")), "up");
    let error = connect(Some("secret"), Some("another"));
    assert!(error.contains("replica 1: the two replicas have different secrets"), "{error}");
    let error = connect(Some("secret"), None);
    assert!(error.contains("replica 1 requires a secret"), "{error}");
    let error = connect(None, Some("secret"));
    assert!(error.contains("replica 1 has no secret"), "{error}");
}

#[test]
fn greeting_without_a_proof_has_no_effect() {
    let secret = Some(Secret::new("secret"));
    let with_secret = |options| TcpOptions { secret: secret.clone(), ..options };
    let mut a = Running::new(TcpTransport::bind(with_secret(options(A, &[B], 7))).unwrap());
    let peers = vec![(A, a.transport.local_addr().to_string())];
    let options_b = TcpOptions { peers, ..with_secret(options(B, &[], 7)) };
    let mut b = Running::new(TcpTransport::bind(options_b).unwrap());
    until("both channels are up", || {
        a.turn();
        b.turn();
        is_up(&a, B) && is_up(&b, A)
    });

    // Use the member's process number, as if an attacker had recorded it, with a made-up proof.
    let process = b.transport.process;
    for proof in [NO_PROOF, [9; PROOF_BYTES]] {
        let channel = Channel::Control;
        let nonce = 5;
        let hello = Hello {
            channel,
            from: B,
            to: A,
            cluster: 7,
            nonce,
            process,
            proof,
            rejection: None,
            address_bytes: 0,
            extension_bytes: 0,
            versions: quorate_transport::WIRE_VERSIONS,
        };
        let mut stream = TcpStream::connect(a.transport.local_addr()).unwrap();
        stream.write_all(&hello.encode()).unwrap();
        stream.write_all(&hello.encode()).unwrap();
        let refused = a.transport.statistics().refused;
        until("the connection was refused", || {
            a.turn();
            b.turn();
            a.transport.statistics().refused > refused
        });
    }
    assert_eq!(a.epochs().len(), 2, "the member was disconnected");
    assert!(is_up(&a, B) && is_up(&b, A));
}
