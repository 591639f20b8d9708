//! Invalid input and failures on real sockets.

use super::{A, B, RawPeer, Running, endpoints, options, until};
use crate::wire::{Header, Hello, Kind, NO_PROOF};
use crate::{BindError, PENDING_MAX, SEND_QUEUE_BYTES_MAX, TcpTransport};
use bytes::Bytes;
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::{Channel, Event, PostError, RegionId, Transport, WireVersions};
use std::io::{Read, Write};
use std::net::TcpStream;

const REGION: RegionId = RegionId(1);

/// A listening replica with a region of 4096 bytes that replica 2 may write.
fn listener() -> Running {
    let mut transport = TcpTransport::bind(options(A, &[B], 7)).unwrap();
    transport.register(REGION, 4096).unwrap();
    transport.grant(REGION, B).unwrap();
    Running::new(transport)
}

fn header(kind: Kind, length: u32, number: u64) -> Header {
    Header { kind, length, region: REGION, offset: 0, number, ack: 0 }
}

/// Sends `bytes` after the greeting and returns the reason for which the channel went down.
fn reason_after(
    running: &mut Running,
    channel: Channel,
    bytes: impl Fn(Incarnation) -> Vec<u8>,
) -> String {
    let mut peer = RawPeer::greet(running, channel);
    peer.stream.write_all(&bytes(peer.epoch)).unwrap();
    running.events.clear();
    running.until("the channel went down", |running| running.last_down(channel).is_some());
    running.last_down(channel).unwrap()
}

#[test]
fn invalid_frames_end_the_epoch_with_a_reason() {
    type Make = fn(Incarnation) -> Vec<u8>;
    let write = |header: Header, epoch| header.encode(epoch).to_vec();
    let cases: [(Channel, Make, &str); 11] = [
        (
            Channel::Control,
            |epoch| header(Kind::SideMessage, 8, 0).encode(epoch).to_vec(),
            "does not belong",
        ),
        (
            Channel::Data,
            |epoch| header(Kind::SideMessage, 65_537, 0).encode(epoch).to_vec(),
            "limit is 65536",
        ),
        (Channel::Data, |_| vec![0xff; 100], "lost its framing"),
        (Channel::Data, |_| header(Kind::Write, 8, 1).encode(Incarnation(1)).to_vec(), "corrupt"),
        (
            Channel::Data,
            |epoch| header(Kind::Write, u32::MAX, 1).encode(epoch).to_vec(),
            "which only has 4096",
        ),
        (
            Channel::Data,
            |epoch| header(Kind::Write, 8, 2).encode(epoch).to_vec(),
            "expected frame 1, but received frame 2",
        ),
        (
            Channel::Data,
            |epoch| header(Kind::Message, 8, 1).encode(epoch).to_vec(),
            "does not belong",
        ),
        (
            Channel::Control,
            |epoch| header(Kind::Write, 8, 1).encode(epoch).to_vec(),
            "does not belong",
        ),
        (
            Channel::Control,
            |epoch| header(Kind::Message, u32::MAX, 1).encode(epoch).to_vec(),
            "the limit is",
        ),
        (
            Channel::Data,
            |epoch| {
                Header { region: RegionId(9), ..header(Kind::Write, 8, 1) }.encode(epoch).to_vec()
            },
            "does not exist on this replica",
        ),
        (
            Channel::Data,
            |epoch| Header { ack: 5, ..header(Kind::Ack, 0, 0) }.encode(epoch).to_vec(),
            "only 0 were sent",
        ),
    ];
    let mut running = listener();
    for (channel, make, expected) in cases {
        let reason = reason_after(&mut running, channel, make);
        assert!(reason.contains(expected), "\"{reason}\" does not contain \"{expected}\"");
    }

    // A valid peer can still connect.
    let mut peer = RawPeer::greet(&mut running, Channel::Data);
    let mut bytes = write(header(Kind::Write, 8, 1), peer.epoch);
    bytes.extend_from_slice(&7u64.to_le_bytes());
    peer.stream.write_all(&bytes).unwrap();
    running.until("the write arrived", |running| running.transport.load(REGION, 0) == 7);
}

#[test]
fn a_peer_may_send_single_bytes() {
    let mut running = listener();
    let mut peer = RawPeer::greet_slowly(&mut running, Channel::Data);
    let mut bytes = Vec::new();
    for number in 1..=3u64 {
        bytes.extend_from_slice(&header(Kind::Write, 8, number).encode(peer.epoch));
        bytes.extend_from_slice(&number.to_le_bytes());
    }

    for byte in bytes {
        peer.stream.write_all(&[byte]).unwrap();
        running.turn();
    }
    running.until("the last write arrived", |running| running.transport.load(REGION, 0) == 3);
}

