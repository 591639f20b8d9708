//! Changes the cluster's command size limit, from any replica (rule S14).
//!
//! The limit is only checked when a command is admitted, since every replica can transfer and store
//! a command of any permitted size. It is part of the replicated state so that all replicas give
//! the same answer.
//!
//! The replica that got the request first does a linearizable read (a read barrier) to learn the
//! sequence number of the newest change. It then keeps sending a [`CommandLimit`] with the next
//! number to the leader, until its own state has that number. Duplicates have no effect, so the
//! change needs no session, and a delayed copy cannot undo a later change.

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::node::requests::members::{Barrier, REPEAT_INTERVAL};
use quorate_consensus::Nanos;
use quorate_consensus::batch::CommandLimit;
use tokio::sync::oneshot::error::TryRecvError;

/// A local caller's request. There is at most one at a time.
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

    /// Replies if the request has an outcome, and otherwise returns the request. `applied` is the
    /// limit in this replica's state.
    ///
    /// A concurrent change may have used the same number. In that case our change counts as having
    /// happened just before it.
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

    /// Returns the command if it is due to be sent, and starts the next retry interval.
    pub(crate) fn begin_retry(&mut self, now: Nanos) -> Option<CommandLimit> {
        if self.command.number == 0 || now < self.repeat_at {
            return None;
        }
        self.repeat_at = now + REPEAT_INTERVAL;
        Some(self.command)
    }
}
