//! Changes of the cluster's limit on commands, from any replica (rule S14).
//!
//! The replica that has the request first passes a read barrier, so that it knows the number of the
//! newest change. It then sends a [`CommandLimit`] with the next number to the leader, again and
//! again, until its own state has that number. Copies have no effect, so the change needs no
//! session, and a delayed one cannot undo a later change.

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::node::requests::members::{Barrier, REPEAT_INTERVAL};
use quorate_consensus::Nanos;
use quorate_consensus::batch::CommandLimit;
use tokio::sync::oneshot::error::TryRecvError;

/// The request of a caller at this replica. There is at most one.
pub(crate) struct LimitRequest {
    /// Its number is 0 until the read barrier has passed.
    command: CommandLimit,
    barrier: Barrier,
    reply: ReplySender<()>,
    deadline: Nanos,
    repeat_at: Nanos,
}

impl LimitRequest {
    pub(crate) fn new(
        bytes: usize,
        barrier: Barrier,
        reply: ReplySender<()>,
        deadline: Nanos,
    ) -> Self {
        let command = CommandLimit { number: 0, bytes: bytes as u32 };
        Self { command, barrier, reply, deadline, repeat_at: Nanos(0) }
    }

    /// Replies if the request has an outcome, and returns it otherwise. `applied` is the limit in
    /// the state of this replica.
    ///
    /// A concurrent change may have taken the number. This one then counts as made just before it.
    pub(crate) fn check(mut self, applied: CommandLimit, now: Nanos) -> Option<Self> {
        let outcome = if self.command.number == 0 {
            match self.barrier.try_recv() {
                Ok(Ok(_)) => {
                    self.command.number = applied.next_number();
                    return Some(self);
                }
                Ok(Err(Failure::Rejected(reason) | Failure::Unknown(reason))) => {
                    Err(Failure::Rejected(reason))
                }
                Err(TryRecvError::Empty) => return Some(self),
                Err(TryRecvError::Closed) => Err(Failure::Rejected(Reason::Stopped)),
            }
        } else if applied.number >= self.command.number {
            Ok(())
        } else if now >= self.deadline {
            Err(Failure::Unknown(Reason::TimedOut))
        } else {
            return Some(self);
        };
        let _ = self.reply.send(outcome);
        None
    }

    /// The command, if it is to be sent now. The next interval then begins.
    pub(crate) fn begin_repetition(&mut self, now: Nanos) -> Option<CommandLimit> {
        if self.command.number == 0 || now < self.repeat_at {
            return None;
        }
        self.repeat_at = now + REPEAT_INTERVAL;
        Some(self.command)
    }
}
