//! Starts a replica by creating the consensus core from the bootstrap record and the recovered log.

pub(super) mod bootstrap;
pub(super) mod error;
mod first_round;
pub(super) mod needed_log;

use crate::checkpoint::{CheckpointSteps, Contents, Preamble, Purpose, StoredPosition};
use crate::client::outcome::Reason;
use crate::client::shared::Shared;
use crate::events::retained::{DURABLE_EVENT_BYTES, EVENT_BYTES};
use crate::events::store::EventStore;
use crate::links::{LinkOptions, Links};
use crate::node::application::Application;
use crate::node::checkpoints::Checkpoints;
use crate::node::checkpoints::storage::Storage;
use crate::node::environment::Environment;
use crate::node::integrity::divergence::Divergence;
use crate::node::integrity::replay_check::ReplayCheck;
use crate::node::integrity::scrub::Scrub;
use crate::node::log::ReplicaLog;
use crate::node::ownership::{Ownership, log_format};
use crate::node::parts::{Parts, Running};
use crate::node::requests::availability::{BusyTimer, Monitor};
use crate::node::requests::batch_buffer::BatchBuffer;
use crate::node::requests::batcher::Batcher;
use crate::node::requests::clients::Clients;
use crate::node::requests::inbox::Inbox;
use crate::node::requests::sessions::Sessions;
use crate::node::requests::throttle::Throttle;
use crate::node::retirement::Retirement;
use crate::node::shutdown::Shutdown;
use crate::node::startup::bootstrap::{Bootstrap, Candidate};
use crate::node::startup::error::NodeError;
use crate::node::status::report::{self, Metrics};
use crate::node::{Node, Phase};
use crate::offline::recovery::interrupted_recovery;
use crate::offline::restore::NO_CLUSTER;
use crate::options::{Internals, NodeOptions, OptionError, nanos};
use crate::state::capabilities::Capabilities;
use crate::state::digests::Sample;
use crate::state::guard::guard_io;
use crate::state::replicated_time::ReplicatedTime;
use crate::state::state_machine::AnyStateMachine;
use crate::state::version::UnsupportedVersion;
use crate::status::Problem;
use bytes::Bytes;
use quorate_consensus::{
    BootstrapRecord, Configuration, Configurations, Incarnation, Message, Nanos, NodeId, Origin,
    Paxos, Restored, Slot, ValueKind,
};
use quorate_pmem_log::{CheckpointId, CheckpointStore, Corruption, Log, LogError, Recovered};
use quorate_transport::Transport;
use std::sync::Arc;

/// Payload bytes per read while the log is searched for configurations.
const SEARCH_BYTES: usize = 1 << 20;

/// The membership according to the log and the newest checkpoint.
struct MembershipHistory {
    configurations: Configurations,
    /// Configurations below this slot may be missing.
    incomplete_below: Option<Slot>,
}

