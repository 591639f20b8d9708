//! The health problems that a replica can report. See [`Problem`].

use crate::state::version::UnsupportedVersion;
use quorate_consensus::{NodeId, Slot};
use serde::{Deserialize, Serialize};

/// The most urgent problem that a replica has.
///
/// Match on the variant in code. The message is a single line for people that says what is wrong
/// and how to fix it, and its wording may change. Messages describe the remedy in general terms, so
/// that your application can append its own command for it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant's message describes the variant and its fields")]
pub enum Problem {
    #[error("this replica was stopped")]
    Stopped,
    #[error(
        "this replica panicked and has stopped; look for the panic message in the process's \
         output, then restart it"
    )]
    Panicked,
    #[error(
        "the cluster uses a newer protocol version than this replica supports; upgrade this \
         replica's binary"
    )]
    Outdated,
    #[error(
        "the cluster uses protocol version {active}, but this replica only supports up to \
         {supported}, so it cannot vote. Upgrade its binary, or remove any limit that you set on \
         its protocol version"
    )]
    ProtocolTooOld { active: u16, supported: u16 },
    #[error("this replica has stopped executing commands: {0}")]
    UnsupportedVersion(UnsupportedVersion),

    #[error(
        "this replica has stopped voting: {cause}. Fix the cause (usually a failing disk), then \
         restart the replica"
    )]
    LogFailed { cause: String },
    #[error(
        "the log cannot grow: {cause}. Fix the cause (usually a full disk), and the replica \
         resumes automatically"
    )]
    LogFull { cause: String },
    #[error(
        "no write to the log has reached the disk for {seconds} s, so this replica cannot vote. \
         Check the disk, and do not stop another replica in the meantime. It resumes \
         automatically when the disk responds"
    )]
    DiskStalled { seconds: u64 },
    #[error(
        "part of the log is unreadable at slot {slot} ({cause}). This replica still votes, and \
         lagging peers catch up from another replica. Check its disk; the corrupt part is \
         repaired from its peers at the next restart"
    )]
    LogUnreadable { slot: Slot, cause: String },
    #[error(
        "the log is corrupt in {parts} place(s), so this replica cannot vote until it has {}. \
         Make sure that all replicas are running, each with its existing data directory",
        if *.end_lost { "fully caught up with a leader" } else { "refetched the lost entries" }
    )]
    LogCorrupt { parts: usize, end_lost: bool },
    #[error(
        "this passive follower's RDMA device was reset and may have lost acknowledged writes. \
         Until the replica has caught up, it can only vote for the leader that sent those writes, \
         so do not stop another replica yet"
    )]
    WritesInDoubt,
    #[error(
        "the host rebooted, and the log's storage backend does not survive a reboot. The newest \
         records may be missing, so this replica cannot vote. If the other replicas still accept \
         writes, move this replica's data directory aside and restart it. Otherwise keep the \
         directory and recover the cluster. The `file` and `dax` backends survive reboots"
    )]
    LogLostByReboot,
    #[error(
        "the background scrub found corruption in the log; check the disk. The next checkpoint \
         replaces the corrupt part, or the peers repair it at the next restart"
    )]
    ScrubFoundCorruption,

    #[error(
        "this replica's state diverged from the majority's at slot {slot} (or from the leader's, \
         if no majority agrees), so it has stopped serving clients. {}",
        if *.can_rebuild { REBUILD } else { REPLACE }
    )]
    Diverged { slot: Slot, can_rebuild: bool },
    #[error(
        "this replica is rebuilding its state from a peer's checkpoint, and will serve clients \
         again when that is done"
    )]
    Rebuilding,
    #[error(
        "this replica's state differs from replica {peer}'s at slot {slot}, and no majority has \
         confirmed that this one is right. Start any voters that are down, and check that the \
         state machine is deterministic"
    )]
    StatesDiffer { peer: NodeId, slot: Slot },
    #[error(
        "{cause}. This replica still votes, but has stopped executing commands. Deploy a fixed \
         binary. If a command caused this, you can instead skip its slot on every replica"
    )]
    StateMachineFailed { cause: String },
    #[error(
        "replaying the log up to slot {slot} gave other replies than before the restart, so this \
         replica has stopped executing commands. Its data is intact: start the release that \
         last executed commands here. To change what a command does or replies, raise the \
         application version, and keep the old behaviour while the context has an older one. If the \
         program has not changed, its state machine is not deterministic. To accept the new results \
         instead, stop all replicas, and delete {file} and the same file of each other replica"
    )]
    ReplayDiffers { slot: Slot, file: String },
    #[error(
        "the state machine's storage is unusable ({cause}). This replica has stopped executing \
         commands, and its log keeps growing. Fix the cause and restart the replica. If a \
         peer has the state, you can also restart it with empty storage"
    )]
    StorageFailed { cause: String },
    #[error(
        "the state machine's storage is at slot {stored}, but the log only starts at slot \
         {log_first}, and no peer has offered a snapshot to close the gap. Start a replica that \
         has the state, or restore a backup"
    )]
    StateMissing { stored: Slot, log_first: Slot },
    #[error(
        "the state machine has been executing {subject} for {seconds} s; other requests wait until \
         it finishes. If it never does, look for a blocking call or an endless loop in the state \
         machine"
    )]
    StateMachineSlow { subject: String, seconds: u64 },
    #[error(
        "the state machine is falling behind: committed commands wait {seconds} s before it \
         applies them, and {slots} slots are waiting now. This is normal just after a restart. \
         Otherwise the state machine is too slow for the load, so check this host's CPU and the \
         state machine's storage"
    )]
    StateMachineBehind { slots: u64, seconds: u64 },
    #[error(
        "the front end (the code that serves client connections) has blocked the replica's thread \
         for {seconds} s; no commands run until it returns. Look for a blocking call or a long \
         loop in that code"
    )]
    FrontEndSlow { seconds: u64 },
    #[error("this replica is restoring its state from a checkpoint; reads wait until that is done")]
    Restoring,
    #[error(
        "{cause}. This replica does not vote or serve clients. The checkpoint's checksums are \
         valid, so restart the replica with a binary that can restore it"
    )]
    RestoreFailed { cause: String },
    #[error(
        "the last checkpoint failed ({cause}). The replica retries automatically, but the log \
         keeps growing until a checkpoint succeeds. If it keeps failing, check the disk and the \
         state machine's checkpoint code"
    )]
    CheckpointFailed { cause: String },
    #[error(
        "this replica needs a peer's snapshot to catch up, but cannot store it: {cause}. It \
         retries automatically"
    )]
    SnapshotNotStored { cause: String },

    #[error(
        "this replica has not joined a cluster yet{}. If it is a member that has lost its data, do \
         not initialize a cluster: start the other members, and it will rejoin. Otherwise it is \
         waiting to be initialized or added",
        no_contact(.missing)
    )]
    NoCluster { missing: Vec<NodeId> },
    #[error(
        "replica {peer} of an existing cluster is trying to connect, but this replica cannot \
         verify its certificate without knowing its address. Add it to this replica's member \
         list, then restart this replica"
    )]
    UnknownPeer { peer: NodeId },
    #[error("this replica cannot form or join a cluster with replica {peer}: {cause}")]
    OtherApplication { peer: NodeId, cause: String },
    #[error(
        "this data directory was restored from a backup, but the other replicas already form a \
         cluster that was not created from that backup. To use the backup, stop all of those \
         replicas and move all of their directories aside before you start any of them again. To \
         join their cluster instead, stop this replica and move its directory aside"
    )]
    BackupNotUsed,
    #[error(
        "replicas {one} and {other} were restored from different backups (this replica has {}). \
         Stop each replica that has the wrong backup, and move its data directory aside",
        .own.map_or("none".into(), |slot| format!("the backup that ends at slot {slot}"))
    )]
    BackupsDiffer { one: NodeId, other: NodeId, own: Option<Slot> },
    #[error("this replica is not a member of the cluster; add it as a member")]
    NotMember,
    #[error("this replica was removed from the cluster; you can shut it down")]
    Removed,
    #[error(
        "cluster {cluster:016x} lost its majority and was recovered as cluster {successor:016x}, \
         so this replica has stopped voting and serving for good. Its data is intact, and may \
         contain writes that the new cluster lacks. Stop it, move its data directory aside, start \
         it with an empty one, then add it as a member"
    )]
    Retired {
        #[serde(with = "super::json::hex")]
        cluster: u64,
        #[serde(with = "super::json::hex")]
        successor: u64,
    },
    #[error(
        "this replica lost its voting state (new disk, rolled-back data directory, or a restart \
         with `memory` storage). It cannot vote until you re-add it under the same ID ({node})"
    )]
    VoteLost { node: NodeId },
    #[error(
        "this replica lost its voting state because its data directory was rolled back (replica \
         {peer} received its vote for slot {slot}, which is no longer on disk). It cannot vote \
         until you re-add it under the same ID ({node})"
    )]
    RolledBack { node: NodeId, peer: NodeId, slot: Slot },

    #[error(
        "no leader: this replica is not in contact with a leader. Check that a majority of the \
         voters are running, connected to it and able to vote"
    )]
    NoLeader,
    #[error(
        "no write has committed for {seconds} s because too few voters are reachable, or their \
         disks are stalled. Start any voters that are down, and check the network and the disks"
    )]
    NoCommit { seconds: u64 },
    #[error(
        "this replica knows a leader but has not completed a write for {seconds} s, so it has \
         stopped serving clients. Check its network (including the MTU), and whether it is \
         lagging far behind"
    )]
    NoReply { seconds: u64 },
    #[error(
        "writes are throttled so that replica {peer} can catch up. Wait for it, or check its disk \
         and network. Stopping or removing that replica also ends the throttling"
    )]
    WritesSlowed { peer: NodeId },
    #[error(
        "leader leases are suspended for a few seconds because this host's or a peer's clock \
         drifted by more than clock_drift_ppm. Reads still work, but need a quorum round trip in \
         the meantime. If this keeps happening, check the hosts' clocks"
    )]
    LeasesSuspended,
    #[error(
        "this host's clock is {} s {} the majority's clocks; check its time synchronization. \
         Replicated time stays correct as long as a majority of the clocks are correct",
        .ahead_ms.unsigned_abs() / 1_000,
        if *.ahead_ms > 0 { "ahead of" } else { "behind" }
    )]
    ClockSkew { ahead_ms: i64 },
    #[error(
        "replicated time is {} s ahead of the majority's clocks, so absolute deadlines expire \
         that much too early. It corrects itself, but that takes ten times as long. If the clocks \
         are correct now, you can reset the time instead",
        .ahead_ms / 1_000
    )]
    TimeAhead { ahead_ms: u64 },
    #[error(
        "the link to replica {peer} fell back from {configured} to tcp, and will switch back \
         automatically when possible. Cause: {cause}"
    )]
    TransportFallback { peer: NodeId, configured: String, cause: String },

    /// A problem that this version of the library does not define. It comes from a newer version,
    /// or from an application that adds its own problems to the status.
    #[error("{text}")]
    Other { text: String },
}

