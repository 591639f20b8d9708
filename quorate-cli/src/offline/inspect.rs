//! `quorate log inspect`: lists a log's records with their timestamps and commands, or
//! searches it for specific commands.
//!
//! This shows what was logged without executing anything, so it needs no memory for the data set
//! and also works on a corrupt log. It also means that a retried command can appear twice, and that
//! failed commands are listed too.
//!
//! The listing shows every record, including values that a later leader has replaced. The search
//! only looks at each slot's current value, because that is what a replay applies.

use super::commands::{Commands, Opaque};
use super::log_command::{kind, summary, verdict};
use crate::arguments::InspectArgs;
use crate::point_in_time::format_time;
use crate::server::Server;
use anyhow::{Context, Result};
use quorate::replay::HistoryStart;
use quorate::{ApplicationIdentity, Slot};
use quorate_consensus::batch::{
    CONTROL_SESSION, OpenNamed, Part, ResetTime, take_group, take_item,
};
use quorate_consensus::{Entry, ValueKind};
use quorate_pmem_log::{LogReader, RecordSummary, Report};
use std::io::{self, BufWriter, StdoutLock, Write};
use std::path::Path;
use std::process::ExitCode;

/// Payload bytes per read of the log.
const READ_BYTES: usize = 4 << 20;
/// A slot's commit is only recorded in the log along with a later slot. `quorate status` writes a
/// probe, which provides one.
const UNCONFIRMED: &str = "  (not known to be committed: run `quorate status`, and look again)";

pub(super) fn run(args: &InspectArgs, server: &dyn Server) -> Result<ExitCode> {
    let log = LogReader::open_live(&args.directory)?;
    let application = ApplicationIdentity::of_log(&log, server.machine().as_deref());
    let (known, opaque) = (server.commands_of(application.name()), Opaque::of(&application));
    let commands = known.unwrap_or(&opaque);
    let wanted = args.command.iter().map(|name| commands.logged_name(name));
    let wanted = wanted.collect::<Result<Vec<_>>>()?;
    let start = HistoryStart::of(&log)?;
    let mut out = Output { out: BufWriter::new(io::stdout().lock()), written: Ok(()) };

    let (report, matches) = if wanted.is_empty() {
        (list(&log, start, commands, &mut out)?, 0)
    } else {
        let matches = find(&log, start, commands, &wanted, &mut out)?;
        (log.export(&mut |_, _| {})?, matches)
    };

    let mut text = format!("\n{}\n", history_line(start));
    // Records that are being written or trimmed look corrupt.
    let code = if log.is_live() { ExitCode::SUCCESS } else { verdict(&report) };
    if log.is_live() {
        text += "the log was not checked for corruption, because the replica is running\n";
    } else if wanted.is_empty() || code != ExitCode::SUCCESS {
        text += &summary(&report);
    }
    if !wanted.is_empty() {
        text += match matches {
            0 => "no matching command was found in this log\n",
            _ if known.is_some() => {
                "to undo a command, run: quorate replay DIR --before POSITION --export FILE\n"
            }
            _ => {
                "to undo a command, replay to its position in your program, with \
                 `quorate::replay::PointInTime` in Rust or `quorate_replay` in C\n"
            }
        };
    }
    out.write(|out| out.write_all(text.as_bytes()).and_then(|()| out.flush()));
    match out.written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write the records to standard output")
        }
        _ => Ok(code),
    }
}

/// Says how far back the log in `directory` goes, if that can be read.
#[must_use]
pub fn history_of(directory: &Path) -> Option<String> {
    HistoryStart::of(&LogReader::open_live(directory).ok()?).ok().map(history_line)
}

/// Standard output. If the pipe is closed (`| head`), we stop printing, but the exit code still
/// reflects the whole log.
struct Output {
    out: BufWriter<StdoutLock<'static>>,
    written: io::Result<()>,
}

impl Output {
    fn write(&mut self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) {
        if self.written.is_ok() {
            self.written = write(&mut self.out);
        }
    }
}

/// Prints every record, followed by its commands.
fn list(
    log: &LogReader,
    start: Option<HistoryStart>,
    commands: &dyn Commands,
    out: &mut Output,
) -> Result<Report> {
    out.write(|out| {
        writeln!(
            out,
            "{:>8} {:>10} {:>6} {:>12} {:>8} {:>12} {:>9}  {:<24}  what",
            "segment", "offset", "epoch", "slot", "ballot", "commit", "bytes", "time"
        )
    });
    let mut decoder = Decoder::new(start.unwrap_or_default());
    Ok(log.export(&mut |record, value| {
        let batch = decoder.decode(record.value_kind, value);
        out.write(|out| print_record(out, record, &batch, commands));
    })?)
}

