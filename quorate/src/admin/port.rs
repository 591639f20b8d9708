//! The port on which a replica takes admin requests.

use super::addresses::{AdminAddresses, Listed};
use super::host::{Owner, Step, Upload, take_step};
use super::protocol::{self, Call, Envelope};
use super::{Error, Reply, Request, execute};
use crate::builder::resolve;
use crate::members::Address;
use crate::remote::{IdleRuntime, PortThread, RouteError};
use crate::sockets::{Entrance, Limits, Listener, MONITORING_CONNECTIONS_MAX, Port, Visitor};
use crate::{Builder, Handle, HostPort, NodeId, Replica, Secret, StartError};
use quorate_replica::{Served, Shards};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The limit on requests in progress, and also on connections that have not sent theirs yet. The
/// port uses the descriptors that are reserved for monitoring, so it still works when clients have
/// taken all others.
const CONNECTIONS_MAX: usize = MONITORING_CONNECTIONS_MAX / 2;
/// How much longer than a request's own timeout we wait for the leader's reply.
const RELAY_MARGIN: Duration = Duration::from_secs(1);

/// What the builder was told about admin ports.
#[derive(Debug, Default)]
pub(crate) struct AdminOptions {
    /// The address to listen on, and the secret.
    pub(crate) port: Option<(String, Secret)>,
    members: BTreeMap<NodeId, String>,
}

impl Builder {
    /// Opens a port for the `quorate` command and other [admin requests](crate::admin). Without
    /// this call, the replica has no such port.
    ///
    /// Whoever knows `secret` can read the whole state and change the members. It must contain at
    /// least 16 random bytes, and differ from both the replicas' and the clients' secret. It also
    /// encrypts the connections, so this port needs no certificate. To rotate it, see
    /// [`Secret::or`].
    ///
    /// Each member's admin port is expected on the host of its peer address, and as far from the
    /// peer port as this replica's. Otherwise, use [`Builder::member_admin`]. If you pass port 0,
    /// [`Replica::admin_address`] returns the port that the operating system has picked.
    #[must_use]
    pub fn admin(mut self, address: impl Into<String>, secret: impl Into<Secret>) -> Self {
        self.admin.port = Some((address.into(), secret.into()));
        self
    }

    /// Sets the address at which a member's [admin port](Builder::admin) is reached. The replica
    /// uses it to pass requests to the leader, and tells the `quorate` command about it.
    #[must_use]
    pub fn member_admin(mut self, node: impl Into<NodeId>, address: impl Into<String>) -> Self {
        self.admin.members.insert(node.into(), address.into());
        self
    }

    /// Opens the admin port, if there is one. Connections wait until [`BoundPort::serve`].
    pub(crate) fn bind_admin_port(&self) -> Result<Option<BoundPort>, StartError> {
        let Some((address, secret)) = &self.admin.port else { return Ok(None) };
        self.check_admin_secret(secret).map_err(|text| StartError::option("admin", text))?;
        resolve("admin", address)?;
        let addresses = self.admin_addresses(address)?;

        let failed = |source| StartError::AdminPort { address: address.clone(), source };
        let runtime = IdleRuntime::new().map_err(failed)?;
        let listener = {
            let _inside = runtime.handle().enter();
            Listener::open(address, Port::Monitoring).map_err(failed)?
        };
        let local = listener.local_addr().map_err(failed)?;
        Ok(Some(BoundPort { listener, runtime, secret: secret.clone(), addresses, local }))
    }

    pub(crate) fn check_admin_secret(&self, secret: &Secret) -> Result<(), String> {
        const ADVICE: &str = "generate one with `openssl rand -hex 32`";
        if !secret.is_long_enough() {
            return Err(format!("the admin secret has fewer than 16 bytes: {ADVICE}"));
        }
        for (other, holder) in [(&self.secret, "replica"), (&self.guard.secret, "client")] {
            if other.as_ref().is_some_and(|other| other.overlaps(secret)) {
                return Err(format!(
                    "the admin secret is the same as the {holder}s' secret, so any {holder} could \
                     administer the cluster. It needs its own secret: {ADVICE}"
                ));
            }
        }
        Ok(())
    }

