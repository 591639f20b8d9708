//! Counters across all connections, for `INFO` and the metrics.
//!
//! `Statistics` also holds the rest of the state that a replica's connections share, namely the
//! client list and the client memory pool. None of this is replicated.

use crate::clients::Clients;
use crate::commands::table;
use crate::hard_limits::HardLimitErrors;
use crate::memory::{BufferScale, ClientMemory};
use crate::scripts::Forecast;
use crate::slow_log::SlowLog;
use quorate::sockets::{Culprit, LockoutDetector};
use quorate::status::Problem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Counters over all connections.
#[derive(Debug)]
pub struct Statistics {
    /// When the front end started.
    pub since: Instant,
    /// Open connections.
    pub connected: AtomicU64,
    /// Connections accepted so far.
    pub accepted: AtomicU64,
    /// Connections rejected because of the client limit.
    pub rejected: AtomicU64,
    /// Connections whose TLS handshake failed, or that sent plaintext although TLS is required.
    pub failed_handshakes: AtomicU64,
    /// Failed logins.
    pub denied: AtomicU64,
    /// Whether new connections keep failing.
    pub(crate) lockout: LockoutDetector,
    /// Requests received so far.
    pub commands: AtomicU64,
    /// Error replies so far.
    pub errors: AtomicU64,
    /// Keyspace hits (reads whose reply is neither nil nor empty) and misses.
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
    /// Bytes of requests and of replies.
    pub(crate) input_bytes: AtomicU64,
    pub(crate) output_bytes: AtomicU64,
    /// The call count and total nanoseconds for each command in the table.
    pub(crate) by_command: Box<[[AtomicU64; 2]]>,
    /// [`crate::Backend::expired_keys`] at the last reset.
    pub(crate) expired_before: AtomicU64,
    pub(crate) slow_log: SlowLog,
    pub(crate) clients: Clients,
    pub(crate) forecast: Forecast,
    pub(crate) memory: Arc<ClientMemory>,
    /// The commands that recently exceeded a hard limit.
    pub hard_limits: HardLimitErrors,
    /// The time in seconds of the last warning about an HTTP request, plus
    /// [`WARNING_INTERVAL_SECONDS`]. It is 0 until the first warning.
    http_warned: AtomicU64,
    /// The same for warnings about TLS.
    tls_warned: AtomicU64,
    /// The same for failed logins.
    login_warned: AtomicU64,
}

/// Minimum time between two warnings that clients can cause.
const WARNING_INTERVAL_SECONDS: u64 = 60;

impl Statistics {
    /// Limits the total buffer memory of all connections to `bytes`, with a minimum of 32 MiB.
    #[must_use]
    pub fn with_buffer_limit(self, bytes: usize) -> Self {
        Self { memory: Arc::new(ClientMemory::with_limit(bytes)), ..self }
    }

    /// Counts a connection that was rejected because of the client limit.
    pub(crate) fn on_rejected(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
        let cause = "the connection limit is reached. Find the clients that leak connections, or \
                     raise client.connections_max";
        self.lockout.on_failure(cause, Culprit::Application, || self.served(), Instant::now());
    }

    /// Records that a connection has failed its handshake or its login.
    pub(crate) fn on_failed_connection(&self, cause: &str) {
        self.lockout.on_failure(cause, Culprit::Anyone, || self.served(), Instant::now());
    }

    /// Returns a problem if new connections are rejected, or keep failing while none succeeds.
    pub fn lockout(&self) -> Option<Problem> {
        self.lockout.check(|| self.served(), Instant::now())
    }

    /// The number of commands that only an application would have sent.
    fn served(&self) -> u64 {
        let is_from_anyone = |name| matches!(name, "auth" | "hello" | "quit" | "reset" | "quorate");
        let commands = table().iter().zip(&self.by_command);
        let served = commands.filter(|(spec, _)| !is_from_anyone(spec.name));
        served.map(|(_, [calls, _])| calls.load(Ordering::Relaxed)).sum()
    }

    /// `CONFIG RESETSTAT`.
    pub(crate) fn reset(&self, expired_keys: u64) {
        let connections = [&self.accepted, &self.rejected, &self.failed_handshakes, &self.denied];
        let requests = [&self.commands, &self.errors, &self.hits, &self.misses];
        let counters = connections.into_iter().chain(requests);
        let counters = counters.chain([&self.input_bytes, &self.output_bytes]);
        for counter in counters.chain(self.by_command.as_flattened()) {
            counter.store(0, Ordering::Relaxed);
        }
        self.expired_before.store(expired_keys, Ordering::Relaxed);
    }

    /// Whether to log a warning about an HTTP request. These are rate limited, because a web page
    /// can send any number of requests.
    pub(crate) fn http_warning_is_due(&self) -> bool {
        self.warning_is_due(&self.http_warned)
    }

    /// Whether to log a warning about a connection without TLS or with a failed handshake.
    pub(crate) fn tls_warning_is_due(&self) -> bool {
        self.warning_is_due(&self.tls_warned)
    }

    /// Whether to log a warning about a failed login.
    pub(crate) fn login_warning_is_due(&self) -> bool {
        self.warning_is_due(&self.login_warned)
    }

    fn warning_is_due(&self, warned: &AtomicU64) -> bool {
        let now = self.since.elapsed().as_secs() + WARNING_INTERVAL_SECONDS;
        let last = warned.load(Ordering::Relaxed);
        now - last >= WARNING_INTERVAL_SECONDS
            && warned.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

impl Default for Statistics {
    fn default() -> Statistics {
        Self::new(BufferScale::default())
    }
}

impl Statistics {
    /// Creates zeroed counters, and a client memory pool that is sized according to `scale`.
    pub fn new(scale: BufferScale) -> Statistics {
        Statistics {
            since: Instant::now(),
            connected: AtomicU64::new(0),
            accepted: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            failed_handshakes: AtomicU64::new(0),
            denied: AtomicU64::new(0),
            lockout: LockoutDetector::default(),
            commands: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            input_bytes: AtomicU64::new(0),
            output_bytes: AtomicU64::new(0),
            by_command: table().iter().map(|_| Default::default()).collect(),
            expired_before: AtomicU64::new(0),
            slow_log: SlowLog::default(),
            clients: Clients::default(),
            forecast: Forecast::default(),
            memory: Arc::new(ClientMemory::new(scale)),
            hard_limits: HardLimitErrors::default(),
            login_warned: AtomicU64::new(0),
            http_warned: AtomicU64::new(0),
            tls_warned: AtomicU64::new(0),
        }
    }
}
