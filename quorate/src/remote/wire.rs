//! The wire format between a client and a replica.
//!
//! ```text
//! frame    = length u32 (of what follows), kind u8, id u64, body
//! client:    1 hello   body = "quorate", versions, shard u32 (all ones: none),
//!                             [1, for a side connection]                         (id 0)
//!            2 group   body = one group, as in quorate_consensus::batch
//!            3 queries body = consistency, timeout_ms u32, count u32, items
//!            4 proof   body = code                                              (id 0)
//!            5 cancel  no body: ends the queries or the subscription with this ID
//!            6 open    body = session u64, ttl_ms u64, slot u64, name
//!            7 subscribe body = position (20 bytes), topic
//!            8 ping    no body
//!            9 check   body = session u64*
//!           10 join    no body: a cancel, which is answered with the shard's welcome
//! replica:   1 welcome body = version u8, node u16, leader u16, command_bytes_max u32,
//!                             election_timeout_us u32, cluster u64, configuration u64, count u16,
//!                             count * (node u16, length u16, client address),
//!                             length u32, application and shard as JSON,
//!                             [port for streams u16, token u64, IPv6 address*]
//!            2 outcome body = leader u16, stamp_ms u64, status u8, rest by status
//!            3 challenge no body;  4 proof body = code                          (id 0)
//!            5 events  body = era u64, (slot u64, index u32, item)*
//! consistency: 0 linearizable  1 stale  2 at least (slot u64)
//! status:    0 applied (slot u64, items)              1 forgotten (slot u64, count u32)
//!            2 gap (slot u64, expected u64)           3 no session (slot u64)
//!            4 rejected (code u8, details)            5 unknown (code u8, details)
//!            6 session ended (slot u64, reason u8)
//! versions:  oldest u8, number of later ones u8
//! ```
//! The hello, the challenge and the refusal are the same in every version, except that a later
//! release may append fields to the first two. The welcome names the highest version that both ends
//! speak, and uses it.
//!
//! On a connection to a host of shards, the top 16 bits of an ID are the shard. The first request
//! for a shard other than the hello's is preceded by that shard's welcome, whose ID has no other
//! bits. If the shard is not there, only that request is refused. A cancel with the welcome's ID
//! ends all of the shard's queries and subscriptions.
//!
//! All integers are little endian, and node 0 means none. Outcomes can arrive in any order, so each
//! carries the ID of its request. A subscription gets events until it has used up its window, and
//! then an outcome, after which the client subscribes again when it has room.
//!
//! A check, and a group of several renewals, is answered with the sessions that are not open, as
//! `(session u64, reason u8 or 0)*` in place of items.
//!
//! A replica that refuses a connection sends an outcome with ID 0
//! instead of its proof or welcome. `stamp_ms` is the replica's replicated time, which the
//! client uses to compute its groups' deadlines (rule S15).
#![allow(missing_docs, reason = "the grammar above describes the messages and their fields")]

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::session::Ended;
use quorate_consensus::{NodeId, Slot};
use quorate_replica::{Consistency, EventPage, Failure, GroupOutcome, Position, Reason};
use quorate_transport::WireVersions;
use std::net::IpAddr;

/// The versions of the client protocol that this release speaks.
pub(crate) const VERSIONS: WireVersions = WireVersions { oldest: 4, newest: 4 };
/// Maximum size of a frame from a replica: a full budget of replies, plus one more reply of the
/// maximum size.
pub(crate) const FRAME_BYTES_MAX: usize = 81 << 20;

/// The most that a frame adds to the size of its contents.
pub(super) const FRAME_OVERHEAD_BYTES: usize = 64;

/// A subscription's outcome follows once it has been sent this much.
pub(super) const WINDOW_BYTES: usize = 1 << 20;

/// How much of a window `page` uses. The addition covers what it takes to queue a small one.
pub(super) fn window_bytes(page: &EventPage) -> usize {
    page.bytes() + 128
}

/// What became of a request, and the replica's applied slot at that point.
pub(super) type Outcome = Result<(Slot, GroupOutcome), Failure>;

/// The ID of a shard's welcome. Those of its requests follow.
pub(super) fn first_id(shard: u16) -> u64 {
    u64::from(shard) << 48
}

