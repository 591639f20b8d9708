//! [`Storage`] runs a durable state machine in a temporary directory, and can crash and restart it.

use crate::Rng;
use crate::history::{Call, Recorder};
use crate::host::{Host, hash};
use crate::workload::Open;
use quorate::durable::{Snapshot, SnapshotFile};
use quorate::{BytesMut, Context};
use quorate_replica::{DurableStateMachine, Syncer, pack_files, unpack_files};
use quorate_simulator::attempt;
use std::any::Any;
use std::io::{self, Read};
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::{fs, iter};
use tempfile::TempDir;

const TEMPORARY: &str = "cannot write or copy a replica's temporary directory; check that TMPDIR is writable and has \
     free space";

/// Returns the position that a replica commits after the step with this index. It consists of
/// random bytes, usually a few hundred.
pub(crate) fn position_after(index: usize) -> Vec<u8> {
    let mut random = Rng::with_seed(hash(index));
    let bytes_max = if random.u8(..16) == 0 { 128 << 10 } else { 400 };
    let length = random.usize(100..bytes_max);
    iter::repeat_with(|| random.u8(..)).take(length).collect()
}

/// How a replica goes down before a restart.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Destructors have no effect on the files, as with `kill -9`.
    Crash,
    /// The state machine is dropped, as after a shutdown or an error.
    Stop,
}

/// A fault to inject into a method.
#[derive(Clone, Copy)]
pub(crate) enum Fault {
    /// The sync with this number fails, if the method has that many.
    Sync(NonZeroU64),
    /// The received snapshot is unreadable from this offset on.
    Read(usize),
}

/// The result of a method that a [`Fault`] may have hit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// The replica must restart.
    Interrupted,
}

/// The open snapshot of a state machine.
struct Frozen {
    /// `None` until [`Snapshot::files`] is called. As in a real replica, the files are dropped
    /// before the snapshot.
    files: Option<Vec<SnapshotFile>>,
    snapshot: Box<dyn Snapshot>,
}

/// One replica's state machine and its files. Methods return errors as messages for the user.
pub(crate) struct Storage<'a> {
    open: &'a Open,
    host: Host,
    /// `None` only during a restart, or after a failed one.
    machine: Option<Box<dyn DurableStateMachine>>,
    syncer: Option<Syncer>,
    frozen: Option<Frozen>,
    /// Holds the directory of the state machine, and its copy during a crash.
    root: TempDir,
}

impl<'a> Storage<'a> {
    /// Opens the state machine in an empty directory.
    pub(crate) fn new(open: &'a Open, host: Host) -> Result<Self, String> {
        let root = TempDir::with_prefix("quorate-test-").expect(TEMPORARY);
        let mut storage = Self { open, host, machine: None, syncer: None, frozen: None, root };
        fs::create_dir(storage.directory()).expect(TEMPORARY);
        storage.start()?;
        if storage.position()?.is_some() {
            return Err("`position` must return `None` for an empty directory".into());
        }
        Ok(storage)
    }

    fn directory(&self) -> PathBuf {
        self.root.path().join("storage")
    }

    fn start(&mut self) -> Result<(), String> {
        let directory = self.directory();
        let opened = checked("open", || self.host.enter(|| (self.open)(&directory)));
        self.machine = Some(opened.inspect_err(|_| self.host.reject_newest_variable())?);
        self.syncer = self.method("syncer", |machine| Ok(machine.syncer()))?;
        Ok(())
    }

    fn close(&mut self) -> Result<(), String> {
        self.drop_snapshot()?;
        let machine = (self.syncer.take(), self.machine.take());
        attempt(|| self.host.enter(|| drop(machine))).map_err(panicked("drop"))
    }

    /// Takes the replica down without a commit, and reopens its directory on `host`.
    pub(crate) fn restart(&mut self, ending: Ending, host: Host) -> Result<(), String> {
        match ending {
            Ending::Stop => self.close()?,
            Ending::Crash => {
                // Leaking the state machine would keep its descriptors and locks. Instead we copy
                // the directory, drop the state machine, and then put the copy in its place.
                let copy = self.root.path().join("copy");
                copy_directory(&self.directory(), &copy).expect(TEMPORARY);
                self.close()?;
                fs::remove_dir_all(self.directory()).expect(TEMPORARY);
                fs::rename(copy, self.directory()).expect(TEMPORARY);
            }
        }
        self.host = host;
        self.start()
    }

    /// Calls the method with this name on the host.
    fn method<R>(
        &mut self,
        name: &str,
        call: impl FnOnce(&mut dyn DurableStateMachine) -> io::Result<R>,
    ) -> Result<R, String> {
        let machine = self.machine.as_deref_mut().expect(IS_OPEN);
        checked(name, || self.host.enter(|| call(machine)))
    }

    /// Like [`Self::method`], with a [`Fault::Sync`] if there is one.
    fn method_with_fault(
        &mut self,
        name: &str,
        fault: Option<Fault>,
        call: impl FnOnce(&mut dyn DurableStateMachine) -> io::Result<()>,
    ) -> Result<Outcome, String> {
        let Some(Fault::Sync(number)) = fault else {
            return self.method(name, call).map(|()| Outcome::Done);
        };
        let machine = self.machine.as_deref_mut().expect(IS_OPEN);
        let run = || checked(name, || self.host.enter(|| call(machine)));
        match self.host.with_failing_sync(number, run) {
            (Ok(()), _) => Ok(Outcome::Done),
            (Err(_), true) => Ok(Outcome::Interrupted),
            (Err(problem), false) => Err(problem),
        }
    }

