//! Reports the server's own problems to its replica, and decides when clients stop waiting for an
//! outage to end.

use super::drift::Drift;
use super::{metrics, problem};
use parking_lot::Mutex;
use quorate::Handle;
use quorate::status::{Availability, Problem, Status};
use quorate_machine::Keyspace;
use quorate_resp::Statistics;
use quorate_resp::pubsub::Broker;
use quorate_resp::users::Users;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The things that a server monitors in addition to its replica. The default is empty.
#[derive(Debug, Default)]
pub struct Checked {
    /// The configured data directory. It may not exist if the log is in memory.
    pub directory: Option<PathBuf>,
    /// The users of the client port.
    pub users: Arc<Users>,
    /// The counters of the client port.
    pub statistics: Arc<Statistics>,
    /// What the configuration file says about the cluster.
    pub drift: Drift,
    /// How long clients wait for an outage to end (`client.outage_timeout`).
    pub outage_timeout: Duration,
}

/// The health of one server.
#[derive(Debug)]
pub struct Health {
    pub(crate) replica: Handle,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) checked: Checked,
    /// Whether the current outage has outlasted the clients' timeout, or needs an operator.
    pub(super) has_given_up: AtomicBool,
    /// Until when an `ACL LOAD` asks the peers to load their files. It expires in case the command
    /// is cancelled.
    pub(super) loading_until: Mutex<Option<Instant>>,
    /// The values of `maxmemory` and `command-time-limit` at the last check, and when that was.
    limit_settings: Mutex<Option<((u64, Duration), Instant)>>,
    /// The largest data set that fits on this replica's disk.
    pub(super) disk_limit: AtomicU64,
}

impl Health {
    /// Creates the health monitor for the server that embeds `replica`.
    #[must_use]
    pub fn new(replica: Handle, keyspace: Arc<Keyspace>, checked: Checked) -> Arc<Self> {
        let health = Arc::new(Self {
            replica,
            keyspace,
            checked,
            has_given_up: AtomicBool::new(false),
            loading_until: Mutex::default(),
            limit_settings: Mutex::default(),
            disk_limit: u64::MAX.into(),
        });
        metrics::export(&health);
        health.examine();
        health
    }

    /// Tells the replica about the server's problems and users, and returns its status from before.
    pub(super) fn examine(&self) -> Status {
        let status = self.replica.status();
        self.replica.report_problems("server", self.own_problems(&status));
        let tag = self.users_tag();
        // Only set the tag if it changed, because that wakes a quiescent replica.
        if status.app_tag != tag {
            self.replica.set_app_tag(tag);
        }
        status
    }

    fn own_problems(&self, status: &Status) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(self.checked.statistics.lockout());
        let memory = self.keyspace.memory();
        if (1..=memory.used).contains(&memory.max) {
            problems.push(problem::memory_full(memory.max));
        }
        let own_limit = self.disk_limit.load(Ordering::Relaxed);
        if let Some((node, bytes)) = self.keyspace.low_disk() {
            problems.push(problem::disk_low(node, bytes));
        } else if memory.used >= own_limit {
            problems.push(problem::disk_too_small(own_limit));
        }

        // The hard limits are on time and memory. If either setting has changed, earlier failures
        // no longer count.
        let hard_limits = &self.checked.statistics.hard_limits;
        let settings = (memory.max, self.keyspace.time_limit());
        let mut known = self.limit_settings.lock();
        if let Some((before, seen_at)) = known.replace((settings, Instant::now()))
            && before != settings
        {
            hard_limits.forget_before(seen_at);
        }
        if let Some((command, error)) = hard_limits.repeated() {
            problems.push(problem::hard_limit_exceeded(&command.to_ascii_uppercase(), &error));
        }
        problems.extend(self.peer_with_other_users(status).map(problem::users_differ));
        let maxmemory = self.keyspace.initialized.load(Ordering::Relaxed).then_some(memory.max);
        problems.extend(self.checked.drift.problems(status, maxmemory));
        problems
    }

    /// Keeps the server's problems up to date. When the replica gives up on an outage, this also
    /// disconnects subscribers and fails blocked commands. Otherwise those clients would wait
    /// forever, assuming that nothing has happened.
    pub(super) async fn watch(&self, broker: &Broker) {
        let mut logged = None;
        while !self.replica.is_stopped() {
            sleep(WATCH_INTERVAL).await;
            let status = self.examine();
            // The replica logs its problems, but not always with the command that fixes them.
            let hint = status.problem.as_ref().and_then(Problem::hint);
            if let Some(problem) =
                status.problem.as_ref().filter(|_| hint.is_some() && hint != logged)
            {
                tracing::warn!("{}", problem.describe(&status));
            }
            logged = hint;

            let is_unavailable = self.replica.availability() == Availability::Unavailable;
            let outage = status.outage_ms.map(Duration::from_millis);
            let has_given_up = is_unavailable
                && (outage.is_some_and(|it| it >= self.checked.outage_timeout)
                    || status.problem.as_ref().is_some_and(needs_operator));
            self.has_given_up.store(has_given_up, Ordering::Relaxed);
            if has_given_up {
                broker.disconnect_all();
            }
        }
    }
}

/// Whether clients would wait in vain for this replica.
fn needs_operator(problem: &Problem) -> bool {
    use Problem::*;
    matches!(
        problem,
        Removed
            | Retired { .. }
            | NotMember
            | LogFailed { .. }
            | StateMachineFailed { .. }
            | ReplayDiffers { .. }
            | RestoreFailed { .. }
            | Diverged { .. }
            | UnsupportedVersion(_)
            | Outdated
    )
}
