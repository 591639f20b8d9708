//! What only some state machines need: one trait for each concern, and [`Extensions`] to select
//! them.
//!
//! # Why a constant lists them
//!
//! Rust cannot ask whether a type implements a trait. A method for each extension that returns
//! `Some(self)` would make the main trait as long as before, and a list in the builder would have
//! to be repeated for replays, backups and tests. A constant belongs to the type, and the compiler
//! turns its entries into direct calls.

use crate::state::durable::{Durable, DurableStateMachine};
use crate::state::state_machine::{Context, StateMachine, describe_bytes};
use bytes::{Bytes, BytesMut};
use std::any::Any;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// A state that changes with time: leases, expiry, retries.
///
/// Times are replicated time, in milliseconds since 1970. The methods must be deterministic. An
/// error is for a storage that fails, and takes this replica out of service.
pub trait Timers {
    /// The next time at which the state changes without a command. The leader then commits a time
    /// stamp, and every replica calls [`Timers::advance`]. Linearizable reads wait for that if it
    /// is more than 50 ms late. Called after each batch, so a state on disk keeps it in memory.
    ///
    /// A deadline that has passed is due 4 ms after the last time stamp. So `advance` may leave
    /// work for its next call, and a deadline that it never removes costs 250 slots per second.
    fn next_deadline_ms(&self) -> Option<u64>;

    /// Replicated time has advanced to `time_ms`. Called before the commands of a batch, also if no
    /// deadline is due.
    ///
    /// # Leases over an outage
    ///
    /// Time also passes while the cluster has no quorum, and no client can renew a lease then. To
    /// recognize that, keep the last `time_ms` in the replicated state. While there are leases,
    /// name a deadline at most half a second after it. A call that comes much later then ends an
    /// outage: store its time, and end no lease before that time plus the lease's duration.
    fn advance(&mut self, time_ms: u64) -> io::Result<()>;

