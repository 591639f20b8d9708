use super::*;
use crate::options::StorageBackend;
use crate::remote::wire::take_replica_message;
use crate::{CheckpointView, Consistency, Context, Position, Replica, StateMachine};
use bytes::BufMut;
use quorate_rig::until;
use std::io::Write;

/// Emits each command, and answers each query with that many copies of its own byte.
struct Talker(u8);

impl StateMachine for Talker {
    fn apply(&mut self, context: &Context, command: &[u8], _: &mut BytesMut) {
        context.emit("topic", command);
    }

    fn query(&self, _: &Context, query: &[u8], reply: &mut BytesMut) {
        reply.resize(str::from_utf8(query).unwrap().parse().unwrap(), self.0);
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        None
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

fn replica(byte: u8) -> Replica {
    let builder = Replica::builder(1).members(["127.0.0.1:0"]);
    let replica = builder.storage_backend(StorageBackend::Memory).start(Talker(byte)).unwrap();
    quorate_rig::init(&replica.handle());
    replica.ready().wait().unwrap();
    replica
}

struct Shards(Vec<Handle>);

impl Router for Shards {
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError> {
        let shard = shard.unwrap();
        self.0.get(usize::from(shard)).cloned().ok_or(RouteError::NotOpen { id: shard })
    }
}

fn connect(port: &Arc<PortShare>) -> Calls {
    let (principal, incoming) = (Principal::Anonymous, BytesMut::new());
    let admission = Admission { principal, shard: Some(0), version: VERSIONS.newest, incoming };
    let mut calls = Calls::on_port(Arc::clone(port), admission, Waker::noop().clone());
    calls.discard_output();
    calls
}

fn send(calls: &mut Calls, message: &ClientMessage) {
    let mut bytes = BytesMut::new();
    message.encode(&mut bytes);
    calls.space().unwrap().put_slice(&bytes);
    assert_eq!(calls.on_input(), Ok(true));
}

/// Returns the messages up to the outcome of a query for `length` bytes.
fn query(calls: &mut Calls, id: u64, length: usize) -> Vec<ReplicaMessage> {
    let mut items = BytesMut::new();
    quorate_consensus::batch::put_item(&mut items, length.to_string().as_bytes());
    let (consistency, items) = (Consistency::Stale, items.freeze());
    send(calls, &ClientMessage::Queries { id, consistency, timeout_ms: 60_000, count: 1, items });
    until("the outcome", || {
        calls.poll();
        calls.is_empty()
    });
    let mut sent = Vec::new();
    while calls.has_output() {
        calls.output(|pieces| sent.write_vectored(pieces)).unwrap();
    }
    let mut sent = BytesMut::from(&sent[..]);
    std::iter::from_fn(|| take_replica_message(&mut sent).unwrap()).collect()
}

fn reply(messages: &[ReplicaMessage]) -> Result<&[u8], &Failure> {
    let Some(ReplicaMessage::Outcome { outcome, .. }) = messages.last() else { panic!() };
    let (_, GroupOutcome::Applied(items)) = outcome.as_ref()? else { panic!() };
    Ok(take_item(&mut &items[..]).unwrap())
}

#[test]
fn one_connection_carries_many_shards() {
    let replicas = (*b"ab").map(replica);
    let calls =
        &mut connect(&PortShare::new(Shards(replicas.iter().map(Replica::handle).collect()), None));
    let first = query(calls, first_id(1) + 1, 1);
    assert!(first.iter().any(|it| matches!(it, ReplicaMessage::Welcome { shard: 1, .. })));
    assert_eq!(reply(&first), Ok(&b"b"[..]));
    assert!(reply(&query(calls, first_id(2) + 1, 1)).is_err());
    assert_eq!(reply(&query(calls, first_id(0) + 1, 1)), Ok(&b"a"[..]));
}

#[test]
fn stalled_subscribers_share_an_event_and_hold_up_no_reply() {
    let replica = replica(b'a');
    let port = PortShare::new(Shards(vec![replica.handle()]), None);
    replica.handle().propose(&vec![0; 4 << 20]).wait().unwrap();
    let subscribe =
        ClientMessage::Subscribe { id: 1, after: Position::START, topic: "topic".into() };
    let _stalled = [(); 200].map(|()| {
        let mut calls = connect(&port);
        send(&mut calls, &subscribe);
        calls.poll();
        assert_eq!(calls.output(|_| Err(())), Err(()));
        assert!(!calls.output.has_room_for_events(), "it has the event");
        calls
    });

    assert!(!port.backlog.has_many_events());
    assert_eq!(reply(&query(&mut connect(&port), 1, 1 << 20)).map(<[u8]>::len), Ok(1 << 20));
}
