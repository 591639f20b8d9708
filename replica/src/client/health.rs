//! The application's part in a replica's health: the problems, metrics and figures that it adds.

use crate::client::handle::Handle;
use crate::client::health_check::Checks;
use crate::client::shared::Shared;
use crate::clock;
use crate::status::metrics::{Page, process, rdma, service};
use crate::status::verdict::judge_at_rest;
use crate::status::{Problem, Report, ServiceInfo, Severity, Status};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

/// A host has no status.
type AddMetrics = dyn Fn(&mut Page, Option<&Status>) + Send + Sync;
type Describe = dyn Fn(&mut ServiceInfo) + Send + Sync;

/// The state behind the health checks, reports and metrics of a replica or a host.
#[derive(Default)]
pub(crate) struct SharedHealth {
    /// The data directory, unless the log is in memory.
    directory: Option<PathBuf>,
    /// The problems that each source has reported.
    reported: Mutex<BTreeMap<String, Vec<Problem>>>,
    /// `None` once the replica has stopped. A callback may own a handle, which owns the callback.
    callbacks: Mutex<Option<Callbacks>>,
    pub(super) checks: Mutex<Checks>,
    /// How many checks have begun, and how many had begun when the replica's thread started to
    /// prepare the newest status.
    pub(crate) checks_begun: AtomicU64,
    pub(crate) checks_seen: AtomicU64,
    /// Asks the replica's thread to commit an empty write.
    pub(crate) wants_probe: AtomicBool,
    pub(super) last_backup_seconds: AtomicU64,
    /// The digest of the backup that the cluster was restored from, or will be.
    pub(crate) origin: OnceLock<u64>,
}

#[derive(Clone, Default)]
struct Callbacks {
    metrics: Vec<Arc<AddMetrics>>,
    descriptions: Vec<Arc<Describe>>,
}

impl SharedHealth {
    pub(crate) fn new(directory: Option<PathBuf>) -> Self {
        Self { directory, callbacks: Mutex::new(Some(Callbacks::default())), ..Self::default() }
    }

    /// The first reported problem that has at least this severity.
    pub(crate) fn find(&self, least: Severity) -> Option<Problem> {
        self.reported.lock().values().flatten().find(|it| it.severity() >= least).cloned()
    }

    pub(super) fn on_stopped(&self) {
        // Drop them outside the lock.
        let _callbacks = self.callbacks.lock().take();
    }

    /// Replaces the problems of `source`. Returns those that are worth a log line, or `None` if
    /// nothing has changed.
    pub(super) fn report(&self, source: &str, mut problems: Vec<Problem>) -> Option<Vec<Problem>> {
        let mut reported = self.reported.lock();
        if reported.get(source).map_or(&[][..], Vec::as_slice) == problems {
            return None;
        }
        let before = match problems.is_empty() {
            true => reported.remove(source),
            false => reported.insert(source.into(), problems.clone()),
        };
        problems.retain(|problem| !before.iter().flatten().any(|it| is_alike(it, problem)));
        Some(problems)
    }

    pub(super) fn reported(&self) -> Vec<Problem> {
        self.reported.lock().values().flatten().cloned().collect()
    }

    pub(super) fn add_metrics(&self, add: Arc<AddMetrics>) {
        self.callbacks.lock().iter_mut().for_each(|it| it.metrics.push(Arc::clone(&add)));
    }

    pub(super) fn describe_service(&self, describe: Arc<Describe>) {
        self.callbacks.lock().iter_mut().for_each(|it| it.descriptions.push(Arc::clone(&describe)));
    }

    pub(super) fn service(&self) -> ServiceInfo {
        let mut service = ServiceInfo {
            version: env!("CARGO_PKG_VERSION").into(),
            directory: self.directory.iter().map(|it| it.display().to_string()).collect(),
            ..ServiceInfo::default()
        };
        self.callbacks().descriptions.iter().for_each(|describe| describe(&mut service));
        service
    }

    /// Adds the metrics of the process, whose replicas have these `statuses`.
    pub(super) fn add_process(&self, page: &mut Page, statuses: &[Status], problems: &[Problem]) {
        page.gauges([(
            "quorate_backup_last_success_time_seconds",
            "Unix time of the last successful backup from this replica, or 0 if there was none \
             since it started.",
            self.last_backup_seconds.load(Ordering::Relaxed) as f64,
        )]);
        service::clients(page, &self.service(), problems);
        if let Some(directory) = &self.directory {
            service::disk(page, directory);
        }
        process::add(page);
        let mut peers = statuses.iter().flat_map(|status| &status.peers);
        let uses_rdma = peers.any(|peer| peer.link.configured_transport == "rdma");
        rdma::add(page, uses_rdma.then_some(rdma::DEVICES.as_ref()));
    }

    /// Adds the application's metrics.
    pub(super) fn add_application(&self, page: &mut Page, status: Option<&Status>) {
        self.callbacks().metrics.iter().for_each(|add| add(page, status));
    }

    /// A copy, so that a callback can use the handle.
    fn callbacks(&self) -> Callbacks {
        self.callbacks.lock().clone().unwrap_or_default()
    }
}

/// A replica's status and all its problems, at one moment.
pub(super) struct Examination {
    pub(super) status: Status,
    pub(super) problems: Vec<Problem>,
    /// The time since the event loop published the status.
    age: Duration,
}

