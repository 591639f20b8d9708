//! [`DurableStateMachine`]: the interface for applications that keep their state on disk.
//!
//! `docs/decisions/0044-a-state-on-disk-commits-its-position.md` has the argument.

use crate::checkpoint::view::CheckpointView;
use crate::state::capabilities::{check_inner, identity};
use crate::state::guard::guard_io;
use crate::state::state_machine::{
    AnyStateMachine, AnyView, CommandFilter, Context, Describer, StateMachine, no_view, wrapped,
};
use bytes::BytesMut;
use std::any::Any;
use std::cell::OnceCell;
use std::io::{self, Read, Seek};
use std::sync::{Arc, OnceLock};

/// A replicated state machine in storage of its own, such as a database. Start it in a [`Durable`].
///
/// It is deterministic like a [`StateMachine`]. Commands change the state within an open
/// transaction, and [`commit`](Self::commit) ends that about five times a second, and before a
/// [view](Self::view). A reply does not wait for the commit of its command, which the log has
/// made durable. After a crash the replica applies what followed the last commit, so that each
/// command takes effect in the storage exactly once.
///
/// Commands that arrive during a commit wait until it returns. [`syncer`](Self::syncer) takes the
/// disk out of that wait.
///
/// An error or a panic in a `&self` method or in [`snapshot`](Self::snapshot) fails only that
/// request. In any other method it takes this replica out of service: the replica drops the state
/// machine, sends no reply that the failed call wrote, and reports a [`crate::Problem`]. It keeps
/// voting. So never return an error for an invalid command, which would repeat on every replica:
/// write an error reply instead.
///
/// Changes made by the optional methods belong to the open transaction.
pub trait DurableStateMachine: Send + Any {
    /// The bytes of the last [`commit`](Self::commit), or `None` if the storage is new. Called at
    /// the start, and after [`install`](Self::install).
    ///
    /// # Errors
    /// If the storage fails. The replica then does not start.
    fn position(&mut self) -> io::Result<Option<Vec<u8>>>;

    /// Applies a committed command within the open transaction, and appends the reply.
    ///
    /// # Errors
    /// If the storage fails.
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) -> io::Result<()>;

    /// Runs a read-only query and appends the reply. It must see the open transaction.
    ///
    /// # Errors
    /// The query fails with [`crate::Reason::QueryFailed`], and the replica continues. So the open
    /// transaction must be as before, or else the next `apply` or `commit` must fail.
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> io::Result<()>;

    /// Stores `position` and all changes since the last commit, atomically and durably: the log is
    /// trimmed up to it. Nothing of the open transaction may survive a crash before this call.
    /// With [`syncer`](Self::syncer) it need not be durable yet.
    ///
    /// The position is opaque. It contains the applied slot, the sessions and the replies that
    /// their clients have not acknowledged: usually some hundred bytes, and at most 128 MiB.
    ///
    /// # Errors
    /// If the storage fails.
    fn commit(&mut self, position: &[u8]) -> io::Result<()>;

    /// Freezes the state of the last commit, with its position, for a peer or a backup. No
    /// transaction is open, and the previous snapshot has been dropped. Commands wait until this
    /// returns, so slow work belongs in [`Snapshot::files`].
    ///
    /// # Errors
    /// If there is no snapshot now. The replica stays in service, and asks again after 10 s.
    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>>;

    /// Discards the open transaction, and replaces the whole state by the files of a snapshot,
    /// atomically and durably: write them under temporary names, sync them, and rename them, or
    /// copy their contents in one transaction. Called on another thread, while no other method is
    /// called and no own snapshot exists.
    ///
    /// # Errors
    /// If the storage fails. The next start of the replica calls this again.
    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()>;

    /// The state machine that this one wraps. **Return `self` unless you are writing a wrapper.**
    /// All optional methods forward to it by default: see [`StateMachine::inner`].
    /// If it is inside an `Arc<Mutex<M>>` or an `Arc<RwLock<M>>`, return that `Arc`.
    fn inner(&self) -> &dyn DurableStateMachine;

    /// The mutable form of [`inner`](Self::inner). A wrapper that omits it does not start.
    fn inner_mut(&mut self) -> Option<&mut dyn DurableStateMachine> {
        None
    }

    /// Runs the startup checks on the wrappers inside a lock, which `inner_mut` cannot reach.
    #[doc(hidden)]
    fn check_locked_wrappers(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Lets [`commit`](Self::commit) return without waiting for the disk. Called once.
    ///
    /// Return a function that makes all earlier commits durable, including those of an earlier
    /// process. `commit` then only has to be atomic: after a crash, the storage may be at any
    /// commit since the last sync, and the replica keeps its log from that sync on.
    ///
    /// The replica calls the function after [`position`](Self::position) has returned one. It also
    /// calls it on another thread, concurrently with commands, before it trims the log. An error
    /// takes the replica out of service, since a retry could succeed without the lost pages
    /// (fsync(2)).
    ///
    /// **If the function needs the storage's write lock,** as with redb, begin each transaction at
    /// its first change, and never in `commit` or at startup. Otherwise the function would wait
    /// forever. Commands wait during such a sync, but syncs are rare.
    fn syncer(&self) -> Option<Syncer> {
        wrapped(self, self.inner())?.syncer()
    }

    /// See [`StateMachine::next_deadline_ms`]. It is called after each batch, so cache the value.
    fn next_deadline_ms(&self) -> Option<u64> {
        wrapped(self, self.inner())?.next_deadline_ms()
    }

    /// See [`StateMachine::advance`].
    fn advance(&mut self, time_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.advance(time_ms))
    }

    /// See [`StateMachine::set_time_back`].
    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.set_time_back(by_ms))
    }

    /// See [`StateMachine::end_batch`].
    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.end_batch(context))
    }

    /// See [`StateMachine::enter_new_cluster`].
    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()> {
        self.inner_mut().map_or(Ok(()), |inner| inner.enter_new_cluster(time_ms))
    }

    /// See [`StateMachine::view`]. The replica commits the open transaction first, so a read
    /// transaction sees everything. A view may still be in use during `snapshot` or `install`.
    fn view(&self) -> io::Result<AnyView> {
        wrapped(self, self.inner()).map_or_else(no_view, |inner| inner.view())
    }

    /// See [`StateMachine::describer`].
    fn describer(&self) -> Option<Describer> {
        wrapped(self, self.inner())?.describer()
    }

    /// See [`StateMachine::privileged_commands`].
    fn privileged_commands(&self) -> Option<CommandFilter> {
        wrapped(self, self.inner())?.privileged_commands()
    }
}