/// Prints the positions of the `wanted` commands, and returns how many there are.
fn find(
    log: &LogReader,
    start: Option<HistoryStart>,
    commands: &dyn Commands,
    wanted: &[String],
    out: &mut Output,
) -> Result<u64> {
    let column = commands.first_column().map(|name| format!("{name}  ")).unwrap_or_default();
    out.write(|out| writeln!(out, "{:<16} {:<24}  {column}command", "position", "time"));
    let recovered = log.recovered();
    let replaced_below = log
        .checkpoints()
        .context(
            "cannot list the checkpoints in the data directory (check its permissions and the \
             disk)",
        )?
        .log_from();
    let mut next = recovered.first_slot.max(recovered.valid_from).max(replaced_below);
    let mut decoder = Decoder::new(start.unwrap_or_default());
    let (mut entries, mut matches) = (Vec::new(), 0);
    while next <= recovered.last_slot {
        // Ignore errors. The caller reports corruption, and the slots after it may still be useful.
        let _ = log.read(next, READ_BYTES, &mut entries);
        next = entries.last().map_or(next, |entry| entry.slot).next();
        for Entry { slot, value, .. } in entries.drain(..) {
            let batch = decoder.decode(Some(value.kind), &value.bytes);
            for (number, command) in (1..).zip(&batch.commands) {
                let rows = commands.rows(command, wanted);
                if rows.is_empty() {
                    continue;
                }
                let note = match start {
                    _ if slot > recovered.commit_slot => UNCONFIRMED,
                    Some(start) if start.slot < slot => "",
                    _ => "  (too old to undo)",
                };
                let (position, time) = (format!("{slot}.{number}"), batch.time());
                for row in rows {
                    matches += 1;
                    out.write(|out| writeln!(out, "{position:<16} {time:<24}  {row}{note}"));
                }
            }
        }
    }
    Ok(matches)
}

/// Says how far back a replay can go.
#[must_use]
fn history_line(start: Option<HistoryStart>) -> String {
    let reach = match start {
        None => return "no state can be replayed from this directory".into(),
        Some(HistoryStart { slot: Slot::ZERO, .. }) => "the creation of the cluster".into(),
        Some(HistoryStart { slot, time_ms: 0, .. }) => format!("slot {slot}"),
        Some(start) => format!("slot {} at {}", start.slot, format_time(start.time_ms)),
    };
    format!("the history reaches back to {reach}")
}

fn print_record(
    out: &mut dyn Write,
    record: &RecordSummary,
    batch: &RecordCommands,
    commands: &dyn Commands,
) -> io::Result<()> {
    writeln!(
        out,
        "{:>8} {:>10} {:>6} {:>12} {:>8} {:>12} {:>9}  {:<24}  {}",
        record.segment,
        record.offset,
        record.epoch,
        record.slot.0,
        record.ballot.to_string(),
        record.commit_slot.0,
        record.payload_bytes,
        batch.time(),
        kind(record),
    )?;
    for OpenNamed { name, ttl_ms, principal, .. } in &batch.opened {
        let by = principal.map(|principal| format!(" by {principal:?}")).unwrap_or_default();
        writeln!(out, "{:>39}  open session {name:?}{by}, time to live {ttl_ms} ms", "")?;
    }
    let column = commands.first_column().map(|name| format!("{name} ")).unwrap_or_default();
    for (number, command) in (1..).zip(&batch.commands) {
        let position = format!("{}.{number}", record.slot);
        for row in commands.rows(command, &[]) {
            writeln!(out, "{position:>39}  {column}{row}")?;
        }
    }
    Ok(())
}

/// The client commands of a record.
#[derive(Default)]
struct RecordCommands<'a> {
    /// Replicated time, in milliseconds since 1970; 0 if the record has none.
    time_ms: u64,
    commands: Vec<&'a [u8]>,
    /// The requests to open a named session.
    opened: Vec<OpenNamed<'a>>,
}

impl RecordCommands<'_> {
    fn time(&self) -> String {
        if self.time_ms == 0 { "-".into() } else { format_time(self.time_ms) }
    }
}

/// Decodes records in log order, as a replica would see them.
struct Decoder {
    /// How far replicated time is behind the time stamps (rule T6).
    set_back_ms: u64,
    /// The parts of a resolved batch so far (rule S13). They hold the writes of large scripts.
    parts: Vec<u8>,
    /// Their total length, while the last record was a part.
    parts_total: Option<usize>,
}

impl Decoder {
    fn new(start: HistoryStart) -> Self {
        Self { set_back_ms: start.set_back_ms, parts: Vec::new(), parts_total: None }
    }

    fn decode<'a>(&'a mut self, kind: Option<ValueKind>, value: &'a [u8]) -> RecordCommands<'a> {
        let mut batch = RecordCommands::default();
        let Some(kind) = kind else { return batch };
        let is_resolved = self.parts_total.take() == Some(self.parts.len());
        if kind != ValueKind::Commands {
            return batch;
        }
        if let Some(Part { total, offset, bytes }) = Part::of_batch(value) {
            if offset as usize != self.parts.len() {
                self.parts.clear();
            }
            self.parts.extend_from_slice(bytes);
            self.parts_total = Some(total as usize);
            return batch;
        }

        let value = if is_resolved { &self.parts } else { value };
        let Some((stamp, mut groups)) = value.split_first_chunk() else { return batch };
        batch.time_ms =
            quorate_consensus::Stamp::from_bytes(*stamp).ms.saturating_sub(self.set_back_ms);
        while let Some(mut group) = take_group(&mut groups) {
            while let Some(item) = take_item(&mut group.commands) {
                if group.header.session != CONTROL_SESSION {
                    batch.commands.push(item);
                } else if let Some(open) = OpenNamed::decode(item) {
                    batch.opened.push(open);
                } else if let Some(reset) = ResetTime::decode(item) {
                    self.set_back_ms = self.set_back_ms.max(reset.set_back_ms);
                }
            }
        }
        batch
    }
}
