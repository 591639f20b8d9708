//! The fault catalogue: every scenario that we consider, and how often a run injected each one and
//! observed a reaction to it.
//!
//! With `--covered`, a search over many seeds fails unless every simulated scenario was both
//! injected and observed. Each of the others names the test that covers it, or explains why there
//! is none.

/// What tests a [`Scenario`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveredBy {
    /// This simulator.
    Simulated,
    /// The named test, or nothing, for the named reason.
    Elsewhere(&'static str),
}

/// Defines [`Scenario`]. An entry is `Name: "description"`, followed by `=> "test"` if the
/// simulator does not cover it.
macro_rules! scenarios {
    (@covered_by) => { CoveredBy::Simulated };
    (@covered_by $test:literal) => { CoveredBy::Elsewhere($test) };
    ($($name:ident: $description:literal $(=> $test:literal)?,)*) => {
        /// An entry of the fault catalogue: a fault, or a rare situation that faults lead to.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Scenario { $(#[doc = $description] $name,)* }

        impl Scenario {
            /// All scenarios, in order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// What happens in this scenario.
            #[must_use]
            pub fn description(self) -> &'static str {
                match self { $(Self::$name => $description,)* }
            }

            /// What tests this scenario.
            #[must_use]
            pub fn covered_by(self) -> CoveredBy {
                match self { $(Self::$name => scenarios!(@covered_by $($test)?),)* }
            }
        }
    };
}

