//! Log output.
//!
//! A dedicated thread writes log lines to standard error, so that a failing or blocked output (a
//! full disk, a stopped terminal, a pipe without a reader) can't affect any other thread. If that
//! thread's queue is full, lines are dropped.

use crate::arguments::LogFormat;
use anyhow::{Context, Result, anyhow};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Maximum number of queued lines.
const QUEUE_LINES: usize = 4096;
/// Maximum time to wait for the queue to drain when the process or a thread exits.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<Queue> = OnceLock::new();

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

    fn finish(&self) {
        let (written, wait) = sync_channel(1);
        // The thread may be blocked, and the queue full.
        if self.messages.try_send(Message::Finish(written)).is_ok() {
            let _ = wait.recv_timeout(FINISH_TIMEOUT);
        }
    }
}

impl Write for Queue {
    /// Queues one line. Never fails and never blocks.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.messages.try_send(Message::Line(line.to_vec())).is_err() {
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
            let _ = writeln!(
                output,
                "{lost} log lines were dropped because standard error could not keep up; check \
                 the process or disk that receives it, or log less with --log"
            );
        }
    }
}

/// Parses comma-separated filter directives. We clean them up first, because [`Targets`] would read
/// an empty directive as the level `error`, and a space as part of a module name.
fn parse_filter(filter: &str) -> Result<Targets> {
    let directives: Vec<_> = filter.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    directives.join(",").parse().map_err(|error| {
        anyhow!(
            "invalid filter in --log {filter}: {error}. Use a level such as `debug`, or a filter \
             such as `quorate=debug,info`"
        )
    })
}

/// Starts logging to standard error.
///
/// # Errors
/// When the filter is malformed, or the system cannot create a thread.
pub fn start(filter: &str, format: LogFormat) -> Result<()> {
    let targets = parse_filter(filter)?;
    let queue = Queue::start(io::stderr()).context(
        "cannot start the logging thread (check the limits on threads and memory with `ulimit -a`)",
    )?;
    let queue = QUEUE.get_or_init(|| queue).clone();
    std::panic::set_hook(Box::new(report_panic));

    let logs = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(move || queue.clone())
        .log_internal_errors(false);
    match format {
        LogFormat::Text => logs.with_target(false).with_ansi(false).finish().with(targets).init(),
        LogFormat::Json => logs.json().finish().with(targets).init(),
    }
    Ok(())
}

/// Prints a line to standard error, after all queued log lines.
pub fn print(line: &str) {
    // An error may quote a remote process.
    let line: String = line.split('\n').map(|part| crate::output::escape(part) + "\n").collect();
    // Either output may be closed.
    let _ = match QUEUE.get() {
        Some(queue) => queue.clone().write_all(line.as_bytes()),
        None => io::stderr().write_all(line.as_bytes()),
    };
}

/// Waits up to a second for queued log lines to be written.
pub fn finish() {
    if let Some(queue) = QUEUE.get() {
        queue.finish();
    }
}

/// Prints the same message as the standard panic hook, but never blocks the thread forever.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let backtrace = match backtrace.status() {
        BacktraceStatus::Captured => format!("\n{backtrace}"),
        _ => String::new(),
    };
    print(&format!("thread '{}' {panic}{backtrace}", thread.name().unwrap_or("unnamed")));
    finish();
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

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

    #[test]
    fn spaces_and_empty_directives_hide_no_lines() {
        let targets = parse_filter("warn, quorate_replica=info,").unwrap();
        assert!(targets.would_enable("quorate_server", &tracing::Level::WARN));
        assert!(targets.would_enable("quorate_replica", &tracing::Level::INFO));
        assert!(!targets.would_enable("quorate_server", &tracing::Level::INFO));
    }
}
