//! A simulated replica, which consists of a disk and, while it is running, a process.

use crate::budget::node_id;
use crate::callbacks::{Callbacks, hang_timeout};
use crate::checks::{Seen, Subject};
use crate::coverage::Scenario;
use crate::front_end::FrontEnd;
use crate::medium::SimMedium;
use crate::service::{LogFollower, Storage, StorageError};
use crate::shape::Shape;
use crate::spy::Spy;
use crate::tasks::Tasks;
use parking_lot::Mutex;
use quorate_consensus::{Ballot, Buggify, Configuration, Incarnation, Member, Nanos, NodeId, Slot};
use quorate_pmem_log::{StorageBackend, SyncSteps};
use quorate_replica::{CheckpointSteps, Clock, Handle, Node, NodeOptions, Problem};
use std::sync::Arc;
use std::time::Duration;

/// Start of the wall clock, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_700_000_000_000;

pub(crate) struct Process {
    /// The real replica under test.
    pub(crate) node: Node,
    /// Handle for clients.
    pub(crate) handle: Handle,
    /// Proposes for clients on the replica's thread.
    pub(crate) front_end: FrontEnd,
    /// Steps of its sync thread.
    pub(crate) steps: SyncSteps,
    /// Whether a step of the sync thread is scheduled.
    pub(crate) syncing: bool,
    /// Time of that step that is due to the bandwidth of the disk.
    pub(crate) sync_nanos: u64,
    /// Steps of its checkpoint worker.
    pub(crate) checkpoints: CheckpointSteps,
    /// Whether a step of the checkpoint worker is scheduled.
    pub(crate) checkpointing: bool,
    /// Records the promises and votes that it sends.
    pub(crate) spy: Arc<Mutex<Spy>>,
    /// Unique number of the process.
    pub(crate) epoch: u64,
    /// Start time.
    pub(crate) started_at: u64,
    /// When it was asked to stop, if it was serving at that time.
    pub(crate) stop_requested_at: Option<u64>,
    /// The promise recovered from its disk.
    pub(crate) restored: Ballot,
    /// State after its last turn.
    pub(crate) seen: Seen,
    pub(crate) tasks: Tasks,
    pub(crate) log_follower: LogFollower,
}

/// A replica, with or without a running process.
pub(crate) struct Replica {
    pub(crate) index: usize,
    /// The disk as the current or next process sees it.
    pub(crate) medium: Arc<SimMedium>,
    /// The disk of a durable state machine.
    pub(crate) storage: Storage,
    pub(crate) storage_error: Arc<Mutex<StorageError>>,
    pub(crate) callbacks: Callbacks,
    /// An earlier state of the disk.
    pub(crate) older: Arc<SimMedium>,
    pub(crate) process: Option<Process>,
    /// Whether the process is paused.
    pub(crate) paused: bool,
    /// Factor by which its turns take longer.
    pub(crate) slow: u64,
    /// Additional time of its syncs.
    pub(crate) stall: u64,
    /// No sync or checkpoint step that begins before this time makes progress until then.
    pub(crate) hung_until: u64,
    /// Offset of its wall clock, in milliseconds.
    pub(crate) wall_off_ms: i64,
    /// Whether its wall clock was ever set.
    pub(crate) clock_jumped: bool,
    /// Time of its next turn; the maximum if none is scheduled.
    pub(crate) step_at: u64,
    /// The highest promise and the newest vote that any of its processes has sent.
    pub(crate) sent: (Ballot, (Ballot, Slot)),
    /// Whether its disk has lost durable data that is not repaired yet.
    pub(crate) lost_data: bool,
    /// The highest committed slot of the cluster at that loss.
    pub(crate) committed_at_loss: u64,
    /// Whether its disk may still show corruption that no longer matters.
    pub(crate) was_corrupt: bool,
    /// Whether the guarantees allow it to refuse to start, for example because its superblock is
    /// lost.
    pub(crate) may_refuse: bool,
    /// Whether its machine is out of reach.
    pub(crate) is_gone: bool,
    /// Whether it belongs to a cluster that the operator has replaced.
    pub(crate) is_former: bool,
    /// Whether it is a cluster of its own that no check follows: see `copies.rs`.
    pub(crate) is_copy: bool,
    /// For a crash in the middle of a turn: the unsynced data that survives, and the restart time.
    pub(crate) planned_crash: Option<(crate::medium::Survival, u64)>,
    /// Whether its last process had a bootstrap record.
    pub(crate) has_record: bool,
    /// If its log was corrupt at the last start: the newest vote sent before. The replica may vote
    /// only after it has repaired its log.
    pub(crate) corrupted: Option<(Ballot, Slot)>,
    /// The scenarios of its last crash. They count as observed at the next recovery.
    pub(crate) crash_scenarios: Vec<Scenario>,
    /// Crashes during recovery: number of disk changes before each, and number of crashes left.
    pub(crate) recovery_crashes: Option<(u64, u32)>,
    /// Clock reading for its next turn, if it was paused right after it read the clock.
    pub(crate) stale_clock: Option<Clock>,
    pub(crate) crashes: u32,
    /// Whether its log failed to open. The replica stays offline.
    pub(crate) refused: bool,
    /// Whether its operator has stopped it.
    pub(crate) idle: bool,
    /// Peers from its operator, if it joins an existing cluster.
    pub(crate) contacts: Option<Vec<usize>>,
    /// Storage incarnation, once the disk was used.
    pub(crate) incarnation: Option<Incarnation>,
    /// Configurations in the log of its last process, by slot.
    pub(crate) known: Vec<(Slot, Configuration)>,
    /// Configurations above this slot may have been lost with that process.
    pub(crate) known_durable: Slot,
}

