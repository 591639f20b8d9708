//! The functions that start a request on a [`Queue`].

use crate::arguments::{bytes, required, string};
use crate::endpoint::Endpoint;
use crate::error::{Code, Error, Result, entry};
use crate::options::{check_address, check_id};
use crate::queue::{Event, Queue, Request, Success};
use quorate::backup::{BackupError, write_file};
use quorate::members::{Address, MemberChange};
use quorate::status::{Availability, Notification};
use quorate::{Consistency, Failure, Handle, NodeId, Reason, Slot};
use std::ffi::{c_char, c_void};
use std::fs::File;
use std::sync::Arc;

#[inline]
pub(crate) fn submit_to_any(
    queue: Option<&Queue>,
    user_data: u64,
    start: impl FnOnce(&Endpoint) -> Result<Request>,
) -> Code {
    entry(|| required(queue, "queue")?.submit(user_data, start))
}

/// Starts a request that only a replica's own queue takes.
fn submit(
    queue: Option<&Queue>,
    user_data: u64,
    start: impl FnOnce(&Handle) -> Result<Request>,
) -> Code {
    submit_to_any(queue, user_data, |endpoint| start(endpoint.replica()?.0))
}

/// A request whose completion has a number instead of a reply.
pub(crate) fn with_value<T: 'static, E: Into<Error>>(
    outcome: impl Future<Output = std::result::Result<T, E>> + Send + 'static,
    value: fn(T) -> u64,
) -> Result<Request> {
    Ok(Request::Other(Box::pin(async move {
        Ok(Success { value: value(outcome.await.map_err(E::into)?), ..Success::default() })
    })))
}

/// Creates a cluster from the members listed in the options. All of them must be running with
/// empty or restored directories. By default, this waits up to 30 s for them. `value` is 1 if the
/// cluster was created, and 0 if it already existed.
///
/// Call this once, on any one replica, when an operator asks for it. Never call it on every start,
/// because replicas that have lost their disks could then create a second cluster.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_init(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.init(), |it| it.is_new.into()))
}

/// Completes when this replica has caught up and serves requests. By default it waits as long as
/// that takes, and fails only if the replica has failed or diverged, or was stopped or removed.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_ready(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.ready(), |()| 0))
}

/// Proposes a command on any replica, or through a client. The request completes with the reply
/// from `apply` once a majority has logged the command and the replica has applied it. `value` is
/// its slot, or after a retry possibly a later one. A rejection does not wait for earlier commands.
///
/// The commands that one thread passes to this function take effect in that order, although any may
/// fail. If they depend on each other, use quorate_session_propose(). The library retries across
/// leader changes, and never applies a command twice.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_propose(
    queue: Option<&Queue>,
    command: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    submit_to_any(queue, user_data, |endpoint| {
        // SAFETY: the caller passes `size` readable bytes or NULL.
        let command = unsafe { payload(endpoint.request_bytes_max(), command, size, "command") }?;
        Ok(Request::Reply(endpoint.propose(command)))
    })
}

/// Runs a linearizable query: it sees every command that completed anywhere before this call. For
/// all queries, `value` is the newest slot that the query has seen.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_query(
    queue: Option<&Queue>,
    query: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    // SAFETY: the caller passes `size` readable bytes or NULL.
    unsafe { submit_query(queue, Consistency::Linearizable, query, size, user_data) }
}

/// Runs a query once the replica has applied `slot`, without contacting the leader. Pass the slot
/// of a command, a query or an event, from any replica, to see no older state than that.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_query_at_least(
    queue: Option<&Queue>,
    slot: u64,
    query: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    // SAFETY: the caller passes `size` readable bytes or NULL.
    unsafe { submit_query(queue, Consistency::AtLeast(Slot(slot)), query, size, user_data) }
}

/// Runs a query on the replica's current state, which may be out of date. It needs no quorum,
/// except that a restarted on-disk state may first have to be confirmed by a leader.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_query_stale(
    queue: Option<&Queue>,
    query: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    // SAFETY: the caller passes `size` readable bytes or NULL.
    unsafe { submit_query(queue, Consistency::Stale, query, size, user_data) }
}