impl Parts {
    pub(crate) fn open(
        options: NodeOptions,
        transport: Box<dyn Transport>,
        mut log: Log,
        mut recovered: Recovered,
        mut machine: Box<dyn AnyStateMachine>,
    ) -> Result<Self, NodeError> {
        options.internal.check_identity()?;
        options.check_usable()?;
        options.check_log(log.durability())?;
        if options.dedicated_core.is_some() {
            log.prefault();
        }

        let links = Links::open(transport, LinkOptions::of(&options))?;
        let waker = links.transport.waker();
        let mut capabilities =
            Capabilities::of(&*machine, &options.internal).map_err(NodeError::StateMachine)?;
        let ownership = Ownership::open(&mut log, &mut recovered, &options, &*machine)?;
        capabilities.compare_by_default(ownership.kind());
        let supported = capabilities.has_checkpoints;
        let mut checkpoints =
            open_checkpoints(&options, &log, &recovered, &links, machine.as_mut(), supported)?;

        let metrics = Metrics::new();
        let status = report::initial_status(&options, capabilities.versions, &log, &metrics);
        let (pool, application) = (links.transport.buffer_pool(), ownership.for_handshakes());
        let event_bytes =
            if machine.as_durable().is_some() { DURABLE_EVENT_BYTES } else { EVENT_BYTES };
        let events = EventStore::new(options.event_bytes_max.unwrap_or(event_bytes));
        if let Some(budgets) = &options.internal.budgets {
            checkpoints.share(budgets);
            events.share(budgets);
        }
        let directory = log.directory();
        let shared = Shared::new(waker, pool, status, application, directory, events, &options);
        let mut application = Application::new(machine, capabilities, &options.internal.buggify);
        application.change(|state| state.events = Arc::clone(&shared.events));

        let session = options.internal.seed | 1;
        let request_timeout = shared.request_timeout;
        let owner = options.internal.node.0;
        let limits = (request_timeout, options.unstable.window_bytes_max);
        let buffer = || BatchBuffer::new(shared.buffer_pool.clone());
        let sessions = Sessions::new(session, owner, limits, shared.epoch.clone(), buffer());
        Ok(Self {
            log: ReplicaLog::new(log, recovered, &options),
            monitor: Monitor::new(request_timeout, nanos(options.election_timeout_max())),
            busy_timer: BusyTimer::default(),
            batcher: Batcher::new(capabilities.unresolved, buffer()),
            application,
            env: Environment::new(options, shared),
            links,
            time: ReplicatedTime::default(),
            checkpoints,
            scrub: Scrub::default(),
            divergence: Divergence::default(),
            replay_check: ReplayCheck::default(),
            ownership,
            inbox: Inbox::default(),
            throttle: Throttle::default(),
            clients: Clients::new(sessions),
            metrics,
            retirement: Retirement::default(),
            shutdown: Shutdown::default(),
            was_member: false,
            checked_at: Nanos(0),
            requests_checked_at: Nanos(0),
        })
    }

    /// Starts the core if the log contains a bootstrap record. Otherwise starts the bootstrap.
    pub(crate) fn start(&mut self) -> Result<Phase, NodeError> {
        self.check_stored_version()?;
        let identity = &self.log.recovered().identity;
        if let Some(document) = &identity.bootstrap_record {
            let record = BootstrapRecord::decode(document).ok_or(NodeError::BootstrapRecord)?;
            return self.start_core(record);
        }

        let Internals { node, contacts, .. } = &self.env.options.internal;
        let origin = self.checkpoints.head_at_start().map(|head| Origin {
            slot: head.id.slot,
            digest: head.id.digest,
            protocol: head.configurations.latest().protocol,
            application_version: head.application_version(),
        });
        if origin.is_none() && self.checkpoints.log_from() > Slot::ZERO {
            return Err(NodeError::Backup);
        }
        self.remember_origin(origin);
        tracing::info!("{}", Problem::NoCluster { missing: Vec::new() });
        let own = Candidate {
            incarnation: identity.incarnation,
            origin,
            source: self.checkpoints.head_at_start().map_or(0, |head| head.entered),
            protocol: self.env.options.protocol,
            version: self.application.versions().newest,
        };
        Ok(Phase::Bootstrapping(Bootstrap::new(*node, own, contacts.clone())))
    }

    fn remember_origin(&self, origin: Option<Origin>) {
        if let Some(origin) = origin {
            self.env.shared.health.origin.get_or_init(|| origin.digest);
        }
    }

    /// Checks that this binary can run the state that the replica resumes from (rule V5).
    fn check_stored_version(&self) -> Result<(), UnsupportedVersion> {
        let position = self.checkpoints.storage().and_then(Storage::position_at_start);
        let heads = [position.map(|it| &it.preamble.head), self.checkpoints.head_at_start()];
        match heads.into_iter().flatten().max_by_key(|head| head.id.slot) {
            Some(head) => {
                UnsupportedVersion::check(head.application_version(), self.application.versions())
            }
            None => Ok(()),
        }
    }

