//! Health problems at the server level, and a status type that includes them.

use crate::hint::Hint;
use crate::verdict::Verdict;
use bytesize::ByteSize;
use quorate::members::Address;
use quorate::status::{PeerStatus, Problem, Status};
use quorate::{NodeId, Slot};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::ops::Deref;

/// A problem of the server, or of the replica that it embeds.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ServerProblem {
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
    #[error(
        "the data set has reached its memory limit ({bytes} bytes), so commands that add data \
         fail"
    )]
    MemoryFull { bytes: u64 },
    #[error(
        "the command {command} keeps exceeding a hard limit, so a client may be stuck retrying \
         it. The last error was \"{error}\""
    )]
    HardLimitExceeded { command: String, error: String },
    #[error(
        "disk space is low: replica {node} only has space for {} of data plus its log and \
         checkpoints, so commands that add data fail. Delete data or give that replica more disk \
         space, and writes will resume automatically",
        ByteSize(*.bytes)
    )]
    DiskLow { node: NodeId, bytes: u64 },
    #[error(
        "disk space is low: this replica only has space for {} of data plus its log and \
         checkpoints. If its disk fills up, it stops voting, but the other replicas keep working. \
         Give it more disk space, or delete data",
        ByteSize(*.bytes)
    )]
    DiskTooSmall { bytes: u64 },
    #[error(
        "this replica's ACL users differ from replica {peer}'s: configure the same users on all \
         replicas"
    )]
    UsersDiffer { peer: NodeId },
    #[error(
        "the recovery is not finished: the cluster has {voters} voter(s), and the configuration \
         file also lists replica{} {}, which cannot vote yet",
        if .missing.len() == 1 { "" } else { "s" },
        .missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    RecoveryUnfinished { voters: usize, missing: Vec<NodeId> },
    #[error(
        "maxmemory is {}, but this replica only has enough memory for {} of data, so it may run \
         out of memory and be killed before reaching the limit: lower the limit, or give the \
         replica more memory",
        ByteSize(*.maxmemory),
        ByteSize(*.capacity)
    )]
    MaxmemoryTooHigh { maxmemory: u64, capacity: u64 },
    #[error(
        "the cluster's maxmemory is {maxmemory} bytes, but dataset_bytes_max in the configuration \
         file is {file}. The file's value is only used when a new cluster is created"
    )]
    MaxmemoryDiffers { maxmemory: u64, file: u64 },
    #[error(transparent)]
    #[serde(untagged)]
    Replica(#[from] Problem),
}

