//! Error codes, and the wrappers for crossing the language boundary: [`entry`] for calls from C,
//! and [`callback`] for calls into C.

use crate::arguments::c_string;
use quorate::repair::RecoverError;
use quorate::{Failure, Reason, StartError};
use std::cell::{Cell, RefCell};
use std::ffi::{CString, c_char, c_int};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The result of a call or a request. These numbers never change, but new ones may be added.
/// After any error except QUORATE_OUTCOME_UNKNOWN and QUORATE_INTERNAL, the request has had no
/// effect and never will, so it is safe to retry.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Default)]
#[allow(non_camel_case_types, reason = "these are the names in C")]
pub enum Code {
    #[default]
    QUORATE_OK = 0,
    /// The request may have taken effect, or may still do so. A query alone cannot tell you which,
    /// because a command may commit just after it. To find out, wait until the command's timeout
    /// has passed, complete any other command, and only then query the state. If the first command
    /// has not taken effect by then, it never will.
    QUORATE_OUTCOME_UNKNOWN = 1,
    /// An argument or an option is invalid, the call is not allowed inside a callback, or a
    /// repair does not apply to this replica.
    QUORATE_INVALID = 2,
    /// A file, socket, device or backup could not be used.
    QUORATE_IO = 3,
    /// The queue is full, the replica is overloaded, or a conflicting admin request is still
    /// running. Poll for completions, then retry.
    QUORATE_BUSY = 4,
    /// The request exceeds the cluster's size limit, or an event or a query's answer is too
    /// large for a client. See quorate_set_command_bytes_max().
    QUORATE_TOO_LARGE = 5,
    /// The request could not be served in time, for example because there is no quorum, or because
    /// a client cannot connect.
    QUORATE_UNAVAILABLE = 6,
    /// The replica has not joined a cluster yet. See quorate_init().
    QUORATE_NO_CLUSTER = 7,
    /// This replica is not the leader that the request needs, or leadership could not be
    /// transferred.
    QUORATE_NOT_LEADER = 8,
    /// Your `query` callback failed. The replica is unaffected.
    QUORATE_QUERY_FAILED = 9,
    /// This replica's log or state machine has failed, its state has diverged, or its data
    /// directory was deleted. Use another replica, and check quorate_status() for the cause.
    QUORATE_REPLICA_FAILED = 10,
    /// The replica was stopped, or the client was closed.
    QUORATE_STOPPED = 11,
    /// The membership change is not possible, or this replica was removed.
    QUORATE_MEMBERSHIP = 12,
    /// Stopping this replica now would leave no quorum.
    QUORATE_QUORUM_AT_RISK = 13,
    /// A bug in Quorate. Please report it.
    QUORATE_INTERNAL = 14,
    /// The application version cannot be activated, or this binary does not support the version
    /// that its replica needs, or the cluster's protocol is too old for sessions and events.
    QUORATE_VERSION = 15,
    /// The session has ended, or could not be opened. Open a new one.
    QUORATE_SESSION_ENDED = 16,
    /// The feed's next event is no longer retained. See quorate_feed_resume_position().
    QUORATE_EVENTS_TRIMMED = 17,
    /// A restore or a recovery may have undone events before the feed's position. See
    /// quorate_feed_resume_position().
    QUORATE_EVENTS_UNDONE = 18,
    /// The feed's position is from another cluster.
    QUORATE_FOREIGN_POSITION = 19,
    /// The client has reached another cluster than its own. After a restore or a recovery, create a
    /// new client.
    QUORATE_WRONG_CLUSTER = 20,
    /// The application does not allow this client to subscribe to the topic.
    QUORATE_FORBIDDEN = 21,
}

pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) message: CString,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn new(code: Code, message: impl AsRef<str>) -> Self {
        Self { code, message: c_string(message.as_ref()) }
    }

    pub(crate) fn invalid(message: impl AsRef<str>) -> Self {
        Self::new(Code::QUORATE_INVALID, message)
    }

    pub(crate) fn file(path: &str, error: io::Error) -> Self {
        Self::new(Code::QUORATE_IO, format!("{path}: {error}"))
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::new(Code::QUORATE_IO, error.to_string())
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        use Reason::*;
        let code = match &failure {
            Failure::Unknown(_) => Code::QUORATE_OUTCOME_UNKNOWN,
            Failure::Rejected(reason) => match reason {
                Busy => Code::QUORATE_BUSY,
                TooLarge { .. } | ReplyDropped => Code::QUORATE_TOO_LARGE,
                NoCluster | NotInitialized(_) => Code::QUORATE_NO_CLUSTER,
                LeadershipEnded | NotTransferred(_) | TimeNotReset => Code::QUORATE_NOT_LEADER,
                QueryFailed(_) => Code::QUORATE_QUERY_FAILED,
                LogFailed | NotDurable | Retired | StateMachineFailed | Diverged
                | ReplayDiffers(_) | Unhealthy(_) => Code::QUORATE_REPLICA_FAILED,
                NotDiverged | InvalidAddress(_) | InvalidSession(_) | Privileged | Undecodable
                | WrongType(_) => Code::QUORATE_INVALID,
                Forbidden => Code::QUORATE_FORBIDDEN,
                Stopped => Code::QUORATE_STOPPED,
                Members(_)
                | NotMember(_)
                | AlreadyVoter(_)
                | VoterAbsent(_)
                | AddressTaken { .. } => Code::QUORATE_MEMBERSHIP,
                NotUpgraded { .. }
                | VersionsUnknown(_)
                | NewerVersionActive(_)
                | UnsupportedVersion(_)
                | ProtocolTooOld => Code::QUORATE_VERSION,
                SessionEnded(_) => Code::QUORATE_SESSION_ENDED,
                EventsTrimmed { .. } => Code::QUORATE_EVENTS_TRIMMED,
                EventsUndone { .. } => Code::QUORATE_EVENTS_UNDONE,
                ForeignPosition => Code::QUORATE_FOREIGN_POSITION,
                WrongCluster { .. } => Code::QUORATE_WRONG_CLUSTER,
                QuorumAtRisk { .. } => Code::QUORATE_QUORUM_AT_RISK,
                LogFull(_) | CheckpointFailed(_) | CheckpointUnreadable(_) => Code::QUORATE_IO,
                _ => Code::QUORATE_UNAVAILABLE,
            },
        };
        Self::new(code, failure.to_string())
    }
}

impl From<RecoverError> for Error {
    fn from(error: RecoverError) -> Self {
        use RecoverError::*;
        let code = match error {
            Open(_) | Log { .. } | Checkpoints { .. } => Code::QUORATE_IO,
            _ => Code::QUORATE_INVALID,
        };
        Self::new(code, error.to_string())
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        match error {
            // The library's own message refers to Rust methods, which would not help a C
            // programmer.
            StartError::Options(error) if error.option == "secret" => Self::invalid(
                "a replica that listens on a non-loopback address needs the option `secret` \
                 (generate one with `openssl rand -hex 32`), `tls_certificate` or \
                 `trusted_network`",
            ),
            StartError::Options(error)
            | StartError::Node(quorate::errors::NodeError::Options(error)) => {
                Self::invalid(error.message)
            }
            StartError::Node(quorate::errors::NodeError::Application(error)) => {
                Self::invalid(error.to_string())
            }
            StartError::Node(quorate::errors::NodeError::UnsupportedVersion(error)) => {
                Self::new(Code::QUORATE_VERSION, error.to_string())
            }
            error => {
                let mut message = error.to_string();
                let causes =
                    std::iter::successors(std::error::Error::source(&error), |it| it.source());
                for cause in causes.map(ToString::to_string) {
                    if !message.contains(&cause) {
                        message = format!("{message}: {cause}");
                    }
                }
                Self::new(Code::QUORATE_IO, message)
            }
        }
    }
}

// Access `LAST_ERROR` and `CALLBACK_ERROR` only through `try_with`, because C may call us from
// `atexit` or a static destructor while they are being destroyed.
thread_local! {
    static LAST_ERROR: RefCell<CString> = RefCell::default();
    static CALLBACK_ERROR: Cell<Option<String>> = const { Cell::new(None) };
    static RUNNING: Cell<Option<Access>> = const { Cell::new(None) };
}