    fn start_core(&mut self, record: BootstrapRecord) -> Result<Phase, NodeError> {
        let mut settings = self.env.options.settings(self.log.recovered().identity.incarnation);
        settings.versions = self.application.versions();

        let (restored, members_from) = self.restored(&record)?;
        // Rule N7: the log may still lack what other survivors had acknowledged.
        let identity = &self.log.recovered().identity;
        let interrupted = interrupted_recovery(&record, identity, restored.commit_slot);
        if restored.state_intact && interrupted.is_some() {
            return Err(NodeError::InterruptedRecovery);
        }
        // Rule V3: messages and entries of a newer protocol version are unreadable.
        let active = restored.configurations.latest().protocol;
        let supported = settings.protocol;
        if active > supported {
            return Err(NodeError::Protocol { active, supported });
        }
        // Rule V5. A version that is too old is no reason to refuse yet, because a new member may
        // get a newer snapshot instead of the log.
        let needed = restored.configurations.latest().application_version;
        if needed > settings.versions.newest {
            return Err(UnsupportedVersion { needed, supported: settings.versions }.into());
        }
        self.check_stored_position(&record)?;
        self.remember_origin(record.origin);
        let application = self.ownership.for_checkpoints();
        self.application.change(|state| {
            state.begin(&record);
            state.application = Some(application);
        });
        self.replay_check = ReplayCheck::open(self.log.get(), record.cluster);

        tracing::info!(
            cluster = format_args!("{:016x}", record.cluster),
            promised = %restored.promised,
            commit_slot = %restored.commit_slot,
            accepted = restored.accepted.len(),
            log_intact = restored.state_intact,
            survives = %self.log.get().durability(),
            "replica started"
        );
        let recovered = self.log.recovered();
        let needs_repair = !restored.state_intact && !recovered.lost_by_reboot;
        let last = if recovered.end_lost { Slot(u64::MAX) } else { recovered.last_slot };
        self.divergence.rollback.at_start = (restored.promised, last.max(restored.commit_slot));

        let mut core = Paxos::new(settings, restored, self.env.now());
        self.application.check_eligibility(&self.env, &self.divergence);
        core.set_leader_eligible(self.application.is_leader_eligible());
        if let Some(first) = members_from {
            tracing::warn!(
                %first,
                "this replica's log may be missing membership changes from before the given slot, \
                 so it is waiting for a snapshot from a peer. Make sure that the other replicas \
                 are running"
            );
            core.on_membership_history_lost(first);
        }
        if needs_repair {
            let repair = self.log.repair();
            tracing::warn!(
                "the log is corrupt; this replica will not vote until its peers have repaired it. \
                 Check the disk"
            );
            for Corruption { file, offset, what, .. } in &self.log.recovered().corrupted {
                tracing::warn!(file = %file.display(), offset, "{what}");
            }
            core.repair(repair);
        }

        self.links.transport.set_cluster(record.cluster, record.lost_cluster());
        let own = self.env.options.internal.addresses.iter().find(|at| at.node == core.node());
        if let Some(own) = own.filter(|own| !own.peer.is_empty()) {
            self.links.transport.advertise(&own.peer);
        }
        if record.recovered_from.is_some() {
            let Internals { node, contacts, .. } = &self.env.options.internal;
            self.links.watch(contacts.iter().copied().filter(|contact| contact != node).collect());
        }
        self.links.follow_membership(&mut core, self.env.now());

        self.was_member = record.configuration.names(core.node());
        let mut running = Running { parts: self, core: &mut core, record: &record };
        running.record_log_start();
        running.restore_divergence();
        running.report_first_round();
        running.resume();
        running.restore_retirement();
        Ok(Phase::Running { core: Box::new(core), record })
    }

    /// Checks that a durable state machine's position belongs to this cluster's history (rule K11).
    fn check_stored_position(&self, record: &BootstrapRecord) -> Result<(), NodeError> {
        let position = self.checkpoints.storage().and_then(Storage::position_at_start);
        let Some(StoredPosition { preamble: stored, ballot }) = position else { return Ok(()) };

        let CheckpointId { slot, cluster, digest, .. } = stored.head.id;
        let is_recovered = record
            .recovered_from
            .is_some_and(|lost| lost.cluster == cluster && lost.has_kept(slot, *ballot));
        let is_restored = record.origin.is_some_and(|it| it.slot == slot && it.digest == digest);
        let head = self.checkpoints.head_at_start();
        let is_installed = head.is_some_and(|head| head.has_state_of(&stored.head));
        if cluster == record.cluster || is_recovered || is_restored || is_installed {
            return Ok(());
        }
        Err(NodeError::ForeignState { cluster, slot })
    }