    pub(crate) fn position(&mut self) -> Result<Option<Vec<u8>>, String> {
        self.method("position", |machine| machine.position())
    }

    /// Commits the state after the step with this index.
    pub(crate) fn commit(&mut self, index: usize, fault: Option<Fault>) -> Result<Outcome, String> {
        let position = position_after(index);
        // The replays expect every commit to survive a crash, which requires a sync.
        let syncer = self.syncer.clone();
        self.method_with_fault("commit", fault, |machine| {
            machine.commit(&position)?;
            syncer.map_or(Ok(()), |sync| sync())
        })
    }

    pub(crate) fn install(
        &mut self,
        image: &[u8],
        fault: Option<Fault>,
    ) -> Result<Outcome, String> {
        let (readable, is_corrupt) = match fault {
            Some(Fault::Read(offset)) => (&image[..offset], true),
            _ => (image, false),
        };
        let mut reader = ImageReader { readable, is_corrupt, has_failed: false };
        let installed = self.method_with_fault("install", fault, |machine| {
            machine.install(&mut unpack_files(&mut reader))
        });
        if installed.is_err() && reader.has_failed { Ok(Outcome::Interrupted) } else { installed }
    }

    /// Calls `snapshot`. The inner error is one that `snapshot` returned, which would not take a
    /// real replica out of service.
    pub(crate) fn take_snapshot(&mut self) -> Result<io::Result<()>, String> {
        let taken = self.method("snapshot", |machine| Ok(machine.snapshot()))?;
        Ok(taken.map(|snapshot| self.frozen = Some(Frozen { files: None, snapshot })))
    }

    /// Reads the open snapshot's files, requesting them on the first call. The inner error means
    /// the same as for [`Self::take_snapshot`].
    pub(crate) fn read_snapshot(&mut self) -> Result<io::Result<Vec<u8>>, String> {
        let Frozen { files, snapshot } = self.frozen.as_mut().expect("a snapshot is open");
        let read = || match files {
            Some(files) => pack_files(files),
            None => pack_files(files.insert(snapshot.files()?)),
        };
        attempt(|| self.host.enter(read)).map_err(panicked("files"))
    }

    pub(crate) fn drop_snapshot(&mut self) -> Result<(), String> {
        let frozen = self.frozen.take();
        attempt(|| self.host.enter(|| drop(frozen))).map_err(panicked("drop"))
    }
}

const IS_OPEN: &str = "a seed ends when a restart fails";

impl Drop for Storage<'_> {
    fn drop(&mut self) {
        // Don't let a panic here hide the seed's result. Restarts already report such panics.
        let _ = self.close();
    }
}

impl Recorder for Storage<'_> {
    fn saves(&self) -> (usize, usize) {
        (24, 16)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.machine.as_ref().expect(IS_OPEN).versions()
    }

    fn call(&mut self, context: &Context, call: &Call) -> Result<BytesMut, String> {
        let machine = self.machine.as_deref_mut().expect(IS_OPEN);
        let name = match call {
            Call::Advance => "advance",
            Call::Command(..) => "apply",
            Call::Opened(_) => "session_opened",
            Call::Ended(..) => "session_ended",
            Call::EndBatch => "end_batch",
            Call::Query(_) => "query",
        };
        let mut reply = BytesMut::new();
        let run = || match call {
            Call::Advance => machine.advance(context),
            Call::Command(command, _) => machine.apply(context, command, &mut reply),
            Call::Opened(session) => machine.session_opened(context, session),
            Call::Ended(session, why) => machine.session_ended(context, session, *why),
            Call::EndBatch => machine.end_batch(context),
            Call::Query(query) => machine.query(context, query, &mut reply),
        };
        checked(name, || self.host.enter_at(context.time_ms, run))?;
        Ok(reply)
    }

    fn in_memory(&self) -> Option<&dyn Any> {
        None
    }

    fn deadline_ms(&self) -> Result<Option<u64>, String> {
        let machine = self.machine.as_ref().expect(IS_OPEN);
        checked("next_deadline_ms", || Ok(self.host.enter(|| machine.next_deadline_ms())))
    }

    fn state(&self) -> Result<Option<Vec<u8>>, String> {
        Ok(None)
    }

    fn save(&mut self, index: usize) -> Result<Option<Vec<u8>>, String> {
        self.commit(index, None).map(|_| None)
    }
}

/// Runs the application's method `name`, and turns an error or a panic into a message.
fn checked<R>(name: &str, run: impl FnOnce() -> io::Result<R>) -> Result<R, String> {
    let returned = attempt(run).map_err(panicked(name))?;
    returned.map_err(|error| {
        format!("`{name}` failed, which would take a real replica out of service: {error}")
    })
}

fn panicked(name: &str) -> impl FnOnce(String) -> String {
    move |panic| format!("panic in `{name}`: {panic}")
}

/// A received snapshot on the disk of a replica.
struct ImageReader<'a> {
    readable: &'a [u8],
    /// Whether reading past `readable` returns an error instead of end of file.
    is_corrupt: bool,
    has_failed: bool,
}

impl Read for ImageReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.is_corrupt && self.readable.is_empty() {
            self.has_failed = true;
            return Err(io::Error::other("read failure injected by the simulation"));
        }
        self.readable.read(into)
    }
}

/// Copies files, directories and symbolic links. Sockets and pipes hold no state.
fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else if kind.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(entry.path())?, target)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
