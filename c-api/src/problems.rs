//! Adds a C program's own problems to its replica's health.

use crate::arguments::{required, string};
use crate::error::{Code, Error, entry};
use crate::replica::Replica;
use quorate::status::{Problem, Severity};
use std::ffi::{c_char, c_int};

/// The severities of quorate_report_problem(). The first needs attention, but fails no check.
pub const QUORATE_PROBLEM_WARNING: c_int = 1;
/// It affects clients, so `quorate status` fails.
pub const QUORATE_PROBLEM_DEGRADED: c_int = 2;
/// Clients cannot write, so the metric `quorate_accepts_writes` is also 0.
pub const QUORATE_PROBLEM_WRITES_REJECTED: c_int = 3;
/// The replica is ready, but would not survive a restart. quorate_safe_to_stop() fails on every
/// voter.
pub const QUORATE_PROBLEM_UNSAFE_TO_RESTART: c_int = 4;
/// The replica fails every check, and quorate_ready() waits until the problem has ended.
pub const QUORATE_PROBLEM_NOT_READY: c_int = 5;

/// Adds a problem of your own to the replica's log, status, metrics and health checks, or updates
/// it. It stays until you call quorate_clear_problem(). `kind` is a stable name for scripts, such
/// as "queue_full". `message` says what is wrong and what to do, and the status page shows it
/// without a login. Reporting a problem does not make the replica reject any request.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_report_problem(
    replica: Option<&Replica>,
    kind: *const c_char,
    severity: c_int,
    message: *const c_char,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let kind = unsafe { string(kind, "kind") }?;
        // SAFETY: as above.
        let message = unsafe { string(message, "message") }?;
        let severity = match severity {
            QUORATE_PROBLEM_WARNING => Severity::Warning,
            QUORATE_PROBLEM_DEGRADED => Severity::Degraded,
            QUORATE_PROBLEM_WRITES_REJECTED => Severity::WritesRejected,
            QUORATE_PROBLEM_UNSAFE_TO_RESTART => Severity::UnsafeToRestart,
            QUORATE_PROBLEM_NOT_READY => Severity::NotReady,
            _ => {
                return Err(Error::invalid(format!(
                    "`severity` is {severity}, but must be one of the QUORATE_PROBLEM_ constants"
                )));
            }
        };
        let problem = Problem::application(kind, severity, message);
        required(replica, "replica")?.running.handle().report_problems(kind, [problem]);
        Ok(())
    })
}

/// Ends the problem that you reported as `kind`, if there is one.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_clear_problem(
    replica: Option<&Replica>,
    kind: *const c_char,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let kind = unsafe { string(kind, "kind") }?;
        required(replica, "replica")?.running.handle().report_problems(kind, []);
        Ok(())
    })
}