    /// Replicated time was ahead of the clocks, and [`crate::Handle::reset_time`] has set it back
    /// by `by_ms`. Subtract that from stored deadlines, so that each keeps its remaining time. By
    /// default they keep their values, and so pass that much later.
    fn set_time_back(&mut self, _by_ms: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Places in the log at which a batch or a cluster ends.
///
/// Every replica gets these calls between the same commands, and again when it replays its log. So
/// they may change the state, as a command does. An error takes this replica out of service.
pub trait Boundaries {
    /// The time stamp and all commands of this slot are applied; there may have been no command.
    /// No reply to them has been sent yet. This is the place for work that is needed once, however
    /// many commands there were.
    fn end_batch(&mut self, _context: &Context) -> io::Result<()> {
        Ok(())
    }

    /// The state continues in a new cluster, which was restored from a backup or recovered from a
    /// quorum loss. Called before the first command of that cluster, at replicated time `time_ms`.
    ///
    /// The old cluster may have executed commands that this state lacks. A state machine that hands
    /// out revisions or fencing tokens must skip those that the old cluster may have used.
    fn enter_new_cluster(&mut self, _time_ms: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Reads beside commands: see [`crate::Handle::view`].
pub trait Views {
    /// The state at one slot, which later commands do not change: a clone of persistent
    /// collections, or a read transaction of a database.
    type View: Send + Unpin + 'static;

    /// Freezes the current state. Commands wait until this returns, so it must not copy much.
    ///
    /// A [`DurableStateMachine`] has no changes in its open transaction here: the replica commits
    /// them first. A view may still be in use when `restore`, `snapshot` or `install` is called.
    ///
    /// # Errors
    /// An error or a panic fails this read alone, with [`crate::Reason::QueryFailed`].
    fn view(&self) -> io::Result<Self::View>;
}

/// A storage that commits without waiting for its disk, so that commands do not wait either.
///
/// [`DurableStateMachine::commit`] must then only be atomic: after a crash the storage may have
/// any commit since the last sync. The replica keeps its log from that sync on.
pub trait BackgroundSync: DurableStateMachine {
    /// Returns a function that makes all commits durable which have returned before its call, also
    /// those of an earlier process. Called once.
    ///
    /// The replica calls the function after [`DurableStateMachine::position`] has returned one, on
    /// that thread. It also calls it on another thread before it trims its log, while commands
    /// continue. An error takes the replica out of service, since a later sync could succeed
    /// without the lost pages (fsync(2)).
    ///
    /// **If the function needs the lock of the storage's only writer,** as with redb, begin each
    /// transaction at its first change, and never in `commit` or at the start. The function would
    /// otherwise wait for ever. Commands wait during such a sync, but syncs are rare.
    fn syncer(&self) -> Box<dyn Fn() -> io::Result<()> + Send + Sync>;
}

/// What a replica may find out about commands and states without applying anything. A typed state
/// machine has this already, and cannot select it.
pub trait Inspection {
    /// Describes a command to the operator, for example if it takes long. By default its first
    /// bytes.
    fn describe(command: &[u8]) -> String {
        describe_bytes(command)
    }

    /// Whether only the process of a replica may propose this command. A request of a remote client
    /// that contains one is rejected with [`crate::Reason::Privileged`], and never enters the log.
    /// That leaves a gap in the numbers of that client's commands, so its later ones wait for the
    /// timeout of the rejected one.
    fn is_privileged(_command: &[u8]) -> bool {
        false
    }

    /// Lets the replicas compare their whole states at each checkpoint of the leader, and at each
    /// requested one. Without this, a difference shows only when a reply depends on it. States on
    /// disk are never compared.
    ///
    /// `Some` is a promise: **equal states give equal bytes of a checkpoint**, at every replica
    /// that returns the same number, also after a `restore`. A replica whose bytes differ from
    /// those of a majority stops serving. So change the number with the encoding, and return `None`
    /// if that depends on anything else, such as the order of a `HashMap`.
    fn checkpoint_format(&self) -> Option<u32> {
        None
    }
}

/// Commands that the leader runs ahead of the commit, and replaces by their effects.
pub trait Resolution: StateMachine {
    /// Whether this command needs [`Resolution::resolve`].
    ///
    /// The leader holds back a batch with such a command until it has applied all earlier ones. So
    /// only one of these batches is in flight at a time.
    fn is_unresolved(command: &[u8]) -> bool;

    /// Replaces commands before the leader proposes them, for example a script by its effects. Only
    /// the leader calls this, so it need not be deterministic. **It must leave the state as it
    /// was.**
    ///
    /// `commands` are those of the next batch that are due, in order. This state is the one before
    /// them, and before [`Timers::advance`] to the time of `context`. The result has the
    /// replacement of each command, or `None`; it may end early. All replacements together may be
    /// `room` bytes longer than their commands, which is about 1 GiB. A batch that grows by more
    /// than the limit on commands spans several slots, and is applied in the last one. Readers of
    /// the log then get its commands as the clients sent them, and otherwise the replacements.
    ///
    /// If the batch is committed, every replica applies exactly these commands, in this order, to
    /// this state, at the time of `context`. Long replies or much work may end the
    /// batch early; its other commands are then passed here again with a later one. So a
    /// replacement always meets the state that the commands before it have left, and need not check
    /// that.
    ///
    /// A command may also reach `apply` without being replaced: all of them do if the replacements
    /// exceed `room`, and so do those behind [`Boundaries::enter_new_cluster`] or
    /// [`Timers::set_time_back`] in the same batch, which are not passed here.
    fn resolve(&mut self, context: &Context, commands: &[&[u8]], room: usize)
    -> Vec<Option<Bytes>>;
}

/// For a state machine with very large, very many or very costly commands.
pub trait Tuning: StateMachine {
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

    /// The work of the last command or query, as the time that it takes on a typical machine.
    ///
    /// A batch ends when its commands have had 40 ms, as it does after long replies, and the others
    /// follow in later ones. So many large commands do not become one log entry that occupies every
    /// replica for minutes, and again at each restart. For a command the result **must be the same
    /// on every replica**: count steps, and never read a clock.
    fn last_work(&self) -> Duration {
        Duration::ZERO
    }
}

/// A view of any type.
pub type AnyView = Box<dyn Any + Send>;
/// See [`BackgroundSync::syncer`].
pub type Syncer = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;
type Predicate = fn(&[u8]) -> bool;
type Describe = fn(&[u8]) -> String;
type Resolve<M> = fn(&mut M, &Context, &[&[u8]], usize) -> Vec<Option<Bytes>>;
type ApplyShared<M> = fn(&mut M, &Context, Bytes, &mut BytesMut);

/// The extension traits that a replica calls for the state machine `M`.
///
/// **A trait that is implemented and not listed has no effect.** List them in the constant
/// `EXTENSIONS`, which each kind of state machine has:
///
/// ```
/// # use quorate_replica::{Context, Extensions, StateMachine, Views};
/// # use bytes::BytesMut;
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     const EXTENSIONS: Extensions<Self> = Extensions::NONE.views();
///
///     fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
///         self.0 += 1;
///     }
///     fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}
/// }
///
/// impl Views for Counter {
///     type View = u64;
///
///     fn view(&self) -> std::io::Result<u64> {
///         Ok(self.0)
///     }
/// }
/// ```
pub struct Extensions<M> {
    /// For the adapters of this project, which forward to another state machine.
    #[doc(hidden)]
    pub calls: Calls<M>,
}

/// The methods of the selected extensions, and a default for each of the others.
#[doc(hidden)]
#[allow(missing_debug_implementations, reason = "it has only addresses of functions")]
pub struct Calls<M> {
    pub next_deadline_ms: fn(&M) -> Option<u64>,
    pub advance: fn(&mut M, u64) -> io::Result<()>,
    pub set_time_back: fn(&mut M, u64) -> io::Result<()>,
    pub end_batch: fn(&mut M, &Context) -> io::Result<()>,
    pub enter_new_cluster: fn(&mut M, u64) -> io::Result<()>,
    pub view: fn(&M) -> io::Result<AnyView>,
    pub syncer: fn(&M) -> Option<Syncer>,
    pub has_inspection: bool,
    pub describe: fn(&M) -> Describe,
    pub privileged: fn(&M) -> Predicate,
    pub checkpoint_format: fn(&M) -> Option<u32>,
    pub unresolved: Option<Predicate>,
    pub resolve: Resolve<M>,
    pub apply_shared: Option<ApplyShared<M>>,
    pub prepare: fn(&M, &[&[u8]]),
    pub prepare_queries: fn(&M, &[&[u8]]),
    pub last_work: fn(&M) -> Duration,
    pub as_durable: fn(&mut M) -> Option<&mut Durable>,
}

pub(crate) fn no_views() -> io::Error {
    io::Error::other("the state machine has no views: add `.views()` to its `EXTENSIONS`")
}

impl<M> Extensions<M> {
    /// No extension.
    pub const NONE: Self = Self {
        calls: Calls {
            next_deadline_ms: |_| None,
            advance: |_, _| Ok(()),
            set_time_back: |_, _| Ok(()),
            end_batch: |_, _| Ok(()),
            enter_new_cluster: |_, _| Ok(()),
            view: |_| Err(no_views()),
            syncer: |_| None,
            has_inspection: false,
            describe: |_| describe_bytes,
            privileged: |_| |_| false,
            checkpoint_format: |_| None,
            unresolved: None,
            resolve: |_, _, _, _| Vec::new(),
            apply_shared: None,
            prepare: |_, _| {},
            prepare_queries: |_, _| {},
            last_work: |_| Duration::ZERO,
            as_durable: |_| None,
        },
    };

    /// Adds [`Timers`].
    #[must_use]
    pub const fn timers(mut self) -> Self
    where
        M: Timers,
    {
        self.calls.next_deadline_ms = M::next_deadline_ms;
        self.calls.advance = M::advance;
        self.calls.set_time_back = M::set_time_back;
        self
    }

    /// Adds [`Boundaries`].
    #[must_use]
    pub const fn boundaries(mut self) -> Self
    where
        M: Boundaries,
    {
        self.calls.end_batch = M::end_batch;
        self.calls.enter_new_cluster = M::enter_new_cluster;
        self
    }

    /// Adds [`Views`].
    #[must_use]
    pub const fn views(mut self) -> Self
    where
        M: Views,
    {
        self.calls.view = |machine| Ok(Box::new(machine.view()?));
        self
    }

    /// Adds [`BackgroundSync`].
    #[must_use]
    pub const fn background_sync(mut self) -> Self
    where
        M: BackgroundSync,
    {
        self.calls.syncer = |machine| Some(machine.syncer().into());
        self
    }

    /// Adds [`Inspection`].
    #[must_use]
    pub const fn inspection(mut self) -> Self
    where
        M: Inspection,
    {
        self.calls.has_inspection = true;
        self.calls.describe = |_| M::describe;
        self.calls.privileged = |_| M::is_privileged;
        self.calls.checkpoint_format = M::checkpoint_format;
        self
    }

    /// Adds [`Resolution`].
    #[must_use]
    pub const fn resolution(mut self) -> Self
    where
        M: Resolution,
    {
        self.calls.unresolved = Some(M::is_unresolved);
        self.calls.resolve = M::resolve;
        self
    }

    /// Adds [`Tuning`].
    #[must_use]
    pub const fn tuning(mut self) -> Self
    where
        M: Tuning,
    {
        self.calls.apply_shared = Some(M::apply_shared);
        self.calls.prepare = M::prepare;
        self.calls.prepare_queries = M::prepare_queries;
        self.calls.last_work = M::last_work;
        self
    }
}

impl<M> std::fmt::Debug for Extensions<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Extensions").finish_non_exhaustive()
    }
}
