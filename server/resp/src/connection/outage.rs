//! Decides what a client sees when its command fails for a temporary reason, such as an election
//! (rule S16).
//!
//! Client libraries treat an error reply as a failure of the command itself: BullMQ fails the job,
//! and a Celery worker exits. If the connection closes, however, they reconnect and retry. So when
//! we know that a command was not executed, we close the connection instead of replying. There are
//! two exceptions:
//!
//! - The first command on a connection gets the error. The client has only just connected, so
//!   reconnecting wouldn't help. This also lets someone using `redis-cli` see the error.
//! - A command in a pipeline gets the error if the pipeline may already have written something.
//!   After a disconnect, redis-py and go-redis resend the whole pipeline, including commands that
//!   were already answered.

use std::time::Duration;
use tokio::time::Instant;

/// Clients send a pipeline in chunks of at least this size, except for the last chunk.
const CHUNK_BYTES_MIN: usize = 4 << 10;
/// A client that has sent nothing for this long has finished its pipeline.
const GAP_MAX: Duration = Duration::from_secs(1);

/// Whether the command only sets up the connection, and so doesn't count as its first command.
fn is_setup(command: &str) -> bool {
    matches!(command, "auth" | "hello" | "select") || command.starts_with("command")
}

/// Tracks whether it is safe to make the client reconnect and resend.
#[derive(Debug, Default)]
pub(super) struct Resend {
    /// Whether we have answered a batch that had more than just setup commands.
    is_established: bool,
    /// Whether a command other than a setup command has arrived.
    has_command: bool,
    /// Whether the current pipeline may have executed a write.
    has_written: bool,
    /// Whether the current batch looks like a part of a longer pipeline.
    is_chunk: bool,
    /// When the last batch finished. Set only if no input was waiting but the pipeline may still
    /// continue.
    idle_since: Option<Instant>,
}

impl Resend {
    #[inline]
    pub(super) fn on_command(&mut self, command: &str) {
        self.has_command = self.has_command || !is_setup(command);
    }

    /// Marks the connection as established when a worker starts blocking, even though it has not
    /// had a reply yet.
    pub(super) fn on_blocked(&mut self) {
        self.is_established = true;
    }

    /// A connection that has only seen errors still counts as new.
    pub(super) fn on_failure(&mut self) {
        self.has_command = self.is_established;
    }

    pub(super) fn on_write(&mut self) {
        self.has_written = true;
    }

    /// Records that a batch consumed `requests` requests, totalling `bytes` bytes, from the input.
    pub(super) fn begin_batch(&mut self, now: Instant, bytes: usize, requests: usize) {
        self.has_written &= self.idle_since.take().is_none_or(|since| now - since < GAP_MAX);
        // One long request, such as a job with a payload, does not start a pipeline.
        self.is_chunk = bytes >= CHUNK_BYTES_MIN && (requests > 1 || self.has_written);
    }

    /// Whether the requests after this batch may belong to the same pipeline. RESP doesn't mark the
    /// end of a pipeline, so we guess from the batch's size and from whether more input has
    /// arrived.
    pub(super) fn may_continue(&self, has_input: bool) -> bool {
        has_input || self.is_chunk
    }

    pub(super) fn end_batch(&mut self, has_input: bool) {
        self.is_established = self.has_command;
        self.has_written &= self.may_continue(has_input);
        self.idle_since = (self.has_written && !has_input).then(Instant::now);
    }

    pub(super) fn is_established(&self) -> bool {
        self.is_established
    }

    pub(super) fn has_written(&self) -> bool {
        self.has_written
    }
}
