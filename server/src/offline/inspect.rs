//! `quorate log inspect`: lists a log's records with their timestamps, commands and keys, or
//! searches it for specific commands.
//!
//! This shows what was logged without executing anything, so it needs no memory for the data set
//! and also works on a corrupt log. It also means that a retried command can appear twice, and that
//! failed commands are listed too.
//!
//! The listing shows every record, including values that a later leader has replaced. The search
//! only looks at each slot's current value, because that is what a replay applies.

use super::log_command::{kind, summary, verdict};
use anyhow::{Context, Result, bail};
use quorate::Slot;
use quorate::replay::HistoryStart;
use quorate_cli::arguments::InspectArgs;
use quorate_cli::point_in_time::format_time;
use quorate_consensus::batch::{CONTROL_SESSION, Part, ResetTime, take_group, take_item};
use quorate_consensus::{Entry, ValueKind};
use quorate_pmem_log::{LogReader, RecordSummary, Report};
use quorate_store::{CommandSummary, OPERATIONS, summarize};
use std::io::{self, BufWriter, StdoutLock, Write};
use std::process::ExitCode;

/// Payload bytes per read of the log.
const READ_BYTES: usize = 4 << 20;
/// A longer key is cut off.
const KEY_BYTES_MAX: usize = 1024;
/// A slot's commit is only recorded in the log along with a later slot. `quorate status` writes a
/// probe, which provides one.
const UNCONFIRMED: &str = "  (not known to be committed: run `quorate status`, and look again)";

