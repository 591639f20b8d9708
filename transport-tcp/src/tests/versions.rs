//! Peers that speak different ranges of wire versions.

use super::{A, B, Running, options, until};
use crate::wire::{Header, Hello, Kind, NO_PROOF};
use crate::{Secret, TcpOptions, TcpTransport};
use quorate_transport::{Channel, Event, RegionId, Transport, WIRE_VERSIONS, WireVersions};
use std::io::Write;
use std::net::TcpStream;

/// Returns the version that both ends report, or the dialer's error.
fn connect(listener: [u8; 2], dialer: [u8; 2], secret: Option<&str>) -> Result<u8, String> {
    let start = |options, [oldest, newest]: [u8; 2]| {
        let options = TcpOptions { secret: secret.map(Secret::new), ..options };
        let mut transport = TcpTransport::bind(options).unwrap();
        transport.versions = WireVersions { oldest, newest };
        Running::new(transport)
    };
    let mut a = start(options(A, &[B], 7), listener);
    let peers = vec![(A, a.transport.local_addr().to_string())];
    let mut b = start(TcpOptions { peers, ..options(B, &[], 7) }, dialer);
    until("the greeting succeeded or failed", || {
        a.turn();
        b.turn();
        a.epochs().len() + b.epochs().len() == 4 || !b.transport.status(A).last_error.is_empty()
    });
    let status = b.transport.status(A);
    assert_eq!(a.transport.status(B).wire_version, status.wire_version);
    status.wire_version.ok_or(status.last_error)
}

#[test]
fn highest_common_version_is_used() {
    for secret in [None, Some("secret")] {
        for (one, other, common) in [([5, 5], [5, 6], 5), ([5, 7], [6, 9], 7), ([5, 9], [6, 7], 7)]
        {
            assert_eq!(connect(one, other, secret), Ok(common));
            assert_eq!(connect(other, one, secret), Ok(common));
        }
    }
}

#[test]
fn refusal_names_both_ranges() {
    for secret in [None, Some("secret")] {
        let error = connect([5, 6], [7, 9], secret).unwrap_err();
        let expected = "replica 1 speaks versions 5 to 6, and replica 2 speaks versions 7 to 9";
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn extension_of_a_later_release_is_skipped() {
    let mut a = Running::new(TcpTransport::bind(options(A, &[B], 7)).unwrap());
    let hello = Hello {
        versions: WireVersions { newest: u8::MAX, ..WIRE_VERSIONS },
        channel: Channel::Control,
        from: B,
        to: A,
        cluster: 7,
        nonce: 1,
        process: 0,
        proof: NO_PROOF,
        rejection: None,
        address_bytes: 3,
        extension_bytes: 100,
    };
    let mut stream = TcpStream::connect(a.transport.local_addr()).unwrap();
    stream.write_all(&[&hello.encode()[..], b"b:2", &[0xee; 100]].concat()).unwrap();
    a.until("the channel is up", |a| a.epoch(Channel::Control).is_some());

    let header = Header {
        kind: Kind::Message,
        length: 1,
        region: RegionId(0),
        offset: 0,
        number: 1,
        ack: 0,
    };
    let header = header.encode(a.epoch(Channel::Control).unwrap());
    stream.write_all(&[&header[..], b"m"].concat()).unwrap();
    a.until("the message arrived", |a| {
        a.events.iter().any(|it| matches!(it, Event::Control { .. }))
    });
}
