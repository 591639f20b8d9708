//! The fault catalogue, with counts of how often a run injected each fault and observed a reaction
//! to it.
//!
//! Rows F01 to F127 come from the project's reliability catalogue. FW rows cover kinds of one-sided
//! writes, FP rows cover passive followers, and FL rows cover the low-latency paths. With
//! `--covered`, a search over many seeds fails unless every simulated row was both injected and
//! observed. Each of the other rows lists the test that covers it, or explains why there is none.

use CoveredBy::{Elsewhere, Simulated};

/// Coverage of a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveredBy {
    /// Covered by this simulator.
    Simulated,
    /// Covered by the named test, or not covered for the named reason.
    Elsewhere(&'static str),
}

macro_rules! rows {
    ($($name:ident $covered_by:ident $(($where:literal))? $what:literal,)*) => {
        /// A row of the fault catalogue.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Row { $(#[doc = $what] $name,)* }

        impl Row {
            /// All rows, in order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Description of the fault.
            #[must_use]
            pub fn what(self) -> &'static str {
                match self { $(Self::$name => $what,)* }
            }

            /// Coverage of the fault.
            #[must_use]
            pub fn covered_by(self) -> CoveredBy {
                match self { $(Self::$name => $covered_by $(($where))?,)* }
            }
        }
    };
}

