//! `quorate log`: inspects, verifies and exports a log. Only `skip` modifies it.

use crate::arguments::{LogCommand, SkipArgs};
use crate::output::quantity;
use crate::server::Server;
use anyhow::{Context, Result};
use quorate::Slot;
use quorate::repair::Skip;
use quorate_consensus::ValueKind;
use quorate_pmem_log::{
    Corruption, End, LogReader, RecordSummary, Report, Truncation, export, truncation, verify,
};
use serde_json::json;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

/// Runs the command.
///
/// # Errors
/// When the directory is not a log, is unreadable, or is in use by a replica.
pub fn run(command: &LogCommand, server: &dyn Server) -> Result<ExitCode> {
    match command {
        LogCommand::Inspect(args) => super::inspect::run(args, server),
        LogCommand::Verify(args) => {
            let report = verify(&args.directory)?;
            print!("{}", summary(&report));
            let are_intact = verify_checkpoints(&args.directory)?;
            Ok(if are_intact { verdict(&report) } else { ExitCode::from(1) })
        }
        LogCommand::Export(args) => export_records(&args.directory),
        LogCommand::TruncateReport(args) => {
            let truncation = truncation(&args.directory)?;
            print!("{}", truncation_text(&truncation));
            Ok(verdict(&truncation.report))
        }
        LogCommand::Skip(args) => skip(args),
    }
}

/// Reads every checkpoint and prints its condition. Returns whether all are intact and there is no
/// gap between a checkpoint and the start of the log.
fn verify_checkpoints(directory: &Path) -> Result<bool> {
    let log = LogReader::open(directory)?;
    let store = log.checkpoints().context(
        "cannot list the checkpoints in the data directory (check its permissions and the disk)",
    )?;
    let mut problems = Vec::new();
    for slot in store.corrupted() {
        problems.push(format!(
            "CORRUPT: the certificate of the checkpoint at slot {slot} (its metadata file) is \
             invalid, so that checkpoint cannot be used. Check the disk"
        ));
    }

    let mut covered = Slot::ZERO;
    for checkpoint in store.installed() {
        match store.verify(checkpoint) {
            Ok(()) => {
                covered = checkpoint.id.slot;
                println!("the checkpoint at slot {covered} is intact");
            }
            Err(error) => problems.push(format!("CORRUPT: {error}")),
        }
    }

    // The log has been trimmed below `first_slot`. Entries that an installed checkpoint has
    // replaced are unusable too. That is recorded in the checkpoint's certificate first, and in the
    // superblock later (rule K4).
    let first = log.recovered().first_slot.max(log.recovered().valid_from).max(store.log_from());
    if first > covered.next() {
        problems.push(format!(
            "MISSING: slots {} to {} are neither in the usable log nor in an intact checkpoint. \
             If you start the replica with this directory, it will fetch the state from its peers",
            covered.next(),
            first.previous()
        ));
    }
    for problem in &problems {
        println!("{problem}");
    }
    Ok(problems.is_empty())
}

fn skip(args: &SkipArgs) -> Result<ExitCode> {
    let directory = &args.directory;
    let slot = args.slot;
    let plan = Skip::plan(directory, Slot(slot))?;
    println!(
        "Slot {slot} on replica {} contains {} bytes of commands. Clients that got no reply to \
         these commands may send them again",
        plan.node(),
        plan.bytes()
    );
    if !args.accept_loss {
        println!(
            "Nothing was changed. To discard these commands, stop ALL replicas and run this on \
             each one:\n  quorate log skip DIR {slot} --accept-loss"
        );
        return Ok(ExitCode::from(1));
    }
    plan.carry_out()?;
    println!("Skipped. Do the same on every other replica before you start any of them");
    Ok(ExitCode::SUCCESS)
}

/// Prints one JSON object per line; `docs/internals/log-format.md` describes the fields.
fn export_records(directory: &Path) -> Result<ExitCode> {
    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut write_error = None;
    let report = export(directory, &mut |record, value| {
        if write_error.is_none() {
            write_error = writeln!(out, "{}", record_json(record, value)).err();
        }
    })?;

    let end = |out: &mut dyn Write| {
        for corruption in &report.corrupted {
            writeln!(out, "{}", corruption_json(corruption))?;
        }
        writeln!(out, "{}", report_json(&report))?;
        out.flush()
    };
    match write_error.or_else(|| end(&mut out).err()) {
        Some(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write the records to standard output")
        }
        _ => Ok(verdict(&report)),
    }
}

