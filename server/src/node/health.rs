//! Detects server-level problems that the embedded replica can't see, and tells the peers about
//! them. [`super::verdict`] combines these problems with evidence from recent writes.

use super::certificates::CertificateHealth;
use super::drift::Drift;
use super::verdict::{Checks, connected_peer, other_voters};
use parking_lot::Mutex;
use quorate::Handle;
use quorate::options::StorageBackend;
use quorate::status::{Availability, Problem, Status};
use quorate_cli::hint::Hint;
use quorate_cli::problem::{ServerInfo, ServerProblem, ServerStatus};
use quorate_machine::Keyspace;
use quorate_resp::pubsub::Broker;
use quorate_resp::users::Users;
use quorate_resp::{Lockout, Statistics};
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How often a replica that is starting or unhealthy checks whether it has recovered.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(100);

/// Application tag bit: the server has no problem worse than a warning.
pub const SOUND: u32 = 1;
/// Application tag bit: the server is connected to every voter.
pub const CONNECTED: u32 = 2;
/// The other bits of the tag are a digest of the server's users.
pub(super) const FLAGS: u32 = SOUND | CONNECTED;

/// The things that a server monitors in addition to its replica. The default is empty.
#[derive(Debug, Default)]
pub struct Checked {
    /// The configured data directory. It may not exist if the log is in memory.
    pub directory: Option<PathBuf>,
    /// The certificates of both ports.
    pub certificates: CertificateHealth,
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
    /// The data directory's device and inode at startup.
    directory_id: Option<(u64, u64)>,
    was_log_gone: AtomicBool,
    /// Whether this replica's log was deleted, and the healthy voters are not a majority. A write
    /// could then commit without being durable, because writes to a deleted file still succeed.
    pub(super) lacks_durable_majority: AtomicBool,
    /// Whether the current outage has outlasted the clients' timeout, or needs an operator.
    pub(super) has_given_up: AtomicBool,
    pub(super) checks: Mutex<Checks>,
    /// Until when an `ACL LOAD` asks the peers to load their files. It expires in case the command
    /// is cancelled.
    pub(super) loading_until: Mutex<Option<Instant>>,
    /// The loop's iteration count in the newest status, and when that status was first seen.
    newest_status: Mutex<(u64, Instant)>,
    /// The values of `maxmemory` and `command-time-limit` at the last check, and when that was.
    limit_settings: Mutex<Option<((u64, Duration), Instant)>>,
    /// The largest data set that fits on this replica's disk.
    pub(super) disk_limit: AtomicU64,
}

impl Health {
    /// Creates the health monitor for the server that embeds `replica`.
    #[must_use]
    pub fn new(replica: Handle, keyspace: Arc<Keyspace>, checked: Checked) -> Arc<Self> {
        let directory_id = checked.directory.as_deref().and_then(|it| log_directory_id(it).ok()?);
        Arc::new(Self {
            replica,
            keyspace,
            checked,
            directory_id,
            was_log_gone: AtomicBool::new(false),
            lacks_durable_majority: AtomicBool::new(false),
            has_given_up: AtomicBool::new(false),
            checks: Mutex::default(),
            loading_until: Mutex::default(),
            newest_status: Mutex::new((0, Instant::now())),
            limit_settings: Mutex::default(),
            disk_limit: u64::MAX.into(),
        })
    }

    /// The status of the replica, with the most important problem of the whole server.
    #[must_use]
    pub fn status(&self) -> ServerStatus {
        let (mut status, problems) = self.examine();
        // Hide the tags, because they are digests of the users and could be used to test password
        // guesses.
        status.app_tag = 0;
        status.peers.iter_mut().for_each(|peer| peer.app_tag = 0);

        let severity = |it: &ServerProblem| (it.is_warning(), !it.is_degradation());
        let mut status = ServerStatus::new(status, problems.into_iter().min_by_key(severity));
        let memory = self.keyspace.memory();
        let directory = self.checked.directory.as_ref().and_then(|it| std::path::absolute(it).ok());
        status.server = ServerInfo {
            version: env!("CARGO_PKG_VERSION").into(),
            directory: directory.unwrap_or_default().display().to_string(),
            keys: self.keyspace.counts().map(|[keys, _]| keys as u64).sum(),
            data_bytes: memory.used,
            data_bytes_max: memory.max,
            clients: self.checked.statistics.connected.load(Ordering::Relaxed),
        };
        status
    }

    /// Returns the replica's status and all current problems, and updates the tag that tells the
    /// peers about them.
    pub(super) fn examine(&self) -> (Status, Vec<ServerProblem>) {
        let (status, _) = self.replica_status();
        let mut problems = Vec::from_iter(status.problem.clone().map(ServerProblem::Replica));
        problems.extend(self.own_problems(&status));
        let is_gone = problems.iter().any(|it| matches!(it, ServerProblem::DirectoryGone { .. }));
        self.lacks_durable_majority
            .store(is_gone && !has_sound_majority(&status), Ordering::Relaxed);

        let tag = self.users_tag() | flags(&status, &problems);
        // Only set the tag if it changed, because that wakes a quiescent replica.
        if status.app_tag != tag {
            self.replica.set_app_tag(tag);
        }
        (status, problems)
    }