rows! {
    F01 Simulated "one replica is cut off in both directions",
    F02 Simulated "the leader is cut off from the other replicas",
    F03 Simulated "a partition splits the cluster into a majority and a minority",
    F04 Simulated "a replica can send but not receive",
    F05 Simulated "a replica can receive but not send",
    F06 Simulated "random packet loss breaks a connection",
    F07 Simulated "bursts of packet loss",
    F08 Simulated "a full send queue rejects one message of a given type",
    F09 Simulated "a message arrives twice",
    F10 Simulated "traffic on one of the two channels to a peer overtakes the other",
    F11 Simulated "one link is much slower than the others",
    F12 Simulated "a leader receives a vote that was cast under an older ballot",
    F13 Simulated "a link is blocked, then delivers everything at once",
    F14 Simulated "links are blocked one by one, then unblocked in a different order",
    F15 Simulated "a heartbeat from a deposed leader arrives late",
    F16 Simulated "a corrupt or truncated message",
    F17 Simulated "half-open connection: one end has not noticed the failure",
    F18 Elsewhere(
        "tests with slow peers in transport-tcp/src/tests"
    ) "a peer that reads or writes very slowly",
    F19 Simulated "a partition leaves only one replica able to reach a quorum",
    F20 Simulated "the only replica that can reach a quorum has an outdated log",
    F21 Simulated "chained partition: each replica reaches its neighbors only",
    F22 Simulated "two halves of the cluster are connected only through one replica",
    F23 Simulated "each replica reaches a different majority: its nearest neighbors",
    F24 Simulated "a link that fails and recovers about once per election timeout",
    F25 Simulated "an isolated replica returns and must not depose the leader",
    F26 Simulated "two candidates at once",
    F27 Simulated "the leader crashes repeatedly",
    F28 Simulated "a replica that is missing committed entries becomes leader",
    F29 Simulated "a process crashes",
    F30 Simulated "all processes crash at once",
    F31 Simulated "a replica is suspended and resumes",
    F32 Simulated "a replica is suspended, then resumes with a stale clock reading",
    F33 Simulated "a crash loop",
    F34 Simulated "one replica is much slower than the others",
    F35 Simulated "the wall clock jumps forward, or clocks run at different speeds",
    F36 Simulated "the wall clock jumps back",
    F37 Simulated "a state machine task spans several event loop iterations",
    F38 Elsewhere("tests of the log's sync thread") "a background thread panics",
    F39 Simulated "a crash after a replica changes its state but before it syncs",
    F40 Simulated "a crash loses all unsynced data",
    F41 Simulated "a crash loses some of the unsynced data",
    F42 Simulated "a crash between writes to related files (log and superblock)",
    F43 Simulated "a crash leaves a partial write at the end of the log (torn tail)",
    F44 Simulated "a torn tail spans several disk sectors",
    F45 Simulated "a sync fails once",
    F46 Simulated "the disk is temporarily full",
    F47 Simulated "a bit flips in log data that was already synced",
    F48 Simulated "the same data is corrupted on as many replicas as we tolerate",
    F49 Elsewhere("disaster runs (`--disasters`)") "the same data is corrupted on a quorum",
    F50 Simulated "the disk loses a write that was already synced",
    F51 Simulated "a disk write lands in the wrong sector",
    F52 Simulated "a disk read fails",
    F53 Simulated "one copy of the superblock (the log's metadata) is corrupt",
    F54 Simulated "a storage call fails once",
    F55 Simulated "a disk stalls",
    F56 Elsewhere(
        "tests of the file backend in pmem-log/tests"
    ) "a crash loses a file's directory entry",
    F57 Simulated "a crash while the log switches to a new segment file",
    F58 Simulated "a disk is replaced by an empty one",
    F59 Simulated "a crash keeps an arbitrary subset of the unflushed cache lines",
    F60 Simulated "a crash tears persistent memory writes at 8-byte boundaries",
    F61 Elsewhere("mutation `SkipFlush`") "the log code omits a flush to storage",
    F62 Simulated "a crash during recovery, and during the next recovery",
    F63 Elsewhere(
        "`pmem-log/tests/dax.rs`, `pmem-log/tests/unreadable.rs`"
    ) "persistent memory has a bad (poisoned) block",
    F64 Elsewhere("`pmem-log/tests/media.rs`") "storage is less durable than it claims",
    F65 Elsewhere(
        "not applicable: no acknowledgement depends on durable one-sided writes"
    ) "a one-sided write is visible in the peer's memory but not yet durable",
    F66 Simulated "two checkpoints in a short time",
    F67 Elsewhere(
        "`pmem-log/tests/checkpoint.rs`, which crashes at each step"
    ) "the receiver of a checkpoint crashes midway",
    F68 Elsewhere(
        "`pmem-log/tests/checkpoint.rs`, which crashes at each step"
    ) "a crash at each step of a checkpoint installation",
    F69 Simulated "a crash during a checkpoint",
    F70 Simulated "a follower repeatedly needs entries that were already trimmed",
    F71 Simulated "new entries arrive while a replica is installing a checkpoint",
    F72 Simulated "a corrupt checkpoint",
    F73 Simulated "a lagging replica asks a peer for entries and gets none",
    F74 Simulated "a membership change during a partition",
    F75 Simulated "two leaders propose competing membership changes",
    F76 Simulated "the leader removes itself",
    F77 Simulated "a crashed member is replaced while another is slow",
    F78 Simulated "a removed member keeps starting elections",
    F79 Simulated "a new member is proposed as a voter before it has caught up",
    F80 Simulated "the leader crashes before a membership change takes effect",
    F81 Simulated "a host with an empty disk uses an existing voter's node ID",
    F82 Simulated "a command is retried and must be applied only once",
    F83 Simulated "a command takes effect after its outcome was reported as unknown",
    F84 Elsewhere("not applicable: no locks") "the holder of a lock is suspended",
    F85 Simulated "a read is sent to a deposed leader",
    F86 Simulated "a read is sent to a lagging replica",
    F87 Simulated "a leader serves a lease read at the maximum allowed clock drift",
    F88 Simulated "a new leader is elected while the old one may still hold a lease",
    F89 Simulated "a session is closed with commands in flight",
    F90 Simulated "requests that are malformed or too large",
    F91 Elsewhere("tests of client timeouts in quorate/tests") "a client retries forever",
    F92 Simulated "a connection fails, and its in-flight writes may or may not land",
    F93 Simulated "a peer takes no more one-sided writes, so the send queue fills up",
    F94 Elsewhere(
        "RDMA tests in transport-rdma/src/tests"
    ) "a failed queue pair reports its completions out of order",
    F95 Simulated "a peer's write access is revoked by mistake while it is writing",
    F96 Simulated "a one-sided write arrives after its connection was closed",
    F97 Simulated "only part of a one-sided write is visible to the receiver",
    F98 Elsewhere(
        "simulated NICs (`tests/nics/src/order.rs`) in `server/tests/process_nics.rs`"
    ) "relaxed ordering makes written bytes visible out of order",
    F99 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::a_grant_request_for_a_revoked_region_is_denied`, \
        `a_grant_for_an_epoch_that_has_ended_has_no_effect`"
    ) "a peer's request for write access fails",
    F100 Elsewhere(
        "RDMA tests in transport-rdma/src/tests"
    ) "two candidates revoke each other's write access",
    F101 Elsewhere(
        "not applicable: no one-sided reads"
    ) "a one-sided read returns a mix of old and new data",
    F102 Elsewhere(
        "not applicable: no one-sided atomics"
    ) "RDMA atomics race with CPU atomics on the same memory",
    F103 Simulated "peers keep writing to a suspended process's memory",
    F104 Simulated "a write meant for a crashed process reaches the restarted one",
    F105 Elsewhere("RDMA tests in transport-rdma/src/tests") "events from an RDMA device are lost",
    F106 Simulated "the writer of a ring buffer goes back to offset 0",
    F107 Elsewhere(
        "RDMA tests in transport-rdma/src/tests"
    ) "an RDMA connection handshake is lost or duplicated",
    F108 Elsewhere(
        "`transport-rdma/src/tests/channels.rs::partition_of_rdma_only_falls_back_to_tcp_and_heals`"
    ) "one network path to a peer fails (RDMA) while the other works (TCP)",
    F109 Elsewhere(
        "load tests: `--overload`, and the benchmark in benches/src/cluster/overload"
    ) "clients send more load than the cluster can serve",
    F110 Elsewhere("`quorate/tests/client.rs`") "many retries at once",
    F111 Elsewhere("load tests in tests/system/hostile") "a process runs out of memory",
    F112 Elsewhere("`server/tests/process_operations.rs`") "a process runs out of file descriptors",
    F113 Simulated "one replica offline for the whole run",
    F114 Simulated "a rolling upgrade",
    F115 Simulated "a message arrives with a newer protocol version",
    F116 Elsewhere(
        "`replica/tests/cluster.rs`, `pmem-log/tests/media.rs`"
    ) "a replica connects to the wrong cluster or opens the wrong data directory",
    F117 Elsewhere("`pmem-log/tests/media.rs`") "a data directory is opened twice",
    F118 Elsewhere("`server/tests/process_storage.rs`") "a data directory is rolled back",
    F119 Simulated "a file is truncated",
    F120 Simulated "a file is missing",
    F121 Simulated "a file is empty",
    F122 Simulated "two files are swapped",
    F123 Simulated "a file is rolled back to an older version",
    F124 Simulated "every replica's log is corrupt, each in different slots",
    F125 Simulated "a state machine with its own storage gets a storage error",
    F126 Simulated "callbacks are slow during a disk replacement or a backup",
    F127 Simulated "the source of a snapshot crashes, is suspended or hangs",
    FW1 Simulated "one-sided writes are torn at any byte",
    FW8 Simulated "one-sided writes are torn at 8-byte boundaries",
    FW64 Simulated "one-sided writes are torn at cache line boundaries",
    FW1024 Simulated "one-sided writes are torn at packet boundaries",
    FWC Simulated "a write completes at the sender before the receiver can see it",
    FP1 Elsewhere(
        "mutation `NoFence`, mutation `FenceAfterReading`; \
        `transport-rdma/tests/deposed_leader/main.rs`; \
        `soft-roce/tests/machines/rdma.rs::deposed_leader`"
    ) "a deposed leader keeps writing into a follower's ring",
    FP2 Elsewhere(
        "`tests/protocol/tests/passive.rs::completed_write_survives_a_leader_change`, \
        `next_ballot_of_the_same_leader_needs_a_fence`; mutation `NoFence`"
    ) "a candidate asks for a follower's promise before the follower has fenced the old leader \
        and read the rest of its ring",
    FP3 Elsewhere(
        "the replica tests the device before it starts: `transport-rdma/src/tests/proof.rs`; \
        mutation `BrokenFence`"
    ) "a fence doesn't work: writes still arrive after access was revoked",
    FP4 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::\
        long_fault_failed_deregistration_disables_rdma_to_the_peer`, \
        `fault_failed_queue_pair_destruction_is_covered_by_deregistration`"
    ) "a NIC fails to revoke a peer's write access",
    FP5 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::fault_failure_of_both_fences_stops_the_replica`"
    ) "a NIC can neither revoke a peer's write access nor destroy the queue pair",
    FP6 Elsewhere(
        "mutation `LastingGrant`; conformance, cases *for epoch*; \
        `transport-rdma/src/tests/epochs.rs::\
        every_end_of_an_epoch_revokes_its_grant_before_it_is_reported`"
    ) "a peer keeps its write access after the connection it was granted for has ended",
    FP7 Elsewhere(
        "mutation `RenewGrant`; \
        `tests/protocol/tests/passive.rs::fenced_leader_counts_writes_in_a_new_epoch_only`; \
        `transport-rdma/src/tests/epochs.rs::a_revoked_grant_cannot_be_renewed_in_the_same_epoch`"
    ) "a fenced leader regains write access to the ring without reconnecting",
    FP8 Elsewhere(
        "`--passive` with F96; conformance: *a grant admits no writes from another epoch*; \
        `transport-rdma/src/tests/epochs.rs::the_key_of_an_old_epoch_is_invalid_in_the_next`"
    ) "a delayed write from an earlier connection overwrites entries that the follower hasn't \
        read yet",
    FP9 Elsewhere(
        "mutation `RingUnreadAtEnd`; \
        `replica/tests/passive.rs::an_unseen_acknowledged_write_survives_a_lost_connection`"
    ) "a connection ends while the ring holds entries that the leader has counted as votes but \
        the follower hasn't read",
    FP10 Elsewhere(
        "`replica/tests/passive.rs::an_unseen_acknowledged_write_survives_a_leader_change`; \
        `--passive` with FWC"
    ) "a follower promises a new ballot while a completed write is still unread in its ring",
    FP11 Elsewhere(
        "mutation `CountUnconfirmed`; \
        `tests/protocol/tests/passive.rs::completed_writes_count_after_confirmation_only`"
    ) "a leader counts a completed write as a vote although the follower hasn't confirmed that \
        it is passive",
    FP12 Elsewhere(
        "`tests/protocol/tests/passive.rs::completed_writes_count_after_confirmation_only` \
        (mutation `CountOldCompletions`, which the simulator does not find)"
    ) "a write's completion arrives late, after the same leader has moved to a newer ballot",
    FP13 Elsewhere(
        "`tests/protocol/tests/rdma_passive.rs::\
        write_to_stopped_followers_commits_and_survives_failover`"
    ) "both followers hang, and the leader crashes after counting its writes to their memory as \
        votes",
    FP14 Elsewhere(
        "rejected for durable media: \
        `replica/tests/passive.rs::a_passive_follower_needs_a_log_in_memory`, \
        `quorate/tests/passive.rs`"
    ) "power fails while entries that were counted as votes exist only in the followers' rings",
    FP15 Elsewhere(
        "`--passive` with F29; \
        `replica/tests/passive.rs::a_restarted_passive_follower_does_not_vote`"
    ) "a passive follower restarts and loses the contents of its ring",
    FP16 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::grants_for_an_epoch_exist_over_rdma_only`"
    ) "a connection falls back to TCP, where write access doesn't expire when the connection ends",
    FP17 Elsewhere(
        "`--passive`; mutation `ResetIsAFence`; \
        `server/tests/process_fabric.rs::long_a_reset_nic_loses_no_acknowledged_write`"
    ) "a NIC reset destroys an acknowledged write",
    FL1 Simulated "a command is proposed directly on the replica's own thread",
    FL2 Simulated "an event loop iteration is skipped because a poll finds no work",
}

