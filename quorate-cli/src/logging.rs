//! Log output.
//!
//! A dedicated thread writes log lines to standard error, so that a failing or blocked output (a
//! full disk, a stopped terminal, a pipe without a reader) can't affect any other thread. If that
//! thread's queue is full, lines are dropped.
//!
//! The filter can change while the process runs, because a restart would destroy the evidence that
//! the operator is looking for.

mod filter;

use crate::arguments::LogFormat;
use crate::output::{escape, escape_in_json};
use anyhow::{Context, Result, anyhow};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt, reload};

/// The target of the server's audit log, which a client cannot turn off.
pub const AUDIT_TARGET: &str = "quorate_resp::audit";

/// Maximum number of queued lines.
const QUEUE_LINES: usize = 4096;
/// Maximum time to wait for the queue to drain when the process or a thread exits.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<Queue> = OnceLock::new();
static FORMAT: OnceLock<LogFormat> = OnceLock::new();
static FILTER: OnceLock<Filter> = OnceLock::new();

enum Message {
    Line(Vec<u8>),
    /// Asks for a notification once all earlier lines have been written.
    Finish(SyncSender<()>),
}

#[derive(Clone)]
struct Queue {
    messages: SyncSender<Message>,
    dropped: Arc<AtomicU64>,
}

impl Queue {
    /// Starts the thread that writes to `output`.
    fn start(output: impl Write + Send + 'static) -> io::Result<Self> {
        let (messages, queue) = sync_channel(QUEUE_LINES);
        let dropped = Arc::<AtomicU64>::default();
        let lost = Arc::clone(&dropped);
        quorate_ffi::thread::spawn("quorate-log", move || write_all(&queue, &lost, output))?;
        Ok(Self { messages, dropped })
    }

