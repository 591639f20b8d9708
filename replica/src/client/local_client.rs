//! [`LocalClient`], which proposes commands for a service that runs on the replica's thread.

use crate::client::batches::{Batches, CallerBatch, JOINING_BYTES_MAX};
use crate::client::commands::Commands;
use crate::client::completion::Framing;
use crate::client::outcome::Failure;
use crate::client::request::{Body, Caller, LocalIds, Proposal, Request, Terms};
use bytes::Bytes;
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
pub struct Reply(pub(super) ReplyPayload);

impl LocalClient {
    /// Queues one command, which is proposed when [`crate::FrontEnd::run`] returns. You choose
    /// `id`, which is only used to match the outcome to the proposal. A lone command of up to 75
    /// bytes needs no allocation.
    #[inline]
    pub fn propose(&mut self, id: u64, command: &[u8]) {
        self.append(id, command, Framing::Bare);
    }

    /// Proposes `count` commands as items: see [`crate::Handle::propose_items`].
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
