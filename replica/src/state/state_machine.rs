//! [`StateMachine`]: the interface that applications implement.

use crate::checkpoint::view::CheckpointView;
use crate::state::durable::Durable;
use bytes::{Bytes, BytesMut};
use quorate_consensus::Slot;
use std::any::Any;
use std::io::{self, Read};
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

/// A frozen state of any type: see [`StateMachine::view`].
pub type AnyView = Box<dyn Any + Send>;

/// Selects commands. It is a plain function because it runs while the state machine may be busy.
pub type CommandFilter = fn(&[u8]) -> bool;

/// Names a command for the operator: see [`StateMachine::describer`].
pub type Describer = fn(&[u8]) -> String;

/// Returns `inner`, unless that is `machine` itself.
///
/// A state machine that wraps nothing returns `self` instead of `None` so that mechanical
/// delegation, `self.0.inner()`, still finds it. Comparing addresses is not enough, because a
/// wrapper can share its address with its field.
#[inline]
pub(super) fn wrapped<'a, M: Any + ?Sized, I: Any + ?Sized>(
    machine: &M,
    inner: &'a I,
) -> Option<&'a I> {
    let is_same = std::ptr::addr_eq(machine, inner) && M::type_id(machine) == I::type_id(inner);
    (!is_same).then_some(inner)
}

