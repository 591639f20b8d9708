//! The wire format between a client and a replica.
//!
//! ```text
//! frame    = length u32 (of what follows), kind u8, id u64, body
//! client:    1 hello   body = "quorate", versions, shard u32 (all ones: none)   (id 0)
//!            2 group   body = one group, as in quorate_consensus::batch
//!            3 query   body = consistency u8 (0 linearizable, 1 stale), timeout_ms u32, item
//!            4 proof   body = code                                              (id 0)
//!            5 cancel  no body: nobody waits for the query with this ID any more
//! replica:   1 welcome body = version u8, node u16, leader u16, command_bytes_max u32,
//!                             cluster u64, configuration u64, count u16,
//!                             count * (node u16, length u16, client address),
//!                             length u32, application and shard as JSON,
//!                             [port for streams u16, token u64]                  (id 0)
//!            2 outcome body = leader u16, stamp_ms u64, status u8, rest by status
//!            3 challenge no body;  4 proof body = code                          (id 0)
//! status:    0 applied (items)  1 forgotten (count u32)  2 gap (expected u64)      3 no session
//!            4 rejected (code u8, text)              5 unknown (code u8, text)
//! versions:  oldest u8, number of later ones u8
//! ```
//! The hello, the challenge and the refusal are the same in every version, except that a later
//! release may append fields to the first two. The welcome names the highest version that both ends
//! speak, and uses it.
//!
//! All integers are little endian, and node 0 means none. Outcomes can arrive in any order, so each
//! carries the ID of its group or query. A replica that refuses a connection sends an outcome with
//! ID 0 instead of its proof or welcome. `stamp_ms` is the replica's replicated time, which the
//! client uses to compute its groups' deadlines (rule S15).
#![allow(missing_docs, reason = "the grammar above describes the messages and their fields")]

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::NodeId;
use quorate_replica::{Consistency, Failure, GroupOutcome, Reason};
use quorate_transport::WireVersions;

/// The versions of the client protocol that this release speaks.
pub(crate) const VERSIONS: WireVersions = WireVersions { oldest: 2, newest: 2 };
/// Maximum size of a frame from a replica: a full budget of replies, plus one more reply of the
/// maximum size.
pub(crate) const FRAME_BYTES_MAX: usize = 81 << 20;

const MAGIC: &[u8; 7] = b"quorate";
const HEADER_BYTES: usize = 13;

/// A message from a client.
#[derive(Clone, PartialEq, Debug)]
pub enum ClientMessage {
    Hello { versions: WireVersions, shard: Option<u16> },
    Proof { code: Bytes },
    Group { id: u64, group: Bytes },
    Query { id: u64, consistency: Consistency, timeout_ms: u32, item: Bytes },
    Cancel { id: u64 },
}

