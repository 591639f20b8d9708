//! Decides what a client sees when its command can't complete for now (rule S16).
//!
//! Client libraries cope with a slow server and with a closed connection, but they treat an error
//! reply as a failure of the command itself: BullMQ fails the job, and a Celery worker exits. A
//! command therefore waits, and if the replica gives up, it closes the connection.
//!
//! Only the first command on a new connection gets an error, so that someone using `redis-cli` can
//! see what is wrong. Workers begin with a handshake such as `CLIENT SETINFO`, which counts as that
//! command.

use crate::backend::{Backend, Remedy, SubmitError};
use std::time::Duration;

/// A connection that was opened before an outage is established after this long, even if it hasn't
/// sent a command. Pools open their connections ahead of time.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Whether the command only sets up the connection, and so doesn't count as its first command.
fn is_setup(command: &str) -> bool {
    matches!(command, "auth" | "hello" | "select") || command.starts_with("command")
}

/// How far a connection has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// It has only sent setup commands, or only received errors.
    #[default]
    New,
    FirstCommand,
    Established,
}

/// What the client sees of a call that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterFailure {
    /// Each of its commands gets the error.
    Reply,
    /// The connection then closes, because only that makes a client look for another master.
    ReplyAndClose,
    /// The connection closes after the earlier replies, as if the server had crashed.
    CloseWithoutReply,
}

impl Stage {
    #[inline]
    pub(super) fn on_command(&mut self, command: &str) {
        if *self == Self::New && !is_setup(command) {
            *self = Self::FirstCommand;
        }
    }

    /// Decides what the client sees after a call has failed for good. `is_out_of_service` means
    /// that this replica is unavailable or shutting down.
    pub(super) fn on_failure(&mut self, remedy: Remedy, is_out_of_service: bool) -> AfterFailure {
        if *self == Self::FirstCommand {
            *self = Self::New;
        }
        if *self == Self::Established && remedy != Remedy::Reply {
            AfterFailure::CloseWithoutReply
        } else if is_out_of_service {
            AfterFailure::ReplyAndClose
        } else {
            AfterFailure::Reply
        }
    }

    /// Called at the end of each batch, and when a blocking command starts to wait.
    #[inline]
    pub(super) fn on_served(&mut self) {
        if *self == Self::FirstCommand {
            *self = Self::Established;
        }
    }

    /// Whether to submit a command again after it has `waited` this long and failed with `error`.
    pub(super) fn should_retry(
        self,
        error: &SubmitError,
        waited: Duration,
        backend: &impl Backend,
    ) -> bool {
        if error.remedy() != Remedy::Wait {
            return false;
        }
        // The command may have expired only because this replica was away.
        if backend.absences().is_recent() {
            return true;
        }
        self == Self::Established && waited < backend.outage_timeout() && !backend.has_given_up()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_command_gets_the_error() {
        let mut stage = Stage::FirstCommand;
        assert_eq!(stage.on_failure(Remedy::Wait, true), AfterFailure::ReplyAndClose);
        assert_eq!(stage, Stage::New);
    }

    #[test]
    fn established_connection_closes_silently() {
        let after = Stage::Established.on_failure(Remedy::Wait, false);
        assert_eq!(after, AfterFailure::CloseWithoutReply);
    }

    #[test]
    fn invalid_command_keeps_the_connection() {
        assert_eq!(Stage::Established.on_failure(Remedy::Reply, false), AfterFailure::Reply);
    }
}