#[test]
fn invalid_greetings_are_rejected_with_a_reason() {
    let mut running = listener();
    let good = Hello {
        address_bytes: 0,
        extension_bytes: 0,
        versions: quorate_transport::WIRE_VERSIONS,
        channel: Channel::Data,
        from: B,
        to: A,
        cluster: 7,
        nonce: 1,
        process: 0,
        proof: NO_PROOF,
        rejection: None,
    };
    let cases = [
        (Hello { cluster: 8, ..good }, "wrong cluster"),
        (Hello { to: NodeId(5), ..good }, "reached replica 1, but was meant for replica 5"),
        (Hello { from: NodeId(9), ..good }, "replica 9 is not a peer"),
        (Hello { versions: WireVersions { oldest: 4, newest: 4 }, ..good }, "2 speaks version 4"),
    ];
    for (hello, expected) in cases {
        let reason = rejection(&mut running, &hello.encode());
        assert!(reason.contains(expected), "\"{reason}\" does not contain \"{expected}\"");
    }

    // The connection is closed without a reason if the data is not a greeting.
    assert_eq!(rejection(&mut running, &[b'G'; 64]), "");

    assert_eq!(running.transport.statistics().refused, 5);
    assert!(running.events.is_empty(), "{:?}", running.events);
}

/// Sends the first bytes of a connection and returns the reason of the rejection.
fn rejection(running: &mut Running, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(running.transport.local_addr()).unwrap();
    stream.write_all(bytes).unwrap();
    stream.set_nonblocking(true).unwrap();
    let mut answer = Vec::new();
    until("the connection was closed", || {
        running.turn();
        let mut buffer = [0; 512];
        match stream.read(&mut buffer) {
            Ok(0) => true,
            Ok(length) => {
                answer.extend_from_slice(&buffer[..length]);
                false
            }
            Err(error) => error.kind() != std::io::ErrorKind::WouldBlock,
        }
    });
    String::from_utf8_lossy(answer.get(64..).unwrap_or_default()).into_owned()
}

#[test]
fn a_rejected_replica_receives_the_reason() {
    let mut a = Running::new(TcpTransport::bind(options(A, &[B], 7)).unwrap());
    let mut b = Running::new(TcpTransport::bind(options(B, &[A], 8)).unwrap());
    b.transport.set_peer_address(A, &a.transport.local_addr().to_string()).unwrap();
    until("the rejection arrived", || {
        a.turn();
        b.turn();
        b.transport.status(A).last_error.contains("wrong cluster")
    });

    a.transport.set_cluster(7, Some(8));
    until("the more specific reason arrived", || {
        a.turn();
        b.turn();
        b.transport.status(A).last_error.contains("was recovered or restored")
    });

    // The connection succeeds after the cluster ID was corrected, without a restart.
    b.transport.set_cluster(7, None);
    until("the link is up", || {
        a.turn();
        b.turn();
        a.transport.status(B).data_up && b.transport.status(A).data_up
    });

    a.transport.set_cluster(9, None);
    a.turn();
    assert!(a.last_down(Channel::Data).is_some_and(|reason| reason.contains("another cluster")));
}

#[test]
fn the_writer_receives_the_reason_of_a_rejected_write() {
    let (mut a, mut b) = connected();
    b.transport.register(REGION, 64).unwrap();
    a.transport.write(B, REGION, 0, &[Bytes::from_static(&[1; 8])]).unwrap();
    until("the reason arrived", || {
        a.turn();
        b.turn();
        a.last_down(Channel::Data).is_some()
    });
    let reason = a.last_down(Channel::Data).unwrap();
    assert!(reason.contains("write access was revoked or never granted"), "{reason}");
}

fn connected() -> (Running, Running) {
    let mut ends = endpoints(2).into_iter().map(Running::new);
    let mut a = ends.next().unwrap();
    let mut b = ends.next().unwrap();
    until("both channels are up", || {
        a.turn();
        b.turn();
        let a = a.transport.status(B);
        let b = b.transport.status(A);
        a.data_up && a.control_up && b.data_up && b.control_up
    });
    (a, b)
}

#[test]
fn a_new_connection_replaces_the_old_one_of_the_same_peer() {
    let mut running = listener();
    let old = RawPeer::greet(&mut running, Channel::Data);
    running.events.clear();
    let new = RawPeer::greet(&mut running, Channel::Data);
    assert_ne!(old.epoch, new.epoch);
    let kinds: Vec<bool> =
        running.events.iter().map(|event| matches!(event, Event::LinkUp { .. })).collect();
    assert_eq!(kinds, [false, true], "down, then up: {:?}", running.events);
}

