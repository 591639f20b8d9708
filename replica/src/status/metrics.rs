//! The metrics of a replica in the text format of Prometheus.

mod page;

pub use page::{Kind, Page};

use crate::status::{CheckpointStatus, PeerStatus, Status};
use quorate_consensus::RoleName;

fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

impl Page {
    /// The metrics of a replica.
    #[must_use]
    pub fn new(status: &Status) -> Self {
        let mut page = Self::default();
        page.replica(status);
        page.peers(&status.peers);
        page.replica_counters(status);
        page.latencies(status);
        page.log(status);
        page.checkpoints(&status.checkpoints);
        page
    }

    fn replica(&mut self, status: &Status) {
        let build = format!("version=\"{}\"", env!("CARGO_PKG_VERSION"));
        self.family(
            Kind::Gauge,
            "quorate_build_info",
            "Always 1; the label has the version.",
            [(build, 1.0)],
        );

        let roles = [RoleName::Leader, RoleName::Follower, RoleName::Candidate, RoleName::Learner];
        let role = |role: RoleName| (format!("role=\"{role}\""), flag(status.role == role));
        self.family(
            Kind::Gauge,
            "quorate_role",
            "1 for the current role of the replica, 0 for the others.",
            roles.map(role),
        );

        let durability = format!("medium=\"{}\",survives=\"{}\"", status.medium, status.durability);
        self.family(
            Kind::Gauge,
            "quorate_durability_info",
            "Always 1; the labels describe the durability.",
            [(durability, 1.0)],
        );

        let leader = status.leader.map_or(0, |node| node.0);
        self.gauges([
            (
                "quorate_healthy",
                "1 if the status reports no problem.",
                flag(status.problem.is_none()),
            ),
            (
                "quorate_diverged",
                "1 if the state of the replica differs from that of a majority.",
                flag(status.diverged),
            ),
            ("quorate_votes", "1 if the replica has a vote.", flag(status.votes)),
            ("quorate_leader", "ID of the current leader; 0: none.", f64::from(leader)),
            ("quorate_ballot_round", "Round of the current ballot.", status.ballot.round as f64),
            (
                "quorate_clock_skew_seconds",
                "Lead of this machine's clock over those of a majority.",
                status.clock_skew_ms as f64 / 1e3,
            ),
            (
                "quorate_time_skew_seconds",
                "Lead of the time by which keys expire over the clocks of a majority.",
                status.time_skew_ms as f64 / 1e3,
            ),
            ("quorate_commit_slot", "Last committed slot.", status.commit_slot.0 as f64),
            ("quorate_applied_slot", "Last applied slot.", status.applied_slot.0 as f64),
            ("quorate_last_slot", "Last accepted slot.", status.last_slot.0 as f64),
            (
                "quorate_waiting_requests",
                "Requests that wait for a leader or for room.",
                status.waiting_requests as f64,
            ),
            (
                "quorate_commands_in_flight",
                "Commands that are not yet applied.",
                status.commands_in_flight as f64,
            ),
            ("quorate_window_bytes", "Log entries in memory.", status.window_bytes as f64),
        ]);
    }

    fn peers(&mut self, peers: &[PeerStatus]) {
        let mut family = |kind, name, help, value: fn(&PeerStatus) -> f64| {
            let sample = |peer: &PeerStatus| (format!("peer=\"{}\"", peer.node), value(peer));
            self.family(kind, name, help, peers.iter().map(sample));
        };
        family(Kind::Gauge, "quorate_peer_up", "1 if both channels to the peer are up.", |peer| {
            flag(peer.link.control_up && peer.link.data_up)
        });
        family(
            Kind::Gauge,
            "quorate_peer_carrier_fallback",
            "1 if a channel to the peer uses TCP instead of RDMA or shared memory.",
            |peer| flag(peer.link.is_fallback()),
        );
        family(
            Kind::Gauge,
            "quorate_peer_lag_slots",
            "Slots that the peer has not accepted yet; 0 unless this replica leads.",
            |peer| peer.lag.unwrap_or(0) as f64,
        );
        family(
            Kind::Gauge,
            "quorate_peer_queued_bytes",
            "Bytes in the send queues to the peer.",
            |peer| peer.link.queued_bytes as f64,
        );
        family(
            Kind::Counter,
            "quorate_peer_staged_bytes_total",
            "Bytes copied into registered memory for the peer.",
            |peer| peer.link.staged_bytes as f64,
        );
        family(
            Kind::Gauge,
            "quorate_peer_last_contact_seconds",
            "Time since the last contact; -1: never.",
            |peer| peer.last_contact_ms.map_or(-1.0, |ms| ms as f64 / 1e3),
        );
        family(
            Kind::Counter,
            "quorate_peer_reconnects_total",
            "Channels rebuilt after a failure.",
            |peer| peer.link.reconnects as f64,
        );
    }

