//! [`Admission`] admits or rejects the requests of clients, and the commands of followers.

use super::checkpointer::Checkpointer;
use super::comparer::Comparer;
use crate::checkpoint::Job;
use crate::client::local_client::{Caller, Proposal};
use crate::client::operations::Initialized;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::{Consistency, Request, has_items};
use crate::client::session_proxy;
use crate::links::Links;
use crate::node::application::Application;
use crate::node::checkpoints::Checkpoints;
use crate::node::clients::Clients;
use crate::node::command_limit::LimitRequest;
use crate::node::divergence::Divergence;
use crate::node::environment::Environment;
use crate::node::inbox::Inbox;
use crate::node::log::ReplicaLog;
use crate::node::members::{Barrier, Goal, MembersRequest};
use crate::node::reads::Read;
use crate::node::report::Metrics;
use crate::node::scrub::Scrub;
use crate::options::nanos;
use crate::state::replicated_time::ReplicatedTime;
use bytes::Bytes;
use quorate_consensus::batch::{CONTROL_SESSION, groups_are_whole, take_group, take_item};
use quorate_consensus::{
    Address, BootstrapRecord, Change, Configuration, Member, Message, Nanos, NodeId, Paxos,
    ReconfigurationError, Slot,
};
use tokio::sync::oneshot;

/// Admits or rejects the requests of clients, and the commands of followers.
pub(crate) struct Admission<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) record: &'a BootstrapRecord,
    pub(crate) core: &'a mut Paxos,
    pub(crate) links: &'a mut Links,
    pub(crate) log: &'a mut ReplicaLog,
    pub(crate) application: &'a mut Application,
    pub(crate) time: &'a ReplicatedTime,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) scrub: &'a mut Scrub,
    pub(crate) divergence: &'a mut Divergence,
    pub(crate) inbox: &'a mut Inbox,
    pub(crate) clients: &'a mut Clients,
    pub(crate) metrics: &'a mut Metrics,
}

impl Admission<'_> {
    pub(crate) fn checkpointer(&mut self) -> Checkpointer<'_> {
        Checkpointer {
            env: self.env,
            record: self.record,
            core: self.core,
            links: self.links,
            log: self.log,
            application: self.application,
            checkpoints: self.checkpoints,
            scrub: self.scrub,
            divergence: self.divergence,
            clients: self.clients,
            metrics: self.metrics,
        }
    }

    pub(crate) fn comparer(&mut self) -> Comparer<'_> {
        Comparer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            application: self.application,
            checkpoints: self.checkpoints,
            divergence: self.divergence,
            clients: self.clients,
        }
    }
}

