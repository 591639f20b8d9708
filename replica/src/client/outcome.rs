//! The results and errors of client requests.

use crate::events::position::Position;
use crate::state::version::UnsupportedVersion;
use crate::text::escape;
use bytes::Bytes;
use quorate_consensus::session::Ended;
use quorate_consensus::{NodeId, ReconfigurationError, Slot, Versions};

/// Why a request got no reply, and whether it may still have taken effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The request had no effect and never will, so it is safe to retry.
    #[error("rejected: {0}")]
    Rejected(Reason),
    /// The request may have taken effect, or may still do so. If a command does take effect, it is
    /// ordered before every command that is proposed after its timeout has expired (see
    /// `docs/reference/guarantees.md`).
    #[error("outcome unknown: {0}")]
    Unknown(Reason),
}

/// The cause of a [`Failure`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Reason {
    /// The request queue is full, or so long that the request would time out.
    #[error(
        "too many requests are queued, or a conflicting admin request is still running; try again \
         later"
    )]
    Busy,
    /// The request exceeds the size limit.
    #[error(
        "the request is too large ({length} bytes, the limit is {limit}); make it smaller{}",
        if *.limit < crate::options::COMMAND_BYTES_LIMIT { ", or raise the limit" } else { "" }
    )]
    TooLarge {
        /// The request's size in bytes.
        length: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The membership change was rejected.
    #[error("{0}")]
    Members(ReconfigurationError),
    /// A membership change timed out, but was still making progress.
    #[error("the membership change is still in progress; retry to continue it")]
    InProgress,
    /// The member to replace does not exist.
    #[error(
        "replica {0} is not a member of the cluster: it was removed, or never added. Check the \
         member list"
    )]
    NotMember(NodeId),
    /// The replica to add is already a voter, either at another address or in addition to the
    /// member that it should replace.
    #[error(
        "replica {0} is already a voter; give the new replica another ID, or replace the existing \
         one"
    )]
    AlreadyVoter(NodeId),
    /// The replica to add is already a voter, but currently cannot vote.
    #[error(
        "replica {0} is already a voter, but it is not connected or has lost its data directory. \
         Check that it is running and reachable. If it has lost its data, re-add it by replacing \
         replica {0} with the same ID"
    )]
    VoterAbsent(NodeId),
    /// The transport cannot use the address in a membership change.
    #[error("{0}")]
    InvalidAddress(String),
    /// The address in a membership change belongs to another member.
    #[error(
        "{address} is already the address of replica {node}; use another address, or stop replica \
         {node} and replace it"
    )]
    AddressTaken {
        /// The member that has the address.
        node: NodeId,
        /// The address, as it was given.
        address: String,
    },
    /// The replica did not join a cluster before the request timed out.
    #[error(
        "this replica has not joined a cluster yet; try another replica, or check this one's \
         status to see what it is waiting for. A new cluster needs one `init`"
    )]
    NoCluster,
    /// [`crate::Handle::init`] timed out. The string says what it was waiting for.
    #[error("the cluster could not be created yet: {0}")]
    NotInitialized(String),
    /// No leader was known before the request timed out.
    #[error(
        "no leader is known to this replica; check that a majority of the voters are running, \
         connected to it and able to vote. They only connect if they have the same secret"
    )]
    NoLeader,
    /// This replica knows a leader, but cannot commit writes. See [`crate::Availability`].
    #[error("this replica cannot commit writes; try another replica")]
    Unavailable,
    /// The request timed out.
    #[error("timed out")]
    TimedOut,
    /// This replica did not apply the requested slot before the request timed out.
    #[error("this replica has not applied slot {0} yet; retry, or try another replica")]
    NotApplied(Slot),
    /// [`crate::Handle::safe_to_stop`] could not confirm that the other voters can take over.
    /// [`crate::Handle::health`] says why.
    #[error(
        "stopping this replica would put the quorum at risk: {needed} other voters must be \
         healthy, caught up and connected to each other, but only {healthy} could be confirmed. \
         Start, repair or add voters first"
    )]
    QuorumAtRisk {
        /// How many other voters are healthy, are connected to all others and have a new write.
        healthy: usize,
        /// The number of other voters, or the size of a quorum if that is larger.
        needed: usize,
    },
    /// A problem of this replica fails a health check. The string is the problem's message.
    #[error("{0}")]
    Unhealthy(String),
    /// A write could commit without being durable. See [`crate::Problem::DirectoryGone`].
    #[error(
        "this replica's log files were deleted and too few other replicas are healthy, so the \
         write would not be durable. Do not restart any replica; run `quorate status`"
    )]
    NotDurable,
    /// Replicated time was not reset. Only the leader can do that, and only once it knows a
    /// majority's clocks.
    #[error(
        "cannot reset the time: this replica is not the leader, or does not know a majority's \
         clocks yet; retry on the leader"
    )]
    TimeNotReset,
    /// The leadership transfer failed.
    #[error("leadership was not transferred: {0}")]
    NotTransferred(String),
    /// This replica's log cannot grow. The string says why, for example that the disk is full.
    #[error(
        "this replica's log cannot grow ({0}); try another replica, or fix the cause (usually a \
         full disk) and retry"
    )]
    LogFull(String),
    /// This replica's log failed.
    #[error(
        "this replica can no longer use its log; try another replica, and check this one's status"
    )]
    LogFailed,
    /// This replica belongs to a cluster that was replaced by a recovery from quorum loss.
    #[error(
        "this replica's cluster was replaced by a recovery or a restore; use a replica of the new \
         cluster, and check this one's status"
    )]
    Retired,
    /// The [`crate::Leadership`] has ended.
    #[error(
        "the command was only valid while this replica remained the leader, and that leadership \
         has ended. If the command is still needed, propose it on the current leader; if its \
         outcome is unknown, first check whether it took effect"
    )]
    LeadershipEnded,
    /// The requested slots have been trimmed from this replica's log.
    #[error(
        "this replica's log has been trimmed and now starts at slot {first}; try another replica. \
         To keep the log for a reader in future, call `Handle::retain_log` and set \
         `NodeOptions::retain_log_from`"
    )]
    Trimmed {
        /// The first slot that can be read.
        first: Slot,
    },
    /// The log could not be read.
    #[error("this replica cannot read its log ({0}); try another replica")]
    LogUnreadable(String),
    /// This replica's state machine panicked, or its storage failed.
    #[error(
        "this replica's state machine failed; try another replica, and check this one's status"
    )]
    StateMachineFailed,
    /// Replaying the log gave other replies or events than before the restart. The text says what
    /// to do.
    #[error("{0}")]
    ReplayDiffers(String),
    /// The query panicked or returned this error. Nothing else is affected, and a remote client
    /// does not retry the query on another replica.
    #[error("the query failed: {}", escape(.0))]
    QueryFailed(String),
    /// This replica's state has diverged from the majority's.
    #[error("this replica's state differs from the other replicas'; try another replica")]
    Diverged,
    /// A rebuild was requested, but this replica does not need one.
    #[error(
        "there is nothing to rebuild: this replica's state is not known to differ from the \
         majority's"
    )]
    NotDiverged,
    /// A remote client sent a command that only a replica's own process may propose.
    #[error(
        "this command is not accepted from remote clients; propose it from a replica's own process"
    )]
    Privileged,
    /// The application does not let this client subscribe to the topic.
    #[error("the application does not let this client subscribe to the topic")]
    Forbidden,
    /// A state machine or a front end tried to block on a request, which could deadlock.
    #[error(
        "a state machine or front end must not wait for a replica, because that could deadlock. \
         In a state machine, compute the result from its own state; in a front end, poll the \
         reply instead"
    )]
    InsideStateMachine,
    /// The replica stopped.
    #[error("the replica stopped or the client was closed; restart it, or try another replica")]
    Stopped,
    /// The session was closed while the request was in flight.
    #[error(
        "the session that deduplicates retries was closed while the request was in flight. New \
         requests use a new session. If this one's outcome is unknown, retry it only if it is \
         safe to execute twice"
    )]
    SessionClosed,
    /// The named session has ended, or could not be opened.
    #[error("the session has ended, because {0}; open a new one")]
    SessionEnded(Ended),
    /// The name or the time to live of a session is out of range, or the client's certificate has
    /// no clear name.
    #[error("cannot open the session: {}", escape(.0))]
    InvalidSession(String),
    /// The subscriber has fallen so far behind that it has missed events.
    #[error(
        "events up to {resume} are no longer retained. Read the current state, or subscribe after \
         that position to go on without them; to keep more, raise `event_bytes_max`"
    )]
    EventsTrimmed {
        /// The position of the topic's last event that is gone.
        resume: Position,
    },
    /// The subscriber has received events that a restore or a recovery may have undone.
    #[error(
        "the cluster was restored or recovered, and may have lost or replaced the events after \
         {resume} that this subscriber has received. Undo their effects, and subscribe after \
         that position"
    )]
    EventsUndone {
        /// The last position that both histories share.
        resume: Position,
    },
    /// The subscriber's position is not from this cluster or one that it has descended from.
    #[error(
        "the position is from another cluster's events; check the addresses, or delete the stored \
         position if the cluster was created anew"
    )]
    ForeignPosition,
    /// The cluster's protocol version has no named sessions and no events.
    #[error(
        "named sessions and events need protocol version 4; upgrade every replica, activate the \
         newest application version, and remove any `protocol_max`"
    )]
    ProtocolTooOld,
    /// The request was executed, but its reply is not available. The reply is too large for a
    /// remote client, the session table had no space to keep it for a retry, or it was lost and a
    /// later command of the same named session has succeeded.
    #[error(
        "the reply was lost, or too large to keep or send. For a query, ask for less data; retry a \
         command only if it is safe to execute twice"
    )]
    ReplyDropped,
    /// [`crate::StateMachine::checkpoint`] returned `None`.
    #[error(
        "the state machine does not support checkpoints, or declined to take one right now; \
         have its `checkpoint` method return one, or try again later"
    )]
    NoCheckpoints,
    /// The checkpoint could not be written.
    #[error("the checkpoint failed: {0}")]
    CheckpointFailed(String),
    /// A checkpoint could not be read for a backup.
    #[error("{0}")]
    CheckpointUnreadable(String),
    /// The state machine is being restored.
    #[error(
        "this replica is restoring its state from a checkpoint; try again soon, or try another \
         replica"
    )]
    Restoring,
    /// The request is not a sequence of complete items, or not exactly one complete command group.
    #[error(
        "malformed request or reply. If you build requests yourself, check that each has at least \
         one command and that its lengths match its bytes. Otherwise, check that the client and \
         the replicas run compatible versions"
    )]
    Malformed,
    /// The replicas could not decode a typed request, or have not activated its version.
    #[error(
        "cannot decode the request: the client and the replicas use different types, the request \
         is nested too deeply, or the replicas have not activated this command yet. Check the \
         types; for a new command, upgrade every replica and then activate the new version"
    )]
    Undecodable,
    /// A typed value would not have arrived as it was sent. The text names the type and the cause.
    #[error("{0}")]
    WrongType(String),
    /// A member does not support the application version that was to be activated.
    #[error(
        "cannot activate application version {version}, because replica {node} only supports \
         {supported}; upgrade that replica first"
    )]
    NotUpgraded {
        /// The member.
        node: NodeId,
        /// The versions that it supports.
        supported: Versions,
        /// The requested version.
        version: u32,
    },
    /// This member is out of contact, so it may not support the version that was to be activated.
    #[error(
        "cannot activate the application version, because replica {0} is not connected and may \
         run an older release; start that replica or remove it from the cluster"
    )]
    VersionsUnknown(NodeId),
    /// The version that was to be activated is older than this active one.
    #[error(
        "application version {0} is already active, and a version cannot be lowered; to go back, \
         restore a backup from before the activation"
    )]
    NewerVersionActive(u32),
    /// This replica's binary cannot run the application version of its data.
    #[error(transparent)]
    UnsupportedVersion(UnsupportedVersion),
    /// A remote client connected to a replica that belongs to a different cluster.
    #[error(
        "the replica belongs to cluster {found:016x}, but this client uses cluster \
         {expected:016x}. Check the addresses; after a restore or a recovery, create a new client"
    )]
    WrongCluster {
        /// The client's cluster.
        expected: u64,
        /// The replica's cluster.
        found: u64,
    },
    /// An error message from a remote replica.
    #[error("{}", escape(.0))]
    Remote(String),
}

