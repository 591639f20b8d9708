//! The openraft 0.10 side of the comparison. Its log is a deque of entries that are neither encoded
//! nor checksummed. There are three networks to choose from:
//!
//! - `call`: direct function calls without encoding, as in openraft's own benchmark.
//! - `tcp`: postcard frames over TCP, with one request in flight.
//! - `pipe`: like `tcp`, but using openraft's pipelined streams.
use crate::{APPLIED, Writer, address};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf};
use openraft::type_config::alias::{StoredMembershipOf, VoteOf};
use openraft::{Config, EntryPayload, LogState, RaftLogReader, RaftNetworkFactory};
use openraft::{RaftNetworkV2, RaftSnapshotBuilder, SnapshotPolicy};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, OnceLock, RwLock};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Command(Bytes);

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("command")
    }
}

openraft::declare_raft_types!(
    pub C: D = Command, R = (), Node = (), Responder<T> = openraft::impls::OneshotResponder<Self, T>
);
type Raft = openraft::Raft<C, Counter>;
type WireResult = Result<Option<LogIdOf<C>>, StreamAppendError<C>>;

static NODES: [OnceLock<Raft>; 3] = [const { OnceLock::new() }; 3];

fn node(id: u64) -> &'static Raft {
    NODES[id as usize].get().unwrap()
}

impl Writer for &'static Raft {
    async fn write(&self, command: &[u8]) {
        self.client_write(Command(Bytes::copy_from_slice(command))).await.unwrap();
    }
}

pub async fn start(network: &str) -> &'static Raft {
    let network = Network(network.to_owned().leak());
    // Keep enough of the log that no follower ever needs a snapshot.
    let kept = ((64 << 20) / (crate::setting("bytes", 0) + 1)).min(100_000);
    let config = Arc::new(Config {
        election_timeout_min: 2000,
        election_timeout_max: 3000,
        heartbeat_interval: 500,
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(kept.min(5000)),
        max_in_snapshot_log_to_keep: kept,
        ..Config::default()
    });
    for id in 0..3 {
        let machine = Counter { id, meta: Default::default() };
        let raft = Raft::new(id, config.clone(), network, Log::default(), machine).await.unwrap();
        NODES[id as usize].get_or_init(|| raft);
        let listener = TcpListener::bind(address(id)).await.unwrap();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(node(id), socket, network));
            }
        });
    }
    node(0).initialize(BTreeSet::from([0, 1, 2])).await.unwrap();
    node(0).wait(None).applied_index_at_least(Some(1), "start").await.unwrap();
    node(0)
}

struct Incoming(BufReader<OwnedReadHalf>, Vec<u8>);
struct Outgoing(OwnedWriteHalf, Vec<u8>);

fn split(socket: TcpStream) -> (Incoming, Outgoing) {
    socket.set_nodelay(true).unwrap();
    let (reader, writer) = socket.into_split();
    (Incoming(BufReader::with_capacity(64 << 10, reader), Vec::new()), Outgoing(writer, Vec::new()))
}

impl Incoming {
    async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        let length = self.0.read_u32_le().await.ok()? as usize;
        self.1.resize(self.1.len().max(length), 0);
        self.0.read_exact(&mut self.1[..length]).await.ok()?;
        Some(postcard::from_bytes(&self.1[..length]).unwrap())
    }

    fn into_stream<T: DeserializeOwned>(self) -> impl Stream<Item = T> {
        stream::unfold(self, |mut it| async move { Some((it.next().await?, it)) })
    }
}

impl Outgoing {
    /// Sends all messages with one system call.
    async fn send<T: Serialize>(&mut self, messages: impl IntoIterator<Item = T>) {
        self.1.clear();
        for message in messages {
            let start = self.1.len() + 4;
            self.1.extend([0; 4]);
            self.1 = postcard::to_extend(&message, std::mem::take(&mut self.1)).unwrap();
            let length = (self.1.len() - start) as u32;
            self.1[start - 4..start].copy_from_slice(&length.to_le_bytes());
        }
        let _ = self.0.write_all(&self.1).await;
    }

    async fn send_all<T: Serialize>(mut self, messages: BoxStream<'static, T>) {
        let mut chunks = messages.ready_chunks(64);
        while let Some(chunk) = chunks.next().await {
            self.send(chunk).await;
        }
    }
}

async fn serve(raft: &'static Raft, socket: TcpStream, network: Network) {
    let (mut incoming, mut outgoing) = split(socket);
    if network.0 == "pipe" {
        let replies = raft.stream_append(incoming.into_stream());
        let replies = replies.map(|reply| -> WireResult { reply.unwrap().map_err(Into::into) });
        return outgoing.send_all(Box::pin(replies)).await;
    }
    while let Some(request) = incoming.next().await {
        let reply: WireResult = raft.append_entries(request).await.unwrap().map_err(Into::into);
        outgoing.send([reply]).await;
    }
}

