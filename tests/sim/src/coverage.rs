//! The fault catalogue, with counts of how often a run injected each fault and observed a reaction
//! to it.
//!
//! Rows F01 to F125 come from the project's reliability catalogue. FW rows cover kinds of one-sided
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
    F01 Simulated "one replica isolated, both ways",
    F02 Simulated "the leader isolated",
    F03 Simulated "majority and minority separated",
    F04 Simulated "a replica sends and does not receive",
    F05 Simulated "a replica receives and does not send",
    F06 Simulated "random loss: a channel breaks",
    F07 Simulated "bursts of loss",
    F08 Simulated "one message of a kind is refused",
    F09 Simulated "a message arrives twice",
    F10 Simulated "one channel overtakes the other",
    F11 Simulated "one link much slower",
    F12 Simulated "a vote of an older ballot reaches a newer leader",
    F13 Simulated "a link is blocked, then delivers everything at once",
    F14 Simulated "links are blocked one by one and released in another order",
    F15 Simulated "a late heartbeat of a deposed leader",
    F16 Simulated "a corrupt or truncated message",
    F17 Simulated "half-open connection: one end has not noticed the failure",
    F18 Elsewhere(
        "tests of the TCP transport with slow readers"
    ) "a peer that reads or writes very slowly",
    F19 Simulated "only one replica reaches a quorum",
    F20 Simulated "only a replica that is behind reaches a quorum",
    F21 Simulated "chained partition: each replica reaches its neighbors only",
    F22 Simulated "two halves connected by one replica",
    F23 Simulated "a ring of majorities",
    F24 Simulated "a link that fails and recovers about once per election timeout",
    F25 Simulated "an isolated replica returns and must not depose the leader",
    F26 Simulated "two candidates at once",
    F27 Simulated "the leader crashes repeatedly",
    F28 Simulated "a replica that lacks chosen slots becomes leader",
    F29 Simulated "a process crashes",
    F30 Simulated "all processes crash at once",
    F31 Simulated "a replica is suspended and resumes",
    F32 Simulated "a replica is suspended after it read the clock",
    F33 Simulated "a crash loop",
    F34 Simulated "one replica much slower",
    F35 Simulated "the wall clock jumps; clocks run at other rates",
    F36 Simulated "the wall clock jumps back",
    F37 Simulated "a state machine task spans several event loop iterations",
    F38 Elsewhere("tests of the log's sync thread") "a background thread panics",
    F39 Simulated "a crash between a decision and its sync",
    F40 Simulated "a crash loses all that was not synced",
    F41 Simulated "a crash loses a part of what was not synced",
    F42 Simulated "a crash between the writes of two related files",
    F43 Simulated "a torn tail",
    F44 Simulated "a torn tail of several sectors",
    F45 Simulated "a sync fails once",
    F46 Simulated "no space for a while",
    F47 Simulated "a bit flips below the durable point",
    F48 Simulated "the same data is corrupted on as many replicas as may fail",
    F49 Elsewhere("disaster runs (`--disasters`)") "the same data is corrupted on a quorum",
    F50 Simulated "a write below the durable point is lost",
    F51 Simulated "a misdirected write",
    F52 Simulated "a read fails",
    F53 Simulated "one copy of the superblock is corrupt",
    F54 Simulated "a storage call fails once",
    F55 Simulated "a disk stalls",
    F56 Elsewhere("tests of the file backend") "a file name is not durable",
    F57 Simulated "a crash while the log changes to another segment",
    F58 Simulated "a disk is replaced by an empty one",
    F59 Simulated "a crash keeps any subset of cache lines",
    F60 Simulated "writes torn at words of eight bytes",
    F61 Elsewhere("mutation `SkipFlush`") "the code lacks a flush",
    F62 Simulated "a crash during recovery, and during the next recovery",
    F63 Elsewhere("the persistent memory backends") "poisoned memory",
    F64 Elsewhere("tests of the backends") "storage is less durable than it claims",
    F65 Elsewhere(
        "not applicable: no acknowledgement depends on durable one-sided writes"
    ) "a write is visible but not durable",
    F66 Simulated "two checkpoints in a short time",
    F67 Elsewhere(
        "crash at each step: pmem-log/tests/checkpoint.rs"
    ) "the receiver of a checkpoint crashes midway",
    F68 Elsewhere(
        "crash at each step: pmem-log/tests/checkpoint.rs"
    ) "a crash at each step of a checkpoint installation",
    F69 Simulated "a crash during a checkpoint",
    F70 Simulated "a follower falls behind the trimmed log repeatedly",
    F71 Simulated "entries arrive while a checkpoint is installed",
    F72 Simulated "a corrupt checkpoint",
    F73 Simulated "the source of a catch-up cannot provide anything",
    F74 Simulated "a membership change during a partition",
    F75 Simulated "two membership changes by two leaders",
    F76 Simulated "the leader removes itself",
    F77 Simulated "a crashed member is replaced while another is slow",
    F78 Simulated "a removed member continues to campaign",
    F79 Simulated "a new member is counted too early",
    F80 Simulated "the leader crashes between a membership change and its effect",
    F81 Simulated "another host uses the same node ID",
    F82 Simulated "retried commands are applied once",
    F83 Simulated "an outcome is unknown, and the command takes effect later",
    F84 Elsewhere("not applicable: no locks") "the holder of a lock is suspended",
    F85 Simulated "a read at a deposed leader",
    F86 Simulated "a read at a replica that is behind",
    F87 Simulated "a lease read with clocks at the bound",
    F88 Simulated "an old lease and a new leader",
    F89 Simulated "a session is closed with commands in flight",
    F90 Simulated "requests that are malformed or too large",
    F91 Elsewhere("the deadline of the client API") "a client retries forever",
    F92 Simulated "a data channel fails with writes in flight: their outcome is unknown",
    F93 Simulated "the remote end refuses writes",
    F94 Elsewhere("RDMA") "completions of a failed queue pair are out of order",
    F95 Simulated "a peer is fenced by mistake while it writes",
    F96 Simulated "a late write of a closed channel",
    F97 Simulated "a write is partly visible",
    F98 Elsewhere("RDMA") "relaxed ordering",
    F99 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::a_grant_request_for_a_revoked_region_is_denied`, \
        `a_grant_for_an_epoch_that_has_ended_has_no_effect`"
    ) "a request for permission fails",
    F100 Elsewhere("RDMA") "two candidates fence each other",
    F101 Elsewhere("not applicable: no one-sided reads") "a torn one-sided read",
    F102 Elsewhere("not applicable: no one-sided atomics") "remote and local atomics",
    F103 Simulated "peers keep writing to a stopped process's memory",
    F104 Simulated "a write for a crashed process reaches its successor",
    F105 Elsewhere("RDMA") "lost events of a device",
    F106 Simulated "the writer of a ring starts over at its beginning",
    F107 Elsewhere("RDMA") "a lost or duplicated handshake",
    F108 Elsewhere(
        "`transport-rdma/src/tests/channels.rs::partition_of_rdma_only_falls_back_to_tcp_and_heals`"
    ) "one path fails, the other works",
    F109 Elsewhere("load tests") "more load than can be served",
    F110 Elsewhere("load tests") "many retries at once",
    F111 Elsewhere("load tests") "no memory",
    F112 Elsewhere("tests of the server") "no file descriptors",
    F113 Simulated "one replica offline for the whole run",
    F114 Elsewhere("fixtures of formats, server/tests/process_upgrade.rs") "a rolling upgrade",
    F115 Simulated "a message of a newer protocol version",
    F116 Elsewhere("tests of replicas and of the log") "the wrong cluster or directory",
    F117 Elsewhere("tests of the log") "a directory opened twice",
    F118 Elsewhere("server/tests/process_storage.rs") "a data directory is rolled back",
    F119 Simulated "a file is truncated",
    F120 Simulated "a file is missing",
    F121 Simulated "a file is empty",
    F122 Simulated "two files are swapped",
    F123 Simulated "a file has older contents",
    F124 Simulated "all logs are corrupt, in different slots",
    F125 Simulated "a call to a durable state machine fails",
    FW1 Simulated "one-sided writes torn at any byte",
    FW8 Simulated "one-sided writes torn at words of eight bytes",
    FW64 Simulated "one-sided writes torn at cache lines",
    FW1024 Simulated "one-sided writes torn at packets",
    FWC Simulated "a write completes at its writer before it is visible",
    FP1 Elsewhere(
        "mutation `NoFence`, mutation `FenceAfterReading`; \
        `transport-rdma/tests/deposed_leader/main.rs`; \
        `soft-roce/tests/machines/rdma.rs::deposed_leader`"
    ) "a deposed leader continues to write",
    FP2 Elsewhere(
        "`tests/protocol/tests/passive.rs::completed_write_survives_a_leader_change`, \
        `next_ballot_of_the_same_leader_needs_a_fence`; mutation `NoFence`"
    ) "a promise is requested before the ring of the previous leader was fenced and read",
    FP3 Elsewhere(
        "the replica tests the device before it starts: `transport-rdma/src/tests/proof.rs`; \
        mutation `BrokenFence`"
    ) "a fence fails: bytes arrive after it",
    FP4 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::\
        long_fault_failed_deregistration_disables_rdma_to_the_peer`, \
        `fault_failed_queue_pair_destruction_is_covered_by_deregistration`"
    ) "a device does not revoke a grant",
    FP5 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::fault_failure_of_both_fences_stops_the_replica`"
    ) "a device revokes neither the grant nor the queue pair",
    FP6 Elsewhere(
        "mutation `LastingGrant`; conformance, cases *for epoch*; \
        `transport-rdma/src/tests/epochs.rs::\
        every_end_of_an_epoch_revokes_its_grant_before_it_is_reported`"
    ) "a grant survives its connection epoch",
    FP7 Elsewhere(
        "mutation `RenewGrant`; \
        `tests/protocol/tests/passive.rs::fenced_leader_counts_writes_in_a_new_epoch_only`; \
        `transport-rdma/src/tests/epochs.rs::a_revoked_grant_cannot_be_renewed_in_the_same_epoch`"
    ) "a ring is granted again in the epoch in which it was fenced",
    FP8 Elsewhere(
        "`--passive` with F96; conformance: *a grant admits no writes from another epoch*; \
        `transport-rdma/src/tests/epochs.rs::the_key_of_an_old_epoch_is_invalid_in_the_next`"
    ) "a late write of an earlier epoch overwrites an unread record",
    FP9 Elsewhere(
        "mutation `RingUnreadAtEnd`; \
        `replica/tests/passive.rs::an_unseen_acknowledged_write_survives_a_lost_connection`"
    ) "an epoch ends with counted but unread records in its ring",
    FP10 Elsewhere(
        "`replica/tests/passive.rs::an_unseen_acknowledged_write_survives_a_leader_change`; \
        `--passive` with FWC"
    ) "a follower has not read a completed write when it promises another ballot",
    FP11 Elsewhere(
        "mutation `CountUnconfirmed`; \
        `tests/protocol/tests/passive.rs::completed_writes_count_after_confirmation_only`"
    ) "a leader counts a write that no row confirmed",
    FP12 Elsewhere(
        "`tests/protocol/tests/passive.rs::completed_writes_count_after_confirmation_only` \
        (mutation `CountOldCompletions`, which the simulator does not find)"
    ) "a completion is reported late, under an older ballot of the same leader",
    FP13 Elsewhere(
        "`tests/protocol/tests/rdma_passive.rs::\
        write_to_stopped_followers_commits_and_survives_failover`"
    ) "both followers hang, and the leader crashes after it counted their memory",
    FP14 Elsewhere(
        "rejected for durable media: \
        `replica/tests/passive.rs::a_passive_follower_needs_a_log_in_memory`, \
        `quorate/tests/passive.rs`"
    ) "power fails while votes are only in rings",
    FP15 Elsewhere(
        "`--passive` with F29; \
        `replica/tests/passive.rs::a_restarted_passive_follower_does_not_vote`"
    ) "a passive follower restarts without its ring",
    FP16 Elsewhere(
        "`transport-rdma/src/tests/epochs.rs::grants_for_an_epoch_exist_over_rdma_only`"
    ) "a channel changes to TCP, where grants do not end with an epoch",
    FP17 Elsewhere(
        "`--passive`; mutation `ResetIsAFence`; \
        `server/tests/process_fabric.rs::long_a_reset_nic_loses_no_acknowledged_write`"
    ) "a NIC reset destroys an acknowledged write",
    FL1 Simulated "a command is proposed on the replica's thread",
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
        assert_eq!(faults.count(), 125);
    }
}