/// Number of injections and observations per row.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Coverage(Vec<(u64, u64)>);

impl Coverage {
    fn row(&mut self, row: Row) -> &mut (u64, u64) {
        if self.0.is_empty() {
            self.0.resize(Row::ALL.len(), (0, 0));
        }
        &mut self.0[row as usize]
    }

    /// Counts an injection.
    pub fn inject(&mut self, row: Row) {
        self.row(row).0 += 1;
    }

    /// Counts an observed reaction.
    pub fn observe(&mut self, row: Row) {
        self.row(row).1 += 1;
    }

    /// Counts an injection and an observation, for faults that are observed where they occur.
    pub fn meet(&mut self, row: Row) {
        self.inject(row);
        self.observe(row);
    }

    /// Numbers of injections and observations.
    #[must_use]
    pub fn of(&self, row: Row) -> (u64, u64) {
        self.0.get(row as usize).copied().unwrap_or_default()
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (index, (injected, observed)) in other.0.iter().enumerate() {
            let sum = self.row(Row::ALL[index]);
            sum.0 += injected;
            sum.1 += observed;
        }
    }

    /// Simulated rows that lack an injection or an observation.
    #[must_use]
    pub fn missed(&self) -> Vec<Row> {
        let rows = Row::ALL.iter().copied();
        let missed = rows.filter(|row| {
            row.covered_by() == Simulated && {
                let (injected, observed) = self.of(*row);
                injected == 0 || observed == 0
            }
        });
        missed.collect()
    }
}

