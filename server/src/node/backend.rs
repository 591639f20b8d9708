//! Connects the Redis front end to the replica in the same process.

use crate::config::{COMMAND_OVERHEAD_BYTES, OnFollower, VALUE_BYTES_RANGE};
use crate::node::disk::{call_bytes_max, only_add_data};
use crate::node::health::Health;
use quorate::admin::{self, Reply, Request};
use quorate::front_end::{Absences, Commands};
use quorate::options::Durability;
use quorate::status::{Availability, Copies, Report, RoleName, Status};
use quorate::{Bytes, Consistency, Failure, Handle, NodeId, Reason, Slot};
use quorate_cli::point_in_time::now_ms;
use quorate_resp::pubsub::{Broker, POSITION_QUERY};
use quorate_resp::{AdminError, Administration, Introspection, Outages};
use quorate_resp::{Backend, Freshness, Memory, SizeLimits, SubmitError, Topology};
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Headroom for framing that the front end leaves below the replica's submission size limit.
const FRAMING_BYTES: usize = 64 << 10;

/// How many times to poll a starting replica's status before the first command.
const STATUS_POLLS_MAX: usize = 20;
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// How often to check whether the leader has changed since the last announcement.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(500);

/// Implements the front end's [`Backend`] on top of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaBackend {
    node: NodeId,
    handle: Handle,
    /// The handle for client requests, whose senders can switch to another replica if this one is
    /// unavailable.
    relay: Handle,
    on_follower: OnFollower,
    /// Client addresses of the initial members.
    members: Arc<[(NodeId, String)]>,
    pub(super) health: Arc<Health>,
    broker: Arc<Broker>,
    /// Whether the replica has finished replaying its log after startup.
    is_loaded: Arc<AtomicBool>,
    /// Whether the state includes every write that was acknowledged before startup. Until it does,
    /// the settings stored in it may be stale, or may still be the ones from the configuration
    /// file.
    is_current: Arc<AtomicBool>,
    /// Whether a client has asked for the leader since the last announcement interval.
    is_leader_wanted: Arc<AtomicBool>,
    /// The client address of the last announced leader, for the Sentinel port.
    pub(super) announced: watch::Sender<String>,
}

impl ReplicaBackend {
    /// A backend for the replica that `health` watches.
    #[must_use]
    pub fn new(
        health: Arc<Health>,
        on_follower: OnFollower,
        members: Vec<(NodeId, String)>,
        broker: Arc<Broker>,
    ) -> Self {
        Self {
            node: health.replica.status().node,
            handle: health.replica.clone(),
            relay: health.replica.for_patient_relay(health.checked.outage_timeout),
            on_follower,
            members: members.into(),
            health,
            broker,
            is_loaded: Arc::default(),
            is_current: Arc::default(),
            is_leader_wanted: Arc::default(),
            announced: watch::Sender::default(),
        }
    }

    /// Runs the server's background tasks for as long as the future is polled. `initialize` is the
    /// command that sets the store's parameters if the cluster is new.
    pub async fn run_background(self, sentinel_name: String, initialize: Bytes) {
        tokio::join!(
            biased;
            self.initialize_store(&initialize),
            self.health.watch(&self.broker),
            self.learn_settings(),
            self.report_subscriptions(),
            self.announce_leaders(&sentinel_name),
        );
    }

    /// Every replica proposes its own parameters, and the first proposal to commit wins.
    async fn initialize_store(&self, command: &[u8]) {
        let is_initialized = &self.health.keyspace.initialized;
        while !is_initialized.load(Ordering::Relaxed) && !self.handle.is_stopped() {
            // This fails while there is no quorum.
            if self.handle.propose(command).await.is_err() {
                tokio::time::sleep(STATUS_INTERVAL).await;
            }
        }
    }

