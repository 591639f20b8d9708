//! The [`DurableStateMachine`] trait, for applications that keep their state on disk.
//!
//! An in-memory state machine restores a checkpoint and replays the log on every start. For a
//! database that would mean rewriting all of its files, so a durable state machine instead stores
//! an opaque position atomically with its data, and resumes from there (rules K11 to K14).
//!
//! # Design notes
//!
//! * A reply does not wait for the storage's commit, because the log has already made the command
//!   durable and the state machine is deterministic. One transaction can therefore span 200 ms or 2
//!   MiB of log, however many clients there are. The price is that queries must see the open
//!   transaction, and a view needs a commit first.
//! * To trim the log, the replica writes markers, which are checkpoints without the state machine's
//!   data. That way trimming, the membership history and quorum-loss recovery work the same for
//!   both kinds of state machine.
//! * A snapshot is sent straight from the application's files. The receiver stores it before
//!   installing it, because it has to verify the blocks and survive a crash during `install`.
//! * This is a separate trait so that simple in-memory state machines need no error handling.
//!   [`Durable`] adapts it to [`StateMachine`], so there is only one code path for commands.

use crate::checkpoint::view::CheckpointView;
use crate::identity::{ApplicationIdentity, MachineKind};
use crate::state::files::{ReceivedFiles, SnapshotFile, unpack_files};
use crate::state::guard::guard_io;
use crate::state::state_machine::{AnyStateMachine, AnyView, Context, StateMachine, no_view};
use bytes::BytesMut;
use quorate_consensus::session::{Ended, SessionInfo};
use std::cell::OnceCell;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

/// A replicated state machine that keeps its state in its own storage, such as a database. Wrap it
/// in a [`Durable`] to start it.
///
/// Like a [`StateMachine`], it must be deterministic. Commands modify the state inside an open
/// transaction. The replica calls [`commit`](Self::commit) about five times a second, and before
/// each [view](Self::view). Replies do not wait for that commit, because the log has already made
/// their commands durable. After a crash, the replica reapplies everything after the last commit,
/// so each command takes effect in the storage exactly once.
///
/// Commands that arrive during a commit wait until it returns. Return a [`syncer`](Self::syncer)
/// to keep the fsync out of that wait.
///
/// An error or a panic in a `&self` method or in [`snapshot`](Self::snapshot) fails only that
/// request. In any other method it takes this replica out of service: the replica drops the state
/// machine, discards any reply that the failed call wrote, and reports a [`crate::Problem`],
/// although it keeps voting. Never return an error for an invalid command, because that would
/// happen on every replica. Write an error reply instead.
///
/// Changes that the optional methods make are part of the open transaction. A wrapper has to
/// forward those methods too: see [Wrappers](StateMachine#wrappers).
pub trait DurableStateMachine: Send + 'static {
    /// Returns the position that was passed to the last [`commit`](Self::commit), or `None` if the
    /// storage is new. Called at startup and after [`install`](Self::install).
    ///
    /// # Errors
    /// Return an error if the storage fails. The replica will then not start.
    fn position(&mut self) -> io::Result<Option<Vec<u8>>>;

    /// Applies a committed command inside the open transaction, and appends the reply.
    ///
    /// # Errors
    /// Return an error only if the storage fails.
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) -> io::Result<()>;

    /// Runs a read-only query and appends the reply. The query must see the open transaction's
    /// changes.
    ///
    /// # Errors
    /// An error fails the query with [`crate::Reason::QueryFailed`], and the replica carries on.
    /// You must therefore leave the open transaction intact, or else make the next `apply` or
    /// `commit` fail.
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> io::Result<()>;

    /// Stores `position` together with all changes since the last commit, atomically and durably.
    /// The replica relies on this to trim its log. None of the open transaction's changes may
    /// survive a crash before this call. If you return a [`syncer`](Self::syncer), the commit does
    /// not have to be durable yet.
    ///
    /// Treat the position as opaque bytes. It contains the applied slot, the sessions, the
    /// replies that clients have not acknowledged yet, and the retained events. Without events it
    /// is usually a few hundred bytes. Large replies can make it up to 400 MiB.
    ///
    /// # Errors
    /// Return an error if the storage fails.
    fn commit(&mut self, position: &[u8]) -> io::Result<()>;

    /// Takes a snapshot of the last commit, including its position, for a peer or a backup. When
    /// this is called, no transaction is open and the previous snapshot has been dropped. Commands
    /// wait until it returns, so do slow work in [`Snapshot::files`].
    ///
    /// # Errors
    /// Return an error if you cannot take a snapshot right now. The replica stays in service and
    /// asks again after 10 s.
    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>>;

    /// Discards the open transaction and replaces the whole state with a snapshot's files,
    /// atomically and durably. For example, [save](ReceivedFiles::save) a file under a temporary
    /// name and rename it, or copy the contents in a single transaction.
    ///
    /// This runs on another thread. No other method is called in the meantime, and none of this
    /// state machine's own snapshots exists.
    ///
    /// # Errors
    /// Return an error if the storage fails. The replica calls this method again the next time it
    /// starts.
    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()>;

    /// Says how commits become durable. Called once. **Return `None` only if
    /// [`commit`](Self::commit) waits for the disk,** because the replica then trims its log right
    /// after a commit. A wrapper must return the inner state machine's answer.
    ///
    /// Otherwise, return a function that makes all earlier commits durable, including those of an
    /// earlier process. `commit` then only has to be atomic: after a crash, the storage may be at
    /// any commit since the last sync, and the replica keeps its log from that sync on.
    ///
    /// The replica calls the function after [`position`](Self::position) has returned a stored
    /// position. It also calls it on another thread, concurrently with commands, before it trims
    /// the log. An error takes the replica out of service, because a retried fsync could report
    /// success even though pages were lost (see fsync(2)).
    ///
    /// **If the function needs the storage's write lock,** as with redb, begin each transaction at
    /// its first change, and never in `commit` or at startup. Otherwise the function would wait
    /// forever. Commands wait during such a sync, but syncs are rare.
    fn syncer(&self) -> Option<Syncer>;

    /// See [`StateMachine::versions`]. The previous release must be able to open your storage and
    /// install your snapshots until the new version is active. Therefore don't migrate the storage
    /// when you open it, but in the first command or batch that has the new [`Context::version`].
    fn versions(&self) -> RangeInclusive<u32> {
        1..=1
    }

    /// See [`StateMachine::application_name`].
    fn application_name(&self) -> Option<&'static str> {
        None
    }

    /// See [`StateMachine::next_deadline_ms`]. It is called after each batch, so cache the value.
    fn next_deadline_ms(&self) -> Option<u64> {
        None
    }

    /// See [`StateMachine::advance`].
    fn advance(&mut self, _context: &Context) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::set_time_back`].
    fn set_time_back(&mut self, _by_ms: u64) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::end_batch`].
    fn end_batch(&mut self, _context: &Context) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::enter_new_cluster`].
    fn enter_new_cluster(&mut self, _context: &Context) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::session_opened`].
    fn session_opened(&mut self, _context: &Context, _session: &SessionInfo) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::session_ended`].
    fn session_ended(
        &mut self,
        _context: &Context,
        _session: &SessionInfo,
        _why: Ended,
    ) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::view`]. The replica commits the open transaction first, so a read
    /// transaction sees everything. A view may still be in use during `snapshot` or `install`.
    fn view(&self) -> io::Result<AnyView> {
        no_view()
    }
}

