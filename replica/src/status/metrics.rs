//! A replica's metrics in the Prometheus text format.

mod host;
mod page;
pub(crate) mod process;
pub(crate) mod rdma;
pub(crate) mod service;

pub use page::{Kind, Page};

use crate::status::verdict::judge;
use crate::status::{Availability, CheckpointStatus, PeerStatus, Status, Verdict};
use quorate_consensus::{RoleName, Slot};

fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

impl Page {
    /// Creates a page with the metrics that a status alone can provide. [`crate::Handle::metrics`]
    /// has more, and confirms the health metrics with a write.
    #[must_use]
    pub fn new(status: &Status) -> Self {
        let is_serving = status.availability == Availability::Serving;
        let verdict = judge(status, status.problem.as_slice(), Slot::ZERO, is_serving);
        let mut page = Self::default();
        page.add_replica(status, &verdict);
        page
    }

    pub(crate) fn add_replica(&mut self, status: &Status, verdict: &Verdict) {
        service::verdict(self, status.node, status.problem.is_none(), verdict);
        service::topology(self, status);
        self.replica(status);
        self.peers(&status.peers);
        self.work(status);
    }

    /// The metrics that a host sums over its shards.
    fn work(&mut self, status: &Status) {
        self.gauges([
            (
                "quorate_diverged",
                "1 if the replica's state has diverged from the majority's.",
                flag(status.diverged),
            ),
            (
                "quorate_waiting_requests",
                "Requests waiting for a leader or for capacity.",
                status.waiting_requests as f64,
            ),
            (
                "quorate_commands_in_flight",
                "Commands that were submitted but not yet applied.",
                status.commands_in_flight as f64,
            ),
            (
                "quorate_window_bytes",
                "Size of the log entries held in memory.",
                status.window_bytes as f64,
            ),
        ]);
        self.replica_counters(status);
        self.sessions_and_events(status);
        self.latencies(status);
        self.log(status);
        self.checkpoints(&status.checkpoints);
    }

