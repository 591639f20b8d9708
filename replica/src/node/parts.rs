//! A replica's components. Each one owns its data, and only the event loop sees all of them.

use crate::client::outcome::Reason;
use crate::links::Links;
use crate::node::application::Application;
use crate::node::checkpoints::Checkpoints;
use crate::node::environment::Environment;
use crate::node::integrity::divergence::Divergence;
use crate::node::integrity::replay_check::ReplayCheck;
use crate::node::integrity::scrub::Scrub;
use crate::node::log::ReplicaLog;
use crate::node::ownership::Ownership;
use crate::node::requests::availability::{BusyTimer, Monitor};
use crate::node::requests::batcher::Batcher;
use crate::node::requests::clients::Clients;
use crate::node::requests::inbox::Inbox;
use crate::node::requests::throttle::Throttle;
use crate::node::retirement::Retirement;
use crate::node::shutdown::Shutdown;
use crate::node::status::report::Metrics;
use crate::node::status::vitals::APPLICATION_BITS;
use crate::state::replicated_time::ReplicatedTime;
use crate::status::Problem;
use quorate_consensus::{BootstrapRecord, Nanos, Paxos};
use quorate_pmem_log::LogError;
use std::sync::atomic::Ordering;

/// The components that exist from startup, even before the replica has joined a cluster.
pub(crate) struct Parts {
    pub(crate) env: Environment,
    pub(crate) links: Links,
    pub(crate) log: ReplicaLog,
    pub(crate) application: Application,
    pub(crate) time: ReplicatedTime,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) scrub: Scrub,
    pub(crate) divergence: Divergence,
    pub(crate) replay_check: ReplayCheck,
    pub(crate) ownership: Ownership,
    pub(crate) inbox: Inbox,
    pub(crate) batcher: Batcher,
    pub(crate) monitor: Monitor,
    pub(crate) busy_timer: BusyTimer,
    pub(crate) throttle: Throttle,
    pub(crate) clients: Clients,
    pub(crate) metrics: Metrics,
    pub(crate) retirement: Retirement,
    pub(crate) shutdown: Shutdown,
    /// Whether the bootstrap record lists this replica, or a check since startup has found it in
    /// the newest configuration.
    pub(crate) was_member: bool,
    /// Time of the last periodic checks.
    pub(crate) checked_at: Nanos,
    /// Time of the last [`Parts::check_requests`], which also runs between those checks.
    pub(crate) requests_checked_at: Nanos,
}

/// Borrows a replica that has joined a cluster, for the duration of one call. Its methods are the
/// event loop's steps; see `turn.rs`.
pub(crate) struct Running<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) core: &'a mut Paxos,
    pub(crate) record: &'a BootstrapRecord,
}

impl Parts {
    /// Marks the log as failed, and fails all requests in flight.
    pub(crate) fn stop_serving(&mut self, reason: &str) {
        if self.log.fail(reason) {
            tracing::error!(
                reason,
                "this replica has stopped voting; fix the cause and restart it"
            );
            self.clients.fail_all(&Reason::LogFailed);
        }
    }

    /// Drops the state machine, and fails all requests that need it. The replica keeps voting.
    pub(crate) fn fail_application(&mut self, problem: Problem) {
        tracing::error!("{problem}");
        let reason = wrong_release(&problem).unwrap_or(Reason::StateMachineFailed);
        self.application.fail(problem);
        self.clients.fail_all(&reason);
        self.checkpoints.fail_requests(reason);
    }
}

impl Running<'_> {
    #[cold]
    pub(crate) fn fail_log(&mut self, error: &LogError) {
        tracing::error!(%error, "the log can no longer be used; check the disk, then restart this replica");
        self.leave_quorum(&error.to_string());
    }

    /// Stops voting and serving until the replica restarts.
    pub(crate) fn leave_quorum(&mut self, reason: &str) {
        self.parts.stop_serving(reason);
        self.core.on_log_failure();
    }

    /// Tells the core whether the state machine is healthy enough for this replica to lead, which
    /// tag to send to the peers, and the first round that its ballots may use.
    pub(crate) fn report_application(&mut self) {
        let Parts { application, env, divergence, log, metrics, .. } = self.parts;
        application.report_to(self.core, env, divergence, log);
        self.core.set_unfit(metrics.vitals.has_lasting_fault);
        let app_tag = env.shared.app_tag.load(Ordering::Relaxed) & APPLICATION_BITS;
        self.core.set_app_tag(app_tag | metrics.vitals.tag);
        self.report_first_round();
    }
}

/// The reason to give callers if only a different release of the program can fix `problem`.
#[cold]
pub(crate) fn wrong_release(problem: &Problem) -> Option<Reason> {
    match problem {
        Problem::UnsupportedVersion(unsupported) => Some(Reason::UnsupportedVersion(*unsupported)),
        Problem::ReplayDiffers { .. } => Some(Reason::ReplayDiffers(problem.to_string())),
        _ => None,
    }
}
