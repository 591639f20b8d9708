//! `quorate replay`: reconstructs an earlier state from a replica's directory, and can save it as a
//! backup.

use crate::backup::{Destination, Format, expiry_note};
use crate::offline::inspect::{command_names, history_line};
use crate::offline::log_command::value_kind_name;
use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate::Slot;
use quorate::replay::{HistoryStart, Replay, ReplayError, Target};
use quorate_cli::arguments::ReplayArgs;
use quorate_cli::output::quantity;
use quorate_cli::point_in_time::format_time;
use quorate_machine::KvMachine;
use quorate_pmem_log::{FileMedium, LogReader, OpenError};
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

    if let Target::Before { slot, number } = target {
        let is_executed = open(args, target)?.is_command_executed();
        ensure!(
            is_executed.map_err(|error| explain(error, &args.directory))?,
            "the command at {slot}.{number} was logged but not executed at that position, because \
             it was postponed or is a retry. Run `quorate log inspect` to find the command's \
             other position, and use that one"
        );
    }

    let mut replay = open(args, target)?;
    let mut written = Ok(());
    let chosen = replay.chosen();
    let ran = replay.run(&mut |step| {
        // The list is for comparing replicas, which may differ in their later slots.
        if args.slots && step.slot <= chosen && written.is_ok() {
            let kind = value_kind_name(step.kind);
            let slot = step.slot.0;
            let commands = step.commands;
            let digest = step.digest;
            written = writeln!(out, "{slot:>12} {digest:016x} {kind:<13} {commands}");
        }
    });
    ran.map_err(|error| explain(error, &args.directory))?;
    if matches!(target, Target::Time(_)) && replay.time_ms() == 0 {
        bail!(
            "the time given with --to is before the first write to this cluster: choose a later \
             time, and check its time zone"
        );
    }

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
        let exported = destination.write(Format::Backup, |output| Ok(replay.backup(output)?));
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

fn open(args: &ReplayArgs, target: Target) -> Result<Replay<KvMachine>> {
    let directory = &args.directory;
    match Replay::open_merged(directory, &args.merge, KvMachine::new(Limits::default()), target) {
        // The library's error only mentions slots, but the operator may have asked for a time.
        Err(ReplayError::TooEarly { .. }) => {
            let start = HistoryStart::of(&LogReader::open_live(directory)?)?;
            bail!(
                "cannot replay to that time: {}. Choose a later time, try another replica's \
                 directory, or restore a backup",
                history_line(start)
            )
        }
        opened => opened.map_err(|error| explain(error, directory)),
    }
}

/// Adds CLI-specific advice, and a hint if a running replica may have caused the error.
fn explain(error: ReplayError, directory: &Path) -> anyhow::Error {
    let is_running = matches!(FileMedium::open_read_only(directory), Err(OpenError::Locked { .. }));
    match error {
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
            if is_running =>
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
        text += &format!(
            "; {} accepted, possibly not committed",
            super::log_command::slot_range(chosen.next(), accepted)
        );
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
