//! The requests that have arrived: commands for the backend, and local replies.
//!
//! The session fills a batch, the connection executes it, and `renderer.rs` writes its replies.
//! Local replies exist at once, and those of the backend only later, so the `Slot`s record the
//! order in which the client expects them. They have nothing to do with the slots of the log.
//!
//! A slot keeps the protocol and the reply mode of its request, because a later `HELLO` or
//! `CLIENT REPLY` in the same batch changes the session before any reply is written.

use crate::commands::transaction::Queued;
use crate::wire::writer::Protocol;
use bytes::BytesMut;
use quorate::front_end::Commands;
use quorate_store::{Command, OwnedArgs, SubscriptionKind};

/// Batches of store commands in a row after which a connection moves to the replica's thread. A
/// move costs about as much as one batch gains.
pub(crate) const STREAK_MIN: u8 = 8;
/// Longest batch of a streak. To receive and copy more takes much longer than a thread switch, and
/// other threads do it while the replica's thread continues.
const STREAK_BYTES_MAX: usize = 256 << 10;

/// Size of the local replies at which a batch ends.
const LOCAL_BYTES_MAX: usize = 64 << 10;

/// Steps of matching published channels against patterns at which a batch ends: some tens of
/// milliseconds at most.
const MATCH_STEPS_MAX: u64 = 40_000_000;

/// The source of a part of the batch's replies, in order.
#[derive(Debug)]
pub(crate) enum Slot {
    /// The next N bytes of [`Batch::locals`].
    Local(usize),
    /// The backend's reply to the command `name`. A lookup is a read of keys: it counts as a hit or
    /// a miss.
    Store { protocol: Protocol, muted: bool, name: &'static str, is_lookup: bool },
    /// The backend's reply to the read before `PUBSUB`.
    PubSub { protocol: Protocol, muted: bool, args: OwnedArgs },
    /// The backend's reply to a transaction. Its elements belong to the queued requests.
    Exec { protocol: Protocol, muted: bool, queue: Vec<Queued> },
    /// The backend's reply to `WATCH`: the versions of the keys. The client gets `OK`.
    Watch { protocol: Protocol, muted: bool, keys: OwnedArgs },
    /// The backend's reply to `PUBLISH`. The client gets the number of receivers.
    Publish { protocol: Protocol, muted: bool, kind: SubscriptionKind, channel: Vec<u8> },
}

/// Requests that are executed together.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// Commands for the backend, as consecutive frames.
    pub(crate) commands: BytesMut,
    /// A large `SET` instead of `commands`, in the buffer that becomes its log entry.
    pub(crate) large: Option<Commands>,
    /// The length at which `commands` is full.
    pub(crate) bytes_max: usize,
    /// The number of frames in both.
    pub(crate) count: usize,
    /// The number of frames up to the last write. The reads behind them can be repeated.
    pub(crate) through_writes: usize,
    /// The most steps that it may take to count the receivers of its messages.
    pub(crate) match_steps: u64,
    /// Local replies, encoded for the client.
    pub(crate) locals: BytesMut,
    pub(crate) slots: Vec<Slot>,
    /// The number of requests in the batch.
    pub(crate) requests: usize,
    /// The number of their arguments.
    pub(crate) arguments: usize,
    /// The number of errors among the local replies.
    pub(crate) errors: u64,
    /// Batches of store commands since the last other request.
    pub(crate) streak: u8,
}

impl Slot {
    /// Whether a command of the batch belongs to this slot.
    pub(crate) fn is_command(&self) -> bool {
        !matches!(self, Self::Local(_))
    }
}

impl Batch {
    pub(crate) fn has_commands(&self) -> bool {
        self.count > 0
    }

    /// Whether the batch must end, because it is large, or because the other clients of this thread
    /// wait while its replies are written.
    pub(crate) fn is_complete(&self) -> bool {
        self.large.is_some()
            || self.match_steps >= MATCH_STEPS_MAX
            || self.locals.len() >= LOCAL_BYTES_MAX
    }

    /// Whether the connection belongs on the replica's thread.
    pub(crate) fn has_streak(&self) -> bool {
        self.streak >= STREAK_MIN
    }

    /// Counts this batch of store commands. A long one ends the streak.
    pub(crate) fn extend_streak(&mut self) {
        let is_short = self.large.is_none() && self.commands.len() <= STREAK_BYTES_MAX;
        self.streak = if is_short { self.streak.saturating_add(1) } else { 0 };
    }

    /// Resets the streak. Returns whether the connection has to leave the replica's thread.
    pub(crate) fn end_streak(&mut self) -> bool {
        std::mem::take(&mut self.streak) >= STREAK_MIN
    }

    pub(crate) fn push_command(&mut self, slot: Slot, command: &Command<'_>) {
        self.slots.push(slot);
        self.count += 1;
        if command.is_write() {
            self.through_writes = self.count;
        }
        self.requests += 1;
    }

    /// Adds the local reply that starts at offset `start` of `locals`.
    pub(crate) fn push_local(&mut self, start: usize) {
        self.requests += 1;
        self.errors += u64::from(self.locals.get(start) == Some(&b'-'));
        let length = self.locals.len() - start;
        if let Some(Slot::Local(before)) = self.slots.last_mut() {
            *before += length;
        } else {
            self.slots.push(Slot::Local(length));
        }
    }

    /// Empties the batch. It keeps its memory, and the streak, which spans batches. The connection
    /// takes `large` itself.
    pub(crate) fn clear(&mut self) {
        self.commands.clear();
        self.locals.clear();
        self.slots.clear();
        self.count = 0;
        self.requests = 0;
        self.arguments = 0;
        self.errors = 0;
        self.through_writes = 0;
        self.match_steps = 0;
    }

    /// Releases buffers that are larger than `usual_bytes`.
    pub(crate) fn shrink(&mut self, usual_bytes: usize) {
        if self.commands.capacity() > usual_bytes {
            self.commands = BytesMut::new();
        }
        if self.locals.capacity() > usual_bytes {
            self.locals = BytesMut::new();
        }
        self.slots.shrink_to((usual_bytes / size_of::<Slot>()).max(16));
    }
}