    /// Returns the core's state as of the last stop, and the slot below which configurations may be
    /// missing.
    fn restored(&self, record: &BootstrapRecord) -> Result<(Restored, Option<Slot>), LogError> {
        let recovered = self.log.recovered();
        // These slots are chosen, and we don't need their entries, because a checkpoint covers them
        // (or did before it was lost).
        let snapshot = self.checkpoints.newest_slot();
        let covered =
            snapshot.max(self.checkpoints.log_from().previous()).max(record.beginning().0);

        // Past a corrupt record, the log may be missing a slot's newest accepted value. The repair
        // supplies it, and this replica does not vote until then. A new disk is different: it
        // counts as a new voter whose state is intact, but which no configuration lists yet.
        let corrupted = self.log.get().first_corrupt_above(covered);
        let mut state_intact =
            corrupted.is_none() && !recovered.end_lost && !recovered.lost_by_reboot;
        let intact_through = corrupted.map_or(recovered.last_slot, Slot::previous);
        let commit_slot = recovered.commit_slot.min(intact_through).max(covered);

        let accepted =
            if state_intact { self.log.accepted_above(commit_slot)? } else { Vec::new() };

        // If there is a gap, its entries were trimmed below a checkpoint that has since been lost.
        let end = accepted.last().map_or(commit_slot, |entry| entry.slot);
        if end < recovered.last_slot {
            state_intact = false;
        }

        let log_is_empty = recovered.last_slot == Slot::ZERO;
        let log_first = if log_is_empty {
            covered.next()
        } else {
            self.log.get().first_slot_through(commit_slot)
        };
        let history = self.membership_history(record, commit_slot)?;
        let restored = Restored {
            promised: recovered.promised,
            commit_slot,
            log_first: log_first.max(self.checkpoints.log_from()),
            accepted,
            configurations: history.configurations,
            state_intact,
        };
        Ok((restored, history.incomplete_below))
    }

    /// The configurations as of `commit`, from the newest checkpoint (else the bootstrap record)
    /// and the log.
    fn membership_history(
        &self,
        record: &BootstrapRecord,
        commit: Slot,
    ) -> Result<MembershipHistory, LogError> {
        let (covered, mut configurations) = match self.checkpoints.head_at_start() {
            // The backup that the cluster starts from lists another cluster's members.
            Some(head) if head.id.cluster == NO_CLUSTER => record.beginning(),
            Some(head) => (head.id.slot, head.configurations.clone()),
            // In a restored cluster the history is then incomplete. The replica must not lead
            // before it has fetched the state.
            None => (Slot::ZERO, record.beginning().1),
        };

        // The log below the checkpoint is not needed, and may be corrupt.
        let mut next = covered.next();
        let mut incomplete_below = None;
        let log_first = self.log.recovered().first_slot.max(self.checkpoints.log_from());
        if log_first > next && next <= commit {
            incomplete_below = Some(log_first);
            next = log_first;
        }

        while next <= commit {
            let mut entries = Vec::new();
            match self.log.get().read(next, SEARCH_BYTES, &mut entries) {
                // The newest checkpoint is missing and the log after the previous one is corrupt. A
                // peer's snapshot supplies the rest, and this replica does not vote until then.
                Err(LogError::Corrupt { .. }) => break,
                read => read?,
            };
            let (Some(first), Some(last)) = (entries.first(), entries.last()) else { break };
            if first.slot > next {
                incomplete_below = Some(first.slot);
            }
            next = last.slot.next();

            for entry in entries.iter().filter(|entry| entry.slot <= commit) {
                if entry.value.kind == ValueKind::Configuration {
                    configurations.note(entry.slot, Configuration::decode(&entry.value.bytes));
                }
            }
        }
        if next <= commit {
            incomplete_below = Some(commit.next());
        }
        Ok(MembershipHistory { configurations: configurations.as_of(commit), incomplete_below })
    }