    /// Queues a message that must not be dropped just because the queue is full right now. Returns
    /// false if the thread stays blocked.
    fn insist(&self, mut message: Message) -> bool {
        let deadline = Instant::now() + FINISH_TIMEOUT;
        loop {
            match self.messages.try_send(message) {
                Err(TrySendError::Full(unsent)) if Instant::now() < deadline => message = unsent,
                result => return result.is_ok(),
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn finish(&self) {
        let (written, wait) = sync_channel(1);
        if self.insist(Message::Finish(written)) {
            let _ = wait.recv_timeout(FINISH_TIMEOUT);
        }
    }
}

impl Write for Queue {
    /// Queues one line. Never fails and never blocks.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // The subscriber passes on the line breaks in a message or a field.
        let text = String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(line));
        let escaped = if is_json() { escape_in_json(&text) } else { escape(&text) } + "\n";
        if self.messages.try_send(Message::Line(escaped.into())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_all(queue: &Receiver<Message>, dropped: &AtomicU64, mut output: impl Write) {
    for message in queue {
        match message {
            // A line that cannot be written is lost.
            Message::Line(line) => {
                let _ = output.write_all(&line);
            }
            Message::Finish(written) => {
                let _ = written.send(());
            }
        }
        let lost = dropped.swap(0, Ordering::Relaxed);
        if lost > 0 {
            let message = format!(
                "{lost} log lines were dropped because standard error could not keep up; check \
                 the process or disk that receives it, or log less with --log"
            );
            let line = json_line(Level::WARN, &message, None).unwrap_or(message + "\n");
            let _ = output.write_all(line.as_bytes());
        }
    }
}

/// The filter that decides which events the process logs.
#[derive(Debug)]
pub struct Filter {
    text: Mutex<String>,
    targets: reload::Handle<Targets, Registry>,
    /// Whether the filter at startup included the audit log. A client must not turn that off.
    is_audited: bool,
}

impl Filter {
    /// Returns the filter in the form in which it was set.
    pub fn get(&self) -> String {
        self.text.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the filter.
    ///
    /// # Errors
    /// If the filter is malformed or can match nothing, says what it should look like.
    pub fn set(&self, filter: &str) -> Result<(), String> {
        let mut targets = filter::parse(filter)?;
        if self.is_audited {
            targets = targets.with_target(AUDIT_TARGET, Level::INFO);
        }
        let mut text = self.text.lock().unwrap_or_else(PoisonError::into_inner);
        filter.clone_into(&mut text);
        // This only fails once the subscriber is gone, and ours is global.
        let _ = self.targets.reload(targets.clone());
        filter::warn_of_modules(&targets);
        Ok(())
    }
}

/// The process's log filter, once logging has started.
#[must_use]
pub fn filter() -> Option<&'static Filter> {
    FILTER.get()
}

/// Starts logging to standard error.
///
/// # Errors
/// When the filter is malformed or can match nothing, or the system cannot create a thread.
pub fn start(filter: &str, format: LogFormat) -> Result<()> {
    FORMAT.get_or_init(|| format);
    let targets = filter::parse(filter)
        .map_err(|expected| anyhow!("invalid filter in --log {filter}: it must be {expected}"))?;
    let queue = Queue::start(io::stderr()).context(
        "cannot start the logging thread (check the limits on threads and memory with `ulimit -a`)",
    )?;
    let queue = QUEUE.get_or_init(|| queue).clone();
    std::panic::set_hook(Box::new(report_panic));

    let is_audited = targets.would_enable(AUDIT_TARGET, &Level::INFO);
    let (layer, handle) = reload::Layer::new(targets.clone());
    FILTER.get_or_init(|| Filter { text: Mutex::new(filter.into()), targets: handle, is_audited });

    let filtered = tracing_subscriber::registry().with(layer);
    let logs = fmt::layer().with_writer(move || queue.clone()).log_internal_errors(false);
    match format {
        LogFormat::Text => filtered.with(logs.with_target(false).with_ansi(false)).init(),
        LogFormat::Json => filtered.with(logs.json().with_span_list(false)).init(),
    }
    filter::warn_of_modules(&targets);
    Ok(())
}

fn is_json() -> bool {
    FORMAT.get() == Some(&LogFormat::Json)
}

/// Formats a line like the subscriber does, if the log format is JSON.
fn json_line(level: Level, message: &str, hint: Option<&str>) -> Option<String> {
    if !is_json() {
        return None;
    }
    let mut timestamp = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let mut line = serde_json::json!({
        "timestamp": timestamp,
        "level": level.as_str(),
        "fields": { "message": message },
        "target": "quorate",
    });
    if let Some(hint) = hint {
        line["fields"]["hint"] = hint.into();
    }
    Some(escape_in_json(&line.to_string()) + "\n")
}

/// Reports the error that ends the process, in the log format but whatever the filter is.
pub fn report_error(message: &str, hint: Option<&str>) {
    if let Some(line) = json_line(Level::ERROR, message, hint) {
        return write(&line);
    }
    print(&format!("error: {message}"));
    if let Some(hint) = hint {
        print(&format!("hint: {hint}"));
    }
}

/// Prints a line to standard error, after all queued log lines.
pub fn print(line: &str) {
    // An error may quote a remote process.
    let line: String = line.split('\n').map(|part| escape(part) + "\n").collect();
    write(&line);
}

fn write(line: &str) {
    if let Some(queue) = QUEUE.get() {
        queue.insist(Message::Line(line.into()));
    } else {
        // The output may be closed.
        let _ = io::stderr().write_all(line.as_bytes());
    }
}

/// Waits briefly for queued log lines to be written.
pub fn finish() {
    if let Some(queue) = QUEUE.get() {
        queue.finish();
    }
}

/// Prints what the standard panic hook does, but never blocks the thread forever.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let backtrace = match backtrace.status() {
        BacktraceStatus::Captured => format!("\n{backtrace}"),
        _ => String::new(),
    };
    // The panic's message follows its location on the next line, and may quote a client's data.
    let panic = escape(&panic.to_string().replacen('\n', " ", 1));
    let message = format!("thread '{}' {panic}{backtrace}", thread.name().unwrap_or("unnamed"));
    match json_line(Level::ERROR, &message, None) {
        Some(line) => write(&line),
        None => print(&message),
    }
    finish();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An output that blocks while the lock is held.
    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<Vec<u8>>>);

    impl Write for Output {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("not poisoned").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn one_event_is_one_line() {
        let output = Output::default();
        let mut queue = Queue::start(output.clone()).expect("a thread");
        queue.write_all(b"key\x1b\nERROR forged\n").expect("never fails");
        queue.finish();
        assert_eq!(*output.0.lock().expect("not poisoned"), b"key\\u{1b}\\nERROR forged\n");
    }

    #[test]
    fn json_keeps_its_values() {
        let value = serde_json::json!(["\n\u{7f}\u{9b}\u{202e}"]);
        let escaped = escape_in_json(&value.to_string());
        assert_eq!(escaped, r#"["\n\u007f\u009b\u202e"]"#);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).expect("JSON"), value);
    }

    #[test]
    fn blocked_output_drops_lines_and_blocks_no_writer() {
        let output = Output::default();
        let mut queue = Queue::start(output.clone()).expect("a thread");
        let blocked = output.0.lock().expect("not poisoned");
        for _ in 0..QUEUE_LINES + 10 {
            queue.write_all(b"line\n").expect("never fails");
        }
        drop(blocked);

        while queue.dropped.load(Ordering::Relaxed) > 0 {
            std::thread::yield_now();
        }
        queue.finish();
        let written = output.0.lock().expect("not poisoned");
        let written = String::from_utf8_lossy(&written);
        assert!(written.starts_with("line\n") && written.contains("log lines were dropped"));
    }
}