impl Replica {
    /// Creates a replica with an empty disk.
    #[must_use]
    pub(crate) fn new(index: usize, shape: &Shape) -> Self {
        Self {
            index,
            medium: SimMedium::new(shape.profile),
            storage: Storage::default(),
            storage_error: Arc::default(),
            callbacks: Callbacks::default(),
            process: None,
            paused: false,
            slow: 1,
            stall: 0,
            hung_until: 0,
            wall_off_ms: shape.skews_ms[index] as i64,
            clock_jumped: false,
            step_at: u64::MAX,
            sent: (Ballot::ZERO, (Ballot::ZERO, Slot::ZERO)),
            older: SimMedium::new(shape.profile),
            lost_data: false,
            committed_at_loss: 0,
            was_corrupt: false,
            may_refuse: false,
            is_gone: false,
            is_former: false,
            is_copy: false,
            planned_crash: None,
            has_record: false,
            corrupted: None,
            crash_scenarios: Vec::new(),
            recovery_crashes: None,
            stale_clock: None,
            crashes: 0,
            refused: false,
            idle: index >= shape.initial_members,
            contacts: None,
            incarnation: None,
            known: Vec::new(),
            known_durable: Slot::ZERO,
        }
    }

    /// Its running process, unless process number `epoch` has ended.
    pub(crate) fn process_of(&mut self, epoch: u64) -> Option<&mut Process> {
        self.process.as_mut().filter(|process| process.epoch == epoch)
    }

    /// Node ID and storage incarnation.
    #[must_use]
    pub(crate) fn member(&self) -> Member {
        let incarnation = self.incarnation.unwrap_or_default();
        Member { node: NodeId(self.index as u16 + 1), incarnation }
    }

    /// Peers for its next process: those from its operator, or all initial members.
    #[must_use]
    pub(crate) fn known_peers(&self, shape: &Shape) -> Vec<usize> {
        let mut others =
            self.contacts.clone().unwrap_or_else(|| (0..shape.initial_members).collect());
        others.retain(|other| *other != self.index);
        others
    }

    /// Whether its running process has a failed log, and so no longer stores what it receives.
    pub(crate) fn has_failed_log(&self) -> bool {
        // The replica reports this even before its cluster is bootstrapped.
        let has_failed = |process: &Process| {
            matches!(process.node.status().problem, Some(Problem::LogFailed { .. }))
        };
        self.process.as_ref().is_some_and(has_failed)
    }

    pub(crate) fn has_retired(&self) -> bool {
        let problem = self.process.as_ref().and_then(|it| it.node.status().problem);
        matches!(problem, Some(Problem::Retired { .. }))
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.process.as_ref().is_some_and(|it| it.node.status().diverged)
    }

    /// Whether it has the address of `peer`.
    pub(crate) fn has_contact(&self, peer: usize, shape: &Shape) -> bool {
        match self.subject() {
            // The configurations count, not the peers: a peer may be temporary.
            Some(subject) => {
                let mut known = subject.core.configurations().iter();
                known.any(|(_, known)| known.names(node_id(peer)))
            }
            None => {
                let mut durable = self.known.iter().filter(|(at, _)| *at <= self.known_durable);
                durable.any(|(_, known)| known.names(node_id(peer)))
                    || self.known.is_empty() && self.known_peers(shape).contains(&peer)
            }
        }
    }

    /// Whether it has the address of any of `members`.
    pub(crate) fn has_contact_among(&self, members: &[NodeId], shape: &Shape) -> bool {
        match self.subject() {
            Some(subject) => subject.core.peer_nodes().any(|peer| members.contains(&peer)),
            None => {
                let contacts = self.known_peers(shape);
                contacts.into_iter().any(|other| members.contains(&node_id(other)))
            }
        }
    }