/// # Safety
/// As for [`bytes`].
unsafe fn submit_query(
    queue: Option<&Queue>,
    consistency: Consistency,
    query: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    submit_to_any(queue, user_data, |endpoint| {
        // SAFETY: the caller has the same obligation.
        let query = unsafe { payload(endpoint.request_bytes_max(), query, size, "query") }?;
        Ok(Request::Reply(endpoint.query(query, consistency)))
    })
}

/// Like [`bytes`], but rejects an oversized request before anything copies it.
///
/// # Safety
/// As for [`bytes`].
unsafe fn payload<'a>(
    limit: usize,
    data: *const c_void,
    length: usize,
    name: &str,
) -> Result<&'a [u8]> {
    if length > limit {
        return Err(Failure::Rejected(Reason::TooLarge { length, limit }).into());
    }
    // SAFETY: the caller has the same obligation.
    unsafe { bytes(data, length, name) }
}

/// Completes when the replica has applied every command that completed before this call. `value` is
/// a slot that includes them all.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_barrier(queue: Option<&Queue>, user_data: u64) -> Code {
    submit_to_any(queue, user_data, |endpoint| Ok(Request::Reply(endpoint.barrier())))
}

/// Completes when this replica is the leader, and has applied every command from earlier leaders
/// that will take effect before its own. By default there is no timeout. `value` is a fencing
/// token, which is larger for every later leader. That includes a cluster that is restored or
/// recovered from this one, unless a majority of its clocks are behind. Tokens use all 64 bits.
///
/// A replica may only find out later that it has lost leadership, for example after its process was
/// paused. So guard every effect: use quorate_propose_as_leader(), or pass the token to the
/// external system.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_await_leadership(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| {
        let handle = handle.clone();
        with_value(async move { handle.leadership().await }, |it| it.ballot().pack())
    })
}

/// Like quorate_propose(), but the command either takes effect before any command from a later
/// leader or not at all. `token` comes from quorate_await_leadership(). These commands are not
/// ordered relative to those from quorate_propose(), even on one thread.
///
/// When the leadership ends, the request fails with QUORATE_OUTCOME_UNKNOWN if the command was
/// already in flight, and otherwise with QUORATE_NOT_LEADER.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_propose_as_leader(
    queue: Option<&Queue>,
    token: u64,
    command: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes `size` readable bytes or NULL.
        let command = unsafe { payload(handle.command_bytes_max(), command, size, "command") }?;
        let leadership = handle.try_leadership().filter(|it| it.ballot().pack() == token);
        Ok(Request::Reply(
            leadership.ok_or(Failure::Rejected(Reason::LeadershipEnded))?.propose(command),
        ))
    })
}

/// Transfers leadership to replica `id`, or to the best candidate if `id` is 0. Call this on the
/// leader. `value` is the new leader's ID.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_transfer_leadership(
    queue: Option<&Queue>,
    id: u16,
    user_data: u64,
) -> Code {
    let to = (id != 0).then_some(NodeId(id));
    submit(queue, user_data, |handle| with_value(handle.transfer(to), |it| it.0.into()))
}

/// Adds replica `id` as a voter. It must be running at `address` with an empty directory, or be a
/// learner. By default, this waits for as long as the new replica is connected and catching up. If
/// anything else blocks the change, it fails with QUORATE_OUTCOME_UNKNOWN after twice the request
/// timeout. After any failure, the replica may be left as a learner, so either call this again or
/// remove it. A replica runs one membership change at a time, and fails others with QUORATE_BUSY.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_add_member(
    queue: Option<&Queue>,
    id: u16,
    address: *const c_char,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes a string or NULL.
        let address = check_address(unsafe { string(address, "address") }?)?;
        with_value(handle.add_member(check_id(id)?, address), |_| 0)
    })
}

