//! The health of a server: the problems that its replica cannot see, and the evidence for `/ready`
//! and `quorate status`.
//!
//! The absence of errors shows little: a disk that hangs under an idle cluster causes none. Both
//! checks therefore need a recent write that has committed and is durable. If clients have sent
//! none, they start one, a *probe*.

use super::pause::Pauses;
use anyhow::{Result, bail};
use bytes::BytesMut;
use parking_lot::Mutex;
use quorate::options::MediumKind;
use quorate::status::{Availability, Problem, Status};
use quorate::{Handle, NodeId};
use quorate_cli::evidence::{
    EVIDENCE_INTERVAL, EVIDENCE_TIMEOUT, RECENT_MS, evidence_slot, missing_evidence,
};
use quorate_cli::hint::Hint;
use quorate_cli::problem::{ServerProblem, ServerStatus};
use quorate_machine::Keyspace;
use quorate_resp::Statistics;
use quorate_resp::pubsub::Broker;
use quorate_resp::tls::Certificates;
use quorate_resp::users::Users;
use quorate_store::Command;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Minimum time between two probes. Any user may request them.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// What a server checks besides its replica. The default is nothing.
#[derive(Debug, Default)]
pub struct Checked {
    /// The data directory, unless the log is in memory.
    pub directory: Option<PathBuf>,
    /// Certificates, with the keys that name them in the configuration.
    pub certificates: Vec<(&'static str, Certificates)>,
    /// The users of the client port.
    pub users: Arc<Users>,
    /// The counters of the client port.
    pub statistics: Arc<Statistics>,
}

/// The health of one server.
#[derive(Debug)]
pub struct Health {
    pub(crate) replica: Handle,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) checked: Checked,
    /// Device and inode of the directory at the start.
    directory_id: Option<(u64, u64)>,
    probed_at: Mutex<Option<Instant>>,
    /// `maxmemory` and `command-time-limit` at the last look at them, and its time.
    ceiling_settings: Mutex<Option<((u64, Duration), tokio::time::Instant)>>,
    /// The most data that the disk of this replica has room for.
    pub(super) disk_limit: AtomicU64,
    pub(super) pauses: Pauses,
}

impl Health {
    /// The health of the server of `replica`.
    #[must_use]
    pub fn new(replica: Handle, keyspace: Arc<Keyspace>, checked: Checked) -> Arc<Self> {
        let directory_id = checked.directory.as_deref().and_then(log_directory_id);
        Arc::new(Self {
            replica,
            keyspace,
            checked,
            directory_id,
            probed_at: Mutex::default(),
            ceiling_settings: Mutex::default(),
            disk_limit: u64::MAX.into(),
            pauses: Pauses::new(),
        })
    }

    /// The status of the replica, with the most important problem of the whole server.
    #[must_use]
    pub fn status(&self) -> ServerStatus {
        let mut status = self.replica.status();
        let problems = status
            .problem
            .take()
            .map(ServerProblem::Replica)
            .into_iter()
            .chain(self.own_problems(&status));
        let problem = problems.min_by_key(ServerProblem::is_warning);

        // The tags are digests of the users, against which a reader could test guesses.
        status.app_tag = 0;
        status.peers.iter_mut().for_each(|peer| peer.app_tag = 0);
        ServerStatus::new(status, problem)
    }

    /// Sends a digest of the users to the peers, and returns a peer that has another. The most
    /// permissive replica decides what a client can do to the cluster.
    ///
    /// A follower compares itself with the leader, and the leader with every follower. So the
    /// replica whose users have just changed reports that at once, before its digest has travelled.
    pub(crate) fn peer_with_other_users(&self, status: &Status) -> Option<NodeId> {
        let digest = self.checked.users.digest();
        // Setting it wakes the replica, which may be quiescent.
        if status.app_tag != digest {
            self.replica.set_app_tag(digest);
        }
        let leader = status.leader?;
        let mut peers = status.peers.iter().filter(|it| leader == status.node || leader == it.node);
        // A tag of 0 is that of a peer which has not sent a digest yet.
        Some(peers.find(|peer| !peer.outdated && ![0, digest].contains(&peer.app_tag))?.node)
    }