/// Checks each layer of `machine` at startup.
pub(super) fn check_wrappers(machine: &mut dyn DurableStateMachine) -> io::Result<()> {
    let has_inner = wrapped(&*machine, machine.inner()).is_some();
    check_inner(identity(&*machine), has_inner, machine.inner_mut().as_deref().map(identity))?;
    machine.check_locked_wrappers()?;
    machine.inner_mut().map_or(Ok(()), check_wrappers)
}

/// Makes earlier commits durable: see [`DurableStateMachine::syncer`].
pub type Syncer = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// A frozen state: see [`DurableStateMachine::snapshot`]. It is dropped some seconds after its last
/// reader has finished, or 30 s after that has fallen silent.
pub trait Snapshot: Send {
    /// The files that make up the state. They must not change until this snapshot is dropped, and
    /// are sent from where they are. Equal states need not have equal bytes.
    ///
    /// Called once, on another thread, while commands continue. A storage that cannot freeze its
    /// own files exports them here.
    ///
    /// # Errors
    /// As [`DurableStateMachine::snapshot`].
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>>;
}

pub(crate) trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

/// One file of a [`Snapshot`].
pub struct SnapshotFile {
    pub(crate) name: String,
    pub(crate) contents: Box<dyn ReadSeek>,
}

impl SnapshotFile {
    /// All of `contents`, usually a [`std::fs::File`] at any position, under a name of at most
    /// 65,535 bytes. The name means something to the application only.
    pub fn new(name: impl Into<String>, contents: impl Read + Seek + Send + 'static) -> Self {
        Self { name: name.into(), contents: Box::new(contents) }
    }

    /// What precedes the contents in an image: length of the name u16, name, size u64.
    pub(crate) fn header(&self, size: u64) -> io::Result<Vec<u8>> {
        let length = u16::try_from(self.name.len())
            .map_err(|_| io::Error::other("the name of a snapshot's file is too long"))?;
        Ok([&length.to_le_bytes()[..], self.name.as_bytes(), &size.to_le_bytes()].concat())
    }
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotFile").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The files of a snapshot, in the order of [`Snapshot::files`], with verified checksums. [`Read`]
/// returns the contents of the current one.
pub struct ReceivedFiles<'a> {
    /// Limited to the rest of the current file.
    image: io::Take<&'a mut dyn Read>,
}

