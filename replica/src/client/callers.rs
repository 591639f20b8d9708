//! [`Callers`] delivers outcomes, both to a front end and to every `Handle`.

use crate::client::completion::{Framing, Relay};
use crate::client::local_client::{LocalOutcome, Reply};
use crate::client::outcome::{Failure, Reason};
use crate::client::request::{Body, Caller, LocalIds, Proposal};
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::take_item;
use quorate_consensus::{Nanos, ReplyPayload, Slot};
use std::collections::VecDeque;

/// Passes outcomes to their callers.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    /// Outcomes that the front end has not collected yet. This queue needs no limit of its own,
    /// because it has one entry per proposal and the inbox limits those.
    pub(crate) outcomes: VecDeque<LocalOutcome>,
    /// The slot whose replies are being delivered.
    pub(crate) slot: Slot,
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
                let relay = completer.reply(self.share(replies, items), self.slot);
                return self.watch(relay, now);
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

    /// Gives the callers of a batch time to wake each other.
    #[inline]
    pub(crate) fn watch(&mut self, relay: Option<Relay>, now: Nanos) {
        self.relays.extend(relay.map(|relay| (now + RELAY_TIMEOUT, relay)));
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
        self.failed += u64::from(body.requests());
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