impl Problem {
    /// Whether this is only a warning: the replica still serves clients and counts toward a
    /// majority, even if another replica restarts.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        use Problem::*;
        matches!(
            self,
            LogUnreadable { .. }
                | ScrubFoundCorruption
                | CheckpointFailed { .. }
                | WritesSlowed { .. }
                | LeasesSuspended
                | ClockSkew { .. }
                | TimeAhead { .. }
                | TransportFallback { .. }
        )
    }
}

const REBUILD: &str = "Keep a copy of its data directory for analysis, then rebuild it from a peer";
const REPLACE: &str = "Move its data directory aside, restart it, and re-add it as a member";

fn no_contact(missing: &[NodeId]) -> String {
    let missing: Vec<_> = missing.iter().map(ToString::to_string).collect();
    match &missing[..] {
        [] => String::new(),
        [node] => format!(" and cannot reach replica {node}"),
        nodes => format!(" and cannot reach replicas {}", nodes.join(", ")),
    }
}

/// Serializes a problem as two keys in the status JSON: `problem` for tools, and `unhealthy_reason`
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
        assert!(written["unhealthy_reason"].as_str().unwrap().contains("the same ID (2)"));
        assert_eq!(keys::deserialize(written).unwrap(), problem);

        let newer = json!({ "problem": { "kind": "on_fire" }, "unhealthy_reason": "run" });
        assert_eq!(keys::deserialize(newer).unwrap(), Some(Problem::Other { text: "run".into() }));
    }
}