/// A range of the log, as returned by [`crate::Handle::read_log`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Committed {
    /// The events that reached the state machine, in order, each with its slot. A slot can have any
    /// number of events, and is never split across two reads.
    pub events: Vec<(Slot, LogEvent)>,
    /// The slot to pass to the next read.
    pub next: Slot,
}

impl Committed {
    /// Iterates over the commands, skipping all other events.
    pub fn commands(&self) -> impl Iterator<Item = (Slot, &Bytes)> {
        self.events.iter().filter_map(|(slot, event)| match event {
            LogEvent::Command(command) => Some((*slot, command)),
            _ => None,
        })
    }
}

/// An event in the log that can change a state machine.
///
/// Replicated time is the highest [`LogEvent::TimeStamp`] so far minus the highest
/// [`LogEvent::TimeSetBack`]. With that, a reader that starts at the first slot or from a
/// [`crate::View`] can reproduce every expiry.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LogEvent {
    /// The start of a batch, with the leader's timestamp in milliseconds since 1970. A batch
    /// without commands only advances time. [`crate::StateMachine::advance`] is called if this
    /// timestamp is higher than all earlier ones.
    TimeStamp(u64),
    /// A command that took effect.
    Command(Bytes),
    /// The total number of milliseconds by which [`crate::Handle::reset_time`] has set the time
    /// back.
    TimeSetBack(u64),
    /// See [`crate::StateMachine::enter_new_cluster`]. The event has no effect if it repeats the
    /// same cluster ID.
    NewCluster(u64),
}

/// The outcome of a command group, for clients that assign their own sequence numbers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupOutcome {
    /// The group was applied, now or by an earlier attempt. Contains each command's original reply
    /// as a length-prefixed item. If there are fewer replies than commands, the remaining commands
    /// were deferred (rule S7): acknowledge the replies you got, and resend the rest.
    ///
    /// For a command about a session, this means that the session is open. It then contains the
    /// visible ID of a named session (u64), and otherwise nothing.
    Applied(Bytes),
    /// An earlier attempt was applied, but its replies have been discarded, because the client had
    /// acknowledged them or the session table was full.
    Forgotten {
        /// How many commands were applied. The rest were deferred.
        count: u32,
    },
    /// This attempt was not applied, because an earlier group of the session is missing or this
    /// attempt's deadline has passed.
    Gap {
        /// The sequence number that the session's next command must have.
        expected: u64,
    },
    /// This attempt was not applied, because the session is not open. An earlier attempt may have
    /// been applied.
    NoSession,
    /// Like `NoSession`, for a named session of which the table knows why it has ended.
    Ended(Ended),
}