    pub(crate) fn reject_peer(&mut self, peer: NodeId, reason: String) {
        tracing::error!(%peer, reason, "peer rejected");
        self.links.post(peer, &Message::Goodbye { to: peer, reason: reason.clone().into() });
        self.links.transport.flush();
        self.links.transport.reset(peer, &reason);
    }
}

impl Running<'_> {
    /// Resumes from the newest checkpoint, or from a durable state machine's position.
    fn resume(&mut self) {
        let Parts { checkpoints, application, .. } = self.parts;
        let Some(storage) = checkpoints.storage_mut() else {
            if !checkpoints.is_empty() {
                checkpoints.restore(application, Slot::ZERO);
            }
            return;
        };

        let stored = storage.resume();

        // Rule K13: a crash may have interrupted the installation of received files.
        let files = checkpoints.head_at_start().filter(|head| head.contents == Contents::Files);
        let uninstalled = files.filter(|files| {
            stored.as_ref().is_none_or(|Preamble { head, .. }| {
                head.id.slot <= files.id.slot && !head.has_state_of(files)
            })
        });
        let uninstalled = uninstalled.map(|files| files.id.slot);

        if let Some(stored) = stored {
            let CheckpointId { slot, digest, .. } = stored.head.id;
            tracing::info!(%slot, "resuming from the state machine's own storage");
            let limit = stored.head.limit;
            application.change(|state| state.resume(stored));
            self.parts.env.shared.publish_limit(limit);
            self.on_state_replaced(Sample { slot, digest });
        }
        if let Some(slot) = uninstalled {
            self.parts.checkpoints.restore(&mut self.parts.application, slot);
        }
    }
}

impl Node {
    /// Runs one iteration for a replica without a cluster, which announces itself and processes
    /// pending init requests.
    pub(crate) fn continue_bootstrap(&mut self) {
        let parts = &mut self.parts;
        let Phase::Bootstrapping(bootstrap) = &mut self.phase else { return };
        let now = parts.env.now();
        parts.take_requests();
        while let Some(init) = parts.inbox.take_init(&parts.env.shared.quota) {
            bootstrap.on_init(now, init);
        }

        if let Err(error) = parts.log.durable(&parts.env) {
            parts.stop_serving(&error.to_string());
        }
        if parts.begin_checks() {
            parts.application.check_eligibility(&parts.env, &parts.divergence);
            parts.check_requests(None);
        }
        if parts.log.has_failed() {
            return bootstrap.fail_init_requests(&Reason::LogFailed);
        }

        let link_error = |peer| parts.links.transport.status(peer).last_error;
        let proposed = bootstrap.poll_init_requests(now, link_error);
        let writer = bootstrap.writer();
        if let Some(message) = bootstrap.announcement(now, parts.ownership.for_handshakes()) {
            for peer in parts.links.transport.peers() {
                parts.links.post(peer, &message);
            }
            if let Some(cluster) = proposed.filter(|_| writer != parts.env.options.internal.node) {
                parts.links.post(writer, &Message::Init { cluster });
            }
        }
        if let Some(cluster) = proposed {
            self.create_cluster(cluster);
        }
    }

    /// Creates `cluster` because an init request on this replica or a peer asks for it (rule N2).
    pub(crate) fn create_cluster(&mut self, cluster: u64) {
        let Phase::Bootstrapping(bootstrap) = &self.phase else { return };
        if let Some(record) = bootstrap.record_to_write(self.parts.env.now(), cluster) {
            tracing::info!(cluster = format_args!("{cluster:016x}"), "creating a new cluster");
            self.join_cluster(record.encode(), record);
        }
    }

