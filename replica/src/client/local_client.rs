//! [`LocalClient`], which proposes commands for a service that runs on the replica's thread.

use crate::client::batches::{Batches, CallerBatch, JOINING_BYTES_MAX};
use crate::client::commands::Commands;
use crate::client::completion::{Framing, Relay};
use crate::client::outcome::{Failure, Reason};
use crate::client::request::{Body, Caller, LocalIds, Proposal, Request, Terms};
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::take_item;
use quorate_consensus::{Nanos, ReplyPayload};
use quorate_transport::BufferPool;
use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

/// The ID of a proposal, and its reply or failure.
pub(crate) type LocalOutcome = (u64, Result<Reply, Failure>);

/// Proposes commands for a [`crate::FrontEnd`], without a thread switch, a lock or a channel.
///
/// It has the same guarantees and limits as [`crate::Handle::propose`]. Each proposal gets exactly
/// one outcome unless the replica stops, and its timeout starts when [`crate::FrontEnd::run`]
/// returns. Commands are applied in the order in which you propose them, but are not ordered
/// relative to requests from a `Handle`.
#[derive(Debug)]
pub struct LocalClient {
    batches: Batches<(Terms, Framing), LocalIds>,
    /// The timeout is only used if it is explicit. Otherwise the replica applies its default.
    terms: Terms,
    /// Whether `batches` uses the replica's pool and batch size.
    is_attached: bool,
    pub(crate) outcomes: VecDeque<LocalOutcome>,
}

impl Default for LocalClient {
    fn default() -> Self {
        Self {
            batches: Batches::new(None, JOINING_BYTES_MAX),
            terms: Terms::new(Nanos(0)),
            is_attached: false,
            outcomes: VecDeque::new(),
        }
    }
}

/// The reply to a [`LocalClient`] proposal. Short replies need no allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply(ReplyPayload);

impl LocalClient {
    /// Queues one command, which is proposed when [`crate::FrontEnd::run`] returns. You choose
    /// `id`, which is only used to match the outcome to the proposal. A lone command of up to 75
    /// bytes needs no allocation.
    #[inline]
    pub fn propose(&mut self, id: u64, command: &[u8]) {
        self.append(id, command, Framing::Bare);
    }

    /// Proposes `count` commands as items: see [`crate::Handle::propose_items`].
    #[doc(hidden)]
    pub fn propose_items(&mut self, id: u64, count: u32, commands: impl Into<Commands>) {
        let commands = commands.into();
        match commands.only_command(count) {
            Some(command) if command.len() <= JOINING_BYTES_MAX => {
                self.append(id, command, Framing::Items);
            }
            _ => self.start_batch(id, count, commands, Framing::Items),
        }
    }

    #[inline]
    fn append(&mut self, id: u64, command: &[u8], framing: Framing) {
        match self.batches.append(&(self.terms, framing), command) {
            Ok(ids) => ids.rest.push_back(id),
            Err(first) => self.start_batch(id, 1, first, framing),
        }
    }

    #[inline]
    fn start_batch(&mut self, id: u64, count: u32, commands: Commands, framing: Framing) {
        let callers = LocalIds { first: id, rest: VecDeque::new(), framing };
        let key = (self.terms, framing);
        self.batches.queue.push_back(CallerBatch { key, count, commands, callers });
    }

    /// Sets the timeout of the following proposals: see [`crate::Handle::with_timeout`].
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.terms = self.terms.with_timeout(timeout);
    }

    #[inline]
    pub(crate) fn has_proposals(&self) -> bool {
        !self.batches.queue.is_empty()
    }

    /// Takes the oldest batch, for a replica whose requests time out after `default_timeout`.
    #[inline]
    pub(crate) fn next_request(&mut self, default_timeout: Nanos) -> Option<Request> {
        let CallerBatch { key: (mut terms, _), count, commands, callers } =
            self.batches.queue.pop_front()?;
        if !terms.is_explicit {
            terms.timeout = default_timeout;
        }
        let proposal = Proposal { count, commands, fence: None, caller: Caller::Local(callers) };
        Some(Request { terms, body: Body::Proposal(proposal) })
    }

    /// Builds all further batches for a replica with this pool and batch size. Call it only when
    /// there are no proposals.
    #[inline]
    pub(crate) fn attach(&mut self, pool: Option<&Arc<BufferPool>>, bytes_max: usize) {
        if !self.is_attached {
            self.batches = Batches::new(pool.cloned(), bytes_max);
            self.is_attached = true;
        }
    }

    /// Returns the ID and outcome of an earlier proposal. A failure can arrive before the outcomes
    /// of older proposals. Outcomes use memory until you take them.
    #[inline]
    pub fn next_outcome(&mut self) -> Option<(u64, Result<Reply, Failure>)> {
        self.outcomes.pop_front()
    }
}

