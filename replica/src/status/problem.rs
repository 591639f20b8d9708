//! [`Problem`]: what is wrong with a replica.

use quorate_consensus::{NodeId, Slot};
use serde::{Deserialize, Serialize};

/// The most important problem of a replica. Programs match on the variant. Its text is for people:
/// one line with the fault and its remedy, and its wording may change. The remedy is in words,
/// so that an application can add its own command for it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the text of each variant describes it and its fields")]
pub enum Problem {
    #[error("this replica was stopped")]
    Stopped,
    #[error("this replica panicked")]
    Panicked,
    #[error(
        "the cluster uses a protocol version that this replica does not support: start a newer \
         program"
    )]
    Outdated,
    #[error(
        "the cluster uses protocol version {active}, and this replica supports only {supported}: \
         it does not vote. Start a newer version"
    )]
    ProtocolTooOld { active: u16, supported: u16 },

    #[error(
        "the log failed ({cause}): this replica does not vote. Check its disk, then restart it"
    )]
    LogFailed { cause: String },
    #[error(
        "the log cannot grow: {cause}. Free disk space, or raise the limit that is named; the \
         replica resumes by itself"
    )]
    LogFull { cause: String },
    #[error(
        "the disk has made nothing durable for {seconds} s, so this replica does not vote. Check \
         the disk, and do not stop another replica; it resumes by itself"
    )]
    DiskStalled { seconds: u64 },
    #[error(
        "{cause} (slot {slot}): this replica still votes, and lagging peers use another log. \
         Check its disk; at the next start its peers repair the damaged part"
    )]
    LogUnreadable { slot: Slot, cause: String },
    #[error(
        "{parts} damaged part(s) of the log: this replica does not vote until it has received {}. \
         Start all replicas with their own directories",
        if *.end_lost { "everything that a leader has" } else { "the lost entries from its peers" }
    )]
    LogDamaged { parts: usize, end_lost: bool },
    #[error(
        "the RDMA device of this passive follower was reset, and may have lost acknowledged \
         writes: until it has caught up, it can only elect the leader that wrote them. Do not \
         stop another replica before then"
    )]
    WritesInDoubt,
    #[error(
        "the machine was restarted, and the medium of the log does not survive that: the newest \
         records may be missing, so this replica does not vote. If the others serve writes, start \
         it with an empty directory. If not, keep the directory, and recover the cluster. The \
         media `file` and `dax` avoid this"
    )]
    LogLostByReboot,
    #[error(
        "the scrub found damage in the log: check the disk. The next checkpoint replaces the \
         damaged part, or else the peers do at the next start"
    )]
    ScrubFoundDamage,

    #[error(
        "the state of this replica differs from that of a majority at slot {slot}: it serves no \
         client. {}",
        if *.can_rebuild { REBUILD } else { REPLACE }
    )]
    Diverged { slot: Slot, can_rebuild: bool },
    #[error("the state is being rebuilt from the checkpoint of a peer")]
    Rebuilding,
    #[error(
        "the states of this replica and of replica {peer} differ at slot {slot}, and no majority \
         agrees with this one: start the voters that are down, and check that the state machine \
         is deterministic"
    )]
    StatesDiffer { peer: NodeId, slot: Slot },
    #[error(
        "{cause}. This replica votes, but it executes no further command. Start a repaired \
         program, or skip the slot on all replicas"
    )]
    StateMachineFailed { cause: String },
    #[error(
        "the storage of the state machine failed ({cause}). This replica executes no further \
         command, and its log grows. Repair the storage and restart the replica. If a peer has the \
         state, it may also restart with empty storage"
    )]
    StorageFailed { cause: String },
    #[error(
        "the storage of the state machine is at slot {stored}, the log begins at slot {log_first}, \
         and no peer has offered the state: start a replica that has it, or restore a backup"
    )]
    StateMissing { stored: Slot, log_first: Slot },
    #[error("the state machine has executed {subject} for {seconds} s")]
    StateMachineSlow { subject: String, seconds: u64 },
    #[error(
        "the front end has occupied the replica's thread for {seconds} s: no command is executed"
    )]
    FrontEndSlow { seconds: u64 },
    #[error("the state is being restored from a checkpoint; reads wait for it")]
    Restoring,
    #[error(
        "{cause}. This replica does not vote or serve clients. The checkpoint is intact: fix or \
         upgrade the binary so that it can restore it, then restart the replica"
    )]
    RestoreFailed { cause: String },
    #[error("the last checkpoint failed ({cause}): the log grows until one succeeds")]
    CheckpointFailed { cause: String },

    #[error(
        "this replica belongs to no cluster yet{}. It joins its cluster when a member reaches it; \
         a new member must be added first. Only if there is no cluster, initialize one",
        no_contact(.missing)
    )]
    NoCluster { missing: Vec<NodeId> },
    #[error(
        "replica {peer} of an existing cluster tries to reach this one, which cannot verify its \
         certificate without its address: list it among the members, and restart this replica"
    )]
    UnknownPeer { peer: NodeId },
    #[error(
        "this directory was restored from a backup, but the other replicas already have a cluster \
         that did not start from it. To restore the backup, stop all of them, empty all their \
         directories, and only then start them. To join them, empty this one"
    )]
    BackupNotUsed,
    #[error(
        "replicas {one} and {other} were restored from different backups, and this one has {}: \
         stop each replica with a wrong backup, and empty its directory",
        .own.map_or("none".into(), |slot| format!("the one that ends at slot {slot}"))
    )]
    BackupsDiffer { one: NodeId, other: NodeId, own: Option<Slot> },
    #[error("this replica is not a member: add it to the cluster")]
    NotMember,
    #[error("this replica was removed from the cluster; it can be shut down")]
    Removed,
    #[error(
        "this replica lost its voting state (new disk, rolled-back directory, or `memory` \
         durability and a restart): it does not vote until it is made a member again. Replace \
         member {node} by itself"
    )]
    VoteLost { node: NodeId },
    #[error(
        "this replica lost its voting state (its directory was rolled back: replica {peer} has its \
         vote for slot {slot}): it does not vote until it is made a member again. Replace member \
         {node} by itself"
    )]
    RolledBack { node: NodeId, peer: NodeId, slot: Slot },

    #[error("no leader: fewer than a majority of the replicas can reach each other")]
    NoLeader,
    #[error(
        "no write has committed for {seconds} s: too few voters are up, or their disks hang. Start \
         those that are down"
    )]
    NoCommit { seconds: u64 },
    #[error(
        "no command of this replica has come back for {seconds} s, although it knows a leader: it \
         serves no client. Check its network, also the MTU, and whether it is far behind"
    )]
    NoReply { seconds: u64 },
    #[error(
        "writes are slowed so that replica {peer} can catch up. Wait, or check its disk and its \
         link; stopping or removing it ends this"
    )]
    WritesSlowed { peer: NodeId },
    #[error(
        "leases are suspended for some seconds: the clock of this machine or of a peer deviates \
         by more than clock_drift_ppm. A majority confirms reads meanwhile"
    )]
    LeasesSuspended,
    #[error(
        "the clock of this machine is {} s {} those of a majority: check its time synchronization. \
         The replicated time is right as long as a majority is",
        .ahead_ms.unsigned_abs() / 1_000,
        if *.ahead_ms > 0 { "ahead of" } else { "behind" }
    )]
    ClockSkew { ahead_ms: i64 },
    #[error(
        "replicated time is {} s ahead of the clocks of a majority, so absolute deadlines pass \
         that much too early. It needs ten times as long to return by itself. If the clocks are \
         right now, reset the time",
        .ahead_ms / 1_000
    )]
    TimeAhead { ahead_ms: u64 },
    #[error(
        "the link to replica {peer} uses tcp instead of {configured}, and returns by itself when \
         that works: {cause}"
    )]
    CarrierFallback { peer: NodeId, configured: String, cause: String },

    /// A problem that this library does not define. It comes from a newer version, or from an
    /// application that adds its own problems to the status.
    #[error("{text}")]
    Other { text: String },
}