impl ServerProblem {
    /// Whether the server still serves clients and counts towards a majority.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        match self {
            Self::Replica(problem) => problem.is_warning(),
            Self::DirectoryGone { .. }
            | Self::VoterBehind { .. }
            | Self::VoterDisconnected { .. }
            | Self::VoterUnreachable { .. }
            | Self::VoterCutOff { .. }
            | Self::VotersPartitioned { .. }
            | Self::VoterUnhealthy { .. } => false,
            Self::CertificateUnusable { .. } | Self::PeerHandshakeFails { .. } => false,
            Self::RestartWouldFail { .. } => false,
            // It takes three voters to survive the loss of one.
            Self::RecoveryUnfinished { voters, .. } => *voters >= 3,
            Self::CertificateExpires { seconds_left, .. } => *seconds_left >= 0,
            // Anyone who can reach the port can cause this, so it must not affect readiness.
            Self::ClientsLockedOut { .. } => true,
            Self::MemoryFull { .. }
            | Self::HardLimitExceeded { .. }
            | Self::DiskLow { .. }
            | Self::DiskTooSmall { .. }
            | Self::MaxmemoryTooHigh { .. }
            | Self::MaxmemoryDiffers { .. }
            | Self::UsersDiffer { .. } => true,
        }
    }

    /// Whether the whole cluster rejects commands that add data.
    #[must_use]
    pub fn rejects_writes(&self) -> bool {
        matches!(self, Self::MemoryFull { .. } | Self::DiskLow { .. })
    }

    /// Whether this problem affects clients, even though it does not make a restart unsafe.
    #[must_use]
    pub fn is_degradation(&self) -> bool {
        self.rejects_writes()
            || matches!(
                self,
                Self::ClientsLockedOut { is_outage: true, .. }
                    | Self::Replica(Problem::TimeAhead { .. })
            )
    }

    /// Whether the server keeps working until its next restart or reconnect. Such a problem must
    /// not fail `/ready`, because a bad certificate renewal hits all replicas at once, and a load
    /// balancer would drop them all.
    #[must_use]
    pub fn is_latent(&self) -> bool {
        match self {
            Self::CertificateUnusable { .. } | Self::PeerHandshakeFails { .. } => true,
            Self::RestartWouldFail { .. } | Self::RecoveryUnfinished { .. } => true,
            // Replicas still accept an expired CA, and clients have their own copy of it.
            Self::CertificateExpires { key, .. } => key.ends_with(".tls_ca"),
            _ => false,
        }
    }

    /// The message and its hint, followed by the address and any link error of each replica that
    /// the operator has to attend to. `status` is that of the replica with the problem.
    #[must_use]
    pub fn describe(&self, status: &Status) -> String {
        let mut text = self.with_hint();
        let is_down = |peer: &&PeerStatus| !(peer.link.control_up && peer.link.data_up);
        let disconnected = || status.peers.iter().filter(is_down);
        for node in self.replicas_to_check(status.node, disconnected().map(|peer| peer.node)) {
            if let Some(Address { client, peer, .. }) =
                status.addresses.iter().find(|address| address.node == node)
            {
                text += &format!(". Replica {node} is at {client} (peer address {peer})");
            }
            let error = disconnected().find(|peer| peer.node == node).map(|it| &it.link.last_error);
            if let Some(error) = error.filter(|error| !error.is_empty()) {
                text += &format!(". Last error on the link to replica {node}: {error}");
            }
        }
        // The replica only reports the first fallback, but several point to its own NIC or switch.
        let fallbacks = status.peers.iter().filter(|peer| peer.link.is_fallback()).count();
        if fallbacks > 1 && matches!(self, Self::Replica(Problem::TransportFallback { .. })) {
            let links = status.peers.len();
            text +=
                &format!(". In all, {fallbacks} of this replica's {links} links have fallen back");
        }
        text
    }

    fn replicas_to_check(&self, own: NodeId, down: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        match self {
            Self::VoterBehind { node, .. }
            | Self::VoterDisconnected { node, .. }
            | Self::VoterUnreachable { node, .. }
            | Self::VoterUnhealthy { node }
            | Self::VoterCutOff { node }
            | Self::DiskLow { node, .. }
            | Self::PeerHandshakeFails { peer: node, .. }
            | Self::UsersDiffer { peer: node }
            | Self::Replica(
                Problem::WritesSlowed { peer: node }
                | Problem::StatesDiffer { peer: node, .. }
                | Problem::TransportFallback { peer: node, .. },
            ) => vec![*node],
            Self::VotersPartitioned { one, other } => vec![*one, *other],
            Self::Replica(Problem::Diverged { .. } | Problem::CheckpointFailed { .. }) => vec![own],
            Self::Replica(
                Problem::NoCluster { .. }
                | Problem::NoLeader
                | Problem::NoCommit { .. }
                | Problem::NoReply { .. },
            ) => down.collect(),
            _ => Vec::new(),
        }
    }
}

