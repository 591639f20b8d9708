//! Recognizes the data of log formats 4 and 5, which doesn't name its application.
//!
//! The server's data has marks of its own, and a typed state machine can tell whether it decodes a
//! command. Any other application is trusted, and names the directory once it has replayed it.

use super::commands::{self, READ_BYTES};
use super::{ApplicationIdentity, ApplicationMismatch, MachineKind};
use crate::state::guard::guard;
use crate::state::state_machine::AnyStateMachine;
use quorate_consensus::Slot;
use quorate_pmem_log::LogReader;
use std::io::{self, Read};

/// Log format 4 has no application version. A typed state machine activated one with a command
/// that consists of these bytes and the version.
pub const UNVERSIONED_ACTIVATION: &[u8] = b"\x01quorate activate";

/// How the server's checkpoints begin.
const SERVER_STATE_PREFIX: &[u8] = b"QKVIMG";
/// The code of the command with which the server sets its random hash key.
const SERVER_INITIALIZE: u8 = 8;
/// The server proposes that command as soon as it has a cluster, so few can precede it.
const SERVER_INITIALIZE_WITHIN: usize = 4096;

/// Reads as much of a state as [`check_state`] needs.
pub(crate) fn read_prefix(image: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut prefix = Vec::new();
    image.take(SERVER_STATE_PREFIX.len() as u64).read_to_end(&mut prefix)?;
    Ok(prefix)
}

pub(super) fn check_state(
    prefix: &[u8],
    own: &ApplicationIdentity,
    subject: &str,
) -> Result<(), ApplicationMismatch> {
    check_server(prefix == SERVER_STATE_PREFIX, own, subject)
}

/// Checks a log that no checkpoint precedes.
pub(super) fn check_first_commands(
    log: &LogReader,
    own: &ApplicationIdentity,
    subject: &str,
) -> Result<(), ApplicationMismatch> {
    let recovered = log.recovered();
    if recovered.first_slot > Slot(1) || recovered.intact_through < recovered.last_slot {
        return Ok(());
    }
    let mut count = 0;
    let is_server = any_command(log, |command| {
        count += 1;
        is_server_initialize(command)
            && (count <= SERVER_INITIALIZE_WITHIN || own.kind == MachineKind::Server)
    });
    is_server.map_or(Ok(()), |is_server| check_server(is_server, own, subject))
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

fn check_server(
    is_server: bool,
    own: &ApplicationIdentity,
    subject: &str,
) -> Result<(), ApplicationMismatch> {
    if is_server {
        return own.check_data(&ApplicationIdentity::of_server(1), subject);
    }
    if own.kind != MachineKind::Server {
        return Ok(());
    }
    Err(ApplicationMismatch(format!(
        "{subject} belongs to an unnamed application that embeds the library, but this program is \
         {own}. Check the program and the path"
    )))
}

/// Whether `command` is the code and three varints, of which the first two are as long as random
/// 64-bit numbers are, except once in millions.
fn is_server_initialize(command: &[u8]) -> bool {
    let Some((&SERVER_INITIALIZE, numbers @ [.., ..0x80])) = command.split_first() else {
        return false;
    };
    let lengths: Vec<_> = numbers.split_inclusive(|byte| *byte < 0x80).map(<[u8]>::len).collect();
    matches!(lengths[..], [6..=10, 6..=10, ..=10]) && lengths[0] + lengths[1] >= 16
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
