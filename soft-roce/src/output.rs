//! Shows the output of programs that run on several hosts, and remembers it for `wait`.

use anyhow::{Context, Result};
use quorate_soft_roce::{Event, Running, Status};
use std::collections::VecDeque;
use std::io::Write;
use std::time::Duration;

/// Keeps a program that never stops printing from defeating the timeout and Ctrl-C.
const EVENTS_PER_CALL: usize = 1024;

/// Maximum length of a line. Longer ones are split.
const LINE_BYTES_MAX: usize = 64 << 10;
/// How much output `wait` can look back at.
const HISTORY_BYTES_MAX: usize = 4 << 20;

/// Writes a program's output to our own standard output or error, unchanged. Returns the program's
/// status if it has exited.
pub(crate) fn pass_through(event: Event) -> Result<Option<Status>> {
    match event {
        Event::Stdout(piece) => write(std::io::stdout(), &piece)?,
        Event::Stderr(piece) => write(std::io::stderr(), &piece)?,
        Event::Exit(status) => return Ok(Some(status)),
    }
    Ok(None)
}

fn write(mut out: impl Write, bytes: &[u8]) -> Result<()> {
    out.write_all(bytes).and_then(|()| out.flush()).context("cannot forward the program's output")
}

/// A running program whose output is shown in whole lines that start with its host's number, so
/// that the output of several hosts does not mix within a line.
#[derive(Debug)]
pub(crate) struct Labeled {
    pub(crate) host: u16,
    pub(crate) program: Running,
    stdout: Lines,
    stderr: Lines,
}

impl Labeled {
    pub(crate) fn new(host: u16, program: Running) -> Self {
        Self { host, program, stdout: Lines::default(), stderr: Lines::default() }
    }

    /// Shows the output that has arrived, and adds it to `history`. Returns the program's status if
    /// it has exited.
    pub(crate) fn forward(&mut self, history: &mut History) -> Result<Option<Status>> {
        for _ in 0..EVENTS_PER_CALL {
            let Some(event) = self.program.next(Duration::ZERO)? else { break };
            let (stdout, stderr, status) = match event {
                Event::Stdout(piece) => (self.stdout.push(&piece), Vec::new(), None),
                Event::Stderr(piece) => (Vec::new(), self.stderr.push(&piece), None),
                Event::Exit(status) => (self.stdout.end(), self.stderr.end(), Some(status)),
            };
            self.show(std::io::stdout(), stdout, history)?;
            self.show(std::io::stderr(), stderr, history)?;
            if status.is_some() {
                return Ok(status);
            }
        }
        Ok(None)
    }

    fn show(&self, mut out: impl Write, lines: Vec<String>, history: &mut History) -> Result<()> {
        for line in lines {
            write(&mut out, label(self.host, &line).as_bytes())?;
            history.push(self.host, line);
        }
        Ok(())
    }
}

fn label(host: u16, line: &str) -> String {
    format!("{host}| {line}\n")
}

/// Splits a stream into lines.
#[derive(Debug, Default)]
struct Lines {
    held: Vec<u8>,
}

impl Lines {
    /// Returns the lines that `piece` completes, without their newlines.
    fn push(&mut self, piece: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for byte in piece {
            if *byte == b'\n' || self.held.len() == LINE_BYTES_MAX {
                lines.push(self.take());
            }
            if *byte != b'\n' {
                self.held.push(*byte);
            }
        }
        lines
    }

    /// Returns the last line, if it lacks a newline.
    fn end(&mut self) -> Vec<String> {
        if self.held.is_empty() { Vec::new() } else { vec![self.take()] }
    }

    fn take(&mut self) -> String {
        String::from_utf8_lossy(&std::mem::take(&mut self.held)).into_owned()
    }
}

/// The most recent lines of output, with their hosts.
#[derive(Debug, Default)]
pub(crate) struct History {
    lines: VecDeque<(u16, String)>,
    bytes: usize,
}

impl History {
    fn push(&mut self, host: u16, line: String) {
        let cost = |line: &str| size_of::<(u16, String)>() + line.len();
        self.bytes += cost(&line);
        self.lines.push_back((host, line));
        while self.bytes > HISTORY_BYTES_MAX
            && let Some((_, oldest)) = self.lines.pop_front()
        {
            self.bytes -= cost(&oldest);
        }
    }

    /// Returns the newest line that contains `text`, with its label.
    pub(crate) fn find(&self, host: Option<u16>, text: &str) -> Option<String> {
        let (host, line) = self
            .lines
            .iter()
            .rfind(|(from, line)| host.is_none_or(|host| host == *from) && line.contains(text))?;
        Some(label(*host, line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_joined_into_lines() {
        let mut lines = Lines::default();
        assert_eq!(lines.push(b"one\n\ntw"), ["one", ""]);
        assert_eq!(lines.push(b"o\nrest"), ["two"]);
        assert_eq!(lines.end(), ["rest"]);
        assert_eq!(lines.push(&[b'x'; LINE_BYTES_MAX + 1]).len(), 1);
    }

    #[test]
    fn newest_matching_line_wins() {
        let mut history = History::default();
        history.push(1, "leading".into());
        history.push(2, "leading now".into());
        history.push(3, "following".into());
        assert_eq!(history.find(None, "leading").unwrap(), "2| leading now\n");
        assert_eq!(history.find(Some(1), "leading").unwrap(), "1| leading\n");
        assert_eq!(history.find(Some(3), "leading"), None);
    }

    #[test]
    fn history_is_bounded() {
        let mut history = History::default();
        history.push(1, "old".into());
        history.push(1, "x".repeat(HISTORY_BYTES_MAX));
        history.push(1, "new".into());
        assert_eq!(history.lines, [(1, "new".into())]);
    }
}
