//! The gRPC services. Writes are proposed as commands, and reads run on views.

use crate::machine::decode_reply;
use crate::proto::command::Kind;
use crate::proto::*;
use crate::store::Store;
use crate::{Result, txn, watch};
use prost::Message;
use quorate::status::Notification;
use quorate::{Consistency, Failure, Handle, Reason, View};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

/// etcd's default for `--max-request-bytes`.
const REQUEST_BYTES_MAX: usize = 3 << 19;
/// Kubernetes checks this version to decide whether it can request watch progress.
const ETCD_VERSION: &str = "3.5.16";
/// The maximum number of renewals in flight on one gRPC stream. A client renews all its leases over
/// a single stream.
const RENEWALS_MAX: usize = 256;

/// Implements all the gRPC services for one replica.
#[derive(Clone)]
pub struct Service {
    pub(crate) replica: Handle,
    cluster_id: u64,
    member_id: u64,
    /// The round of the latest ballot, which we report as the Raft term.
    term: Arc<AtomicU64>,
}

/// Fills in a response's header. This is a macro because the generated types have no common trait
/// for that field.
macro_rules! respond {
    ($service:expr, $response:expr) => {{
        let mut response = $response;
        response.header = $service.header(response.header.map_or(0, |header| header.revision));
        Ok(Response::new(response))
    }};
}

pub(crate) fn status_of(failure: Failure) -> Status {
    match failure {
        Failure::Rejected(Reason::NoLeader) => Status::unavailable("etcdserver: no leader"),
        Failure::Rejected(Reason::Busy) => {
            Status::resource_exhausted("etcdserver: too many requests")
        }
        Failure::Unknown(_) => Status::unavailable("etcdserver: request timed out"),
        Failure::Rejected(reason) => Status::unavailable(reason.to_string()),
    }
}

impl Service {
    /// Returns the gRPC routes. The replica must already have joined its cluster.
    pub fn routes(replica: &Handle) -> Routes {
        let mut notifications = replica.subscribe();
        let status = replica.status();
        let term = Arc::new(AtomicU64::new(status.ballot.round));
        let service = Self {
            // Fail fast when this replica is unavailable, because etcd clients can try another
            // member.
            replica: replica.for_relay(),
            cluster_id: status.cluster.unwrap_or_default(),
            member_id: status.node.0.into(),
            term: Arc::clone(&term),
        };
        tokio::spawn(async move {
            while let Some(event) = notifications.recv().await {
                if let Notification::Leading(ballot) | Notification::Following(ballot) = event {
                    term.fetch_max(ballot.round, Ordering::Relaxed);
                }
            }
        });

        Routes::new(kv_server::KvServer::new(service.clone()))
            .add_service(watch_server::WatchServer::new(service.clone()))
            .add_service(lease_server::LeaseServer::new(service.clone()))
            .add_service(cluster_server::ClusterServer::new(service.clone()))
            .add_service(maintenance_server::MaintenanceServer::new(service))
    }

    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let Self { cluster_id, member_id, .. } = *self;
        let raft_term = self.term.load(Ordering::Relaxed);
        Some(ResponseHeader { cluster_id, member_id, revision, raft_term })
    }

    /// Proposes immediately rather than when the future is first polled, so that several commands
    /// can be in flight and still keep their order.
    fn propose<R: Message + Default>(
        &self,
        kind: Kind,
    ) -> impl Future<Output = Result<R>> + use<R> {
        let command = Command { kind: Some(kind) }.encode_to_vec();
        let pending = match command.len() {
            ..=REQUEST_BYTES_MAX => Ok(self.replica.propose(&command)),
            _ => Err(Status::invalid_argument("etcdserver: request is too large")),
        };
        async { decode_reply(&pending?.await.map_err(status_of)?) }
    }

    pub(crate) async fn view(&self, consistency: Consistency) -> Result<View<Store>> {
        self.replica.view::<Store>(consistency).await.map_err(status_of)
    }
}

#[tonic::async_trait]
impl kv_server::Kv for Service {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>> {
        let request = request.into_inner();
        txn::validate_key(&request.key)?;
        let consistency =
            if request.serializable { Consistency::Stale } else { Consistency::Linearizable };
        let store = self.view(consistency).await?.state;

