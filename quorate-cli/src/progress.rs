//! Prints the progress of long-running commands to standard error.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// Interval between messages.
const INTERVAL: Duration = Duration::from_secs(2);

/// Below this size, a message would only say "0.0 of 0.0 MB".
const BYTES_MIN: u64 = 100_000;

/// Prints how many bytes have been processed.
#[derive(Debug)]
pub struct Progress {
    verb: &'static str,
    done: u64,
    total: u64,
    printed_at: Instant,
}

impl Progress {
    /// Starts counting. `verb` is the first word of each message.
    #[must_use]
    pub fn new(verb: &'static str) -> Self {
        Self { verb, done: 0, total: 0, printed_at: Instant::now() }
    }

    /// Sets the expected number of bytes.
    pub fn set_total(&mut self, total: u64) {
        self.total = total;
        self.print();
    }

    /// Counts `bytes` more.
    pub fn add(&mut self, bytes: usize) {
        self.done += bytes as u64;
        self.print();
    }

    fn print(&mut self) {
        if self.done.max(self.total) < BYTES_MIN || self.printed_at.elapsed() < INTERVAL {
            return;
        }
        self.printed_at = Instant::now();
        let done = megabytes(self.done);
        let total = megabytes(self.total);
        // The command continues if standard error is closed.
        let _ = writeln!(io::stderr(), "{} {done} of {total} MB", self.verb);
    }
}

/// `bytes` in millions, with one decimal place.
pub fn megabytes(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / 1e6)
}

/// Formats a size with its unit, in bytes if it is below 0.1 MB.
pub fn format_size(bytes: u64) -> String {
    if bytes < BYTES_MIN { format!("{bytes} bytes") } else { format!("{} MB", megabytes(bytes)) }
}

/// Counts what is read from `input`.
#[derive(Debug)]
pub struct Counted<R> {
    /// The reader.
    pub input: R,
    /// The count.
    pub progress: Progress,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(into)?;
        self.progress.add(count);
        Ok(count)
    }
}