    /// Returns the replica's status, and how long ago it was last updated.
    ///
    /// The status stops changing when the event loop hangs, for example in an fsync. We add its age
    /// to the ages that it contains, because otherwise the last write would look recent forever.
    pub(super) fn replica_status(&self) -> (Status, Duration) {
        let mut status = self.replica.status();
        let mut newest = self.newest_status.lock();
        if status.counters.steps > newest.0 {
            *newest = (status.counters.steps, Instant::now());
        }
        let age = newest.1.elapsed();
        let ages = [&mut status.last_commit_ms, &mut status.last_reply_ms, &mut status.outage_ms];
        for ms in ages.into_iter().flatten() {
            *ms += age.as_millis() as u64;
        }
        (status, age)
    }

    /// Whether the log was removed or replaced since startup. If the directory can't be read, for
    /// example because we are out of file descriptors, the previous answer stands.
    fn is_log_gone(&self, directory: &Path) -> bool {
        let is_gone = match log_directory_id(directory) {
            Ok(found) => found != self.directory_id,
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => true,
            Err(_) => return self.was_log_gone.load(Ordering::Relaxed),
        };
        self.was_log_gone.store(is_gone, Ordering::Relaxed);
        is_gone
    }

    fn own_problems(&self, status: &Status) -> Vec<ServerProblem> {
        let mut problems = Vec::new();
        if let Some(directory) = &self.checked.directory
            && status.storage_backend != StorageBackend::Memory
            && self.is_log_gone(directory)
        {
            problems
                .push(ServerProblem::DirectoryGone { directory: directory.display().to_string() });
        }
        problems.extend(self.checked.certificates.problems());
        let lockout = self.checked.statistics.lockout();
        problems.extend(lockout.map(|Lockout { failures, duration, cause, is_outage }| {
            ServerProblem::ClientsLockedOut {
                failures,
                seconds: duration.as_secs(),
                cause,
                is_outage,
            }
        }));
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
            problems.push(ServerProblem::HardLimitExceeded {
                command: command.to_ascii_uppercase(),
                error,
            });
        }
        problems.extend(
            self.peer_with_other_users(status).map(|peer| ServerProblem::UsersDiffer { peer }),
        );
        let maxmemory = self.keyspace.initialized.load(Ordering::Relaxed).then_some(memory.max);
        problems.extend(self.checked.drift.problems(status, maxmemory));
        problems
    }

    /// Logs each server problem when it first appears. When the replica gives up on an outage, this
    /// also disconnects subscribers and fails blocked commands. Otherwise those clients would wait
    /// forever, assuming that nothing has happened.
    pub(super) async fn watch(&self, broker: &Broker) {
        let mut logged = Vec::new();
        let mut was_sound = false;
        while !self.replica.is_stopped() {
            let next = Instant::now() + WATCH_INTERVAL;
            // Check more often while unhealthy, because the peers are waiting to hear that this
            // replica has started or recovered.
            while !was_sound && Instant::now() + RECOVERY_INTERVAL < next {
                sleep(RECOVERY_INTERVAL).await;
                let (status, problems) = self.examine();
                was_sound = flags(&status, &problems) == FLAGS;
            }
            sleep_until(next).await;

            let (status, mut problems) = self.examine();
            was_sound = flags(&status, &problems) == FLAGS;
            // The replica already logs its own problems, so we only repeat those for which we have
            // a hint to add.
            problems.retain(|it| !matches!(it, ServerProblem::Replica(_)) || it.hint().is_some());
            let kind = |problem: &ServerProblem| {
                (std::mem::discriminant(problem), problem.is_warning(), problem.hint())
            };
            for problem in problems.iter().filter(|problem| !logged.contains(&kind(problem))) {
                tracing::warn!("{}", problem.describe(&status));
            }
            logged = problems.iter().map(kind).collect();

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

/// The flags that tell the peers whether this server could take over if another one is stopped.
fn flags(status: &Status, problems: &[ServerProblem]) -> u32 {
    let is_sound = status.leader.is_some()
        && status.availability != Availability::Unavailable
        && problems.iter().all(ServerProblem::is_warning);
    let is_connected = other_voters(status).all(|node| connected_peer(status, node).is_some());
    (if is_sound { SOUND } else { 0 }) | if is_connected { CONNECTED } else { 0 }
}

/// Whether a majority of the voters is connected and healthy, not counting this replica.
fn has_sound_majority(status: &Status) -> bool {
    let voters = status.configuration.as_ref().map_or(1, |members| members.voters.len());
    let peers = other_voters(status).filter_map(|node| connected_peer(status, node));
    peers.filter(|peer| peer.app_tag & SOUND != 0).count() > voters / 2
}

/// The directory's device and inode, if it contains a log's superblock and at least one segment.
fn log_directory_id(directory: &Path) -> io::Result<Option<(u64, u64)>> {
    let files = std::fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    let has_segment =
        files.iter().any(|file| file.file_name().as_encoded_bytes().starts_with(b"segment-"));
    let has_log = has_segment && directory.join("superblock").try_exists()?;
    let found = std::fs::metadata(directory)?;
    Ok(has_log.then(|| (found.dev(), found.ino())))
}
