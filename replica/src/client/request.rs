//! The requests that this process's clients send to the replica's thread.

use crate::client::batches::CallerBatch;
use crate::client::commands::Commands;
use crate::client::completion::{Completer, Framing};
use crate::client::consistency::Consistency;
use crate::client::group::RemoteGroup;
use crate::client::operations::Operation;
use crate::client::outcome::Failure;
use crate::client::port_client::PortReply;
use crate::client::view::Reader;
use crate::options::nanos;
use bytes::Bytes;
use quorate_consensus::batch::take_item;
use quorate_consensus::{Ballot, Nanos};
use std::collections::VecDeque;
use std::time::Duration;

/// A request from a client to the replica's thread.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) terms: Terms,
    pub(crate) body: Body,
}

/// How long a caller is willing to wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Terms {
    /// When the replica's thread picked up the request. The timeout starts then.
    pub(crate) arrived_at: Nanos,
    pub(crate) timeout: Nanos,
    /// How much of the time since then does not count, because a long command was running (rule
    /// S17) or the timeout was renewed.
    pub(crate) paused: Nanos,
    /// By how much the timeout may still be renewed, once the command is sent (rule S15) or while
    /// it waits behind others.
    pub(crate) renewable_ms: u32,
    /// See [`crate::Handle::for_relay`].
    pub(crate) is_relayed: bool,
    /// Whether the caller has chosen the timeout with [`crate::Handle::with_timeout`].
    pub(crate) is_explicit: bool,
}

/// What a request asks for.
#[derive(Debug)]
pub(crate) enum Body {
    /// Commands to which this replica assigns sequence numbers.
    Proposal(Proposal),
    Group {
        group: RemoteGroup,
        reply: PortReply,
    },
    Read {
        queries: Queries,
        consistency: Consistency,
    },
    /// Boxed, so that the rare requests do not enlarge the others.
    Operation(Box<Operation>),
}

/// Commands from this process: either one from each of several callers, or any number from one.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) count: u32,
    pub(crate) commands: Commands,
    /// If set, the commands may only take effect under this leadership (rule S11).
    pub(crate) fence: Option<Ballot>,
    pub(crate) caller: Caller,
}

/// What the commands of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchKey {
    pub(crate) terms: Terms,
    /// See [`Proposal::fence`].
    pub(crate) fence: Option<Ballot>,
}

impl From<CallerBatch<BatchKey, Completer>> for Request {
    #[inline]
    fn from(
        CallerBatch { key, count, commands, callers }: CallerBatch<BatchKey, Completer>,
    ) -> Self {
        let caller = Caller::Handle(callers);
        let proposal = Proposal { count, commands, fence: key.fence, caller };
        Self { terms: key.terms, body: Body::Proposal(proposal) }
    }
}

/// What the queries of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReadKey {
    pub(crate) terms: Terms,
    pub(crate) consistency: Consistency,
    /// See [`Queries::are_separate`].
    pub(crate) are_separate: bool,
}

impl From<CallerBatch<ReadKey, Completer>> for Request {
    fn from(batch: CallerBatch<ReadKey, Completer>) -> Self {
        let ReadKey { terms, consistency, are_separate } = batch.key;
        let (items, reply) = (batch.commands.into_bytes(), Reader::Replies(batch.callers));
        let queries = Queries { count: batch.count, items, are_separate, reply };
        Self { terms, body: Body::Read { queries, consistency } }
    }
}

impl Request {
    /// See [`Proposal::for_each_caller`].
    pub(crate) fn for_each_caller(self, mut take: impl FnMut(Self)) {
        let Self { terms, body } = self;
        match body {
            Body::Proposal(all) => {
                all.for_each_caller(|single| take(Self { terms, body: Body::Proposal(single) }));
            }
            body => take(Self { terms, body }),
        }
    }