#[test]
fn the_send_queue_is_bounded_and_is_dropped_with_its_connection() {
    let mut running = listener();
    let peer = RawPeer::greet(&mut running, Channel::Control);
    let message = Bytes::from(vec![0; 1 << 20]);

    let mut error = None;
    for _ in 0..1000 {
        if let Err(full) = running.transport.send(B, message.clone()) {
            error = Some(full);
            break;
        }
        running.turn();
    }
    assert_eq!(error, Some(PostError::Full(B)));

    let queued = running.transport.status(B).queued_bytes;
    assert!(queued > SEND_QUEUE_BYTES_MAX / 2 && queued <= SEND_QUEUE_BYTES_MAX, "{queued}");

    drop(peer);
    running.until("the channel went down", |running| running.last_down(Channel::Control).is_some());
    assert_eq!(running.transport.status(B).queued_bytes, 0);
    assert_eq!(running.transport.send(B, message), Err(PostError::Down(B)));
}

#[test]
#[ignore = "slow"]
fn connections_without_a_greeting_are_limited_and_time_out() {
    let mut running = listener();
    let address = running.transport.local_addr();
    let silent: Vec<TcpStream> =
        (0..PENDING_MAX + 20).map(|_| TcpStream::connect(address).unwrap()).collect();
    running
        .until("the surplus was rejected", |running| running.transport.statistics().refused == 20);
    running.until("the others timed out", |running| {
        running.transport.statistics().refused == PENDING_MAX as u64 + 20
    });
    drop(silent);
    RawPeer::greet(&mut running, Channel::Data);
}

#[test]
fn a_restarted_replica_is_reconnected_with_new_incarnations() {
    for restarted in [A, B] {
        let (mut a, mut b) = connected();
        let address_a = a.transport.local_addr();
        let address_b = b.transport.local_addr();
        let (epochs, local) = if restarted == A { (a.epochs(), A) } else { (b.epochs(), B) };
        let peer = if local == A { B } else { A };
        let address = if local == A { address_a } else { address_b };
        let again = |old: Running| {
            drop(old);
            let options = crate::TcpOptions { listen: address, ..options(local, &[peer], 7) };
            let mut transport = TcpTransport::bind(options).unwrap();
            let other = if local == A { address_b } else { address_a };
            transport.set_peer_address(peer, &other.to_string()).unwrap();
            Running::new(transport)
        };

        if local == A {
            a = again(a);
        } else {
            b = again(b);
        }

        until("both channels are up again", || {
            a.turn();
            b.turn();
            // The survivor also remembers the two epochs from before the restart.
            let (new, survivor) = if restarted == A { (&a, &b) } else { (&b, &a) };
            new.epochs().len() >= 2 && survivor.epochs().len() >= 4
        });

        let now = if restarted == A { a.epochs() } else { b.epochs() };
        assert!(now.iter().all(|epoch| !epochs.contains(epoch)), "an incarnation was used again");
        let survivor = if restarted == A { &b } else { &a };
        let status = survivor.transport.status(restarted);
        assert!(status.reconnects >= 2 && !status.last_error.is_empty(), "{status:?}");
    }
}

#[test]
fn a_host_name_as_the_peer_address() {
    let mut a = Running::new(TcpTransport::bind(options(A, &[B], 7)).unwrap());
    let mut b = Running::new(TcpTransport::bind(options(B, &[A], 7)).unwrap());
    let port = a.transport.local_addr().port();
    b.transport.set_peer_address(A, &format!("localhost:{port}")).unwrap();
    until("the link is up", || {
        a.turn();
        b.turn();
        b.transport.status(A).data_up && b.transport.status(A).control_up
    });
    assert!(b.transport.set_peer_address(A, "no-port").is_err());
}

#[test]
fn a_port_in_use_is_reported_with_a_remedy() {
    let first = TcpTransport::bind(options(A, &[B], 7)).unwrap();
    let taken = crate::TcpOptions { listen: first.local_addr(), ..options(A, &[B], 7) };
    let error = TcpTransport::bind(taken).unwrap_err();
    assert!(matches!(error, BindError::InUse { .. }), "{error:?}");
    assert!(error.to_string().contains(&first.local_addr().to_string()), "{error}");
}