    fn replica_counters(&mut self, status: &Status) {
        let counters = &status.counters;
        self.counters([
            ("quorate_commands_applied_total", "Applied commands.", counters.commands_applied),
            (
                "quorate_commands_deduplicated_total",
                "Repeated commands that were skipped.",
                counters.commands_deduplicated,
            ),
            (
                "quorate_session_gaps_total",
                "Command groups rejected because an earlier one was lost.",
                counters.session_gaps,
            ),
            (
                "quorate_batches_proposed_total",
                "Batches proposed as leader.",
                counters.batches_proposed,
            ),
            (
                "quorate_commands_proposed_total",
                "Commands proposed as leader.",
                counters.commands_proposed,
            ),
            ("quorate_reads_total", "Linearizable reads.", counters.reads),
            (
                "quorate_scrub_passes_total",
                "Complete passes of the scrub over the log and the checkpoints.",
                counters.scrub_passes,
            ),
            (
                "quorate_scrub_damage_total",
                "Damaged entries and checkpoints that the scrub found.",
                counters.scrub_damage,
            ),
            ("quorate_stale_reads_total", "Stale reads.", counters.stale_reads),
            (
                "quorate_requests_failed_total",
                "Requests that the replica could not complete.",
                counters.requests_failed,
            ),
            (
                "quorate_elections_won_total",
                "Elections won by this replica.",
                counters.elections_won,
            ),
            (
                "quorate_leader_changes_total",
                "Observed changes of the leader.",
                counters.leader_changes,
            ),
        ]);
    }

    fn latencies(&mut self, status: &Status) {
        let latencies = &status.latencies;
        self.latency(
            "quorate_request_duration_seconds",
            "Time from the submission of a write at this replica to its reply.",
            &latencies.request,
        );
        self.latency(
            "quorate_commit_duration_seconds",
            "Time from the proposal of a batch to its commit, as leader.",
            &latencies.commit,
        );
        self.latency(
            "quorate_log_fsync_duration_seconds",
            "Duration of an fsync of the log.",
            &latencies.log_fsync,
        );

        let name = "quorate_stage_duration_seconds";
        let help = "Time from the arrival of a sampled write at the leader to each of its stages.";
        self.head(Kind::Histogram, name, help);
        for (stage, latency) in &status.stages {
            self.histogram(name, &format!("stage=\"{stage}\""), &latency.buckets, latency.count);
        }
    }

    fn log(&mut self, status: &Status) {
        self.gauges([
            (
                "quorate_log_blocked",
                "1 if the log failed or cannot grow.",
                flag(status.log_blocked),
            ),
            (
                "quorate_log_first_slot",
                "Lowest slot that peers can fetch from the log.",
                status.checkpoints.log_first.0 as f64,
            ),
            (
                "quorate_log_disk_bytes",
                "Disk usage of the log.",
                status.checkpoints.log_disk_bytes as f64,
            ),
        ]);
        self.counters([
            ("quorate_log_records_total", "Records written to the log.", status.log.records),
            (
                "quorate_log_written_bytes_total",
                "Bytes written to the log.",
                status.log.bytes_written,
            ),
            ("quorate_log_fsyncs_total", "Fsyncs of the log.", status.log.flushes),
        ]);
    }

    fn checkpoints(&mut self, checkpoints: &CheckpointStatus) {
        self.family(
            Kind::Gauge,
            "quorate_history_first_slot",
            "Earliest slot that a replay can reach.",
            checkpoints.history_slot.map(|slot| (String::new(), slot.0 as f64)),
        );
        self.family(
            Kind::Gauge,
            "quorate_history_first_time_seconds",
            "Earliest time that a replay can reach, since 1970; 0: the creation of the cluster.",
            checkpoints.history_time_ms.map(|time_ms| (String::new(), time_ms as f64 / 1e3)),
        );
        self.gauges([
            ("quorate_checkpoints_kept", "Valid checkpoints.", checkpoints.kept as f64),
            ("quorate_checkpoints_bad", "Damaged checkpoints.", checkpoints.bad as f64),
            (
                "quorate_checkpoint_newest_slot",
                "Slot of the newest checkpoint.",
                checkpoints.newest_slot.0 as f64,
            ),
            (
                "quorate_checkpoint_newest_bytes",
                "Size of the newest checkpoint.",
                checkpoints.newest_bytes as f64,
            ),
            (
                "quorate_checkpoint_taking",
                "1 while a checkpoint is written.",
                flag(checkpoints.taking_bytes.is_some()),
            ),
            (
                "quorate_checkpoint_receiving",
                "1 while a checkpoint is fetched from a peer.",
                flag(checkpoints.receiving.is_some()),
            ),
            (
                "quorate_checkpoint_restoring",
                "1 while the state is restored from a checkpoint.",
                flag(checkpoints.restoring),
            ),
        ]);
        self.counters([
            ("quorate_checkpoints_taken_total", "Checkpoints written.", checkpoints.taken),
            ("quorate_checkpoints_failed_total", "Checkpoints that failed.", checkpoints.failed),
            (
                "quorate_checkpoints_received_total",
                "Checkpoints fetched from peers.",
                checkpoints.received,
            ),
        ]);
    }
}
