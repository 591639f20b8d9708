//! What a secret alone protects against a relay between two replicas.

use super::{A, B, Running, options, until};
use crate::wire::HELLO_BYTES;
use crate::{Secret, TcpOptions, TcpTransport, throwaway};
use bytes::Bytes;
use quorate_transport::{Event, Transport, conformance};
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

const CANARY: &[u8] = b"card 4111-1111-1111-1111";

/// Starts two replicas whose connections each pass through `relay`, on a thread of its own.
fn through(
    secret: Option<&str>,
    relay: impl Fn(TcpStream, TcpStream) -> io::Result<()> + Clone + Send + 'static,
) -> (Running, Running) {
    let start = |options| {
        let options = TcpOptions { secret: secret.map(Secret::new), ..options };
        Running::new(TcpTransport::bind(options).unwrap())
    };
    let a = start(options(A, &[B], 7));
    let target = a.transport.local_addr();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peers = vec![(A, listener.local_addr().unwrap().to_string())];
    thread::spawn(move || {
        for dialer in listener.incoming().take(20).flatten() {
            let relay = relay.clone();
            thread::spawn(move || relay(dialer, TcpStream::connect(target)?));
        }
    });
    (a, start(TcpOptions { peers, ..options(B, &[], 7) }))
}

/// Copies in both directions, and shows `inspect` what the dialer sends.
fn forward(
    mut dialer: TcpStream,
    mut listener: TcpStream,
    mut inspect: impl FnMut(&mut [u8]),
) -> io::Result<()> {
    let (mut from, mut to) = (listener.try_clone()?, dialer.try_clone()?);
    thread::spawn(move || io::copy(&mut from, &mut to));
    let mut buffer = [0; 4096];
    while let length @ 1.. = dialer.read(&mut buffer)? {
        inspect(&mut buffer[..length]);
        listener.write_all(&buffer[..length])?;
    }
    Ok(())
}

fn assert_refused((mut a, mut b): (Running, Running)) {
    until("the proof was refused", || {
        a.turn();
        b.turn();
        assert!(a.epochs().is_empty() && b.epochs().is_empty(), "the relay was accepted");
        b.transport.status(A).last_error.contains("different secrets")
    });
}

#[test]
fn secret_hides_the_traffic() {
    for secret in [None, Some("secret")] {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let record = Arc::clone(&seen);
        let (mut a, mut b) = through(secret, move |dialer, listener| {
            forward(dialer, listener, |bytes| record.lock().unwrap().extend_from_slice(bytes))
        });
        until("both channels are up", || {
            a.turn();
            b.turn();
            a.epochs().len() + b.epochs().len() == 4
        });
        b.transport.send(A, Bytes::from(CANARY)).unwrap();
        b.turn();
        a.until("the message arrived", |a| {
            a.events
                .iter()
                .any(|it| matches!(it, Event::Control { message, .. } if message == CANARY))
        });

        let is_readable = seen.lock().unwrap().windows(CANARY.len()).any(|it| it == CANARY);
        assert_eq!(is_readable, secret.is_none());
        assert_eq!(a.transport.status(B).encrypted, secret.is_some());
        assert_eq!(b.transport.status(A).encrypted, secret.is_some());
    }
}

#[test]
fn relay_cannot_terminate_tls() {
    fn pass_greeting(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        let mut greeting = [0; HELLO_BYTES];
        from.read_exact(&mut greeting)?;
        to.write_all(&greeting)?;
        to.flush()
    }
    assert_refused(through(Some("secret"), |mut dialer, mut listener| {
        pass_greeting(&mut dialer, &mut listener)?;
        pass_greeting(&mut listener, &mut dialer)?;
        let config = throwaway::config()?.clone();
        let mut dialer = StreamOwned::new(ServerConnection::new(config.server).unwrap(), dialer);
        let client = ClientConnection::new(config.client, throwaway::server_name()).unwrap();
        let mut listener = StreamOwned::new(client, listener);
        pass_greeting(&mut dialer, &mut listener)?;
        io::copy(&mut listener, &mut dialer).map(drop)
    }));
}

/// The first greetings are in clear text, and their checksum doesn't cover the address.
#[test]
fn relay_cannot_change_a_greeting() {
    let (a, mut b) = through(Some("secret"), |dialer, listener| {
        forward(dialer, listener, |bytes| {
            if bytes.ends_with(b"host:1") {
                bytes[bytes.len() - 1] = b'2';
            }
        })
    });
    b.transport.advertise("host:1");
    assert_refused((a, b));
}

#[test]
#[ignore = "slow"]
fn conformance_with_a_secret() {
    let mut build = |count| {
        let secure = |mut end: TcpTransport| {
            end.secret = Some(Secret::new("secret"));
            Box::new(end) as Box<dyn Transport>
        };
        super::endpoints(count).into_iter().map(secure).collect()
    };
    conformance::run(&mut build).assert_passed();
}