    /// Clock reading of its process at `now`.
    #[must_use]
    pub(crate) fn clock(&self, now: u64, rate: u64) -> Clock {
        let started_at = self.process.as_ref().map_or(0, |process| process.started_at);
        let scaled = |nanos: u64| (u128::from(nanos) * u128::from(rate) / 1_000_000) as u64;
        let wall = (WALL_START_MS + scaled(now) / 1_000_000) as i64 + self.wall_off_ms;
        Clock { now: Nanos(scaled(now - started_at)), wall_ms: wall.max(0) as u64 }
    }

    /// Simulated time at which the clock of its process will show `at`.
    #[must_use]
    pub(crate) fn world_time(&self, at: Nanos, rate: u64) -> u64 {
        let started_at = self.process.as_ref().map_or(0, |process| process.started_at);
        let nanos = u128::from(at.0.min(1 << 60)) * 1_000_000 / u128::from(rate);
        started_at.saturating_add(nanos as u64 + 1)
    }

    /// The replica as the checks see it. `None` if no process runs, or its cluster is not
    /// bootstrapped or was replaced.
    #[must_use]
    pub(crate) fn subject(&self) -> Option<Subject<'_>> {
        self.subject_of_any_cluster().filter(|_| !self.is_former)
    }

    #[must_use]
    pub(crate) fn subject_of_any_cluster(&self) -> Option<Subject<'_>> {
        let process = self.process.as_ref()?;
        let core = process.node.core()?;
        let digest = process.node.digest();
        Some(Subject {
            node: self.index,
            member: self.member(),
            epoch: process.epoch,
            digest,
            stored_slot: process.node.stored_slot(),
            core,
        })
    }
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("index", &self.index).finish_non_exhaustive()
    }
}

/// Small enough that a burst of requests fills the queue.
const REQUESTS_MAX: usize = 256;

/// Options for the replica at `replica`.
#[must_use]
pub(crate) fn options(
    replica: &Replica,
    shape: &Shape,
    seed: u64,
    buggify: &Buggify,
) -> NodeOptions {
    let index = replica.index;
    let mut members = replica.known_peers(shape);
    members.push(index);
    members.sort_unstable();
    let members = members.into_iter().map(|node| NodeId(node as u16 + 1)).collect();

    let mut options = NodeOptions::new(NodeId(index as u16 + 1), members, seed);
    options.unstable.passive = shape.passive >> index & 1 == 1;

    options.heartbeat_interval = Duration::from_nanos(shape.heartbeat);
    options.campaign_delay_max = Duration::from_nanos(shape.campaign_delay);
    options.election_timeout_min = Duration::from_nanos(shape.election_min);
    options.unstable.election_timeout_max = Some(Duration::from_nanos(shape.election_max));
    options.unstable.quiesce_after_heartbeats = shape.quiesce_after_heartbeats;
    options.lease = Duration::from_nanos(shape.lease);
    options.clock_drift_ppm = shape.clock_drift_ppm();

    options.request_timeout = Duration::from_nanos(shape.request_timeout);
    // Rule S17. Derive this from a value that was already drawn, so that existing seeds keep their
    // draws.
    if (shape.request_timeout / 1_000_000).is_multiple_of(2) {
        options.execution_grace = 2 * options.request_timeout;
    }
    options.command_bytes_max = shape.command_bytes_max;
    options.unstable.requests_max = REQUESTS_MAX;
    options.unstable.batch_bytes_max = shape.batch_bytes_max;
    options.ring_bytes = shape.ring_bytes;

    options.window_slots_max = shape.window_slots_max;
    options.unstable.window_bytes_max = shape.window_bytes_max;
    options.unstable.cache_bytes_max = shape.cache_bytes_max;

    // Some volatile logs are trimmed without checkpoints (rule K8).
    let on_demand = shape.profile.kind == StorageBackend::Memory && shape.checkpoints_kept == 1;
    options.checkpoint_log_bytes = u64::from(on_demand);
    if on_demand && shape.has_maintenance {
        // The log must hold what is written while a snapshot is prepared and restored.
        options.checkpoint_log_bytes = 4 << 20;
    }
    options.unstable.checkpoint_slots = if on_demand { 0 } else { shape.checkpoint_slots };
    options.unstable.checkpoint_interval = Duration::ZERO;
    if shape.checkpoint_slots == 0 {
        options.checkpoint_replay_time = Duration::ZERO;
    }
    options.unstable.scrub_interval = Duration::from_millis(200);
    options.checkpoints_kept = shape.checkpoints_kept;
    options.log_tail_bytes = shape.log_tail_bytes;

    options.event_bytes_max = shape.named.as_ref().map(|named| named.event_bytes_max);

    options.internal.hang_timeout = Some(Duration::from_nanos(hang_timeout(shape)));
    options.internal.skips_staggering = !shape.has_maintenance;

    if shape.is_unequal {
        crate::limits::vary_options(&mut options, shape, seed);
    }
    options.internal.buggify = buggify.clone();
    options
}
