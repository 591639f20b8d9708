//! One iteration (turn) of a running replica's event loop: the order of its steps, and the reasons
//! for that order.
//!
//! A full [`crate::Node::begin_turn`] runs `read_clock`, `take_input`, `run_timers` and `send`. The
//! state machine then runs its tasks, and the iteration ends. `fast_path.rs` describes the
//! shortcuts that the three iterations of a commit take.
//!
//! Each step only runs if it has work to do, and that check is in this file, next to the call. This
//! matters for latency, because most iterations need only a few of the steps.

use crate::client::outcome::Reason;
use crate::events::store::Condition;
use crate::links::Scope;
use crate::node::parts::{Parts, Running};
use crate::node::requests::availability::Observation;
use crate::node::requests::log_reads::Readable;
use crate::node::requests::sessions::Expiry;
use crate::node::shutdown::Shutdown;
use crate::node::status::health::{STALL_MAX, may_stop_commands};
use crate::node::status::report::REPORT_AGE_MAX;
use crate::options::{Internals, LeaderEligibility};
use crate::status::Availability;
use crate::status::stages::Stage;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Nanos, NodeId, Paxos, RowFlags, Slot};
use quorate_pmem_log::StorageBackend;
use quorate_transport::Channel;
use std::sync::atomic::Ordering;

/// The interval for checks that don't need precise timing: request timeouts, lost commands and
/// checkpoints.
pub(crate) const CHECK_INTERVAL: Nanos = Nanos::from_millis(20);
/// A longer time between two checks means that the process was paused.
const PROCESS_PAUSE_MIN: Nanos = Nanos::from_millis(2_000);
/// The check interval for a quiescent replica without requests.
const IDLE_INTERVAL: Nanos = Nanos::from_millis(60_000);

