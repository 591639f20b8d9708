//! Detects that new clients are locked out, from what happens to their connections.
//!
//! We can't list everything that a client might object to, such as a missing intermediate
//! certificate. So we only ask whether connections keep failing while none succeeds. A connection
//! that doesn't speak TLS or the port's protocol, like a port scan or an HTTP health check, counts
//! as neither a failure nor a success.

use crate::status::Problem;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Clients are locked out once this many connections have failed over at least [`DURATION_MIN`].
const FAILURES_MIN: u64 = 3;
const DURATION_MIN: Duration = Duration::from_secs(5);
/// Failures are forgotten after this time, which is above the longest backoff of common clients.
const MEMORY: Duration = Duration::from_secs(60);
/// A rejection at a limit is reported for this long, unless a later connection succeeds.
const REJECTION_MEMORY: Duration = Duration::from_secs(10);
/// How many different causes we count in one run of failures.
const CAUSES_MAX: usize = 16;

/// Who can make a connection fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Culprit {
    /// For example, a scanner that fails its handshake.
    Anyone,
    /// Only the clients that are logged in can use up the connections.
    Application,
}

#[derive(Debug)]
struct Run {
    failures: u64,
    began_at: Instant,
    failed_at: Instant,
    /// Each cause, and how many connections have failed for it.
    causes: Vec<(String, u64)>,
    /// How many of the failures only the application can have caused.
    own_failures: u64,
    /// The cause and the time of the last of those.
    last_own: Option<(String, Instant)>,
    /// The number of commands served at the last look, and when it last grew during this run.
    served: u64,
    served_at: Option<Instant>,
}

/// Follows the outcomes of new connections. `served` is a count of the clients' commands.
#[derive(Debug, Default)]
pub struct LockoutDetector(Mutex<Option<Run>>);

impl LockoutDetector {
    /// Records a failed connection. `cause` completes "it failed because", and says what to do.
    pub fn on_failure(
        &self,
        cause: &str,
        culprit: Culprit,
        served: impl FnOnce() -> u64,
        now: Instant,
    ) {
        let mut current = self.0.lock();
        current.take_if(|run| now - run.failed_at >= MEMORY);
        let run = current.get_or_insert_with(|| Run {
            failures: 0,
            began_at: now,
            failed_at: now,
            causes: Vec::new(),
            own_failures: 0,
            last_own: None,
            served: served(),
            served_at: None,
        });
        run.failures += 1;
        if culprit == Culprit::Application {
            run.own_failures += 1;
            run.last_own = Some((cause.to_owned(), now));
        }
        run.failed_at = now;
        if let Some((_, count)) = run.causes.iter_mut().find(|(known, _)| known == cause) {
            *count += 1;
        } else if run.causes.len() < CAUSES_MAX {
            run.causes.push((cause.to_owned(), 1));
        }
    }

    /// Records that a new client was served.
    pub fn on_success(&self) {
        *self.0.lock() = None;
    }

    /// Returns a problem if clients are locked out or rejected at `now`. Call this every few
    /// seconds.
    pub fn check(&self, served: impl FnOnce() -> u64, now: Instant) -> Option<Problem> {
        let mut current = self.0.lock();
        let run = current.as_mut()?;
        let served = served();
        if std::mem::replace(&mut run.served, served) != served {
            run.served_at = Some(now);
        }

        // Keep reporting after the last failure for as long as the run has lasted. A scanner's
        // short burst then clears before an alert fires, while clients that have backed off stay
        // reported between their retries.
        let duration = run.failed_at - run.began_at;
        let is_recent = now - run.failed_at < duration.min(MEMORY);
        let is_persistent = run.failures >= FAILURES_MIN && duration >= DURATION_MIN;
        let is_in_use = run.served_at.is_some_and(|at| now - at < MEMORY);
        if !(is_recent && is_persistent) {
            let (cause, at) = run.last_own.clone()?;
            return (now - at < REJECTION_MEMORY).then_some(Problem::ClientsRejected { cause });
        }
        // The last cause might only describe a scanner.
        let (cause, _) = run.causes.iter().max_by_key(|(_, count)| *count)?;
        Some(Problem::ClientsLockedOut {
            failures: run.failures,
            seconds: duration.as_secs(),
            cause: cause.clone(),
            // If older connections are still in use, the failures may all come from a scanner,
            // while the application has no need to reconnect.
            is_outage: run.own_failures >= FAILURES_MIN || !is_in_use,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A detector that has seen failures at these seconds, and the time of second 0.
    fn after(
        seconds: impl IntoIterator<Item = u64>,
        culprit: Culprit,
    ) -> (LockoutDetector, Instant) {
        let (detector, start) = (LockoutDetector::default(), Instant::now());
        for second in seconds {
            detector.on_failure("a cause", culprit, || 0, start + Duration::from_secs(second));
        }
        (detector, start)
    }

    fn is_locked_out(failures: impl IntoIterator<Item = u64>, now: u64) -> bool {
        let (detector, start) = after(failures, Culprit::Anyone);
        detector.check(|| 0, start + Duration::from_secs(now)).is_some()
    }

    #[test]
    fn retrying_client_is_locked_out() {
        assert!(is_locked_out(0..=5, 6));
        assert!(is_locked_out([0, 30, 60], 89));
    }

    #[test]
    fn occasional_failures_are_ignored() {
        assert!(!is_locked_out([0; 1_000], 0));
        assert!(!is_locked_out([0, 10], 10));
        assert!(!is_locked_out([0, 100, 200, 300], 300));
    }

    #[test]
    fn lockout_ends_with_the_failures() {
        assert!(!is_locked_out(0..=10, 20));
        assert!(!is_locked_out(0..=1_000, 1_060));
    }

    #[test]
    fn one_success_ends_a_lockout() {
        let (detector, start) = after(0..=5, Culprit::Anyone);
        detector.on_success();
        assert_eq!(detector.check(|| 0, start + DURATION_MIN), None);
    }

    #[test]
    fn scanner_causes_no_outage() {
        let is_outage = |culprit, served| {
            let (detector, start) = after(0..=5, culprit);
            match detector.check(|| served, start + DURATION_MIN)? {
                Problem::ClientsLockedOut { is_outage, .. } => Some(is_outage),
                _ => None,
            }
        };
        assert_eq!(is_outage(Culprit::Anyone, 1), Some(false));
        assert_eq!(is_outage(Culprit::Anyone, 0), Some(true));
        assert_eq!(is_outage(Culprit::Application, 1), Some(true));
    }

    #[test]
    fn scanner_hides_no_outage() {
        let (detector, start) = after(0..=5, Culprit::Application);
        let now = start + DURATION_MIN;
        detector.on_failure("a scan", Culprit::Anyone, || 1, now);
        let cause = "a cause".into();
        let expected =
            Problem::ClientsLockedOut { failures: 7, seconds: 5, cause, is_outage: true };
        assert_eq!(detector.check(|| 1, now), Some(expected));
    }

    #[test]
    fn one_rejection_is_a_brief_warning() {
        let (detector, start) = after([0], Culprit::Application);
        let cause = "a cause".into();
        assert_eq!(detector.check(|| 0, start), Some(Problem::ClientsRejected { cause }));
        assert_eq!(detector.check(|| 0, start + REJECTION_MEMORY), None);
    }
}
