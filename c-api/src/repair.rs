//! Repairs of a stopped replica's data.

use crate::arguments::{required, string};
use crate::error::{Code, Error, Result, entry, reject_in_callback};
use crate::machine::{self, Loaded, Machine};
use quorate::Slot;
use quorate::backup::write_file;
use quorate::repair::{Recovery, Skip};
use std::ffi::{c_char, c_int};
use std::path::{Path, PathBuf};
use std::sync::mpsc;

/// Removes the commands in `slot` from the log in `directory`, and blocks until that is durable.
/// This is a last resort if `apply` fails on a command at every start. The status names the slot.
///
/// Stop all replicas first, and skip the slot on every replica that has it, or their states will
/// diverge. Any other commands in that slot are removed too.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_skip_slot(directory: *const c_char, slot: u64) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let directory = unsafe { string(directory, "directory") }?;
        Ok(Skip::plan(Path::new(directory), Slot(slot))?.carry_out()?)
    })
}

/// Recovers from the permanent loss of a quorum, and blocks until the result is durable. Stop all
/// surviving replicas first. `directories` is a NULL-terminated array with their log directories,
/// or copies of them. The first one must be a voter's, and becomes a new cluster with that replica
/// as its only member. The others only contribute entries. Afterwards, start that replica, start
/// the others with empty directories and states, and add them with quorate_add_member().
///
/// If acknowledged commands may be lost and `accept_loss` is 0, this changes nothing and fails with
/// QUORATE_INVALID. If it fails midway, call it again with the same directories. An old replica
/// that reaches the new cluster afterwards stops voting and serving for good, and keeps its data.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_recover(
    directories: *const *const c_char,
    accept_loss: c_int,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes such an array, or NULL.
        let (first, others) = unsafe { paths(directories) }?;
        let recovery = Recovery::plan(&first, &others)?;
        if recovery.may_lose() && accept_loss == 0 {
            let missing: Vec<_> = recovery.missing().iter().map(ToString::to_string).collect();
            return Err(Error::invalid(format!(
                "the missing replicas ({}) may have acknowledged commands that no survivor has. \
                 Get one of their disks back, or set `accept_loss` to recover anyway",
                missing.join(", ")
            )));
        }
        recovery.carry_out(quorate::random().max(1))?;
        Ok(())
    })
}

/// Writes the last commit of an on-disk state machine to the file `path`, like quorate_backup(),
/// and blocks until that is durable. No replica may be using the state. This rescues a database
/// whose log was lost, but lacks any commands that were acknowledged after that commit. The
/// callbacks run on your thread.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_backup_storage(
    machine: *const Machine,
    path: *const c_char,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let path = unsafe { string(path, "path") }?;
        reject_in_callback()?;
        // Nothing waits for the last callback, because `backup` consumes the state machine.
        let (in_use, _) = mpsc::channel();
        // SAFETY: the caller passes a table as the header describes it, or NULL.
        let Loaded::OnDisk(storage) = (unsafe { machine::load(machine, in_use) })? else {
            return Err(Error::invalid("only an on-disk state machine has storage to back up"));
        };
        let written = std::path::absolute(path)
            .and_then(|path| write_file(&path, |file| storage.backup(file)));
        written.map_err(|error| Error::file(path, error))?;
        Ok(())
    })
}

/// Returns the first of `directories`, and the others.
///
/// # Safety
/// `directories` is NULL, or an array of strings that ends with NULL.
pub(crate) unsafe fn paths(directories: *const *const c_char) -> Result<(PathBuf, Vec<PathBuf>)> {
    required((!directories.is_null()).then_some(()), "directories")?;
    let mut paths = Vec::new();
    let mut next = directories;
    // SAFETY: the caller passes an array that ends with NULL, and we stop reading there.
    while let path = unsafe { next.read() }
        && !path.is_null()
    {
        // SAFETY: each element before the NULL is a string.
        paths.push(PathBuf::from(unsafe { string(path, "directories") }?));
        next = next.wrapping_add(1);
    }
    if paths.is_empty() {
        return Err(Error::invalid("`directories` must have at least one directory"));
    }
    Ok((paths.remove(0), paths))
}
