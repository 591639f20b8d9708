//! Activates an application version, from any replica (rule V4).
//!
//! The replica that got the request checks the members' versions itself before it asks the leader.
//! That is what makes a refusal definite: nothing has been sent, so the operator can still roll
//! back. The leader repeats the check when it proposes the activation, and never replies. As with a
//! membership change, the requester keeps asking until its own log shows the result.

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::Terms;
use crate::node::parts::Running;
use crate::node::requests::members::{Barrier, REPEAT_INTERVAL};
use quorate_consensus::{ActivationError, Message, Nanos};
use std::task::Poll;
use tokio::sync::oneshot::error::TryRecvError;

/// A local caller's request. There is at most one at a time.
pub(crate) struct ActivationRequest {
    version: u32,
    progress: Progress,
    deadline: Nanos,
    reply: ReplySender<()>,
}

enum Progress {
    /// Until this read barrier has passed, this replica's configuration may be stale.
    Reading(Barrier),
    /// Nothing has been sent to the leader.
    Checking,
    /// The leader has been asked, so the version may become active whatever happens from now on.
    Sent { repeat_at: Nanos },
}

impl Running<'_> {
    pub(super) fn begin_activation(&mut self, version: u32, reply: ReplySender<()>, terms: Terms) {
        if self.parts.clients.activation.is_some() {
            return drop(reply.send(Err(Failure::Rejected(Reason::Busy))));
        }
        let progress = Progress::Reading(self.begin_barrier(terms));
        self.parts.clients.activation =
            Some(ActivationRequest { version, progress, deadline: terms.deadline(), reply });
    }

    /// Completes the pending activation, or sends it to the leader.
    pub(crate) fn pursue_activation(&mut self) {
        let Some(mut request) = self.parts.clients.activation.take() else { return };
        let Poll::Ready(outcome) = self.poll_activation(&mut request) else {
            self.parts.clients.activation = Some(request);
            return;
        };
        let outcome = outcome.map_err(|reason| match request.progress {
            Progress::Reading(_) | Progress::Checking => Failure::Rejected(reason),
            Progress::Sent { .. } => Failure::Unknown(reason),
        });
        self.parts.clients.lifecycle.reply_after_status(request.reply, outcome);
    }

    fn poll_activation(&mut self, request: &mut ActivationRequest) -> Poll<Result<(), Reason>> {
        if let Progress::Reading(barrier) = &mut request.progress {
            match barrier.try_recv() {
                Ok(Ok(_)) => request.progress = Progress::Checking,
                Ok(Err(Failure::Rejected(reason) | Failure::Unknown(reason))) => {
                    return Poll::Ready(Err(reason));
                }
                Err(TryRecvError::Empty) => return Poll::Pending,
                Err(TryRecvError::Closed) => return Poll::Ready(Err(Reason::Stopped)),
            }
        }

        let version = request.version;
        let is_sent = matches!(request.progress, Progress::Sent { .. });
        let active = self.core.application_version();
        if active > version && !is_sent {
            return Poll::Ready(Err(Reason::NewerVersionActive(active)));
        }
        if active >= version {
            return Poll::Ready(Ok(()));
        }

        // Quiescent members send no rows.
        let now = self.parts.env.now();
        self.core.wake_up(now);
        let is_overdue = now >= request.deadline || request.reply.is_closed();
        match self.core.check_activation(version) {
            Err(ActivationError::Unsupported(node, supported)) => {
                Poll::Ready(Err(Reason::NotUpgraded { node, supported, version }))
            }
            Err(ActivationError::NoContact(node)) if is_overdue => {
                Poll::Ready(Err(Reason::VersionsUnknown(node)))
            }
            // The member that was upgraded last may still be connecting.
            Err(ActivationError::NoContact(_)) => Poll::Pending,
            Ok(()) if is_overdue => Poll::Ready(Err(Reason::TimedOut)),
            Ok(()) => {
                self.ask_leader_to_activate(request);
                Poll::Pending
            }
        }
    }

    fn ask_leader_to_activate(&mut self, request: &mut ActivationRequest) {
        let now = self.parts.env.now();
        if matches!(request.progress, Progress::Sent { repeat_at } if now < repeat_at) {
            return;
        }
        let Some(leader) = self.core.leader() else { return };
        request.progress = Progress::Sent { repeat_at: now + REPEAT_INTERVAL };

        let (configuration, version) = (self.core.configurations().latest().id, request.version);
        if self.core.is_leader() {
            self.on_activate(configuration, version);
        } else {
            self.parts.links.post(leader, &Message::Activate { configuration, version });
        }
    }

    /// Handles a request to activate `version` in `configuration`.
    pub(crate) fn on_activate(&mut self, configuration: u64, version: u32) {
        self.core.wake_up(self.parts.env.now());
        if configuration == self.core.configurations().latest().id
            && let Some(slot) = self.core.propose_activation(version)
        {
            tracing::info!(%slot, version, "activating a new application version");
        }
    }
}
