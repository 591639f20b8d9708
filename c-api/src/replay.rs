//! Rebuilding a state without a replica, from a data directory or a backup.

use crate::arguments::string;
use crate::error::{Code, Error, Result, entry, reject_in_callback};
use crate::machine::{self, Identified, Loaded, Machine, or_unwind};
use crate::repair::paths;
use crate::replica::LastCallback;
use quorate::replay::{self, PointInTime, ReplayError};
use quorate::{AnyStateMachine, Slot};
use std::ffi::{c_char, c_int};
use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc;

/// Where quorate_replay() stops. If all fields are 0, that is the end of the log. `quorate log
/// inspect DIRECTORY` lists the commands with their times, and their positions as SLOT.NUMBER.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct Target {
    /// Stop after this slot.
    pub slot: u64,
    /// Stop within `slot` instead, just before the command with this number.
    pub before_number: u32,
    /// Stop at this time, in milliseconds since 1970. Don't set `slot` as well.
    pub time_ms: u64,
    /// If not 0, write a backup even if other replicas may have acknowledged later commands.
    pub accept_loss: c_int,
}

impl Target {
    fn position(self) -> Result<replay::Target> {
        Ok(match (self.slot, self.before_number, self.time_ms) {
            (0, 0, 0) => replay::Target::End,
            (0, 0, time_ms) => replay::Target::Time(time_ms),
            (slot, 0, 0) => replay::Target::Slot(Slot(slot)),
            (slot @ 1.., number, 0) => replay::Target::Before { slot: Slot(slot), number },
            _ => {
                return Err(Error::invalid(
                    "a target is either a `slot`, with or without `before_number`, or a `time_ms`",
                ));
            }
        })
    }
}

/// Rebuilds an earlier state from a replica's log, and blocks until `machine` has that state. It
/// must be an in-memory state machine, and start empty. A NULL `target` means the end of the log.
///
/// `directories` is a NULL-terminated array of log directories, which are only read. If there is
/// just one, its replica may be running. Any others contribute their entries to the end of the log.
///
/// Unless `path` is NULL, this also writes the state to that file as a backup, for
/// quorate_restore() or `quorate restore`. A backup of the newest state needs the directories of at
/// least half of the voters, or `accept_loss`. The callbacks run on your thread, except for `save`
/// and `release`. With `before_number`, the log is replayed twice, and `restore` resets the state.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_replay(
    machine: *const Machine,
    directories: *const *const c_char,
    target: Option<&Target>,
    path: *const c_char,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes an array of strings that ends with NULL, or NULL.
        let (first, others) = unsafe { paths(directories) }?;
        // SAFETY: the caller passes a string or NULL.
        let path = (!path.is_null()).then(|| unsafe { string(path, "path") }).transpose()?;
        let target = target.copied().unwrap_or_default();
        let mut point = PointInTime::new(first, target.position()?).merge(others);
        if target.accept_loss != 0 {
            point = point.accept_loss();
        }

        let run = |machine: Identified| {
            // C has only one state, so we return it to this image for the second pass.
            let version = *machine.methods().versions().start();
            let mut empty = Vec::new();
            if target.before_number != 0
                && let Some(view) = machine.methods().checkpoint(version)
            {
                view.write_to(&mut empty)?;
            }
            let mut is_used = false;
            let new_machine = || {
                let mut machine = machine.clone();
                if std::mem::replace(&mut is_used, true) {
                    or_unwind(machine.methods_mut().restore(&mut &empty[..], version));
                }
                machine
            };
            match path {
                Some(path) => point.export(new_machine, path)?,
                None => point.replay(new_machine)?,
            };
            Ok(())
        };
        // SAFETY: the caller passes a table as the header describes it, or NULL.
        unsafe { with_machine(machine, run) }
    })
}

/// Loads the backup file `path` into `machine`, which must be an in-memory state machine, and
/// blocks until that is done. This shows that the backup is intact, and that this release of your
/// program can restore it. The callbacks run on your thread.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_load_backup(machine: *const Machine, path: *const c_char) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let path = unsafe { string(path, "path") }?;
        let load = |mut machine: Identified| {
            let file = File::open(path).map_err(|error| Error::file(path, error))?;
            let loaded = quorate::backup::load(file, &mut machine);
            loaded.map(drop).map_err(|error| Error::file(path, io::Error::other(error)))
        };
        // SAFETY: the caller passes a table as the header describes it, or NULL.
        unsafe { with_machine(machine, load) }
    })
}

/// Runs `body`, and waits until no callback can run any more.
///
/// # Safety
/// As for [`machine::load`].
unsafe fn with_machine(
    machine: *const Machine,
    body: impl FnOnce(Identified) -> Result<()>,
) -> Result<()> {
    reject_in_callback()?;
    let (in_use, released) = mpsc::channel();
    let _last_callback = LastCallback(released);
    // SAFETY: the caller has the same obligation.
    let Loaded::InMemory(machine) = (unsafe { machine::load(machine, in_use) })? else {
        return Err(Error::invalid(
            "this needs an in-memory state machine. For one on disk, restore a backup into a new \
             cluster instead",
        ));
    };
    // A callback that fails unwinds with its error.
    catch_unwind(AssertUnwindSafe(|| body(machine))).unwrap_or_else(|panic| {
        Err((*panic.downcast::<io::Error>().unwrap_or_else(|other| resume_unwind(other))).into())
    })
}

impl From<ReplayError> for Error {
    fn from(error: ReplayError) -> Self {
        use ReplayError::*;
        let code = match error {
            Merge(error) => return error.into(),
            Open(_) | Log(_) | Checkpoints(_) | Missing { .. } | Export { .. } => Code::QUORATE_IO,
            StateMachine { .. } | Restore { .. } => Code::QUORATE_REPLICA_FAILED,
            _ => Code::QUORATE_INVALID,
        };
        Self::new(code, error.to_string())
    }
}
