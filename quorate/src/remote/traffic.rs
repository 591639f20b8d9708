//! Counts what happens on a client port, and reports when it turns clients away.

use super::CLIENTS_MAX;
use crate::sockets::{Culprit, LockoutDetector, Refusal};
use crate::status::ServiceInfo;
use quorate_replica::Served;
use quorate_transport_tcp::rustls;
use std::io::{
    self,
    ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof},
};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How often to look again while the port has a problem.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The counters of one port.
#[derive(Default)]
pub(super) struct Traffic {
    accepted: AtomicU64,
    closed: AtomicU64,
    rejected: AtomicU64,
    failed_handshakes: AtomicU64,
    failed_logins: AtomicU64,
    /// All failed handshakes, including those of programs that speak another protocol.
    failures: AtomicU64,
    pub(super) commands: AtomicU64,
    pub(super) errors: AtomicU64,
    lockout: LockoutDetector,
    on_failure: Notify,
}

pub(super) struct Open<'a>(&'a Traffic);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.closed.fetch_add(1, Relaxed);
    }
}

impl Traffic {
    /// Counts a client for as long as the result exists.
    pub(super) fn on_accepted(&self) -> Open<'_> {
        self.accepted.fetch_add(1, Relaxed);
        self.lockout.on_success();
        Open(self)
    }

    /// Counts a connection that is refused, and returns the error for its client.
    pub(super) fn on_rejected(&self, refusal: Refusal) -> String {
        let cause = match refusal {
            Refusal::Full => format!(
                "its limit of {CLIENTS_MAX} client connections is reached. Find the clients that \
                 leak connections, or share one `Client` between tasks"
            ),
            Refusal::NoDescriptor => {
                "its limit on open files leaves no room for more connections. \
                                   Find the clients that leak connections, or raise the limit \
                                   (`ulimit -n`, or LimitNOFILE in the systemd unit)"
                    .into()
            }
        };
        let total = self.rejected.fetch_add(1, Relaxed) + 1;
        if total.is_power_of_two() {
            tracing::warn!(total, "this replica rejected a client connection because {cause}");
        }
        self.record_failure(&cause, Culprit::Application);
        format!("the replica rejected the connection because {cause}")
    }

    pub(super) fn on_failed_handshake(&self, peer: SocketAddr, error: &io::Error) {
        // A program may exit while its client connects, and a client drops its slower attempts.
        if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) {
            return tracing::debug!(%peer, %error, "a client has left during its handshake");
        }
        let total = self.failures.fetch_add(1, Relaxed) + 1;
        if total.is_power_of_two() {
            tracing::warn!(
                %peer, %error, total,
                "rejected a client connection because its handshake failed; if this is one of your \
                 clients, check its port, secret and TLS settings"
            );
        }
        let counter = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            _ if error.kind() == io::ErrorKind::PermissionDenied => &self.failed_logins,
            // It spoke neither TLS nor our protocol, so it is probably a scanner or a health check.
            None | Some(rustls::Error::InvalidMessage(_)) => return,
            Some(_) => &self.failed_handshakes,
        };
        counter.fetch_add(1, Relaxed);
        let cause =
            format!("of an error in the handshake ({error}). Check their secret and TLS settings");
        self.record_failure(&cause, Culprit::Anyone);
    }

    fn record_failure(&self, cause: &str, culprit: Culprit) {
        self.lockout.on_failure(cause, culprit, || self.commands.load(Relaxed), Instant::now());
        self.on_failure.notify_one();
    }

    fn describe(&self, service: &mut ServiceInfo) {
        let (closed, accepted) = (self.closed.load(Relaxed), self.accepted.load(Relaxed));
        service.clients += accepted.saturating_sub(closed);
        service.traffic.accepted += accepted;
        service.traffic.rejected += self.rejected.load(Relaxed);
        service.traffic.failed_handshakes += self.failed_handshakes.load(Relaxed);
        service.traffic.failed_logins += self.failed_logins.load(Relaxed);
        service.traffic.commands += self.commands.load(Relaxed);
        service.traffic.errors += self.errors.load(Relaxed);
    }

    /// Makes the port a part of `replica`'s metrics and health. Never returns.
    pub(super) async fn report_to(self: Arc<Self>, replica: Option<Served>) {
        let Some(replica) = replica else { return std::future::pending().await };
        let traffic = Arc::clone(&self);
        replica.describe_service(move |service| traffic.describe(service));
        loop {
            let problem = self.lockout.check(|| self.commands.load(Relaxed), Instant::now());
            let has_problem = problem.is_some();
            replica.report_problems("quorate.clients", problem);
            if has_problem {
                tokio::time::sleep(CHECK_INTERVAL).await;
            } else {
                self.on_failure.notified().await;
            }
        }
    }
}