    /// Called when an unknown replica has tried to connect (rule N10). It may belong to the cluster
    /// that this replica was in before it lost its disk, which may since have gained members that
    /// the options do not list.
    pub(crate) fn on_unknown_peer(&mut self, peer: NodeId, address: Option<String>) {
        let Parts { links, env, retirement, .. } = &mut self.parts;
        if links.peers().any(|known| known == peer)
            || links.peers().count() >= Configuration::MEMBERS_MAX
        {
            return;
        }
        match (&mut self.phase, address) {
            (Phase::Bootstrapping(bootstrap), None) => {
                bootstrap.refuse(env.now(), Problem::UnknownPeer { peer });
            }
            (Phase::Bootstrapping(bootstrap), Some(address)) => {
                if links.open_peer(peer, &address) {
                    bootstrap.on_unknown_peer(env.now(), peer);
                }
            }
            (Phase::Running { core, .. }, Some(address)) => {
                if retirement.problem().is_none() && core.on_unknown_peer(env.now(), peer)
                    || retirement.is_messenger()
                {
                    links.open_peer(peer, &address);
                }
            }
            (Phase::Running { .. }, None) => {}
        }
    }

    /// Finishes the bootstrap. The replica persists the record before it participates or passes the
    /// record on (rule N3), because a replica that forgot the record in a crash could help to
    /// create a second cluster.
    fn join_cluster(&mut self, document: Bytes, record: BootstrapRecord) {
        let Phase::Bootstrapping(bootstrap) = &mut self.phase else { return };
        let parts = &mut self.parts;
        let own = bootstrap.own_origin();
        if own.is_some() && own != record.origin {
            // Rule N8.
            return bootstrap.refuse(parts.env.now(), Problem::BackupNotUsed);
        }

        // A restored backup that has no name may turn out not to be this application's.
        let first = record.beginning().1;
        if own.is_none() {
            parts.ownership.record(parts.log.get(), first.latest());
        }
        let format = log_format(first.latest());
        if let Err(error) = parts.log.set_bootstrap_record(document.clone(), format) {
            return parts.stop_serving(&error.to_string());
        }
        parts.env.options.internal.contacts.append(&mut bootstrap.unknown_peers);
        let cluster = record.cluster;
        match parts.start_core(record) {
            Ok(phase) => {
                parts.links.on_joined(parts.env.now());
                for peer in parts.links.transport.peers() {
                    let application = parts.ownership.for_handshakes();
                    parts.links.post_bootstrap_record(peer, document.clone(), application);
                }
                let ended = std::mem::replace(&mut self.phase, phase);
                // The caller of `init` must find the cluster in the status.
                self.publish_status();
                if let Phase::Bootstrapping(mut bootstrap) = ended {
                    bootstrap.on_joined(cluster);
                }
            }
            Err(error) => {
                tracing::error!(%error, "this replica cannot join the cluster");
                match error {
                    NodeError::ForeignState { .. } => {
                        let cause = error.to_string();
                        parts.application.fail(Problem::StorageFailed { cause });
                    }
                    NodeError::UnsupportedVersion(unsupported) => {
                        parts.application.fail(Problem::UnsupportedVersion(unsupported));
                    }
                    _ => {}
                }
                parts.log.fail(&error.to_string());
                // A caller whose request fails now must find the cause in the status.
                self.publish_status();
            }
        }
    }

    /// Rejects `peer` unless it runs this application (rule V7). If it does, returns the newest
    /// application version that it supports.
    pub(crate) fn accept_application(&mut self, peer: NodeId, application: &[u8]) -> Option<u32> {
        let node = self.parts.env.options.internal.node;
        let mismatch = match self.parts.ownership.check_peer(node, peer, application) {
            Ok(version) => return Some(version),
            Err(mismatch) => mismatch,
        };
        if let Phase::Bootstrapping(bootstrap) = &mut self.phase {
            let problem = Problem::OtherApplication { peer, cause: mismatch.to_string() };
            bootstrap.refuse(self.parts.env.now(), problem);
        }
        self.parts.reject_peer(peer, mismatch.to_string());
        None
    }

