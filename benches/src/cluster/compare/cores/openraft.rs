//! openraft on a single-threaded runtime. It has no core without tasks, so their cost counts.

use super::{Cores, payload};
use anyhow::Result;
use bytes::Bytes;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    BasicNode, Config, Entry, LogId, LogState, Raft, RaftLogReader, RaftNetwork,
    RaftNetworkFactory, RaftSnapshotBuilder, ServerState, Snapshot, SnapshotMeta, SnapshotPolicy,
    StorageError, StoredMembership, Vote,
};
use std::collections::BTreeSet;
use std::io::Cursor;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));

openraft::declare_raft_types!(Types: D = Bytes, R = ());

type Stored<T> = Result<T, StorageError<u64>>;
type Reply<T, E = RaftError<u64>> = Result<T, RPCError<u64, BasicNode, E>>;

pub(super) struct Replicas {
    nodes: Vec<Raft<Types>>,
    runtime: Runtime,
}

impl Cores for Replicas {
    fn start() -> Result<Self> {
        let snapshot_policy = SnapshotPolicy::Never;
        let config = Arc::new(Config { snapshot_policy, enable_tick: false, ..Config::default() });
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let network = Network::default();
        for id in 0..3 {
            let node = Raft::new(id, Arc::clone(&config), network.clone(), Log::default(), Machine);
            let node = runtime.block_on(node)?;
            lock(&network.0).push(node);
        }

        let nodes = lock(&network.0).clone();
        runtime.block_on(nodes[0].initialize(BTreeSet::from([0, 1, 2])))?;
        runtime.block_on(nodes[0].wait(TIMEOUT).state(ServerState::Leader, "election"))?;
        Ok(Self { nodes, runtime })
    }

    fn commit(&mut self, commands: u64) -> Result<()> {
        self.runtime.block_on(async {
            let (payload, mut replies) = (payload(), Vec::new());
            for _ in 0..commands {
                replies.push(self.nodes[0].client_write_ff(payload.clone()).await?);
            }

            let mut last = None;
            for reply in replies {
                last = Some(reply.await??.log_id.index);
            }
            for node in &self.nodes {
                node.wait(TIMEOUT).applied_index_at_least(last, "commit").await?;
            }
            Ok(())
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no task panics")
}

#[derive(Clone, Default)]
struct Network(Arc<Mutex<Vec<Raft<Types>>>>);

struct Connection {
    id: u64,
    node: Raft<Types>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, id: u64, _: &BasicNode) -> Connection {
        Connection { id, node: lock(&self.0)[id as usize].clone() }
    }
}

impl RaftNetwork<Types> for Connection {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Reply<AppendEntriesResponse<u64>> {
        let reply = self.node.append_entries(request).await;
        reply.map_err(|error| RemoteError::new(self.id, error).into())
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> Reply<VoteResponse<u64>> {
        self.node.vote(request).await.map_err(|error| RemoteError::new(self.id, error).into())
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Reply<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>> {
        unreachable!("snapshots are disabled")
    }
}

/// Entries from index 0. No replica restarts, so the stored state is only read while it is empty.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<Entry<Types>>>>);

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> Stored<Vec<Entry<Types>>> {
        let index = |index: &u64| *index as usize;
        let range = (range.start_bound().map(index), range.end_bound().map(index));
        Ok(lock(&self.0).get(range).unwrap_or_default().to_vec())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<Types>> {
        Ok(LogState::default())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, _: &Vote<u64>) -> Stored<()> {
        Ok(())
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote<u64>>> {
        Ok(None)
    }

    async fn append<I>(&mut self, entries: I, flushed: LogFlushed<Types>) -> Stored<()>
    where
        I: IntoIterator<Item = Entry<Types>>,
    {
        lock(&self.0).extend(entries);
        flushed.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<u64>) -> Stored<()> {
        lock(&self.0).truncate(from.index as usize);
        Ok(())
    }

    async fn purge(&mut self, _: LogId<u64>) -> Stored<()> {
        unreachable!("snapshots are disabled")
    }
}

/// Ignores all commands.
struct Machine;

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Stored<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>)> {
        Ok(Default::default())
    }

    async fn apply<I: IntoIterator<Item = Entry<Types>>>(&mut self, entries: I) -> Stored<Vec<()>> {
        Ok(entries.into_iter().map(drop).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        Self
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        Ok(None)
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        unreachable!("snapshots are disabled")
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMeta<u64, BasicNode>,
        _: Box<Cursor<Vec<u8>>>,
    ) -> Stored<()> {
        unreachable!("snapshots are disabled")
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        unreachable!("snapshots are disabled")
    }
}