impl Hint for ServerProblem {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Replica(problem) => return problem.hint(),
            Self::DirectoryGone { .. } => "Use `quorate backup` to take the backup",
            Self::CertificateExpires { .. } => {
                "If `quorate setup` created the certificate, run `quorate setup --renew`"
            }
            Self::MemoryFull { .. } => {
                "Delete data, or raise the limit with `CONFIG SET maxmemory`"
            }
            Self::MaxmemoryTooHigh { .. } => "The limit is set with `CONFIG SET maxmemory`",
            Self::MaxmemoryDiffers { file, .. } => {
                return Some(format!("Run `CONFIG SET maxmemory {file}`, or correct the file"));
            }
            Self::RecoveryUnfinished { .. } => {
                "Start the missing replicas with empty directories and run `quorate member ensure \
                 FILE`, or delete them from the file and restart this replica"
            }
            Self::UsersDiffer { .. } => {
                "Copy the correct users file to every replica, and run `ACL LOAD` on each. To keep \
                 changes that were made with `ACL SETUSER`, first run `ACL SAVE` on that replica"
            }
            _ => return None,
        };
        Some(hint.into())
    }
}

/// The reply to `QUORATE STATUS`: the replica's status with the server's most important problem.
///
/// It dereferences to a [`Status`], in which a server problem appears as [`Problem::Other`]. That
/// way, code that knows only the library's types, such as the metrics page, still sees it as
/// unhealthy.
#[derive(Clone, Debug)]
pub struct ServerStatus {
    status: Status,
    problem: Option<ServerProblem>,
    /// The version of the binary, the size of the data set, and the number of clients.
    pub server: ServerInfo,
    /// Only present in the reply to `QUORATE HEALTH`, which waits for a probe write to commit.
    pub verdict: Option<Verdict>,
}

/// Server-level information that the embedded replica doesn't have.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerInfo {
    /// The version of the binary, such as `0.1.0`.
    pub version: String,
    /// The absolute path of the replica's data directory; empty if it is unknown.
    pub directory: String,
    /// The number of keys in all databases.
    pub keys: u64,
    /// The size of the keys and values in bytes, as `maxmemory` counts it.
    pub data_bytes: u64,
    /// `maxmemory` in bytes; 0 if there is no limit.
    pub data_bytes_max: u64,
    /// The number of open client connections.
    pub clients: u64,
}

impl ServerStatus {
    /// Replaces the problem in `status`.
    #[must_use]
    pub fn new(mut status: Status, problem: Option<ServerProblem>) -> Self {
        status.problem = problem.clone().map(|problem| match problem {
            ServerProblem::Replica(problem) => problem,
            own => Problem::Other { text: own.with_hint() },
        });
        Self { status, problem, server: ServerInfo::default(), verdict: None }
    }

    /// The most important problem, or `None` if the server is healthy.
    #[must_use]
    pub fn server_problem(&self) -> Option<&ServerProblem> {
        self.problem.as_ref()
    }

    /// The JSON form, whose `unhealthy_reason` includes the hint.
    pub fn to_json(&self) -> serde_json::Result<Value> {
        let mut json = serde_json::to_value(&self.status)?;
        json["problem"] = serde_json::to_value(&self.problem)?;
        json["unhealthy_reason"] = explain(self).into();
        json["server"] = serde_json::to_value(&self.server)?;
        if let Some(verdict) = &self.verdict {
            json["verdict"] = serde_json::to_value(verdict)?;
        }
        Ok(json)
    }

    /// Parses the JSON form. An unknown problem from a newer version is kept as plain text.
    pub fn from_json(json: &Value) -> serde_json::Result<Self> {
        let status = Status::deserialize(json)?;
        let known = ServerProblem::deserialize(&json["problem"]).ok();
        let problem = known.or_else(|| status.problem.clone().map(ServerProblem::Replica));
        Ok(Self {
            server: ServerInfo::deserialize(&json["server"]).unwrap_or_default(),
            verdict: Verdict::deserialize(&json["verdict"]).ok(),
            ..Self::new(status, problem)
        })
    }
}

impl Deref for ServerStatus {
    type Target = Status;

    fn deref(&self) -> &Status {
        &self.status
    }
}

impl From<ServerStatus> for Status {
    fn from(server: ServerStatus) -> Self {
        server.status
    }
}

/// The problem in `status` and its hint; empty if there is no problem.
#[must_use]
pub fn explain(status: &Status) -> String {
    status.problem.as_ref().map(Hint::with_hint).unwrap_or_default()
}
