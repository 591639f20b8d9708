//! [`Keeper`], which opens, restores and deletes the replicas of a host that owns its shards.
//!
//! The data directory is the only record of them. Each change takes effect with one rename, so a
//! crash leaves either a whole replica or something that the next start removes.
//!
//! | name | contents |
//! | --- | --- |
//! | `shard-ID` | the log and the checkpoints |
//! | `shard-ID.members` | the members that it was opened with |
//! | `shard-ID.state` | whatever the state machine stores itself |
//! | `shard-ID.restoring` | a log that becomes `shard-ID` once it has the whole backup |
//! | `shard-ID.deleted` | the former `shard-ID`, which is removed after all the others |

use crate::links::{SHARDS_MAX, ShardError, ShardId};
use crate::members_file::{Members, MembersFile, failure};
use crate::opener::Opener;
use parking_lot::Mutex;
use quorate::admin::Error;
use quorate::hosting::{Owner, check_deletion};
use quorate::options::{OptionError, StorageBackend};
use quorate::{AnyStateMachine, StartError};
use quorate_pmem_log::LogOptions;
use quorate_replica::ShardEntry;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many logs a host opens at a time when it starts.
const OPENING_THREADS: usize = 8;
/// How long a deletion waits for the replica to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type Factory = dyn Fn(u16, &Path) -> io::Result<Box<dyn AnyStateMachine>> + Send + Sync;

pub(crate) struct Keeper {
    opener: Arc<Opener>,
    factory: Box<Factory>,
    /// The shards that a request is working on.
    busy: Mutex<BTreeSet<u16>>,
}

impl std::fmt::Debug for Keeper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keeper").field("busy", &self.busy).finish_non_exhaustive()
    }
}

/// Keeps other requests away from a shard.
struct Reservation<'a>(&'a Keeper, u16);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
    }
}

fn rejected(error: StartError) -> Error {
    Error::Rejected(error.to_string())
}

/// Succeeds if there was nothing to remove.
fn removed(path: &Path, remove: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), StartError> {
    match remove(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failure(path, error)),
        _ => Ok(()),
    }
}

impl Keeper {
    /// Opens the stored replicas. One that fails is only reported, unless they all do, which
    /// suggests the wrong program or directory.
    pub(crate) fn start(opener: Arc<Opener>, factory: Box<Factory>) -> Result<Self, StartError> {
        let keeper = Self { opener, factory, busy: Mutex::default() };
        let stored = keeper.list()?;
        let (due, errors) = (Mutex::new(stored.iter()), Mutex::new(Vec::new()));
        let next = || due.lock().next();
        let open = || {
            let failed =
                std::iter::from_fn(next).filter_map(|id| keeper.start_one(*id, Vec::new()).err());
            failed.for_each(|error| errors.lock().push(error));
        };
        std::thread::scope(|scope| {
            for _ in 0..OPENING_THREADS.min(stored.len()) {
                let _ = quorate_ffi::thread::spawn_scoped(scope, "quorate-open", open);
            }
        });
        // In case no thread could be created.
        open();
        let mut errors = errors.into_inner();
        let have_all_failed = errors.len() == stored.len();
        errors.pop().filter(|_| have_all_failed).map_or(Ok(keeper), Err)
    }

    fn is_on_disk(&self) -> bool {
        self.opener.root.medium != StorageBackend::Memory
    }

    fn path(&self, id: u16, extension: &str) -> PathBuf {
        self.opener.log(id).directory.with_extension(extension)
    }

    fn has_log(&self, id: u16) -> bool {
        let is_empty = |mut files: fs::ReadDir| files.next().is_none();
        // A directory that cannot be read must be reported, not skipped.
        let path = self.path(id, "");
        self.is_on_disk() && path.exists() && !fs::read_dir(path).is_ok_and(is_empty)
    }

    /// Removes what a crash has left behind, and returns the shards that have a log.
    fn list(&self) -> Result<BTreeSet<u16>, StartError> {
        if !self.is_on_disk() {
            return Ok(BTreeSet::new());
        }
        let root = &self.opener.root.directory;
        let names = fs::create_dir_all(root).and_then(|()| fs::read_dir(root)?.collect());
        let names: Vec<fs::DirEntry> = names.map_err(|error| failure(root, error))?;
        let id = |entry: &fs::DirEntry| {
            entry.file_name().to_str()?.strip_prefix("shard-")?.split('.').next()?.parse().ok()
        };
        let mut ids = BTreeSet::from_iter(names.iter().filter_map(id));
        ids.iter().try_for_each(|id| self.sweep(*id))?;
        ids.retain(|id| self.has_log(*id));
        Ok(ids)
    }