    /// A peer announced that it has no bootstrap record.
    pub(crate) fn on_fresh(&mut self, from: NodeId, candidate: Candidate) {
        let Parts { links, log, ownership, env, .. } = &mut self.parts;
        match (&mut self.phase, log.recovered().identity.bootstrap_record.clone()) {
            (_, Some(_)) if links.is_outsider(from) => {}
            (_, Some(document)) => {
                links.post_bootstrap_record(from, document, ownership.for_handshakes());
            }
            (Phase::Bootstrapping(bootstrap), None) => {
                bootstrap.on_fresh(env.now(), from, candidate)
            }
            (Phase::Running { .. }, None) => {}
        }
    }

    /// A peer sent its bootstrap record.
    pub(crate) fn on_bootstrap_record(
        &mut self,
        from: NodeId,
        data_channel: Incarnation,
        document: Bytes,
    ) {
        let Some(theirs) = BootstrapRecord::decode(&document) else {
            self.parts.links.transport.reset(
                from,
                "the peer's bootstrap record is unreadable; it may be running a newer version",
            );
            return;
        };
        self.join_cluster(document, theirs.clone());

        let Some(mut running) = self.running() else { return };
        if running.record.cluster != theirs.cluster {
            return running.on_other_cluster(from, &theirs);
        }
        let Running { parts, core, .. } = running;
        if parts.retirement.problem().is_some() {
            return;
        }
        if parts.links.is_outsider(from) {
            // Rule N10. It is connected already, so the transport does not report it.
            core.on_unknown_peer(parts.env.now(), from);
        }
        parts.links.on_identified(from, data_channel);
        parts.divergence.rollback.on_identified(from);
        // An idle peer has not received our digests since it started.
        if let Some(digests) = parts.divergence.message()
            && parts.replay_check.is_done()
        {
            parts.links.post(from, &digests);
        }
    }
}

fn open_checkpoints(
    options: &NodeOptions,
    log: &Log,
    recovered: &Recovered,
    links: &Links,
    machine: &mut dyn AnyStateMachine,
    supported: bool,
) -> Result<Checkpoints, NodeError> {
    let is_durable = machine.as_durable().is_some();
    let mut policy = options.checkpoint_policy(log.durability());
    if is_durable {
        // A durable state machine cannot be replayed.
        policy.history = Nanos(0);
    }
    if is_durable && policy.on_demand {
        let message = "a durable state machine needs a log that survives a restart; give the \
                       replica a data directory, and a storage backend other than `memory`";
        return Err(OptionError::new("storage_backend", message).into());
    }
    let kept = match policy.history {
        _ if policy.on_demand => 1,
        Nanos(0) => policy.kept,
        // `Checkpoints::retain_history` decides which ones to remove.
        _ => usize::MAX,
    };
    let store = CheckpointStore::open(log.shared_medium(), kept).map_err(NodeError::Checkpoints)?;
    let mut log_from = store.log_from().max(recovered.valid_from);
    // Periodic checkpoints would remove each other before a peer has asked again.
    let on_demand = policy.on_demand && policy.slots == 0;
    let purpose = match (is_durable, on_demand) {
        (true, _) => Purpose::Restarts,
        (false, true) => Purpose::OnDemand,
        (false, false) => Purpose::All,
    };
    let (steps, head) = CheckpointSteps::new(store, purpose, links.transport.waker());
    if head.as_ref().is_some_and(|head| (head.contents == Contents::View) == is_durable) {
        return Err(NodeError::MachineKind { is_durable });
    }

    // Past a corrupt record, the log may be missing a slot's newest accepted value. Slots that the
    // checkpoint covers are committed and will never be received again, so their entries must not
    // be used.
    let covered = steps.summary().installed.last().map_or(Slot::ZERO, |newest| newest.id.slot);
    if recovered.intact_through < covered {
        log_from = log_from.max(covered.next());
    }

    // This can be slow, so it must not happen in the event loop, where it would block all shards on
    // the host.
    let position =
        machine.as_durable().map(|durable| guard_io(|| StoredPosition::stored_in(durable)));
    let mut storage = position.transpose().map_err(NodeError::Storage)?.map(Storage::new);
    if let Some((storage, durable)) = storage.as_mut().zip(machine.as_durable()) {
        storage.progress = durable.progress();
    }
    Ok(Checkpoints::new(steps, policy, supported, log_from, head, storage))
}
