//! The event loop step that admits requests and passes each one to the component that serves it.
//! Membership changes, leadership transfers and changes to the command size limit are carried out
//! here.

use crate::client::consistency::Consistency;
use crate::client::deadlines::TimedReply;
use crate::client::operations::{Initialized, Operation};
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::{Body, Queries, Request, Terms};
use crate::client::view::Reader;
use crate::node::parts::{Parts, Running, wrong_release};
use crate::node::requests::command_limit::LimitRequest;
use crate::node::requests::inbox::Conditions;
use crate::node::requests::members::{Barrier, DiskTest, MembersRequest, next_step, readmitted};
use crate::node::requests::reads::Read;
use crate::node::status::vitals::is_unfit;
use crate::status::Availability;
use quorate_consensus::{
    Address, Change, Configuration, Member, MemberChange, Message, NodeId, ReconfigurationError,
    RowFlags, Slot, TransferError,
};
use tokio::sync::oneshot;

impl Parts {
    /// Why this replica cannot execute commands or queries, or `None` if it can.
    #[inline]
    pub(crate) fn failure(&self) -> Option<Reason> {
        if let Some(reason) = self.application.failure().and_then(wrong_release) {
            Some(reason)
        } else if self.log.has_failed() {
            Some(self.retirement.problem().map_or(Reason::LogFailed, |_| Reason::Retired))
        } else if self.application.has_failed() {
            Some(Reason::StateMachineFailed)
        } else if self.divergence.has_ended_service() {
            Some(Reason::Diverged)
        } else if self.shutdown.has_ended_service() {
            Some(Reason::Stopped)
        } else {
            None
        }
    }
}

