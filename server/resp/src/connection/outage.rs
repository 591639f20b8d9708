//! What a client sees when its command meets a temporary server condition (rule S16).
//!
//! Client libraries take an error reply for the command's own failure: BullMQ fails the job, and a
//! Celery worker exits. A closed connection makes them reconnect and retry. So a command that was
//! certainly not executed ends with its connection, without a reply. There are two exceptions:
//!
//! - The first command of a connection gets the error. A new connection evidently does not help,
//!   and this is what a person with `redis-cli` sends.
//! - A command in a pipeline that may already have written gets the error, because redis-py and
//!   go-redis resend a whole pipeline after a close, including the commands that were answered.

use std::time::Duration;
use tokio::time::Instant;

/// Clients send a pipeline in writes of at least this size, except for its end.
const CHUNK_BYTES_MIN: usize = 4 << 10;
/// A client that has sent nothing for this long has finished its pipeline.
const GAP_MAX: Duration = Duration::from_secs(1);

/// Commands that only set a connection up, and so do not count as its first one.
fn is_setup(command: &str) -> bool {
    matches!(command, "auth" | "hello" | "select") || command.starts_with("command")
}

/// Tracks whether a client may safely be made to reconnect and resend.
#[derive(Debug, Default)]
pub(super) struct Resend {
    /// Whether a batch with more than setup commands has been answered.
    is_established: bool,
    /// Whether such a command has arrived.
    has_command: bool,
    /// Whether the current pipeline may have executed a write.
    has_written: bool,
    /// Whether the current batch looks like a part of a longer pipeline.
    is_chunk: bool,
    /// When the last batch ended, if no input was waiting but its pipeline may continue.
    idle_since: Option<Instant>,
}

impl Resend {
    #[inline]
    pub(super) fn on_command(&mut self, command: &str) {
        self.has_command = self.has_command || !is_setup(command);
    }

    /// A worker that has begun to wait has had a working connection, even without a reply.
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

    /// A batch has taken `requests` requests of `bytes` bytes from the input.
    pub(super) fn begin_batch(&mut self, now: Instant, bytes: usize, requests: usize) {
        self.has_written &= self.idle_since.take().is_none_or(|since| now - since < GAP_MAX);
        // One long request, such as a job with a payload, does not start a pipeline.
        self.is_chunk = bytes >= CHUNK_BYTES_MIN && (requests > 1 || self.has_written);
    }

    /// Whether the requests after this batch may belong to the same pipeline. RESP does not mark
    /// the end of one, so we go by the batch's size, and by whether input has arrived behind it.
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
