//! [`LocalClient`]: proposals of a service on the replica's thread.

use crate::client::commands::Commands;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use bytes::{Bytes, BytesMut};
use quorate_consensus::ReplyPayload;
use quorate_consensus::batch::take_item;
use std::collections::VecDeque;
use std::ops::Deref;

/// The ID of a proposal, and its reply or failure.
pub(crate) type LocalOutcome = (u64, Result<Reply, Failure>);

/// Proposes commands for a [`crate::FrontEnd`], without a thread switch, a lock or a channel.
///
/// The guarantees and limits are those of [`crate::Handle::propose`]. Each proposal gets exactly
/// one outcome, unless the replica stops; its timeout begins when [`crate::FrontEnd::run`] returns.
/// Commands are applied in the order of their proposals. There is no order between them and the
/// requests of a `Handle`.
#[derive(Debug, Default)]
pub struct LocalClient {
    pub(crate) proposals: VecDeque<Proposal>,
    pub(crate) outcomes: VecDeque<LocalOutcome>,
}

/// Commands of a [`LocalClient`].
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) id: u64,
    /// Whether the caller expects the content of one item, and not a list of items.
    pub(crate) is_single: bool,
    pub(crate) count: u32,
    pub(crate) commands: Commands,
}

/// The reply to a proposal of a [`LocalClient`]. A short one needs no allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply(ReplyPayload);

impl LocalClient {
    /// Proposes one command when [`crate::FrontEnd::run`] returns. The caller chooses `id`, which
    /// only identifies the outcome. A command of up to 125 bytes needs no allocation.
    #[inline]
    pub fn propose(&mut self, id: u64, command: &[u8]) {
        let commands = Commands::single(command);
        self.proposals.push_back(Proposal { id, is_single: true, count: 1, commands });
    }

    /// Proposes `count` commands as items: see [`crate::Handle::propose_items`].
    #[doc(hidden)]
    pub fn propose_items(&mut self, id: u64, count: u32, commands: impl Into<Commands>) {
        let commands = commands.into();
        self.proposals.push_back(Proposal { id, is_single: false, count, commands });
    }

    /// The ID and the outcome of an earlier proposal. A failure can overtake older proposals.
    /// Outcomes occupy memory until they are taken.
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

/// Where the outcome of a submission goes.
#[derive(Debug)]
pub(crate) enum Caller {
    Handle(ReplySender),
    Local { id: u64, is_single: bool },
}

impl From<ReplySender> for Caller {
    fn from(sender: ReplySender) -> Self {
        Self::Handle(sender)
    }
}

/// Passes outcomes to their callers.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    /// For the next pass of the front end. Each replaces a proposal, whose number is limited.
    pub(crate) outcomes: VecDeque<LocalOutcome>,
    /// Short replies for other threads, which would otherwise need an allocation each.
    copies: BytesMut,
}

/// The size of the buffers in [`Callers::copies`].
const COPIES_CHUNK_BYTES: usize = 4 << 10;

impl Callers {
    /// Sends `items`, a part of `replies`.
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

    pub(crate) fn fail(&mut self, caller: Caller, failure: Failure) {
        match caller {
            Caller::Local { id, .. } => self.outcomes.push_back((id, Err(failure))),
            Caller::Handle(sender) => drop(sender.send(Err(failure))),
        }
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
