//! Requests of clients, and commands that followers forward to the leader.

use super::environment::Environment;
use crate::client::local_client::{LocalOutcome, Proposal};
use crate::client::operations::Init;
use crate::client::outcome::{Failure, Reason};
use crate::client::request::{REQUEST_BYTES_MAX, Request, Shared};
use bytes::Bytes;
use quorate_consensus::Nanos;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

/// Maximum number of requests that wait for a leader or for room.
const WAITING_MAX: usize = 8192;
/// Maximum size of all forwarded commands: the windows of several followers. Further ones are
/// dropped; their follower detects the gap and sends them again.
const FORWARDED_BYTES_MAX: usize = 96 << 20;

/// Requests and commands that the replica has received and not processed.
#[derive(Default)]
pub(crate) struct Inbox {
    /// Requests from the queue, with the time of their arrival.
    waiting: VecDeque<(Request, Nanos)>,
    pub(super) proposals: Proposals,
    pub(super) forwarded: Forwarded,
    /// Whether a command may have arrived after the clock of this turn was read.
    pub(super) has_late_arrivals: bool,
}

/// Proposals of the front end, with the limits of the request queue.
#[derive(Default)]
pub(crate) struct Proposals {
    /// With the time of their arrival, which the next turn sets.
    waiting: VecDeque<(Proposal, Option<Nanos>)>,
    bytes: usize,
}

impl Proposals {
    /// Takes the proposals of a pass. Those beyond a limit get their outcome at once.
    #[inline]
    pub(super) fn take(
        &mut self,
        new: &mut VecDeque<Proposal>,
        env: &Environment,
        mut reject: impl FnMut(u64, Reason),
    ) {
        let limit = env.shared.command_bytes_max();
        let requests_max = env.options.requests_max;
        while let Some(proposal) = new.pop_front() {
            let length = proposal.commands.len();
            if length > limit {
                reject(proposal.id, Reason::TooLarge { length, limit });
            } else if self.waiting.len() >= requests_max || self.bytes + length > REQUEST_BYTES_MAX
            {
                reject(proposal.id, Reason::Busy);
            } else {
                self.bytes += length;
                self.waiting.push_back((proposal, None));
            }
        }
    }

    /// The arrival of the oldest proposal.
    pub(super) fn oldest(&self) -> Option<Nanos> {
        self.waiting.front().and_then(|(_, arrived)| *arrived)
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<Proposal> {
        let (proposal, _) = self.waiting.pop_front()?;
        self.bytes -= proposal.commands.len();
        Some(proposal)
    }

    fn set_arrival(&mut self, now: Nanos) {
        let arrivals = self.waiting.iter_mut().rev().map(|(_, arrived)| arrived);
        arrivals.take_while(|arrived| arrived.is_none()).for_each(|arrived| *arrived = Some(now));
    }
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

    pub(super) fn has_room(&self, length: usize) -> bool {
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
        self.waiting.len() + self.proposals.waiting.len()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.len() == 0 && self.forwarded.is_empty()
    }

    /// Whether a proposal of the front end is older than all other requests.
    pub(super) fn is_proposal_next(&self) -> bool {
        let Some(proposed) = self.proposals.oldest() else { return false };
        self.waiting.front().is_none_or(|(_, arrived)| proposed <= *arrived)
    }

    /// Removes the oldest request if `condition` holds, and releases its bytes in the queue.
    pub(super) fn pop_if(
        &mut self,
        shared: &Shared,
        condition: impl FnOnce(&Request, Nanos) -> bool,
    ) -> Option<(Request, Nanos)> {
        let next = self.waiting.pop_front_if(|(request, arrived)| condition(request, *arrived))?;
        shared.request_bytes.fetch_sub(next.0.length(), Ordering::Relaxed);
        Some(next)
    }

    /// Removes a request to create a cluster. It overtakes the others, which wait for that cluster.
    pub(super) fn take_init(&mut self) -> Option<Init> {
        let at =
            self.waiting.iter().position(|(request, _)| matches!(request, Request::Init(_)))?;
        match self.waiting.remove(at) {
            Some((Request::Init(init), _)) => Some(init),
            _ => None,
        }
    }

    /// Takes requests from the clients' queue, as many as there is room for.
    #[inline]
    pub(super) fn fill(&mut self, env: &Environment) {
        if !self.proposals.waiting.is_empty() {
            self.proposals.set_arrival(env.now());
        }
        if !env.shared.requests.is_empty() {
            self.take_requests(env);
        }
    }

    #[inline(never)]
    fn take_requests(&mut self, env: &Environment) {
        let shared = &env.shared;
        self.has_late_arrivals = true;
        // To pop from an empty queue costs a memory fence.
        while self.waiting.len() < WAITING_MAX && !shared.requests.is_empty() {
            let Some(request) = shared.requests.pop() else { break };
            self.waiting.push_back((request, env.now()));
        }
    }

    /// Fails requests that have waited for `timeout`. Returns their number.
    pub(super) fn expire(
        &mut self,
        env: &Environment,
        timeout: Nanos,
        reason: &Reason,
        outcomes: &mut VecDeque<LocalOutcome>,
    ) -> u64 {
        let is_late = |_: &Request, arrived| env.now().since(arrived) >= timeout;
        let mut failed = 0;
        while let Some((request, _)) = self.pop_if(&env.shared, is_late) {
            failed += 1;
            request.fail(Failure::Rejected(reason.clone()));
        }
        while self.proposals.oldest().is_some_and(|arrived| env.now().since(arrived) >= timeout)
            && let Some(proposal) = self.proposals.pop()
        {
            failed += 1;
            outcomes.push_back((proposal.id, Err(Failure::Rejected(reason.clone()))));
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