scenarios! {
    // Network.
    ReplicaIsolated: "one replica is cut off in both directions",
    LeaderIsolated: "the leader is cut off from the other replicas",
    SplitPartition: "a partition splits the cluster into a majority and a minority",
    SendOnlyReplica: "a replica can send but not receive",
    ReceiveOnlyReplica: "a replica can receive but not send",
    PacketLoss: "random packet loss breaks a connection",
    PacketLossBurst: "bursts of packet loss",
    MessageRejected: "a full send queue rejects one message of a given type",
    DuplicateMessage: "a message arrives twice",
    ChannelOvertaken: "traffic on one of the two channels to a peer overtakes the other",
    SlowLink: "one link is much slower than the others",
    StaleVote: "a leader receives a vote that was cast under an older ballot",
    CloggedLink: "a link is blocked, then delivers everything at once",
    StaggeredClogs: "links are blocked one by one, then unblocked in a different order",
    StaleHeartbeat: "a heartbeat from a deposed leader arrives late",
    CorruptMessage: "a corrupt or truncated message",
    HalfOpenConnection: "half-open connection: one end has not noticed the failure",
    SlowPeer: "a peer that reads or writes very slowly"
        => "tests with slow peers in transport-tcp/src/tests",
    StarPartition: "a partition leaves only one replica able to reach a quorum",
    LaggingStarCenter: "the only replica that can reach a quorum has an outdated log",
    ChainPartition: "chained partition: each replica reaches its neighbors only",
    BridgePartition: "two halves of the cluster are connected only through one replica",
    RingPartition: "each replica reaches a different majority: its nearest neighbors",
    FlappingLink: "a link that fails and recovers about once per election timeout",
    IsolatedReplicaReturns: "an isolated replica returns and must not depose the leader",

    // Elections.
    DuelingCandidates: "two candidates at once",
    LeaderCrash: "the leader crashes repeatedly",
    LaggingLeader: "a replica that is missing committed entries becomes leader",

    // Processes and clocks.
    ProcessCrash: "a process crashes",
    ClusterCrash: "all processes crash at once",
    Pause: "a replica is suspended and resumes",
    PauseWithStaleClock: "a replica is suspended, then resumes with a stale clock reading",
    CrashLoop: "a crash loop",
    SlowReplica: "one replica is much slower than the others",
    ClockJumpForward: "the wall clock jumps forward, or clocks run at different speeds",
    ClockJumpBack: "the wall clock jumps back",
    SlowTask: "a state machine task spans several event loop iterations",
    BackgroundPanic: "a background thread panics"
        => "tests of the log's sync thread",

    // Storage.
    CrashBeforeSync: "a crash after a replica changes its state but before it syncs",
    UnsyncedDataLost: "a crash loses all unsynced data",
    UnsyncedDataPartlyLost: "a crash loses some of the unsynced data",
    CrashBetweenFiles: "a crash between writes to related files (log and superblock)",
    TornTail: "a crash leaves a partial write at the end of the log (torn tail)",
    MultiSectorTornTail: "a torn tail spans several disk sectors",
    SyncError: "a sync fails once",
    DiskFull: "the disk is temporarily full",
    BitFlip: "a bit flips in log data that was already synced",
    MinorityCorruption: "the same data is corrupted on as many replicas as we tolerate",
    QuorumCorruption: "the same data is corrupted on a quorum"
        => "disaster runs (`--disasters`)",
    LostWrite: "the disk loses a write that was already synced",
    MisdirectedWrite: "a disk write lands in the wrong sector",
    ReadError: "a disk read fails",
    CorruptSuperblock: "one copy of the superblock (the log's metadata) is corrupt",
    StorageError: "a storage call fails once",
    DiskStall: "a disk stalls",
    LostDirectoryEntry: "a crash loses a file's directory entry"
        => "tests of the file backend in pmem-log/tests",
    CrashDuringSegmentSwitch: "a crash while the log switches to a new segment file",
    DiskReplaced: "a disk is replaced by an empty one",
    CacheLinesLost: "a crash keeps an arbitrary subset of the unflushed cache lines",
    TornPmemWrite: "a crash tears persistent memory writes at 8-byte boundaries",
    MissingFlush: "the log code omits a flush to storage"
        => "mutation `SkipFlush`",
    CrashDuringRecovery: "a crash during recovery, and during the next recovery",
    PoisonedPmemBlock: "persistent memory has a bad (poisoned) block"
        => "`pmem-log/tests/dax.rs`, `pmem-log/tests/unreadable.rs`",
    FalseDurability: "storage is less durable than it claims"
        => "`pmem-log/tests/media.rs`",
    VisibleButNotDurable: "a one-sided write is visible in the peer's memory but not yet durable"
        => "not applicable: no acknowledgement depends on durable one-sided writes",

    // Checkpoints and catch-up.
    BackToBackCheckpoints: "two checkpoints in a short time",
    CrashReceivingCheckpoint: "the receiver of a checkpoint crashes midway"
        => "`pmem-log/tests/checkpoint.rs`, which crashes at each step",
    CrashInstallingCheckpoint: "a crash at each step of a checkpoint installation"
        => "`pmem-log/tests/checkpoint.rs`, which crashes at each step",
    CrashDuringCheckpoint: "a crash during a checkpoint",
    TrimmedEntriesNeeded: "a follower repeatedly needs entries that were already trimmed",
    EntriesDuringInstall: "new entries arrive while a replica is installing a checkpoint",
    CorruptCheckpoint: "a corrupt checkpoint",
    EmptyCatchUp: "a lagging replica asks a peer for entries and gets none",

    // Membership changes.
    MemberChangeInPartition: "a membership change during a partition",
    CompetingMemberChanges: "two leaders propose competing membership changes",
    LeaderRemovesItself: "the leader removes itself",
    ReplacementWithSlowMember: "a crashed member is replaced while another is slow",
    RemovedMemberCampaigns: "a removed member keeps starting elections",
    PrematureVoter: "a new member is proposed as a voter before it has caught up",
    CrashDuringMemberChange: "the leader crashes before a membership change takes effect",
    EmptyDiskReusesNodeId: "a host with an empty disk uses an existing voter's node ID",

    // Clients.
    RetriedCommand: "a command is retried and must be applied only once",
    UnknownOutcomeApplied: "a command takes effect after its outcome was reported as unknown",
    LockHolderPaused: "the holder of a lock is suspended"
        => "not applicable: no locks",
    ReadAtDeposedLeader: "a read is sent to a deposed leader",
    ReadAtLaggingReplica: "a read is sent to a lagging replica",
    LeaseReadAtMaxDrift: "a leader serves a lease read at the maximum allowed clock drift",
    ElectionDuringLease: "a new leader is elected while the old one may still hold a lease",
    SessionClosedInFlight: "a session is closed with commands in flight",
    ReadAtLeast: "a remote client reads at a slot that its replica may not have yet",
    SilentLeader: "a client's leader falls silent, and another replica knows its successor",
    SessionFenced: "a named session is opened while another of its name is open",
    ClientDies: "the client of a named session dies, and the session must expire",
    OutageDuringSession: "an outage lasts longer than a named session's time to live",
    KeptSession: "the state machine keeps a session, which then expires",
    SubscriberResumes: "a subscriber resumes from its stored position, perhaps on another replica",
    SubscriberFallsBehind: "a subscriber stalls until its next event is no longer retained",
    EventsUndone: "a recovery or a restore loses events that a subscriber has received"
        => "disaster runs (`--disasters`)",
    ProtocolUpgrade: "a cluster without named sessions and events is upgraded while in use",
    InvalidRequest: "requests that are malformed or too large",
    EndlessRetries: "a client retries forever"
        => "tests of client timeouts in quorate/tests",

    // RDMA.
    WritesInDoubt: "a connection fails, and its in-flight writes may or may not land",
    SendQueueFull: "a peer takes no more one-sided writes, so the send queue fills up",
    ReorderedCompletions: "a failed queue pair reports its completions out of order"
        => "RDMA tests in transport-rdma/src/tests",
    SpuriousRevocation: "a peer's write access is revoked by mistake while it is writing",
    LateWrite: "a one-sided write arrives after its connection was closed",
    PartialWriteVisible: "only part of a one-sided write is visible to the receiver",
    RelaxedOrdering: "relaxed ordering makes written bytes visible out of order"
        => "simulated NICs (`tests/nics/src/order.rs`) in `server/tests/process_nics.rs`",
    GrantDenied: "a peer's request for write access fails"
        => "`transport-rdma/src/tests/epochs.rs::a_grant_request_for_a_revoked_region_is_denied`, \
            `a_grant_for_an_epoch_that_has_ended_has_no_effect`",
    MutualRevocation: "two candidates revoke each other's write access"
        => "RDMA tests in transport-rdma/src/tests",
    TornRemoteRead: "a one-sided read returns a mix of old and new data"
        => "not applicable: no one-sided reads",
    RemoteAtomicRace: "RDMA atomics race with CPU atomics on the same memory"
        => "not applicable: no one-sided atomics",
    WritesToPausedProcess: "peers keep writing to a suspended process's memory",
    WriteReachesNewProcess: "a write meant for a crashed process reaches the restarted one",
    LostDeviceEvents: "events from an RDMA device are lost"
        => "RDMA tests in transport-rdma/src/tests",
    RingWraparound: "the writer of a ring buffer goes back to offset 0",
    BrokenHandshake: "an RDMA connection handshake is lost or duplicated"
        => "RDMA tests in transport-rdma/src/tests",
    RdmaOnlyPartition: "one network path to a peer fails (RDMA) while the other works (TCP)"
        => "`transport-rdma/src/tests/channels.rs::\
            partition_of_rdma_only_falls_back_to_tcp_and_heals`",

    // Load and operations.
    Overload: "clients send more load than the cluster can serve"
        => "load tests: `--overload`, and the benchmark in benches/src/cluster/overload",
    RetryStorm: "many retries at once"
        => "`quorate/tests/client.rs`",
    OutOfMemory: "a process runs out of memory"
        => "load tests in tests/system/hostile",
    OutOfFileDescriptors: "a process runs out of file descriptors"
        => "`server/tests/process_operations.rs`",
    ReplicaStaysOffline: "one replica offline for the whole run",
    RollingUpgrade: "a rolling upgrade",
    NewerProtocolVersion: "a message arrives with a newer protocol version",
    WrongCluster: "a replica connects to the wrong cluster or opens the wrong data directory"
        => "`replica/tests/cluster.rs`, `pmem-log/tests/media.rs`",
    DirectoryOpenedTwice: "a data directory is opened twice"
        => "`pmem-log/tests/media.rs`",
    DirectoryRolledBack: "a data directory is rolled back"
        => "`server/tests/process_storage.rs`",

    // Whole files, and state machines.
    FileTruncated: "a file is truncated",
    FileMissing: "a file is missing",
    FileEmpty: "a file is empty",
    FilesSwapped: "two files are swapped",
    FileRolledBack: "a file is rolled back to an older version",
    AllLogsCorrupt: "every replica's log is corrupt, each in different slots",
    StateMachineStorageError: "a state machine with its own storage gets a storage error",
    SlowMaintenanceCallbacks: "callbacks are slow during a disk replacement or a backup",
    SnapshotSourceFails: "the source of a snapshot crashes, is suspended or hangs",

    // Torn one-sided writes.
    TornAtByte: "one-sided writes are torn at any byte",
    TornAtWord: "one-sided writes are torn at 8-byte boundaries",
    TornAtCacheLine: "one-sided writes are torn at cache line boundaries",
    TornAtPacket: "one-sided writes are torn at packet boundaries",
    CompletedBeforeVisible: "a write completes at the sender before the receiver can see it",

    // Passive followers, for which a completed write into their ring buffer counts as a vote.
    DeposedLeaderWrites: "a deposed leader keeps writing into a follower's ring"
        => "mutation `NoFence`, mutation `FenceAfterReading`; \
            `transport-rdma/tests/deposed_leader/main.rs`; \
            `soft-roce/tests/machines/rdma.rs::deposed_leader`",
    PromiseBeforeFence:
        "a candidate asks for a follower's promise before the follower has fenced the old leader \
        and read the rest of its ring"
        => "`tests/protocol/tests/passive.rs::completed_write_survives_a_leader_change`, \
            `next_ballot_of_the_same_leader_needs_a_fence`; mutation `NoFence`",
    IneffectiveFence: "a fence doesn't work: writes still arrive after access was revoked"
        => "the replica tests the device before it starts: `transport-rdma/src/tests/proof.rs`; \
            mutation `BrokenFence`",
    RevocationFails: "a NIC fails to revoke a peer's write access"
        => "`transport-rdma/src/tests/epochs.rs::\
            long_fault_failed_deregistration_disables_rdma_to_the_peer`, \
            `fault_failed_queue_pair_destruction_is_covered_by_deregistration`",
    BothFencesFail: "a NIC can neither revoke a peer's write access nor destroy the queue pair"
        => "`transport-rdma/src/tests/epochs.rs::fault_failure_of_both_fences_stops_the_replica`",
    GrantOutlivesConnection:
        "a peer keeps its write access after the connection it was granted for has ended"
        => "mutation `LastingGrant`; conformance, cases *for epoch*; \
            `transport-rdma/src/tests/epochs.rs::\
            every_end_of_an_epoch_revokes_its_grant_before_it_is_reported`",
    FencedLeaderRegainsAccess:
        "a fenced leader regains write access to the ring without reconnecting"
        => "mutation `RenewGrant`; \
            `tests/protocol/tests/passive.rs::fenced_leader_counts_writes_in_a_new_epoch_only`; \
            `transport-rdma/src/tests/epochs.rs::\
            a_revoked_grant_cannot_be_renewed_in_the_same_epoch`",
    LateWriteOverUnreadRing:
        "a delayed write from an earlier connection overwrites entries that the follower hasn't \
        read yet"
        => "`--passive` with late writes; \
            conformance: *a grant admits no writes from another epoch*; \
            `transport-rdma/src/tests/epochs.rs::the_key_of_an_old_epoch_is_invalid_in_the_next`",
    UnreadRingAtDisconnect:
        "a connection ends while the ring holds entries that the leader has counted as votes but \
        the follower hasn't read"
        => "mutation `RingUnreadAtEnd`; \
            `replica/tests/passive.rs::an_unseen_acknowledged_write_survives_a_lost_connection`",
    UnreadRingAtPromise:
        "a follower promises a new ballot while a completed write is still unread in its ring"
        => "`replica/tests/passive.rs::an_unseen_acknowledged_write_survives_a_leader_change`; \
            `--passive` with early completions",
    UnconfirmedPassiveVote:
        "a leader counts a completed write as a vote although the follower hasn't confirmed that \
        it is passive"
        => "mutation `CountUnconfirmed`; \
            `tests/protocol/tests/passive.rs::completed_writes_count_after_confirmation_only`",
    StaleCompletion:
        "a write's completion arrives late, after the same leader has moved to a newer ballot"
        => "`tests/protocol/tests/passive.rs::completed_writes_count_after_confirmation_only` \
            (mutation `CountOldCompletions`, which the simulator does not find)",
    LeaderCrashWithHungFollowers:
        "both followers hang, and the leader crashes after counting its writes to their memory as \
        votes"
        => "`tests/protocol/tests/rdma_passive.rs::\
            write_to_stopped_followers_commits_and_survives_failover`",
    PowerFailureWithRingVotes:
        "power fails while entries that were counted as votes exist only in the followers' rings"
        => "rejected for durable media: \
            `replica/tests/passive.rs::a_passive_follower_needs_a_log_in_memory`, \
            `quorate/tests/passive.rs`",
    PassiveFollowerRestart: "a passive follower restarts and loses the contents of its ring"
        => "`--passive` with crashes; \
            `replica/tests/passive.rs::a_restarted_passive_follower_does_not_vote`",
    PassiveFallbackToTcp:
        "a connection falls back to TCP, where write access doesn't expire when the connection ends"
        => "`transport-rdma/src/tests/epochs.rs::grants_for_an_epoch_exist_over_rdma_only`",
    NicReset: "a NIC reset destroys an acknowledged write"
        => "`--passive`; mutation `ResetIsAFence`; \
            `server/tests/process_fabric.rs::long_a_reset_nic_loses_no_acknowledged_write`",

    // The low-latency paths.
    LocalProposal: "a command is proposed directly on the replica's own thread",
    SkippedIteration: "an event loop iteration is skipped because a poll finds no work",
}