impl Running<'_> {
    /// This step comes first, because nothing may rely on a lease once the clock has jumped (rule
    /// R11).
    pub(crate) fn read_clock(&mut self, has_jumped: bool) {
        // By now the front end has written the last iteration's replies.
        self.sample(&[Stage::Replied]);
        if has_jumped {
            self.core.on_clock_anomaly();
            // The monotonic clock does not count the time for which the host was suspended.
            let now = self.parts.env.now();
            self.parts.clients.sessions.attend(|it| it.on_pause(now, now));
        }
        if self.parts.time.is_due(self.parts.env.now()) {
            self.adjust_time();
        }
    }

    /// Passes all input to the core: records and rows, finished fsyncs, and the checkpoint worker's
    /// results. Returns whether there was any.
    ///
    /// This runs before the timers. Otherwise, after the process has been paused, they would expire
    /// even though the heartbeats that satisfy them are waiting in memory.
    pub(crate) fn take_input(&mut self, scope: Scope) -> bool {
        let room = self.room();
        let Parts { links, env, .. } = self.parts;
        // A ring counts as granted before its first record is read (rule B1).
        links.report_grants(self.core);
        let mut busy = links.receive(self.core, env.now(), room, scope);

        // The log comes before the checkpoints, because a checkpoint may be waiting for this fsync
        // (rule K9).
        if self.parts.log.has_sync_thread() && !self.parts.log.is_settled(self.core) {
            busy |= self.poll_durable();
        }
        if self.parts.checkpoints.is_poll_due() {
            busy |= self.poll_checkpoints();
        }
        if self.core.next_to_salvage().is_some() {
            busy |= self.salvage();
        }
        busy
    }

    /// Runs the core's timers and the periodic checks.
    pub(crate) fn run_timers(&mut self) {
        let now = self.parts.env.now();
        if now >= self.core.poll_timeout() {
            self.core.on_time(now);
        } else {
            self.core.update_time(now);
        }
        // An election may have begun, and no other event may precede its fence (rule B2).
        self.parts.links.serve_fences(self.core, now);

        if self.parts.begin_checks() {
            self.run_checks();
        }
    }

    #[inline(never)]
    fn run_checks(&mut self) {
        let now = self.parts.env.now();
        // Even an idle log can fail, because its sync thread also removes segments.
        self.poll_durable();
        // A quiescent replica may have slept for long, and is about to admit a write.
        self.parts.check_directory();
        self.report_application();
        self.parts.check_requests(Some(self.core));
        if self.parts.clients.sessions.local.silent_since().is_some() {
            // The quiescent leader may have failed.
            self.core.wake_up(now);
        }
        self.parts.was_member |= self.core.configurations().latest().names(self.core.node());
        self.follow_leadership();
        self.pursue_lifecycle();
        self.pursue_members();
        self.pursue_limit();
        self.pursue_activation();
        self.preserve_space();
        self.consider_checkpoint();
        self.release_backlog();
        self.parts.checkpoints.limit_log(&mut self.parts.log);
        self.trim_volatile_log();
        let Parts { application, throttle, log, checkpoints, env, links, .. } = self.parts;
        checkpoints.check_restore(application, now);
        throttle.update(self.core, links.peers(), log.get(), checkpoints, env);
        self.fetch_snapshot();
        self.record_log_start();
        self.continue_scrub();
        self.follow_activation();
        self.exchange_digests();
        self.record_replies();
        self.request_comparison();
        self.parts.links.reset_unidentified(now);
        self.record_retirement();
        self.announce_lineage();
        self.parts.links.free_idle_buffers(now);
    }

    /// Begins a `Leadership` if this replica leads, and ends one whose ballot no longer leads.
    fn follow_leadership(&mut self) {
        let leads = self.core.own_ballot();
        if self.parts.clients.sessions.epochs.ballot() != leads {
            self.parts.clients.sessions.end_epoch(&Reason::LeadershipEnded);
        }
        if let Some(ballot) = leads.filter(|_| self.is_epoch_due()) {
            self.core.wake_up(self.parts.env.now());
            self.parts.clients.sessions.epochs.begin(ballot);
        }
    }

    fn is_epoch_due(&self) -> bool {
        self.parts.env.shared.wants_epochs.load(Ordering::Relaxed)
            && self.core.is_leader()
            && self.parts.clients.sessions.epochs.ballot().is_none()
            && self.parts.failure().is_none()
    }

    /// Answers a read of the log, if one is ready. Returns whether it did.
    #[inline(never)]
    fn serve_log_reads(&mut self) -> bool {
        let Parts { application, checkpoints, clients, log, env, .. } = self.parts;
        let Some(state) = application.state() else { return false };
        let first =
            log.get().first_slot_through(self.core.commit_slot()).max(checkpoints.log_from());
        let from = Readable { core: self.core, log: log.get(), omissions: &state.omissions, first };
        clients.log_reads.serve(&from, env.now())
    }

    /// Admits requests and sends what this iteration has decided. Returns whether there was
    /// anything to do.
    ///
    /// Requests come after the input and the timers, so that they see the current leader and the
    /// window space that this iteration's commits have freed. They come before the effects, so that
    /// a command is sent in the same iteration in which it arrived.
    pub(crate) fn send(&mut self) -> bool {
        if self.parts.inbox.len() > 0 {
            self.admit_requests();
        }
        // Do this once for all of this iteration's reads, so that they share one confirmation.
        self.core.start_reads();
        // A new member needs its channels before anything is sent to it.
        if !self.parts.links.is_following(self.core) {
            self.parts.links.follow_membership(self.core, self.parts.env.now());
        }
        if self.has_commands_or_new_route() {
            self.send_commands();
        }

        let mut busy = self.process_effects();
        if !self.parts.clients.log_reads.is_empty() {
            busy |= self.serve_log_reads();
        }
        if !self.parts.clients.copies.is_empty() {
            self.parts.clients.copies.serve(self.core);
        }
        self.sample(&[Stage::Persisted, Stage::Voted, Stage::Committed]);
        busy
    }

    /// Whether there may be something to propose or to forward, or another replica to send it to.
    #[inline]
    fn has_commands_or_new_route(&self) -> bool {
        let leader = self.parts.clients.sessions.route().leader;
        self.parts.has_commands()
            || self.parts.application.summary().deadline_ms.is_some()
            || self.parts.batcher.is_holding()
            || leader.is_none()
            || leader != self.core.leader_ballot()
    }

    /// Carries out what the core has decided. Returns whether there was anything.
    fn process_effects(&mut self) -> bool {
        // A log repair must be recorded before any row carries its vote.
        self.process_notices();

        // Heartbeats go first, because large records take a long time to write.
        if self.core.has_due_rows() && self.parts.links.is_heartbeat_due(self.core) {
            let flags = self.row_flags();
            self.parts.links.send_heartbeats(self.core, self.parts.env.clock, flags);
        }
        let Parts { links, log, .. } = self.parts;
        // Delaying records for the spare follower saves system calls, which only TCP makes. With
        // `file`, no follower stays spare for long, because the faster fsync changes from write to
        // write.
        let thrifty = links.has_hints() && log.get().medium() != StorageBackend::File;
        let mut busy = self.core.is_leader() && links.ship(self.core, thrifty);

        // Records were shipped first, so that the followers' logs work in parallel with this one.
        if !self.parts.log.is_settled(self.core) {
            if !self.core.is_leader() && self.parts.log.is_volatile_and_writable() {
                self.vote_before_append();
            }
            busy |= self.append();
            busy |= self.flush();
        } else {
            // A settled log has no persist to poll. Finding none lets the core raise its
            // `log_commit_slot`, so that the next record can carry this iteration's commit slot.
            self.core.poll_persist();
        }

        // On a memory-mapped backend the flush has already finished. It may have completed a
        // quorum, an election or a repair, so process notices again before sending rows.
        self.process_notices();

        // Rows follow the flush, since they carry the durable vote (rule A5).
        if self.core.has_due_rows() || self.parts.links.is_credit_due() {
            let flags = self.row_flags();
            self.parts.links.send_rows(self.core, self.parts.env.clock, flags);
        }
        let Parts { links, log, env, .. } = self.parts;
        if self.core.has_rare_effects() || !log.peer_reads().is_idle() {
            // Send messages now, so that they don't wait for the log reads, which add their own
            // replies.
            links.send_messages(self.core);
            log.serve_peer_reads(self.core, env.now());
            links.send_messages(self.core);
        }
        // Do this last, since it resets channels that the calls above may still have used.
        links.renew_fenced(self.core);
        busy
    }

    /// Votes for a single record before it is copied to a volatile log (rule A5). The core already
    /// holds it, and a volatile log is no more durable than the core's memory. The caller appends
    /// it next. If that fails, [`crate::node::log::ReplicaLog`] keeps the record and retries.
    #[inline]
    fn vote_before_append(&mut self) {
        let Some(number) = self.core.sole_pending_persist() else { return };
        self.core.on_persisted(number);
        // A notice must be processed before any row, so it takes the usual order.
        if !self.core.has_rare_effects() {
            let flags = self.row_flags();
            self.parts.links.send_rows(self.core, self.parts.env.clock, flags);
        }
    }

    /// How many bytes of further records this replica can take.
    fn room(&self) -> usize {
        let Parts { log, application, env, divergence, .. } = &*self.parts;
        if application.is_backlogged(self.core, env, divergence) { 0 } else { log.room() }
    }

    /// The row flags that the replica adds to the core's.
    fn row_flags(&self) -> RowFlags {
        let is_catching_up = self.parts.throttle.is_catching_up(self.parts.env.now());
        let application = &self.parts.application;
        let has_failed = application.has_failed() && application.snapshot_needed().is_none();
        let flag = |flag, is_set| if is_set { flag } else { 0 };
        RowFlags(
            flag(RowFlags::FULL, self.room() == 0)
                | flag(RowFlags::CATCHING_UP, is_catching_up)
                | flag(RowFlags::STATE_MACHINE_FAILED, has_failed)
                | flag(RowFlags::NOT_ELIGIBLE, self.parts.metrics.vitals.is_unfit)
                | flag(
                    RowFlags::OCCUPIED,
                    self.parts.application.is_occupied(self.parts.env.now()),
                ),
        )
    }

    #[inline]
    pub(crate) fn sample(&mut self, stages: &[Stage]) {
        self.parts.metrics.sample(stages, self.core, &self.parts.env);
    }

    /// Whether the state machine may have work.
    #[inline]
    pub(crate) fn has_task(&self) -> bool {
        self.core.applied_slot() < self.core.commit_slot()
            || self.core.has_ready_reads()
            || !self.parts.clients.reads.are_idle()
            || self.parts.checkpoints.has_task()
            || self.parts.batcher.is_resolution_due(self.core.has_applied_all())
    }

    /// Whether another iteration would have nothing to do until input arrives or a timer is due.
    #[inline]
    pub(crate) fn is_settled(&self) -> bool {
        let Parts { inbox, log, links, .. } = &*self.parts;
        inbox.len() == 0
            && self.parts.clients.log_reads.is_empty()
            && !self.parts.has_commands()
            && !self.parts.batcher.has_resolved()
            && !self.has_task()
            && !self.core.has_rare_effects()
            && !self.core.has_due_rows()
            && self.core.next_to_salvage().is_none()
            && log.is_settled(self.core)
            && links.is_following(self.core)
    }

    /// When the next iteration is due, unless an event arrives first.
    #[inline]
    pub(crate) fn next_turn(&self, core_timeout: Nanos) -> Nanos {
        let Parts { env, log, application, batcher, time, .. } = &*self.parts;
        let now = env.now();
        let is_idle = self.core.is_quiescent()
            && self.parts.is_idle(self.core.applied_slot())
            && self.parts.monitor.is_failed_or_removed()
                == self.parts.is_failed_or_removed(Some(self.core))
            && !self.is_epoch_due();
        let next = now + if is_idle { self.parts.idle_interval() } else { CHECK_INTERVAL };
        let next = next.min(core_timeout);
        let next = log.peer_reads().next_retry().map_or(next, |retry| retry.min(next));

        // The leader commits a timestamp at each of the state machine's deadlines.
        let Some(deadline_ms) = application.summary().deadline_ms else { return next };
        if !self.core.is_leader() || deadline_ms <= batcher.stamp_ms() {
            return next;
        }
        match deadline_ms.saturating_sub(time.at(now)) {
            // The deadline has already passed, which means that the leader cannot propose right
            // now. An event will change that.
            0 => next,
            wait_ms => next.min(now + Nanos::from_millis(wait_ms.min(1_000))),
        }
    }
}

