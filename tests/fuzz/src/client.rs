//! Fuzzes both directions of the client protocol.

use bytes::{BufMut, Bytes, BytesMut};
use quorate::client_protocol::{ClientMessage, ClientState, ReplicaMessage, take_client_message};
use quorate::events::Feed;
use quorate::session::{Ended, Opening};
use quorate::{Client, ClientOptions, Consistency, Failure, Pending, Position, Reason};
use quorate_consensus::batch::put_item;
use quorate_consensus::{Nanos, NodeId, Slot};
use quorate_replica::{ApplicationIdentity, EventPage, GroupOutcome};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const MESSAGE_BYTES_MAX: usize = 1 << 16;
/// More than the message IDs of a [`Caller`]'s first two rounds.
const IDS: u64 = 12;

/// Decodes a client's bytes. The first byte is the size of a packet, which must not matter.
pub fn client_requests(data: &[u8]) {
    let Some((size, bytes)) = data.split_first() else { return };
    assert_eq!(requests(bytes, usize::from(*size) + 1), requests(bytes, bytes.len() + 1));
}

/// The messages up to the first malformed one, and whether there is such a one.
fn requests(bytes: &[u8], packet_bytes: usize) -> (Vec<ClientMessage>, bool) {
    let (mut buffer, mut messages) = (BytesMut::new(), Vec::new());
    for packet in bytes.chunks(packet_bytes) {
        buffer.put_slice(packet);
        while let Some(taken) = take_client_message(&mut buffer, MESSAGE_BYTES_MAX).transpose() {
            let Ok(message) = taken else { return (messages, true) };
            messages.push(message);
        }
    }
    (messages, false)
}

/// A connected client with a request of every kind.
struct Caller {
    state: ClientState,
    _client: Client,
    requests: Vec<Pending>,
    opening: Option<Opening>,
    feed: Feed,
    sent: BytesMut,
}

impl Caller {
    fn new() -> Self {
        let (mut state, client) = ClientState::with_client(&ClientOptions::new(["replica"]), 7);
        let feed = client.subscribe_to("topic", Position::after(Slot(2)));
        let opening = Some(client.open_session("name", Duration::from_secs(1)));
        let at_least = client.query(b"query", Consistency::AtLeast(Slot(3)));
        let requests = vec![client.propose(b"one"), client.propose(b"two"), at_least];
        assert!(state.on_greeting("replica", Ok(&welcome()), Nanos(0)));
        let mut caller =
            Self { state, _client: client, requests, opening, feed, sent: BytesMut::new() };
        caller.step(Nanos(0));
        caller
    }

    /// Takes what has arrived, and sends what is due.
    fn step(&mut self, now: Nanos) {
        let context = &mut Context::from_waker(Waker::noop());
        self.requests.retain_mut(|request| Pin::new(request).poll(context).is_pending());
        if let Some(Poll::Ready(opened)) =
            self.opening.as_mut().map(|it| Pin::new(it).poll(context))
        {
            self.opening = None;
            self.requests.extend(opened.map(|session| session.propose(b"three")));
        }
        while let Ok(Some(event)) = self.feed.try_next() {
            assert_eq!(event.position.to_string().parse(), Ok(event.position));
        }
        self.state.take_requests(now);
        self.state.on_time(now);
        self.state.poll_transmit(&mut self.sent, now);
    }
}

/// Passes a replica's bytes to a client, in packets whose size is the first byte. Whatever the
/// client sends in return must be well-formed.
pub fn client_replies(data: &[u8]) {
    let Some((size, bytes)) = data.split_first() else { return };
    let (mut caller, mut incoming) = (Caller::new(), BytesMut::new());
    for (packet, round) in bytes.chunks(usize::from(*size) + 1).zip(1..) {
        let now = Nanos::from_millis(round);
        incoming.put_slice(packet);
        if let Some(disconnect) = caller.state.on_input(&mut incoming, now) {
            caller.state.on_disconnect(disconnect, now);
            break;
        }
        caller.step(now);
    }
    assert!(!requests(&caller.sent, usize::MAX).1, "the client has sent a malformed message");
}

fn welcome() -> ReplicaMessage {
    let mut welcome = ReplicaMessage::Welcome {
        shard: 0,
        version: 4,
        node: NodeId(1),
        leader: Some(NodeId(1)),
        command_bytes_max: 1_000,
        election_timeout_us: 100_000,
        cluster: Default::default(),
        application: ApplicationIdentity::new(quorate::MachineKind::Raw, Some("store"), "", 1)
            .encode(),
        streams: None,
    };
    if let ReplicaMessage::Welcome { cluster, .. } = &mut welcome {
        (cluster.id, cluster.members) = (5, vec![(NodeId(1), "replica".into())]);
    }
    welcome
}

/// The records of two events.
pub(crate) fn event_records() -> BytesMut {
    let mut records = BytesMut::new();
    for (index, payload) in [(0, "first"), (2, "")] {
        records.put_u64_le(4);
        records.put_u32_le(index);
        put_item(&mut records, payload.as_bytes());
    }
    records
}

/// For each kind of outcome, a replica that answers every request with it.
pub(crate) fn reply_seeds() -> Vec<Vec<u8>> {
    let resume = Position::after(Slot(9));
    let outcomes = [
        Ok(GroupOutcome::Applied(Bytes::from_static(b"\x03one\x03two"))),
        Ok(GroupOutcome::Forgotten { count: 1 }),
        Ok(GroupOutcome::Gap { expected: 1 }),
        Ok(GroupOutcome::NoSession),
        Ok(GroupOutcome::Ended(Ended::Fenced)),
        Err(Failure::Rejected(Reason::EventsTrimmed { resume })),
        Err(Failure::Rejected(Reason::EventsUndone { resume })),
        Err(Failure::Rejected(Reason::Privileged)),
        Err(Failure::Unknown(Reason::QueryFailed("text".into()))),
    ];
    let page = EventPage::decode([&[1; 8], &event_records()[..]].concat().into());
    let seed = |outcome: Result<GroupOutcome, Failure>| {
        let mut out = BytesMut::from(&[30][..]);
        welcome().encode(&mut out);
        ReplicaMessage::Events { id: 1, page: page.clone().expect("a valid page") }
            .encode(&mut out);
        for id in 1..IDS {
            let outcome = outcome.clone().map(|outcome| (Slot(id), outcome));
            ReplicaMessage::Outcome { id, leader: None, stamp_ms: 1_000, outcome }.encode(&mut out);
        }
        out.to_vec()
    };
    outcomes.map(seed).into()
}

/// What a client sends as it gets each of those answers.
pub(crate) fn request_seeds() -> Vec<Vec<u8>> {
    let seed = |replies: Vec<u8>| {
        let mut caller = Caller::new();
        caller.state.on_input(&mut replies[1..].into(), Nanos(1));
        caller.step(Nanos::from_millis(500));
        [&[9], &caller.sent[..]].concat()
    };
    reply_seeds().into_iter().map(seed).collect()
}