/// How often one scenario occurred.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// How often the simulator set it up.
    pub injected: u64,
    /// How often it had a visible effect on the cluster.
    pub observed: u64,
}

/// The counts of all scenarios.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Coverage(Vec<Counts>);

impl Coverage {
    /// Adds to the counts of one scenario.
    pub(crate) fn count(&mut self, scenario: Scenario, counts: Counts) {
        self.0.resize(Scenario::ALL.len(), Counts::default());
        let sum = &mut self.0[scenario as usize];
        sum.injected += counts.injected;
        sum.observed += counts.observed;
    }

    /// Counts an injection.
    pub(crate) fn inject(&mut self, scenario: Scenario) {
        self.count(scenario, Counts { injected: 1, observed: 0 });
    }

    /// Counts an observed reaction.
    pub(crate) fn observe(&mut self, scenario: Scenario) {
        self.count(scenario, Counts { injected: 0, observed: 1 });
    }

    /// Counts a scenario that is observed at the moment when it occurs.
    pub(crate) fn inject_and_observe(&mut self, scenario: Scenario) {
        self.count(scenario, Counts { injected: 1, observed: 1 });
    }

    /// The counts of one scenario.
    #[must_use]
    pub fn of(&self, scenario: Scenario) -> Counts {
        self.0.get(scenario as usize).copied().unwrap_or_default()
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (scenario, counts) in Scenario::ALL.iter().zip(&other.0) {
            self.count(*scenario, *counts);
        }
    }