impl Deref for Reply {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl From<Reply> for Bytes {
    fn from(reply: Reply) -> Self {
        reply.0.into()
    }
}

/// Passes outcomes to their callers.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    /// Outcomes that the front end has not collected yet. This queue needs no limit of its own,
    /// because it has one entry per proposal and the inbox limits those.
    pub(crate) outcomes: VecDeque<LocalOutcome>,
    /// Short replies for other threads, which would otherwise need an allocation each.
    copies: BytesMut,
    /// Failures to report later. There are at most as many as fit in one command window.
    held: Vec<(Nanos, Caller, Failure)>,
    /// The batches whose callers are waking each other, and when we take over. Oldest first.
    relays: VecDeque<(Nanos, Relay)>,
    /// Number of requests that have failed here.
    pub(crate) failed: u64,
    /// Why the last of them failed.
    pub(crate) last_failure: Option<Failure>,
}

/// The size of the buffers in [`Callers::copies`].
const COPIES_CHUNK_BYTES: usize = 4 << 10;
/// How long the callers of a batch get to wake each other.
const RELAY_TIMEOUT: Nanos = Nanos::from_millis(1);

impl Callers {
    /// Sends `items`, which is a slice of `replies`.
    #[inline]
    pub(crate) fn reply(
        &mut self,
        caller: Caller,
        replies: &ReplyPayload,
        mut items: &[u8],
        now: Nanos,
    ) {
        let LocalIds { first, rest, framing } = match caller {
            Caller::Local(ids) => ids,
            Caller::Handle(completer) => {
                if let Some(relay) = completer.reply(self.share(replies, items)) {
                    self.relays.push_back((now + RELAY_TIMEOUT, relay));
                }
                return;
            }
        };

        // Only a sole caller can have several commands.
        let is_sole = rest.is_empty();
        let mut reply_to = |id| {
            let start = items;
            let content = take_item(&mut items);
            let part = match framing {
                Framing::Bare => content,
                Framing::Items if is_sole => Some(start),
                Framing::Items => Some(&start[..start.len() - items.len()]),
            };
            let reply = part.map(|part| Reply(replies.slice_ref(part)));
            self.outcomes.push_back((id, reply.ok_or(Failure::Unknown(Reason::Malformed))));
        };
        reply_to(first);
        if !is_sole {
            rest.into_iter().for_each(reply_to);
        }
    }

    /// When [`Callers::finish_relays`] is next due.
    #[inline]
    pub(crate) fn relay_deadline(&self) -> Option<Nanos> {
        self.relays.front().map(|(deadline, _)| *deadline)
    }

    /// Wakes the callers that the others have failed to wake in time.
    pub(crate) fn finish_relays(&mut self, now: Nanos) {
        while self.relays.pop_front_if(|(at, relay)| now >= *at || relay.is_finished()).is_some() {}
    }

    /// Wakes all callers that the others have not woken yet.
    #[inline]
    pub(crate) fn end_relays(&mut self) {
        if !self.relays.is_empty() {
            self.relays.clear();
        }
    }

    /// Fails a request that has had no effect.
    #[cold]
    pub(crate) fn reject(&mut self, body: Body, reason: Reason) {
        let failure = Failure::Rejected(reason);
        if let Body::Proposal(Proposal { caller, .. }) = body {
            return self.fail(caller, failure);
        }
        self.failed += 1;
        self.last_failure = Some(failure.clone());
        body.fail(failure);
    }

    pub(crate) fn fail(&mut self, caller: Caller, failure: Failure) {
        self.failed += u64::from(caller.count());
        self.last_failure = Some(failure.clone());
        match caller {
            Caller::Local(LocalIds { first, rest, .. }) => {
                let ids = std::iter::once(first).chain(rest);
                self.outcomes.extend(ids.map(|id| (id, Err(failure.clone()))));
            }
            Caller::Handle(completer) => completer.fail(failure),
        }
    }

    /// Fails a request at `time`.
    pub(crate) fn fail_at(&mut self, time: Nanos, caller: Caller, failure: Failure) {
        self.held.push((time, caller, failure));
    }

    /// Reports the held failures that are due.
    pub(crate) fn on_time(&mut self, now: Nanos) {
        let due: Vec<_> = self.held.extract_if(.., |(time, ..)| *time <= now).collect();
        due.into_iter().for_each(|(_, caller, failure)| self.fail(caller, failure));
    }

    /// Reports all held failures, since a stopped replica cannot report them later.
    /// [`Reason::Stopped`] tells the callers that their deadlines may not have passed yet.
    pub(crate) fn on_stop(&mut self) {
        self.end_relays();
        for (_, caller, _) in std::mem::take(&mut self.held) {
            self.fail(caller, Failure::Unknown(Reason::Stopped));
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty()
    }

    fn share(&mut self, replies: &ReplyPayload, items: &[u8]) -> Bytes {
        if let Some(shared) = replies.as_shared() {
            return shared.slice_ref(items);
        }
        if self.copies.capacity() < items.len() && !self.copies.try_reclaim(COPIES_CHUNK_BYTES) {
            self.copies = BytesMut::with_capacity(COPIES_CHUNK_BYTES);
        }
        self.copies.extend_from_slice(items);
        self.copies.split().freeze()
    }
}
