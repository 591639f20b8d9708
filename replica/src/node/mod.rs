//! [`Node`]: a replica without the thread that drives it.
//!
//! Each turn takes what arrived (from the transport, the log, time, clients), steps the consensus
//! core and sends the results: records to the followers and to the log at the same time, votes once
//! they are durable, replies once their slot is applied. A turn never blocks and takes time as an
//! argument, so that the simulator runs the same code. Only a [`Task`] calls the state machine.

mod application;
mod apply;
mod bootstrap;
mod checkpoints;
mod clients;
mod divergence;
mod events;
mod health;
mod inbox;
mod log;
mod outbox;
mod peer_reads;
mod reads;
mod report;
mod scrub;
mod startup;
mod transfer;
mod witness;

use crate::checkpoint::CheckpointSteps;
use crate::client::handle::Handle;
use crate::client::lease_reads::{LeaseReads, Published};
use crate::client::local_session::LocalSession;
use crate::client::outcome::Reason;
use crate::client::request::Shared;
use crate::clock::{CLOCK_JUMP_NANOS, Clock};
use crate::links::{LinkOptions, Links};
use crate::node::bootstrap::Bootstrap;
use crate::options::{NodeOptions, nanos};
use crate::role::ReplicaRole;
use crate::state::digests::Digests;
use crate::state::replicated_time::ReplicatedTime;
use crate::state::state_machine::StateMachine;
use crate::state::witness_machine::WitnessMachine;
use crate::status::stages::{Stage, Stages};
use crate::status::{Counters, Histograms};
pub use application::Task;

use application::Application;
use checkpoints::Checkpoints;
use clients::Clients;
use divergence::{Agreement, Rollback};
use inbox::Inbox;
use log::ReplicaLog;
use outbox::Outbox;
use quorate_consensus::buggify::Point;
use quorate_consensus::{BootstrapRecord, Nanos, Paxos};
use quorate_pmem_log::{CheckpointStore, Log, LogError, MediumKind, Recovered};
use quorate_transport::{RegionError, Transport};
use reads::Reads;
use scrub::Scrub;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Interval of the checks that need no precise time: request timeouts, lost commands, checkpoints.
const CHECK_INTERVAL: Nanos = Nanos::from_millis(20);
/// The same for a quiescent replica without requests.
const IDLE_INTERVAL: Nanos = Nanos::from_millis(60_000);

/// Result of a turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Turn {
    /// Whether there was work. There may be more already.
    pub busy: bool,
    /// When the next turn is due, unless an event arrives before.
    pub next: Nanos,
}

/// Why a replica did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The options are invalid or inconsistent.
    #[error("{0}")]
    Options(String),
    /// The transport could not allocate memory.
    #[error("the transport could not allocate memory for its channels")]
    Region(#[from] RegionError),
    /// The log is unreadable.
    #[error("the log cannot be read")]
    Log(#[from] LogError),
    /// The checkpoint store is unreadable.
    #[error("the checkpoints beside the log cannot be read")]
    Checkpoints(#[source] std::io::Error),
    /// The cluster uses a protocol version that this replica does not support.
    #[error(
        "the cluster uses protocol version {active}, and this replica supports only {supported}: \
         start a newer version, or remove `protocol_max` from the configuration. The version of a \
         cluster never decreases"
    )]
    Protocol {
        /// Active protocol version of the cluster.
        active: u16,
        /// Newest protocol version that this replica supports.
        supported: u16,
    },
    /// The log or the cluster lists this replica as a witness and it was started as a voter, or
    /// vice versa.
    #[error("{}", role_mismatch(*witness))]
    Role {
        /// Whether it was started as a witness.
        witness: bool,
    },
    /// The directory was restored from a backup, and its checkpoint is damaged or missing.
    #[error(
        "the backup that was restored into the data directory cannot be read: empty the directory, \
         and restore it again"
    )]
    Backup,
    /// The bootstrap record is unreadable.
    #[error(
        "the bootstrap record in the data directory cannot be read: it is damaged, or a newer \
         version wrote it. Start that version, or restore the directory"
    )]
    BootstrapRecord,
}

fn role_mismatch(started_as_witness: bool) -> &'static str {
    if started_as_witness {
        "this replica was started as a witness, but its log or its cluster has it as a voter: \
         start it without `witness`, or remove it from the cluster and empty its directory"
    } else {
        "this replica is a witness, by its log or its cluster, and was started as a voter: start \
         it with `witness`, or remove it from the cluster and empty its directory"
    }
}

