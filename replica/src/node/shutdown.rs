//! Prepares a clean stop: a leader hands over, and the state goes into a checkpoint (rule K20).
//!
//! The next start then has no commands to replay. That matters because it may run another release,
//! which could give those commands other results. The replica keeps voting until it is done, or
//! until `stop_timeout` is over. Stopping at any point is as safe as a crash.

use crate::client::outcome::Reason;
use crate::node::Node;
use crate::node::parts::{Parts, Running};
use crate::node::requests::members::Barrier;
use crate::options::nanos;
use quorate_consensus::Nanos;
use quorate_pmem_log::Durability;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot::error::TryRecvError;

/// How far a stop has come.
#[derive(Default)]
pub(crate) enum Shutdown {
    #[default]
    NotRequested,
    /// Requests in flight may still finish.
    HandingOver {
        since: Nanos,
        /// Whether this replica has asked another to lead, which may need its vote.
        has_successor: bool,
        /// Passes once this replica has applied everything that clients were told of.
        barrier: Option<Barrier>,
    },
    /// Nothing more is applied.
    Checkpointing {
        since: Nanos,
    },
    Finished,
}

impl Shutdown {
    /// Whether the replica no longer executes commands or queries.
    #[inline]
    pub(crate) fn has_ended_service(&self) -> bool {
        matches!(self, Self::Checkpointing { .. } | Self::Finished)
    }
}

impl Node {
    /// Begins a clean stop. Keep running iterations until [`Node::is_ready_to_stop`].
    pub fn request_stop(&self) {
        self.shared().stop();
    }

    /// Whether a stop was requested, and has been prepared as far as time allowed.
    #[must_use]
    pub fn is_ready_to_stop(&self) -> bool {
        matches!(self.parts.shutdown, Shutdown::Finished)
    }

    /// Whether a stop was requested that no iteration has seen yet.
    pub(crate) fn is_stop_unnoticed(&self) -> bool {
        matches!(self.parts.shutdown, Shutdown::NotRequested)
            && self.shared().stopping.load(Ordering::Acquire)
    }

    /// Takes the next step of a requested stop, if it is due. Returns whether it was.
    #[cold]
    pub(super) fn continue_stop(&mut self) -> bool {
        let before = std::mem::take(&mut self.parts.shutdown);
        let stage = std::mem::discriminant(&before);
        self.parts.shutdown =
            self.running().map_or(Shutdown::Finished, |mut it| it.advance(before));
        std::mem::discriminant(&self.parts.shutdown) != stage
    }
}

impl Running<'_> {
    fn advance(&mut self, mut shutdown: Shutdown) -> Shutdown {
        let (now, options) = (self.parts.env.now(), &self.parts.env.options);
        let timeout = nanos(options.stop_timeout);
        let hand_over_timeout = timeout.min(nanos(options.election_timeout_max()));
        match shutdown {
            Shutdown::NotRequested if timeout == Nanos(0) => Shutdown::Finished,
            Shutdown::NotRequested => self.begin_hand_over(),
            Shutdown::HandingOver { since, has_successor, ref mut barrier } => {
                barrier.take_if(|it| it.try_recv() != Err(TryRecvError::Empty));
                let is_done = match self.core.other_leader() {
                    Some(_) => barrier.is_none(),
                    None => !has_successor,
                };
                let is_late = now.since(since) >= hand_over_timeout;
                if is_done || is_late { self.begin_last_checkpoint(since) } else { shutdown }
            }
            Shutdown::Checkpointing { since } if now.since(since) >= timeout => {
                tracing::warn!(
                    "stopping without a checkpoint, because it did not finish within \
                     `stop_timeout`; the next start replays the log"
                );
                Shutdown::Finished
            }
            Shutdown::Checkpointing { .. } if self.pursue_last_checkpoint() => shutdown,
            Shutdown::Checkpointing { .. } | Shutdown::Finished => Shutdown::Finished,
        }
    }

    fn begin_hand_over(&mut self) -> Shutdown {
        let since = self.parts.env.now();
        self.core.wake_up(since);
        // A leader without a successor steps down at once.
        self.report_application();
        let barrier = self.parts.failure().is_none().then(|| self.begin_barrier(self.own_terms()));
        Shutdown::HandingOver { since, has_successor: self.core.is_leader(), barrier }
    }

    fn begin_last_checkpoint(&mut self, since: Nanos) -> Shutdown {
        // A state that is in doubt must not replace the log, which may yet produce the right one.
        let is_sound = self.parts.failure().is_none() && self.parts.divergence.is_trusted();
        if !is_sound || self.parts.log.get().durability() == Durability::Volatile {
            return Shutdown::Finished;
        }
        self.parts.clients.fail_all(&Reason::Stopped);
        self.parts.checkpoints.want_last();
        Shutdown::Checkpointing { since }
    }

    /// Returns whether the checkpoint is still worth waiting for.
    fn pursue_last_checkpoint(&mut self) -> bool {
        // What a running task applies has to be in it.
        if !self.parts.application.is_idle() {
            return true;
        }
        self.consider_checkpoint();
        let Parts { application, checkpoints, log, .. } = self.parts;
        checkpoints.worker().hurry();
        checkpoints.is_in_progress() && !application.has_failed() && !log.has_failed()
    }
}