#[test]
fn many_writes_share_system_calls_and_acknowledgements() {
    let (mut a, mut b) = connected();
    b.transport.register(REGION, 4096).unwrap();
    b.transport.grant(REGION, A).unwrap();

    let before = (a.transport.statistics(), b.transport.statistics());
    for at in 0..200 {
        a.transport.write(B, REGION, at % 64 * 64, &[Bytes::from_static(&[7; 64])]).unwrap();
    }
    a.transport.flush();
    let calls = a.transport.statistics().write_calls - before.0.write_calls;
    assert_eq!(calls, 1, "200 frames took {calls} system calls");

    until("all frames arrived", || {
        b.turn();
        b.transport.statistics().frames_received - before.1.frames_received == 200
    });
    let calls = b.transport.statistics().read_calls - before.1.read_calls;
    assert!(calls <= 3, "200 frames took {calls} reads");

    // Expect one cumulative acknowledgement instead of one per write. B sends the last one even
    // though it is parked and has nothing else to send.
    until("all writes completed", || {
        b.transport.park(std::time::Duration::from_millis(1));
        a.turn();
        a.events
            .iter()
            .any(|event| matches!(event, Event::Completed { through, .. } if through.0 == 200))
    });
    let acks = b.transport.statistics().frames_sent - before.1.frames_sent;
    assert!(acks <= 4, "{acks} acknowledgements for 200 writes");
}

#[test]
fn writes_do_not_allocate_in_the_steady_state() {
    let (mut a, mut b) = connected();
    b.transport.register(REGION, 4096).unwrap();
    b.transport.grant(REGION, A).unwrap();
    let (small, large) = (Bytes::from(vec![1; 64]), Bytes::from(vec![2; 2048]));
    let mut pass = |writes: u64| {
        for _ in 0..writes {
            let pieces = [small.clone(), large.clone(), small.clone()];
            let before = b.transport.statistics().frames_received;
            a.transport.write(B, REGION, 0, &pieces).unwrap();
            while b.transport.statistics().frames_received == before {
                a.turn();
                b.turn();
                a.events.clear();
                b.events.clear();
            }
        }
    };

    pass(2000);
    let counted = allocation_counter::measure(|| pass(2000));
    // The arena for headers grows occasionally: 48 bytes and two small pieces per write.
    assert!(counted.count_total <= 2 * 20, "{counted:?}");
}

#[test]
fn records_do_not_allocate_in_the_steady_state() {
    use quorate_consensus::{Accept, Ballot, Nanos, Slot, Value, ValueKind};
    use quorate_transport::ring::{RingReader, RingWriter};

    const RING: usize = 64 << 10;
    let (mut a, mut b) = connected();
    b.transport.register(REGION, RING).unwrap();
    b.transport.grant(REGION, A).unwrap();
    let epoch = a.epoch(Channel::Data).unwrap();

    let mut writer = RingWriter::new(REGION, RING);
    let mut reader = RingReader::new(REGION, RING);
    writer.reset(epoch);
    reader.reset(epoch);

    let bytes = Bytes::from(vec![3; 700]);
    let value = Value::new(ValueKind::Commands, bytes);
    let mut accept = Accept::default();
    let mut slot = 0;
    let mut pass = |records: u64| {
        for _ in 0..records {
            slot += 1;
            let ballot = Ballot::ZERO;
            let slot = Slot(slot);
            writer.ship(&mut a.transport, B, ballot, slot, slot, [&value, &value]).unwrap();
            while !reader.poll(&b.transport, Nanos(0), &mut accept).unwrap() {
                a.turn();
                b.turn();
                a.events.clear();
                b.events.clear();
            }
            assert_eq!(accept.first, slot);
            assert!(writer.set_consumed(reader.consumed()));
        }
    };

    pass(500);
    let counted = allocation_counter::measure(|| pass(2000));
    assert!(counted.count_total <= 2000 / 20, "{counted:?}");
}

#[test]
fn an_incomplete_write_is_not_acknowledged() {
    let mut running = listener();
    let mut peer = RawPeer::greet(&mut running, Channel::Data);
    let mut bytes = header(Kind::Write, 4096, 1).encode(peer.epoch).to_vec();
    bytes.extend_from_slice(&[9; 4096]);
    let (half, rest) = bytes.split_at(2000);

    peer.stream.write_all(half).unwrap();
    running.until("half of it landed", |running| running.transport.load(REGION, 1024) != 0);
    for _ in 0..200 {
        running.turn();
    }
    running.transport.park(std::time::Duration::ZERO);
    assert_eq!(
        running.transport.statistics().frames_sent,
        0,
        "an incomplete write was acknowledged"
    );

    peer.stream.write_all(rest).unwrap();
    running.until("it was acknowledged", |running| running.transport.statistics().frames_sent == 1);
    let mut ack = [0; 48];
    peer.stream.read_exact(&mut ack).unwrap();
    assert_eq!(Header::decode(&ack, peer.epoch).unwrap().ack, 1);
}