    /// The simulated scenarios that were never injected or never observed.
    #[must_use]
    pub fn missed(&self) -> Vec<Scenario> {
        let is_missed = |scenario: &Scenario| {
            let Counts { injected, observed } = self.of(*scenario);
            scenario.covered_by() == CoveredBy::Simulated && (injected == 0 || observed == 0)
        };
        Scenario::ALL.iter().copied().filter(is_missed).collect()
    }
}

/// Counts the checkpoint scenarios that a process has hit.
pub(crate) fn note_checkpoints(coverage: &mut Coverage, node: &quorate_replica::Node) {
    let checkpoints = node.status().checkpoints;
    if checkpoints.bad > 0 {
        coverage.observe(Scenario::CorruptCheckpoint);
    }
    if checkpoints.taken + checkpoints.received >= 2 {
        coverage.inject_and_observe(Scenario::BackToBackCheckpoints);
    }
    if checkpoints.received > 0 {
        coverage.inject_and_observe(Scenario::TrimmedEntriesNeeded);
        let applied = node.core().map(|core| core.applied_slot());
        if applied > Some(checkpoints.newest_slot) {
            coverage.inject_and_observe(Scenario::EntriesDuringInstall);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unobserved_scenario_is_missed() {
        let mut coverage = Coverage::default();
        for scenario in Scenario::ALL {
            coverage.inject_and_observe(*scenario);
        }
        assert_eq!(coverage.missed(), []);
        let mut fewer = Coverage::default();
        for scenario in Scenario::ALL.iter().filter(|scenario| **scenario != Scenario::Pause) {
            fewer.inject_and_observe(*scenario);
        }
        fewer.inject(Scenario::Pause);
        assert_eq!(fewer.missed(), [Scenario::Pause]);
    }
}