#[inline]
pub(super) fn shard_of(id: u64) -> u16 {
    (id >> 48) as u16
}

const LINEARIZABLE: u8 = 0;
const STALE: u8 = 1;
const AT_LEAST: u8 = 2;

const MAGIC: &[u8; 7] = b"quorate";
const HEADER_BYTES: usize = 13;

/// A message from a client.
#[derive(Clone, PartialEq, Debug)]
pub enum ClientMessage {
    Hello { versions: WireVersions, shard: Option<u16>, is_side: bool },
    Proof { code: Bytes },
    Group { id: u64, group: Bytes },
    Queries { id: u64, consistency: Consistency, timeout_ms: u32, count: u32, items: Bytes },
    Cancel { id: u64 },
    Open { id: u64, session: u64, ttl_ms: u64, after: Slot, name: String },
    Subscribe { id: u64, after: Position, topic: String },
    Ping { id: u64 },
    Check { id: u64, sessions: Bytes },
    Join { id: u64 },
}

/// A message from a replica.
#[derive(Clone, PartialEq, Debug)]
pub enum ReplicaMessage {
    Welcome {
        version: u8,
        shard: u16,
        node: NodeId,
        leader: Option<NodeId>,
        command_bytes_max: u32,
        election_timeout_us: u32,
        cluster: Cluster,
        application: Bytes,
        streams: Option<StreamOffer>,
    },
    Outcome {
        id: u64,
        leader: Option<NodeId>,
        stamp_ms: u64,
        outcome: Outcome,
    },
    Events {
        id: u64,
        page: EventPage,
    },
    Challenge,
    Proof {
        code: Bytes,
    },
}

/// What a replica knows about its cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cluster {
    /// 0 if the replica has not joined one yet.
    pub id: u64,
    /// The ID of the configuration that `members` comes from.
    pub configuration: u64,
    /// All members with their client addresses, which are empty if unknown.
    pub members: Vec<(NodeId, String)>,
}

impl Cluster {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.id);
        out.put_u64_le(self.configuration);
        out.put_u16_le(self.members.len() as u16);
        for (node, address) in &self.members {
            out.put_u16_le(node.0);
            out.put_u16_le(address.len() as u16);
            out.put_slice(address.as_bytes());
        }
    }

    fn decode(body: &mut Bytes) -> Option<Self> {
        let id = body.try_get_u64_le().ok()?;
        let configuration = body.try_get_u64_le().ok()?;
        let members = (0..body.try_get_u16_le().ok()?).map(|_| {
            let node = NodeId(body.try_get_u16_le().ok()?);
            let length = body.try_get_u16_le().ok()?.into();
            let address = str::from_utf8(body.get(..length)?).ok()?.to_owned();
            body.advance(length);
            Some((node, address))
        });
        Some(Self { id, configuration, members: members.collect::<Option<_>>()? })
    }
}

/// A replica's port for streams over RDMA or shared memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamOffer {
    pub(crate) port: u16,
    /// A random token that the client presents when it connects. The welcome on the stream repeats
    /// it, so that the client can tell whether the port belongs to the same replica.
    pub(crate) token: u64,
    /// The addresses of the replica's RDMA devices. If there are none, the port is at the address
    /// of the TCP connection.
    pub(crate) addresses: Vec<IpAddr>,
}

/// A frame could not be parsed, which usually means that the peer speaks a different protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "received data that is not in Quorate's client protocol: check the port number, and that \
     either both ends use TLS or neither does"
)]
pub struct Malformed;

impl From<Malformed> for std::io::Error {
    fn from(malformed: Malformed) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, malformed)
    }
}

#[inline]
fn frame(out: &mut BytesMut, kind: u8, id: u64, body: impl FnOnce(&mut BytesMut)) {
    frame_before(out, kind, id, 0, body);
}

