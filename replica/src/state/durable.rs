//! [`DurableStateMachine`]: the interface for applications that keep their state on disk.
//!
//! `docs/decisions/0044-a-state-on-disk-commits-its-position.md` has the argument.

use crate::checkpoint::view::CheckpointView;
use crate::state::dynamic;
use crate::state::extensions::{Calls, Extensions, Syncer};
use crate::state::state_machine::{Context, StateMachine, catch_io};
use bytes::BytesMut;
use std::cell::OnceCell;
use std::io::{self, Read, Seek};
use std::sync::{Arc, OnceLock};

/// A replicated state machine in storage of its own, such as a database. Start it in a [`Durable`].
///
/// It is deterministic like a [`StateMachine`]. Commands change the state within an open
/// transaction, and [`commit`](Self::commit) ends that about five times a second, and before a
/// [view](crate::Views). A reply does not wait for the commit of its command, which the log has
/// made durable. After a crash the replica applies what followed the last commit, so that each
/// command takes effect in the storage exactly once.
///
/// Commands that arrive during a commit wait until it returns. [`crate::BackgroundSync`] takes the
/// disk out of that wait.
///
/// An error of any method but [`query`](Self::query) and [`snapshot`](Self::snapshot) takes this
/// replica out of service: it drops the state machine, sends no reply that the failed call wrote,
/// and reports [`crate::Problem::StorageFailed`]. It votes for as long as the logs of its peers
/// reach it. An invalid command is no such error: it gets an error reply, the same on every
/// replica.
pub trait DurableStateMachine: Sized + Send + 'static {
    /// The further traits that the replica calls. Their changes belong to the open transaction.
    const EXTENSIONS: Extensions<Self> = Extensions::NONE;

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
    /// With [`crate::BackgroundSync`] it need not be durable yet.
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
}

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
pub struct Durable {
    pub(crate) machine: Box<dyn dynamic::DynDurable>,
    /// The first error. No method is called after it, and the task that met it has no result.
    error: OnceCell<io::Error>,
    syncer: Option<Syncer>,
    /// The error of a sync on another thread. It counts as one of the next task.
    sync_error: Arc<OnceLock<io::Error>>,
}

impl Durable {
    /// Wraps `machine`, whose storage must be new, or have been used with this replica's directory.
    pub fn new(machine: impl DurableStateMachine) -> Self {
        let syncer = dynamic::DynDurable::syncer(&machine);
        Self {
            machine: Box::new(machine),
            error: OnceCell::new(),
            syncer,
            sync_error: Arc::default(),
        }
    }

    pub(crate) fn error(&self) -> Option<&io::Error> {
        self.error.get().or(self.sync_error.get())
    }

    /// The stored position, made durable. The last process may not have synced it, and it can
    /// replace the log (rule K14).
    pub(crate) fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        let position = self.machine.position()?;
        if let Some(sync) = self.syncer.as_ref().filter(|_| position.is_some()) {
            sync()?;
        }
        Ok(position)
    }

    /// [`Durable::call`] for an extension. Its error is kept here, and so is not returned.
    fn forward(
        &mut self,
        method: impl FnOnce(&mut dyn dynamic::DynDurable) -> io::Result<()>,
    ) -> io::Result<()> {
        self.call(method);
        Ok(())
    }

    /// Removes the error of a query, which concerns only its caller.
    pub(crate) fn take_error(&mut self) -> Option<io::Error> {
        self.error.take()
    }

    /// Calls a method, unless an earlier one has failed.
    pub(crate) fn call(
        &mut self,
        method: impl FnOnce(&mut dyn dynamic::DynDurable) -> io::Result<()>,
    ) {
        if self.error.get().is_none()
            && let Err(error) = method(self.machine.as_mut())
        {
            self.error = error.into();
        }
    }
}

impl std::fmt::Debug for Durable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Durable").field("error", &self.error()).finish_non_exhaustive()
    }
}

impl StateMachine for Durable {
    const EXTENSIONS: Extensions<Self> = Extensions {
        calls: Calls {
            next_deadline_ms: |it| {
                if it.error().is_some() { None } else { it.machine.next_deadline_ms() }
            },
            advance: |it, time_ms| it.forward(|machine| machine.advance(time_ms)),
            set_time_back: |it, by_ms| it.forward(|machine| machine.set_time_back(by_ms)),
            end_batch: |it, context| it.forward(|machine| machine.end_batch(context)),
            enter_new_cluster: |it, time_ms| {
                it.forward(|machine| machine.enter_new_cluster(time_ms))
            },
            view: |it| it.machine.view(),
            describe: |it| it.machine.describe(),
            privileged: |it| it.machine.privileged(),
            as_durable: |it| Some(it),
            ..Extensions::<Self>::NONE.calls
        },
    };

    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.call(|machine| machine.apply(context, command, reply));
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        if self.error.get().is_none()
            && let Err(error) = self.machine.query(context, query, reply)
        {
            self.error.get_or_init(|| error);
        }
    }

    /// The view of a marker, which has no bytes of the state. The log is trimmed behind a marker,
    /// so the commit before it must be durable first (rule K12).
    fn checkpoint(&self) -> Option<CheckpointView> {
        let Some(sync) = self.syncer.clone() else { return Some(CheckpointView::EMPTY) };
        let failed = Arc::clone(&self.sync_error);
        Some(CheckpointView::new(move |_| {
            catch_io(|| sync())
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