/// A message from a replica.
#[derive(Clone, PartialEq, Debug)]
pub enum ReplicaMessage {
    Welcome {
        version: u8,
        node: NodeId,
        leader: Option<NodeId>,
        command_bytes_max: u32,
        cluster: Cluster,
        application: Bytes,
        streams: Option<StreamOffer>,
    },
    Outcome {
        id: u64,
        leader: Option<NodeId>,
        stamp_ms: u64,
        outcome: Result<GroupOutcome, Failure>,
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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamOffer {
    pub(crate) port: u16,
    /// A random token that the client presents when it connects. The welcome on the stream repeats
    /// it, so that the client can tell whether the port belongs to the same replica.
    pub(crate) token: u64,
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

fn frame(out: &mut BytesMut, kind: u8, id: u64, body: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_u32_le(0);
    out.put_u8(kind);
    out.put_u64_le(id);
    body(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

fn node(leader: Option<NodeId>) -> u16 {
    leader.map_or(0, |node| node.0)
}

impl ClientMessage {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Hello { versions, shard } => frame(out, 1, 0, |out| {
                out.put_slice(MAGIC);
                out.put_slice(&versions.to_bytes());
                out.put_u32_le(shard.map_or(u32::MAX, u32::from));
            }),
            Self::Proof { code } => frame(out, 4, 0, |out| out.put_slice(code)),
            Self::Cancel { id } => frame(out, 5, *id, |_| {}),
            Self::Group { id, group } => frame(out, 2, *id, |out| out.put_slice(group)),
            Self::Query { id, consistency, timeout_ms, item } => frame(out, 3, *id, |out| {
                out.put_u8(u8::from(*consistency == Consistency::Stale));
                out.put_u32_le(*timeout_ms);
                out.put_slice(item);
            }),
        }
    }

    fn decode(kind: u8, id: u64, mut body: Bytes) -> Option<Self> {
        match kind {
            1 if body.len() >= 9 && body.starts_with(MAGIC) => {
                body.advance(7);
                let versions = WireVersions::from_bytes([body.get_u8(), body.get_u8()]);
                let shard = body.try_get_u32_le().ok().and_then(|shard| shard.try_into().ok());
                Some(Self::Hello { versions, shard })
            }
            2 => Some(Self::Group { id, group: body }),
            5 if body.is_empty() => Some(Self::Cancel { id }),
            4 => Some(Self::Proof { code: body }),
            3 if body.len() >= 5 => {
                let consistency = match body.get_u8() {
                    0 => Consistency::Linearizable,
                    1 => Consistency::Stale,
                    _ => return None,
                };
                let timeout_ms = body.get_u32_le();
                Some(Self::Query { id, consistency, timeout_ms, item: body })
            }
            _ => None,
        }
    }
}

impl ReplicaMessage {
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Welcome {
                version,
                node: own,
                leader,
                command_bytes_max,
                cluster,
                application,
                streams,
            } => {
                frame(out, 1, 0, |out| {
                    out.put_u8(*version);
                    out.put_u16_le(own.0);
                    out.put_u16_le(node(*leader));
                    out.put_u32_le(*command_bytes_max);
                    cluster.encode(out);
                    out.put_u32_le(application.len() as u32);
                    out.put_slice(application);
                    if let Some(StreamOffer { port, token }) = streams {
                        out.put_u16_le(*port);
                        out.put_u64_le(*token);
                    }
                });
            }
            Self::Challenge => frame(out, 3, 0, |_| {}),
            Self::Proof { code } => frame(out, 4, 0, |out| out.put_slice(code)),
            Self::Outcome { id, leader, stamp_ms, outcome } => frame(out, 2, *id, |out| {
                out.put_u16_le(node(*leader));
                out.put_u64_le(*stamp_ms);
                match outcome {
                    Ok(GroupOutcome::Applied(items)) => {
                        out.put_u8(0);
                        out.put_slice(items);
                    }
                    Ok(GroupOutcome::Forgotten { count }) => {
                        out.put_u8(1);
                        out.put_u32_le(*count);
                    }
                    Ok(GroupOutcome::Gap { expected }) => {
                        out.put_u8(2);
                        out.put_u64_le(*expected);
                    }
                    Ok(GroupOutcome::NoSession) => out.put_u8(3),
                    Err(Failure::Rejected(reason)) => put_reason(out, 4, reason),
                    Err(Failure::Unknown(reason)) => put_reason(out, 5, reason),
                }
            }),
        }
    }

    fn decode(kind: u8, id: u64, mut body: Bytes) -> Option<Self> {
        match kind {
            1 if body.len() >= 9 => Some(Self::Welcome {
                version: body.get_u8(),
                node: NodeId(body.get_u16_le()),
                leader: take_node(&mut body),
                command_bytes_max: body.get_u32_le(),
                cluster: Cluster::decode(&mut body)?,
                application: take_bytes(&mut body)?,
                streams: match body.len() {
                    0 => None,
                    10 => Some(StreamOffer { port: body.get_u16_le(), token: body.get_u64_le() }),
                    _ => return None,
                },
            }),
            3 => Some(Self::Challenge),
            4 => Some(Self::Proof { code: body }),
            2 if body.len() >= 11 => {
                let leader = take_node(&mut body);
                let stamp_ms = body.get_u64_le();
                let outcome = match body.get_u8() {
                    0 => Ok(GroupOutcome::Applied(body)),
                    1 if body.len() == 4 => {
                        Ok(GroupOutcome::Forgotten { count: body.get_u32_le() })
                    }
                    2 if body.len() == 8 => Ok(GroupOutcome::Gap { expected: body.get_u64_le() }),
                    3 => Ok(GroupOutcome::NoSession),
                    4 => Err(Failure::Rejected(take_reason(&mut body)?)),
                    5 => Err(Failure::Unknown(take_reason(&mut body)?)),
                    _ => return None,
                };
                Some(Self::Outcome { id, leader, stamp_ms, outcome })
            }
            _ => None,
        }
    }
}

fn take_bytes(body: &mut Bytes) -> Option<Bytes> {
    let length = body.try_get_u32_le().ok()? as usize;
    (length <= body.len()).then(|| body.split_to(length))
}

fn take_node(body: &mut Bytes) -> Option<NodeId> {
    Some(NodeId(body.get_u16_le())).filter(|node| node.0 != 0)
}

/// Reasons that are encoded by their position in this table. All others are sent as text.
const REASONS: [Reason; 12] = [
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
];

/// The codes for reasons that are followed by text.
const OTHER_REASON: u8 = 0;
const QUERY_FAILED: u8 = u8::MAX;
const TEXT_BYTES_MAX: usize = 4 << 10;

fn put_reason(out: &mut BytesMut, status: u8, reason: &Reason) {
    let (code, text) = match (reason, REASONS.iter().position(|known| known == reason)) {
        (_, Some(index)) => (index as u8 + 1, String::new()),
        (Reason::QueryFailed(cause), None) => (QUERY_FAILED, cause.clone()),
        (_, None) => (OTHER_REASON, reason.to_string()),
    };
    out.put_slice(&[status, code]);
    // Truncate the text, because a panic message may quote a query of any length.
    out.put_slice(&text.as_bytes()[..text.floor_char_boundary(TEXT_BYTES_MAX)]);
}

fn take_reason(body: &mut Bytes) -> Option<Reason> {
    if body.is_empty() {
        return None;
    }
    match body.get_u8() {
        OTHER_REASON => Some(Reason::Remote(String::from_utf8_lossy(body).into_owned())),
        QUERY_FAILED => Some(Reason::QueryFailed(String::from_utf8_lossy(body).into_owned())),
        code => REASONS.get(usize::from(code) - 1).cloned(),
    }
}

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
    if buffer.len() < length + 4 {
        return Ok(None);
    }
    buffer.advance(4);
    let mut frame = buffer.split_to(length).freeze();
    let kind = frame.get_u8();
    let id = frame.get_u64_le();
    Ok(Some((kind, id, frame)))
}