impl Problem {
    /// Whether the replica still serves clients and counts for a majority, also after the restart
    /// of another one.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        use Problem::*;
        matches!(
            self,
            LogUnreadable { .. }
                | ScrubFoundDamage
                | CheckpointFailed { .. }
                | WritesSlowed { .. }
                | LeasesSuspended
                | ClockSkew { .. }
                | TimeAhead { .. }
                | CarrierFallback { .. }
        )
    }
}

const REBUILD: &str = "Keep a copy of its directory for analysis, then rebuild it from a peer";
const REPLACE: &str = "Start it with an empty directory, and make it a member again";

fn no_contact(missing: &[NodeId]) -> String {
    let missing: Vec<_> = missing.iter().map(ToString::to_string).collect();
    match missing.is_empty() {
        true => String::new(),
        false => format!(", and has no contact to replica {}", missing.join(", ")),
    }
}

/// The two keys of a problem in the JSON of a status: `problem` for programs, `unhealthy_reason`
/// for people.
pub(super) mod keys {
    use super::Problem;
    use serde::de::IgnoredAny;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize)]
    struct Written<'a> {
        problem: &'a Option<Problem>,
        unhealthy_reason: String,
    }

    #[derive(Deserialize)]
    struct Read {
        problem: Option<Kind>,
        unhealthy_reason: String,
    }

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Kind {
        Known(Problem),
        Unknown(IgnoredAny),
    }

    pub(crate) fn serialize<S: Serializer>(
        problem: &Option<Problem>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let unhealthy_reason = problem.as_ref().map(ToString::to_string).unwrap_or_default();
        Written { problem, unhealthy_reason }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Problem>, D::Error> {
        let Read { problem, unhealthy_reason: text } = Read::deserialize(from)?;
        Ok(match problem {
            Some(Kind::Known(problem)) => Some(problem),
            _ if text.is_empty() => None,
            _ => Some(Problem::Other { text }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn json_has_the_kind_and_the_text_and_a_newer_kind_keeps_its_text() {
        let problem = Some(Problem::VoteLost { node: NodeId(2) });
        let written = keys::serialize(&problem, serde_json::value::Serializer).unwrap();
        assert_eq!(written["problem"], json!({ "kind": "vote_lost", "node": 2 }));
        assert!(written["unhealthy_reason"].as_str().unwrap().contains("Replace member 2"));
        assert_eq!(keys::deserialize(written).unwrap(), problem);

        let newer = json!({ "problem": { "kind": "on_fire" }, "unhealthy_reason": "run" });
        assert_eq!(keys::deserialize(newer).unwrap(), Some(Problem::Other { text: "run".into() }));
    }
}
