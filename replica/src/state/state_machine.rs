//! The [`StateMachine`] trait, which applications implement.

use crate::checkpoint::view::CheckpointView;
use crate::identity::{ApplicationIdentity, MachineKind};
use crate::state::durable::Durable;
use crate::state::hooks::ExecutionHooks;
use bytes::BytesMut;
use quorate_consensus::Slot;
use quorate_consensus::session::{Ended, SessionInfo};
use std::any::Any;
use std::io::{self, Read};
use std::ops::RangeInclusive;

/// The slot, the time and the application version under which a command or query runs. Its methods
/// tell you who sent a command, and emit events.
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
    /// The active application version, which is the same on every replica at this slot. See
    /// [`StateMachine::versions`].
    pub version: u32,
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

/// Returns a command's name for operators.
pub type Describer = fn(&[u8]) -> String;

/// An in-memory state machine that Quorate replicates. If your state is on disk, implement
/// [`crate::DurableStateMachine`] instead.
///
/// Every replica applies the same commands in the same order, so your methods must be
/// deterministic. Don't read clocks or use randomness, and don't let a hash map's iteration order
/// affect a reply. At startup, the replica restores its newest checkpoint and replays the log from
/// there.
///
/// [`apply`](Self::apply), [`query`](Self::query), [`checkpoint`](Self::checkpoint) and
/// [`restore`](Self::restore) are required. The other methods enable optional features:
///
/// | for | implement |
/// | --- | --- |
/// | rolling upgrades | [`versions`](Self::versions) |
/// | a name that doesn't depend on the type | [`application_name`](Self::application_name) |
/// | timers and expiry | [`next_deadline_ms`](Self::next_deadline_ms), [`advance`](Self::advance) |
/// | locks, or cancel on disconnect | [`session_ended`](Self::session_ended) |
/// | long reads that do not block commands | [`view`](Self::view) |
/// | revisions or fencing tokens | [`enter_new_cluster`](Self::enter_new_cluster) |
/// | trusting every difference between states | [`checkpoint_format`](Self::checkpoint_format) |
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
///
/// # Wrappers
///
/// A wrapper has to forward the optional methods too, because their defaults do nothing. If it
/// omitted `advance`, for example, the inner state machine's leases would never expire. Clippy's
/// `missing_trait_methods` lint reports any method that you forget. This wrapper counts the
/// commands that are applied, including those that a restart applies again:
///
/// ```
/// # use quorate_replica::{AnyView, CheckpointView, Context, StateMachine};
/// # use quorate_consensus::session::{Ended, SessionInfo};
/// # use bytes::BytesMut;
/// use std::io::{self, Read};
/// use std::ops::RangeInclusive;
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicU64, Ordering};
///
/// struct Metered<M> { inner: M, commands: Arc<AtomicU64> }
///
/// #[deny(clippy::missing_trait_methods)]
/// impl<M: StateMachine> StateMachine for Metered<M> {
///     fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
///         self.commands.fetch_add(1, Ordering::Relaxed);
///         self.inner.apply(context, command, reply);
///     }
///     fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
///         self.inner.query(context, query, reply);
///     }
///     fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
///         self.inner.checkpoint(version)
///     }
///     fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
///         self.inner.restore(image, version)
///     }
///     fn versions(&self) -> RangeInclusive<u32> { self.inner.versions() }
///     fn application_name(&self) -> Option<&'static str> { self.inner.application_name() }
///     fn next_deadline_ms(&self) -> Option<u64> { self.inner.next_deadline_ms() }
///     fn advance(&mut self, context: &Context) -> io::Result<()> { self.inner.advance(context) }
///     fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
///         self.inner.set_time_back(by_ms)
///     }
///     fn end_batch(&mut self, context: &Context) -> io::Result<()> {
///         self.inner.end_batch(context)
///     }
///     fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()> {
///         self.inner.enter_new_cluster(context)
///     }
///     fn session_opened(&mut self, at: &Context, session: &SessionInfo) -> io::Result<()> {
///         self.inner.session_opened(at, session)
///     }
///     fn session_ended(&mut self, at: &Context, it: &SessionInfo, why: Ended) -> io::Result<()> {
///         self.inner.session_ended(at, it, why)
///     }
///     fn view(&self) -> io::Result<AnyView> { self.inner.view() }
///     fn checkpoint_format(&self) -> Option<u32> { self.inner.checkpoint_format() }
/// }
/// ```
///
/// `Arc<Mutex<M>>` and `Arc<RwLock<M>>`, with the locks from `std::sync`, are wrappers that forward
/// every method. Other threads may use the lock to read the state, but must not change it, and
/// commands wait while they hold it.
pub trait StateMachine: Send + 'static {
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

    /// Takes a snapshot of the current state for a checkpoint, in the format of the active
    /// application `version`. You can ignore `version` until a release changes that format.
    ///
    /// Commands wait until this method returns, so share the data (with an `Arc` or a persistent
    /// data structure) rather than copying it. Another thread then serializes the view while
    /// commands continue. Replicas take turns to call this method, so that the others can still
    /// reply. Each also calls it once at startup, and drops the view without serializing it.
    ///
    /// Return `None` to decline this checkpoint; a panic makes it fail. Either way, the replica
    /// asks again after 10 s, or when someone requests a checkpoint. Without checkpoints the log is
    /// never trimmed, and a replica that has lost its disk must replay all of it.
    fn checkpoint(&self, version: u32) -> Option<CheckpointView>;

    /// Replaces the whole state with the contents of a checkpoint that was taken under `version`,
    /// which is one of [`versions`](Self::versions). The checksums have already been verified.
    ///
    /// This runs on another thread, and no other method is called in the meantime. You may drop the
    /// old state first to save memory, because after an error the only method that can be called is
    /// `restore` again.
    ///
    /// # Errors
    /// Return an error if you cannot read the checkpoint. If it has just come from a peer, the
    /// replica tries it again after a pause. At startup, the replica tries an older one, and stops
    /// voting if none can be restored.
    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()>;

    /// The application versions that this binary can run. The default is `1..=1`. The result must
    /// not depend on the state.
    ///
    /// Raise the end of the range in each release that adds a command, changes a command's effect
    /// or reply, or changes the format of checkpoints. Until [`crate::Handle::activate`] makes that
    /// version active, the release must behave exactly like the previous one, so check
    /// [`Context::version`] before you do anything new. A replica never calls a state machine to
    /// apply or restore anything from a version outside this range.
    ///
    /// A new cluster starts with the newest version. `docs/operating/upgrade.md` describes the
    /// whole procedure, including when you can drop an old version.
    fn versions(&self) -> RangeInclusive<u32> {
        1..=1
    }

    /// The name that data directories, backups, peers and clients know this application by. A
    /// program with another name cannot use them.
    ///
    /// The default is the state machine's type name, without its module. If you rename the type,
    /// return its old name here. A name that was returned here can never change.
    fn application_name(&self) -> Option<&'static str> {
        None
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
        None
    }

    /// Called when replicated time has advanced to `context.time_ms`. The call comes before a
    /// batch's commands, even if no deadline is due.
    ///
    /// Time also passes while the cluster has no quorum, when clients cannot renew anything. For a
    /// lease, use a session instead: see [`Context::keep_session`].
    fn advance(&mut self, _context: &Context) -> io::Result<()> {
        Ok(())
    }

    /// Called when [`crate::Handle::reset_time`] has set replicated time back by `by_ms`. Subtract
    /// `by_ms` from your stored deadlines to preserve their remaining time. Otherwise they will
    /// expire that much later.
    fn set_time_back(&mut self, _by_ms: u64) -> io::Result<()> {
        Ok(())
    }

    /// Called after all of a slot's commands (if any) have been applied, and before any of their
    /// replies is sent. Every replica makes this call between the same two commands, so it may
    /// change the state.
    fn end_batch(&mut self, _context: &Context) -> io::Result<()> {
        Ok(())
    }

    /// Called when the state moves to a new cluster, after a restore from a backup or a recovery
    /// from quorum loss. The call comes before the new cluster's first command.
    ///
    /// The old cluster may have executed commands that are missing from this state. If you hand out
    /// revisions or fencing tokens, skip past any that the old cluster may have used.
    fn enter_new_cluster(&mut self, _context: &Context) -> io::Result<()> {
        Ok(())
    }

    /// Called when a named session has been opened, before its first command. If it has fenced
    /// another one, [`session_ended`](Self::session_ended) has been called for that one.
    fn session_opened(&mut self, _context: &Context, _session: &SessionInfo) -> io::Result<()> {
        Ok(())
    }

    /// Called once for each named session, after its last command. Release the client's locks or
    /// cancel its orders here.
    ///
    /// Every replica makes the call in the same slot, after that slot's commands and before
    /// [`end_batch`](Self::end_batch).
    fn session_ended(
        &mut self,
        _context: &Context,
        _session: &SessionInfo,
        _why: Ended,
    ) -> io::Result<()> {
        Ok(())
    }

    /// Takes a read-only snapshot of the current state for [`crate::Handle::view`], for example by
    /// cloning a persistent collection. Commands wait until this returns, so avoid copying much
    /// data. A view may still be in use when `restore` is called.
    ///
    /// # Errors
    /// An error or a panic fails the read with [`crate::Reason::QueryFailed`].
    fn view(&self) -> io::Result<AnyView> {
        no_view()
    }

    /// Return `Some` to promise that **equal states serialize to equal bytes** on every replica
    /// that returns the same number, even after a `restore`. Change the number whenever you change
    /// the encoding. Called once, at startup.
    ///
    /// The replicas compare their entire states whenever the leader takes a checkpoint or someone
    /// requests one. With this promise, a replica whose bytes differ stops serving clients. Without
    /// it, a replica in the minority takes a peer's state, and comparing ends if the bytes still
    /// differ, for example because of a `HashMap`'s iteration order.
    ///
    /// A comparison calls [`checkpoint`](Self::checkpoint) on all replicas at once. If that method
    /// takes 250 ms or more, comparisons are spaced out to take a thousandth of the time.
    fn checkpoint_format(&self) -> Option<u32> {
        None
    }
}