#[derive(Clone, Copy)]
struct Network(&'static str);

struct Link {
    network: Network,
    peer: u64,
    socket: Option<(Incoming, Outgoing)>,
}

async fn connect(peer: u64) -> (Incoming, Outgoing) {
    split(TcpStream::connect(address(peer)).await.unwrap())
}

impl RaftNetworkFactory<C> for Network {
    type Network = Link;

    async fn new_client(&mut self, peer: u64, (): &()) -> Link {
        Link { network: *self, peer, socket: None }
    }

    /// Heartbeats and votes are always plain function calls, which favours openraft.
    async fn new_heartbeat_client(&mut self, peer: u64, (): &()) -> Link {
        Link { network: Network("call"), peer, socket: None }
    }
}

type Rpc<T> = Result<T, RPCError<C>>;

impl RaftNetworkV2<C> for Link {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Rpc<AppendResult<C>> {
        if self.network.0 == "call" {
            return Ok(node(self.peer).append_entries(request).await.unwrap());
        }
        // A cancelled call drops its socket, so that a later call cannot read the stale reply.
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => connect(self.peer).await,
        };
        socket.1.send([request]).await;
        let reply: WireResult = socket.0.next().await.unwrap();
        self.socket = Some(socket);
        Ok(reply.map_err(Into::into))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<C>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        if self.network.0 != "pipe" {
            return stream_append_sequential(self, requests, option);
        }
        Box::pin(async move {
            let (incoming, outgoing) = connect(self.peer).await;
            tokio::spawn(outgoing.send_all(Box::pin(requests)));
            let replies =
                incoming.into_stream().map(|reply: WireResult| Ok(reply.map_err(Into::into)));
            Ok(Box::pin(replies) as BoxStream<'s, _>)
        })
    }

    async fn vote(&mut self, request: VoteRequest<C>, _: RPCOption) -> Rpc<VoteResponse<C>> {
        Ok(node(self.peer).vote(request).await.unwrap())
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, ()>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        panic!("a follower has fallen behind the log")
    }
}

#[derive(Default)]
struct Entries {
    vote: Option<VoteOf<C>>,
    first: u64,
    entries: VecDeque<EntryOf<C>>,
}

#[derive(Clone, Default)]
struct Log(Arc<RwLock<Entries>>);

impl RaftLogReader<C> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<C>>> {
        let log = self.0.read().unwrap();
        let place = |index: u64| (index.saturating_sub(log.first) as usize).min(log.entries.len());
        let (start, end) = match (range.start_bound(), range.end_bound()) {
            (Bound::Included(start), Bound::Excluded(end)) => (*start, *end),
            (Bound::Included(start), Bound::Included(end)) => (*start, end + 1),
            other => panic!("{other:?}"),
        };
        Ok(log.entries.range(place(start)..place(end)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        Ok(self.0.read().unwrap().vote)
    }
}

impl RaftLogStorage<C> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        Ok(LogState::default())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        self.0.write().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn append<I: IntoIterator<Item = EntryOf<C>> + Send>(
        &mut self,
        entries: I,
        done: IOFlushed<C>,
    ) -> io::Result<()> {
        self.0.write().unwrap().entries.extend(entries);
        done.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _: Option<LogIdOf<C>>) -> io::Result<()> {
        panic!("the leader has changed")
    }

    async fn purge(&mut self, through: LogIdOf<C>) -> io::Result<()> {
        let mut log = self.0.write().unwrap();
        let count = through.index + 1 - log.first;
        log.entries.drain(..count as usize);
        log.first += count;
        Ok(())
    }
}

#[derive(Clone)]
pub struct Counter {
    id: u64,
    meta: SnapshotMetaOf<C>,
}

impl RaftStateMachine<C> for Counter {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        Ok((self.meta.last_log_id, self.meta.last_membership.clone()))
    }

    async fn apply<S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + Send>(
        &mut self,
        mut entries: S,
    ) -> io::Result<()> {
        while let Some(next) = entries.next().await {
            let (entry, caller) = next?;
            self.meta.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Normal(_) => APPLIED[self.id as usize].add(1),
                EntryPayload::Membership(members) => {
                    self.meta.last_membership =
                        StoredMembershipOf::<C>::new(Some(entry.log_id), members);
                }
                EntryPayload::Blank => {}
            }
            caller.into_iter().for_each(|caller| caller.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, (): ()) -> io::Result<()> {
        unreachable!()
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, ()>>> {
        Ok(None)
    }
}

impl RaftSnapshotBuilder<C> for Counter {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, ()>> {
        Ok(SnapshotOf::<C, ()> { meta: self.meta.clone(), snapshot: () })
    }
}
