//! Outcomes of client requests.

use bytes::Bytes;
use quorate_consensus::{NodeId, ReconfigurationError, Slot};

/// Why a request has no reply. Besides a reply there are only these two outcomes.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The request had no effect and never will.
    #[error("rejected: {0}")]
    Rejected(Reason),
    /// The request may have taken effect, or may still do so. A command does so before every
    /// command that is proposed after its timeout has ended, or never (`docs/guarantees.md`).
    #[error("outcome unknown: {0}")]
    Unknown(Reason),
}

/// The cause of a [`Failure`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Reason {
    /// The request queue is full, or too long for a reply within the time limit.
    #[error("too many requests are queued: try again later")]
    Busy,
    /// The request exceeds the size limit.
    #[error("the request has {length} bytes, the limit is {limit}")]
    TooLarge {
        /// Size of the request.
        length: usize,
        /// The limit.
        limit: usize,
    },
    /// The membership change was rejected.
    #[error("{0}")]
    Members(ReconfigurationError),
    /// A membership change timed out while it was making progress.
    #[error("the membership change is still in progress; repeat the call to continue it")]
    InProgress,
    /// The member to replace does not exist.
    #[error("replica {0} is not a member")]
    NotMember(NodeId),
    /// The replica to add is a voter already, at another address or beside the one to replace.
    #[error("replica {0} is a voter already: give the new one another ID, or replace that one")]
    AlreadyVoter(NodeId),
    /// The replica to add is a voter already, but its vote is not available.
    #[error(
        "replica {0} is a voter, but it is not connected or has lost its directory: start it, and \
         if the directory is new, replace the member by itself"
    )]
    VoterAbsent(NodeId),
    /// The replica has not joined a cluster within the time limit.
    #[error(
        "this replica belongs to no cluster yet: it waits to join its own. Only if there is none, \
         initialize one"
    )]
    NoCluster,
    /// [`crate::Handle::init`] has timed out, for the quoted reason.
    #[error("the cluster is not created yet: {0}")]
    NotInitialized(String),
    /// There was no leader within the time limit.
    #[error("no leader is known: fewer than a majority of the replicas can reach each other")]
    NoLeader,
    /// This replica knows a leader, but cannot serve: see [`crate::Availability`].
    #[error("the commands of this replica do not come back: use another replica")]
    Unavailable,
    /// There was no outcome within the time limit.
    #[error("no outcome within the time limit")]
    TimedOut,
    /// This replica did not apply the requested slot within the time limit.
    #[error("this replica has not applied slot {0} yet")]
    NotApplied(Slot),
    /// [`crate::Handle::safe_to_stop`] could not confirm a quorum of other voters.
    #[error(
        "stopping this replica would leave no quorum: {needed} other voters must be healthy and \
         caught up, but only {healthy} could be confirmed. Start, repair or add voters first"
    )]
    QuorumAtRisk {
        /// The other voters that have persisted and applied a new write.
        healthy: usize,
        /// The size of a quorum.
        needed: usize,
    },
    /// Only a leader that has the clocks of a majority resets the time.
    #[error("this replica is not the leader, or lacks the clocks of a majority: ask the leader")]
    TimeNotReset,
    /// The leadership transfer failed.
    #[error("leadership was not transferred: {0}")]
    NotTransferred(String),
    /// The log of this replica cannot grow, for the quoted reason: no disk space, for example.
    #[error("the log cannot grow ({0}): the replica resumes by itself when it can")]
    LogFull(String),
    /// The log of this replica failed.
    #[error("the log of this replica failed: use another replica")]
    LogFailed,
    /// The [`crate::Leadership`] has ended.
    #[error("the leadership under which the command was proposed has ended")]
    EpochEnded,
    /// The log of this replica no longer has the requested commands.
    #[error(
        "this replica has the commands from slot {first} on: retain its log, or ask another one"
    )]
    Trimmed {
        /// The first slot that can be read.
        first: Slot,
    },
    /// The log could not be read.
    #[error("the log cannot be read ({0}): use another replica")]
    LogUnreadable(String),
    /// The state machine of this replica panicked, or its storage failed.
    #[error("the state machine of this replica failed: use another replica, and see its status")]
    StateMachineFailed,
    /// The query panicked, or returned the quoted error. Nothing else is affected, and a remote
    /// client does not repeat it at another replica.
    #[error("the query failed: {0}")]
    QueryFailed(String),
    /// The state of this replica differs from that of a majority.
    #[error("the state of this replica differs from the others: use another replica")]
    Diverged,
    /// A rebuild was requested of a replica that does not need one.
    #[error("the state of this replica is not known to differ from that of a majority")]
    NotDiverged,
    /// A remote client sent a command that only the process of a replica may propose.
    #[error("this command is not accepted from remote clients")]
    Privileged,
    /// A state machine or a front end waited for a replica.
    #[error(
        "a state machine cannot wait for a replica, which may need this state machine to reply: \
         compute the result from its own state. Neither can a front end: poll the reply there"
    )]
    InsideStateMachine,
    /// The replica stopped.
    #[error("the replica stopped")]
    Stopped,
    /// The session was closed while the request was in flight.
    #[error("the session of this replica was closed")]
    SessionClosed,
    /// The request was executed, and its reply is not available: it is too long for a remote
    /// client, or the session table had no room to keep it for a retry.
    #[error("the request was executed, but its reply was too long to be kept or sent")]
    ReplyDropped,
    /// The state machine returned no view for a checkpoint.
    #[error("the state machine does not support checkpoints, or not at present")]
    NoCheckpoints,
    /// The checkpoint could not be written.
    #[error("the checkpoint failed: {0}")]
    CheckpointFailed(String),
    /// A checkpoint could not be read for a backup.
    #[error("the checkpoint cannot be read: {0}")]
    CheckpointUnreadable(String),
    /// The state machine is being restored.
    #[error("the state is being restored from a checkpoint: try again soon, or at another replica")]
    Restoring,
    /// The request does not consist of whole items, or of one whole group.
    #[error("a request needs whole, length-prefixed items")]
    Malformed,
    /// The request or its reply does not decode as the expected type.
    #[error(
        "the request or its reply does not decode: the client and the replicas use different \
         types, or the replicas have not activated this command yet"
    )]
    Undecodable,
    /// This member does not support the version to activate, or is offline.
    #[error("replica {0} has not reported this version of the program: upgrade and start it first")]
    NotUpgraded(NodeId),
    /// A remote client has reached a replica of another cluster than its own.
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
    /// An error message of a remote replica.
    #[error("{0}")]
    Remote(String),
}