/// Makes earlier commits durable: see [`DurableStateMachine::syncer`].
pub type Syncer = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// A frozen copy of the state, returned by [`DurableStateMachine::snapshot`]. It is dropped a few
/// seconds after its last reader has finished, or 30 s after that reader went silent.
pub trait Snapshot: Send {
    /// Returns the files that make up the state. They are sent in place, so they must not change
    /// until this snapshot is dropped. Equal states do not need to have equal bytes.
    ///
    /// This is called once, on another thread, while commands continue. If your storage cannot
    /// freeze its own files, export them here.
    ///
    /// # Errors
    /// Same as [`DurableStateMachine::snapshot`].
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>>;
}

/// Lets a replica run a [`DurableStateMachine`]. The replica needs a log that survives a restart.
pub struct Durable(Adapter);

/// Lets the replica apply commands to both kinds of state machine with the same code.
struct Adapter {
    machine: Box<dyn DurableStateMachine>,
    /// Empty for a boxed state machine.
    type_name: &'static str,
    /// See [`Durable::with_identity`].
    identity: Option<ApplicationIdentity>,
    /// The first error from `apply` or `query`, which [`StateMachine`] has no way to return. No
    /// method is called after it, and the task that hit it has no result.
    error: OnceCell<io::Error>,
    syncer: OnceCell<Option<Syncer>>,
    /// The error of a sync on another thread. It fails the next task.
    sync_error: Arc<OnceLock<io::Error>>,
    progress: Arc<AtomicU64>,
}

