//! Passes the library's `tracing` events to a C function.

use crate::arguments::{c_string, required};
use crate::error::{Code, Error, callback, entry};
use std::ffi::{c_char, c_int, c_void};
use tracing::span::{Attributes, Id};
use tracing::{Level, Subscriber};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{self, DefaultFields, FormatFields};
use tracing_subscriber::layer::{self, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

/// Log levels, with the values of syslog(3).
pub const QUORATE_LOG_ERROR: c_int = 3;
pub const QUORATE_LOG_WARNING: c_int = 4;
pub const QUORATE_LOG_INFO: c_int = 6;
pub const QUORATE_LOG_DEBUG: c_int = 7;

struct Logger {
    log: unsafe extern "C" fn(*mut c_void, c_int, *const c_char),
    argument: *mut c_void,
}

// SAFETY: `quorate_set_logger` requires a function that any thread may call with this argument.
unsafe impl Send for Logger {}
// SAFETY: it also requires that the calls may be concurrent.
unsafe impl Sync for Logger {}

/// The start of each line in a span, such as `replica{id=1}: `.
struct Prefix(String);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Logger {
    fn on_new_span(&self, fields: &Attributes<'_>, id: &Id, context: layer::Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut prefix = format!("{}{{", span.name());
        let _ = DefaultFields::new().format_fields(format::Writer::new(&mut prefix), fields);
        span.extensions_mut().insert(Prefix(prefix + "}: "));
    }

    fn on_event(&self, event: &tracing::Event<'_>, context: layer::Context<'_, S>) {
        let level = match *event.metadata().level() {
            Level::ERROR => QUORATE_LOG_ERROR,
            Level::WARN => QUORATE_LOG_WARNING,
            Level::INFO => QUORATE_LOG_INFO,
            _ => QUORATE_LOG_DEBUG,
        };
        let span = context.event_span(event);
        let prefix = span.and_then(|span| Some(span.extensions().get::<Prefix>()?.0.clone()));
        let mut line = prefix.unwrap_or_default();
        let _ = DefaultFields::new().format_fields(format::Writer::new(&mut line), event);
        let line = c_string(&quorate::escape(&line));
        // SAFETY: the function and its argument stay valid, and `line` outlives the call.
        callback(|| unsafe { (self.log)(self.argument, level, line.as_ptr()) });
    }
}

/// Sends log lines of `level` and more severe ones to `log`. By default nothing is logged.
///
/// Call this at most once per process. `log` and `argument` must stay valid until the process ends.
/// Several threads may call `log` concurrently. It must not block, because that would delay
/// heartbeats. A line has no timestamp and no trailing newline.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_set_logger(
    level: c_int,
    log: Option<unsafe extern "C" fn(argument: *mut c_void, level: c_int, line: *const c_char)>,
    argument: *mut c_void,
) -> Code {
    entry(|| {
        let filter = match level {
            ..=QUORATE_LOG_ERROR => LevelFilter::ERROR,
            QUORATE_LOG_WARNING..QUORATE_LOG_INFO => LevelFilter::WARN,
            QUORATE_LOG_INFO => LevelFilter::INFO,
            QUORATE_LOG_DEBUG.. => LevelFilter::DEBUG,
        };
        let logger = Logger { log: required(log, "log")?, argument };
        let subscriber = tracing_subscriber::registry().with(logger).with(filter);
        tracing::subscriber::set_global_default(subscriber).map_err(|_| {
            Error::invalid(
                "the logger is already set: call quorate_set_logger() only once per process",
            )
        })
    })
}
