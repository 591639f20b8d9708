//! [`Shards`], the replicas of a host, and [`Served`], which lets a port serve either those or a
//! single replica.
//!
//! # Why a host's health check only writes to a few shards
//!
//! A replica's verdict rests on a recent write, which would wake a thousand idle shards on three
//! hosts for every probe. But shards share their thread, disk and links. One write for each peer
//! therefore reveals a hang, and a shard's other problems show in its status.

use crate::client::handle::Handle;
use crate::client::health::{Examination, SharedHealth};
use crate::client::health_check::Audience;
use crate::client::outcome::Failure;
use crate::status::host::judge_host;
use crate::status::metrics::Page;
use crate::status::verdict::{Scope, judge_at_rest};
use crate::status::{HostReport, Problem, ServiceInfo, ShardReport, Status, Verdict};
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::Address;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A health check also probes up to this many unhealthy shards, which may be in an election.
const RECHECKS_MAX: usize = 4;

/// A replica that a host has.
#[derive(Clone, Debug)]
pub enum ShardEntry {
    /// It runs, unless it has panicked.
    Open(Handle),
    /// It was told to stop.
    Closed(Handle),
    /// It could not be opened, for this reason.
    Failed(String),
}

impl ShardEntry {
    /// The handle, which may have stopped.
    #[must_use]
    pub fn handle(&self) -> Option<&Handle> {
        match self {
            Self::Open(handle) | Self::Closed(handle) => Some(handle),
            Self::Failed(_) => None,
        }
    }

    fn running(&self) -> Option<Handle> {
        self.handle().filter(|it| matches!(self, Self::Open(_)) && !it.is_stopped()).cloned()
    }

    /// The replica's report, its verdict without a write, and its status.
    fn examine(&self, id: u16, audience: Audience) -> (ShardReport, Verdict, Option<Status>) {
        let handle = match self {
            Self::Open(handle) | Self::Closed(handle) => handle,
            Self::Failed(cause) => {
                let cause = if audience == Audience::Operator { cause } else { "see the log" };
                let reason = format!("this host cannot open its replica: {cause}");
                let report = ShardReport { id, is_stopped: true, ..ShardReport::default() };
                return (report, Verdict { reason, ..Verdict::default() }, None);
            }
        };
        let Examination { status, problems, .. } = handle.shared.examine();
        let report = ShardReport {
            is_stopped: self.running().is_none(),
            backup: handle.shared.health.origin.get().copied(),
            ..ShardReport::of(id, &status, &handle.shared.contacts)
        };
        (report, judge_at_rest(&status, &audience.shown(&problems)), Some(status))
    }
}

/// The replicas of a host, and its own health. Clones share them.
#[derive(Clone)]
pub struct Shards(Arc<Table>);

struct Table {
    own: Address,
    entries: Mutex<BTreeMap<u16, ShardEntry>>,
    health: SharedHealth,
    is_stopped: AtomicBool,
}

impl std::fmt::Debug for Shards {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shards").field("own", &self.0.own).finish_non_exhaustive()
    }
}

impl Shards {
    /// A host without replicas, at the addresses in `own`.
    #[must_use]
    pub fn new(own: Address, directory: Option<PathBuf>) -> Self {
        let (entries, is_stopped) = Default::default();
        Self(Arc::new(Table { own, entries, health: SharedHealth::new(directory), is_stopped }))
    }

    /// The host's ID and addresses.
    #[must_use]
    pub fn own(&self) -> &Address {
        &self.0.own
    }

