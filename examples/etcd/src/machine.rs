//! Implements the state machine for [`Store`]. `proto/machine.proto` describes the command and
//! checkpoint formats.

use crate::Result;
use crate::leases::{self, Leases};
use crate::proto::command::Kind;
use crate::proto::*;
use crate::store::Store;
use prost::Message;
use quorate::session::{Ended, SessionInfo};
use quorate::{AnyView, Bytes, BytesMut, CheckpointView, Context, StateMachine};
use std::io::{self, Read, Write};
use tonic::{Code, Status};

/// The maximum number of leases to expire, and of compacted changes to free, in one call to
/// `advance`. The library calls it again for the rest, and applies commands in between.
const STEPS_MAX: usize = 1_000;
/// How far to bump the revision after a restore. The old cluster is unlikely to have created this
/// many revisions since the backup.
const LOST_REVISIONS: i64 = 1_000_000_000;

impl StateMachine for Store {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        encode_reply(self.execute(context, command), reply);
        self.end_revision(context);
    }

    /// The service itself reads from views. This method exists so that `quorate-test` can send
    /// range requests too.
    fn query(&self, _: &Context, query: &[u8], reply: &mut BytesMut) {
        let response = decode(query).and_then(|request| self.range(&request));
        encode_reply(response.map(|it| it.encode_to_vec()), reply);
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let store = self.clone();
        Some(CheckpointView::new(move |out| store.write_to(out)))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let CheckpointHead { revision, compacted, keys, changes, leases } = read_message(image)?;
        let leases = Leases::restored(leases.unwrap_or_default());
        *self = Self { revision, compacted, leases, ..Self::default() };
        for _ in 0..keys {
            self.replace(read_message(image)?);
        }
        for _ in 0..changes {
            let change = self.replace(read_message(image)?);
            self.history.push_back(change);
        }
        Ok(())
    }

    fn view(&self) -> io::Result<AnyView> {
        Ok(Box::new(self.clone()))
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        if self.has_garbage() { Some(0) } else { self.leases.deadlines.next_ms() }
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        for id in self.leases.advance(context.time_ms, STEPS_MAX) {
            self.revoke(context, id);
        }
        std::iter::from_fn(|| self.drop_garbage()).take(STEPS_MAX).for_each(drop);
        Ok(())
    }

    fn session_opened(&mut self, _: &Context, session: &SessionInfo) -> io::Result<()> {
        self.leases.set_has_session(session, true);
        Ok(())
    }

    fn session_ended(
        &mut self,
        context: &Context,
        session: &SessionInfo,
        why: Ended,
    ) -> io::Result<()> {
        match (why, leases::id_of(session)) {
            (Ended::Expired, Some(id)) => self.revoke(context, id),
            // The lease is gone already, or the cluster had no room for its session.
            _ => self.leases.set_has_session(session, false),
        }
        Ok(())
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.leases.set_time_back(by_ms);
        Ok(())
    }

    /// Clients may have seen revisions that aren't in the backup, so we cancel their watches and
    /// make them list the keys again. `etcdutl snapshot restore --bump-revision --mark-compacted`
    /// does the same.
    fn enter_new_cluster(&mut self, _: &Context) -> io::Result<()> {
        self.revision += LOST_REVISIONS;
        self.compacted = self.revision;
        Ok(())
    }
}

impl Store {
    /// Returns the encoded response.
    fn execute(&mut self, context: &Context, command: &[u8]) -> Result<Vec<u8>> {
        let kind = decode::<Command>(command)?.kind;
        Ok(match kind.ok_or_else(|| Status::unimplemented("unknown command"))? {
            Kind::Put(request) => {
                // Outside a transaction etcd reports a missing lease before a missing key.
                self.check_lease(&request)?;
                self.check_put(&request)?;
                self.put(&request).encode_to_vec()
            }
            Kind::Delete(request) => self.delete(&request).encode_to_vec(),
            Kind::Txn(request) => self.txn(&request)?.encode_to_vec(),
            Kind::Compact(request) => {
                self.compact(request.revision)?;
                CompactionResponse { header: self.header() }.encode_to_vec()
            }
            Kind::Grant(request) => {
                let StoredLease { id, seconds, .. } =
                    self.leases.grant(context, request.id, request.ttl)?;
                LeaseGrantResponse { header: self.header(), id, ttl: seconds, error: String::new() }
                    .encode_to_vec()
            }
            Kind::Revoke(request) => {
                self.leases.get(request.id)?;
                self.revoke(context, request.id);
                LeaseRevokeResponse { header: self.header() }.encode_to_vec()
            }
            Kind::Renew(LeaseKeepAliveRequest { id }) => {
                // Report a missing lease as a TTL of 0. An error would close the gRPC stream, which
                // other leases share.
                let ttl = self.leases.renew(context, id).map_or(0, |lease| lease.seconds);
                LeaseKeepAliveResponse { header: self.header(), id, ttl }.encode_to_vec()
            }
        })
    }

    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let oldest = self.keys_at(0, &..);
        let head = CheckpointHead {
            revision: self.revision,
            compacted: self.compacted,
            keys: oldest.len() as u64,
            changes: self.history.len() as u64,
            leases: Some(self.leases.stored()),
        };
        write_message(out, &head)?;
        let changes = self.history.iter().map(|change| &change.new);
        oldest.values().chain(changes).try_for_each(|pair| write_message(out, &**pair))
    }
}

fn write_message(out: &mut dyn Write, message: &impl Message) -> io::Result<()> {
    out.write_all(&(message.encoded_len() as u32).to_le_bytes())?;
    out.write_all(&message.encode_to_vec())
}

fn read_message<M: Message + Default>(image: &mut dyn Read) -> io::Result<M> {
    let mut length = [0; 4];
    image.read_exact(&mut length)?;
    let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
    image.read_exact(&mut bytes)?;
    Ok(M::decode(&bytes[..])?)
}

fn decode<M: Message + Default>(bytes: &[u8]) -> Result<M> {
    M::decode(bytes).map_err(|_| Status::invalid_argument("malformed message"))
}

fn encode_reply(response: Result<Vec<u8>>, reply: &mut BytesMut) {
    let (code, body) = match &response {
        Ok(message) => (Code::Ok, &message[..]),
        Err(error) => (error.code(), error.message().as_bytes()),
    };
    reply.extend_from_slice(&[code as u8]);
    reply.extend_from_slice(body);
}

pub(crate) fn decode_reply<M: Message + Default>(reply: &Bytes) -> Result<M> {
    match Code::from_i32(reply[0].into()) {
        Code::Ok => decode(&reply[1..]),
        code => Err(Status::new(code, String::from_utf8_lossy(&reply[1..]))),
    }
}