        // A large read doesn't block commands, but it would block the other clients that this
        // thread serves.
        if request.range_end.is_empty() && request.revision == 0 {
            return respond!(self, store.range(&request)?);
        }
        let read = tokio::task::spawn_blocking(move || store.range(&request));
        respond!(self, read.await.map_err(|error| Status::internal(error.to_string()))??)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>> {
        txn::validate_put(request.get_ref())?;
        respond!(self, self.propose::<PutResponse>(Kind::Put(request.into_inner())).await?)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>> {
        txn::validate_key(&request.get_ref().key)?;
        let command = Kind::Delete(request.into_inner());
        respond!(self, self.propose::<DeleteRangeResponse>(command).await?)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>> {
        txn::validate_txn(request.get_ref(), txn::OPERATIONS_MAX)?;
        // This rejects a put that conflicts with another write of the transaction.
        txn::Writes::of(request.get_ref())?;
        respond!(self, self.propose::<TxnResponse>(Kind::Txn(request.into_inner())).await?)
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>> {
        let command = Kind::Compact(request.into_inner());
        respond!(self, self.propose::<CompactionResponse>(command).await?)
    }
}

#[tonic::async_trait]
impl watch_server::Watch for Service {
    type WatchStream = BoxStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>> {
        Ok(Response::new(watch::open(self.clone(), request)))
    }
}

#[tonic::async_trait]
impl lease_server::Lease for Service {
    type LeaseKeepAliveStream = BoxStream<LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>> {
        respond!(self, self.propose::<LeaseGrantResponse>(Kind::Grant(request.into_inner())).await?)
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>> {
        let command = Kind::Revoke(request.into_inner());
        respond!(self, self.propose::<LeaseRevokeResponse>(command).await?)
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>> {
        let mut requests = request.into_inner();
        let (proposed, in_flight) = mpsc::channel(RENEWALS_MAX);
        let service = self.clone();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let reply = service.propose::<LeaseKeepAliveResponse>(Kind::Renew(request));
                let service = service.clone();
                let response =
                    async move { respond!(service, reply.await?).map(Response::into_inner) };
                if proposed.send(response).await.is_err() {
                    break;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(in_flight).then(|response| response))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>> {
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let View { state, time_ms, .. } = self.view(Consistency::Linearizable).await?;
        let lease = state.leases.get(id).ok();
        let left_ms = |lease: &_| state.leases.deadlines.end_ms(lease).saturating_sub(time_ms);
        Ok(Response::new(LeaseTimeToLiveResponse {
            header: self.header(state.revision),
            id,
            ttl: lease.map_or(-1, |it| left_ms(&it) as i64 / 1_000),
            granted_ttl: lease.map_or(0, |it| it.seconds),
            keys: if keys { state.leases.keys_of(id) } else { Vec::new() },
        }))
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>> {
        let store = self.view(Consistency::Linearizable).await?.state;
        let leases = store.leases.ids().map(|id| LeaseStatus { id }).collect();
        Ok(Response::new(LeaseLeasesResponse { header: self.header(store.revision), leases }))
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Service {
    async fn member_list(
        &self,
        _: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>> {
        let member = |address: quorate::members::Address| Member {
            id: address.node.0.into(),
            name: format!("replica-{}", address.node),
            peer_urls: vec![format!("quorate://{}", address.peer)],
            client_urls: vec![address.client],
            is_learner: false,
        };
        let members = self.replica.status().addresses.into_iter().map(member).collect();
        Ok(Response::new(MemberListResponse { header: self.header(0), members }))
    }
}

#[tonic::async_trait]
impl maintenance_server::Maintenance for Service {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>> {
        let store = self.view(Consistency::Stale).await?.state;
        let status = self.replica.status();
        Ok(Response::new(StatusResponse {
            header: self.header(store.revision),
            version: ETCD_VERSION.into(),
            db_size: store.bytes as i64,
            db_size_in_use: store.bytes as i64,
            leader: status.leader.map_or(0, |leader| leader.0.into()),
            raft_index: status.commit_slot.0,
            raft_term: status.ballot.round,
            raft_applied_index: status.applied_slot.0,
            errors: status.problem.iter().map(ToString::to_string).collect(),
            is_learner: false,
        }))
    }

    /// There are no alarms, but `etcdctl endpoint health` asks for them.
    async fn alarm(&self, _: Request<AlarmRequest>) -> Result<Response<AlarmResponse>> {
        Ok(Response::new(AlarmResponse { header: self.header(0) }))
    }
}