    fn admin_addresses(&self, listen: &str) -> Result<AdminAddresses, StartError> {
        let peer_of = |node: NodeId| -> Option<HostPort> {
            self.members.iter().find(|(member, _)| *member == node)?.1.parse().ok()
        };
        let mut listed = Vec::new();
        for (&node, address) in &self.admin.members {
            let admin = address.parse::<HostPort>();
            let admin = admin.map_err(|it| StartError::option("member_admin", it.to_string()))?;
            listed.push(Listed { node, peer: peer_of(node), admin });
        }
        if !self.admin.members.contains_key(&self.node)
            && let Ok(listen) = HostPort::parse_listen(listen)
            && listen.port() != 0
        {
            let peer = peer_of(self.node);
            let host = peer.as_ref().filter(|_| listen.is_wildcard()).unwrap_or(&listen);
            let admin = host.with_port(listen.port());
            listed.push(Listed { node: self.node, peer, admin });
        }
        Ok(AdminAddresses(listed))
    }
}

impl Replica {
    /// Returns the address of the [admin port](Builder::admin), if there is one.
    #[must_use]
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.process.admin_address()
    }
}

/// An admin port whose replica has not started yet.
pub(crate) struct BoundPort {
    listener: Listener,
    runtime: IdleRuntime,
    secret: Secret,
    addresses: AdminAddresses,
    local: SocketAddr,
}

/// A running admin port. Dropping it closes all connections.
#[derive(Debug)]
pub(crate) struct AdminPort {
    pub(crate) address: SocketAddr,
    _thread: PortThread,
}

/// What all connections share.
struct Shared {
    served: Served,
    owner: Option<Arc<dyn Owner>>,
    secret: Secret,
    addresses: AdminAddresses,
    /// A permit for each request in progress.
    places: Semaphore,
    /// The number of connections that ended before their request.
    refused: AtomicUsize,
}

impl Shared {
    async fn perform(&self, envelope: Envelope, upload: Upload) -> Result<Reply, Error> {
        let (replica, request) = match (&self.served, envelope.request.clone()) {
            (Served::Replica(replica), request) => (replica.clone(), request),
            (Served::Host(shards), Request::Shard { id, request }) => {
                let closed = || Error::Rejected(RouteError::NotOpen { id }.to_string());
                (shards.get(id).ok_or_else(closed)?, *request)
            }
            (Served::Host(shards), request) => {
                return self.perform_on_host(shards, request, upload).await;
            }
        };
        // Clusters on the same host may share a secret, and the sender may have guessed our
        // address.
        if envelope.relayed_in.is_some_and(|it| Some(it) != replica.status().cluster) {
            let reason = "the leader's admin address belongs to a replica of another cluster";
            return Err(Error::Rejected(reason.into()));
        }
        match execute(&replica, request, envelope.timeout()).await {
            // A request is passed on only once, so that it cannot circulate.
            Err(Error::NotLeader(leader)) if envelope.relayed_in.is_none() => {
                self.relay(&replica, leader, envelope).await
            }
            Ok(Reply::Status(mut report)) => {
                report.status.admin_addresses = self.admin_addresses(&report.addresses);
                Ok(Reply::Status(report))
            }
            outcome => outcome,
        }
    }

    async fn perform_on_host(
        &self,
        shards: &Shards,
        request: Request,
        upload: Upload,
    ) -> Result<Reply, Error> {
        let mut report = match request {
            Request::Status => shards.report(..),
            Request::Health => shards.health().await,
            Request::Host(Step::Locate { id }) => shards.report(id..=id),
            Request::Host(step) => return take_step(self.owner.clone(), step, upload).await,
            _ => {
                let reason = "this is a host of shards: choose one with `--shard ID`";
                return Err(Error::Rejected(reason.into()));
            }
        };
        report.admin_addresses = self.admin_addresses(&report.addresses);
        Ok(Reply::Host(Box::new(report)))
    }