    /// See [`Commands::detach`].
    pub(crate) fn detach(&mut self) {
        if let Body::Proposal(proposal) = &mut self.body {
            proposal.commands.detach();
        }
    }
}

impl Proposal {
    /// Whether it has several callers, and can therefore be split.
    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        self.caller.count() > 1
    }

    /// Removes the first `count` commands of a shared proposal, and returns them with their
    /// callers.
    pub(crate) fn split_to(&mut self, count: u32) -> Self {
        debug_assert!(0 < count && count < self.caller.count());
        let mut rest = &self.commands[..];
        for _ in 0..count {
            take_item(&mut rest);
        }
        let commands = self.commands.split_to(self.commands.len() - rest.len());
        self.count -= count;
        Self { count, commands, fence: self.fence, caller: self.caller.split_to(count) }
    }

    /// Splits it into one proposal per caller, in order, for when their commands may end
    /// differently.
    pub(crate) fn for_each_caller(mut self, mut take: impl FnMut(Self)) {
        while self.is_shared() {
            take(self.split_to(1));
        }
        take(self);
    }
}

/// Either one query from each of several callers, or any number from one. A read barrier or a view
/// has no queries.
#[derive(Debug)]
pub(crate) struct Queries {
    pub(crate) count: u32,
    pub(crate) items: Bytes,
    /// Whether the queries need not see the same state, and one may fail without the others.
    pub(crate) are_separate: bool,
    pub(crate) reply: Reader,
}

impl Queries {
    /// A read barrier or a view.
    pub(crate) fn none(reply: Reader) -> Self {
        Self { count: 0, items: Bytes::new(), are_separate: false, reply }
    }

    /// Removes the first `count` queries, and returns them with their callers. Returns `None`
    /// unless other callers remain.
    pub(crate) fn split_to(&mut self, count: u32) -> Option<Self> {
        let Reader::Replies(callers) = &mut self.reply else { return None };
        if count >= callers.callers() {
            return None;
        }
        let mut rest = &self.items[..];
        for _ in 0..count {
            take_item(&mut rest);
        }
        let items = self.items.split_to(self.items.len() - rest.len());
        self.count -= count;
        let reply = Reader::Replies(callers.split_to(count));
        Some(Self { count, items, are_separate: true, reply })
    }

    /// The number of reads to count. A view counts as 1, and a read barrier as 0.
    pub(crate) fn reads(&self) -> u64 {
        u64::from(self.count) + u64::from(self.reply.is_view())
    }
}

/// Where the outcome of a proposal goes.
#[derive(Debug)]
pub(crate) enum Caller {
    Handle(Completer),
    Local(LocalIds),
}

/// The IDs that a front end has given to the commands of a proposal.
#[derive(Debug)]
pub(crate) struct LocalIds {
    /// Separate from the rest, so that a lone command needs no allocation.
    pub(crate) first: u64,
    pub(crate) rest: VecDeque<u64>,
    pub(crate) framing: Framing,
}

impl Caller {
    /// The number of requests that wait for this outcome.
    #[inline]
    pub(crate) fn count(&self) -> u32 {
        match self {
            Self::Handle(completer) => completer.callers(),
            Self::Local(ids) => 1 + ids.rest.len() as u32,
        }
    }

    /// Whether all of them have dropped their [`crate::Pending`].
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, Self::Handle(completer) if completer.gone() == completer.callers())
    }

    /// Whether some of them have dropped their [`crate::Pending`], but not all.
    pub(crate) fn is_partly_gone(&self) -> bool {
        matches!(self, Self::Handle(it) if (1..it.callers()).contains(&it.gone()))
    }

    fn split_to(&mut self, count: u32) -> Self {
        match self {
            Self::Handle(completer) => Self::Handle(completer.split_to(count)),
            Self::Local(ids) => {
                let rest = ids.rest.drain(..count as usize - 1).collect();
                let next = ids.rest.pop_front().expect("a split leaves at least one caller");
                let first = std::mem::replace(&mut ids.first, next);
                Self::Local(LocalIds { first, rest, framing: ids.framing })
            }
        }
    }
}