fn record_json(record: &RecordSummary, value: &[u8]) -> serde_json::Value {
    json!({
        "record": kind(record),
        "segment": record.segment,
        "offset": record.offset,
        "epoch": record.epoch,
        "slot": record.slot.0,
        "ballot": record.ballot.to_string(),
        "promised": record.promised.to_string(),
        "commit_slot": record.commit_slot.0,
        "durable": record.durable,
        "xxh3": format!("{:016x}", record.value_checksum),
        "value": hex::encode(value),
    })
}

fn corruption_json(corruption: &Corruption) -> serde_json::Value {
    json!({
        "corruption": corruption.what,
        "file": corruption.file.display().to_string(),
        "offset": corruption.offset,
        "bytes": corruption.length,
        "slots": corruption.slots.map(|(first, last)| [first.0, last.0]),
        "exact": corruption.exact,
        "missing": corruption.missing,
    })
}

fn report_json(report: &Report) -> serde_json::Value {
    let torn_bytes = match report.end {
        End::Clean => 0,
        End::TornTail { bytes } => bytes,
    };
    let bootstrap_record = report.identity.bootstrap_record.as_ref().map(hex::encode);
    json!({
        "log": report.identity.node.0,
        "incarnation": report.identity.incarnation.to_string(),
        "storage_backend": report.medium.to_string(),
        "bootstrap_record": bootstrap_record,
        "segment_bytes": report.segment_bytes,
        "openings": report.openings,
        "records": report.records,
        "entries": report.entries,
        "promised": report.promised.to_string(),
        "commit_slot": report.commit_slot.0,
        "durable": report.durable,
        "ends_at": report.ends_at,
        "torn_bytes": torn_bytes,
        "corrupted": report.corrupted.len(),
        "superblock_copy_invalid": report.superblock_copy_invalid,
        "lost_by_reboot": report.lost_by_reboot,
    })
}

/// Describes what the next start would truncate.
fn truncation_text(truncation: &Truncation) -> String {
    let report = &truncation.report;
    let at = |position: u64| {
        let segment = position / report.segment_bytes;
        let offset = position % report.segment_bytes;
        format!("segment {segment}, byte {offset}")
    };
    let mut text = format!(
        "the log ends at {}; the superblock records it as durable up to {}\n",
        at(report.ends_at),
        at(report.durable)
    );

    for (file, why) in &truncation.removed {
        text += &format!("would remove {}: {why}\n", file.display());
    }
    if let Some(cut) = &truncation.cut {
        text += &format!(
            "would truncate {} from byte {} to {}, {} bytes, because no later record, later \
             segment or superblock entry confirms that they were fsynced; zeros would be written \
             from byte {}\n",
            cut.file.display(),
            cut.from,
            cut.to,
            cut.to - cut.from,
            cut.zeros_from
        );
        for record in &cut.records {
            text += &format!(
                "  contains the header of a {} at byte {}: slot {}, ballot {}, {} bytes\n",
                kind(record),
                record.offset,
                record.slot,
                record.ballot,
                record.payload_bytes
            );
        }
    }
    if truncation.removed.is_empty() && truncation.cut.is_none() {
        text += "nothing would be truncated\n";
    }

    for corruption in report.corrupted.iter().filter(|corruption| corruption.missing) {
        text += &format!(
            "{} at byte {} is corrupt, not an incomplete write, so it would be kept and repaired \
             from the other replicas\n",
            corruption.file.display(),
            corruption.offset
        );
    }
    text
}

pub(super) fn kind(record: &RecordSummary) -> &'static str {
    record.value_kind.map_or("promise", value_kind_name)
}

/// The name of a kind of value in listings.
#[must_use]
pub fn value_kind_name(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::Noop => "noop",
        ValueKind::Commands => "commands",
        ValueKind::Configuration => "configuration",
    }
}