    /// Rejects commands while this replica is replaying its log after a restart. Otherwise clients
    /// would hang until the replay finishes or their request times out.
    async fn check_loaded(&self) -> Result<(), SubmitError> {
        for _ in 0..STATUS_POLLS_MAX {
            if self.is_loaded.load(Ordering::Relaxed) {
                break;
            }
            let status = self.handle.status();
            if self.is_loading(&status) {
                return Err(SubmitError::Loading);
            }
            // No cluster ID means that the replica is new or has not read its log yet.
            match status.cluster {
                Some(_) => self.is_loaded.store(true, Ordering::Relaxed),
                None => tokio::time::sleep(STATUS_INTERVAL).await,
            }
        }
        Ok(())
    }

    /// Whether commands get `-LOADING`. `INFO` must report the same, because ioredis polls it to
    /// wait for loading to finish.
    fn is_loading(&self, status: &Status) -> bool {
        !self.is_loaded.load(Ordering::Relaxed) && status.is_replaying()
    }

    /// Waits until this replica knows the settings of the cluster.
    async fn catch_up(&self) -> Result<(), SubmitError> {
        self.relay.barrier().await.map_err(Self::submit_error)?;
        self.is_current.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Learns the cluster's settings as soon as there is a leader, even if no client has connected.
    async fn learn_settings(&self) {
        while self.handle.leader().is_none() || self.catch_up().await.is_err() {
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Rejects a command at a follower in `Redirect` mode.
    #[inline]
    fn check_leader(&self) -> Result<(), SubmitError> {
        // This runs for every batch, so the common cases must not copy the status.
        if self.on_follower == OnFollower::Forward || self.handle.leader() == Some(self.node) {
            return Ok(());
        }
        let status = self.handle.status();
        if status.role == RoleName::Leader {
            return Ok(());
        }
        if status.cluster.is_none() {
            return Err(SubmitError::NoCluster);
        }
        let Some(leader) = status.leader else { return Err(SubmitError::NoLeader) };
        Err(SubmitError::NotLeader { leader: self.client_address(&status, leader) })
    }

    /// Rejects a command that adds data before it is proposed, if the store would reject it anyway.
    /// In the log it would use up space that deletions need. The read barrier ensures that we see
    /// every acknowledged deletion first.
    async fn check_disk(&self) -> Result<(), SubmitError> {
        self.relay.barrier().await.map_err(Self::submit_error)?;
        self.health.keyspace.low_disk().map_or(Ok(()), |_| Err(SubmitError::DiskLow))
    }

    fn client_address(&self, status: &Status, node: NodeId) -> Option<String> {
        // The replicated configuration is newer than the configuration file.
        let current = status.configuration.as_ref().and_then(|members| members.address(node));
        let current = current.map(|at| at.client.clone()).filter(|address| !address.is_empty());
        let initial = || self.members.iter().find(|(member, _)| *member == node);
        current.or_else(|| initial().map(|(_, address)| address.clone()))
    }

    pub(super) fn other_members(&self, status: &Status) -> Vec<NodeId> {
        let mut members: Vec<NodeId> = match &status.configuration {
            Some(known) => known.voters.iter().chain(&known.learners).map(|it| it.node).collect(),
            None => self.members.iter().map(|(node, _)| *node).collect(),
        };
        members.retain(|node| *node != status.node);
        members
    }

    fn can_serve(&self) -> bool {
        self.handle.availability() == Availability::Serving
    }

    fn accepts_writes(&self, status: &Status) -> bool {
        self.can_serve()
            && (self.on_follower == OnFollower::Forward || status.role == RoleName::Leader)
    }

    /// The leader's address, if this replica is sure of it. An unavailable replica may still
    /// remember an old leader. We ask the handle because the leader in `status` can be staler than
    /// the availability.
    fn leader_address(&self, status: &Status) -> Option<String> {
        self.client_address(status, self.handle.leader().filter(|_| self.can_serve())?)
    }

    /// Sends `+switch-master` to the subscribers of this replica whenever the leader changes.
    async fn announce_leaders(&self, name: &str) {
        let mut known: Option<String> = None;
        loop {
            tokio::time::sleep(ANNOUNCEMENT_INTERVAL).await;
            if self.is_leader_wanted.swap(false, Ordering::Relaxed) {
                // A quiescent replica only notices a hung leader when it has a request to send.
                // Sentinel clients send all their commands to the leader, so we send a request
                // ourselves.
                drop(self.handle.barrier());
            }

            let Some(new) = self.leader_address(&self.handle.status()) else { continue };
            // Announce the first leader too, because a client may have seen an earlier one.
            let old = known.replace(new.clone());
            if old.as_ref() != Some(&new) {
                let old = old.as_ref().unwrap_or(&new);
                quorate_resp::announce_leader(&self.broker, name, old, &new);
                self.announced.send_replace(new);
            }
        }
    }

    /// Publishes this replica's subscriber counts to all replicas.
    async fn report_subscriptions(&self) {
        let propose = |command: Bytes| {
            let outcome = self.handle.propose(&command);
            async { outcome.await.is_ok() }
        };
        let is_lost = |node| {
            let status = self.handle.status();
            let is_up = status.peers.iter().any(|peer| peer.node.0 == node && peer.link.data_up);
            status.role == RoleName::Leader && !is_up
        };
        self.broker.report(self.node.0, propose, is_lost).await;
    }

    fn submit_error(failure: Failure) -> SubmitError {
        match failure {
            // The library's messages for these two would repeat the advice about retrying.
            Failure::Unknown(Reason::ReplyDropped) => {
                SubmitError::Unknown("its reply was too large to keep".into())
            }
            Failure::Unknown(Reason::SessionClosed) => {
                SubmitError::Unknown("this replica lost track of it while it was in flight".into())
            }
            Failure::Unknown(reason) => SubmitError::Unknown(reason.to_string()),
            Failure::Rejected(reason) => rejection(reason),
        }
    }
}

/// Classifies every reason, so that a new one can't reach clients as an error by accident.
#[deny(clippy::wildcard_enum_match_arm)]
fn rejection(reason: Reason) -> SubmitError {
    use Reason::*;
    match reason {
        Busy => SubmitError::Busy,
        TimedOut => SubmitError::TimedOut,
        NoCluster => SubmitError::NoCluster,
        NoLeader | LeadershipEnded => SubmitError::NoLeader,
        Unavailable | Restoring | SessionClosed => SubmitError::Unavailable,
        Stopped => SubmitError::ShuttingDown,
        TooLarge { length, limit } => SubmitError::TooLarge { bytes: length, limit },

        LogFull(_) | LogFailed | LogUnreadable(_) | StateMachineFailed | ReplayDiffers(_) | Diverged
        | NotMember(_) | Retired | NotDurable | Unhealthy(_) | UnsupportedVersion(_) => {
            SubmitError::ReplicaFailed(reason.to_string())
        }

        // These concern the request itself.
        NotApplied(_) | QueryFailed(_) | ReplyDropped | Malformed | Undecodable | Privileged | Forbidden
        | InsideStateMachine | WrongType(_)
        // These only come from administrative requests and remote clients.
        | Members(_) | InProgress | AlreadyVoter(_) | VoterAbsent(_) | NotInitialized(_)
        | QuorumAtRisk { .. } | TimeNotReset | NotTransferred(_) | Trimmed { .. } | NotDiverged
        | NoCheckpoints | CheckpointFailed(_) | CheckpointUnreadable(_) | NotUpgraded { .. }
        | VersionsUnknown(_) | NewerVersionActive(_) | WrongCluster { .. } | Remote(_)
        | InvalidAddress(_) | AddressTaken { .. }
        // The server uses neither named sessions nor events.
        | SessionEnded(_) | InvalidSession(_) | EventsTrimmed { .. } | EventsUndone { .. }
        | ForeignPosition | ProtocolTooOld => {
            SubmitError::Rejected(reason.to_string())
        }

        // `Reason` is non-exhaustive. The lint above fails if this arm matches any of its variants.
        _ => SubmitError::ReplicaFailed(reason.to_string()),
    }
}

fn json(report: &Report) -> String {
    match admin::json::encode_report(report) {
        Ok(json) => String::from_utf8_lossy_owned(json),
        Err(error) => serde_json::json!({ "error": error.to_string() }).to_string(),
    }
}

impl Backend for ReplicaBackend {
    async fn write(&self, count: usize, commands: Commands) -> Result<Bytes, SubmitError> {
        if !self.is_loaded.load(Ordering::Relaxed) {
            Box::pin(self.check_loaded()).await?;
        }
        self.check_leader()?;
        if !self.knows_settings() {
            Box::pin(self.catch_up()).await?;
        }
        if commands.len() > call_bytes_max(self.health.disk_limit.load(Ordering::Relaxed)) {
            return Err(SubmitError::DiskLow);
        }
        if self.health.keyspace.low_disk().is_some() && only_add_data(&commands) {
            Box::pin(self.check_disk()).await?;
        }
        let outcome = self.relay.propose_items(count as u32, commands).await;
        if let Err(Failure::Unknown(Reason::Stopped)) = outcome {
            // `-UNKNOWN` promises that the command's deadline has passed, and here it may not have.
            // The process is exiting, so the client sees its connection close instead.
            return std::future::pending().await;
        }
        outcome.map_err(Self::submit_error)
    }

    async fn read(
        &self,
        count: usize,
        queries: &[u8],
        freshness: Freshness,
    ) -> Result<Bytes, SubmitError> {
        let consistency = match freshness {
            Freshness::Stale => Consistency::Stale,
            Freshness::AtLeast(slot) => Consistency::AtLeast(Slot(slot)),
            Freshness::Linearizable => {
                if !self.is_loaded.load(Ordering::Relaxed) {
                    Box::pin(self.check_loaded()).await?;
                }
                // Followers answer this query themselves, because each replica serves its own
                // subscribers, and Sentinel clients subscribe on followers.
                if queries != POSITION_QUERY {
                    self.check_leader()?;
                }
                Consistency::Linearizable
            }
        };
        let outcome = self.relay.query_copied_items(count as u32, queries, consistency).await;
        outcome.map_err(Self::submit_error)
    }

    fn application_version(&self) -> u32 {
        self.handle.status().application_version
    }

    fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    fn applied_slot(&self) -> u64 {
        self.handle.applied_slot().0
    }

    #[inline]
    fn knows_settings(&self) -> bool {
        self.is_current.load(Ordering::Relaxed)
    }

    #[inline]
    fn size_limits(&self) -> SizeLimits {
        // Until we know the cluster's limit, accept the largest possible request, so that we never
        // close a connection over a valid one. An oversized request is still rejected when it is
        // proposed.
        let command_bytes = match self.knows_settings() {
            true => self.handle.command_bytes_max(),
            false => VALUE_BYTES_RANGE.end() + COMMAND_OVERHEAD_BYTES,
        };
        let value_bytes = command_bytes.saturating_sub(COMMAND_OVERHEAD_BYTES);
        // A backup made with the library may have a lower limit, and a client must still be able to
        // send the command that raises it.
        let value_bytes = value_bytes.max(*VALUE_BYTES_RANGE.start());
        SizeLimits {
            max_bulk_bytes: value_bytes,
            max_request_bytes: 2 * value_bytes,
            max_command_bytes: command_bytes.saturating_sub(FRAMING_BYTES),
            max_call_bytes: call_bytes_max(self.health.disk_limit.load(Ordering::Relaxed)),
        }
    }
}

impl Outages for ReplicaBackend {
    fn is_unavailable(&self) -> bool {
        self.handle.availability() == Availability::Unavailable
    }

    fn outage_timeout(&self) -> Duration {
        self.health.checked.outage_timeout
    }

    fn has_given_up(&self) -> bool {
        self.is_unavailable() && self.health.has_given_up.load(Ordering::Relaxed)
    }

    #[inline]
    fn absences(&self) -> Absences {
        self.handle.absences()
    }

    fn has_leader(&self) -> bool {
        self.handle.leader().is_some()
    }
}

impl Administration for ReplicaBackend {
    async fn administer(&self, request: Request, timeout: Duration) -> Result<Reply, admin::Error> {
        // The reply to `Health` includes the problems of the store.
        self.health.examine();
        admin::execute(&self.handle, request, timeout).await
    }

    fn has_peers(&self) -> bool {
        !self.other_members(&self.handle.status()).is_empty()
    }

    fn publish_users(&self) {
        self.health.examine();
    }

    async fn await_revocation(&self) -> Result<(), AdminError> {
        self.await_users().await.map_err(|nodes| {
            let nodes: Vec<_> = nodes.iter().map(ToString::to_string).collect();
            AdminError::NotRevoked(nodes.join(", "))
        })
    }

    fn status_json(&self) -> String {
        self.health.examine();
        json(&self.handle.report())
    }

    async fn set_max_bulk_bytes(&self, bytes: u64) -> Result<(), AdminError> {
        let Some(bytes) = usize::try_from(bytes).ok().filter(|it| VALUE_BYTES_RANGE.contains(it))
        else {
            let (min, max) = VALUE_BYTES_RANGE.into_inner();
            return Err(AdminError::InvalidArgument(format!(
                "CONFIG SET failed - proto-max-bulk-len must be between {min} and {max}"
            )));
        };
        let outcome = self.handle.set_command_bytes_max(bytes + COMMAND_OVERHEAD_BYTES).await;
        outcome.map_err(Self::submit_error)?;
        self.is_current.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Introspection for ReplicaBackend {
    fn topology(&self) -> Topology {
        self.is_leader_wanted.store(true, Ordering::Relaxed);
        let status = self.handle.status();
        let others = self.other_members(&status).into_iter();
        Topology {
            others: others.filter_map(|node| self.client_address(&status, node)).collect(),
            leader: self.leader_address(&status),
            epoch: status.ballot.round,
            accepts_writes: self.accepts_writes(&status),
        }
    }

    fn info(&self) -> String {
        let status = self.handle.status();
        let mut info = String::new();
        let role = if self.accepts_writes(&status) { "master" } else { "slave" };
        let connected = status.peers.iter().filter(|peer| peer.link.data_up).count();
        let leader = status.leader.map_or(String::from("none"), |node| node.to_string());
        // Writing to a string cannot fail.
        let _ = write!(
            info,
            "# Replication\r\nrole:{role}\r\nconnected_slaves:{connected}\r\n\
             quorate_node:{}\r\nquorate_role:{}\r\nquorate_leader:{leader}\r\nquorate_ballot:{}\r\n\
             quorate_commit_slot:{}\r\nquorate_applied_slot:{}\r\n\r\n\
             # Persistence\r\nloading:{}\r\nrdb_bgsave_in_progress:{}\r\n\
             aof_rewrite_in_progress:0\r\naof_enabled:1\r\nquorate_storage_backend:{}\r\n\
             quorate_durability:{}\r\n\r\n# Keyspace\r\n",
            status.node,
            status.role,
            status.ballot,
            status.commit_slot,
            status.applied_slot,
            u8::from(status.checkpoints.restoring || self.is_loading(&status)),
            u8::from(status.checkpoints.taking_bytes.is_some()),
            status.storage_backend,
            status.durability,
        );

        // As in Redis, an empty database has no line.
        for (number, [keys, expiring, deadline_ms]) in self.health.keyspace.counts().enumerate() {
            if keys > 0 {
                let ttl = deadline_ms.saturating_sub(now_ms());
                let _ = write!(info, "db{number}:keys={keys},expires={expiring},avg_ttl={ttl}\r\n");
            }
        }
        info
    }

    fn memory(&self) -> Memory {
        self.health.keyspace.memory()
    }

    fn time_limit(&self) -> Duration {
        self.health.keyspace.time_limit()
    }

    fn expired_keys(&self) -> u64 {
        self.health.keyspace.expired.load(Ordering::Relaxed)
    }

    fn is_durable(&self) -> bool {
        self.handle.status().durability == Durability::PowerFailure
    }

    async fn copies(&self, slot: u64, wanted: Copies) -> Copies {
        // A replica that has failed knows of none.
        self.handle.copies(Slot(slot), wanted).await.unwrap_or_default()
    }
}
