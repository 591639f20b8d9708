//! Requests of clients, and commands that followers forward to the leader.

use super::environment::Environment;
use super::parts::Admission;
use super::reads::Read;
use crate::checkpoint::Job;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::{Consistency, Request, Shared};
use crate::client::session_proxy;
use crate::options::NodeOptions;
use crate::status::Counters;
use bytes::Bytes;
use quorate_consensus::batch::{CONTROL_SESSION, groups_are_whole, take_group, take_item};
use quorate_consensus::{Address, Change, Message, Nanos, NodeId, Paxos, Slot};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

/// Maximum number of requests that wait for a leader or for room.
const WAITING_MAX: usize = 8192;
/// Maximum size of all forwarded commands: the windows of several followers. Further ones are
/// dropped; their follower detects the gap and sends them again.
const FORWARDED_BYTES_MAX: usize = 128 << 20;

/// Requests and commands that the replica has received and not processed.
#[derive(Default)]
pub(crate) struct Inbox {
    /// Requests from the queue, with the time of their arrival.
    waiting: VecDeque<(Request, Nanos)>,
    pub(super) forwarded: Forwarded,
}

/// Command groups that followers forwarded to this replica as leader.
#[derive(Default)]
pub(crate) struct Forwarded {
    groups: VecDeque<Bytes>,
    bytes: usize,
    commands: u64,
}

impl Forwarded {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    fn has_room(&self, length: usize) -> bool {
        self.bytes + length <= FORWARDED_BYTES_MAX
    }

    pub(crate) fn push(&mut self, groups: Bytes, commands: u64) {
        self.bytes += groups.len();
        self.commands += commands;
        self.groups.push_back(groups);
    }

    pub(crate) fn pop_if(&mut self, condition: impl FnOnce(&Bytes) -> bool) -> Option<Bytes> {
        let groups = self.groups.pop_front_if(|groups| condition(groups))?;
        self.bytes -= groups.len();
        Some(groups)
    }

    /// The number of commands received since the last call.
    pub(crate) fn take_command_count(&mut self) -> u64 {
        std::mem::take(&mut self.commands)
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Inbox {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.forwarded.is_empty()
    }

    /// Removes the oldest request if `condition` holds, and releases its bytes in the queue.
    fn pop_if(
        &mut self,
        shared: &Shared,
        condition: impl FnOnce(&Request, Nanos) -> bool,
    ) -> Option<(Request, Nanos)> {
        let next = self.waiting.pop_front_if(|(request, arrived)| condition(request, *arrived))?;
        shared.request_bytes.fetch_sub(next.0.length(), Ordering::Relaxed);
        Some(next)
    }

    /// Takes requests from the clients' queue, as many as there is room for. A witness rejects them
    /// and names a replica that serves clients, if `core` knows one.
    pub(super) fn fill(
        &mut self,
        env: &Environment,
        core: Option<&Paxos>,
        counters: &mut Counters,
    ) {
        let shared = &env.shared;
        // To pop from an empty queue costs a memory fence.
        while self.len() < WAITING_MAX && !shared.requests.is_empty() {
            let Some(request) = shared.requests.pop() else { break };
            if env.role.is_witness() && !matches!(request, Request::Checkpoint { .. }) {
                shared.request_bytes.fetch_sub(request.length(), Ordering::Relaxed);
                counters.requests_failed += 1;
                let ask = core.and_then(|core| serving_replica(core, &env.options));
                let ask = ask.unwrap_or_else(|| "a voter of its cluster".into());
                request.fail(Failure::Rejected(Reason::Witness { ask }));
            } else {
                self.waiting.push_back((request, env.now()));
            }
        }
    }

    /// Fails requests that have waited for `timeout`. Returns their number.
    pub(super) fn expire(&mut self, env: &Environment, timeout: Nanos, reason: &Reason) -> u64 {
        let is_late = |_: &Request, arrived| env.now().since(arrived) >= timeout;
        let mut failed = 0;
        while let Some((request, _)) = self.pop_if(&env.shared, is_late) {
            failed += 1;
            request.fail(Failure::Rejected(reason.clone()));
        }
        failed
    }

    /// Fails all requests, also those in the queue, when the replica stops.
    pub(super) fn fail_all(&mut self, shared: &Shared) {
        for (request, _) in self.waiting.drain(..) {
            request.fail(Failure::Rejected(Reason::Stopped));
        }
        shared.reject_queued();
    }
}

impl Admission<'_> {
    /// Processes the waiting requests, as many as there is room for.
    pub(super) fn admit_requests(&mut self) {
        while let Some((request, arrived)) = self.next_request() {
            self.process_request(request, arrived);
        }
        // Once for all reads of this turn, so that they share a confirmation.
        self.core.start_reads();
    }

    /// Removes the oldest request, if there is room for it.
    fn next_request(&mut self) -> Option<(Request, Nanos)> {
        self.inbox.pop_if(&self.env.shared, |request, _| {
            let has_room = match request {
                Request::Propose { .. } => self.clients.local.has_room(),
                Request::Group { .. } => self.clients.proxy.has_room(),
                Request::Read { .. } => self.clients.reads.has_room(),
                Request::Checkpoint { .. }
                | Request::Blocks { .. }
                | Request::Rebuild { .. }
                | Request::Transfer { .. }
                | Request::Change { .. } => true,
            };
            // After a failure, every request fails at once.
            has_room || self.log.has_failed() || self.application.has_failed()
        })
    }