/// Counters and distributions since the start.
struct Metrics {
    counters: Counters,
    histograms: Histograms,
    stages: Stages,
    /// Time of the last published status.
    reported_at: Nanos,
}

/// A replica. [`crate::Runner`] drives it on threads of its own.
pub struct Node {
    options: NodeOptions,
    role: ReplicaRole,
    shared: Arc<Shared>,
    /// The cluster of this replica; `None` before the bootstrap.
    record: Option<BootstrapRecord>,
    bootstrap: Option<Bootstrap>,
    core: Option<Paxos>,
    links: Links,
    log: ReplicaLog,
    application: Application,
    time: ReplicatedTime,
    checkpoints: Checkpoints,
    scrub: Scrub,
    digests: Digests,
    agreement: Agreement,
    rollback: Rollback,
    inbox: Inbox,
    reads: Reads,
    clients: Clients,
    outbox: Outbox,
    metrics: Metrics,
    clock: Clock,
    /// [`Clock::offset`] at the last turn.
    clock_offset: Option<i128>,
    /// The last answer of [`NodeOptions::leader_eligible`].
    leader_eligible: bool,
    checked_at: Nanos,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("node", &self.options.consensus.node).finish_non_exhaustive()
    }
}

impl Node {
    /// Creates a replica from its parts. `recovered` comes from the same call as `log`.
    ///
    /// # Errors
    /// [`NodeError`].
    pub fn new(
        options: NodeOptions,
        transport: Box<dyn Transport>,
        log: Log,
        recovered: Recovered,
        machine: Box<dyn StateMachine>,
    ) -> Result<Self, NodeError> {
        options.check().map_err(NodeError::Options)?;
        options.check_log(log.durability(), log.value_bytes_max()).map_err(NodeError::Options)?;
        let role = options.role();
        let machine = if role.is_witness() { Box::new(WitnessMachine) } else { machine };

        let links = Links::open(transport, LinkOptions::of(&options))?;
        let waker = links.transport.waker();
        let supported = machine.checkpoint().is_some();
        let checkpoints = open_checkpoints(&options, &log, &recovered, &links, supported)?;

        let metrics = Metrics {
            counters: Counters::default(),
            histograms: Histograms::new(),
            stages: Stages::default(),
            reported_at: Nanos(0),
        };
        let status = report::initial_status(&options, &log, &metrics);
        let leases_enabled = options.consensus.lease > Nanos(0);
        let lease_reads = LeaseReads::new(machine.reader().filter(|_| leases_enabled));
        let shared = Shared::new(waker, status, &options, lease_reads);

        let session = options.consensus.seed | 1;
        let request_timeout = nanos(options.request_timeout);
        let local = LocalSession::new(session, options.consensus.node.0, request_timeout);
        let mut node = Self {
            options,
            role,
            shared,
            record: None,
            bootstrap: None,
            core: None,
            links,
            log: ReplicaLog::new(log, recovered),
            application: Application::new(machine),
            time: ReplicatedTime::default(),
            checkpoints,
            scrub: Scrub::default(),
            digests: Digests::default(),
            agreement: Agreement::default(),
            rollback: Rollback::default(),
            inbox: Inbox::default(),
            reads: Reads::default(),
            clients: Clients::new(local),
            outbox: Outbox::default(),
            metrics,
            clock: Clock::default(),
            clock_offset: None,
            leader_eligible: true,
            checked_at: Nanos(0),
        };
        node.start()?;
        Ok(node)
    }

