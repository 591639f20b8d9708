//! Recognizes the data of log formats 4 and 5, which doesn't name its application.
//!
//! An application may recognize its data by [marks](crate::ExecutionHooks::marks), and a typed
//! state machine can tell whether it decodes a command. Any other application is trusted, and names
//! the directory once it has replayed it.

use super::commands::{self, READ_BYTES};
use super::{ApplicationIdentity, ApplicationMismatch};
use crate::state::guard::guard;
use crate::state::state_machine::AnyStateMachine;
use quorate_consensus::Slot;
use quorate_pmem_log::LogReader;
use std::io::{self, Read};

/// Log format 4 has no application version. A typed state machine activated one with a command
/// that consists of these bytes and the version.
pub const UNVERSIONED_ACTIVATION: &[u8] = b"\x01quorate activate";

/// How much of a state [`has_marked_state`] gets.
const PREFIX_BYTES: u64 = 64;

pub(crate) fn read_prefix(image: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut prefix = Vec::new();
    image.take(PREFIX_BYTES).read_to_end(&mut prefix)?;
    Ok(prefix)
}

/// Whether a state that begins with `prefix` is `machine`'s. `None` if that has no marks.
pub(super) fn has_marked_state(prefix: &[u8], machine: &dyn AnyStateMachine) -> Option<bool> {
    let (mark, _) = machine.hooks()?.marks()?;
    Some(prefix.starts_with(&mark[..mark.len().min(PREFIX_BYTES as usize)]))
}

/// The same for a log that no checkpoint precedes. Also `None` if its start is missing.
pub(super) fn has_marked_command(log: &LogReader, machine: &dyn AnyStateMachine) -> Option<bool> {
    let (_, is_mark) = machine.hooks()?.marks()?;
    let recovered = log.recovered();
    if recovered.first_slot > Slot(1) || recovered.intact_through < recovered.last_slot {
        return None;
    }
    any_command(log, |command| guard(|| is_mark(command)).unwrap_or(false))
}

pub(super) fn check_mark(
    is_marked: Option<bool>,
    own: &ApplicationIdentity,
    subject: &str,
) -> Result<(), ApplicationMismatch> {
    if is_marked != Some(false) {
        return Ok(());
    }
    Err(ApplicationMismatch(format!(
        "{subject} belongs to an unnamed application that embeds the library, but this program is \
         {own}. Check the program and the path"
    )))
}

/// Refuses a log in which `machine` can decode no command at all. Some may be a client's garbage.
pub(super) fn check_decodable(
    log: &LogReader,
    own: &ApplicationIdentity,
    machine: &dyn AnyStateMachine,
    subject: &str,
) -> Result<(), ApplicationMismatch> {
    let is_valid = |command: &[u8]| guard(|| machine.can_decode(command)).unwrap_or(false);
    if any_command(log, is_valid) != Some(false) {
        return Ok(());
    }
    Err(ApplicationMismatch(format!(
        "{subject} belongs to an unnamed application, and this program, {own}, can decode none of \
         its commands. Check the program and the path. If you have changed the command type, undo \
         that, and raise the version for a new variant instead"
    )))
}

/// Whether any readable client command matches, or `None` if there is none.
fn any_command(log: &LogReader, mut matches: impl FnMut(&[u8]) -> bool) -> Option<bool> {
    let mut found = None;
    let mut next = log.recovered().first_slot;
    loop {
        let mut entries = Vec::new();
        log.read(next, READ_BYTES, &mut entries).ok()?;
        let Some(last) = entries.last() else { return found };
        next = last.slot.next();

        for command in entries.iter().flat_map(commands::of_entry) {
            if matches(command) {
                return Some(true);
            }
            found = Some(false);
        }
    }
}