    fn own_problems(&self, status: &Status) -> Vec<ServerProblem> {
        let mut problems = Vec::new();
        if let Some(directory) = &self.checked.directory
            && status.medium != MediumKind::Memory
            && log_directory_id(directory) != self.directory_id
        {
            problems
                .push(ServerProblem::DirectoryGone { directory: directory.display().to_string() });
        }
        for (key, certificates) in &self.checked.certificates {
            let validity = certificates.validity();
            if validity.ends_soon() {
                let seconds_left = validity.seconds_left();
                problems
                    .push(ServerProblem::CertificateExpires { key: (*key).into(), seconds_left });
            }
        }
        let memory = self.keyspace.memory();
        if (1..=memory.used).contains(&memory.max) {
            problems.push(ServerProblem::MemoryFull { bytes: memory.max });
        }
        let own_limit = self.disk_limit.load(Ordering::Relaxed);
        if let Some((node, bytes)) = self.keyspace.low_disk() {
            problems.push(ServerProblem::DiskLow { node, bytes });
        } else if memory.used >= own_limit {
            problems.push(ServerProblem::DiskTooSmall { bytes: own_limit });
        }

        // A ceiling is a limit of time or memory. Failures under an earlier setting do not count.
        let ceilings = &self.checked.statistics.ceilings;
        let settings = (memory.max, self.keyspace.time_limit());
        let mut known = self.ceiling_settings.lock();
        if let Some((before, seen_at)) = known.replace((settings, tokio::time::Instant::now()))
            && before != settings
        {
            ceilings.forget_before(seen_at);
        }
        if let Some((command, error)) = ceilings.repeated() {
            problems
                .push(ServerProblem::CeilingMet { command: command.to_ascii_uppercase(), error });
        }
        problems.extend(
            self.peer_with_other_users(status).map(|peer| ServerProblem::UsersDiffer { peer }),
        );
        problems
    }

    /// Starts a write without effect, unless one was started just before.
    pub fn probe(&self) {
        let mut probed_at = self.probed_at.lock();
        if probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL) {
            *probed_at = Some(Instant::now());
            let mut command = BytesMut::new();
            Command::NOTHING.encode(&mut command);
            drop(self.replica.propose(&command));
        }
    }

    /// Checks that this replica serves reads and writes, and counts for a majority: it votes, a
    /// command of its own has just come back, and it has made a recent write durable. With
    /// `of_cluster`, so has every voter.
    ///
    /// # Errors
    /// Why it is not safe to stop another replica.
    pub(crate) async fn check_ready(&self, of_cluster: bool) -> Result<()> {
        let deadline = Instant::now() + EVIDENCE_TIMEOUT;
        let slot = evidence_slot(&self.status());
        loop {
            let status = self.status();
            // An election may be about to end, or have ended since the status was published.
            if status.leader.is_none() && Instant::now() < deadline {
                sleep(EVIDENCE_INTERVAL).await;
                continue;
            }
            if let Some(problem) = status.server_problem().filter(|problem| !problem.is_warning()) {
                bail!(problem.with_hint());
            }
            if !status.votes {
                bail!("this replica is a learner");
            }

            let own = ServerProblem::VoterBehind { node: status.node, slot };
            let is_current = status.applied_slot.min(status.durable_slot) >= slot;
            let missing = missing_evidence(&status, slot).into_iter().find(|problem| {
                of_cluster || matches!(problem, ServerProblem::Replica(Problem::NoCommit { .. }))
            });
            // The commits of other replicas show nothing about the way from this one to the leader.
            let has_reply = status.availability == Availability::Serving
                && !self.pauses.is_aftermath()
                && status.last_reply_ms.is_some_and(|age| age <= RECENT_MS);
            let no_reply = Problem::NoReply { seconds: EVIDENCE_TIMEOUT.as_secs() }.into();
            match missing.or((!is_current).then_some(own)).or((!has_reply).then_some(no_reply)) {
                None => return Ok(()),
                Some(problem) if Instant::now() >= deadline => {
                    bail!(problem.with_hint());
                }
                Some(_) => self.probe(),
            }
            sleep(EVIDENCE_INTERVAL).await;
        }
    }

    /// Logs the problems of the server when they begin. While the replica cannot serve, it also
    /// disconnects the subscribers and wakes the blocked commands, which then fail. They would wait
    /// forever, and take the silence for no change.
    pub(super) async fn watch(&self, broker: &Broker) {
        let mut logged = Vec::new();
        while !self.replica.is_stopped() {
            self.pauses.tick();
            sleep(WATCH_INTERVAL).await;
            let status = self.replica.status();
            let mut problems = self.own_problems(&status);
            // The replica logs its own problems, but not the server's commands for them.
            problems.extend(
                status.problem.map(ServerProblem::Replica).filter(|it| it.hint().is_some()),
            );
            let kind = |problem: &ServerProblem| {
                (std::mem::discriminant(problem), problem.is_warning(), problem.hint())
            };
            for problem in problems.iter().filter(|problem| !logged.contains(&kind(problem))) {
                tracing::warn!("{}", problem.with_hint());
            }
            logged = problems.iter().map(kind).collect();

            if self.replica.availability() == Availability::Unavailable {
                broker.disconnect_all();
            }
        }
    }
}

/// Device and inode of a directory, if it has the superblock and a segment of a log.
fn log_directory_id(directory: &Path) -> Option<(u64, u64)> {
    let mut names = std::fs::read_dir(directory).ok()?.flatten().map(|file| file.file_name());
    let has_segment = names.any(|name| name.as_encoded_bytes().starts_with(b"segment-"));
    let found = std::fs::metadata(directory).ok()?;
    (has_segment && directory.join("superblock").exists()).then(|| (found.dev(), found.ino()))
}
