//! A batch of requests from one connection, made up of commands for the backend and local replies.
//!
//! The session fills the batch, the connection executes it, and `renderer.rs` writes the replies.
//! Local replies are ready immediately but the backend's replies come later, so a list of
//! [`ReplySource`]s records the order in which the client expects them.
//!
//! Each source remembers the protocol version and reply mode that were in effect for its request.
//! That is necessary because a later `HELLO` or `CLIENT REPLY` in the same batch changes the
//! session before any reply is written.

use crate::commands::transaction::Queued;
use crate::wire::writer::Protocol;
use bytes::BytesMut;
use quorate::front_end::Commands;
use quorate_store::{Command, OwnedArgs, SubscriptionKind};

/// A batch ends once its local replies reach this size.
const LOCAL_BYTES_MAX: usize = 64 << 10;

/// A batch ends once matching its published channels against patterns could take this many steps,
/// which is a few tens of milliseconds at most.
const MATCH_STEPS_MAX: u64 = 40_000_000;

/// The memory that we account for each argument during execution, covering its span and a short
/// reply.
const ARGUMENT_BYTES: usize = 16;

/// Says where the next part of the batch's replies comes from.
#[derive(Debug)]
pub(crate) enum ReplySource {
    /// The next N bytes of [`RequestBatch::locals`].
    Local(usize),
    /// The backend's reply to the command `name`. `is_lookup` marks a key read, which counts as a
    /// keyspace hit or miss.
    Store { protocol: Protocol, muted: bool, name: &'static str, is_lookup: bool },
    /// The backend's reply to the read that we issue before answering `PUBSUB`.
    PubSub { protocol: Protocol, muted: bool, args: OwnedArgs },
    /// The backend's reply to a transaction, with one element per queued request.
    Exec { protocol: Protocol, muted: bool, queue: Vec<Queued> },
    /// The backend's reply to `WATCH`, which holds the keys' versions. The client just gets `OK`.
    Watch { protocol: Protocol, muted: bool, keys: OwnedArgs },
    /// The backend's reply to `PUBLISH`. The client gets the number of receivers.
    Publish { protocol: Protocol, muted: bool, kind: SubscriptionKind, channel: Vec<u8> },
}

/// Requests that are executed together.
#[derive(Debug, Default)]
pub(crate) struct RequestBatch {
    /// Commands for the backend, as consecutive frames.
    pub(crate) commands: BytesMut,
    /// Holds a large `SET` in place of `commands`. The buffer later becomes the log entry, which
    /// saves a copy.
    pub(crate) large: Option<Commands>,
    /// The length at which `commands` is full.
    pub(crate) bytes_max: usize,
    /// The total number of frames in `commands` and `large`.
    pub(crate) count: usize,
    /// The number of frames up to and including the last write, not counting scripts. The reads
    /// after that are safe to retry.
    pub(crate) through_writes: usize,
    /// The same for the last script.
    pub(crate) through_scripts: usize,
    /// An upper bound on the pattern-matching steps needed to count the receivers of the batch's
    /// messages.
    pub(crate) match_steps: u64,
    /// Local replies, encoded for the client.
    pub(crate) locals: BytesMut,
    pub(crate) sources: Vec<ReplySource>,
    /// The number of requests in the batch.
    pub(crate) requests: usize,
    /// The total number of arguments in those requests.
    pub(crate) arguments: usize,
    /// The number of errors among the local replies.
    pub(crate) errors: u64,
}

impl ReplySource {
    /// Whether this corresponds to one of the batch's backend commands.
    pub(crate) fn is_command(&self) -> bool {
        !matches!(self, Self::Local(_))
    }
}

impl RequestBatch {
    pub(crate) fn has_commands(&self) -> bool {
        self.count > 0
    }

    /// The memory that the requests use while they are executed.
    pub(crate) fn held_bytes(&self) -> usize {
        self.commands.len()
            + self.large.as_ref().map_or(0, |large| large.len())
            + self.locals.len()
            + self.sources.len() * size_of::<ReplySource>()
            + self.arguments * ARGUMENT_BYTES
    }

    /// Whether the batch should take no more requests, either because it is large or because
    /// writing its replies would keep this thread's other clients waiting.
    pub(crate) fn is_complete(&self) -> bool {
        self.large.is_some()
            || self.match_steps >= MATCH_STEPS_MAX
            || self.locals.len() >= LOCAL_BYTES_MAX
    }

    pub(crate) fn push_command(&mut self, source: ReplySource, command: &Command<'_>) {
        self.sources.push(source);
        self.count += 1;
        if let Command::Eval(_) = command {
            self.through_scripts = self.count;
        } else if command.is_write() {
            self.through_writes = self.count;
        }
        self.requests += 1;
    }

    /// Adds the local reply that starts at offset `start` of `locals`.
    pub(crate) fn push_local(&mut self, start: usize) {
        self.requests += 1;
        self.errors += u64::from(self.locals.get(start) == Some(&b'-'));
        let length = self.locals.len() - start;
        if let Some(ReplySource::Local(before)) = self.sources.last_mut() {
            *before += length;
        } else {
            self.sources.push(ReplySource::Local(length));
        }
    }

    /// Empties the batch but keeps its allocations. `large` is not cleared here, because the
    /// connection takes it.
    pub(crate) fn clear(&mut self) {
        self.commands.clear();
        self.locals.clear();
        self.sources.clear();
        self.count = 0;
        self.requests = 0;
        self.arguments = 0;
        self.errors = 0;
        self.through_writes = 0;
        self.through_scripts = 0;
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
        self.sources.shrink_to((usual_bytes / size_of::<ReplySource>()).max(16));
    }
}