impl Running<'_> {
    /// Admits as many waiting requests as there is capacity for.
    #[inline(never)]
    pub(crate) fn admit_requests(&mut self) {
        loop {
            let failure = self.parts.failure();
            let Parts { inbox, clients, env, log, monitor, metrics, .. } = self.parts;
            let conditions = Conditions {
                failure,
                is_outage: monitor.availability() == Availability::Unavailable,
                log_shortage: log.shortage(),
                lacks_durable_majority: metrics.vitals.lacks_durable_majority(),
                leads: self.core.own_ballot(),
                privileged: env.options.internal.privileged,
                is_unversioned: self.core.configurations().latest().is_unversioned,
            };
            let quota = &env.shared.quota;
            if inbox.has_writes() {
                // The quiescent leader may have failed.
                self.core.wake_up(env.now());
                inbox.admit_writes(&conditions, quota, &mut clients.sessions, env.now());
            }
            if !inbox.has_others() {
                return;
            }

            let has_room = clients.reads.has_room();
            match inbox.next_other(&conditions, quota, has_room, &mut clients.sessions.callers) {
                Some(Request { terms, body: Body::Read { queries, consistency } }) => {
                    self.read(consistency, Read { queries, terms });
                }
                Some(Request { terms, body: Body::Operation(operation) }) => {
                    self.operate(*operation, terms);
                }
                _ => return,
            }
        }
    }

    #[cold]
    fn operate(&mut self, operation: Operation, terms: Terms) {
        let now = self.parts.env.now();
        if !matches!(
            operation,
            Operation::ReadLog { .. } | Operation::Init(_) | Operation::Sessions(_)
        ) {
            self.core.wake_up(now);
        }
        match operation {
            Operation::ReadLog { first, reply } => {
                self.parts.clients.log_reads.push(first, reply, terms);
            }
            Operation::Sessions(read) => {
                self.parts.clients.table_reads.push(read);
                self.read_session_table();
            }
            Operation::Ready { reply } => self.await_ready(reply, terms),
            Operation::AwaitTimeout { reply } => self.await_timeout(reply, terms),
            Operation::SafeToStop { reply } => self.await_safe_to_stop(reply, terms),
            Operation::Copies { slot, wanted, reply } => {
                self.parts.clients.copies.push(slot, wanted, reply);
            }
            Operation::Checkpoint { reply } => {
                let reply = self.parts.clients.deadlines.watch(reply, terms.long_deadline());
                self.request_checkpoint(reply);
            }
            Operation::Init(init) => {
                init.reply(Ok(Initialized { cluster: self.record.cluster, is_new: false }));
            }
            Operation::Rebuild { reply } => self.rebuild(reply),
            Operation::ResetTime { reply } => drop(reply.send(self.reset_time())),
            Operation::Blocks { slot, first, reply } => {
                let reply = self.parts.clients.deadlines.watch(reply, terms.long_deadline());
                self.parts.checkpoints.export(slot, first, reply, now);
            }
            Operation::Transfer { to, reply } => {
                let reply = self.parts.clients.deadlines.watch(reply, terms.deadline());
                self.transfer_leadership(to, reply);
            }
            Operation::Members { goal, reply } => self.begin_members(goal, reply, terms),
            Operation::Limit { .. } if self.parts.clients.limit.is_some() => {
                operation.fail(Failure::Rejected(Reason::Busy));
            }
            Operation::Limit { bytes, reply } => {
                let barrier = self.begin_barrier(terms);
                self.parts.clients.limit =
                    Some(LimitRequest::new(bytes, barrier, reply, terms.deadline()));
            }
            Operation::Activate { version, reply } => self.begin_activation(version, reply, terms),
            Operation::Change { change, reply } => {
                let outcome = self
                    .check_addresses(&change, None)
                    .and_then(|()| self.change_members(change).map_err(Reason::Members))
                    .inspect_err(|error| tracing::warn!(%error, "membership change rejected"));
                let _ = reply.send(outcome.map_err(Failure::Rejected));
            }
        }
    }

    /// Answers the requests for the session table, unless a task has it.
    #[cold]
    pub(crate) fn read_session_table(&mut self) {
        let (failure, slot) = (self.parts.failure(), self.core.applied_slot());
        let reads = &mut self.parts.clients.table_reads;
        if let Some(reason) = failure {
            reads.drain(..).for_each(|read| read.fail(Failure::Rejected(reason.clone())));
        } else if let Some(state) = self.parts.application.state() {
            reads.drain(..).for_each(|read| read.answer(&state.sessions, slot));
        }
    }

    /// Whether the state machine is being restored, or its storage is older than the start of the
    /// log.
    fn awaits_state(&self) -> bool {
        let applied = self.core.applied_slot();
        self.parts.checkpoints.is_restoring()
            || applied < self.parts.checkpoints.stored_slot()
            || self.parts.checkpoints.storage().is_some() && applied.next() < self.core.log_first()
    }

    fn read(&mut self, consistency: Consistency, read: Read) {
        match consistency {
            Consistency::Stale if self.awaits_state() => {
                let body = Body::Read { queries: read.queries, consistency };
                self.parts.clients.sessions.callers.reject(body, Reason::Restoring);
            }
            Consistency::Stale => self.parts.clients.reads.push_bounded(Slot::ZERO, read),
            Consistency::AtLeast(slot) => self.parts.clients.reads.push_bounded(slot, read),
            Consistency::Linearizable => {
                let ticket = self.core.read_index(self.parts.env.now());
                self.parts.clients.reads.push_linearizable(ticket, read);
            }
        }
    }

    /// Rule T6. The reset command is only correct if it follows a timestamp from the replica that
    /// computed it. We therefore queue it with the forwarded groups, which are dropped when
    /// leadership is lost.
    fn reset_time(&mut self) -> Result<(), Failure> {
        let reset = self.parts.time.reset().filter(|_| self.core.is_leader());
        let group = reset.ok_or(Failure::Rejected(Reason::TimeNotReset))?.to_group();
        if !self.send_control(group) {
            return Err(Failure::Rejected(Reason::Busy));
        }
        tracing::warn!(
            ahead_ms = self.parts.time.skew_ms(),
            "resetting the cluster's replicated time to match the replicas' clocks, as requested"
        );
        Ok(())
    }

    fn transfer_leadership(&mut self, to: Option<NodeId>, reply: TimedReply<NodeId>) {
        match self.core.transfer(self.parts.env.now(), to) {
            Ok(_) => self.parts.clients.transfer = Some(reply),
            Err(error) => {
                let error = match error {
                    TransferError::NotEligible(node) if let Some(fault) = self.fault_of(node) => {
                        format!("replica {node} {fault}")
                    }
                    _ => error.to_string(),
                };
                tracing::warn!(%error, "leadership transfer rejected");
                reply.send(Err(Failure::Rejected(Reason::NotTransferred(error))));
            }
        }
    }

    /// What is known to be wrong with the member `node`.
    fn fault_of(&self, node: NodeId) -> Option<&'static str> {
        if !self.core.configurations().latest().names(node) {
            return None;
        }
        let Some((row, age)) = self.core.peer_row(node).filter(|_| self.core.row_is_current(node))
        else {
            return Some("is not connected. Start it if it is down, otherwise check the network");
        };
        if u128::from(age.0) >= self.parts.env.options.election_timeout_min.as_nanos() {
            return Some(
                "is not responding. Check whether its process is suspended or its host is \
                 overloaded",
            );
        }
        is_unfit(row.flags)
            .then_some("has a problem that keeps it from leading. Its status says what to do")
    }

    fn change_members(&mut self, mut change: Change) -> Result<Slot, ReconfigurationError> {
        // The configuration publishes the addresses of all members, not only of new ones.
        let has = |addresses: &[Address], node| addresses.iter().any(|at| at.node == node);
        let latest = self.core.configurations().latest();
        for address in &self.parts.env.options.internal.addresses {
            if !has(&change.addresses, address.node) && !has(&latest.addresses, address.node) {
                change.addresses.push(address.clone());
            }
        }

        let slot = self.core.propose_configuration(&change)?;
        let list =
            |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        tracing::info!(
            %slot,
            voters = %list(&change.voters),
            learners = %list(&change.learners),
            readmitted = %list(&change.readmit),
            "membership change proposed"
        );
        Ok(slot)
    }

    pub(super) fn begin_members(
        &mut self,
        goal: MemberChange,
        reply: ReplySender<Configuration>,
        terms: Terms,
    ) {
        // The application's request takes priority. The replica retries its own later.
        if self.parts.clients.lifecycle.cancel_own_change() {
            self.parts.clients.members = None;
        }
        if let MemberChange::Remove(node) = goal {
            let adds_it =
                |it: &mut MembersRequest| it.goal.staying().is_some_and(|at| at.node == node);
            if let Some(other) = self.parts.clients.members.take_if(adds_it) {
                other.fail(Reason::NotMember(node));
            }
        }
        if self.parts.clients.members.is_some() {
            return drop(reply.send(Err(Failure::Rejected(Reason::Busy))));
        }
        let barrier = self.begin_barrier(terms);
        self.parts.clients.members = Some(MembersRequest::new(goal, reply, barrier, terms));
    }

    pub(crate) fn begin_barrier(&mut self, terms: Terms) -> Barrier {
        let (passed, barrier) = oneshot::channel();
        let read = Read { queries: Queries::none(Reader::Barrier(passed)), terms };
        self.read(Consistency::Linearizable, read);
        barrier
    }

    /// Completes the pending change to the command size limit, or sends it to the leader.
    pub(crate) fn pursue_limit(&mut self) {
        let now = self.parts.env.now();
        let applied = self.parts.application.summary().limit;
        self.parts.clients.limit =
            self.parts.clients.limit.take().and_then(|it| it.check(applied, now));

        let due = self.parts.clients.limit.as_mut().and_then(|it| it.begin_retry(now));
        let Some(groups) = due.map(|command| command.to_group()) else { return };
        self.core.wake_up(now);
        self.send_control(groups);
    }

    /// Completes the pending membership change, or requests its next step.
    pub(crate) fn pursue_members(&mut self) {
        let now = self.parts.env.now();
        let configurations = self.core.configurations();
        let latest = configurations.latest();
        // A removed member may receive nothing after its removal.
        let is_removed = latest.members().all(|member| member.node != self.core.node());
        let is_chosen = configurations.latest_slot() <= self.core.commit_slot();
        let is_final = is_chosen && (latest.finalized || is_removed);
        let request = self.parts.clients.members.take();
        let is_connected = |member| self.is_connected(member);
        self.parts.clients.members =
            request.and_then(|it| it.check(latest, is_connected, is_final, now));

        let Some(request) = &mut self.parts.clients.members else { return };
        if !is_final || !request.begin_retry(now) {
            return;
        }
        let configuration = latest.id;
        let goal = request.goal.clone();
        // The leader ignores the request if its configuration is not the one that we check against.
        if let Err(reason) = self.check_addresses(&next_step(&goal, latest), goal.leaving()) {
            if let Some(request) = self.parts.clients.members.take() {
                request.reject(reason);
            }
            return;
        }
        if self.core.is_leader() {
            if let Err(error) = self.propose_step(&goal)
                && let Some(request) = &mut self.parts.clients.members
            {
                request.on_refusal(
                    configuration,
                    is_catching_up(&error),
                    Reason::Members(error),
                    now,
                );
            }
        } else if let Some(leader) = self.core.leader() {
            let request = Message::MembersRequest { configuration, change: Box::new(goal) };
            self.parts.links.post(leader, &request);
        }
    }

    /// Handles a peer's request for the step after `configuration`.
    pub(crate) fn on_members_request(
        &mut self,
        from: NodeId,
        configuration: u64,
        goal: &MemberChange,
    ) {
        if configuration == self.core.configurations().latest().id
            && let Err(error) = self.propose_step(goal)
        {
            let is_catching_up = is_catching_up(&error);
            let reason = error.to_string().into();
            self.parts
                .links
                .post(from, &Message::MembersRefusal { configuration, is_catching_up, reason });
        }
    }

    fn propose_step(&mut self, goal: &MemberChange) -> Result<Slot, ReconfigurationError> {
        self.core.wake_up(self.parts.env.now());
        // The first step would publish a different address for a voter that works fine at its known
        // address.
        let mut voters = self.core.configurations().latest().voters.iter();
        let is_readmitted = |voter: &&Member| Some(voter.node) == readmitted(goal);
        if voters.find(is_readmitted).is_some_and(|voter| self.is_connected(*voter)) {
            return Err(ReconfigurationError::Unchanged);
        }
        let change = next_step(goal, self.core.configurations().latest());
        let next = self.core.check_configuration(&change)?;
        if next.voters != self.core.configurations().latest().voters {
            self.test_disks(&next)?;
        }
        self.change_members(change)
    }

    /// Fails until the disks that `next` depends on have persisted a new slot, and its new voters
    /// have applied one and are fit to serve. The requester keeps retrying.
    fn test_disks(&mut self, next: &Configuration) -> Result<(), ReconfigurationError> {
        let Parts { clients, env, .. } = self.parts;
        let latest = self.core.configurations().latest();
        let slot = clients.disk_test.slot(latest.id, self.core.last_slot(), env.now());
        if self.core.last_slot() < slot {
            // The session's probe serves as a write that has no effect.
            clients.sessions.local.expect_answer(env.now());
        }
        let to_apply = clients.disk_test.slot_to_apply(latest.id, slot);
        let leads = self.core.own_ballot();
        let is_learner = |node| latest.learners.iter().any(|learner| learner.node == node);
        let tested = DiskTest::check(latest, next, |node| match self.core.peer_row(node) {
            Some((row, _)) if is_unfit(row.flags) && is_learner(node) => false,
            // The peer may have caught up to the slot without voting for it. But a value that it
            // accepted from an earlier leader does not count as a new write.
            Some((row, _)) => {
                let is_new = Some(row.accepted_ballot) == leads || row.commit_slot >= slot;
                is_new && row.accepted_slot >= slot
            }
            None => node == self.core.node() && self.core.durable_slot() >= slot,
        });

        // A replica that is catching up cannot store the slot yet, even if it lacks only a few. It
        // only says so while it fetches, not while the leader sends it the backlog. Nor can one
        // that has stopped taking or fetching records until a slow state machine has applied its
        // backlog. That is no fault, so the request must keep waiting.
        let awaits_state_machine = |flags: RowFlags| {
            flags.has(RowFlags::OCCUPIED) && (flags.has(RowFlags::FULL) || !is_unfit(flags))
        };
        if let Err(ReconfigurationError::NotReady { node }) = tested
            && let Some((row, _)) = self.core.peer_row(node)
            && (clients.disk_test.is_approaching(node, row.accepted_slot, slot)
                || row.flags.has(RowFlags::CATCHING_UP)
                || awaits_state_machine(row.flags)
                || row.commit_slot.next() < self.core.log_first())
        {
            let behind = self.core.commit_slot().0.saturating_sub(row.commit_slot.0);
            return Err(ReconfigurationError::NotCaughtUp { node, behind });
        }
        tested?;

        // The disk of a replica whose state machine hangs still works.
        for &Member { node, .. } in next.voters.iter().filter(|it| !latest.voters.contains(it)) {
            if let Some((row, _)) = self.core.peer_row(node)
                && row.applied_slot < to_apply
            {
                let behind = self.core.commit_slot().max(to_apply).0 - row.applied_slot.0;
                return Err(ReconfigurationError::NotCaughtUp { node, behind });
            }
        }
        Ok(())
    }

    /// Whether `member` is this replica or a connected peer, and still has the disk that `member`
    /// identifies.
    pub(super) fn is_connected(&self, member: Member) -> bool {
        let row = match member.node == self.core.node() {
            true => Some(self.core.row(member.node)),
            false if self.core.row_is_current(member.node) => {
                self.core.peer_row(member.node).map(|(row, _)| row)
            }
            false => None,
        };
        row.is_some_and(|row| row.incarnation == member.incarnation)
    }
}

fn is_catching_up(error: &ReconfigurationError) -> bool {
    matches!(error, ReconfigurationError::NotCaughtUp { .. })
}
