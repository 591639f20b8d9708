//! Carries out a [`Request`] on a replica.

use super::{Backup, Error, Reply, Request, TIME_AHEAD_MS_MIN};
use crate::members::{INIT_GRACE, Initialized, MemberChange, ReconfigurationError};
use crate::status::{PeerStatus, RoleName, Status};
use crate::{Failure, Handle, NodeId, Reason};
use quorate_replica::PortRequests;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Longer timeouts are cut to this, so that no deadline overflows.
const TIMEOUT_MAX: Duration = Duration::from_hours(365 * 24);
/// How often a replica publishes its status.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);
/// After a failed transfer, how long a successor has to look sound again. It is also the longest
/// silence of a sound one.
const SUCCESSOR_GRACE: Duration = Duration::from_secs(1);
/// How long a restored cluster has to elect a leader and to activate the newest version.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The names and principals in a list of sessions end after this many bytes. JSON may need six
/// times as much, which still fits into a reply.
const LISTED_BYTES_MAX: usize = 512 << 10;

/// Carries out `request` on `replica`, and waits up to `timeout` for its outcome.
///
/// This checks no credentials. It must run in a tokio runtime that has timers enabled. Dropping the
/// future cancels an `Init` or a `ChangeMember`, and leaves other work running.
///
/// # Errors
/// See [`Error`].
pub async fn execute(
    replica: &Handle,
    request: Request,
    timeout: Duration,
) -> Result<Reply, Error> {
    let timeout = timeout.min(TIMEOUT_MAX);
    let deadline = Instant::now() + timeout;
    let timed = &replica.with_timeout(timeout);
    match request {
        Request::Status => Ok(Reply::Status(Box::new(replica.report()))),
        Request::Health => Ok(Reply::Status(Box::new(replica.health().await?))),
        Request::Init { skip_grace } => init(replica, skip_grace, timeout).await,
        Request::ChangeMember(change) => change_member(timed, change).await,
        Request::Transfer { to } => transfer(timed, to, deadline).await,
        Request::Activate { version } => match timed.activate(version).await {
            // The operator must know for certain that a rollback is still possible.
            Err(Failure::Rejected(reason)) => Err(Error::Rejected(reason.to_string())),
            outcome => Ok(outcome.map(|()| Reply::Done)?),
        },
        Request::Checkpoint => match timeout_at(deadline, replica.checkpoint()).await {
            Ok(outcome) => Ok(Reply::Checkpoint(outcome?)),
            Err(_) => Err(Error::InProgress("the checkpoint is still being written".into())),
        },
        Request::Rebuild => rebuild(replica, deadline).await,
        Request::ResetTime => reset_time(replica, deadline).await,
        Request::Backup => Ok(Reply::Backup(Backup::start(replica))),
        Request::BackupStored => {
            replica.record_backup();
            Ok(Reply::Done)
        }
        Request::Sessions { after } => list_sessions(timed, &after).await,
        Request::EndSession { name } => end_session(timed, &name).await,
        Request::Shard { .. } | Request::Host(_) => Err(Error::Rejected(
            "this is a single replica, and not a host of shards: leave out the shard".into(),
        )),
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        use Reason::{Busy, NoLeader, NotInitialized, NotTransferred, Restoring, TimedOut};
        match failure {
            Failure::Unknown(reason)
            | Failure::Rejected(
                reason @ (Busy
                | NoLeader
                | NotInitialized(_)
                | NotTransferred(_)
                | Restoring
                | TimedOut
                | Reason::TimeNotReset),
            ) => Self::TryAgain(reason.to_string()),
            Failure::Rejected(reason) => Self::Rejected(reason.to_string()),
        }
    }
}

async fn init(replica: &Handle, skip_grace: bool, timeout: Duration) -> Result<Reply, Error> {
    let grace = if skip_grace { Duration::ZERO } else { INIT_GRACE };
    let Initialized { cluster, is_new, .. } = replica.init_with(grace, grace + timeout).await?;
    let status = replica.status();
    let newest = status.supported_versions.newest;
    if is_new && status.application_version < newest {
        // A restored cluster has to begin with its backup's version. If this fails, `quorate
        // status` tells the operator to activate the newest.
        let _ = replica.with_timeout(ACTIVATION_TIMEOUT).activate(newest).await;
    }
    Ok(Reply::Initialized { cluster, is_new })
}

/// Retrying a change is always safe, so this only rejects it if the request itself is wrong.
async fn change_member(replica: &Handle, change: MemberChange) -> Result<Reply, Error> {
    let unaddressed = change.staying().filter(|at| at.peer.is_empty()).map(|at| at.node);
    let reason = match replica.change_member(change).await {
        Ok(configuration) => return Ok(Reply::Configuration(configuration.id)),
        Err(Failure::Rejected(reason) | Failure::Unknown(reason)) => reason,
    };
    match reason {
        Reason::Members(ReconfigurationError::Unchanged) => Ok(Reply::Unchanged),
        // Only a member needs no address, so somebody has just removed this one.
        Reason::InvalidAddress(_) if let Some(node) = unaddressed => {
            Err(Error::Rejected(Reason::NotMember(node).to_string()))
        }
        Reason::Busy => {
            Err(Error::TryAgain(format!("{reason} (the limit is one membership change at a time)")))
        }
        Reason::Members(
            ReconfigurationError::Invalid(_)
            | ReconfigurationError::ProtocolTooOld { .. }
            | ReconfigurationError::UnsupportedVersion { .. }
            | ReconfigurationError::QuorumUnavailable { .. },
        )
        | Reason::NotMember(_)
        | Reason::AlreadyVoter(_)
        | Reason::InvalidAddress(_)
        | Reason::AddressTaken { .. }
        | Reason::VoterAbsent(_) => Err(Error::Rejected(reason.to_string())),
        _ => Err(Error::TryAgain(reason.to_string())),
    }
}