/// Like quorate_add_member(), but adds a learner, which applies commands and serves requests
/// without voting. This completes as soon as it is a member, however far behind it is. A voter
/// stays a voter. To promote a learner, call quorate_add_member().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_add_learner(
    queue: Option<&Queue>,
    id: u16,
    address: *const c_char,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes a string or NULL.
        let peer = check_address(unsafe { string(address, "address") }?)?.into();
        let learner = Address { node: NodeId(check_id(id)?), peer, client: String::new() };
        with_value(handle.change_member(MemberChange::Learner(learner)), |_| 0)
    })
}

/// Like quorate_add_member(), but also removes `old_id` in the same step. Pass the same ID twice to
/// re-add a replica that has lost its disk, so that it can vote again. That fails if it has not
/// lost its disk.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_replace_member(
    queue: Option<&Queue>,
    old_id: u16,
    id: u16,
    address: *const c_char,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes a string or NULL.
        let address = check_address(unsafe { string(address, "address") }?)?;
        with_value(handle.replace_member(check_id(old_id)?, check_id(id)?, address), |_| 0)
    })
}

/// Removes replica `id` from the cluster, if it is a member. Stop it afterwards.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_remove_member(queue: Option<&Queue>, id: u16, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.remove_member(check_id(id)?), |_| 0))
}

/// Checks whether this replica can be stopped without losing the quorum. It succeeds once every
/// other voter has applied a new write, is connected to all voters, and has no problem that is
/// worse than a warning. Otherwise it fails at the timeout with QUORATE_QUORUM_AT_RISK, or with
/// QUORATE_REPLICA_FAILED if this replica would not survive a restart. Call it before each step of
/// a rolling restart. It doesn't lock anything, so stop only one replica at a time. It always fails
/// for a voter in a cluster with one or two voters, and always succeeds for a learner.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_safe_to_stop(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.safe_to_stop(), |()| 0))
}

/// Makes `version` the active application version on all replicas. This cannot be undone:
/// afterwards, no replica can run a release that lacks that version. Call it on any replica, once
/// all members are upgraded and you no longer want to roll back. It also succeeds if `version` is
/// already active.
///
/// It fails with QUORATE_VERSION if a member does not support `version` or is out of contact, and
/// the error names that member. After QUORATE_OUTCOME_UNKNOWN, call it again instead of rolling
/// back.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_activate(queue: Option<&Queue>, version: u32, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.activate(version), |()| 0))
}

/// Sets replicated time back to the replicas' clocks. Call this on the leader, only if the status
/// reports that time is ahead, and only after correcting the clocks. It completes when the leader
/// has accepted the request. A leader change can lose it, so check the status, and retry if needed.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_reset_time(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.reset_time(), |()| 0))
}

/// Sets the size limit for commands and queries in the whole cluster, up to 32 MiB minus 1 KiB. A
/// length prefix of up to four bytes counts toward it. This completes when the limit is in force on
/// this replica, and the others follow as they apply the log.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_set_command_bytes_max(
    queue: Option<&Queue>,
    bytes: usize,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| with_value(handle.set_command_bytes_max(bytes), |()| 0))
}

/// Takes a checkpoint of an in-memory state now, and completes when it is durable. The replicas
/// then compare their states, and the status reports any difference. By default there is no
/// timeout. `value` is the checkpoint's slot.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_checkpoint(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.checkpoint(), |taken| taken.slot.0))
}

/// Replaces this replica's state with a peer's, if the status reports that it has diverged.
/// Otherwise it fails with QUORATE_INVALID. This completes when the rebuild has started. The
/// rebuild has finished when the status no longer reports a problem.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_rebuild(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.rebuild(), |()| 0))
}