    /// The interface for clients in this process.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle { shared: Arc::clone(&self.shared) }
    }

    /// The consensus core; `None` before the bootstrap.
    #[must_use]
    pub fn core(&self) -> Option<&Paxos> {
        self.core.as_ref()
    }

    /// The transport. Tests use it to break connections.
    pub fn transport(&mut self) -> &mut dyn Transport {
        self.links.transport.as_mut()
    }

    pub(crate) fn count_park(&mut self) {
        self.metrics.counters.parks += 1;
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The time within a turn. A replica without a thread of its own has only that of the turn.
    fn precise_now(&self) -> Nanos {
        self.shared.lease_reads.clock().unwrap_or(self.clock).now
    }

    /// Whether the simulator injects a fault here.
    fn buggify(&self, point: Point) -> bool {
        self.options.consensus.buggify.has(point)
    }

    /// Runs one turn and the work for the state machine, in the order of the data path: receive,
    /// step, send, apply.
    pub fn step(&mut self, clock: Clock) -> Turn {
        let mut busy = self.begin_turn(clock);
        while let Some(mut task) = self.next_task() {
            task.run();
            self.complete(task);
            busy = true;
        }
        self.end_turn(busy)
    }

    /// Runs a turn up to the work for the state machine ([`Node::next_task`]). Returns whether
    /// there was anything to do.
    pub fn begin_turn(&mut self, clock: Clock) -> bool {
        self.clock = clock;
        self.metrics.counters.steps += 1;
        self.sample(&[Stage::Replied]);
        self.check_clocks();
        self.adjust_time();
        self.renew_apply_budget();

        let mut busy = self.receive();
        busy |= self.poll_durable();
        busy |= self.poll_checkpoints();
        busy |= self.salvage();
        self.on_time();
        self.take_requests();

        if self.core.is_some() {
            self.follow_membership();
            self.send_commands();
            busy |= self.process_effects();
            busy |= self.skip_committed();
        }
        self.sample(&[Stage::Persisted, Stage::Voted, Stage::Committed]);
        busy
    }

    /// Ends a turn: sends what it wrote. `busy` states whether it had work, tasks included.
    pub fn end_turn(&mut self, mut busy: bool) -> Turn {
        let soon = self.clock.now + Nanos(1);
        // The lease confirms reads after the next look at the clock.
        busy |= self.core.as_ref().is_some_and(|core| core.poll_timeout() <= soon);

        self.links.transport.flush();
        self.sample(&[Stage::Shipped]);
        self.report();
        Turn { busy, next: self.next_turn() }
    }

    /// Suspends leases if a clock was set or stopped since the last turn, for example because the
    /// machine was suspended (rule R11).
    fn check_clocks(&mut self) {
        let offset = self.clock.offset();
        let previous = self.clock_offset.replace(offset);
        let jumped = previous.is_some_and(|previous| (offset - previous).abs() > CLOCK_JUMP_NANOS);
        if let Some(core) = self.core.as_mut().filter(|_| jumped) {
            core.on_clock_anomaly();
        }
    }

    fn on_time(&mut self) {
        let now = self.clock.now;
        if let Some(core) = &mut self.core {
            if now >= core.poll_timeout() {
                core.on_time(now);
            } else {
                core.update_time(now);
            }
            self.links.serve_fences(core, now);
        }

        if now.since(self.checked_at) >= CHECK_INTERVAL {
            self.checked_at = now;
            self.query_application();
            if self.buggify(Point::EarlyResend) {
                self.clients.local.resend(now);
            }
            self.metrics.counters.requests_failed += self.clients.local.on_time(now);
            self.expire_requests();
            self.consider_checkpoint();
            self.trim_volatile_log();
            self.fetch_snapshot();
            self.record_log_start();
            self.continue_scrub();
            self.exchange_digests();
            if self.record.is_some() {
                self.links.reset_unidentified(now);
            }
        }
        self.continue_bootstrap();
    }

    /// Passes the application's tag and its decision about leadership to the core.
    fn query_application(&mut self) {
        self.leader_eligible = self.options.leader_eligible.get()
            && !self.application.has_failed()
            && self.is_trusted();
        let Some(core) = &mut self.core else { return };
        core.set_executing(!self.application.is_idle());
        core.set_app_tag(self.shared.app_tag.load(Ordering::Relaxed));
        if !self.log.is_full() {
            core.set_leader_eligible(self.leader_eligible);
        }
    }

    fn follow_membership(&mut self) {
        if let Some(core) = &mut self.core {
            self.links.follow_membership(core, self.clock.now);
        }
    }

    /// Carries out what the core decided. Followers and the own log receive new records at the same
    /// time.
    fn process_effects(&mut self) -> bool {
        // The repair of a log is recorded before any row carries its vote.
        self.process_notices();
        self.publish_lease();
        let mut busy = false;
        if let Some(core) = &mut self.core {
            self.links.send_heartbeats(core, self.clock, self.log.is_full());
            // It pays where each record costs system calls, and no fsync makes followers differ.
            let thrifty = self.links.transport.hints() && self.log.log.medium() != MediumKind::File;
            busy = self.links.ship(core, thrifty);
        }
        busy |= self.append();
        busy |= self.flush();
        self.publish_lease();
        self.process_notices();

        let stalled = self.log.is_full() || self.is_backlogged();
        if let Some(core) = &mut self.core {
            self.links.send_rows(core, self.clock, stalled);
            self.links.send_messages(core);
            self.log.peer_reads.serve(&self.log.log, core, self.clock.now);
            self.links.send_messages(core);
            self.links.renew_fenced(core);
        }
        busy
    }

    /// Publishes the lease and the commit slot for reads on other threads, before anything leaves
    /// this replica that depends on them (rule R14).
    fn publish_lease(&self) {
        let Some(core) = &self.core else { return };
        let readable =
            !self.checkpoints.is_restoring() && !self.log.has_failed() && self.is_trusted();
        let offset = self.clock_offset.unwrap_or_default();
        self.shared.lease_reads.publish(Published {
            until: core.lease_until().filter(|_| readable),
            committed: core.commit_slot(),
            clock_offset: to_i64(offset),
            time_offset: to_i64(self.time.offset()),
        });
    }

    /// Whether nothing waits for an event that only a later turn can detect.
    fn is_idle(&self) -> bool {
        self.bootstrap.is_none()
            && self.inbox.is_idle()
            && self.reads.are_idle()
            && self.clients.are_idle()
            && self.log.is_idle()
            && self.checkpoints.is_idle()
            && self.digests.is_idle()
            && self.agreement != Agreement::Rebuilding
            && self.application.is_idle()
            && self.links.are_idle()
    }

    fn next_turn(&self) -> Nanos {
        let now = self.clock.now;
        let Some(core) = &self.core else { return now + CHECK_INTERVAL };
        let idle = core.is_quiescent() && self.is_idle();
        let next = now + if idle { IDLE_INTERVAL } else { CHECK_INTERVAL };
        let next = next.min(core.poll_timeout());
        let next = self.log.peer_reads.next_retry().map_or(next, |retry| retry.min(next));

        // The leader commits a time stamp at each deadline of the state machine.
        let deadline = self.application.summary.deadline_ms.filter(|_| core.is_leader());
        let Some(deadline_ms) = deadline.filter(|due| *due > self.outbox.stamp_ms) else {
            return next;
        };
        // If the deadline has passed, the leader cannot propose now. An event will change that.
        let wait = deadline_ms.checked_sub(self.time.at(now)).filter(|wait| *wait > 0);
        wait.map_or(next, |wait| next.min(now + Nanos::from_millis(wait.min(1_000))))
    }

    /// Fails all requests, when the thread of the replica ends.
    pub(crate) fn stop(&mut self) {
        self.clients.fail_all(&Reason::Stopped);
        self.checkpoints.steps.stop();
        self.inbox.fail_all(&self.shared);
        self.reads.fail_all(&Reason::Stopped);
    }
}