impl ReceivedFiles<'_> {
    /// Moves to the next file, and returns its name; `None` after the last one.
    ///
    /// # Errors
    /// If the snapshot cannot be read from the disk of this replica.
    pub fn next_file(&mut self) -> io::Result<Option<String>> {
        io::copy(self, &mut io::sink())?;
        let image = self.image.get_mut();
        let mut length = [0; 2];
        if image.read(&mut length[..1])? == 0 {
            return Ok(None);
        }
        image.read_exact(&mut length[1..])?;
        let mut name = vec![0; usize::from(u16::from_le_bytes(length))];
        image.read_exact(&mut name)?;
        let mut size = [0; 8];
        image.read_exact(&mut size)?;

        self.image.set_limit(u64::from_le_bytes(size));
        String::from_utf8(name).map(Some).map_err(io::Error::other)
    }
}

impl Read for ReceivedFiles<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.image.read(into)?;
        if count == 0 && !into.is_empty() && self.image.limit() > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(count)
    }
}

impl std::fmt::Debug for ReceivedFiles<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReceivedFiles").finish_non_exhaustive()
    }
}

/// The part of a snapshot's image that contains `files`, in memory. For `quorate-test`: a replica
/// reads the same bytes block by block.
///
/// # Errors
/// If a file cannot be read.
pub fn pack_files(files: &mut [SnapshotFile]) -> io::Result<Vec<u8>> {
    let mut image = Vec::new();
    for file in files {
        let size = file.contents.seek(io::SeekFrom::End(0))?;
        image.extend(file.header(size)?);
        file.contents.rewind()?;
        file.contents.by_ref().take(size).read_to_end(&mut image)?;
    }
    Ok(image)
}

/// The files in `image`, which has the format of [`pack_files`].
pub fn unpack_files(image: &mut dyn Read) -> ReceivedFiles<'_> {
    ReceivedFiles { image: Read::take(image, 0) }
}

/// Runs a [`DurableStateMachine`] in a replica. That needs a log that survives a restart.
pub struct Durable(Adapter);

/// Lets the replica apply commands to both kinds of state machine with the same code.
struct Adapter {
    machine: Box<dyn DurableStateMachine>,
    /// The first error of `apply` or `query`, which [`StateMachine`] cannot return. No method is
    /// called after it, and the task that met it has no result.
    error: OnceCell<io::Error>,
    syncer: OnceCell<Option<Syncer>>,
    /// The error of a sync on another thread. It fails the next task.
    sync_error: Arc<OnceLock<io::Error>>,
}

impl Durable {
    /// Wraps `machine`, whose storage must be new, or have been used with this replica's directory.
    pub fn new(machine: impl DurableStateMachine) -> Self {
        Self::from(Box::new(machine) as Box<dyn DurableStateMachine>)
    }

    pub(crate) fn machine(&mut self) -> &mut dyn DurableStateMachine {
        &mut *self.0.machine
    }

    /// The stored position, made durable. The last process may not have synced it, and it can
    /// replace the log (rule K14).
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
            error: OnceCell::new(),
            syncer: OnceCell::new(),
            sync_error: Arc::default(),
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
    fn inner(&self) -> &dyn StateMachine {
        self
    }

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

    fn advance(&mut self, time_ms: u64) -> io::Result<()> {
        self.intact()?.advance(time_ms)
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.intact()?.set_time_back(by_ms)
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.intact()?.end_batch(context)
    }

    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()> {
        self.intact()?.enter_new_cluster(time_ms)
    }

    fn describer(&self) -> Option<Describer> {
        self.machine.describer()
    }

    fn privileged_commands(&self) -> Option<CommandFilter> {
        self.machine.privileged_commands()
    }

    /// The view of a marker, which has no bytes of the state. The log is trimmed behind a marker,
    /// so the commit before it must be durable first (rule K12).
    fn checkpoint(&self) -> Option<CheckpointView> {
        let Some(sync) = self.syncer().cloned() else { return Some(CheckpointView::EMPTY) };
        let failed = Arc::clone(&self.sync_error);
        Some(CheckpointView::new(move |_| {
            guard_io(|| sync())
                .map_err(|error| io::Error::other(failed.get_or_init(|| error).to_string()))
        }))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        self.machine.install(&mut unpack_files(image))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_a_snapshot_have_the_recorded_format() {
        let file = SnapshotFile::new("name", io::Cursor::new(b"contents"));
        quorate_support::assert_recorded("snapshot-files.hex", [pack_files(&mut [file]).unwrap()]);
    }
}