/// Appends a frame without its last `rest` bytes.
#[inline]
fn frame_before(
    out: &mut BytesMut,
    kind: u8,
    id: u64,
    rest: usize,
    body: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    let mut header = [0; HEADER_BYTES];
    header[4] = kind;
    header[5..].copy_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&header);
    body(out);
    let length = (out.len() + rest - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

pub(super) const REPLIES_HEADER_BYTES: usize = HEADER_BYTES + 19;

/// Encodes the outcome [`GroupOutcome::Applied`] up to its items, which have `length` bytes.
#[inline]
pub(super) fn replies_header(
    id: u64,
    (leader, stamp_ms): (Option<NodeId>, u64),
    slot: Slot,
    length: usize,
) -> [u8; REPLIES_HEADER_BYTES] {
    let mut header = [0; REPLIES_HEADER_BYTES];
    header[..4].copy_from_slice(&((REPLIES_HEADER_BYTES - 4 + length) as u32).to_le_bytes());
    header[4] = 2;
    header[5..13].copy_from_slice(&id.to_le_bytes());
    header[13..15].copy_from_slice(&node(leader).to_le_bytes());
    header[15..23].copy_from_slice(&stamp_ms.to_le_bytes());
    header[24..].copy_from_slice(&slot.0.to_le_bytes());
    header
}

fn node(leader: Option<NodeId>) -> u16 {
    leader.map_or(0, |node| node.0)
}

#[deny(clippy::wildcard_enum_match_arm)]
fn put_consistency(out: &mut BytesMut, consistency: Consistency) {
    match consistency {
        Consistency::Linearizable => out.put_u8(LINEARIZABLE),
        Consistency::Stale => out.put_u8(STALE),
        Consistency::AtLeast(slot) => {
            out.put_u8(AT_LEAST);
            out.put_u64_le(slot.0);
        }
        // The enum is non-exhaustive. The lint fails if this arm matches a real variant.
        _ => unreachable!("every consistency has an encoding"),
    }
}

fn take_consistency(body: &mut Bytes) -> Option<Consistency> {
    match body.try_get_u8().ok()? {
        LINEARIZABLE => Some(Consistency::Linearizable),
        STALE => Some(Consistency::Stale),
        AT_LEAST => Some(Consistency::AtLeast(Slot(body.try_get_u64_le().ok()?))),
        _ => None,
    }
}

fn take_position(body: &mut Bytes) -> Option<Position> {
    let mut bytes = [0; 20];
    body.try_copy_to_slice(&mut bytes).ok()?;
    Some(Position::from_bytes(bytes))
}

impl ClientMessage {
    #[inline]
    pub(super) fn id(&self) -> u64 {
        match *self {
            Self::Hello { .. } | Self::Proof { .. } => 0,
            Self::Group { id, .. }
            | Self::Queries { id, .. }
            | Self::Cancel { id }
            | Self::Open { id, .. }
            | Self::Subscribe { id, .. }
            | Self::Ping { id }
            | Self::Join { id }
            | Self::Check { id, .. } => id,
        }
    }

    /// Encodes a [`ClientMessage::Group`] whose group `write` appends.
    pub(super) fn encode_group(out: &mut BytesMut, id: u64, write: impl FnOnce(&mut BytesMut)) {
        frame(out, 2, id, write);
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Hello { versions, shard, is_side } => frame(out, 1, 0, |out| {
                out.put_slice(MAGIC);
                out.put_slice(&versions.to_bytes());
                out.put_u32_le(shard.map_or(u32::MAX, u32::from));
                out.extend(is_side.then_some(1));
            }),
            Self::Proof { code } => frame(out, 4, 0, |out| out.put_slice(code)),
            Self::Cancel { id } => frame(out, 5, *id, |_| {}),
            Self::Group { id, group } => Self::encode_group(out, *id, |out| out.put_slice(group)),
            Self::Queries { id, consistency, timeout_ms, count, items } => {
                frame(out, 3, *id, |out| {
                    put_consistency(out, *consistency);
                    out.put_u32_le(*timeout_ms);
                    out.put_u32_le(*count);
                    out.put_slice(items);
                })
            }
            Self::Open { id, session, ttl_ms, after, name } => frame(out, 6, *id, |out| {
                [*session, *ttl_ms, after.0].into_iter().for_each(|word| out.put_u64_le(word));
                out.put_slice(name.as_bytes());
            }),
            Self::Subscribe { id, after, topic } => frame(out, 7, *id, |out| {
                out.put_slice(&after.to_bytes());
                out.put_slice(topic.as_bytes());
            }),
            Self::Ping { id } => frame(out, 8, *id, |_| {}),
            Self::Join { id } => frame(out, 10, *id, |_| {}),
            Self::Check { id, sessions } => frame(out, 9, *id, |out| out.put_slice(sessions)),
        }
    }

    #[inline]
    fn decode(kind: u8, id: u64, mut body: Bytes) -> Option<Self> {
        match kind {
            1 if body.len() >= 9 && body.starts_with(MAGIC) => {
                body.advance(7);
                let versions = WireVersions::from_bytes([body.get_u8(), body.get_u8()]);
                let shard = body.try_get_u32_le().ok().and_then(|shard| shard.try_into().ok());
                Some(Self::Hello { versions, shard, is_side: body.first() == Some(&1) })
            }
            2 => Some(Self::Group { id, group: body }),
            5 if body.is_empty() => Some(Self::Cancel { id }),
            4 => Some(Self::Proof { code: body }),
            3 => Some(Self::Queries {
                id,
                consistency: take_consistency(&mut body)?,
                timeout_ms: body.try_get_u32_le().ok()?,
                count: body.try_get_u32_le().ok()?,
                items: body,
            }),
            6 if body.len() >= 24 => Some(Self::Open {
                id,
                session: body.get_u64_le(),
                ttl_ms: body.get_u64_le(),
                after: Slot(body.get_u64_le()),
                name: String::from_utf8(body.into()).ok()?,
            }),
            7 => Some(Self::Subscribe {
                id,
                after: take_position(&mut body)?,
                topic: String::from_utf8(body.into()).ok()?,
            }),
            8 if body.is_empty() => Some(Self::Ping { id }),
            10 if body.is_empty() => Some(Self::Join { id }),
            9 if body.len().is_multiple_of(8) => Some(Self::Check { id, sessions: body }),
            _ => None,
        }
    }
}