/// What a callback may do to the replicated state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// It runs as a part of a committed slot, so it may emit events and act on sessions.
    Effects,
    NoEffects,
}

/// Whether this thread is inside a callback with [`Access::Effects`].
pub(crate) fn may_have_effects() -> bool {
    RUNNING.get() == Some(Access::Effects)
}

/// Runs the body of an exported function, and catches any panic.
#[inline]
pub(crate) fn entry(body: impl FnOnce() -> Result<()>) -> Code {
    let panicked = |_| {
        Err(Error::new(
            Code::QUORATE_INTERNAL,
            "Quorate panicked, which is a bug: please report it with the message on stderr",
        ))
    };
    let Err(error) = catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(panicked) else {
        return Code::QUORATE_OK;
    };
    let _ = LAST_ERROR.try_with(|last| last.replace(error.message));
    error.code
}

/// Drops `value` for an exported `*_free` function, so that no panic unwinds into C.
pub(crate) fn free<T>(value: T) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(value)));
}

/// Returns `handle`, or leaks it if this process has inherited it through fork(). A child lacks the
/// threads that a destructor would wait for, and shares its sockets and files with the parent.
pub(crate) fn unless_inherited<T>(handle: Box<T>, creator: fn(&T) -> u32) -> Option<Box<T>> {
    if creator(&handle) != std::process::id() {
        Box::leak(handle);
        return None;
    }
    Some(handle)
}

pub(crate) fn reject_in_callback() -> Result<()> {
    if RUNNING.get().is_some() {
        return Err(Error::invalid(
            "this function cannot be called from a callback, because it could deadlock: call it \
             from one of your own threads",
        ));
    }
    Ok(())
}

/// Calls into C, and marks this thread for [`reject_in_callback`] meanwhile.
#[inline]
pub(crate) fn callback<R>(call: impl FnOnce() -> R) -> R {
    callback_with(Access::NoEffects, call)
}

#[inline]
fn callback_with<R>(access: Access, call: impl FnOnce() -> R) -> R {
    let outer = RUNNING.replace(Some(access));
    let returned = call();
    RUNNING.set(outer);
    returned
}

/// Calls a C function that returns 0 on success.
#[inline]
pub(crate) fn fallible(name: &str, call: impl FnOnce() -> c_int) -> io::Result<()> {
    fallible_with(Access::NoEffects, name, call)
}

#[inline]
pub(crate) fn fallible_with(
    access: Access,
    name: &str,
    call: impl FnOnce() -> c_int,
) -> io::Result<()> {
    let cause = match callback_with(access, call) {
        0 => return Ok(()),
        FAILED if let Ok(Some(message)) = CALLBACK_ERROR.try_with(Cell::take) => message,
        errno @ 1.. => io::Error::from_raw_os_error(errno).to_string(),
        other => format!("it returned {other}"),
    };
    Err(io::Error::other(format!("the `{name}` callback failed: {cause}")))
}

/// cbindgen:ignore
const FAILED: c_int = c_int::MIN;

/// Returns the error message for the last failed call on this thread. The text is never NULL, and
/// stays valid until another call fails on this thread. Its wording may change, so base your error
/// handling on the code.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_last_error() -> *const c_char {
    LAST_ERROR.try_with(|last| last.borrow().as_ptr()).unwrap_or(c"".as_ptr())
}

/// Fails a callback with a message for the status and the logs: `return quorate_fail("why");`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_fail(message: *const c_char) -> c_int {
    entry(|| {
        let message = if message.is_null() { c"no message".as_ptr() } else { message };
        // SAFETY: the caller passes a string or NULL, and NULL was replaced.
        let message = unsafe { std::ffi::CStr::from_ptr(message) }.to_string_lossy();
        let _ = CALLBACK_ERROR.try_with(|error| error.set(Some(message.into())));
        Ok(())
    });
    FAILED
}
