//! Stops a replica for good once it hears that its cluster was recovered as another one (rule N11).
//!
//! Otherwise a majority of the old replicas that comes back would serve next to the new cluster.
//! The replica keeps its data, which may hold writes that the recovery has lost. It also keeps
//! running, so that its status can say what happened and it can tell the other old replicas.

use crate::client::outcome::Reason;
use crate::node::parts::Running;
use crate::status::Problem;
use quorate_consensus::Nanos;
use quorate_pmem_log::SideFile;

/// The file in the data directory that holds the old and the new cluster's ID. It only applies to
/// the old cluster, so a directory that is itself recovered can serve again.
const FILE_NAME: &str = "retired";
/// The pause after the file could not be written, for example because the disk is full.
const RETRY_DELAY: Nanos = Nanos::from_millis(1_000);

/// What a replica knows about the recoveries of its cluster.
#[derive(Debug, Default)]
pub(crate) struct Retirement {
    /// Set once this replica has retired.
    problem: Option<Problem>,
    /// The contents of the file and when to write them, until they are durable.
    unrecorded: Option<([[u8; 8]; 2], Nanos)>,
    /// Whether this cluster was recovered, and the transport doesn't tell the old replicas so.
    is_messenger: bool,
}

impl Retirement {
    pub(crate) fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref()
    }

    /// Whether an unknown replica should be connected, so that it gets our bootstrap record.
    pub(crate) fn is_messenger(&self) -> bool {
        self.is_messenger
    }
}

impl Running<'_> {
    /// Announces at startup which clusters this one has replaced, or resumes a retirement.
    pub(crate) fn restore_retirement(&mut self) {
        let cluster = self.record.cluster;
        for lost in self.record.lost_clusters().rev() {
            let is_announced = self.parts.links.transport.announce_recovery(lost, cluster);
            self.parts.retirement.is_messenger = !is_announced;
        }

        match SideFile::open(&*self.parts.log.get().shared_medium(), FILE_NAME) {
            Ok(None) => {}
            Ok(Some((_, contents))) => {
                if let [lost, successor, ..] = contents.as_chunks().0
                    && u64::from_le_bytes(*lost) == cluster
                {
                    self.withdraw(u64::from_le_bytes(*successor));
                }
            }
            Err(error) => {
                self.leave_quorum(&format!("cannot read the data directory ({error})"));
            }
        }
    }

    /// Called when an authenticated replica says that `successor` has replaced this cluster.
    #[cold]
    pub(crate) fn retire(&mut self, successor: u64) {
        if self.parts.retirement.problem.is_none() {
            self.withdraw(successor);
            let contents = [self.record.cluster, successor].map(u64::to_le_bytes);
            self.parts.retirement.unrecorded = Some((contents, self.parts.env.now()));
            self.record_retirement();
        }
    }

    /// Writes the file if that is due.
    pub(crate) fn record_retirement(&mut self) {
        let now = self.parts.env.now();
        let unrecorded = &mut self.parts.retirement.unrecorded;
        let Some((contents, _)) = unrecorded.take_if(|(_, due)| *due <= now) else { return };
        let medium = self.parts.log.get().shared_medium();
        if let Err(error) = SideFile::create(&*medium, FILE_NAME, contents.as_flattened()) {
            tracing::warn!(
                %error,
                "cannot record in the data directory that the cluster was recovered; retrying. \
                 Check the disk, and do not restart this replica with its old data"
            );
            *unrecorded = Some((contents, now + RETRY_DELAY));
        }
    }

    /// Stops voting and serving. Without peers, we draw no empty replica into the old cluster.
    fn withdraw(&mut self, successor: u64) {
        let cluster = self.record.cluster;
        let problem = Problem::Retired { cluster, successor };
        tracing::error!("{problem}");
        // This closes the log, so nothing is appended or trimmed any more.
        self.parts.log.fail(&problem.to_string());
        self.parts.clients.fail_all(&Reason::Retired);
        self.core.on_log_failure();
        self.parts.retirement.problem = Some(problem);

        self.parts.links.close(self.core, self.parts.env.now());
        self.parts.links.transport.announce_recovery(cluster, successor);
    }
}