/// A replicated state in memory. For a state on disk, implement [`crate::DurableStateMachine`].
///
/// Every replica applies the same commands in the same order, so the methods must be deterministic:
/// no clocks, no randomness, and no hash-order iteration that affects a reply. At startup the
/// replica restores its newest checkpoint and applies the log from there.
///
/// Three methods are required. The replica calls whichever of the others you implement:
///
/// | for | implement |
/// | --- | --- |
/// | trimming the log, and backups | [`checkpoint`](Self::checkpoint), [`restore`](Self::restore) |
/// | leases and expiry | [`next_deadline_ms`](Self::next_deadline_ms), [`advance`](Self::advance) |
/// | long reads that do not block commands | [`view`](Self::view) |
/// | revisions or fencing tokens | [`enter_new_cluster`](Self::enter_new_cluster) |
///
/// While a method runs, the replica keeps voting and sending heartbeats, but it answers no other
/// request. A method must not wait for a replica: [`crate::Pending::wait`] fails immediately there.
///
/// # Panics and errors
///
/// If a `&self` method fails, at most the request that caused the call fails. Such a method must
/// therefore not change the state, even through a lock or a cell. If a `&mut self` method fails,
/// the state is unknown: the replica executes nothing more until it restarts, and
/// [`crate::Status::problem`] says why.
pub trait StateMachine: Send + Any {
    /// Applies a committed command, exactly once, and appends the reply. Answer an invalid command
    /// with an error reply in your own format: a panic would repeat on every replica.
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut);

    /// Runs a short read-only query and appends the reply. Use [`view`](Self::view) for long ones.
    ///
    /// Commands wait while it runs, and then go first for as long as it took. A query is skipped if
    /// its caller has dropped the [`crate::Pending`] or has timed out. A panic fails the query with
    /// [`crate::Reason::QueryFailed`].
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut);

    /// The state machine that this one wraps. **Return `self` unless you are writing a wrapper.**
    ///
    /// The optional methods forward to it by default, so a wrapper cannot silently disable its
    /// timers or its access checks. This method is required so that the compiler asks the question.
    ///
    /// A wrapper must also implement [`inner_mut`](Self::inner_mut) and `checkpoint`, or the
    /// replica refuses to start. `checkpoint` and `restore` are not forwarded, because only you
    /// know whether the wrapper has replicated state of its own. A wrapper that changes the format
    /// of commands must also override the methods that look at commands. One that omits `restore`
    /// fails at its first restore, and leaves the checkpoint intact.
    ///
    /// **If the wrapped state machine is behind a lock, return the lock**, as in `&self.0`.
    /// `Arc<Mutex<M>>` and `Arc<RwLock<M>>`, with the locks from `std::sync`, are state machines
    /// that forward every method to `M`. Returning `self` instead would disable `M`'s timers and
    /// access checks. Other threads may use the lock to read the state, but must not change it, and
    /// commands wait while they hold it. With any other lock, forward every method yourself.
    ///
    /// ```
    /// # use quorate_replica::{AnyView, CheckpointView, Context, StateMachine};
    /// # use bytes::BytesMut;
    /// struct Metered<M> { inner: M, commands: u64 }
    ///
    /// impl<M: StateMachine> StateMachine for Metered<M> {
    ///     fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
    ///         self.commands += 1;
    ///         self.inner.apply(context, command, reply);
    ///     }
    ///     fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
    ///         self.inner.query(context, query, reply);
    ///     }
    ///     fn inner(&self) -> &dyn StateMachine { &self.inner }
    ///     fn inner_mut(&mut self) -> Option<&mut dyn StateMachine> { Some(&mut self.inner) }
    ///     fn checkpoint(&self) -> Option<CheckpointView> { self.inner.checkpoint() }
    ///     fn restore(&mut self, image: &mut dyn std::io::Read) -> std::io::Result<()> {
    ///         self.inner.restore(image)
    ///     }
    /// }
    /// ```
    fn inner(&self) -> &dyn StateMachine;

    /// The mutable form of [`inner`](Self::inner). Only wrappers implement it, and it must never
    /// return `self`.
    fn inner_mut(&mut self) -> Option<&mut dyn StateMachine> {
        None
    }

    /// Runs the startup checks on the wrappers inside a lock, which `inner_mut` cannot reach.
    #[doc(hidden)]
    fn check_locked_wrappers(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Freezes the current state for a checkpoint. Commands wait until this returns, so share the
    /// data (`Arc`, a persistent structure) instead of copying it. Another thread serializes the
    /// view while commands continue. The replica also calls this at startup, and drops the view.
    ///
    /// `None` declines this checkpoint, and a panic fails it. The replica asks again after 10 s or
    /// at the next request. Without checkpoints the log is never trimmed, and a replica that lost
    /// its disk replays all of it.
    fn checkpoint(&self) -> Option<CheckpointView> {
        None
    }

    /// Replaces the whole state with a checkpoint, whose checksums are already verified. It runs on
    /// another thread, while no other method is called. It may drop the old state first, because
    /// only another `restore` can follow an error.
    ///
    /// # Errors
    /// If the format is not supported, for example because a newer version wrote it. The replica
    /// then tries an older checkpoint, and stops voting if none works.
    fn restore(&mut self, _image: &mut dyn Read) -> io::Result<()> {
        let message = "the state machine does not implement `restore`";
        Err(io::Error::new(io::ErrorKind::Unsupported, message))
    }

    /// The next time at which the state changes without a command, in replicated milliseconds since
    /// 1970. The leader then commits a timestamp, and every replica calls
    /// [`advance`](Self::advance). Linearizable reads wait for that if it is more than 50 ms late.
    ///
    /// This is called after each batch. A deadline in the past is due 4 ms after the last
    /// timestamp. So `advance` may leave work for its next call, and a deadline that is never
    /// removed costs 250 slots per second. A panic counts as a deadline one second ahead.
    fn next_deadline_ms(&self) -> Option<u64> {
        wrapped(self, self.inner())?.next_deadline_ms()
    }

    /// Replicated time has advanced to `time_ms`. This is called before a batch's commands, even if
    /// no deadline is due.
    ///
    /// # Leases and outages
    ///
    /// Time also passes while the cluster has no quorum, when no client can renew a lease. To
    /// detect that, keep the last `time_ms` in the state, and while there are leases, ask for a
    /// deadline at most half a second later. A call that comes much later marks the end of an
    /// outage: give each lease its full duration again from then.
    fn advance(&mut self, time_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.advance(time_ms))
    }

    /// [`crate::Handle::reset_time`] has set replicated time back by `by_ms`. Subtract that from
    /// stored deadlines to keep their remaining time. Otherwise they expire that much later.
    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.set_time_back(by_ms))
    }

    /// All of this slot's commands, if it had any, are applied, and no reply has been sent yet.
    /// Every replica gets this call between the same commands, so it may change the state.
    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.end_batch(context))
    }

    /// The state continues in a new cluster, after a restore from a backup or a recovery from
    /// quorum loss. This is called before that cluster's first command, at replicated `time_ms`.
    ///
    /// The old cluster may have executed commands that this state lacks. If you hand out revisions
    /// or fencing tokens, skip those that it may have used.
    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.enter_new_cluster(time_ms))
    }

    /// Freezes the current state for [`crate::Handle::view`], for example by cloning a persistent
    /// collection. Commands wait until this returns, so it must not copy much. A view may still be
    /// in use when `restore` is called.
    ///
    /// # Errors
    /// An error or a panic fails the read with [`crate::Reason::QueryFailed`].
    fn view(&self) -> io::Result<AnyView> {
        wrapped(self, self.inner()).map_or_else(no_view, |inner| inner.view())
    }

    /// A function that names a slow or failing command in the status and the logs. By default they
    /// show only its length, because commands may contain secrets. Called once, at startup.
    fn describer(&self) -> Option<Describer> {
        wrapped(self, self.inner())?.describer()
    }

    /// Selects the commands that only a replica's own process may propose. A remote client gets
    /// [`crate::Reason::Privileged`] if the filter returns `true` or panics, and the command never
    /// enters the log. Called once, at startup.
    fn privileged_commands(&self) -> Option<CommandFilter> {
        wrapped(self, self.inner())?.privileged_commands()
    }

    /// Lets the replicas compare their whole states at the leader's checkpoints and at requested
    /// ones. Otherwise a difference shows only when a reply depends on it. Called once, at startup.
    ///
    /// `Some` is a promise that **equal states serialize to equal bytes** on every replica that
    /// returns the same number, even after a `restore`. A replica whose bytes differ from the
    /// majority's stops serving. So change the number whenever the encoding changes, and return
    /// `None` if it depends on anything else, such as the order of a `HashMap`. A wrapper does not
    /// inherit this promise.
    fn checkpoint_format(&self) -> Option<u32> {
        None
    }

    /// Replaces commands before the leader proposes them, for example a script with its effects.
    /// Only the leader calls this, so it need not be deterministic, but **it must leave the state
    /// as it was.** Unless [`unresolved_commands`](Self::unresolved_commands) has a filter, it is
    /// also called at startup, without commands. Returning `None` there turns the feature off.
    ///
    /// `commands` are the next batch's commands, in order. This state precedes them, and precedes
    /// [`advance`](Self::advance) to the time in `context`. The result has each command's
    /// replacement or `None`, and may end early. Together, the replacements may be `room` bytes
    /// longer than their commands, which is about 1 GiB. A batch that grows by more than the
    /// command size limit spans several slots, and is applied in the last one. Log readers then see
    /// the original commands, and otherwise the replacements.
    ///
    /// If the batch commits, every replica applies exactly these commands to this state, at the
    /// time in `context`. Long replies or heavy work may end the batch early, and its remaining
    /// commands are then passed here again. So a replacement always meets the state that it was
    /// computed for.
    ///
    /// `apply` must still handle unreplaced commands. It gets them if the replacements exceed
    /// `room`, or if they follow `enter_new_cluster` or `set_time_back` in the same batch.
    fn resolve(
        &mut self,
        context: &Context,
        commands: &[&[u8]],
        room: usize,
    ) -> Option<Vec<Option<Bytes>>> {
        self.inner_mut()?.resolve(context, commands, room)
    }

    /// Limits [`resolve`](Self::resolve) to batches that contain a selected command. This matters
    /// for throughput, because such a batch waits until all earlier ones are applied. A filter that
    /// panics does not select the command. Called once, at startup.
    fn unresolved_commands(&self) -> Option<CommandFilter> {
        wrapped(self, self.inner())?.unresolved_commands()
    }

    /// Replaces [`apply`](Self::apply) for a command of at least 256 KiB that fills seven eighths
    /// of its log entry. You may keep `command` instead of copying it: it shares the entry's
    /// receive buffer, which is at most twice the entry's size. The default calls `apply`.
    fn apply_shared(&mut self, context: &Context, command: Bytes, reply: &mut BytesMut) {
        self.apply(context, &command, reply);
    }

    /// Announces the next commands, unless there is only one. Prefetch the memory that they need
    /// here, so that their cache misses overlap. A panic is ignored.
    fn prepare(&self, commands: &[&[u8]]) {
        if let Some(inner) = wrapped(self, self.inner()) {
            inner.prepare(commands);
        }
    }

    /// Like [`prepare`](Self::prepare), for queries.
    fn prepare_queries(&self, queries: &[&[u8]]) {
        if let Some(inner) = wrapped(self, self.inner()) {
            inner.prepare_queries(queries);
        }
    }

    /// The cost of the last command or query, as its duration on a typical machine.
    ///
    /// A batch ends after 40 ms of work, and its other commands move to later batches. This keeps
    /// many expensive commands from becoming one entry that occupies every replica for minutes. For
    /// a command, the result **must be the same on every replica**: count steps, and never read a
    /// clock. A panic counts as zero.
    fn last_work(&self) -> Duration {
        wrapped(self, self.inner()).map_or(Duration::ZERO, |inner| inner.last_work())
    }
}

