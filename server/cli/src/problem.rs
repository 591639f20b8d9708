//! The server's own problems, and a status that includes them.

use crate::hint::Hint;
use crate::verdict::Verdict;
use bytesize::ByteSize;
use quorate::status::{Problem, Status};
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
        "the files in {directory} were removed or replaced while this replica runs, so a restart \
         loses them. Do not stop it yet: create the directory again if it is gone, and take a \
         backup. Then replace the affected replicas one at a time, or restore the backup"
    )]
    DirectoryGone { directory: String },
    #[error(
        "replica {node} has not made slot {slot} durable or applied it yet: it is hung, slow or \
         catching up. Do not stop another replica before it has"
    )]
    VoterBehind { node: NodeId, slot: Slot },
    #[error(
        "replica {from} has no connection to replica {node}: start replica {node} if it is down, \
         or else check its `peer` address and the network. Do not stop another replica"
    )]
    VoterDisconnected { from: NodeId, node: NodeId },
    #[error(
        "replica {node} is starting or has a problem, so it cannot take over. Do not stop another \
         replica; `quorate status` shows the details"
    )]
    VoterUnhealthy { node: NodeId },
    #[error(
        "replica {node} is not connected to all other voters, so they may be unable to elect a \
         leader: check the network between them. Do not stop a replica"
    )]
    VoterCutOff { node: NodeId },
    #[error("this replica would fail to restart: {error}")]
    RestartWouldFail { error: String },
    #[error(
        "a certificate in {key} {}: renew it. The replica loads the new files automatically",
        match *.seconds_left {
            ..0 => "has expired, so new connections may fail".into(),
            seconds @ ..7200 => format!("expires in {} min", seconds / 60),
            seconds => format!("expires in {} h", seconds / 3600),
        }
    )]
    CertificateExpires { key: String, seconds_left: i64 },
    #[error("the TLS files are unusable, so do not restart this replica: {error}")]
    CertificateUnusable { error: String },
    #[error(
        "since the TLS files changed, new connections to replica {peer} fail ({error}), so do not \
         restart any replica. Each replica's replica.tls_ca must include the other's CA, and each \
         certificate must name its replica's peer address"
    )]
    PeerHandshakeFails { peer: NodeId, error: String },
    #[error(
        "the data has reached its memory limit ({bytes} bytes), so commands that add data fail: \
         delete data, or raise the limit"
    )]
    MemoryFull { bytes: u64 },
    #[error(
        "the command {command} keeps meeting a ceiling, so the application that repeats it may be \
         stuck. Its last error was \"{error}\""
    )]
    CeilingMet { command: String, error: String },
    #[error(
        "disk space is low: replica {node} has room for the log and the checkpoints of {bytes} \
         bytes of data, so commands that add data fail. Delete data, or give that replica more \
         disk space; they then work again by themselves"
    )]
    DiskLow { node: NodeId, bytes: u64 },
    #[error(
        "disk space is low: this replica has room for the log and the checkpoints of only {bytes} \
         bytes of data. The others continue, also when its disk is full. Give it more disk space, \
         or delete data"
    )]
    DiskTooSmall { bytes: u64 },
    #[error(
        "the users of this replica differ from those of replica {peer}: give all replicas the same \
         users"
    )]
    UsersDiffer { peer: NodeId },
    #[error(
        "the recovery is not finished: the cluster has {voters} voter(s), and replica {} in the \
         configuration file cannot vote yet",
        .missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    RecoveryUnfinished { voters: usize, missing: Vec<NodeId> },
    #[error(
        "maxmemory is {}, but this replica has memory for at most {} of data, so it may be killed \
         before the limit applies: lower the limit, or give the replica more memory",
        ByteSize(*.maxmemory),
        ByteSize(*.capacity)
    )]
    MaxmemoryTooHigh { maxmemory: u64, capacity: u64 },
    #[error(
        "the cluster's maxmemory is {maxmemory} bytes, but memory_max in the configuration file \
         is {file}. The file only applies to a new cluster"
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
            | Self::VoterCutOff { .. }
            | Self::VoterUnhealthy { .. } => false,
            Self::CertificateUnusable { .. } | Self::PeerHandshakeFails { .. } => false,
            // It takes three voters to survive the loss of one.
            Self::RecoveryUnfinished { voters, .. } => *voters >= 3,
            Self::CertificateExpires { seconds_left, .. } => *seconds_left >= 0,
            Self::MemoryFull { .. }
            | Self::CeilingMet { .. }
            | Self::DiskLow { .. }
            | Self::DiskTooSmall { .. }
            | Self::RestartWouldFail { .. }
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

    /// Whether clients notice this problem, although it is only a warning for a restart.
    #[must_use]
    pub fn is_degradation(&self) -> bool {
        self.rejects_writes() || matches!(self, Self::Replica(Problem::TimeAhead { .. }))
    }

    /// Whether the server works until it restarts or reconnects. Such a problem must not fail
    /// `/ready`: a bad renewal reaches all replicas at once, and a load balancer would drop them.
    #[must_use]
    pub fn is_latent(&self) -> bool {
        match self {
            Self::CertificateUnusable { .. } | Self::PeerHandshakeFails { .. } => true,
            Self::RecoveryUnfinished { .. } => true,
            // Replicas still accept an expired CA, and clients have their own copy of it.
            Self::CertificateExpires { key, .. } => key.ends_with(".tls_ca"),
            _ => false,
        }
    }
}

impl Hint for ServerProblem {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Replica(problem) => return problem.hint(),
            Self::DirectoryGone { .. } => "`quorate backup` takes the backup",
            Self::CertificateExpires { .. } => {
                "If `quorate setup` created it, run `quorate setup --renew`"
            }
            Self::MemoryFull { .. } => "`CONFIG SET maxmemory` sets it",
            Self::MaxmemoryTooHigh { .. } => "`CONFIG SET maxmemory` sets the limit",
            Self::MaxmemoryDiffers { file, .. } => {
                return Some(format!("Run `CONFIG SET maxmemory {file}`, or correct the file"));
            }
            Self::RecoveryUnfinished { .. } => {
                "Start them with empty directories and run `quorate member ensure FILE`, or delete \
                 them from the file and restart"
            }
            Self::UsersDiffer { .. } => {
                "Run the `ACL` command on every replica. Or run `ACL SAVE` where the users are \
                 correct, copy that file, and run `ACL LOAD` on the others"
            }
            _ => return None,
        };
        Some(hint.into())
    }
}

/// The reply to `QUORATE STATUS`: the replica's status with the server's most important problem.
///
/// It dereferences to a [`Status`], in which a server problem appears as [`Problem::Other`]. So
/// code that knows only the library's types, such as the metrics page, still sees it as unhealthy.
#[derive(Clone, Debug)]
pub struct ServerStatus {
    status: Status,
    problem: Option<ServerProblem>,
    /// The version of the binary, the size of the data set, and the number of clients.
    pub server: ServerInfo,
    /// Only in the reply to `QUORATE HEALTH`, which waits for evidence.
    pub verdict: Option<Verdict>,
}

/// Facts about a server that its replica does not know.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerInfo {
    /// The version of the binary, such as `0.1.0`.
    pub version: String,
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

    /// Reads the JSON form. A problem that only a newer version knows keeps its text.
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
