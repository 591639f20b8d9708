//! The functions that start a request on a [`Queue`].

use crate::arguments::{bytes, required, string};
use crate::error::{Code, Error, Result, entry};
use crate::options::{check_address, check_id};
use crate::queue::{Event, Queue, Request, Success};
use quorate::backup::BackupError;
use quorate::status::{Availability, Notification};
use quorate::{Consistency, Failure, Handle, NodeId, Reason};
use std::ffi::{c_char, c_void};
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

#[inline]
fn submit(
    queue: Option<&Queue>,
    user_data: u64,
    start: impl FnOnce(&Handle) -> Result<Request>,
) -> Code {
    entry(|| required(queue, "queue")?.submit(user_data, start))
}

/// A request whose completion has a number instead of a reply.
fn with_value<T: 'static, E: Into<Error>>(
    outcome: impl Future<Output = std::result::Result<T, E>> + Send + 'static,
    value: fn(T) -> u64,
) -> Result<Request> {
    Ok(Request::Other(Box::pin(async move {
        Ok(Success { value: value(outcome.await.map_err(E::into)?), ..Success::default() })
    })))
}

/// Creates a cluster from the members listed in the options. All of them must be running, and this
/// waits up to 30 s for them. `value` is 1 if the cluster was created, and 0 if it already existed.
///
/// Call this once, on any one replica, when an operator asks for it. Never call it on every start,
/// because replicas that have lost their disks could then create a second cluster.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_init(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.init(), |it| it.is_new.into()))
}

/// Completes when this replica has caught up and serves requests. By default it waits as long as
/// that takes, and fails only if the replica has failed, was stopped or was removed.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_ready(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.ready(), |()| 0))
}

/// Proposes a command on any replica. The request completes with the reply from `apply` once a
/// majority has logged the command. Commands from one thread are applied in the order in which they
/// were proposed. The library retries across leader changes, and never applies a command twice.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_propose(
    queue: Option<&Queue>,
    command: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes `size` readable bytes or NULL.
        Ok(Request::Command(handle.propose(unsafe { payload(handle, command, size, "command") }?)))
    })
}

/// Runs a linearizable query: it sees every command that completed anywhere before this call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_query(
    queue: Option<&Queue>,
    query: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes `size` readable bytes or NULL.
        let query = unsafe { payload(handle, query, size, "query") }?;
        Ok(Request::Reply(handle.query(query, Consistency::Linearizable)))
    })
}

/// Runs a query on this replica's current state, which may be out of date. It needs no quorum.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_query_stale(
    queue: Option<&Queue>,
    query: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes `size` readable bytes or NULL.
        let query = unsafe { payload(handle, query, size, "query") }?;
        Ok(Request::Reply(handle.query(query, Consistency::Stale)))
    })
}

/// Like [`bytes`], but rejects an oversized request before anything copies it.
///
/// # Safety
/// As for [`bytes`].
unsafe fn payload<'a>(
    handle: &Handle,
    data: *const c_void,
    length: usize,
    name: &str,
) -> Result<&'a [u8]> {
    let limit = handle.command_bytes_max();
    if length > limit {
        return Err(Failure::Rejected(Reason::TooLarge { length, limit }).into());
    }
    // SAFETY: the caller has the same obligation.
    unsafe { bytes(data, length, name) }
}

/// Completes when this replica has applied every command that completed before this call.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_barrier(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| Ok(Request::Reply(handle.barrier())))
}

/// Completes when this replica is the leader, and never times out. `value` is a fencing token,
/// which is larger for every later leader of this cluster.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_await_leadership(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| {
        let handle = handle.clone();
        with_value(async move { handle.leadership().await }, |it| it.ballot().pack())
    })
}

/// Like quorate_propose(), but the command either takes effect before any command from a later
/// leader or not at all. `token` comes from quorate_await_leadership().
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
        let command = unsafe { payload(handle, command, size, "command") }?;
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

/// Adds replica `id` as a voter. It must be running at `address` with an empty directory. By
/// default, this waits for as long as the new replica is catching up. If the request fails, the
/// replica may be left as a learner, so either call this again or remove it.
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

/// Like quorate_add_member(), but also removes `old_id` in the same step. Pass the same ID twice to
/// re-add a replica that has lost its disk, so that it can vote again.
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

/// Checks whether this replica can be stopped without losing the quorum. It succeeds once a quorum
/// of the other voters has shown that it can commit a write, and otherwise fails with
/// QUORATE_QUORUM_AT_RISK at the timeout. Call it before each step of a rolling restart. It doesn't
/// lock anything, so stop only one replica at a time. It always fails with one or two voters.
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
/// reports that time is ahead, and only after correcting the clocks.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_reset_time(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| with_value(handle.reset_time(), |()| 0))
}

/// Writes a backup that includes every command that completed before this call. Commands keep
/// running in the meantime. The file `path` is replaced atomically and durably, with mode 0600. By
/// default there is no timeout. `value` is the backup's last slot. Each queue can run one backup at
/// a time.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_backup(
    queue: Option<&Queue>,
    path: *const c_char,
    user_data: u64,
) -> Code {
    submit(queue, user_data, |handle| {
        // SAFETY: the caller passes a string or NULL.
        let path = unsafe { string(path, "path") }?.to_owned();
        // The working directory may have changed by the time the thread runs.
        let absolute = std::path::absolute(&path).map_err(|error| Error::file(&path, error))?;
        let queue = required(queue, "queue")?;
        let permit = Arc::clone(&queue.backups).try_acquire_owned().map_err(|_| {
            Error::new(
                Code::QUORATE_BUSY,
                "this queue is already writing a backup: wait for it to complete, then retry",
            )
        })?;
        let (sender, outcome) = tokio::sync::oneshot::channel();
        let handle = handle.clone();
        let run = move || {
            let outcome = write_backup(&handle, &absolute).map_err(|error| match error {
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
            drop(permit);
            let _ = sender.send(outcome);
        };
        let spawn = || quorate_ffi::thread::spawn("quorate-backup", run);
        queue.cpus.for_new_threads(spawn).map_err(|error| {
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

fn write_backup(handle: &Handle, path: &Path) -> std::result::Result<u64, BackupError> {
    // The rename would replace a device or a pipe instead of writing to it.
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        let why = "it exists, but is not a regular file; choose another path";
        return Err(std::io::Error::other(why).into());
    }
    let partial = path.with_added_extension(format!("{:x}.partial", quorate::random()));
    let file = File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
    let outcome = handle.backup(&file).and_then(|taken| {
        file.sync_all()?;
        fs::rename(&partial, path)?;
        File::open(path.with_file_name("."))?.sync_all()?;
        Ok(taken.slot.0)
    });
    outcome.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Completes with the next quorate_event, and never times out. Events are collected from the moment
/// the queue is created. Call this again after each completion.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_next_event(queue: Option<&Queue>, user_data: u64) -> Code {
    submit(queue, user_data, |handle| {
        let (events, handle) = (Arc::clone(&required(queue, "queue")?.events), handle.clone());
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