impl Terms {
    pub(crate) fn new(timeout: Nanos) -> Self {
        Self {
            arrived_at: Nanos(0),
            timeout,
            paused: Nanos(0),
            renewable_ms: 0,
            is_relayed: false,
            is_explicit: false,
        }
    }

    /// Sets an explicit timeout. Only commands with equal terms share a batch, so we round it up to
    /// whole milliseconds for callers that compute it from a deadline.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        let timeout = nanos(timeout).0.checked_next_multiple_of(1_000_000).unwrap_or(u64::MAX);
        Self { timeout: Nanos(timeout), is_explicit: true, ..self }
    }

    /// The deadline for an operation that takes longer as the state grows. Only an explicit timeout
    /// applies, because the default one would pass in testing and then fail in production.
    pub(crate) fn long_deadline(&self) -> Nanos {
        if self.is_explicit { self.deadline() } else { Nanos(u64::MAX) }
    }

    #[inline]
    pub(crate) fn deadline(&self) -> Nanos {
        self.arrived_at + self.timeout + self.paused
    }

    pub(crate) fn pause(&mut self, time: Nanos) {
        self.paused = self.paused + time;
    }

    /// Moves an expired deadline by one timeout, as far as that is allowed. Copies expire at the
    /// deadline, so short steps keep them from outliving a caller that leaves.
    pub(crate) fn renew(&mut self, now: Nanos) {
        self.renew_after(self.timeout, now);
    }

    /// How much of the timeout a request may spend waiting to be admitted.
    pub(crate) fn admission_timeout(&self) -> Nanos {
        Nanos(self.timeout.0 / 2)
    }

    /// Restarts the timeout whenever `step` of it has passed, as far as that is allowed.
    pub(crate) fn renew_after(&mut self, step: Nanos, now: Nanos) {
        while self.renewable_ms > 0 && now >= self.arrived_at + self.paused + step {
            let step_ms = (step.0 / 1_000_000).clamp(1, self.renewable_ms.into());
            self.renewable_ms -= step_ms as u32;
            self.pause(Nanos::from_millis(step_ms));
        }
    }
}

impl Body {
    /// Payload bytes.
    #[inline]
    pub(crate) fn length(&self) -> usize {
        match self {
            Self::Proposal(proposal) => proposal.commands.len(),
            Self::Group { group, .. } => group.items().len(),
            Self::Read { queries, .. } => queries.items.len(),
            Self::Operation(_) => 0,
        }
    }

    /// The number of requests that it stands for.
    #[inline]
    pub(crate) fn requests(&self) -> u32 {
        match self {
            Self::Proposal(proposal) => proposal.caller.count(),
            Self::Read { queries, .. } => queries.reply.count(),
            Self::Group { .. } | Self::Operation(_) => 1,
        }
    }

    /// Whether the caller has dropped its [`crate::Pending`].
    pub(crate) fn is_abandoned(&self) -> bool {
        match self {
            Self::Proposal(proposal) => proposal.caller.is_gone(),
            Self::Group { reply, .. } => reply.is_closed(),
            Self::Read { queries, .. } => queries.reply.is_closed(),
            Self::Operation(operation) => {
                matches!(&**operation, Operation::Ready { reply } if reply.is_closed())
            }
        }
    }

    /// Replies with an error. As with every reply, the client may already be gone.
    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Proposal(Proposal { caller: Caller::Local(_), .. }) => {}
            Self::Proposal(Proposal { caller: Caller::Handle(completer), .. }) => {
                completer.fail(failure);
            }
            Self::Read { queries, .. } => queries.reply.fail(failure),
            Self::Group { reply, .. } => reply.send(Err(failure)),
            Self::Operation(operation) => operation.fail(failure),
        }
    }
}