/// The nearest value in range.
fn to_i64(nanos: i128) -> i64 {
    nanos.clamp(i64::MIN.into(), i64::MAX.into()) as i64
}

fn open_checkpoints(
    options: &NodeOptions,
    log: &Log,
    recovered: &Recovered,
    links: &Links,
    supported: bool,
) -> Result<Checkpoints, NodeError> {
    let policy = options.checkpoint_policy(log.durability());
    let kept = if policy.on_demand { 1 } else { policy.kept };
    let store = CheckpointStore::open(log.shared_medium(), kept).map_err(NodeError::Checkpoints)?;
    let log_from = store.log_from().max(recovered.valid_from);
    // Periodic checkpoints would remove each other before a peer has asked again.
    let on_demand = policy.on_demand && policy.slots == 0;
    let (steps, head) = CheckpointSteps::new(store, on_demand, links.transport.waker());
    let mut checkpoints = Checkpoints::new(steps, policy, supported, log_from, head);

    // Above damage, the log may lack the newest accepted value of a slot. Slots that the checkpoint
    // covers are committed and never received again, so their entries must not be used.
    let covered = checkpoints.newest_slot();
    if recovered.intact_through < covered {
        checkpoints.log_from = checkpoints.log_from.max(covered.next());
    }
    Ok(checkpoints)
}
