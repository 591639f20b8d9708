//! Every call from a replica into the application goes through [`guard`].
//!
//! The guard turns a panic or an error into a [`Fault`]. What happens next depends on whether the
//! call could have changed the state:
//!
//! * If it could (`apply`, `advance`, `commit`, …), the state may be half updated. The replica
//!   drops the state machine, but keeps voting.
//! * If it could not (`query`, `view`, `checkpoint`, `snapshot`, …), only that request fails. The
//!   same input reaches every replica, so anything harsher would let one request stop the cluster.
//! * If it was only a hint (`prefetch`, `next_deadline_ms`, …), the replica uses a safe default.

use crate::text::{escape, is_unprintable};
use std::any::Any;
use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A panic message is truncated to this length, because it is copied into every status.
const MESSAGE_BYTES_MAX: usize = 1024;

thread_local! {
    static IS_EXECUTING: Cell<bool> = const { Cell::new(false) };
    static RUNS_REPLICAS: Cell<bool> = const { Cell::new(false) };
}

/// Why a call into the application failed.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// It panicked with this message.
    #[error("the state machine panicked: {0}")]
    Panic(String),
    /// It returned this error.
    #[error(transparent)]
    Error(io::Error),
}

impl Fault {
    /// The message may quote a client's command, and goes to logs that don't escape it.
    #[cold]
    pub(crate) fn from_error(error: io::Error) -> Self {
        let text = error.to_string();
        match text.contains(is_unprintable) {
            true => Self::Error(io::Error::new(error.kind(), escape(&text))),
            false => Self::Error(error),
        }
    }

    #[cold]
    fn from_unwind(payload: Box<dyn Any + Send>) -> Self {
        // The C API unwinds with an error to fail a method that has no `Result`.
        let payload = match payload.downcast() {
            Ok(error) => return Self::from_error(*error),
            Err(payload) => payload,
        };
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
        let text = escape(&text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)]);
        // The payload is the application's value, so its destructor can panic too.
        std::mem::forget(catch_unwind(AssertUnwindSafe(|| drop(payload))));
        Self::Panic(text)
    }
}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Error(error) => error,
            panic => Self::other(panic),
        }
    }
}

/// Calls the application. Waiting for a replica fails during the call, since it could deadlock.
///
/// # Errors
/// Fails if the call panics.
#[inline]
pub fn guard<R>(call: impl FnOnce() -> R) -> Result<R, Fault> {
    let was_executing = IS_EXECUTING.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(call));
    IS_EXECUTING.set(was_executing);
    outcome.map_err(Fault::from_unwind)
}

/// [`guard`] for a call whose errors and panics are handled alike.
pub(crate) fn guard_io<T>(call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    Ok(guard(call)?.map_err(Fault::from_error)?)
}

/// Drops one of the application's values. The panic hook reports a panicking destructor.
pub(crate) fn discard<T>(value: T) {
    let _ = guard(|| drop(value));
}

/// Whether this thread is inside a call into the application.
pub(crate) fn is_executing() -> bool {
    IS_EXECUTING.get()
}

/// Records that this thread runs a replica's event loop.
pub(crate) fn mark_replica_thread() {
    RUNS_REPLICAS.set(true);
}

/// Whether this thread may block until a replica replies.
#[must_use]
#[inline]
pub fn may_block() -> bool {
    !is_executing() && !RUNS_REPLICAS.get()
}