#[deny(clippy::missing_trait_methods)]
impl StateMachine for Box<dyn StateMachine> {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        (**self).apply(context, command, reply);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        (**self).query(context, query, reply);
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        (**self).checkpoint(version)
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        (**self).restore(image, version)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        (**self).versions()
    }

    fn application_name(&self) -> Option<&'static str> {
        (**self).application_name()
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        (**self).next_deadline_ms()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        (**self).advance(context)
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        (**self).set_time_back(by_ms)
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        (**self).end_batch(context)
    }

    fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()> {
        (**self).enter_new_cluster(context)
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        (**self).session_opened(context, session)
    }

    fn session_ended(
        &mut self,
        context: &Context,
        session: &SessionInfo,
        why: Ended,
    ) -> io::Result<()> {
        (**self).session_ended(context, session, why)
    }

    fn view(&self) -> io::Result<AnyView> {
        (**self).view()
    }

    fn checkpoint_format(&self) -> Option<u32> {
        (**self).checkpoint_format()
    }
}

/// Anything that a replica can run: any [`StateMachine`], a [`Durable`], or a `Typed`.
///
/// Most applications never implement this trait. Do so only to supply [`ExecutionHooks`], whose
/// documentation has an example.
///
/// The application is then named after the outer type, unless it has an
/// [`application_name`](StateMachine::application_name).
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
    /// The state machine that handles every call for which this trait has no method.
    fn methods(&self) -> &dyn StateMachine;

    /// The same state machine as [`methods`](Self::methods).
    fn methods_mut(&mut self) -> &mut dyn StateMachine;

    #[doc(hidden)]
    fn as_durable(&mut self) -> Option<&mut Durable> {
        None
    }

    /// Identifies the application. Called at startup.
    #[doc(hidden)]
    fn identity(&self) -> ApplicationIdentity {
        ApplicationIdentity::of(self.methods(), MachineKind::Raw, std::any::type_name::<Self>())
    }

    /// Returns false if `command` is certainly not one of this application's.
    fn can_decode(&self, _command: &[u8]) -> bool {
        true
    }

    /// Says whether the next commands may include [`crate::UNVERSIONED_ACTIVATION`].
    #[doc(hidden)]
    fn set_unversioned(&mut self, _is_unversioned: bool) {}

    /// Names commands, unless the builder was given a function for that.
    fn default_describer(&self) -> Option<Describer> {
        None
    }

    /// The same state machine as [`methods`](Self::methods), if it has hooks.
    fn hooks(&self) -> Option<&dyn ExecutionHooks> {
        None
    }

    /// The same as [`hooks`](Self::hooks).
    fn hooks_mut(&mut self) -> Option<&mut dyn ExecutionHooks> {
        None
    }
}

impl<M: StateMachine> AnyStateMachine for M {
    fn methods(&self) -> &dyn StateMachine {
        self
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        self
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

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        None
    }

    fn restore(&mut self, _: &mut dyn Read, _: u32) -> io::Result<()> {
        unreachable!("only one restore runs at a time")
    }
}