/// The status of `replica`, if it is the leader.
fn leader_status(replica: &Handle) -> Result<Status, Error> {
    let status = replica.status();
    match status.leader {
        _ if status.role == RoleName::Leader => Ok(status),
        Some(leader) if leader != status.node => Err(Error::NotLeader(leader)),
        _ => Err(Failure::Rejected(Reason::NoLeader).into()),
    }
}

async fn transfer(replica: &Handle, to: Option<NodeId>, deadline: Instant) -> Result<Reply, Error> {
    let status = leader_status(replica)?;
    if to == Some(status.node) {
        // This replica may have been deposed without knowing it.
        replica.barrier().await?;
        return confirm_successor(replica.leader().unwrap_or(status.node), to);
    }
    if let Some((to, members)) = to.zip(status.configuration)
        && members.voters.iter().all(|voter| voter.node != to)
    {
        let kind = if members.names(to) { "voter" } else { "member" };
        let reason = format!("replica {to} is not a {kind}, so it cannot become the leader");
        return Err(Error::Rejected(reason));
    }
    match replica.transfer(to).await {
        Err(Failure::Rejected(reason @ Reason::NotTransferred(_)))
            if lacks_successor(replica, to, deadline).await =>
        {
            Err(Error::Rejected(reason.to_string()))
        }
        outcome => confirm_successor(outcome?, to),
    }
}

/// Whether `to`, or else every other voter, stays down or unhealthy. It is then no use to retry a
/// transfer, as it would be with a successor that is only catching up.
async fn lacks_successor(replica: &Handle, to: Option<NodeId>, deadline: Instant) -> bool {
    let is_sound = |peer: &PeerStatus| {
        let silence = peer.last_contact_ms.map_or(Duration::MAX, Duration::from_millis);
        to.is_none_or(|to| to == peer.node)
            && peer.is_connected()
            && peer.healthy
            && silence < SUCCESSOR_GRACE
    };
    let deadline = deadline.min(Instant::now() + SUCCESSOR_GRACE);
    while leader_status(replica).is_ok_and(|status| !status.peers.iter().any(is_sound)) {
        if Instant::now() >= deadline {
            return true;
        }
        sleep(STATUS_INTERVAL).await;
    }
    false
}

fn confirm_successor(leader: NodeId, wanted: Option<NodeId>) -> Result<Reply, Error> {
    match wanted {
        Some(wanted) if wanted != leader => Err(Error::TryAgain(format!(
            "replica {leader} was elected instead of replica {wanted}"
        ))),
        _ => Ok(Reply::Leader(leader)),
    }
}

async fn rebuild(replica: &Handle, deadline: Instant) -> Result<Reply, Error> {
    let before = replica.status().checkpoints.received;
    replica.rebuild().await?;
    loop {
        sleep(STATUS_INTERVAL).await;
        let status = replica.status();
        if !status.diverged {
            return Ok(Reply::Rebuilt(status.checkpoints.newest_slot));
        }
        if replica.is_stopped() {
            return Err(Failure::Unknown(Reason::Stopped).into());
        }
        if Instant::now() >= deadline {
            return Err(Error::InProgress(format!(
                "{} checkpoint(s) were received from peers. Replica {} reports: {}",
                status.checkpoints.received.saturating_sub(before),
                status.node,
                status.problem.map(|problem| problem.with_hint()).unwrap_or_default()
            )));
        }
    }
}

async fn reset_time(replica: &Handle, deadline: Instant) -> Result<Reply, Error> {
    let before = leader_status(replica)?;
    if before.time_skew_ms < TIME_AHEAD_MS_MIN {
        return Ok(Reply::Done);
    }
    replica.reset_time().await?;
    loop {
        sleep(STATUS_INTERVAL).await;
        let status = replica.status();
        if status.ballot != before.ballot || status.role != RoleName::Leader || replica.is_stopped()
        {
            return Err(Error::TryAgain("the leader changed, so the reset may be lost".into()));
        }
        if status.time_skew_ms < TIME_AHEAD_MS_MIN {
            return Ok(Reply::Done);
        }
        if Instant::now() >= deadline {
            return Err(Error::InProgress("replicated time is still ahead of the clocks".into()));
        }
    }
}

async fn list_sessions(replica: &Handle, after: &str) -> Result<Reply, Error> {
    replica.barrier().await?;
    let mut sessions = replica.sessions(after).await?;
    let mut bytes = 0;
    sessions.retain(|it| {
        let has_room = bytes < LISTED_BYTES_MAX;
        bytes += it.name.len() + it.principal.as_ref().map_or(0, String::len);
        has_room
    });
    Ok(Reply::Sessions { sessions, now_ms: replica.stamp_ms() })
}

async fn end_session(replica: &Handle, name: &str) -> Result<Reply, Error> {
    replica.barrier().await?;
    // A list starts after a name, and a prefix sorts just before this one.
    let mut after = name.to_owned();
    after.pop();
    loop {
        let mut sessions = replica.sessions(&after).await?;
        if let Some(session) = sessions.iter().find(|it| it.name == name) {
            replica.end_session(session).await?;
            return Ok(Reply::SessionEnded(session.clone()));
        }
        let Some(last) = sessions.pop().filter(|last| *last.name < *name) else {
            return Err(Error::Rejected(format!(
                "no open session is named `{}`: `quorate sessions list` shows the names",
                crate::escape(name)
            )));
        };
        after = last.name;
    }
}
