//! Counters over all connections, for `INFO` and the metrics.

use crate::logins::Penalties;
use crate::memory::ClientMemory;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Counters over all connections.
#[derive(Debug)]
pub struct Statistics {
    /// Start of the front end.
    pub since: Instant,
    /// Open connections.
    pub connected: AtomicU64,
    /// Connections accepted so far. Also the ID of the latest connection.
    pub accepted: AtomicU64,
    /// Connections rejected because of the client limit.
    pub rejected: AtomicU64,
    /// Failed logins.
    pub denied: AtomicU64,
    /// Requests received so far.
    pub commands: AtomicU64,
    /// Error replies so far.
    pub errors: AtomicU64,
    pub(crate) memory: Arc<ClientMemory>,
    pub(crate) penalties: Penalties,
    /// Second of the last warning about an HTTP request, plus [`WARNING_INTERVAL_SECONDS`]; 0
    /// before the first.
    http_warned: AtomicU64,
    /// The same for warnings about TLS.
    tls_warned: AtomicU64,
    /// The same for failed logins.
    login_warned: AtomicU64,
}

/// Minimum time between two warnings that clients can cause.
const WARNING_INTERVAL_SECONDS: u64 = 60;

impl Statistics {
    /// Whether to log a warning about an HTTP request. A web page can send any number of them.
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
        Statistics {
            since: Instant::now(),
            connected: AtomicU64::new(0),
            accepted: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            denied: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            memory: Arc::default(),
            penalties: Penalties::default(),
            login_warned: AtomicU64::new(0),
            http_warned: AtomicU64::new(0),
            tls_warned: AtomicU64::new(0),
        }
    }
}
