//! `quorate replay`: reconstructs an earlier state from a replica's directory, and can save it as a
//! backup.

use super::commands::command_names;
use crate::RedisServer;
use crate::arguments::ReplayArgs;
use crate::backup::expiry_note;
use anyhow::{Context, Result, anyhow, ensure};
use quorate::Slot;
use quorate::replay::{PointInTime, Replay, ReplayError, Target};
use quorate_cli::backup_file::{Destination, check_replacement};
use quorate_cli::offline::log_command::{slot_range, value_kind_name};
use quorate_cli::offline::{history_of, is_in_use, is_written_by};
use quorate_cli::output::quantity;
use quorate_cli::point_in_time::format_time;
use quorate_machine::KvMachine;
use quorate_store::Limits;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

/// Runs the command.
///
/// # Errors
/// When the directory is not a log, the target cannot be reached, or writing fails.
pub fn run(args: &ReplayArgs) -> Result<ExitCode> {
    // Only committed slots can be compared between replicas, but an export needs every write.
    let needs_end = args.export.is_some() || !args.merge.is_empty();
    let default = if needs_end { Target::End } else { Target::Committed };
    let target = args.to.or(args.before).unwrap_or(default);
    let cannot_write = |path: &Path| format!("cannot write {}", path.display());
    let export = args
        .export
        .as_deref()
        .map(|path| Destination::of(path).map(|it| (path, it)).with_context(|| cannot_write(path)));
    let export = export.transpose()?;
    let messages = export.as_ref().map(|(_, destination)| destination.messages());
    let mut out = BufWriter::new(messages.unwrap_or_else(|| Box::new(io::stdout())));

    let mut written = Ok(());
    let point = PointInTime::new(&args.directory, target).merge(&args.merge);
    let new_machine = || KvMachine::new(Limits::default());
    let replay = point.replay_with(new_machine, |step, is_committed| {
        // The list is for comparing replicas, which may differ in their later slots.
        if args.slots && is_committed && written.is_ok() {
            let kind = value_kind_name(step.kind);
            let slot = step.slot.0;
            let commands = step.commands;
            let digest = step.digest;
            written = writeln!(out, "{slot:>12} {digest:016x} {kind:<13} {commands}");
        }
    });
    let replay = replay.map_err(|error| explain(error, &args.directory))?;

    let mut text = summary(&replay, target);
    if let Some((path, destination)) = export {
        ensure!(
            args.accept_loss || !replay.may_lose(),
            "nothing was exported, because the other replicas may have acknowledged writes after \
             slot {}, where this log ends. Stop the replicas and add --merge DIR for their \
             directories, until you have at least half of the voters. If those are lost, add \
             --accept-loss. If the cluster is running, use `quorate backup` instead",
            replay.applied()
        );
        let exported = destination.write(check_replacement, |output| Ok(replay.backup(output)?));
        exported.with_context(|| cannot_write(path))?;
        text += &expiry_note(replay.machine().store());
        text +=
            &format!("wrote this state to {} as a backup for `quorate restore`\n", path.display());
    }
    match written.and_then(|()| out.write_all(text.as_bytes())).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write to standard output")
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Adds CLI-specific advice, and a hint if a running replica may have caused the error.
fn explain(error: ReplayError, directory: &Path) -> anyhow::Error {
    match error {
        // The library's error only mentions slots, but the operator may have asked for a time.
        ReplayError::TooEarly { .. } if let Some(history) = history_of(directory) => {
            anyhow!(
                "cannot replay to that time: {}. Choose a later time, try another replica's \
                 directory, or restore a backup",
                history
            )
        }
        ReplayError::Application(_)
            if matches!(is_written_by(directory, &RedisServer), Ok(false)) =>
        {
            anyhow!(
                "{error}. A replay needs the application's state machine, so call \
                 `quorate::replay::PointInTime` in its Rust program, or `quorate_replay` in C"
            )
        }
        ReplayError::NotChosen { asked, chosen, accepted } if asked > accepted => anyhow!(
            "slot {asked} is past the end of this log, whose last committed slot is {chosen}. \
             Find the position with `quorate log inspect`, or try another replica's directory"
        ),
        ReplayError::NoSuchCommand { slot, number } => anyhow!(
            "slot {slot} has no command number {number}. Find the position with `quorate log \
             inspect DIR --command NAME`"
        ),
        ReplayError::Open(_)
        | ReplayError::Log(_)
        | ReplayError::Checkpoints(_)
        | ReplayError::Missing { .. }
        | ReplayError::EndLost { .. }
        | ReplayError::Restore { .. }
            if is_in_use(directory) =>
        {
            anyhow!(
                "{error}. The replica is running and changing its log, which may be the cause: \
                 try again, or stop the replica first"
            )
        }
        _ => error.into(),
    }
}

fn summary(replay: &Replay<KvMachine>, target: Target) -> String {
    let store = replay.machine().store();
    let (applied, chosen, accepted) = (replay.applied(), replay.chosen(), replay.accepted());
    let time = format_time(replay.time_ms());
    let from = match replay.from() {
        Slot::ZERO => "the beginning of the log".to_owned(),
        slot => format!("the checkpoint at slot {slot}"),
    };
    let mut text = format!(
        "replica {}, cluster {:016x}, from {from}\nslot {applied}{} {chosen} committed",
        replay.node(),
        replay.cluster(),
        if applied > chosen { ", with" } else { " of" },
    );
    if accepted > chosen {
        text +=
            &format!("; {} accepted, possibly not committed", slot_range(chosen.next(), accepted));
    }

    text += &match replay.next_command() {
        Some(command) => format!("\nstopped in this slot before {}\n", command_names(command)),
        None => format!(
            "\ndigest {:016x} (equals `digest` in the status of a replica at this slot)\n",
            replay.digest()
        ),
    };
    text += &format!(
        "state {:016x} (keys, values and expirations only), {}\n{} as of {time}, {} with a TTL\n",
        store.digest(),
        quantity(replay.sessions(), "session", "sessions"),
        quantity(store.len(), "key", "keys"),
        store.expiring_len(),
    );
    if target == Target::Committed {
        if accepted > chosen {
            text += "warning: the newest writes are missing, because the log only records a commit \
                 along with the next write. An export includes them\n";
        }
    } else if replay.may_lose() {
        text += "warning: if this replica was stopped, cut off or lagging, later writes are \
             missing\n";
    }
    text
}