impl ReplicaMessage {
    /// Refuses a request, or with ID 0 the connection.
    pub(super) fn refusal(id: u64, text: &str) -> Self {
        let outcome = Err(Failure::Rejected(Reason::Remote(text.into())));
        Self::Outcome { id, leader: None, stamp_ms: 0, outcome }
    }

    /// Encodes a [`ReplicaMessage::Events`] without the page's runs.
    pub(super) fn encode_events_header(out: &mut BytesMut, id: u64, page: &EventPage) {
        frame_before(out, 5, id, page.bytes(), |out| page.encode_header(out));
    }

    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Welcome {
                version,
                shard,
                node: own,
                leader,
                command_bytes_max,
                election_timeout_us,
                cluster,
                application,
                streams,
            } => {
                frame(out, 1, first_id(*shard), |out| {
                    out.put_u8(*version);
                    out.put_u16_le(own.0);
                    out.put_u16_le(node(*leader));
                    out.put_u32_le(*command_bytes_max);
                    out.put_u32_le(*election_timeout_us);
                    cluster.encode(out);
                    out.put_u32_le(application.len() as u32);
                    out.put_slice(application);
                    if let Some(StreamOffer { port, token, addresses }) = streams {
                        out.put_u16_le(*port);
                        out.put_u64_le(*token);
                        for address in addresses {
                            out.put_slice(&match address {
                                IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
                                IpAddr::V6(v6) => v6.octets(),
                            });
                        }
                    }
                });
            }
            Self::Challenge => frame(out, 3, 0, |_| {}),
            Self::Proof { code } => frame(out, 4, 0, |out| out.put_slice(code)),
            Self::Outcome { id, leader, stamp_ms, outcome } => {
                frame(out, 2, *id, |out| put_outcome(out, *leader, *stamp_ms, outcome));
            }
            Self::Events { id, page } => {
                Self::encode_events_header(out, *id, page);
                page.runs().for_each(|run| out.put_slice(run));
            }
        }
    }

    fn decode(kind: u8, id: u64, mut body: Bytes) -> Option<Self> {
        match kind {
            1 if body.len() >= 9 => Some(Self::Welcome {
                version: body.get_u8(),
                shard: shard_of(id),
                node: NodeId(body.get_u16_le()),
                leader: take_node(&mut body),
                command_bytes_max: body.get_u32_le(),
                election_timeout_us: body.try_get_u32_le().ok()?,
                cluster: Cluster::decode(&mut body)?,
                application: take_bytes(&mut body)?,
                streams: match body.len() {
                    0 => None,
                    length if length % 16 == 10 => Some(StreamOffer {
                        port: body.get_u16_le(),
                        token: body.get_u64_le(),
                        addresses: body
                            .as_chunks::<16>()
                            .0
                            .iter()
                            .map(|ip| IpAddr::from(*ip).to_canonical())
                            .collect(),
                    }),
                    _ => return None,
                },
            }),
            3 => Some(Self::Challenge),
            4 => Some(Self::Proof { code: body }),
            2 if body.len() >= 11 => {
                let leader = take_node(&mut body);
                let stamp_ms = body.get_u64_le();
                Some(Self::Outcome { id, leader, stamp_ms, outcome: take_outcome(body)? })
            }
            // A page may stay unread for long, and would keep the whole read buffer alive.
            5 => Some(Self::Events { id, page: EventPage::decode(Bytes::copy_from_slice(&body))? }),
            _ => None,
        }
    }
}