impl Shared {
    /// See [`Handle::report_problems`].
    pub(crate) fn report_problems(&self, source: &str, problems: Vec<Problem>) {
        let Some(new) = self.health.report(source, problems) else { return };
        self.wake();
        for problem in new {
            tracing::warn!("{}", problem.describe(&self.status.get().0));
        }
    }

    /// Combines the event loop's newest status with the problems that were reported.
    pub(super) fn examine(&self) -> Examination {
        let (mut status, published_at) = self.status.get();
        let mut problems = Vec::from_iter(status.problem.take());
        problems.extend(self.health.reported());
        // Of equally urgent problems, the first one wins.
        status.problem = problems.iter().rev().max_by_key(|it| it.severity()).cloned();

        // The status stops changing when the event loop hangs, for example in an fsync. Without its
        // age, the last write would look recent forever.
        let now = self.clock_start.get().map_or(published_at, |start| clock::elapsed(*start));
        let age = Duration::from_nanos(now.since(published_at).0);
        let ages = [&mut status.last_commit_ms, &mut status.last_reply_ms, &mut status.outage_ms];
        for ms in ages.into_iter().flatten() {
            *ms += age.as_millis() as u64;
        }
        Examination { status, problems, age }
    }
}

/// Whether two problems differ at most in their figures, so that one log line covers both.
fn is_alike(one: &Problem, other: &Problem) -> bool {
    let is_same_kind = match (one, other) {
        (Problem::Application(one), Problem::Application(other)) => one.kind == other.kind,
        _ => discriminant(one) == discriminant(other),
    };
    is_same_kind && one.severity() == other.severity()
}

/// Health and monitoring.
impl Handle {
    /// Adds your own problems to the replica's health. They replace the ones that you last reported
    /// under the name `source`, so pass none when they have ended.
    ///
    /// The replica logs each new problem, and includes it in its status and metrics. Depending on
    /// its [`Severity`], a problem also holds up [`ready`](Self::ready) on this replica, and
    /// [`safe_to_stop`](Self::safe_to_stop) on every voter.
    ///
    /// ```
    /// # use quorate_replica::{Handle, Problem, Severity};
    /// fn check_queue(replica: &Handle, jobs: usize) {
    ///     let message = format!("{jobs} jobs are waiting: start more workers");
    ///     let problem = Problem::application("queue_long", Severity::Warning, message);
    ///     replica.report_problems("queue", (jobs > 1_000).then_some(problem));
    /// }
    /// ```
    pub fn report_problems(&self, source: &str, problems: impl IntoIterator<Item = Problem>) {
        self.shared.report_problems(source, problems.into_iter().collect());
    }

    /// Adds your own metrics. `add` runs on the thread that calls [`Handle::metrics`], each time,
    /// and is dropped when the replica stops.
    pub fn add_metrics(&self, add: impl Fn(&mut Page, &Status) + Send + Sync + 'static) {
        let add = move |page: &mut Page, status: Option<&Status>| {
            status.into_iter().for_each(|status| add(page, status));
        };
        self.shared.health.add_metrics(Arc::new(add));
    }

    /// Adds your service's version, data size and clients to `quorate status` and to the metrics.
    /// `describe` runs each time that they are read, and is dropped when the replica stops.
    pub fn describe_service(&self, describe: impl Fn(&mut ServiceInfo) + Send + Sync + 'static) {
        self.shared.health.describe_service(Arc::new(describe));
    }

    /// Records for the metrics that a backup of this replica has just been stored. The alert
    /// about stale backups depends on it.
    pub fn record_backup(&self) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        self.shared.health.last_backup_seconds.store(now.as_secs(), Ordering::Relaxed);
    }

    /// The replica's status, at most about 50 ms old.
    #[must_use]
    pub fn status(&self) -> Status {
        self.shared.examine().status
    }

    /// The status, with the figures of the service. [`Handle::health`] also adds a verdict.
    #[must_use]
    pub fn report(&self) -> Report {
        let mut status = self.status();
        // A tag may be derived from secrets, as the server's digest of its users is.
        status.app_tag = 0;
        status.peers.iter_mut().for_each(|peer| peer.app_tag = 0);
        Report { status, server: self.shared.health.service(), verdict: None }
    }

    /// All of the replica's metrics in the Prometheus text format, including the ones from
    /// [`Handle::add_metrics`].
    ///
    /// This does not wait for a health check. It starts one every few seconds, and judges the
    /// current status by the last one that has ended. A shard is judged by its status alone, so
    /// that it can stay idle, and each of its samples has the label `shard`.
    #[must_use]
    pub fn metrics(&self) -> String {
        let examination = self.shared.examine();
        let Examination { status, problems, age } = &examination;
        let mut page = Page::default();
        page.shard = self.shared.shard;
        let verdict = match page.shard {
            Some(_) => judge_at_rest(status, problems),
            None => self.current_verdict(&examination),
        };
        page.add_replica(status, &verdict);
        let help = "Time since the event loop last updated these metrics.";
        page.gauges([("quorate_status_age_seconds", help, age.as_secs_f64())]);
        self.shared.health.add_process(&mut page, std::slice::from_ref(status), problems);
        self.shared.health.add_application(&mut page, Some(status));
        page.into_text()
    }
}
