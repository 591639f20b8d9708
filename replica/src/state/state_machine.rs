//! [`StateMachine`]: the interface that applications implement.

use crate::checkpoint::view::CheckpointView;
use crate::state::extensions::Extensions;
use bytes::BytesMut;
use quorate_consensus::Slot;
use std::cell::Cell;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The slot and the time at which a command or query runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Context {
    /// Slot of the command; for a query, the newest applied slot.
    pub slot: Slot,
    /// Milliseconds since 1970. For a command, the leader's time stamp for its batch: the same on
    /// every replica, and it decreases only by [`crate::Handle::reset_time`]. For a query, the same
    /// time as this replica continues it from the newest time stamp; only for display.
    pub time_ms: u64,
    /// Size that the reply should not exceed, the same on every replica and for every request. A
    /// longer one still reaches a caller in this process. A remote client gets
    /// [`crate::Reason::ReplyDropped`], although the command has taken effect.
    pub reply_bytes_max: usize,
}

/// See [`Context::reply_bytes_max`].
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// The replicated state machine. Every replica applies the same commands in the same order, so it
/// must be deterministic: no clocks, no randomness, no iteration in hash order that affects a
/// reply. Its state is in memory: each start applies the log again, from the newest checkpoint on.
/// For a state on disk, implement [`crate::DurableStateMachine`] instead.
///
/// While a method runs, the replica continues to vote and to send heartbeats, but it answers no
/// other command or query. Methods must not wait for a replica: [`crate::Pending::wait`] fails at
/// once here. After a panic in a command the replica executes nothing more until its restart, and
/// [`crate::Status::problem`] names the command.
pub trait StateMachine: Sized + Send + 'static {
    /// The further traits that the replica calls: for timers, large reads and more.
    const EXTENSIONS: Extensions<Self> = Extensions::NONE;

    /// Applies a committed command and appends the reply. This state sees each command exactly
    /// once. An invalid command gets an error reply in the application's own format.
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut);

    /// Runs a short read-only query and appends the reply. For a long one see [`crate::Views`].
    ///
    /// Commands wait while it runs, and then go first for as long as it took. A query is not run if
    /// its caller has dropped the [`crate::Pending`], or if its timeout has passed. A panic fails
    /// this query alone, with [`crate::Reason::QueryFailed`]: the method must therefore change
    /// nothing, also not through a lock or a cell.
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut);

    /// Returns a view of the current state for a checkpoint. Commands wait until this returns:
    /// share the data (`Arc`, a persistent structure) instead of copying it. Another thread
    /// serializes the view while commands change the state.
    ///
    /// `None` declines this checkpoint, and a panic fails it; the replica continues, and asks again
    /// after 10 s or with the next request. Without checkpoints the log is never trimmed, and a
    /// replica that lost its disk replays all of it.
    fn checkpoint(&self) -> Option<CheckpointView> {
        None
    }

    /// Replaces the whole state by that of a checkpoint. The stream ends where the view has
    /// ended; its integrity is already verified. Called on another thread, while no other method
    /// is called. It may drop the old state first: after an error only another `restore` follows.
    ///
    /// # Errors
    /// When the format is not supported, for example one of a newer version. The replica then tries
    /// an older checkpoint, and finally stops voting.
    fn restore(&mut self, _image: &mut dyn Read) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this state machine has no checkpoints"))
    }
}

/// The first bytes of a command, and its length.
pub(crate) fn describe_bytes(command: &[u8]) -> String {
    let shown = command[..command.len().min(40)].escape_ascii();
    format!("\"{shown}\" ({} bytes)", command.len())
}

thread_local! {
    static IS_EXECUTING: Cell<bool> = const { Cell::new(false) };
    static RUNS_REPLICAS: Cell<bool> = const { Cell::new(false) };
}

/// Runs methods of a state machine on this thread.
pub(crate) fn enter<R>(run: impl FnOnce() -> R) -> R {
    IS_EXECUTING.set(true);
    let returned = run();
    IS_EXECUTING.set(false);
    returned
}

/// The message of a panic in the application's code.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Panic(String);

/// Calls the application's code, and returns a panic as an error.
pub(crate) fn catch<R>(call: impl FnOnce() -> R) -> Result<R, Panic> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        Panic(text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic").to_owned())
    })
}

/// The same for code that can fail.
pub(crate) fn catch_io<T>(call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let panicked = |panic| Err(io::Error::other(format!("the state machine panicked: {panic}")));
    catch(call).unwrap_or_else(panicked)
}

/// Whether a method of a state machine calls on this thread. To wait for a replica here could take
/// forever.
pub(crate) fn is_executing() -> bool {
    IS_EXECUTING.get()
}

/// This thread runs the turns of replicas, and their front end.
pub(crate) fn mark_replica_thread() {
    RUNS_REPLICAS.set(true);
}

/// Whether this thread may block until a replica replies.
pub(crate) fn may_block() -> bool {
    !is_executing() && !RUNS_REPLICAS.get()
}

/// Placeholder for a state machine that the checkpoint worker is restoring.
pub(crate) struct Absent;

impl StateMachine for Absent {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        unreachable!("no command is applied while the state machine is restored")
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {
        unreachable!("no query runs while the state machine is restored")
    }
}