impl StateMachine for Box<dyn StateMachine> {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        (**self).apply(context, command, reply);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        (**self).query(context, query, reply);
    }

    fn inner(&self) -> &dyn StateMachine {
        &**self
    }

    fn inner_mut(&mut self) -> Option<&mut dyn StateMachine> {
        Some(&mut **self)
    }

    fn checkpoint(&self) -> Option<CheckpointView> {
        (**self).checkpoint()
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        (**self).restore(image)
    }

    fn checkpoint_format(&self) -> Option<u32> {
        (**self).checkpoint_format()
    }

    fn apply_shared(&mut self, context: &Context, command: Bytes, reply: &mut BytesMut) {
        (**self).apply_shared(context, command, reply);
    }
}

/// What a replica can run: any [`StateMachine`], a [`Durable`], or a `Typed`. Do not implement this
/// trait yourself.
///
/// `Durable` is deliberately not a `StateMachine`. A wrapper around it would hide its storage from
/// the replica, which would then never commit. Wrap the [`crate::DurableStateMachine`] instead.
///
/// ```compile_fail,E0277
/// # use quorate_replica::{Durable, StateMachine};
/// fn wrap(_: impl StateMachine) {}
/// fn misuse(durable: Durable) { wrap(durable) }
/// ```
#[diagnostic::on_unimplemented(
    message = "a replica cannot run `{Self}`",
    note = "implement `StateMachine`, or pass `Typed::new(machine)` or `Durable::new(machine)`"
)]
pub trait AnyStateMachine: Send + 'static {
    #[doc(hidden)]
    fn methods(&self) -> &dyn StateMachine;

    #[doc(hidden)]
    fn methods_mut(&mut self) -> &mut dyn StateMachine;

    #[doc(hidden)]
    fn as_durable(&mut self) -> Option<&mut Durable>;
}

impl<M: StateMachine> AnyStateMachine for M {
    fn methods(&self) -> &dyn StateMachine {
        self
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        self
    }

    fn as_durable(&mut self) -> Option<&mut Durable> {
        None
    }
}

/// The default of every `view` method.
///
/// # Errors
/// Always.
pub fn no_view() -> io::Result<AnyView> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "the state machine does not implement `view`"))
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

    fn inner(&self) -> &dyn StateMachine {
        self
    }
}
