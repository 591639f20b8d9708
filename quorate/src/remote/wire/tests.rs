use super::*;

fn client_messages() -> Vec<ClientMessage> {
    let queries = |id, consistency| {
        let items = Bytes::from_static(b"\x01a\x00");
        ClientMessage::Queries { id, consistency, timeout_ms: 1, count: 2, items }
    };
    let versions = WireVersions { oldest: 2, newest: 5 };
    vec![
        ClientMessage::Hello { versions, shard: None, is_side: false },
        ClientMessage::Hello { versions, shard: Some(0), is_side: false },
        ClientMessage::Group { id: 4, group: Bytes::from_static(b"anything") },
        queries(5, Consistency::Stale),
        queries(6, Consistency::Linearizable),
        queries(7, Consistency::AtLeast(Slot(9))),
        ClientMessage::Open { id: 1, session: 3, ttl_ms: 500, after: Slot(2), name: "é".into() },
        ClientMessage::Subscribe { id: 2, after: Position::after(Slot(4)), topic: "t".into() },
        ClientMessage::Ping { id: 3 },
        ClientMessage::Proof { code: Bytes::from_static(b"code") },
        ClientMessage::Cancel { id: 8 },
        ClientMessage::Hello { versions, shard: Some(2), is_side: false },
        ClientMessage::Hello { versions, shard: None, is_side: true },
        ClientMessage::Check { id: 9, sessions: Bytes::from_static(&[1; 16]) },
        ClientMessage::Join { id: first_id(3) },
    ]
}

fn replica_messages() -> Vec<ReplicaMessage> {
    let outcomes = [
        Ok((Slot(1), GroupOutcome::Applied(Bytes::from_static(b"\x01a")))),
        Ok((Slot(2), GroupOutcome::Forgotten { count: 3 })),
        Ok((Slot(3), GroupOutcome::Gap { expected: 9 })),
        Ok((Slot(4), GroupOutcome::NoSession)),
        Ok((Slot(5), GroupOutcome::Ended(Ended::Fenced))),
        Err(Failure::Rejected(Reason::EventsTrimmed { resume: Position::after(Slot(6)) })),
        Err(Failure::Rejected(Reason::EventsUndone { resume: Position::after(Slot(7)) })),
        Err(Failure::Rejected(Reason::NoLeader)),
        Err(Failure::Rejected(Reason::QueryFailed("a panic".into()))),
        Err(Failure::Unknown(Reason::Remote("words".into()))),
    ];
    let node = NodeId(3);
    let leader = Some(NodeId(2));
    let streams = Some(StreamOffer { port: 9, token: 5, addresses: Vec::new() });
    let cluster = Cluster { id: 11, configuration: 4, members: vec![(node, "c:1".into())] };
    let welcome = ReplicaMessage::Welcome {
        version: 3,
        shard: 0,
        node,
        leader,
        command_bytes_max: 77,
        election_timeout_us: 150_000,
        cluster,
        application: Bytes::from_static(b"{}"),
        streams,
    };
    let mut with_addresses = welcome.clone();
    if let ReplicaMessage::Welcome { streams: Some(offer), .. } = &mut with_addresses {
        offer.addresses = vec![[10, 0, 1, 3].into(), std::net::Ipv6Addr::LOCALHOST.into()];
    }
    let outcome =
        |(id, outcome)| ReplicaMessage::Outcome { id, leader: None, stamp_ms: 8, outcome };
    let proof = ReplicaMessage::Proof { code: Bytes::from_static(b"code") };
    let greeting = [ReplicaMessage::Challenge, proof, welcome];
    let page = EventPage::decode([&[7; 20][..], b"\x01e"].concat().into()).unwrap();
    let later = [
        ReplicaMessage::Outcome {
            id: 9,
            leader,
            stamp_ms: 8,
            outcome: Ok((Slot(8), GroupOutcome::NoSession)),
        },
        ReplicaMessage::Events { id: 10, page },
        with_addresses,
    ];
    greeting.into_iter().chain((1..).zip(outcomes).map(outcome)).chain(later).collect()
}

#[test]
fn frames_have_the_recorded_format() {
    use quorate_support::assert_recorded;
    fn encoded(encode: impl FnOnce(&mut BytesMut)) -> BytesMut {
        let mut out = BytesMut::new();
        encode(&mut out);
        out
    }
    let requests = client_messages().into_iter().map(|it| encoded(|out| it.encode(out)));
    assert_recorded("client-requests-3.hex", requests);
    let replies = replica_messages().into_iter().map(|it| encoded(|out| it.encode(out)));
    assert_recorded("client-replies-3.hex", replies);
    // A reason's code is its position in the table.
    assert_recorded("client-reasons.hex", REASONS.map(|reason| format!("{reason:?}")));
}

#[test]
fn frames_are_decoded_from_partial_reads() {
    let mut stream = BytesMut::new();
    client_messages().iter().for_each(|ask| ask.encode(&mut stream));
    let mut arrived = BytesMut::new();
    let mut seen = Vec::new();
    for byte in stream {
        arrived.put_u8(byte);
        seen.extend(take_client_message(&mut arrived, FRAME_BYTES_MAX).unwrap());
    }
    assert_eq!(seen, client_messages());
    let mut stream = BytesMut::new();
    replica_messages().iter().for_each(|answer| answer.encode(&mut stream));
    let mut seen = Vec::new();
    while let Some(answer) = take_replica_message(&mut stream).unwrap() {
        seen.push(answer);
    }
    assert_eq!(seen, replica_messages());
    assert!(stream.is_empty());
}

#[test]
fn other_protocols_are_rejected_by_their_first_bytes() {
    for text in ["GET / HTTP/1.1\r\n\r\n", "*1\r\n$4\r\nPING\r\n", "\0\0\0\0\0"] {
        assert_eq!(
            take_client_message(&mut BytesMut::from(text), FRAME_BYTES_MAX),
            Err(Malformed),
            "{text:?}"
        );
    }
    let mut frame = BytesMut::new();
    frame.put_u32_le(9);
    frame.put_u8(77);
    frame.put_u64_le(1);
    assert_eq!(take_replica_message(&mut frame), Err(Malformed));
}