/// A part of the log: see [`crate::Handle::read_log`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Committed {
    /// What reached the state machine, in that order, with the slots. A slot has any number of
    /// events, and is never split between two reads.
    pub events: Vec<(Slot, LogEvent)>,
    /// The slot at which the next read continues.
    pub next: Slot,
}

impl Committed {
    /// The commands among the events.
    pub fn commands(&self) -> impl Iterator<Item = (Slot, &Bytes)> {
        self.events.iter().filter_map(|(slot, event)| match event {
            LogEvent::Command(command) => Some((*slot, command)),
            _ => None,
        })
    }
}

/// Something in the log that can change a state machine.
///
/// Replicated time is the highest [`LogEvent::TimeStamp`] so far, less the highest
/// [`LogEvent::TimeSetBack`]. So a reader can repeat each expiry, from the first slot or from a
/// [`crate::View`] on.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LogEvent {
    /// A batch begins, with this stamp of its leader in milliseconds since 1970. A batch without
    /// commands is a tick. [`crate::StateMachine::advance`] is called if no earlier stamp was as
    /// high.
    TimeStamp(u64),
    /// A command that took effect.
    Command(Bytes),
    /// The milliseconds by which [`crate::Handle::reset_time`] has set the time back in total.
    TimeSetBack(u64),
    /// See [`crate::StateMachine::enter_new_cluster`]. A repetition of this cluster ID has no
    /// effect.
    NewCluster(u64),
}

/// Outcome of a command group in a session that the client numbers itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupOutcome {
    /// Applied, now or by an earlier attempt: the first reply to each command, as items. If there
    /// are fewer, the other commands were deferred (rule S7): acknowledge these, and send those
    /// again.
    Applied(Bytes),
    /// Applied by an earlier attempt whose replies were discarded: the client had acknowledged
    /// them, or the session table was full.
    Forgotten {
        /// Number of applied commands. Further ones were deferred.
        count: u32,
    },
    /// Not applied by this attempt: an earlier group of the session is missing, or the deadline of
    /// this copy has passed.
    Gap {
        /// Sequence number that the session's next command must have.
        expected: u64,
    },
    /// Not applied by this attempt, since the session is not open. An earlier attempt may have been
    /// applied.
    NoSession,
}