pub(super) fn run(args: &InspectArgs) -> Result<ExitCode> {
    let wanted = args.command.iter().map(|name| logged_name(name)).collect::<Result<Vec<_>>>()?;
    let log = LogReader::open_live(&args.directory)?;
    let start = HistoryStart::of(&log)?;
    let mut out = Output { out: BufWriter::new(io::stdout().lock()), written: Ok(()) };

    let (report, matches) = if wanted.is_empty() {
        (list(&log, start, &mut out)?, 0)
    } else {
        let matches = find(&log, start, &wanted, &mut out)?;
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
            _ => "to undo a command, run: quorate replay DIR --before POSITION --export FILE\n",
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
fn list(log: &LogReader, start: Option<HistoryStart>, out: &mut Output) -> Result<Report> {
    out.write(|out| {
        writeln!(
            out,
            "{:>8} {:>10} {:>6} {:>12} {:>8} {:>12} {:>9}  {:<24}  what",
            "segment", "offset", "epoch", "slot", "ballot", "commit", "bytes", "time"
        )
    });
    let mut decoder = Decoder::new(start.unwrap_or_default());
    Ok(log.export(&mut |record, value| {
        out.write(|out| print_record(out, record, &decoder.decode(record.value_kind, value)));
    })?)
}

/// Prints the positions of the `wanted` commands, and returns how many there are.
fn find(
    log: &LogReader,
    start: Option<HistoryStart>,
    wanted: &[&str],
    out: &mut Output,
) -> Result<u64> {
    out.write(|out| writeln!(out, "{:<16} {:<24}  db  command", "position", "time"));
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
                let rows = rows(command, |name| wanted.contains(&name));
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

/// The name under which a command appears in the log. Unknown names are an error, so that a typo
/// isn't mistaken for "no matches".
fn logged_name(name: &str) -> Result<&'static str> {
    let lowercase = name.to_ascii_lowercase().replace(' ', "|");
    let operation = OPERATIONS.iter().find(|operation| operation.name == lowercase);
    match (lowercase.as_str(), operation) {
        ("multi" | "exec", _) => Ok("exec"),
        ("eval" | "evalsha", _) => Ok("eval"),
        (_, Some(operation)) => Ok(operation.name),
        (_, None) => bail!(
            "`{name}` is not a write command that appears in the log: check the spelling, or try \
             a name such as FLUSHALL or DEL"
        ),
    }
}

/// Says how far back a replay can go.
pub(super) fn history_line(start: Option<HistoryStart>) -> String {
    let reach = match start {
        None => return "no state can be replayed from this directory".into(),
        Some(HistoryStart { slot: Slot::ZERO, .. }) => "the creation of the cluster".into(),
        Some(HistoryStart { slot, time_ms: 0, .. }) => format!("slot {slot}"),
        Some(start) => format!("slot {} at {}", start.slot, format_time(start.time_ms)),
    };
    format!("the history reaches back to {reach}")
}

/// Formats a command's name along with any nested commands: `FLUSHALL`, or
/// `EXEC (SET x2, FLUSHALL)`.
pub(super) fn command_names(command: &[u8]) -> String {
    let summaries = summarize(command);
    let Some((outer, inner)) = summaries.split_first() else { return "an internal command".into() };
    let (outer, mut names) = (outer.name.to_ascii_uppercase(), Tally::default());
    inner.iter().for_each(|it| names.add(it.name));
    if inner.is_empty() { outer } else { format!("{outer} ({names})") }
}

/// Formats the database, the name and the first key of a command and of each command inside it, if
/// its name or that of the enclosing command `is_wanted`: `2  DEL "a" and 3 more (in EXEC)`.
fn rows(command: &[u8], is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
    let summaries = summarize(command);
    let Some((outer, inner)) = summaries.split_first() else { return Vec::new() };
    let row = |it: &CommandSummary<'_>| {
        let mut row = format!("{:>2}  {}", it.database, it.name.to_ascii_uppercase());
        if let Some(key) = it.first_key {
            row += &format!(" {}", quote_key(key));
        }
        if it.keys > 1 {
            row += &format!(" and {} more", it.keys - 1);
        }
        row
    };
    if inner.is_empty() {
        return Vec::from_iter(is_wanted(outer.name).then(|| row(outer)));
    }
    let wanted = inner.iter().filter(|it| is_wanted(outer.name) || is_wanted(it.name));
    wanted.map(|it| format!("{} (in {})", row(it), outer.name.to_ascii_uppercase())).collect()
}

/// Quotes a key so that it cannot forge a line or control the terminal. Printable Unicode stays as
/// it is, so that `grep` finds it.
fn quote_key(key: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in key[..key.len().min(KEY_BYTES_MAX)].utf8_chunks() {
        // Unlike `escape_debug`, this leaves single quotes alone.
        let quoted = format!("{:?}", chunk.valid());
        text += &quoted[1..quoted.len() - 1];
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text + if key.len() > KEY_BYTES_MAX { "\"..." } else { "\"" }
}

/// Command names with their counts, in order of first appearance.
#[derive(Default)]
struct Tally(Vec<(&'static str, u64)>);

impl Tally {
    fn add(&mut self, name: &'static str) {
        match self.0.iter_mut().find(|(known, _)| *known == name) {
            Some((_, count)) => *count += 1,
            None => self.0.push((name, 1)),
        }
    }
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, (name, count)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{}", name.to_ascii_uppercase())?;
            if *count > 1 {
                write!(f, " x{count}")?;
            }
        }
        Ok(())
    }
}

fn print_record(
    out: &mut dyn Write,
    record: &RecordSummary,
    batch: &RecordCommands,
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
    for (number, command) in (1..).zip(&batch.commands) {
        let position = format!("{}.{number}", record.slot);
        for row in rows(command, |_| true) {
            writeln!(out, "{position:>39}  db {row}")?;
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
        batch.time_ms = u64::from_le_bytes(*stamp).saturating_sub(self.set_back_ms);
        while let Some(mut group) = take_group(&mut groups) {
            while let Some(item) = take_item(&mut group.commands) {
                if group.header.session != CONTROL_SESSION {
                    batch.commands.push(item);
                } else if let Some(reset) = ResetTime::decode(item) {
                    self.set_back_ms = self.set_back_ms.max(reset.set_back_ms);
                }
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cannot_forge_output() {
        assert_eq!(quote_key("user:'é' 客户".as_bytes()), "\"user:'é' 客户\"");
        assert_eq!(quote_key(b"\"\n\x1b[2J\xff\\"), r#""\"\n\u{1b}[2J\xff\\""#);
        assert_eq!(quote_key("\u{202e}\u{9b}".as_bytes()), r#""\u{202e}\u{9b}""#);
        assert!(quote_key(&[b'k'; 5_000]).ends_with("k\"..."));
    }
}
