//! A client's named sessions.

use crate::arguments::{bytes, output, required, string};
use crate::context::Ended;
use crate::error::{Code, Error, Result, entry, free, reject_in_callback, unless_inherited};
use crate::queue::{Queue, Request};
use crate::requests::{submit_to_any, with_value};
use quorate::{Failure, Reason};
use std::ffi::{c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{self, Waker};
use std::time::{Duration, Instant};

/// A stream of commands that the state machine knows by name.
///
/// The commands that take effect are always the first ones that you proposed, without a gap. So you
/// can send "cancel A" and "place B" without waiting in between, and B is never placed while A
/// stands. When a command fails, the session ends, and all later commands fail too.
///
/// A session's requests may complete on any queue, so one queue can serve many sessions.
pub struct Session {
    /// `None` if a command was refused before the session was open, so that it must never open.
    opened: Arc<OnceLock<Option<quorate::Session>>>,
    /// The ID of the process that has created it.
    process: u32,
}

fn not_open() -> Error {
    Error::invalid(
        "the session is not open: wait until quorate_session_open() has completed successfully \
         before you use it",
    )
}

fn opened(session: Option<&Session>) -> Result<&quorate::Session> {
    required(session, "session")?.opened.get().and_then(Option::as_ref).ok_or_else(not_open)
}

fn submit(
    queue: Option<&Queue>,
    session: Option<&Session>,
    user_data: u64,
    start: impl FnOnce(&quorate::Session) -> Result<Request>,
) -> Code {
    submit_to_any(queue, user_data, |_| start(opened(session)?))
}

/// Opens a session through the queue's client, and ends any earlier one with this `name`, in
/// whichever process. It fails if that one has another principal. The name has 1 to 256 bytes. This
/// stores the handle in `session` at once, and you must free it whatever the outcome. Use it once
/// the request has completed successfully. `value` is the session's ID.
///
/// The client renews the session in the background. If your process dies, freezes or loses its
/// network for `ttl_ms`, which must be at least 50, the session ends. Elections and outages of the
/// cluster don't expire it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_session_open(
    queue: Option<&Queue>,
    name: *const c_char,
    ttl_ms: u64,
    user_data: u64,
    session: Option<&mut MaybeUninit<Option<Box<Session>>>>,
) -> Code {
    entry(|| {
        let session = output(session, "session")?;
        // SAFETY: the caller passes a string or NULL.
        let name = unsafe { string(name, "name") }?;
        let opened = Arc::<OnceLock<_>>::default();
        let handle = Box::new(Session { opened: Arc::clone(&opened), process: std::process::id() });
        required(queue, "queue")?.submit(user_data, |endpoint| {
            let opening = endpoint.client()?.open_session(name, Duration::from_millis(ttl_ms));
            let open = async move {
                let session = opening.await?;
                let id = session.id();
                // By now it has ended any earlier session of its name, so this is no rejection.
                let why = "a command was proposed before it was open, so it was closed again";
                let early = |_| Error::from(Failure::Unknown(Reason::InvalidSession(why.into())));
                opened.set(Some(session)).map(|()| id).map_err(early)
            };
            with_value(open, |id| id)
        })?;
        *session = Some(handle);
        Ok(())
    })
}

/// Returns the ID that the state machine sees, or 0 if the session was never opened. It is higher
/// than that of every earlier session, so other systems can use it to fence off a former holder of
/// a lock.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_id(session: Option<&Session>) -> u64 {
    opened(session).map_or(0, quorate::Session::id)
}

/// Returns a slot shortly before the session was opened, or 0 if it never was. Subscribe from
/// quorate_position_after() with this slot to get all events that the session causes.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_slot(session: Option<&Session>) -> u64 {
    opened(session).map_or(0, |session| session.slot().0)
}

