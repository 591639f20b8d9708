//! The [`StateMachine`] trait, which applications implement.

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
    /// The command's slot. For a query, this is the newest applied slot.
    pub slot: Slot,
    /// Replicated time in milliseconds since 1970. Use this instead of the system clock.
    ///
    /// For a command, it is the timestamp that the leader gave its batch. It is the same on every
    /// replica, and never decreases except through [`crate::Handle::reset_time`]. For a query, it
    /// is this replica's own estimate, extrapolated from the newest timestamp, so use it only for
    /// display.
    pub time_ms: u64,
    /// The size that the reply should not exceed. It is the same on every replica and for every
    /// request. A larger reply still reaches a caller in this process, but a remote client gets
    /// [`crate::Reason::ReplyDropped`] even though the command has taken effect.
    pub reply_bytes_max: usize,
}

/// See [`Context::reply_bytes_max`].
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// A read-only snapshot of the state, of any type. See [`StateMachine::view`].
pub type AnyView = Box<dyn Any + Send>;

/// A predicate over commands. It is a plain function because it may run while the state machine is
/// busy.
pub type CommandFilter = fn(&[u8]) -> bool;

/// Returns a command's name for operators. See [`StateMachine::describer`].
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

/// An in-memory state machine that Quorate replicates. If your state is on disk, implement
/// [`crate::DurableStateMachine`] instead.
///
/// Every replica applies the same commands in the same order, so your methods must be
/// deterministic. Don't read clocks or use randomness, and don't let a hash map's iteration order
/// affect a reply. At startup, the replica restores its newest checkpoint and replays the log from
/// there.
///
/// Only [`apply`](Self::apply), [`query`](Self::query) and [`inner`](Self::inner) are required. The
/// other methods enable optional features:
///
/// | for | implement |
/// | --- | --- |
/// | log trimming and backups | [`checkpoint`](Self::checkpoint), [`restore`](Self::restore) |
/// | leases and expiry | [`next_deadline_ms`](Self::next_deadline_ms), [`advance`](Self::advance) |
/// | long reads that do not block commands | [`view`](Self::view) |
/// | revisions or fencing tokens | [`enter_new_cluster`](Self::enter_new_cluster) |
///
/// While one of your methods runs, the replica keeps voting and sending heartbeats, but does not
/// answer other requests. A method must never wait for a replica, because that could deadlock.
/// [`crate::Pending::wait`] fails immediately if you try.
///
/// # Panics and errors
///
/// If a `&self` method panics or returns an error, at most the request that caused the call fails.
/// The replica assumes that the state is still intact, so these methods must not modify it, not
/// even through a lock or a cell.
///
/// If a `&mut self` method fails, the state may be half updated. The replica stops executing
/// commands and queries until it is restarted, and [`crate::Status::problem`] says why.
pub trait StateMachine: Send + Any {
    /// Applies a committed command and appends the reply to `reply`. Each command is applied
    /// exactly once.
    ///
    /// If the command is invalid, write an error reply in your own format. Don't panic, because the
    /// same command would make every replica panic.
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut);

    /// Runs a short read-only query and appends the reply to `reply`. Use [`view`](Self::view) for
    /// long reads.
    ///
    /// Commands wait while a query runs, and afterwards get priority for as long as the query took.
    /// A query is skipped if it has timed out or its caller has dropped the [`crate::Pending`]. A
    /// panic fails the query with [`crate::Reason::QueryFailed`].
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut);

    /// The state machine that this one wraps. **Return `self` unless you are writing a wrapper.**
    ///
    /// By default, the optional methods forward to the wrapped state machine, so that a wrapper
    /// cannot silently disable its timers or access checks. This method has no default so that you
    /// cannot forget it when you write a wrapper.
    ///
    /// A wrapper must also implement [`inner_mut`](Self::inner_mut) and `checkpoint`, or the
    /// replica refuses to start. `checkpoint` and `restore` are not forwarded, because only you
    /// know whether the wrapper has replicated state of its own. A wrapper that changes the format
    /// of commands must also override the methods that look at commands. If a wrapper omits
    /// `restore`, its first restore fails, but the checkpoint stays intact.
    ///
    /// **If the wrapped state machine is behind a lock, return the lock**, as in `&self.0`.
    /// `Arc<Mutex<M>>` and `Arc<RwLock<M>>`, with the locks from `std::sync`, are state machines
    /// that forward every method to `M`. Returning `self` instead would disable `M`'s timers and
    /// access checks. Other threads may use the lock to read the state, but must not change it, and
    /// commands wait while they hold it. With any other kind of lock, you have to forward every
    /// method yourself.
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

    /// The mutable counterpart of [`inner`](Self::inner). Only wrappers implement this method, and
    /// it must never return `self`.
    fn inner_mut(&mut self) -> Option<&mut dyn StateMachine> {
        None
    }

    /// Runs the startup checks on the wrappers inside a lock, which `inner_mut` cannot reach.
    #[doc(hidden)]
    fn check_locked_wrappers(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Takes a snapshot of the current state for a checkpoint.
    ///
    /// Commands wait until this method returns, so share the data (with an `Arc` or a persistent
    /// data structure) rather than copying it. Another thread then serializes the view while
    /// commands continue. The replica also calls this method once at startup, and drops the view
    /// without serializing it.
    ///
    /// Return `None` to decline this checkpoint; a panic makes it fail. Either way, the replica
    /// asks again after 10 s, or when someone requests a checkpoint. Without checkpoints the log is
    /// never trimmed, and a replica that has lost its disk must replay all of it.
    fn checkpoint(&self) -> Option<CheckpointView> {
        None
    }

    /// Replaces the whole state with the contents of a checkpoint. The checksums have already been
    /// verified.
    ///
    /// This runs on another thread, and no other method is called in the meantime. You may drop the
    /// old state first to save memory, because after an error the only method that can be called is
    /// `restore` again.
    ///
    /// # Errors
    /// Return an error if you cannot read the format, for example because a newer version wrote it.
    /// The replica then tries an older checkpoint, and stops voting if none can be restored.
    fn restore(&mut self, _image: &mut dyn Read) -> io::Result<()> {
        let message = "the state machine does not implement `restore`";
        Err(io::Error::new(io::ErrorKind::Unsupported, message))
    }

    /// Returns the next time at which the state changes without a command, for example because a
    /// lease expires. The unit is replicated milliseconds since 1970. At that time the leader
    /// commits a timestamp, and every replica calls [`advance`](Self::advance). If that is more
    /// than 50 ms late, linearizable reads wait for it.
    ///
    /// This is called after each batch. A deadline in the past becomes due 4 ms after the last
    /// timestamp. This lets `advance` leave work for its next call, but it also means that a
    /// deadline that you never clear costs 250 slots per second. A panic counts as a deadline one
    /// second ahead.
    fn next_deadline_ms(&self) -> Option<u64> {
        wrapped(self, self.inner())?.next_deadline_ms()
    }

    /// Called when replicated time has advanced to `time_ms`. The call comes before a batch's
    /// commands, even if no deadline is due.
    ///
    /// # Leases and outages
    ///
    /// Time also passes while the cluster has no quorum, when clients cannot renew their leases. To
    /// keep leases from expiring because of an outage, store the last `time_ms` in your state, and
    /// while there are leases, ask for a deadline at most half a second later. If a call comes much
    /// later than that, an outage has just ended, and you can give each lease its full duration
    /// again.
    fn advance(&mut self, time_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.advance(time_ms))
    }

    /// Called when [`crate::Handle::reset_time`] has set replicated time back by `by_ms`. Subtract
    /// `by_ms` from your stored deadlines to preserve their remaining time. Otherwise they will
    /// expire that much later.
    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.set_time_back(by_ms))
    }

    /// Called after all of a slot's commands (if any) have been applied, and before any of their
    /// replies is sent. Every replica makes this call between the same two commands, so it may
    /// change the state.
    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.end_batch(context))
    }

    /// Called when the state moves to a new cluster, after a restore from a backup or a recovery
    /// from quorum loss. The call comes before the new cluster's first command, at replicated time
    /// `time_ms`.
    ///
    /// The old cluster may have executed commands that are missing from this state. If you hand out
    /// revisions or fencing tokens, skip past any that the old cluster may have used.
    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.enter_new_cluster(time_ms))
    }

    /// Takes a read-only snapshot of the current state for [`crate::Handle::view`], for example by
    /// cloning a persistent collection. Commands wait until this returns, so avoid copying much
    /// data. A view may still be in use when `restore` is called.
    ///
    /// # Errors
    /// An error or a panic fails the read with [`crate::Reason::QueryFailed`].
    fn view(&self) -> io::Result<AnyView> {
        wrapped(self, self.inner()).map_or_else(no_view, |inner| inner.view())
    }

    /// Returns a function that names a slow or failing command in the status and the logs. By
    /// default only the command's length is shown, because commands may contain secrets. Called
    /// once, at startup.
    fn describer(&self) -> Option<Describer> {
        wrapped(self, self.inner())?.describer()
    }

    /// Returns a filter for commands that only a replica's own process may propose. If the filter
    /// returns `true` or panics, the remote client gets [`crate::Reason::Privileged`] and the
    /// command never enters the log. Called once, at startup.
    fn privileged_commands(&self) -> Option<CommandFilter> {
        wrapped(self, self.inner())?.privileged_commands()
    }

    /// Return `Some` to let the replicas compare their entire states whenever the leader takes a
    /// checkpoint or someone requests one. Without this, a divergence is only detected once it
    /// affects a reply. Called once, at startup.
    ///
    /// By returning `Some`, you promise that **equal states serialize to equal bytes** on every
    /// replica that returns the same number, even after a `restore`. A replica whose bytes differ
    /// from the majority's stops serving clients. Change the number whenever you change the
    /// encoding, and return `None` if the bytes depend on anything else, such as a `HashMap`'s
    /// iteration order. A wrapper does not inherit this promise.
    fn checkpoint_format(&self) -> Option<u32> {
        None
    }

    /// Lets the leader replace commands before it proposes them, for example to replace a script
    /// with its effects. Only the leader calls this method, so it does not have to be
    /// deterministic, but **it must leave the state unchanged.**
    ///
    /// Unless [`unresolved_commands`](Self::unresolved_commands) returns a filter, this is also
    /// called once at startup with no commands. Returning `None` from that call turns the feature
    /// off.
    ///
    /// `commands` are the next batch's commands, in order. The state is the one just before that
    /// batch, so [`advance`](Self::advance) has not yet been called for the time in `context`.
    /// Return a replacement or `None` for each command; the list may be shorter than `commands`. In
    /// total, the replacements may be up to `room` bytes (about 1 GiB) longer than the commands
    /// that they replace. If the batch grows by more than the command size limit, it spans several
    /// slots and is applied in the last one. In that case log readers see the original commands;
    /// otherwise they see the replacements.
    ///
    /// If the batch commits, every replica applies exactly these commands to this same state, at
    /// the time in `context`. Long replies or heavy work may end the batch early, in which case its
    /// remaining commands are passed to this method again. A replacement is therefore always
    /// applied to the state that it was computed for.
    ///
    /// `apply` must still handle the original commands. It receives them if the replacements exceed
    /// `room`, or if they follow `enter_new_cluster` or `set_time_back` in the same batch.
    fn resolve(
        &mut self,
        context: &Context,
        commands: &[&[u8]],
        room: usize,
    ) -> Option<Vec<Option<Bytes>>> {
        self.inner_mut()?.resolve(context, commands, room)
    }

    /// Returns a filter that limits [`resolve`](Self::resolve) to batches with at least one
    /// matching command. This matters for throughput, because a batch that needs resolving must
    /// wait until all earlier batches are applied. If the filter panics, the command does not
    /// match. Called once, at startup.
    fn unresolved_commands(&self) -> Option<CommandFilter> {
        wrapped(self, self.inner())?.unresolved_commands()
    }

    /// Called instead of [`apply`](Self::apply) for a command of at least 256 KiB that fills at
    /// least seven eighths of its log entry. The default calls `apply`.
    ///
    /// You can keep `command` rather than copy it. It shares the entry's receive buffer and keeps
    /// all of it alive, but that buffer is at most twice the entry's size.
    fn apply_shared(&mut self, context: &Context, command: Bytes, reply: &mut BytesMut) {
        self.apply(context, &command, reply);
    }

    /// Announces the commands that are about to be applied, if there is more than one. You can
    /// prefetch the memory that they need, so that their cache misses overlap. A panic is ignored.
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

    /// Returns the cost of the last command or query, expressed as its duration on a typical host.
    ///
    /// A batch ends after 40 ms of work, and its remaining commands move to later batches. This
    /// prevents many expensive commands from ending up in one entry that blocks every replica for
    /// minutes. For a command, the result **must be the same on every replica**, so count steps and
    /// never read a clock. A panic counts as zero.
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

/// Anything that a replica can run: any [`StateMachine`], a [`Durable`], or a `Typed`. Do not
/// implement this trait yourself.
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

/// The default implementation of the `view` methods.
///
/// # Errors
/// Always fails.
pub fn no_view() -> io::Result<AnyView> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "the state machine does not implement `view`; implement it, or read the state with a \
         query instead",
    ))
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