    /// Finishes a deletion, and discards an unfinished restore.
    fn sweep(&self, id: u16) -> Result<(), StartError> {
        if !self.is_on_disk() {
            return Ok(());
        }
        let remove_all =
            |extension| removed(&self.path(id, extension), |it| fs::remove_dir_all(it));
        if self.path(id, "deleted").exists() {
            if !self.has_log(id) {
                remove_all("state")?;
                removed(&self.path(id, "members"), |it| fs::remove_file(it))?;
                self.sync()?;
            }
            remove_all("deleted")?;
        }
        remove_all("restoring")
    }

    fn sync(&self) -> Result<(), StartError> {
        let root = &self.opener.root.directory;
        File::open(root).and_then(|it| it.sync_all()).map_err(|error| failure(root, error))
    }

    fn rename(&self, id: u16, from: &str, to: &str) -> Result<(), StartError> {
        let from = self.path(id, from);
        fs::rename(&from, self.path(id, to)).map_err(|error| failure(&from, error))?;
        self.sync()
    }

    fn start_one(&self, id: u16, members: Members) -> Result<(), StartError> {
        let state = self.path(id, "state");
        let machine = (self.factory)(id, &state).map_err(|error| failure(&state, error));
        let Err(error) = machine.and_then(|it| self.opener.open(id, members, it)) else {
            return Ok(());
        };
        tracing::error!(shard = id, %error, "cannot open the shard; the others keep running");
        let has_log = self.has_log(id);
        let mut entries = self.opener.shards.entries();
        if entries.get(&id).and_then(ShardEntry::handle).is_none_or(|it| it.is_stopped()) {
            entries.remove(&id);
            entries.extend(has_log.then(|| (id, ShardEntry::Failed(error.to_string()))));
        }
        Err(error)
    }

    fn reserve(&self, id: u16) -> Result<Reservation<'_>, Error> {
        if id >= SHARDS_MAX {
            return Err(Error::Rejected(ShardError::TooHigh(ShardId(id)).to_string()));
        }
        if !self.busy.lock().insert(id) {
            return Err(Error::TryAgain(format!("another request is working on shard {id}")));
        }
        let reservation = Reservation(self, id);
        self.sweep(id).map(|()| reservation).map_err(rejected)
    }

    fn install(&self, id: u16, members: &Members, backup: &mut dyn Read) -> Result<(), StartError> {
        let log = self.opener.log(id);
        if !self.is_on_disk() {
            let message = "cannot restore a backup to the `memory` storage backend";
            return Err(OptionError::new("storage_backend", message).into());
        }
        let unfinished = LogOptions { directory: self.path(id, "restoring"), ..log.clone() };
        quorate_replica::restore(backup, &[unfinished], quorate::random)?;
        MembersFile::read(&log)?.write_with(members, || self.rename(id, "restoring", ""))
    }

    /// Deletes a replica that has stopped.
    fn erase(&self, id: u16) -> Result<(), StartError> {
        if self.is_on_disk() && self.path(id, "").exists() {
            self.rename(id, "", "deleted")?;
        }
        self.opener.shards.entries().remove(&id);
        self.sweep(id)
    }
}

impl Owner for Keeper {
    fn open(&self, id: u16, members: Members) -> Result<(), Error> {
        let _reservation = self.reserve(id)?;
        match self.opener.shards.get(id) {
            Some(_) => Ok(()),
            None => self.start_one(id, members).map_err(rejected),
        }
    }

    fn restore(&self, id: u16, members: Members, backup: &mut dyn Read) -> Result<(), Error> {
        let _reservation = self.reserve(id)?;
        if self.has_log(id) || self.opener.shards.entries().contains_key(&id) {
            return Err(Error::Rejected(format!("shard {id} already has a replica here")));
        }
        self.install(id, &members, backup)
            .or_else(|error| self.sweep(id).and(Err(error)))
            .map_err(rejected)?;
        // The backup may be another application's or another shard's.
        self.start_one(id, members)
            .or_else(|error| self.erase(id).and(Err(error)))
            .map_err(rejected)
    }

    fn delete(&self, id: u16, cluster: Option<u64>, removed_in: Option<u64>) -> Result<(), Error> {
        let _reservation = self.reserve(id)?;
        let host = self.opener.shards.report(id..=id);
        if host.shards.is_empty() {
            return Ok(());
        }
        check_deletion(&host, id, cluster, removed_in)?;

        let (handle, start) = (self.opener.close(id, true), Instant::now());
        while handle.as_ref().is_some_and(|it| !it.is_stopped()) {
            if start.elapsed() >= STOP_TIMEOUT {
                return Err(Error::TryAgain(format!("shard {id} has not stopped yet")));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.erase(id).map_err(rejected)?;
        tracing::info!(shard = id, "deleted this host's replica");
        Ok(())
    }
}