/// Like quorate_propose(), but the command only takes effect if all of the session's earlier ones
/// have. Any error ends the session, whether this call returns it or the completion has it. The one
/// exception is a command that has taken effect, but whose reply was lost or too large to keep.
///
/// The command is never refused as busy, even by a full queue. If the session has 32,768 commands
/// or 64 MiB in flight, this call blocks until there is room. To avoid that in an event loop, check
/// quorate_session_has_room() first.
///
/// Unless the queue has a timeout of its own, the command only times out once the session has had
/// no reply at all for the client's `timeout`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_session_propose(
    queue: Option<&Queue>,
    session: Option<&Session>,
    command: *const c_void,
    size: usize,
    user_data: u64,
) -> Code {
    entry(|| {
        let opened = required(session, "session")?.opened.get_or_init(|| None);
        let session = opened.as_ref().ok_or_else(not_open)?;
        let propose = || {
            let queue = required(queue, "queue")?;
            reject_in_callback()?;
            // SAFETY: the caller passes `size` readable bytes or NULL.
            let command = unsafe { bytes(command, size, "command") }?;
            // This may block, so the queue must not be locked meanwhile.
            let pending = match queue.timeout() {
                Some(timeout) => session.with_timeout(timeout).propose(command),
                None => session.propose(command),
            };
            queue.adopt(user_data, pending);
            Ok(())
        };
        // Otherwise the next command would leave a gap.
        propose().inspect_err(|_| drop(session.close()))
    })
}

/// Returns 1 if quorate_session_propose() would not block now, even if it would fail. If it returns
/// 0, wait with quorate_session_await_room().
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_has_room(session: Option<&Session>) -> c_int {
    let Ok(session) = opened(session) else { return 1 };
    pin!(session.room()).poll(&mut task::Context::from_waker(Waker::noop())).is_ready().into()
}

/// Completes when quorate_session_propose() would not block.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_await_room(
    queue: Option<&Queue>,
    session: Option<&Session>,
    user_data: u64,
) -> Code {
    submit(queue, session, user_data, |session| with_value(session.room(), |()| 0))
}

/// Completes when the client learns that the session has ended, or stops renewing it, and never
/// times out. `value` is a quorate_ended.
///
/// A client that cannot reach the cluster learns nothing, although its session may have expired. So
/// the holder of a lock should use quorate_session_await_doubt() instead.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_await_end(
    queue: Option<&Queue>,
    session: Option<&Session>,
    user_data: u64,
) -> Code {
    submit(queue, session, user_data, |it| with_value(it.ended(), |why| Ended::from(why) as u64))
}

/// Returns for how many more milliseconds the session cannot expire. Each confirmed renewal extends
/// that time. It is 0 if the session is in doubt, is known to have ended, or was never opened.
///
/// A session can still be fenced or revoked sooner. Your process can also pause right after this
/// call, so have other systems check the session's ID.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_certain_for_ms(session: Option<&Session>) -> u64 {
    let Ok(session) = opened(session) else { return 0 };
    let left = session.certain_until().saturating_duration_since(Instant::now());
    left.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Completes once quorate_session_certain_for_ms() has run out: before the session can expire, or
/// when the client learns of its end. Stop acting as the holder of its locks then. It never times
/// out.
///
/// The client keeps trying, and an outage expires no session. So this one may well be certain again
/// later, and you can call this again.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_await_doubt(
    queue: Option<&Queue>,
    session: Option<&Session>,
    user_data: u64,
) -> Code {
    submit(queue, session, user_data, |session| with_value(session.in_doubt(), |()| 0))
}

/// Ends the session after its outstanding commands. This completes when the state machine has been
/// told, after which none of the session's commands can take effect. It fails if a command has
/// failed, or if the cluster does not confirm the end within the client's timeout.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_close(
    queue: Option<&Queue>,
    session: Option<&Session>,
    user_data: u64,
) -> Code {
    submit(queue, session, user_data, |session| with_value(session.close(), |()| 0))
}

/// Frees the handle, and closes the session in the background, after its outstanding commands.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_session_free(session: Option<Box<Session>>) {
    free(session.and_then(|session| unless_inherited(session, |it| it.process)));
}