    /// Locks the replicas. The host's thread may need them, so hold the lock only briefly.
    pub fn entries(&self) -> MutexGuard<'_, BTreeMap<u16, ShardEntry>> {
        self.0.entries.lock()
    }

    /// The replica of shard `id`, if it is running.
    #[must_use]
    pub fn get(&self, id: u16) -> Option<Handle> {
        self.entries().get(&id)?.running()
    }

    /// The running replicas, ordered by shard.
    #[must_use]
    pub fn running(&self) -> Vec<(u16, Handle)> {
        self.entries().iter().filter_map(|(id, entry)| Some((*id, entry.running()?))).collect()
    }

    /// Whether the host's thread has ended.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.0.is_stopped.load(Ordering::Acquire)
    }

    /// Called when the host's thread ends.
    pub fn on_stopped(&self) {
        self.0.is_stopped.store(true, Ordering::Release);
        self.0.health.on_stopped();
    }

    /// Reports on the shards in `ids`, without waking any.
    #[must_use]
    pub fn report(&self, ids: impl RangeBounds<u16>) -> HostReport {
        self.examine(ids, Audience::Operator, BTreeMap::new()).0
    }

    /// Reports on all shards, with a verdict that writes have confirmed.
    pub async fn health(&self) -> HostReport {
        self.check(Scope::Cluster, Audience::Operator).await
    }

    async fn check(&self, scope: Scope, audience: Audience) -> HostReport {
        let (mut reached, mut rechecks, mut checks) = (BTreeSet::new(), 0, Vec::new());
        for shard in self.report(..).shards.iter().filter(|it| it.votes) {
            rechecks += usize::from(shard.needs_attention);
            let is_due = shard.needs_attention && rechecks <= RECHECKS_MAX
                || shard.voters.iter().any(|voter| !reached.contains(voter));
            if let Some(handle) = self.get(shard.id).filter(|_| is_due) {
                reached.extend(shard.voters.iter().copied());
                let check = |scope| handle.check(scope, audience, |verdict| verdict);
                checks.push((shard.id, check(Scope::Replica), check(scope)));
            }
        }
        let mut checked = BTreeMap::new();
        for (id, own, whole) in checks {
            let failed = |it: Failure| Verdict { reason: it.to_string(), ..Verdict::default() };
            let (own, whole) =
                (own.await.unwrap_or_else(failed), whole.await.unwrap_or_else(failed));
            // With a voter down, a brief stall can make `whole` report "not ready" and hide
            // the cause. Prefer `own` if it says that the replica is only unsafe to stop.
            let has_stalled = !whole.ready && own.ready && !own.safe_to_stop;
            checked.insert(id, if has_stalled { own } else { whole });
        }
        self.examine(.., audience, checked).0
    }

    /// Returns the host's report and the statuses of the shards in `ids`. The verdicts in
    /// `checked` were confirmed by a write, and override those derived from a status.
    fn examine(
        &self,
        ids: impl RangeBounds<u16>,
        audience: Audience,
        mut checked: BTreeMap<u16, Verdict>,
    ) -> (HostReport, Vec<Status>) {
        let entries = Vec::from_iter(self.entries().range(ids).map(|(id, it)| (*id, it.clone())));
        let (mut shards, mut statuses) = (Vec::new(), Vec::new());
        for (id, entry) in entries {
            let (report, verdict, status) = entry.examine(id, audience);
            let verdict = checked.remove(&id).unwrap_or(verdict);
            shards
                .push((ShardReport { needs_attention: !verdict.is_flawless(), ..report }, verdict));
            statuses.extend(status);
        }

        let Table { own, health, .. } = &*self.0;
        let known = statuses.iter().flat_map(|status| &status.addresses).chain([own]);
        let addresses = BTreeMap::from_iter(known.map(|at| (at.node, at)));
        let mut problems = health.reported();
        problems.extend(self.is_stopped().then_some(Problem::Stopped));
        let report = HostReport {
            node: own.node,
            addresses: addresses.into_values().cloned().collect(),
            admin_addresses: Vec::new(),
            server: health.service(),
            verdict: judge_host(own.node, &problems, &shards),
            shards: shards.into_iter().map(|(report, _)| report).collect(),
        };
        (report, statuses)
    }

    /// The host's metrics in the Prometheus text format. This wakes no shard.
    #[must_use]
    pub fn metrics(&self) -> String {
        let (health, mut page) = (&self.0.health, Page::default());
        let (report, statuses) = self.examine(.., Audience::Anyone, BTreeMap::new());
        page.add_host(&report, &statuses);
        for (_, shard) in self.running() {
            let backed_up_at = shard.shared.health.last_backup_seconds.load(Ordering::Relaxed);
            health.last_backup_seconds.fetch_max(backed_up_at, Ordering::Relaxed);
            shard.shared.health.add_application(&mut page, Some(&shard.status()));
        }
        health.add_process(&mut page, &statuses, &health.reported());
        health.add_application(&mut page, None);
        page.into_text()
    }
}

/// What a process's ports serve, and report to. The methods are those of [`Handle`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "see `Handle`")]
pub enum Served {
    Replica(Handle),
    Host(Shards),
}

#[allow(missing_docs, reason = "see `Handle`")]
impl Served {
    fn health(&self) -> &SharedHealth {
        match self {
            Self::Replica(replica) => &replica.shared.health,
            Self::Host(shards) => &shards.0.health,
        }
    }

    pub fn report_problems(&self, source: &str, problems: impl IntoIterator<Item = Problem>) {
        if let Self::Replica(replica) = self {
            return replica.report_problems(source, problems);
        }
        for new in self.health().report(source, Vec::from_iter(problems)).unwrap_or_default() {
            tracing::warn!("{}", new.with_hint());
        }
    }

    pub fn add_metrics(&self, add: impl Fn(&mut Page) + Send + Sync + 'static) {
        self.health().add_metrics(Arc::new(move |page, _| add(page)));
    }

    pub fn describe_service(&self, describe: impl Fn(&mut ServiceInfo) + Send + Sync + 'static) {
        self.health().describe_service(Arc::new(describe));
    }

    #[must_use]
    pub fn is_stopped(&self) -> bool {
        match self {
            Self::Replica(replica) => replica.is_stopped(),
            Self::Host(shards) => shards.is_stopped(),
        }
    }

    /// The status of each running replica.
    #[must_use]
    pub fn statuses(&self) -> Vec<Status> {
        match self {
            Self::Replica(replica) => vec![replica.status()],
            Self::Host(shards) => shards.running().iter().map(|(_, it)| it.status()).collect(),
        }
    }

    #[must_use]
    pub fn metrics(&self) -> String {
        match self {
            Self::Replica(replica) => replica.metrics(),
            Self::Host(shards) => shards.metrics(),
        }
    }

    /// [`Handle::readiness`], or with `of_cluster`, [`Handle::cluster_readiness`].
    ///
    /// # Errors
    /// If too many checks are waiting.
    pub async fn readiness(&self, of_cluster: bool) -> Result<Verdict, Failure> {
        let scope = if of_cluster { Scope::Cluster } else { Scope::Replica };
        match self {
            Self::Replica(replica) => replica.check(scope, Audience::Anyone, |it| it).await,
            Self::Host(shards) => Ok(shards.check(scope, Audience::Anyone).await.verdict),
        }
    }
}