impl Admission<'_> {
    /// Processes the waiting requests, as many as there is room for.
    pub(crate) fn admit_requests(&mut self) {
        while self.inbox.len() > 0 {
            // The older one of the two queues goes first, unless it has to wait for room.
            if self.inbox.is_proposal_next() && self.admit_proposal() {
                continue;
            }
            if let Some((request, arrived)) = self.next_request() {
                self.process_request(request, arrived);
            } else if !self.admit_proposal() {
                break;
            }
        }
    }

    /// Admits or rejects the oldest proposal of the front end, if there is room for it.
    fn admit_proposal(&mut self) -> bool {
        let Some(arrived_at) = self.inbox.proposals.oldest() else { return false };
        if !self.clients.local.has_room() && !self.has_failed() {
            return false;
        }
        let Some(Proposal { id, is_single, count, commands }) = self.inbox.proposals.pop() else {
            return false;
        };

        let caller = Caller::Local { id, is_single };
        let is_malformed = !is_single && !has_items(&commands, count);
        let mut refusal =
            if is_malformed { Some(Reason::Malformed) } else { self.unusable_state() };
        if refusal.is_none() {
            self.core.wake_up(self.env.now());
            refusal = self.log.shortage().map(|cause| Reason::LogFull(cause.to_owned()));
        }
        match refusal {
            None => self.clients.local.submit(count, commands, caller, arrived_at, self.env.now()),
            Some(reason) => {
                self.metrics.counters.requests_failed += 1;
                self.clients.local.callers.fail(caller, Failure::Rejected(reason));
            }
        }
        true
    }

    /// After a failure, every request fails at once.
    fn has_failed(&self) -> bool {
        self.log.has_failed() || self.application.has_failed()
    }

    /// Why this replica executes no command or query; `None` if it does.
    #[inline]
    fn unusable_state(&self) -> Option<Reason> {
        if self.log.has_failed() {
            Some(Reason::LogFailed)
        } else if self.application.has_failed() {
            Some(Reason::StateMachineFailed)
        } else if !self.divergence.is_trusted() {
            Some(Reason::Diverged)
        } else {
            None
        }
    }

    /// Removes the oldest request, if there is room for it.
    fn next_request(&mut self) -> Option<(Request, Nanos)> {
        let has_failed = self.has_failed();
        self.inbox.pop_if(&self.env.shared, |request, _| {
            let has_room = match request {
                Request::Propose { .. } => self.clients.local.has_room(),
                Request::Fenced { ballot, .. } => !self.clients.epochs.is_full(*ballot),
                Request::Group { .. } => self.clients.proxy.has_room(),
                Request::Read { .. } => self.clients.reads.has_room(),
                Request::Checkpoint { .. }
                | Request::ReadLog { .. }
                | Request::Blocks { .. }
                | Request::Init(_)
                | Request::Rebuild { .. }
                | Request::ResetTime { .. }
                | Request::Transfer { .. }
                | Request::Members { .. }
                | Request::Limit { .. }
                | Request::Change { .. } => true,
            };
            has_room || has_failed
        })
    }

    /// Rejects a request that this replica cannot serve now, or passes it to the part that does.
    ///
    /// A replica whose state machine has failed or diverged answers nothing from its state. It
    /// still takes the requests that only need the protocol, so that an operator can move the
    /// leadership away from it or remove it. A full log rejects new commands before they get a
    /// sequence number, and continues to serve reads.
    #[inline(never)]
    fn process_request(&mut self, request: Request, arrived_at: Nanos) {
        if !request.is_well_formed() {
            return self.reject(request, Reason::Malformed);
        }
        match self.unusable_state() {
            None => {}
            Some(Reason::StateMachineFailed | Reason::Diverged) if request.is_for_leader() => {}
            Some(_) if matches!(request, Request::Init(_)) => {}
            Some(Reason::Diverged) if matches!(request, Request::Rebuild { .. }) => {}
            Some(reason) => return self.reject(request, reason),
        }
        if !matches!(request, Request::Read { .. } | Request::ReadLog { .. } | Request::Init(_)) {
            // The quiescent leader may have failed.
            self.core.wake_up(self.env.now());
        }

        match request {
            Request::Propose { .. } | Request::Fenced { .. } | Request::Group { .. }
                if let Some(cause) = self.log.shortage() =>
            {
                let reason = Reason::LogFull(cause.to_owned());
                self.reject(request, reason);
            }
            Request::Propose { count, commands, reply } => {
                self.clients.local.submit(count, commands, reply, arrived_at, self.env.now());
            }
            Request::Fenced { ballot, commands, reply } => {
                match self.clients.epochs.leading(self.core) {
                    Some((current, session)) if current == ballot => {
                        session.submit(1, commands, reply, arrived_at, self.env.now());
                    }
                    _ => {
                        self.reject(Request::Fenced { ballot, commands, reply }, Reason::EpochEnded)
                    }
                }
            }
            Request::ReadLog { first, reply } => {
                self.clients.log_reads.push(first, reply, arrived_at)
            }
            Request::Group { ref bytes, .. } if self.has_privileged_command(bytes) => {
                self.reject(request, Reason::Privileged);
            }
            Request::Group { bytes, reply } => {
                if let Some(group) = session_proxy::parse(&bytes) {
                    let bytes = bytes.clone();
                    self.clients.proxy.submit(&group, bytes, reply, arrived_at, self.env.now());
                }
            }
            Request::Read { count, queries, consistency, reply } => {
                self.read(consistency, Read { count, queries, reply, arrived_at });
            }
            Request::Checkpoint { reply } => self.checkpointer().request_checkpoint(reply),
            Request::Init(init) => {
                init.reply(Ok(Initialized { cluster: self.record.cluster, is_new: false }));
            }
            Request::Rebuild { reply } => self.comparer().rebuild(reply),
            Request::ResetTime { reply } => drop(reply.send(self.reset_time())),
            Request::Blocks { slot, first, reply } => {
                let now = self.env.now();
                if let Some(storage) = &mut self.checkpoints.storage {
                    storage.on_export(now, slot, first);
                }
                self.checkpoints.steps.submit(Job::Export { slot, first, reply, now });
            }
            Request::Transfer { to, reply } => self.transfer_leadership(to, reply),
            Request::Members { goal, reply } => self.begin_members(goal, reply, arrived_at),
            Request::Limit { .. } if self.clients.limit.is_some() => {
                self.reject(request, Reason::Busy);
            }
            Request::Limit { bytes, reply } => {
                let barrier = self.begin_barrier(arrived_at);
                let deadline = arrived_at + nanos(self.env.options.request_timeout);
                self.clients.limit = Some(LimitRequest::new(bytes, barrier, reply, deadline));
            }
            Request::Change { change, reply } => {
                let outcome = self.change_members(change).inspect_err(|error| {
                    tracing::warn!(%error, "membership change rejected");
                });
                let _ =
                    reply.send(outcome.map_err(|error| Failure::Rejected(Reason::Members(error))));
            }
        }
    }

    fn has_privileged_command(&self, group: &Bytes) -> bool {
        let Some(group) = session_proxy::parse(group) else { return false };
        let mut rest = group.commands;
        let mut commands = std::iter::from_fn(|| take_item(&mut rest));
        group.header.session != CONTROL_SESSION && commands.any(self.application.is_privileged)
    }

    fn reject(&mut self, request: Request, reason: Reason) {
        self.metrics.counters.requests_failed += 1;
        request.fail(Failure::Rejected(reason));
    }

    /// Whether the state machine is being restored, or its storage is out of the log's reach.
    fn awaits_state(&self) -> bool {
        let applied = self.core.applied_slot();
        self.checkpoints.is_restoring()
            || applied < self.checkpoints.stored_slot()
            || self.checkpoints.storage.is_some() && applied.next() < self.core.log_first()
    }

    fn read(&mut self, consistency: Consistency, read: Read) {
        match consistency {
            Consistency::Stale if self.awaits_state() => {
                self.metrics.counters.requests_failed += 1;
                let _ = read.reply.send(Err(Failure::Rejected(Reason::Restoring)));
            }
            Consistency::Stale => self.clients.reads.push_bounded(Slot::ZERO, read),
            Consistency::AtLeast(slot) => self.clients.reads.push_bounded(slot, read),
            Consistency::Linearizable => {
                let ticket = self.core.read_index(self.env.now());
                self.clients.reads.push_linearizable(ticket, read);
            }
        }
    }

    /// Rule T6. The command is right only behind a time stamp of the replica that has computed it.
    /// It therefore waits among the forwarded groups, which are dropped with the leadership.
    fn reset_time(&mut self) -> Result<(), Failure> {
        let reset = self.time.reset().filter(|_| self.core.is_leader());
        let group = reset.ok_or(Failure::Rejected(Reason::TimeNotReset))?.to_group();
        if !self.inbox.forwarded.has_room(group.len()) {
            return Err(Failure::Rejected(Reason::Busy));
        }
        tracing::warn!(ahead_ms = self.time.skew_ms(), "resetting replicated time");
        self.inbox.forwarded.push(group, 0);
        Ok(())
    }

    fn transfer_leadership(&mut self, to: Option<NodeId>, reply: ReplySender<NodeId>) {
        match self.core.transfer(self.env.now(), to) {
            Ok(_) => self.clients.transfer = Some(reply),
            Err(error) => {
                tracing::warn!(%error, "leadership transfer rejected");
                let reason = Reason::NotTransferred(error.to_string());
                let _ = reply.send(Err(Failure::Rejected(reason)));
            }
        }
    }

    fn change_members(&mut self, mut change: Change) -> Result<Slot, ReconfigurationError> {
        // The configuration publishes the addresses of all members, not only of new ones.
        let has = |addresses: &[Address], node| addresses.iter().any(|at| at.node == node);
        let latest = self.core.configurations().latest();
        for address in &self.env.options.addresses {
            if !has(&change.addresses, address.node) && !has(&latest.addresses, address.node) {
                change.addresses.push(address.clone());
            }
        }

        let slot = self.core.propose_configuration(&change)?;
        tracing::info!(%slot, ?change, "membership change proposed");
        Ok(slot)
    }

    fn begin_members(&mut self, goal: Goal, reply: ReplySender<Configuration>, arrived_at: Nanos) {
        if let Some(other) = self.clients.members.take_if(|other| goal.cancels(&other.goal)) {
            other.fail(Reason::Busy);
        }
        if self.clients.members.is_some() {
            return self.reject(Request::Members { goal, reply }, Reason::Busy);
        }
        let barrier = self.begin_barrier(arrived_at);
        self.clients.members = Some(MembersRequest::new(goal, reply, barrier));
    }

    fn begin_barrier(&mut self, arrived_at: Nanos) -> Barrier {
        let (passed, barrier) = oneshot::channel();
        let read = Read { count: 0, queries: Bytes::new(), reply: passed, arrived_at };
        self.read(Consistency::Linearizable, read);
        barrier
    }

    /// Completes the change of the limit that a caller waits for, or sends it to the leader.
    pub(crate) fn pursue_limit(&mut self) {
        let now = self.env.now();
        let applied = self.application.summary.limit;
        self.clients.limit = self.clients.limit.take().and_then(|it| it.check(applied, now));

        let due = self.clients.limit.as_mut().and_then(|it| it.begin_repetition(now));
        let Some(groups) = due.map(|command| command.to_group()) else { return };
        self.core.wake_up(now);
        if self.core.is_leader() {
            self.on_forward(self.core.node(), groups);
        } else if let Some(target) = self.core.request_target() {
            self.links.post(target, &Message::Forward { groups });
        }
    }

    /// Completes the membership change that a caller waits for, or asks for its next step.
    pub(crate) fn pursue_members(&mut self) {
        let now = self.env.now();
        let configurations = self.core.configurations();
        let latest = configurations.latest();
        // A removed member may receive nothing after its removal.
        let is_removed = latest.members().all(|member| member.node != self.core.node());
        let is_chosen = configurations.latest_slot() <= self.core.commit_slot();
        let is_final = is_chosen && (latest.finalized || is_removed);
        let patience = nanos(self.env.options.request_timeout.saturating_mul(2));
        let request = self.clients.members.take();
        let is_connected = |member| self.is_connected(member);
        self.clients.members =
            request.and_then(|it| it.check(latest, is_connected, is_final, now, patience));

        let Some(request) = &mut self.clients.members else { return };
        if !is_final || !request.begin_repetition(now) {
            return;
        }
        let configuration = latest.id;
        let goal = request.goal.clone();
        if self.core.is_leader() {
            if let Err(error) = self.propose_step(&goal)
                && let Some(request) = &mut self.clients.members
            {
                request.on_refusal(
                    configuration,
                    is_catching_up(&error),
                    Reason::Members(error),
                    now,
                );
            }
        } else if let Some(leader) = self.core.leader() {
            let (add, address) = goal.add.unwrap_or_default();
            let remove = goal.remove.unwrap_or_default();
            let address = address.into();
            self.links
                .post(leader, &Message::MembersRequest { configuration, add, remove, address });
        }
    }

    /// A peer asks for the step after `configuration`.
    pub(crate) fn on_members_request(&mut self, from: NodeId, configuration: u64, goal: &Goal) {
        if configuration == self.core.configurations().latest().id
            && let Err(error) = self.propose_step(goal)
        {
            let is_catching_up = is_catching_up(&error);
            let reason = error.to_string().into();
            self.links
                .post(from, &Message::MembersRefusal { configuration, is_catching_up, reason });
        }
    }

    fn propose_step(&mut self, goal: &Goal) -> Result<Slot, ReconfigurationError> {
        self.core.wake_up(self.env.now());
        // The first step would publish another address for a voter that works at the known one.
        let mut voters = self.core.configurations().latest().voters.iter();
        let is_readmitted = |voter: &&Member| Some(voter.node) == goal.readmitted();
        if voters.find(is_readmitted).is_some_and(|voter| self.is_connected(*voter)) {
            return Err(ReconfigurationError::Unchanged);
        }
        self.change_members(goal.step(self.core.configurations().latest()))
    }

    /// Whether `member` is this replica or a connected peer, with the disk that it names.
    fn is_connected(&self, member: Member) -> bool {
        let row = match member.node == self.core.node() {
            true => Some(self.core.row(member.node)),
            false if self.core.row_is_current(member.node) => {
                self.core.peer_row(member.node).map(|(row, _)| row)
            }
            false => None,
        };
        row.is_some_and(|row| row.incarnation == member.incarnation)
    }

    /// A follower forwarded commands. Its probe reveals those that are dropped here.
    pub(crate) fn on_forward(&mut self, from: NodeId, groups: Bytes) {
        if !groups_are_whole(&groups) {
            self.links.transport.reset(from, "it forwarded an incomplete command group");
            return;
        }
        if !self.core.is_leader() {
            // Rule R14. Ballots grow along the way, so that no command runs in a circle.
            if let Some(leader) = self.core.other_leader().filter(|leader| *leader != from) {
                self.links.post(leader, &Message::Forward { groups });
            }
            return;
        }
        if !self.inbox.forwarded.has_room(groups.len()) {
            return;
        }

        let mut rest = &groups[..];
        let counts = std::iter::from_fn(|| Some(u64::from(take_group(&mut rest)?.header.count)));
        let commands = counts.sum();
        self.inbox.forwarded.push(groups, commands);
        self.inbox.has_late_arrivals = true;
        self.core.on_forwarded(from);
    }
}

fn is_catching_up(error: &ReconfigurationError) -> bool {
    matches!(error, ReconfigurationError::NotCaughtUp { .. })
}
