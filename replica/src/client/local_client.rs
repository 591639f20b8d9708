//! [`LocalClient`], which proposes commands for a service that runs on the replica's thread.

use crate::client::commands::Commands;
use crate::client::outcome::{Failure, Reason};
use crate::client::request::{Body, Caller, Proposal, Request, Terms};
use crate::options::nanos;
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::take_item;
use quorate_consensus::{Nanos, ReplyPayload};
use std::collections::VecDeque;
use std::ops::Deref;
use std::time::Duration;

/// The ID of a proposal, and its reply or failure.
pub(crate) type LocalOutcome = (u64, Result<Reply, Failure>);

/// Proposes commands for a [`crate::FrontEnd`], without a thread switch, a lock or a channel.
///
/// It has the same guarantees and limits as [`crate::Handle::propose`]. Each proposal gets exactly
/// one outcome unless the replica stops, and its timeout starts when [`crate::FrontEnd::run`]
/// returns. Commands are applied in the order in which you propose them, but are not ordered
/// relative to requests from a `Handle`.
#[derive(Debug, Default)]
pub struct LocalClient {
    /// A request's timeout is only used if it is explicit. Otherwise the replica applies its
    /// default.
    pub(crate) proposals: VecDeque<Request>,
    timeout: Option<Nanos>,
    pub(crate) outcomes: VecDeque<LocalOutcome>,
}

/// The reply to a [`LocalClient`] proposal. Short replies need no allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply(ReplyPayload);

impl LocalClient {
    /// Queues one command, which is proposed when [`crate::FrontEnd::run`] returns. You choose
    /// `id`, which is only used to match the outcome to the proposal. Commands of up to 125 bytes
    /// need no allocation.
    #[inline]
    pub fn propose(&mut self, id: u64, command: &[u8]) {
        self.push(Caller::Local { id, is_single: true }, 1, Commands::single(command));
    }

    /// Proposes `count` commands as items: see [`crate::Handle::propose_items`].
    #[doc(hidden)]
    pub fn propose_items(&mut self, id: u64, count: u32, commands: impl Into<Commands>) {
        self.push(Caller::Local { id, is_single: false }, count, commands.into());
    }

    #[inline]
    fn push(&mut self, caller: Caller, count: u32, commands: Commands) {
        let timeout = self.timeout.unwrap_or_default();
        let terms = Terms { is_explicit: self.timeout.is_some(), ..Terms::new(timeout) };
        let body = Body::Proposal(Proposal { count, commands, fence: None, caller });
        self.proposals.push_back(Request { terms, body });
    }

    /// Sets the timeout of the following proposals: see [`crate::Handle::with_timeout`].
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = Some(nanos(timeout));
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
    /// Number of requests that have failed here.
    pub(crate) failed: u64,
}

/// The size of the buffers in [`Callers::copies`].
const COPIES_CHUNK_BYTES: usize = 4 << 10;

impl Callers {
    /// Sends `items`, which is a slice of `replies`.
    #[inline]
    pub(crate) fn reply(&mut self, caller: Caller, replies: &ReplyPayload, mut items: &[u8]) {
        match caller {
            Caller::Local { id, is_single } => {
                let part = if is_single { take_item(&mut items) } else { Some(items) };
                let reply = part.map(|part| Reply(replies.slice_ref(part)));
                self.outcomes.push_back((id, reply.ok_or(Failure::Unknown(Reason::Malformed))));
            }
            Caller::Handle(sender) => drop(sender.send(Ok(self.share(replies, items)))),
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
        body.fail(failure);
    }

    /// Like [`Callers::reject`], for a [`LocalClient`] proposal.
    #[cold]
    pub(crate) fn reject_local(&mut self, body: &Body, reason: Reason) {
        if let Body::Proposal(Proposal { caller: Caller::Local { id, is_single }, .. }) = *body {
            self.fail(Caller::Local { id, is_single }, Failure::Rejected(reason));
        }
    }

    pub(crate) fn fail(&mut self, caller: Caller, failure: Failure) {
        self.failed += 1;
        match caller {
            Caller::Local { id, .. } => self.outcomes.push_back((id, Err(failure))),
            Caller::Handle(sender) => drop(sender.send(Err(failure))),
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