impl Parts {
    /// Whether commands wait to be proposed or forwarded.
    #[inline]
    pub(crate) fn has_commands(&self) -> bool {
        self.clients.sessions.is_due() || self.batcher.has_forwarded()
    }

    /// Moves requests from other threads to the inbox.
    #[inline]
    pub(crate) fn take_requests(&mut self) {
        if self.env.shared.has_requests() {
            self.env.on_arrival();
            self.inbox.take_shared(&self.env.shared, self.env.now());
        }
    }

    /// Wakes the callers whose relay is overdue. Returns when the next one will be.
    #[inline]
    pub(crate) fn finish_relays(&mut self) -> Option<Nanos> {
        let callers = &mut self.clients.sessions.callers;
        callers.relay_deadline()?;
        callers.finish_relays(self.env.precise_now());
        callers.relay_deadline()
    }

    /// Whether the periodic checks are due. If so, their next interval begins.
    pub(crate) fn begin_checks(&mut self) -> bool {
        let is_due = self.are_checks_due();
        if is_due {
            self.checked_at = self.env.now();
        }
        is_due
    }

    #[inline]
    pub(crate) fn are_checks_due(&self) -> bool {
        self.env.now().since(self.checked_at) >= CHECK_INTERVAL
    }

    /// How long a quiescent replica may sleep after this iteration. An iteration skips the periodic
    /// checks and the status if they ran recently, and we must not leave its changes unnoticed for
    /// a minute.
    #[cold]
    fn idle_interval(&self) -> Nanos {
        let now = self.env.now();
        let is_complete = self.checked_at >= now && self.metrics.reported_at >= now;
        let Internals { leader_eligible, shard, .. } = &self.env.options.internal;
        if !is_complete {
            REPORT_AGE_MAX
        } else if leader_eligible.may_change() && shard.is_none() {
            LeaderEligibility::IDLE_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    /// Decides whether this replica is available, fails requests that have waited too long, and
    /// probes for lost commands. `core` is `None` until the replica has joined a cluster.
    pub(crate) fn check_requests(&mut self, core: Option<&Paxos>) {
        let now = self.env.now();
        self.pause_while_occupied(core);
        let gap = now.since(std::mem::replace(&mut self.requests_checked_at, now));
        if gap >= PROCESS_PAUSE_MIN {
            self.clients.sessions.local.skip_process_pause(gap, now);
            self.clients.sessions.proxy.skip_process_pause(now);
            self.log.skip_process_pause(now);
            self.monitor.skip_process_pause(now);
        }
        if let Some(core) = core {
            self.check_attendance(core, gap);
        }
        let seen = self.observe(core);
        let before = self.monitor.availability();
        let wants_probe = self.env.shared.health.wants_probe.swap(false, Ordering::Relaxed)
            && seen.has_cluster
            && !seen.is_failed_or_removed;
        if self.monitor.update(now, &seen) || wants_probe {
            self.clients.sessions.local.expect_answer(now);
        }
        let availability = self.monitor.availability();
        let is_outage = availability == Availability::Unavailable;
        let expiry = Expiry { now, reason: self.monitor.reason(), is_outage };
        if availability != before {
            // Publish this before failing requests, since a caller may check it to decide whether
            // to redirect its client.
            self.env.shared.publish_availability(availability);
            if is_outage && seen.has_cluster && !self.shutdown.has_ended_service() {
                tracing::warn!(
                    "this replica is unavailable because it cannot commit writes; see its status \
                     for the cause"
                );
            } else if before == Availability::Unavailable && availability == Availability::Serving {
                tracing::info!("this replica is accepting requests again");
            }
        }

        let failure = self.failure();
        self.inform_subscribers(failure.as_ref(), core);
        let Self { clients, inbox, env, .. } = self;
        if !seen.has_cluster && failure.is_some() {
            // This replica will never join a cluster, and nothing else would end a `ready` without
            // a deadline.
            inbox.reject_where(
                |_| failure.clone(),
                &env.shared.quota,
                &mut clients.sessions.callers,
            );
        }
        if seen.has_cluster {
            if env.buggify(Point::EarlyResend) {
                clients.sessions.local.resend(now);
            }
            clients.sessions.on_time(&expiry);
        }
        let is_congested = seen.has_leader && clients.sessions.is_congested();
        inbox.expire(&expiry, is_congested, &env.shared.quota, &mut clients.sessions.callers);
        clients.log_reads.expire(&expiry);
        clients.deadlines.expire(now);
        let expired_reads = clients.reads.expire(&expiry);
        self.metrics.counters.requests_failed += expired_reads;
        self.log_failed_requests(expired_reads);
    }

    /// Decides whether subscribers may read this replica's events (rule F4).
    fn inform_subscribers(&mut self, failure: Option<&Reason>, core: Option<&Paxos>) {
        let condition = match (failure, core) {
            (Some(reason), _) => Condition::Failed(reason.clone()),
            (None, Some(core)) if self.is_removed(core) => {
                Condition::Failed(Reason::NotMember(core.node()))
            }
            (None, Some(_)) if self.replay_check.is_done() => {
                let has_committed = self.clients.sessions.local.answered_at().is_some();
                if has_committed { Condition::CaughtUp } else { Condition::Verified }
            }
            (None, _) => Condition::Unverified,
        };
        if condition != self.clients.condition {
            self.env.shared.events.set_condition(condition.clone());
            self.clients.condition = condition;
        }
    }

    /// Notices a pause from the `gap` since the last check, and publishes the absences (rule S18).
    fn check_attendance(&mut self, core: &Paxos, gap: Nanos) {
        let (now, sessions) = (self.env.now(), &mut self.clients.sessions);
        let committed = || {
            let rows = core.peer_nodes().filter_map(|peer| core.peer_row(peer));
            rows.map(|(row, _)| row.commit_slot).fold(core.commit_slot(), Slot::max)
        };
        let follows = core.own_ballot().is_none() && !core.is_quiescent();
        sessions.attend(|attendance| {
            attendance.on_check(gap, core.is_quiescent(), core.election_timeout_max(), now);
            attendance.on_progress(gap, follows.then(committed), now);
            attendance.update(now, core.applied_slot(), committed);
        });
        self.env.shared.absences.publish(sessions.attendance.absences());
    }

    fn log_failed_requests(&mut self, expired_reads: u64) {
        let Self { clients, env, metrics, .. } = self;
        let (limits, now) = (&mut metrics.log_limits, env.now());
        let (quota, sessions) = (&env.shared.quota, &clients.sessions);
        if let Some(count) = limits.refused_requests.set_total(quota.refused(), now) {
            let waiting = quota.requests();
            tracing::debug!(count, waiting, "rejected requests, because the queue was full");
        }
        if let Some(count) = limits.failed_requests.set_total(sessions.callers.failed, now) {
            tracing::debug!(
                count,
                last_error = sessions.callers.last_failure.as_ref().map(tracing::field::display),
                waiting = quota.requests(),
                in_flight = sessions.local.in_flight(),
                "requests failed"
            );
        }
        if let Some(count) = limits.expired_reads.add(expired_reads, now) {
            tracing::debug!(count, waiting = clients.reads.len(), "reads expired");
        }
    }

    /// Pauses the timeouts while this replica or its leader executes a long command (rule S17).
    fn pause_while_occupied(&mut self, core: Option<&Paxos>) {
        let now = self.env.now();
        // Without a leader the requests wait for an election, whatever else is going on.
        let is_occupied = core.is_some_and(|core| {
            let row = core.other_leader().and_then(|leader| core.peer_row(leader));
            core.leader().is_some() && self.application.is_occupied(now)
                || row.is_some_and(|(row, _)| row.flags.has(RowFlags::OCCUPIED))
        });
        let grace = crate::options::nanos(self.env.options.execution_grace);
        let time = self.busy_timer.pause(is_occupied, now, grace);
        if time > Nanos(0) {
            if self.metrics.log_limits.paused_timeouts.add(1, now).is_some() {
                let is_local = self.application.is_occupied(now);
                tracing::debug!(
                    state_machine = if is_local { "this replica's" } else { "the leader's" },
                    "pausing request timeouts while a state machine runs a long task"
                );
            }
            self.inbox.pause(time);
            self.clients.sessions.pause(time, now);
            self.clients.reads.pause(time);
        }
    }

    fn is_failed_or_removed(&self, core: Option<&Paxos>) -> bool {
        self.failure().is_some() || core.is_some_and(|core| self.is_removed(core))
    }

    fn observe(&self, core: Option<&Paxos>) -> Observation {
        let sessions = &self.clients.sessions;
        // Slow reads and slow groups from remote clients don't prove an outage, but they are a
        // reason to probe. The windows aim for a fifth of the timeout.
        let delay_max = Nanos(self.env.shared.request_timeout.0 / 5);
        let is_delayed = |since| self.env.now().since(since) >= delay_max;
        Observation {
            is_failed_or_removed: self.is_failed_or_removed(core),
            // This problem comes from the last status. If it is stale, that only costs a probe.
            is_suspect: self.metrics.problem.as_ref().is_some_and(may_stop_commands)
                || sessions.proxy.waiting_since().is_some_and(is_delayed)
                || self.clients.reads.unconfirmed_since().is_some_and(is_delayed),
            is_disk_stalled: self.log.stalled_for(self.env.now()) >= STALL_MAX,
            has_cluster: core.is_some(),
            has_leader: core.is_some_and(|core| core.leader().is_some()),
            silent_since: sessions.local.silent_since(),
            answered_at: sessions.local.answered_at(),
            stamp_ms: self.time.at(self.env.now()),
            applied_ms: self.application.summary().time_ms,
        }
    }

    /// Called when part of a long record or message from `peer` has arrived.
    pub(crate) fn on_receiving(&mut self, peer: NodeId, channel: Channel) {
        let now = self.env.now();
        if channel == Channel::Control {
            self.checkpoints.fetch_mut().on_receiving(peer, now);
            // A message is only decoded once it is complete, so this part could belong to any kind
            // of message. It therefore only extends a catch-up, whose replies can be slow, and
            // never starts one.
            if self.throttle.is_catching_up(now) {
                self.throttle.on_own_progress(now);
            }
        }
    }

    /// Whether nothing is waiting for an event that only a later iteration can detect.
    fn is_idle(&self, applied: Slot) -> bool {
        self.inbox.len() == 0
            && !self.batcher.has_forwarded()
            && self.clients.are_idle()
            && self.log.is_idle()
            && self.checkpoints.is_idle(applied)
            && self.divergence.is_idle()
            && !self.replay_check.is_due(self.replies_to_record())
            && self.application.is_idle()
            && self.links.are_idle()
            && matches!(self.shutdown, Shutdown::NotRequested)
    }
}