/// Removes the next message from `buffer`, or returns `None` if it is incomplete.
///
/// # Errors
/// Fails if the frame is malformed. The caller must then close the connection.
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
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    fn client_messages() -> Vec<ClientMessage> {
        let item = Bytes::from_static(b"\x01a");
        let versions = WireVersions { oldest: 2, newest: 5 };
        vec![
            ClientMessage::Hello { versions, shard: None },
            ClientMessage::Hello { versions, shard: Some(0) },
            ClientMessage::Group { id: 4, group: Bytes::from_static(b"anything") },
            ClientMessage::Query {
                id: 5,
                consistency: Consistency::Stale,
                timeout_ms: 1,
                item: item.clone(),
            },
            ClientMessage::Query {
                id: 6,
                consistency: Consistency::Linearizable,
                timeout_ms: 1,
                item,
            },
            ClientMessage::Proof { code: Bytes::from_static(b"code") },
            ClientMessage::Cancel { id: 8 },
            ClientMessage::Hello { versions, shard: Some(2) },
        ]
    }

    fn replica_messages() -> Vec<ReplicaMessage> {
        let outcomes = [
            Ok(GroupOutcome::Applied(Bytes::from_static(b"\x01a"))),
            Ok(GroupOutcome::Forgotten { count: 3 }),
            Ok(GroupOutcome::Gap { expected: 9 }),
            Ok(GroupOutcome::NoSession),
            Err(Failure::Rejected(Reason::NoLeader)),
            Err(Failure::Rejected(Reason::QueryFailed("a panic".into()))),
            Err(Failure::Unknown(Reason::Remote("words".into()))),
        ];
        let node = NodeId(3);
        let leader = Some(NodeId(2));
        let streams = Some(StreamOffer { port: 9, token: 5 });
        let cluster = Cluster { id: 11, configuration: 4, members: vec![(node, "c:1".into())] };
        let welcome = ReplicaMessage::Welcome {
            version: 2,
            node,
            leader,
            command_bytes_max: 77,
            cluster,
            application: Bytes::from_static(b"{}"),
            streams,
        };
        let outcome =
            |(id, outcome)| ReplicaMessage::Outcome { id, leader: None, stamp_ms: 8, outcome };
        let proof = ReplicaMessage::Proof { code: Bytes::from_static(b"code") };
        let greeting = [ReplicaMessage::Challenge, proof, welcome];
        let later = [ReplicaMessage::Outcome {
            id: 9,
            leader,
            stamp_ms: 8,
            outcome: Ok(GroupOutcome::NoSession),
        }];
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
        assert_recorded("client-requests-2.hex", requests);
        let replies = replica_messages().into_iter().map(|it| encoded(|out| it.encode(out)));
        assert_recorded("client-replies-2.hex", replies);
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
}