/// Counts the checkpoint rows that a process has hit.
pub(crate) fn note_checkpoints(coverage: &mut Coverage, node: &quorate_replica::Node) {
    let checkpoints = node.status().checkpoints;
    if checkpoints.bad > 0 {
        coverage.observe(Row::F72);
    }
    if checkpoints.taken + checkpoints.received >= 2 {
        coverage.meet(Row::F66);
    }
    if checkpoints.received > 0 {
        coverage.meet(Row::F70);
        let applied = node.core().map(|core| core.applied_slot());
        if applied > Some(checkpoints.newest_slot) {
            coverage.meet(Row::F71);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_injected_but_unobserved_row_is_missed() {
        let mut coverage = Coverage::default();
        for row in Row::ALL {
            coverage.meet(*row);
        }
        assert_eq!(coverage.missed(), []);
        let mut fewer = Coverage::default();
        for row in Row::ALL.iter().filter(|row| **row != Row::F31) {
            fewer.meet(*row);
        }
        fewer.inject(Row::F31);
        assert_eq!(fewer.missed(), [Row::F31]);
    }

    #[test]
    fn the_documentation_lists_the_catalogue() {
        let page = include_str!("../README.md");
        for row in Row::ALL {
            let by = match row.covered_by() {
                Simulated => "**simulated**",
                Elsewhere(elsewhere) => elsewhere,
            };
            let line = format!("| {row:?} | {} | {by}", row.what());
            assert!(page.contains(&line), "tests/sim/README.md has no line {line}");
        }
    }

    #[test]
    fn the_catalogue_has_all_numbered_faults() {
        let faults = Row::ALL.iter().filter(|row| format!("{row:?}")[1..].parse::<u8>().is_ok());
        assert_eq!(faults.count(), 127);
    }
}