impl Durable {
    /// Wraps `machine`. Its storage must either be new, or have been used with this replica's data
    /// directory.
    pub fn new(machine: impl DurableStateMachine) -> Self {
        let type_name = std::any::type_name_of_val(&machine);
        let Self(adapter) = Self::from(Box::new(machine) as Box<dyn DurableStateMachine>);
        Self(Adapter { type_name, ..adapter })
    }

    /// Lets the C API identify its user's state machine instead of its own.
    #[doc(hidden)]
    #[must_use]
    pub fn with_identity(self, identity: ApplicationIdentity) -> Self {
        Self(Adapter { identity: Some(identity), ..self.0 })
    }

    /// Lets the C API report how many bytes of its next snapshot are written, so that the receiver
    /// can tell a slow callback from a hung one (rule K17).
    #[doc(hidden)]
    #[must_use]
    pub fn with_progress(self, progress: Arc<AtomicU64>) -> Self {
        Self(Adapter { progress, ..self.0 })
    }

    pub(crate) fn progress(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.0.progress)
    }

    pub(crate) fn machine(&mut self) -> &mut dyn DurableStateMachine {
        &mut *self.0.machine
    }

    /// Returns the stored position after making it durable. The previous process may not have
    /// synced it, and it can replace the log (rule K14).
    pub(crate) fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        let position = self.machine().position()?;
        if let Some(sync) = self.0.syncer().filter(|_| position.is_some()) {
            sync()?;
        }
        Ok(position)
    }

    /// Removes the error of the last command or query.
    pub(crate) fn take_error(&mut self) -> Option<io::Error> {
        self.0.error.take()
    }

    /// Fails if a command or a background sync has failed.
    pub(crate) fn check(&mut self) -> io::Result<()> {
        let sync_error = self.0.sync_error.get().map(|error| io::Error::other(error.to_string()));
        self.take_error().or(sync_error).map_or(Ok(()), Err)
    }
}

impl From<Box<dyn DurableStateMachine>> for Durable {
    fn from(machine: Box<dyn DurableStateMachine>) -> Self {
        Self(Adapter {
            machine,
            type_name: "",
            identity: None,
            error: OnceCell::new(),
            syncer: OnceCell::new(),
            sync_error: Arc::default(),
            progress: Arc::default(),
        })
    }
}

impl std::fmt::Debug for Durable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Durable").finish_non_exhaustive()
    }
}

impl AnyStateMachine for Durable {
    fn methods(&self) -> &dyn StateMachine {
        &self.0
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        &mut self.0
    }

    fn as_durable(&mut self) -> Option<&mut Durable> {
        Some(self)
    }

    fn identity(&self) -> ApplicationIdentity {
        let of_type = || ApplicationIdentity::of(&self.0, MachineKind::Durable, self.0.type_name);
        self.0.identity.clone().unwrap_or_else(of_type)
    }
}

impl Adapter {
    fn syncer(&self) -> Option<&Syncer> {
        self.syncer.get_or_init(|| self.machine.syncer()).as_ref()
    }

    /// The state machine, or the error of an earlier command in this batch.
    fn intact(&mut self) -> io::Result<&mut dyn DurableStateMachine> {
        self.error.take().map_or(Ok(&mut *self.machine), Err)
    }
}

impl StateMachine for Adapter {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        if let Err(error) = self.intact().and_then(|machine| machine.apply(context, command, reply))
        {
            self.error = error.into();
        }
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        if self.error.get().is_none()
            && let Err(error) = self.machine.query(context, query, reply)
        {
            self.error.get_or_init(|| error);
        }
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.machine.next_deadline_ms()
    }

    fn view(&self) -> io::Result<AnyView> {
        self.machine.view()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.intact()?.advance(context)
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.intact()?.set_time_back(by_ms)
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.intact()?.end_batch(context)
    }

    fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()> {
        self.intact()?.enter_new_cluster(context)
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        self.intact()?.session_opened(context, session)
    }

    fn session_ended(
        &mut self,
        context: &Context,
        session: &SessionInfo,
        why: Ended,
    ) -> io::Result<()> {
        self.intact()?.session_ended(context, session, why)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.machine.versions()
    }

    fn application_name(&self) -> Option<&'static str> {
        self.machine.application_name()
    }

    /// Returns the view for a marker, which contains none of the state. The log is trimmed up to a
    /// marker, so the preceding commit must be made durable first (rule K12).
    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let Some(sync) = self.syncer().cloned() else { return Some(CheckpointView::EMPTY) };
        let failed = Arc::clone(&self.sync_error);
        Some(CheckpointView::new(move |_| {
            guard_io(|| sync())
                .map_err(|error| io::Error::other(failed.get_or_init(|| error).to_string()))
        }))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        self.machine.install(&mut unpack_files(image))
    }
}
