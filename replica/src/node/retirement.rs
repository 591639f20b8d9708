//! Stops a replica for good once it finds its cluster's successor at the address of one of its own
//! members (rule N11).
//!
//! Otherwise a majority of the old replicas that comes back would serve next to the new cluster.
//! The address is what tells a disaster from a drill, since a copy has the same IDs and secret.
//!
//! The replica keeps its data, which may hold writes that the new cluster lacks. It also keeps
//! running, so that its status can say what happened and it can tell the other old replicas.

use crate::client::outcome::Reason;
use crate::node::parts::Running;
use crate::options::nanos;
use crate::status::Problem;
use quorate_consensus::{BootstrapRecord, Lineage, Message, Nanos, NodeId};
use quorate_pmem_log::SideFile;

/// The file in the data directory that holds the old and the new cluster's ID. It only applies to
/// the old cluster, so a directory that is itself recovered can serve again.
const FILE_NAME: &str = "retired";
/// The pause after the file could not be written, for example because the disk is full.
const RETRY_DELAY: Nanos = Nanos::from_millis(1_000);
/// How often a peer that may belong to another cluster gets our lineage.
const ANNOUNCE_INTERVAL: Nanos = Nanos::from_millis(100);

/// What a replica knows about the recoveries of its cluster.
#[derive(Debug, Default)]
pub(crate) struct Retirement {
    /// Set once this replica has retired.
    problem: Option<Problem>,
    /// The contents of the file and when to write them, until they are durable.
    unrecorded: Option<([[u8; 8]; 2], Nanos)>,
    /// Whether a cluster was replaced, and the transport doesn't tell its replicas so.
    is_messenger: bool,
    announce_at: Nanos,
    /// When a new recovery stops looking for an earlier one, and holds its first election.
    search_ends_at: Option<Nanos>,
}

impl Retirement {
    pub(crate) fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref()
    }

    /// Whether an unknown replica should be connected, so that it gets our lineage.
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

    /// Whether this is a recovered cluster that has accepted nothing yet, and whose former members
    /// may have been recovered too.
    fn is_unused_recovery(&self) -> bool {
        !self.parts.links.watched(self.core).is_empty()
            && self.core.votes()
            && self.inherited_slot().is_some_and(|inherited| self.core.last_slot() <= inherited)
    }

    /// Whether the first election must wait, so that a second recovery acknowledges no write before
    /// it yields.
    pub(crate) fn is_looking_for_sibling(&mut self) -> bool {
        let now = self.parts.env.now();
        let end = now + nanos(self.parts.env.options.election_timeout_max());
        self.is_unused_recovery() && now < *self.parts.retirement.search_ends_at.get_or_insert(end)
    }

    /// What this replica tells others. Once it has retired, it speaks for the successor.
    fn lineage(&self) -> Lineage {
        if let Some(Problem::Retired { cluster, successor }) = self.parts.retirement.problem {
            return Lineage {
                cluster: successor,
                predecessors: vec![cluster],
                ..Lineage::default()
            };
        }
        let round = if self.has_had_leader() { self.core.promised().round } else { 0 };
        Lineage { round, ..self.record.lineage() }
    }

    /// Sends our lineage to the peers that may belong to another cluster, if that is due.
    pub(crate) fn announce_lineage(&mut self) {
        let (now, retirement) = (self.parts.env.now(), &mut self.parts.retirement);
        let has_news = retirement.problem.is_some() || self.record.lost_clusters().next().is_some();
        if !has_news || now < retirement.announce_at {
            return;
        }
        for peer in self.parts.links.unidentified_peers() {
            self.parts.retirement.announce_at = now + ANNOUNCE_INTERVAL;
            let lineage = self.lineage();
            self.parts.links.post(peer, &Message::Lineage(lineage));
        }
    }

    /// Called when `peer` has sent the bootstrap record of another cluster.
    pub(crate) fn on_other_cluster(&mut self, peer: NodeId, record: &BootstrapRecord) {
        let (ours, theirs) = (self.record.lineage(), record.lineage());
        if !ours.is_related_to(&theirs) {
            // The rejection may overtake our identification.
            if !self.parts.links.is_outsider(peer) {
                let application = self.parts.ownership.for_handshakes();
                self.parts.links.post_bootstrap_record(peer, self.record.encode(), application);
            }
            // Both ends log this text, so it must not say "this replica".
            let reason = format!(
                "the two replicas belong to different clusters ({:016x} and {:016x}); check the \
                 peer addresses and the data directories",
                ours.cluster, theirs.cluster
            );
            return self.parts.reject_peer(peer, reason);
        }

        // The link stays up until it counts as unidentified, so that one side can give way.
        self.on_lineage(peer, &theirs);
        if self.parts.retirement.problem.is_none() {
            tracing::warn!(
                %peer,
                cluster = format_args!("{:016x}", theirs.cluster),
                "the peer belongs to another cluster, and one of the two comes from a recovery or \
                 a restore; check the peer addresses and the data directories"
            );
        }
    }

    /// Called when `peer` has said where its cluster comes from.
    pub(crate) fn on_lineage(&mut self, peer: NodeId, theirs: &Lineage) {
        let mut ours = self.lineage();
        if self.is_unused_recovery() {
            // Our first election is yet to come. The others aren't told so, since two unused
            // recoveries would then both retire.
            ours.round = u64::MAX;
        }
        if theirs.supersedes(&ours) && self.parts.links.is_at_address(peer) {
            self.on_successor_found(peer, theirs.cluster);
        }
    }

    /// Called when the replica at `peer`'s address says that `successor` has replaced this cluster.
    #[cold]
    pub(crate) fn on_successor_found(&mut self, peer: NodeId, successor: u64) {
        // The host of a removed member is a natural place for a drill.
        if self.parts.retirement.problem.is_none() && self.parts.links.is_expected(self.core, peer)
        {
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
                "cannot record in the data directory that the cluster was replaced; retrying. \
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
        let is_announced = self.parts.links.transport.announce_recovery(cluster, successor);
        self.parts.retirement.is_messenger = !is_announced;
    }
}