    fn replica(&mut self, status: &Status) {
        self.family(
            Kind::Gauge,
            "quorate_cluster_info",
            "Always 1; the label holds the cluster's ID. Absent until the replica has joined one.",
            status.cluster.map(|id| (format!("cluster_id=\"{id:016x}\""), 1.0)),
        );

        let roles = [RoleName::Leader, RoleName::Follower, RoleName::Candidate, RoleName::Learner];
        let role = |role: RoleName| (format!("role=\"{role}\""), flag(status.role == role));
        self.family(
            Kind::Gauge,
            "quorate_role",
            "1 for the replica's current role, 0 for the other roles.",
            roles.map(role),
        );

        let durability = format!(
            "storage_backend=\"{}\",survives=\"{}\"",
            status.storage_backend, status.durability
        );
        self.family(
            Kind::Gauge,
            "quorate_durability_info",
            "Always 1; the labels describe how durable the log is.",
            [(durability, 1.0)],
        );

        let leader = status.leader.map_or(0, |node| node.0);
        self.gauges([
            (
                "quorate_votes",
                "1 if the replica's votes count toward a quorum.",
                flag(status.votes),
            ),
            (
                "quorate_leader",
                "ID of the current leader, or 0 if there is none.",
                f64::from(leader),
            ),
            (
                "quorate_ballot_round",
                "Round of the current ballot, similar to a Raft term.",
                status.ballot.round as f64,
            ),
            (
                "quorate_clock_skew_seconds",
                "How far this host's clock is ahead of the majority's clocks; negative if behind.",
                status.clock_skew_ms as f64 / 1e3,
            ),
            (
                "quorate_time_skew_seconds",
                "How far replicated time, which drives key expiry, is ahead of the majority's \
                 clocks.",
                status.time_skew_ms as f64 / 1e3,
            ),
            ("quorate_commit_slot", "Last committed slot.", status.commit_slot.0 as f64),
            ("quorate_applied_slot", "Last applied slot.", status.applied_slot.0 as f64),
            ("quorate_last_slot", "Last accepted slot.", status.last_slot.0 as f64),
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
            "quorate_peer_transport_fallback",
            "1 if a channel to the peer fell back to TCP from RDMA or shared memory.",
            |peer| flag(peer.link.is_fallback()),
        );
        family(
            Kind::Gauge,
            "quorate_peer_lag_slots",
            "Slots that the peer has not accepted yet; 0 unless this replica is the leader.",
            |peer| peer.lag.unwrap_or(0) as f64,
        );
        family(
            Kind::Gauge,
            "quorate_peer_commit_slot",
            "The last committed slot that the peer has reported.",
            |peer| peer.commit_slot.0 as f64,
        );
        family(
            Kind::Gauge,
            "quorate_peer_applied_slot",
            "The last applied slot that the peer has reported.",
            |peer| peer.applied_slot.0 as f64,
        );
        family(
            Kind::Gauge,
            "quorate_peer_queued_bytes",
            "Bytes queued for sending to the peer.",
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
            "Time since the last contact with the peer, or -1 if there was none.",
            |peer| peer.last_contact_ms.map_or(-1.0, |ms| ms as f64 / 1e3),
        );
        family(
            Kind::Counter,
            "quorate_peer_reconnects_total",
            "Times that a channel to the peer was reconnected after a failure.",
            |peer| peer.link.reconnects as f64,
        );
    }

    fn replica_counters(&mut self, status: &Status) {
        let counters = &status.counters;
        self.counters([
            (
                "quorate_commands_applied_total",
                "Commands applied to the state machine.",
                counters.commands_applied,
            ),
            (
                "quorate_commands_deduplicated_total",
                "Retried commands that were skipped as duplicates.",
                counters.commands_deduplicated,
            ),
            (
                "quorate_session_gaps_total",
                "Command groups rejected because an earlier group of their session was lost.",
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
                "Completed scrub passes over the log and checkpoints.",
                counters.scrub_passes,
            ),
            (
                "quorate_scrub_corruptions_total",
                "Corrupt log entries and checkpoints found by the scrub.",
                counters.scrub_corruptions,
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
                "Leader changes seen by this replica.",
                counters.leader_changes,
            ),
        ]);
    }

    fn sessions_and_events(&mut self, status: &Status) {
        let events = &status.events;
        self.gauges([
            ("quorate_sessions_open", "Open named sessions.", status.open_sessions as f64),
            ("quorate_feeds_open", "Feeds that this replica serves.", events.feeds as f64),
            (
                "quorate_events_retained_bytes",
                "Size of the events that are retained for subscribers.",
                events.retained_bytes as f64,
            ),
            (
                "quorate_events_oldest_slot",
                "Slot of the oldest retained event, or 0 if there is none.",
                events.oldest_slot.0 as f64,
            ),
        ]);
        self.counters([(
            "quorate_sessions_expired_total",
            "Named sessions that were not renewed within their time to live.",
            status.counters.sessions_expired,
        )]);
    }

    fn latencies(&mut self, status: &Status) {
        let latencies = &status.latencies;
        self.latency(
            "quorate_request_duration_seconds",
            "Time from submitting a write to this replica until its reply.",
            &latencies.request,
        );
        self.latency(
            "quorate_commit_duration_seconds",
            "Time from proposing a batch until it commits, measured on the leader.",
            &latencies.commit,
        );
        self.latency(
            "quorate_log_fsync_duration_seconds",
            "Duration of log fsyncs.",
            &latencies.log_fsync,
        );

        let name = "quorate_stage_duration_seconds";
        let help = "Time from a sampled write's arrival at the leader until it reaches each stage.";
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
            ("quorate_log_fsyncs_total", "Log fsyncs.", status.log.flushes),
        ]);
    }

    fn checkpoints(&mut self, checkpoints: &CheckpointStatus) {
        self.family(
            Kind::Gauge,
            "quorate_history_first_slot",
            "Earliest slot that an offline replay can reach.",
            checkpoints.history_slot.map(|slot| (String::new(), slot.0 as f64)),
        );
        self.family(
            Kind::Gauge,
            "quorate_history_first_time_seconds",
            "Earliest Unix time that an offline replay can reach, or 0 for the cluster's creation.",
            checkpoints.history_time_ms.map(|time_ms| (String::new(), time_ms as f64 / 1e3)),
        );
        self.gauges([
            ("quorate_checkpoints_kept", "Number of valid checkpoints.", checkpoints.kept as f64),
            ("quorate_checkpoints_bad", "Number of corrupt checkpoints.", checkpoints.bad as f64),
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
                "1 while a checkpoint is being written.",
                flag(checkpoints.taking_bytes.is_some()),
            ),
            (
                "quorate_checkpoint_receiving",
                "1 while a checkpoint is being fetched from a peer.",
                flag(checkpoints.receiving.is_some()),
            ),
            (
                "quorate_checkpoint_restoring",
                "1 while the state is being restored from a checkpoint.",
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