#[inline]
fn put_outcome(out: &mut BytesMut, leader: Option<NodeId>, stamp_ms: u64, outcome: &Outcome) {
    out.put_u16_le(node(leader));
    out.put_u64_le(stamp_ms);
    let (slot, outcome) = match outcome {
        Ok(known) => known,
        Err(Failure::Rejected(reason)) => return put_reason(out, 4, reason),
        Err(Failure::Unknown(reason)) => return put_reason(out, 5, reason),
    };
    let (status, details): (u8, &[u8]) = match outcome {
        GroupOutcome::Applied(items) => (0, items),
        GroupOutcome::Forgotten { count } => (1, &count.to_le_bytes()),
        GroupOutcome::Gap { expected } => (2, &expected.to_le_bytes()),
        GroupOutcome::NoSession => (3, &[]),
        GroupOutcome::Ended(why) => (6, &[*why as u8]),
    };
    out.put_u8(status);
    out.put_u64_le(slot.0);
    out.put_slice(details);
}

fn take_outcome(mut body: Bytes) -> Option<Outcome> {
    let status = match body.try_get_u8().ok()? {
        4 => return Some(Err(Failure::Rejected(take_reason(&mut body)?))),
        5 => return Some(Err(Failure::Unknown(take_reason(&mut body)?))),
        status => status,
    };
    let slot = Slot(body.try_get_u64_le().ok()?);
    let outcome = match (status, body.len()) {
        (0, _) => GroupOutcome::Applied(body),
        (1, 4) => GroupOutcome::Forgotten { count: body.get_u32_le() },
        (2, 8) => GroupOutcome::Gap { expected: body.get_u64_le() },
        (3, 0) => GroupOutcome::NoSession,
        (6, 1) => GroupOutcome::Ended(Ended::from_code(body[0])?),
        _ => return None,
    };
    Some(Ok((slot, outcome)))
}

fn take_bytes(body: &mut Bytes) -> Option<Bytes> {
    let length = body.try_get_u32_le().ok()? as usize;
    (length <= body.len()).then(|| body.split_to(length))
}

fn take_node(body: &mut Bytes) -> Option<NodeId> {
    Some(NodeId(body.get_u16_le())).filter(|node| node.0 != 0)
}

/// Reasons that are encoded by their position in this table. All others are sent as text.
const REASONS: [Reason; 15] = [
    Reason::Busy,
    Reason::NoLeader,
    Reason::TimedOut,
    Reason::LogFailed,
    Reason::Stopped,
    Reason::SessionClosed,
    Reason::Malformed,
    Reason::ReplyDropped,
    Reason::Privileged,
    Reason::NoCluster,
    Reason::Unavailable,
    Reason::Retired,
    Reason::ForeignPosition,
    Reason::ProtocolTooOld,
    Reason::Forbidden,
];

/// The codes for reasons that are followed by text.
const OTHER_REASON: u8 = 0;
const QUERY_FAILED: u8 = u8::MAX;
/// The codes for reasons that are followed by a position.
const EVENTS_TRIMMED: u8 = u8::MAX - 1;
const EVENTS_UNDONE: u8 = u8::MAX - 2;
const TEXT_BYTES_MAX: usize = 4 << 10;