    fn process_request(&mut self, request: Request, arrived_at: Nanos) {
        if !request.is_well_formed() {
            return self.reject(request, Reason::Malformed);
        }
        if self.log.has_failed() {
            return self.reject(request, Reason::LogFailed);
        }
        if self.application.has_failed() && !request.is_for_leader() {
            return self.reject(request, Reason::StateMachineFailed);
        }
        let is_rebuild = matches!(request, Request::Rebuild { .. });
        if !self.divergence.is_trusted() && !request.is_for_leader() && !is_rebuild {
            return self.reject(request, Reason::Diverged);
        }
        if !matches!(request, Request::Read { .. }) {
            // The quiescent leader may have failed.
            self.core.wake_up(self.env.now());
        }

        match request {
            Request::Propose { .. } | Request::Group { .. }
                if let Some(cause) = self.log.shortage() =>
            {
                let reason = Reason::LogFull(cause.to_owned());
                self.reject(request, reason);
            }
            Request::Propose { count, commands, reply } => {
                self.clients.local.submit(count, commands, reply, arrived_at);
            }
            Request::Group { ref bytes, .. } if self.has_privileged_command(bytes) => {
                self.reject(request, Reason::Privileged);
            }
            Request::Group { bytes, reply } => {
                if let Some(group) = session_proxy::parse(&bytes) {
                    self.clients.proxy.submit(&group, bytes, reply, arrived_at);
                }
            }
            Request::Read { count, queries, consistency, reply } => {
                self.read(consistency, Read { count, queries, reply, arrived_at });
            }
            Request::Checkpoint { reply } => self.checkpointer().request_checkpoint(reply),
            Request::Rebuild { reply } => self.comparer().rebuild(reply),
            Request::Blocks { slot, first, reply } => {
                let now = self.env.now();
                self.checkpoints.steps.submit(Job::Export { slot, first, reply, now });
            }
            Request::Transfer { to, reply } => self.transfer_leadership(to, reply),
            Request::Change { change, reply } => self.change_members(change, reply),
        }
    }

    fn has_privileged_command(&self, group: &Bytes) -> bool {
        let Some(group) = session_proxy::parse(group) else { return false };
        let mut rest = &group.commands[..];
        let mut commands = std::iter::from_fn(|| take_item(&mut rest));
        group.header.session != CONTROL_SESSION && commands.any(self.application.is_privileged)
    }

    fn reject(&mut self, request: Request, reason: Reason) {
        self.metrics.counters.requests_failed += 1;
        request.fail(Failure::Rejected(reason));
    }

    fn read(&mut self, consistency: Consistency, read: Read) {
        match consistency {
            Consistency::Stale if self.checkpoints.is_restoring() => {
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

    fn change_members(&mut self, mut change: Change, reply: ReplySender<Slot>) {
        // The configuration publishes the addresses of all members, not only of new ones.
        let has = |addresses: &[Address], node| addresses.iter().any(|at| at.node == node);
        let latest = self.core.configurations().latest();
        for address in &self.env.options.addresses {
            if !has(&change.addresses, address.node) && !has(&latest.addresses, address.node) {
                change.addresses.push(address.clone());
            }
        }

        let outcome = match self.core.propose_configuration(&change) {
            Ok(slot) => {
                tracing::info!(%slot, ?change, "membership change proposed");
                Ok(slot)
            }
            Err(error) => {
                tracing::warn!(%error, ?change, "membership change rejected");
                Err(Failure::Rejected(Reason::Members(error)))
            }
        };
        let _ = reply.send(outcome);
    }

    /// A follower forwarded commands. It sends them again if they do not arrive.
    pub(super) fn on_forward(&mut self, from: NodeId, groups: Bytes) {
        if !groups_are_whole(&groups) {
            self.links.transport.reset(from, "it forwarded an incomplete command group");
            return;
        }
        if !self.core.is_leader() {
            // Rule R15. Ballots grow along the way, so that no command runs in a circle.
            if let Some(leader) = self.core.other_leader().filter(|leader| *leader != from) {
                self.links.post(leader, &Message::Forward { groups });
            }
            return;
        }
        if !self.inbox.forwarded.has_room(groups.len()) {
            return;
        }

        let mut rest = groups.clone();
        let counts = std::iter::from_fn(|| Some(u64::from(take_group(&mut rest)?.header.count)));
        let commands = counts.sum();
        self.inbox.forwarded.push(groups, commands);
        self.core.on_forwarded(from);
    }
}

/// The leader, else a voter, with its address if that is known.
fn serving_replica(core: &Paxos, options: &NodeOptions) -> Option<String> {
    let voter = core.configurations().latest().voters.first().map(|voter| voter.node);
    let node = core.leader().or(voter)?;

    let configured = options.addresses.iter().find(|at| at.node == node);
    let address = core.address(node).or(configured).map(|at| at.client.as_str());
    Some(match address.filter(|address| !address.is_empty()) {
        Some(address) => format!("replica {node} at {address}"),
        None => format!("replica {node}"),
    })
}
