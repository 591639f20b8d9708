//! `quorate log`: inspects a log. Only `skip` changes it.

use anyhow::{Context, Result};
use quorate::Slot;
use quorate::repair::Skip;
use quorate_cli::arguments::{LogCommand, SkipArgs};
use quorate_cli::{print, println};
use quorate_consensus::ValueKind;
use quorate_pmem_log::{
    Damage, End, LogReader, RecordSummary, Report, Truncation, export, truncation, verify,
};
use serde_json::json;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

/// Runs the command.
///
/// # Errors
/// When the directory is not a log, is unreadable, or is in use by a replica.
pub fn run(command: &LogCommand) -> Result<ExitCode> {
    match command {
        LogCommand::Inspect(args) => super::inspect::run(args),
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

/// Reads every checkpoint, and prints its condition. Returns whether all are intact, and one of
/// them reaches the beginning of the log.
fn verify_checkpoints(directory: &Path) -> Result<bool> {
    let log = LogReader::open(directory)?;
    let store = log.checkpoints().context("cannot list the checkpoints")?;
    let mut problems = Vec::new();
    for slot in store.damaged() {
        problems.push(format!("DAMAGED: the certificate of the checkpoint at slot {slot}"));
    }

    let mut covered = Slot::ZERO;
    for checkpoint in store.installed() {
        match store.verify(checkpoint) {
            Ok(()) => {
                covered = checkpoint.id.slot;
                println!("the checkpoint at slot {covered} is intact");
            }
            Err(error) => problems.push(format!("DAMAGED: {error}")),
        }
    }

    // The log is trimmed below `first_slot`. Its entries are also useless where a checkpoint has
    // replaced them, which the certificate states first and the superblock later (rule K4).
    let first = log.recovered().first_slot.max(log.recovered().valid_from).max(store.log_from());
    if first > covered.next() {
        problems.push(format!(
            "MISSING: slots {} to {} are neither in the usable log nor in an intact checkpoint. A \
             replica with this directory fetches the state from the others",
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
        "Slot {slot} of replica {} contains {} bytes of commands. Clients may have no reply to \
         them and send them again",
        plan.node(),
        plan.bytes()
    );
    if !args.accept_loss {
        println!(
            "Nothing was changed. To lose these commands, stop ALL replicas, and run on each \
             one:\n  quorate log skip DIR {slot} --accept-loss"
        );
        return Ok(ExitCode::from(1));
    }
    plan.carry_out()?;
    println!("Skipped. Do the same for all other replicas before you start any");
    Ok(ExitCode::SUCCESS)
}

/// Prints one JSON object per line; `docs/log-export.md` describes the fields.
fn export_records(directory: &Path) -> Result<ExitCode> {
    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut write_error = None;
    let report = export(directory, &mut |record, value| {
        if write_error.is_none() {
            write_error = writeln!(out, "{}", record_json(record, value)).err();
        }
    })?;

    let end = |out: &mut dyn Write| {
        for damage in &report.damaged {
            writeln!(out, "{}", damage_json(damage))?;
        }
        writeln!(out, "{}", report_json(&report))?;
        out.flush()
    };
    match write_error.or_else(|| end(&mut out).err()) {
        Some(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write the records")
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

fn damage_json(damage: &Damage) -> serde_json::Value {
    json!({
        "damage": damage.what,
        "file": damage.file.display().to_string(),
        "offset": damage.offset,
        "bytes": damage.length,
        "slots": damage.slots.map(|(first, last)| [first.0, last.0]),
        "exact": damage.exact,
        "missing": damage.missing,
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
        "medium": report.medium.to_string(),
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
        "damaged": report.damaged.len(),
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
            "would truncate {} from byte {} to {}, {} bytes: neither a later record or \
             segment nor the superblock confirms that their fsync completed; zeros would be \
             written from byte {}\n",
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

    for damage in report.damaged.iter().filter(|damage| damage.missing) {
        text += &format!(
            "{} at byte {} is damaged, not torn: it is kept, and repaired from the other \
             replicas\n",
            damage.file.display(),
            damage.offset
        );
    }
    text
}

pub(super) fn kind(record: &RecordSummary) -> &'static str {
    record.value_kind.map_or("promise", value_kind_name)
}

pub(crate) fn value_kind_name(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::Noop => "noop",
        ValueKind::Commands => "commands",
        ValueKind::Configuration => "configuration",
    }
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
    let slots = report.slots.map_or_else(
        || "no entries".to_string(),
        |(first, last)| format!("slots {first} to {last}"),
    );
    let mut text = format!(
        "replica {}, incarnation {}, {cluster}\nmedium {}, {} segments of {} bytes, opened {} \
         times\n{} records, {} entries of {} payload bytes, {slots}\npromised ballot {}, \
         committed at least up to slot {}\n",
        identity.node,
        identity.incarnation,
        report.medium,
        report.segments,
        report.segment_bytes,
        report.openings,
        report.records,
        report.entries,
        report.payload_bytes,
        report.promised,
        report.commit_slot,
    );

    text += &match report.end {
        End::Clean => "the end is clean\n".to_string(),
        End::TornTail { bytes } => format!(
            "the end is torn: {bytes} bytes were never acknowledged; the next start truncates \
             them\n"
        ),
    };

    for damage in &report.damaged {
        let slots = damage
            .slots
            .map_or_else(String::new, |(first, last)| format!(", slots {first} to {last}"));
        // "Repaired" refers to the contents, which exist elsewhere. The bad bytes may remain.
        let state = if damage.missing { "DAMAGED" } else { "repaired" };
        text += &format!(
            "{state}: {} at byte {}, {} bytes{slots}: {}\n",
            damage.file.display(),
            damage.offset,
            damage.length,
            damage.what
        );
    }
    if report.superblock_copy_invalid {
        text += "one of the two copies of the superblock is invalid; the next start writes it \
                 again. A crash can cause this. If there was none, check the disk\n";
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
        text += "LOST BY REBOOT: the machine was rebooted after this log was written, which its \
                 medium does not survive: the last records may be missing. A replica with this \
                 directory does not vote; start it with an empty one\n";
    }
    text += if report.damaged.is_empty() {
        "in the segments, all checksums match\n"
    } else if report.is_whole() {
        "a part of the log was damaged, and nothing is missing: it held no entries, or they \
         were written again, or a checkpoint has replaced them. Replace the disk if this repeats\n"
    } else {
        "acknowledged data is damaged: check the disk. At its next start the replica drops the \
         entries that its checkpoint covers. It fetches any others from its peers, and does not \
         vote until then\n"
    };
    text
}

pub(super) fn verdict(report: &Report) -> ExitCode {
    let is_suspect =
        report.lost_by_reboot || report.unsafe_shutdown || report.watermark_copy_invalid;
    if report.is_whole() && !is_suspect { ExitCode::SUCCESS } else { ExitCode::from(1) }
}