fn put_reason(out: &mut BytesMut, status: u8, reason: &Reason) {
    // Truncate a text, because a panic message may quote a query of any length.
    let short = |text: &str| text.as_bytes()[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_vec();
    let (code, details) = match (reason, REASONS.iter().position(|known| known == reason)) {
        (_, Some(index)) => (index as u8 + 1, Vec::new()),
        (Reason::QueryFailed(cause), None) => (QUERY_FAILED, short(cause)),
        (Reason::EventsTrimmed { resume }, None) => (EVENTS_TRIMMED, resume.to_bytes().into()),
        (Reason::EventsUndone { resume }, None) => (EVENTS_UNDONE, resume.to_bytes().into()),
        (_, None) => (OTHER_REASON, short(&reason.to_string())),
    };
    out.put_slice(&[status, code]);
    out.put_slice(&details);
}

/// A refused session has no code of its own, so that clients of every release can show the cause.
fn reason_of_text(text: &str) -> Reason {
    match text.strip_prefix(&Reason::InvalidSession(String::new()).to_string()) {
        Some(cause) => Reason::InvalidSession(cause.into()),
        None => Reason::Remote(text.into()),
    }
}

fn take_reason(body: &mut Bytes) -> Option<Reason> {
    if body.is_empty() {
        return None;
    }
    match body.get_u8() {
        OTHER_REASON => Some(reason_of_text(&String::from_utf8_lossy(body))),
        QUERY_FAILED => Some(Reason::QueryFailed(String::from_utf8_lossy(body).into_owned())),
        EVENTS_TRIMMED => Some(Reason::EventsTrimmed { resume: take_position(body)? }),
        EVENTS_UNDONE => Some(Reason::EventsUndone { resume: take_position(body)? }),
        code => REASONS.get(usize::from(code) - 1).cloned(),
    }
}

/// The ID and the whole length of the replica's frame at the start of `bytes`, once its header is
/// there.
pub(super) fn peek_frame(mut bytes: &[u8]) -> Result<Option<(u64, usize)>, Malformed> {
    if bytes.len() < HEADER_BYTES {
        return Ok(None);
    }
    let (length, _kind, id) = (bytes.get_u32_le() as usize + 4, bytes.get_u8(), bytes.get_u64_le());
    if length < HEADER_BYTES { Err(Malformed) } else { Ok(Some((id, length))) }
}

#[inline]
fn take_frame(
    buffer: &mut BytesMut,
    bytes_max: usize,
) -> Result<Option<(u8, u64, Bytes)>, Malformed> {
    let Some(length) = buffer.first_chunk::<4>().map(|bytes| u32::from_le_bytes(*bytes) as usize)
    else {
        return Ok(None);
    };
    if length + 4 < HEADER_BYTES || length > bytes_max {
        return Err(Malformed);
    }
    let Some(&[_, _, _, _, kind, ref id @ ..]) =
        buffer.first_chunk::<HEADER_BYTES>().filter(|_| buffer.len() >= length + 4)
    else {
        return Ok(None);
    };
    let id = u64::from_le_bytes(*id);
    let mut body = buffer.split_to(length + 4).freeze();
    body.advance(HEADER_BYTES);
    Ok(Some((kind, id, body)))
}

/// Removes the next message from `buffer`, or returns `None` if it is incomplete.
///
/// # Errors
/// Fails if the frame is malformed. The caller must then close the connection.
#[inline]
pub fn take_client_message(
    buffer: &mut BytesMut,
    bytes_max: usize,
) -> Result<Option<ClientMessage>, Malformed> {
    let Some((kind, id, body)) = take_frame(buffer, bytes_max)? else { return Ok(None) };
    ClientMessage::decode(kind, id, body).map(Some).ok_or(Malformed)
}

/// Removes the next message from `buffer`, or returns `None` if it is incomplete.
///
/// # Errors
/// Fails if the frame is malformed. The caller must then close the connection.
pub(crate) fn take_replica_message(
    buffer: &mut BytesMut,
) -> Result<Option<ReplicaMessage>, Malformed> {
    let Some((kind, id, body)) = take_frame(buffer, FRAME_BYTES_MAX)? else { return Ok(None) };
    ReplicaMessage::decode(kind, id, body).map(Some).ok_or(Malformed)
}

#[cfg(test)]
mod tests;
