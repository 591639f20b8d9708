//! The health problems that a replica can report. See [`Problem`].

mod advice;
mod severity;

pub use severity::Severity;

use crate::state::version::UnsupportedVersion;
use crate::text::escape;
use quorate_consensus::{NodeId, Slot};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// Something that is wrong with a replica, or with the service that it is a part of.
///
/// Match on the variant in code. The message is a single line for people that says what is wrong
/// and how to fix it, and its wording may change. Messages describe the remedy in general terms,
/// and [`Problem::hint`] names the command for it.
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
        "replaying the log up to slot {slot} gave other replies or events than before the restart, \
         so this replica executes no commands until it gets the state of a peer that serves. Its \
         data is intact. If no peer serves, start the release that last executed commands here, \
         and stop it cleanly before you change the release. To change what a command does, replies \
         or emits, raise the application version, and keep the old behaviour while the context has \
         an older one. If the program has not changed, its state machine is not deterministic"
    )]
    ReplayDiffers { slot: Slot, file: String },
    #[error(
        "this replica's state was wrong, so it took a peer's at slot {slot}. {}Check this host's \
         memory, and that the state machine is deterministic and the same in every release. A \
         restart clears this warning",
        .backup.as_ref().map_or_default(|path| format!("Its last checkpoint is now {path}. "))
    )]
    StateReplaced { slot: Slot, backup: Option<String> },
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
        "this replica needs a peer's snapshot to catch up, but {cause}. It retries automatically, \
         and serves no clients until then. If it keeps failing, check the state machine's restore \
         code"
    )]
    SnapshotNotRestored { cause: String },
    #[error(
        "this replica keeps {} MiB more log than usual so that replica {peer} can catch up. Wait \
         for it, or check its status, disk and network. Stopping or removing that replica also \
         frees the space",
        .bytes.div_ceil(1 << 20)
    )]
    LogHeld { peer: NodeId, bytes: u64 },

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
        "cluster {cluster:016x} was replaced by cluster {successor:016x}, which comes from a \
         recovery or a restore and runs at a member's address, so this replica has stopped voting \
         and serving for good. Its data is intact, and may contain writes that the other cluster \
         lacks. Stop it, move its data directory aside, start it with an empty one, then add it as \
         a member"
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

    #[error(
        "the files in {directory} were removed or replaced while this replica was running, so its \
         data would be lost on restart. Do not stop it yet. First recreate the directory if it is \
         gone, and take a backup. Then replace the affected replicas one at a time, or restore \
         the backup"
    )]
    DirectoryGone { directory: String },
    #[error(
        "replica {node} has not persisted or applied slot {slot} yet, so it is hung, slow or \
         still catching up. Do not stop another replica until it has caught up"
    )]
    VoterBehind { node: NodeId, slot: Slot },
    #[error(
        "replica {from} has no connection to replica {node}: start replica {node} if it is down, \
         otherwise check its `peer` address and the network. Do not stop another replica"
    )]
    VoterDisconnected { from: NodeId, node: NodeId },
    #[error(
        "replica {from} has no connection to replica {node}, although replica {witness} is \
         connected to both. Check the firewalls and routes between those two, in both directions. \
         Do not stop another replica"
    )]
    VoterUnreachable { from: NodeId, node: NodeId, witness: NodeId },
    #[error(
        "replica {node} is starting or has a problem, so it cannot take over. Do not stop another \
         replica; its status page and `quorate status` show the details"
    )]
    VoterUnhealthy { node: NodeId },
    #[error(
        "replica {node} is not connected to all other voters, so they may be unable to elect a \
         leader: check the network between them. Do not stop any replica until this is fixed"
    )]
    VoterCutOff { node: NodeId },
    #[error(
        "replica {one} is not connected to all other voters, and neither is replica {other}. Both \
         are running, so check the firewalls and routes between them, in both directions. Do not \
         stop any replica until this is fixed"
    )]
    VotersPartitioned { one: NodeId, other: NodeId },
    #[error("this replica would fail to restart: {error}")]
    RestartWouldFail { error: String },
    #[error(
        "a certificate in {key} {}: renew it, and the replica will load the new files \
         automatically",
        match *.seconds_left {
            ..0 => "has expired, so new connections may fail".into(),
            seconds @ ..7200 => format!("expires in {} min", seconds / 60),
            seconds => format!("expires in {} h", seconds / 3600),
        }
    )]
    CertificateExpires { key: String, seconds_left: i64 },
    #[error(
        "the TLS files are unusable, so do not restart this replica until you have fixed them: \
         {error}"
    )]
    CertificateUnusable { error: String },
    #[error(
        "new connections to replica {peer} have been failing since the TLS files changed \
         ({error}), so do not restart any replica. Check that replica.tls_ca on each side \
         includes the other side's CA, and that each certificate is valid for its replica's peer \
         address"
    )]
    PeerHandshakeFails { peer: NodeId, error: String },
    #[error(
        "new clients cannot connect: {failures} attempts have failed in {seconds} s, and none has \
         succeeded. They mostly failed because {cause}"
    )]
    ClientsLockedOut { failures: u64, seconds: u64, cause: String, is_outage: bool },
    #[error("this replica is rejecting new clients because {cause}")]
    ClientsRejected { cause: String },
    #[error(
        "the recovery is not finished: the cluster has {voters} voter(s), and the configuration \
         file also lists replica{} {}, which cannot vote yet",
        if .missing.len() == 1 { "" } else { "s" },
        .missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    RecoveryUnfinished { voters: usize, missing: Vec<NodeId> },

    /// A problem that this version of the library does not define, from another replica's status.
    #[error("{}", escape(.text))]
    Other { text: String },
    /// One of the application's own problems: see [`Problem::application`].
    #[error(transparent)]
    #[serde(untagged)]
    Application(#[from] ApplicationProblem),
}