    fn admin_addresses(&self, members: &[Address]) -> Vec<(NodeId, String)> {
        let known = |at: &Address| Some((at.node, self.addresses.known(at)?.to_string()));
        members.iter().filter_map(known).collect()
    }

    /// Passes a request to the admin port of `replica`'s `leader`.
    async fn relay(
        &self,
        replica: &Handle,
        leader: NodeId,
        envelope: Envelope,
    ) -> Result<Reply, Error> {
        let status = replica.status();
        let member = status.addresses.iter().find(|at| at.node == leader);
        let address = member.and_then(|member| self.addresses.guess(member));
        let address = address.ok_or(Error::NotLeader(leader))?.to_string();

        let envelope = Envelope { relayed_in: status.cluster, ..envelope };
        let call = protocol::dial(&address, &self.secret, &envelope, None);
        let patience = envelope.timeout().saturating_add(RELAY_MARGIN);
        let outcome = timeout(patience, call).await.unwrap_or_else(|late| Err(late.into()));
        outcome.unwrap_or_else(|error: io::Error| {
            Err(Error::TryAgain(format!(
                "cannot pass the request to the leader, replica {leader}, at {address}: {error}"
            )))
        })
    }
}

impl BoundPort {
    pub(crate) fn serve(
        self,
        served: Served,
        owner: Option<Arc<dyn Owner>>,
    ) -> io::Result<AdminPort> {
        let Self { listener, runtime, secret, addresses, local } = self;
        let places = Semaphore::new(CONNECTIONS_MAX);
        let refused = AtomicUsize::new(0);
        let shared = Arc::new(Shared { served, owner, secret, addresses, places, refused });
        let serve_port = async move {
            let limits = Limits {
                connections_max: 2 * CONNECTIONS_MAX,
                pending_max: CONNECTIONS_MAX,
                has_login_timeout: true,
            };
            let answer = |visitor| answer(visitor, Arc::clone(&shared));
            Entrance::new(listener, limits).run(answer, |_, _| async {}).await;
        };
        Ok(AdminPort {
            address: local,
            _thread: PortThread::start("quorate-admin", runtime, serve_port)?,
        })
    }
}

fn is_report(request: &Request) -> bool {
    matches!(
        request.unwrapped(),
        Request::Status | Request::Health | Request::Host(Step::Locate { .. })
    )
}

/// Receives a connection's request, and answers it.
async fn answer(Visitor { stream, peer, place, .. }: Visitor, shared: Arc<Shared>) {
    let mut call = match Call::accept(stream, &shared.secret).await {
        Ok(call) => call,
        Err(error) => {
            let total = shared.refused.fetch_add(1, Ordering::Relaxed) + 1;
            if total.is_power_of_two() {
                tracing::warn!(%peer, %error, total, "rejected a connection to the admin port");
            }
            return;
        }
    };

    let Ok(_permit) = shared.places.try_acquire() else {
        // An operator must still see what is going on. These requests are brief, and count as
        // pending logins until they are answered.
        if !call.request.as_ref().is_ok_and(|it| is_report(&it.request)) {
            call.request = Err(Error::TryAgain(format!(
                "the admin port has reached its limit of {CONNECTIONS_MAX} requests in progress"
            )));
        }
        return drop(call.answer(|envelope, upload| shared.perform(envelope, upload)).await);
    };
    if let Ok(Envelope { request, .. }) = &call.request
        && !is_report(request)
        && !matches!(request.unwrapped(), Request::Sessions { .. })
    {
        tracing::info!(%peer, ?request, "admin request");
    }
    place.set_login(true);
    // An operator may disconnect at any time.
    let _ = call.answer(|envelope, upload| shared.perform(envelope, upload)).await;
}
