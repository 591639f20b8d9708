//! Requests of clients, and commands that followers forward to the leader.

use super::Node;
use super::reads::Read;
use crate::checkpoint::Job;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::{Consistency, Request, Shared};
use crate::client::session_proxy;
use crate::options::nanos;
use bytes::Bytes;
use quorate_consensus::batch::{CONTROL_SESSION, groups_are_whole, take_group, take_item};
use quorate_consensus::{Address, Change, Message, Nanos, NodeId, Slot};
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

    /// Fails all requests, also those in the queue, when the replica stops.
    pub(super) fn fail_all(&mut self, shared: &Shared) {
        for (request, _) in self.waiting.drain(..) {
            request.fail(Failure::Rejected(Reason::Stopped));
        }
        shared.reject_queued();
    }
}

impl Node {
    /// Takes requests from the clients' queue, as many as there is room for.
    pub(super) fn take_requests(&mut self) {
        // To pop from an empty queue costs a memory fence.
        while self.inbox.len() < WAITING_MAX && !self.shared.requests.is_empty() {
            let Some(request) = self.shared.requests.pop() else { break };
            if self.role.is_witness() && !matches!(request, Request::Checkpoint { .. }) {
                self.shared.request_bytes.fetch_sub(request.length(), Ordering::Relaxed);
                self.reject_at_witness(request);
                continue;
            }
            self.inbox.waiting.push_back((request, self.clock.now));
        }
        if self.core.is_none() {
            return;
        }

        while let Some((request, arrived)) = self.next_request() {
            self.process_request(request, arrived);
        }
        if let Some(core) = &mut self.core {
            core.start_reads();
        }
    }

    /// Removes the oldest request, if there is room for it.
    fn next_request(&mut self) -> Option<(Request, Nanos)> {
        let (clients, reads) = (&self.clients, &self.reads);
        let (log, application) = (&self.log, &self.application);
        self.inbox.pop_if(&self.shared, |request, _| {
            let has_room = match request {
                Request::Propose { .. } => clients.local.has_room(),
                Request::Group { .. } => clients.proxy.has_room(),
                Request::Read { .. } => reads.has_room(),
                Request::Checkpoint { .. }
                | Request::Blocks { .. }
                | Request::Rebuild { .. }
                | Request::Transfer { .. }
                | Request::Change { .. } => true,
            };
            // After a failure, every request fails at once.
            has_room || log.has_failed() || application.has_failed()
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
        if !self.is_trusted() && !request.is_for_leader() && !is_rebuild {
            return self.reject(request, Reason::Diverged);
        }
        if !matches!(request, Request::Read { .. })
            && let Some(core) = &mut self.core
        {
            // The quiescent leader may have failed.
            core.wake_up(self.clock.now);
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
            Request::Checkpoint { reply } => self.request_checkpoint(reply),
            Request::Rebuild { reply } => self.rebuild(reply),
            Request::Blocks { slot, first, reply } => {
                let now = self.clock.now;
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
            Consistency::Stale => self.reads.push_bounded(Slot::ZERO, read),
            Consistency::AtLeast(slot) => self.reads.push_bounded(slot, read),
            Consistency::Linearizable => {
                let Some(core) = &mut self.core else { return };
                let ticket = core.read_index(self.clock.now);
                self.reads.push_linearizable(ticket, read);
            }
        }
    }

    fn transfer_leadership(&mut self, to: Option<NodeId>, reply: ReplySender) {
        let Some(core) = &mut self.core else { return };
        match core.transfer(self.clock.now, to) {
            Ok(_) => self.clients.transfer = Some(reply),
            Err(error) => {
                tracing::warn!(%error, "leadership transfer rejected");
                let reason = Reason::NotTransferred(error.to_string());
                let _ = reply.send(Err(Failure::Rejected(reason)));
            }
        }
    }

    fn change_members(&mut self, mut change: Change, reply: ReplySender) {
        let Some(core) = &mut self.core else { return };

        // The configuration publishes the addresses of all members, not only of new ones.
        let has = |addresses: &[Address], node| addresses.iter().any(|at| at.node == node);
        let latest = core.configurations().latest();
        for address in &self.options.addresses {
            if !has(&change.addresses, address.node) && !has(&latest.addresses, address.node) {
                change.addresses.push(address.clone());
            }
        }

        let outcome = match core.propose_configuration(&change) {
            Ok(slot) => {
                tracing::info!(%slot, ?change, "membership change proposed");
                Ok(Bytes::copy_from_slice(&slot.0.to_le_bytes()))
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
        let Some(core) = &mut self.core else { return };
        if !core.is_leader() {
            // Rule R15. Ballots grow along the way, so that no command runs in a circle.
            if let Some(leader) = core.other_leader().filter(|leader| *leader != from) {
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
        core.on_forwarded(from);
    }

    /// Fails requests that have waited too long. None of them has left this replica, except groups
    /// of remote sessions.
    pub(super) fn expire_requests(&mut self) {
        let (now, timeout) = (self.clock.now, nanos(self.options.request_timeout));
        let has_leader = self.core.as_ref().is_some_and(|core| core.leader().is_some());
        let reason = if has_leader { Reason::TimedOut } else { Reason::NoLeader };

        let is_late = |_: &Request, arrived| now.since(arrived) >= timeout;
        while let Some((request, _)) = self.inbox.pop_if(&self.shared, is_late) {
            self.reject(request, reason.clone());
        }
        self.metrics.counters.requests_failed += self.clients.proxy.expire(now, timeout, &reason);
        self.metrics.counters.requests_failed += self.reads.expire(now, timeout, &reason);
    }
}