/// Formats an inclusive range of slots.
#[must_use]
pub fn slot_range(first: Slot, last: Slot) -> String {
    if first == last { format!("slot {first}") } else { format!("slots {first} to {last}") }
}

/// Describes the contents and the condition of a log.
pub(super) fn summary(report: &Report) -> String {
    let identity = &report.identity;
    let cluster = identity
        .bootstrap_record
        .as_ref()
        .and_then(|document| quorate_consensus::BootstrapRecord::decode(document));
    let cluster = cluster.map_or_else(
        || "no cluster yet".to_string(),
        |record| {
            let voters = record.configuration.voters.iter().map(|member| member.node.to_string());
            format!(
                "cluster {:016x} of replicas {}",
                record.cluster,
                voters.collect::<Vec<_>>().join(", ")
            )
        },
    );
    let entries = match report.slots {
        None => "no entries".to_string(),
        Some((first, last)) => format!(
            "{} of {} payload bytes, {}",
            quantity(report.entries, "entry", "entries"),
            report.payload_bytes,
            slot_range(first, last)
        ),
    };
    let mut text = format!(
        "replica {}, incarnation {}, {cluster}\n\
         storage backend {}, {} of {} bytes, opened {}\n\
         {}, {entries}\n\
         promised ballot {}, committed at least up to slot {}\n",
        identity.node,
        identity.incarnation,
        report.medium,
        quantity(report.segments, "segment", "segments"),
        report.segment_bytes,
        quantity(report.openings, "time", "times"),
        quantity(report.records, "record", "records"),
        report.promised,
        report.commit_slot,
    );

    text += &match report.end {
        End::Clean if report.is_whole() => "the log ends cleanly\n".to_string(),
        // The missing part may be the end of the log.
        End::Clean => String::new(),
        End::TornTail { bytes } => format!(
            "the log ends with a torn write: {bytes} bytes that were never acknowledged will be \
             truncated at the next start\n"
        ),
    };

    for corruption in &report.corrupted {
        let slots = corruption
            .slots
            .map_or_else(String::new, |(first, last)| format!(", {}", slot_range(first, last)));
        // "Repaired" means that the contents exist elsewhere. The bad bytes may still be on disk.
        let state = if corruption.missing { "CORRUPT" } else { "repaired" };
        text += &format!(
            "{state}: {} at byte {}, {} bytes{slots}: {}\n",
            corruption.file.display(),
            corruption.offset,
            corruption.length,
            corruption.what
        );
    }
    if report.superblock_copy_invalid {
        text += "one of the two superblock copies is invalid, and will be rewritten at the next \
             start. A crash can cause this. If there was no crash, check the disk\n";
    }
    if report.watermark_copy_invalid {
        text += "CORRUPT: a copy of the watermark in the superblock file is invalid or unreadable. \
                 The next start rewrites it. Check the disk\n";
    }
    if report.unsafe_shutdown {
        text += "UNSAFE SHUTDOWN: the persistent memory's unsafe shutdown count has changed or is \
                 no longer available, so flushed writes may be lost. This replica cannot vote \
                 until you re-add it under the same ID\n";
    }
    if report.lost_by_reboot {
        text += "LOST BY REBOOT: the host was rebooted after this log was written, and its storage \
             backend does not survive a reboot, so the last records may be missing. A replica \
             cannot vote with this directory. If the other replicas still accept writes, move it \
             aside and restart the replica. Otherwise keep it, and see `quorate recover --help`\n";
    }
    text += if report.corrupted.is_empty() {
        "all checksums in the log segments match\n"
    } else if report.is_whole() {
        "part of the log was corrupted, but no data is missing: that part held no entries, or its \
         entries have since been rewritten or replaced by a checkpoint. Replace the disk if this \
         happens again\n"
    } else {
        "acknowledged data is corrupt: check the disk. At its next start, the replica drops the \
         entries that its checkpoint covers and fetches any others from its peers. It does not \
         vote until it has them\n"
    };
    text
}

pub(super) fn verdict(report: &Report) -> ExitCode {
    let is_suspect =
        report.lost_by_reboot || report.unsafe_shutdown || report.watermark_copy_invalid;
    if report.is_whole() && !is_suspect { ExitCode::SUCCESS } else { ExitCode::from(1) }
}
