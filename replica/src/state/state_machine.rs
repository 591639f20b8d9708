//! [`StateMachine`]: the interface that applications implement.

use crate::state::durable::Durable;
use bytes::{Bytes, BytesMut};
use quorate_consensus::Slot;
use std::cell::Cell;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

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
pub trait StateMachine: Send + 'static {
    /// Applies a committed command and appends the reply. This state sees each command exactly
    /// once. An invalid command gets an error reply in the application's own format.
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut);

    /// Called instead of [`StateMachine::apply`] for a command of at least 256 KiB that fills seven
    /// eighths of its log entry. The state machine may keep it instead of a copy: it shares the
    /// buffer in which the entry was received, which has at most twice the entry's size.
    fn apply_shared(&mut self, context: &Context, command: Bytes, reply: &mut BytesMut) {
        self.apply(context, &command, reply);
    }

    /// Called with the next commands before [`StateMachine::apply`] gets them one by one. A state
    /// machine with a large state can read here what they will need: the processor then waits for
    /// memory once instead of once per command. Not called for a lone command.
    fn prepare(&self, _commands: &[&[u8]]) {}

    /// The same before [`StateMachine::query`].
    fn prepare_queries(&self, _queries: &[&[u8]]) {}

    /// Runs a read-only query and appends the reply.
    ///
    /// Commands wait while it runs, and then go first for as long as it took. A query is not run if
    /// its caller has dropped the [`crate::Pending`], or if its timeout has passed. A panic fails
    /// this query alone, with [`crate::Reason::QueryFailed`]: the method must therefore change
    /// nothing, also not through a lock or a cell.
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut);

    /// The work of the last command or query, as the time that it takes on a typical machine.
    ///
    /// A batch ends when its commands have had 40 ms, as it does after long replies, and the others
    /// follow in later ones. So many large commands do not become one log entry that occupies every
    /// replica for minutes, and again at each restart. For a command the result **must be the same
    /// on every replica**: count steps, and never read a clock.
    fn last_work(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns a function that describes a command to the operator, for example if it takes long.
    /// By default it shows the first bytes.
    fn describe(&self) -> fn(&[u8]) -> String {
        describe_bytes
    }

    /// Returns a function that recognizes commands which only this process may propose. A group of
    /// a remote client that contains one is rejected with [`crate::Reason::Privileged`], and never
    /// enters the log. The commands of that client wait until the privileged one has timed out.
    fn privileged(&self) -> fn(&[u8]) -> bool {
        |_| false
    }

    /// Returns a function that recognizes commands for [`StateMachine::resolve`]. Called once.
    ///
    /// The leader holds back a batch with such a command until it has applied all earlier ones. So
    /// only one of these batches is in flight at a time.
    fn unresolved(&self) -> Option<fn(&[u8]) -> bool> {
        None
    }

    /// Replaces commands before the leader proposes them, for example a script by its effects. Only
    /// the leader calls this, so it need not be deterministic. **It must leave the state as it
    /// was.**
    ///
    /// `commands` are those of the next batch that are due, in order. This state is the one before
    /// them, and before [`StateMachine::advance`] to the time of `context`. The result has the
    /// replacement of each command, or `None`; it may end early. All replacements together may be
    /// `room` bytes longer than their commands, which is about 1 GiB. A batch that grows by more
    /// than the limit on commands spans several slots, and is applied in the last one. Readers of
    /// the log then get its commands as they were proposed.
    ///
    /// If the batch is committed, every replica applies exactly these commands, in this order, to
    /// this state, at the time of `context`. Long replies or much work may end the
    /// batch early; its other commands are then passed here again with a later one. So a
    /// replacement always meets the state that the commands before it have left, and need not check
    /// that.
    ///
    /// A command may also reach `apply` without being replaced: all of them do if the replacements
    /// exceed `room`, and so do those behind [`StateMachine::enter_new_cluster`] or
    /// [`StateMachine::set_time_back`] in the same batch, which are not passed here.
    fn resolve(
        &mut self,
        _context: &Context,
        _commands: &[&[u8]],
        _room: usize,
    ) -> Vec<Option<Bytes>> {
        Vec::new()
    }

    /// The next time at which the state changes without a command, for example an expiry, in
    /// milliseconds since 1970. The leader then commits a time stamp, and every replica calls
    /// [`StateMachine::advance`]. Linearizable queries wait for that if it is more than 50 ms late.
    ///
    /// A deadline that has passed is due 4 ms after the last time stamp. So `advance` may leave
    /// work for its next call, and a deadline that it never removes costs 250 slots per second.
    fn next_deadline_ms(&self) -> Option<u64> {
        None
    }

    /// Replicated time advanced to `time_ms`. Called before the commands of the batch.
    fn advance(&mut self, _time_ms: u64) {}

    /// Replicated time was ahead of the clocks, and [`crate::Handle::reset_time`] has set it back
    /// by `by_ms`. Subtract that from stored deadlines, so that each keeps its remaining time. By
    /// default they keep their values, and so pass that much later.
    fn set_time_back(&mut self, _by_ms: u64) {}

    /// The state continues in a new cluster, which was restored from a backup or recovered from a
    /// quorum loss. Called before the first command of that cluster, at replicated time `time_ms`.
    ///
    /// The old cluster may have executed commands that this state lacks. A state machine that hands
    /// out revisions or fencing tokens must skip those that the old cluster may have used.
    fn enter_new_cluster(&mut self, _time_ms: u64) {}

    /// Returns a view of the current state for a checkpoint. Commands wait until this returns:
    /// share the data (`Arc`, a persistent structure) instead of copying it. Another thread
    /// serializes the view while commands change the state.
    ///
    /// `None` declines this checkpoint, and a panic fails it; the replica continues, and asks again
    /// after 10 s or with the next request. Without checkpoints the log is never trimmed, and a
    /// replica that lost its disk replays all of it.
    fn checkpoint(&self) -> Option<Box<dyn CheckpointView>> {
        None
    }

    /// Lets the replicas compare their whole states at each checkpoint of the leader, and at each
    /// requested one. Without this, a difference shows only when a reply depends on it.
    ///
    /// `Some` is a promise: **equal states give equal bytes of a view**, at every replica that
    /// returns the same number, also after a `restore`. A replica whose bytes differ from those of
    /// a majority stops serving. So change the number with the encoding, and return `None` if that
    /// depends on anything else, such as the order of a `HashMap`.
    fn checkpoint_format(&self) -> Option<u32> {
        None
    }

    /// Replaces the whole state by that of a checkpoint. The stream ends after the last piece of
    /// the view; its integrity is already verified. Called on another thread, while no other method
    /// is called. It may drop the old state first: after an error only another `restore` follows.
    ///
    /// # Errors
    /// When the format is not supported, for example one of a newer version. The replica then tries
    /// an older checkpoint, and finally stops voting.
    fn restore(&mut self, _image: &mut dyn Read) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this state machine has no checkpoints"))
    }

    /// How a replica recognizes a [`Durable`]. A wrapper of another state machine forwards it.
    #[doc(hidden)]
    fn as_durable(&mut self) -> Option<&mut Durable> {
        None
    }
}

/// The first bytes of a command, and its length.
pub(crate) fn describe_bytes(command: &[u8]) -> String {
    let shown = command[..command.len().min(40)].escape_ascii();
    format!("\"{shown}\" ({} bytes)", command.len())
}

/// A consistent view of the state: see [`StateMachine::checkpoint`].
pub trait CheckpointView: Send {
    /// Appends the next piece of the serialized state, at most about 1 MiB, and returns whether
    /// there is more. If equal states give equal bytes, an interrupted transfer can continue at
    /// another replica; otherwise it starts again there.
    fn next_piece(&mut self, out: &mut BytesMut) -> bool;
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

/// Calls code of the application. Returns the message of its panic as an error.
pub(crate) fn catch<R>(call: impl FnOnce() -> R) -> Result<R, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic").to_owned()
    })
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