/// Writes a backup that includes every command that completed before this call. Commands keep
/// running in the meantime. The file `path` is written atomically and durably, with mode 0600. If
/// it exists, it must be empty or an older backup of the same cluster, or this fails with
/// QUORATE_IO and keeps it. By default there is no timeout. `value` is the backup's last slot. Each
/// queue can run one backup at a time.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_backup(
    queue: Option<&Queue>,
    path: *const c_char,
    user_data: u64,
) -> Code {
    submit_to_any(queue, user_data, |endpoint| {
        let (handle, local) = endpoint.replica()?;
        // SAFETY: the caller passes a string or NULL.
        let path = unsafe { string(path, "path") }?.to_owned();
        // The working directory may have changed by the time the thread runs.
        let absolute = std::path::absolute(&path).map_err(|error| Error::file(&path, error))?;
        let permit = Arc::clone(&local.backups).try_acquire_owned().map_err(|_| {
            Error::new(
                Code::QUORATE_BUSY,
                "this queue is already writing a backup: wait for it to complete, then retry",
            )
        })?;
        let (sender, outcome) = tokio::sync::oneshot::channel();
        let handle = handle.clone();
        let run = move || {
            let write = |file: &File| Ok(handle.backup(file)?.slot.0);
            let outcome = write_file(&absolute, write).map_err(|error| match error {
                // The outcome is never unknown. The file is unchanged even if the replica finishes
                // its checkpoint.
                BackupError::Replica(Failure::Rejected(why) | Failure::Unknown(why)) => {
                    Failure::Rejected(why).into()
                }
                BackupError::Write(error) => Error::new(
                    Code::QUORATE_IO,
                    format!("cannot write the backup to {path}: {error}"),
                ),
                error => Error::file(&path, std::io::Error::other(error)),
            });
            if outcome.is_ok() {
                handle.record_backup();
            }
            drop(permit);
            let _ = sender.send(outcome);
        };
        let spawn = || quorate_ffi::thread::spawn("quorate-backup", run);
        local.cpus.for_new_threads(spawn).map_err(|error| {
            let advice = "Check the limits on threads and memory for this process";
            std::io::Error::other(format!("cannot start the backup thread: {error}. {advice}"))
        })?;
        let panicked = |_| {
            Error::new(
                Code::QUORATE_INTERNAL,
                "the backup thread panicked, which is a bug: please report it with the message on \
             stderr",
            )
        };
        with_value(async move { outcome.await.map_err(panicked)? }, |slot| slot)
    })
}

/// Completes with the next quorate_event, and never times out. Events are collected from the moment
/// the queue is created. Call this again after each completion. For the events that your state
/// machine emits, see quorate_subscribe() instead.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_next_event(queue: Option<&Queue>, user_data: u64) -> Code {
    submit_to_any(queue, user_data, |endpoint| {
        let (handle, local) = endpoint.replica()?;
        let (events, handle) = (Arc::clone(&local.events), handle.clone());
        Ok(Request::Other(Box::pin(async move {
            let mut events = events.lock().await;
            loop {
                let notification = tokio::select! {
                    biased;
                    () = handle.stopped() => return Err(Failure::Rejected(Reason::Stopped).into()),
                    Some(notification) = events.recv() => notification,
                };
                if let Some((event, value)) = event_of(notification) {
                    return Ok(Success { event, value, ..Success::default() });
                }
            }
        })))
    })
}

fn event_of(notification: Notification) -> Option<(Event, u64)> {
    use Event::*;
    Some(match notification {
        Notification::Leading(ballot) | Notification::Following(ballot) => {
            (QUORATE_EVENT_LEADER, ballot.node.0.into())
        }
        Notification::SteppedDown(_) | Notification::Leaderless => (QUORATE_EVENT_LEADER, 0),
        Notification::Configured { id, finalized: true } => (QUORATE_EVENT_MEMBERS, id),
        Notification::Availability(now) => {
            (QUORATE_EVENT_SERVING, (now == Availability::Serving).into())
        }
        Notification::Restored(slot) => (QUORATE_EVENT_RESTORED, slot.0),
        Notification::Missed(_) => (QUORATE_EVENT_MISSED, 0),
        _ => return None,
    })
}