/// A problem that only the application can see. In JSON, it looks like the library's problems.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[error("{}", escape(.message))]
#[non_exhaustive]
pub struct ApplicationProblem {
    /// A stable name for scripts, such as `queue_full`.
    pub kind: String,
    /// Which health checks it fails.
    pub severity: Severity,
    /// What is wrong and what to do. The status page shows it without a login.
    pub message: String,
    #[serde(flatten)]
    details: BTreeMap<String, Value>,
}

impl ApplicationProblem {
    /// Creates a problem without details.
    pub fn new(kind: impl Into<String>, severity: Severity, message: impl Into<String>) -> Self {
        Self { kind: kind.into(), severity, message: message.into(), details: BTreeMap::new() }
    }

    /// Adds a field to the JSON form, unless it has the name of one of this type's own fields. If
    /// `node` or `peer` is a replica's ID, the health checks add that replica's address.
    #[must_use]
    pub fn with_detail(mut self, name: &str, value: impl Serialize) -> Self {
        if !matches!(name, "kind" | "severity" | "message") {
            self.details.insert(name.into(), serde_json::to_value(value).unwrap_or_default());
        }
        self
    }
}

impl Problem {
    /// Creates a problem for [`crate::Handle::report_problems`]. See [`ApplicationProblem`].
    pub fn application(
        kind: impl Into<String>,
        severity: Severity,
        message: impl Into<String>,
    ) -> Self {
        ApplicationProblem::new(kind, severity, message).into()
    }

    /// The same problem without the state machine's own text, which may quote commands or data.
    pub(crate) fn redacted(&self) -> Self {
        let mut problem = self.clone();
        let (text, replacement) = match &mut problem {
            Self::StateMachineFailed { cause } => (cause, "the state machine failed (see the log)"),
            Self::StateMachineSlow { subject, .. } => (subject, "a request"),
            Self::RestoreFailed { cause } => {
                (cause, "the checkpoint cannot be restored (see the log)")
            }
            Self::SnapshotNotRestored { cause } => (cause, "cannot restore it (see the log)"),
            Self::StorageFailed { cause }
            | Self::CheckpointFailed { cause }
            | Self::SnapshotNotStored { cause } => (cause, "see the log"),
            _ => return problem,
        };
        *text = replacement.into();
        problem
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
    use super::{ApplicationProblem, Problem};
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
        /// This comes first, because an application may use the name of one of our kinds.
        Application(ApplicationProblem),
        Known(Problem),
        Unknown(IgnoredAny),
    }

    pub(crate) fn serialize<S: Serializer>(
        problem: &Option<Problem>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let unhealthy_reason = problem.as_ref().map(Problem::with_hint).unwrap_or_default();
        Written { problem, unhealthy_reason }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Problem>, D::Error> {
        let Read { problem, unhealthy_reason: text } = Read::deserialize(from)?;
        Ok(match problem {
            Some(Kind::Application(problem)) => Some(problem.into()),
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

    #[test]
    fn application_problem_survives_json() {
        for kind in ["queue_full", "stopped"] {
            let problem = ApplicationProblem::new(kind, Severity::Degraded, "add workers");
            let problem = Some(problem.with_detail("jobs", 7).with_detail("kind", 1).into());
            let written = keys::serialize(&problem, serde_json::value::Serializer).unwrap();
            let expected = json!({ "kind": kind, "severity": "degraded", "message": "add workers", "jobs": 7 });
            assert_eq!(written["problem"], expected);
            assert_eq!(keys::deserialize(written).unwrap(), problem);
        }
    }
}
