//! Handles messages from peers and notices from the consensus core, once the replica has joined a
//! cluster.

use crate::client::notification::Notification;
use crate::client::outcome::Reason;
use crate::node::parts::Running;
use crate::state::digests::Sample;
use crate::state::state_digests::{Standing, StateSample};
use quorate_consensus::{Decision, Message, NodeId, Notice, Slot};

impl Running<'_> {
    /// Handles a control message, other than those that a bootstrapping replica also handles.
    pub(crate) fn on_message(&mut self, from: NodeId, mut message: Message) {
        // Rule K15. Whatever the core accepts must enter the log before the next checkpoint, even
        // if it uses that checkpoint's space. A replica that is short of space therefore only takes
        // as much as it may append, but at least one entry, just as it does from a ring.
        if let Message::CatchUpReply { entries, .. } = &mut message {
            let mut bytes = 0;
            let exceeds = entries.iter().position(|entry| {
                bytes += entry.value.bytes.len();
                bytes > self.parts.log.allowance()
            });
            entries.truncate(exceeds.map_or(usize::MAX, |index| index.max(1)));
        }

        let brings_data = match &message {
            Message::CatchUpReply { entries, .. } => !entries.is_empty(),
            Message::SnapshotReply { bytes, .. } => !bytes.is_empty(),
            _ => false,
        };
        if brings_data {
            self.parts.throttle.on_own_progress(self.parts.env.now());
        }

        match message {
            Message::VoteSeen { incarnation, ballot, slot } => {
                self.on_vote_seen(from, incarnation, (ballot, slot));
            }
            // The bootstrap record precedes everything else on each connection (rule N6).
            _ if !self.parts.links.is_identified(from) => {
                tracing::debug!(
                    peer = %from,
                    "ignored a message from a peer that has not identified itself"
                );
            }
            Message::Digest {
                slot,
                digest,
                confirmed_slot,
                confirmed_digest,
                state_slot,
                state_format,
                state_digest,
            } => {
                let confirmed = Sample { slot: confirmed_slot, digest: confirmed_digest };
                let state =
                    StateSample { slot: state_slot, format: state_format, digest: state_digest };
                // Rule D2: a diverged replica confirms nothing.
                let standing = if confirmed_slot == Slot::ZERO {
                    Standing::Doubted
                } else {
                    Standing::Trusted
                };
                let now = self.parts.env.now();
                self.parts.divergence.states.on_sample(from, state, standing, now);
                self.on_digests(from, Sample { slot, digest }, confirmed);
            }
            // Rule D2: the peer asks another replica after a timeout.
            Message::CatchUpRequest { first, .. } if self.parts.divergence.is_suspect(first) => {
                tracing::debug!(
                    peer = %from, %first,
                    "ignored a catch-up request, because this replica may have diverged"
                );
            }
            Message::MembersRequest { configuration, change } => {
                self.on_members_request(from, configuration, &change);
            }
            Message::MembersRefusal { configuration, is_catching_up, reason } => {
                if let Some(request) = &mut self.parts.clients.members {
                    let reason = Reason::Remote(String::from_utf8_lossy(&reason).into_owned());
                    request.on_refusal(configuration, is_catching_up, reason, self.parts.env.now());
                }
            }
            Message::Activate { configuration, version } => {
                self.on_activate(configuration, version);
            }
            Message::Forward { groups } => self.on_forward(from, groups),
            Message::SnapshotRequest { .. } => {
                // The peer assumes that a source without heartbeats has failed (rule E11).
                self.core.wake_up(self.parts.env.now());
                self.on_snapshot_request(from, &message);
            }
            Message::SnapshotStatus { state } => {
                self.parts.checkpoints.fetch_mut().on_status(from, state, self.parts.env.now());
            }
            Message::SnapshotReply { slot, digest, blocks, first, ballot, bytes } => {
                if self.promise_for_snapshot(from, ballot) {
                    self.on_snapshot_reply((slot, digest), blocks, first, bytes);
                }
            }
            message => {
                self.core.on_message(self.parts.env.now(), from, message);
                self.parts.links.serve_fences(self.core, self.parts.env.now());
            }
        }
    }

    /// Logs the core's notices, and notifies the application.
    #[inline]
    pub(crate) fn process_notices(&mut self) {
        while let Some(notice) = self.core.poll_notice() {
            if let Some(notification) = self.on_notice(notice) {
                self.parts.env.shared.notify(notification);
            }
        }
    }

    #[cold]
    fn on_notice(&mut self, notice: Notice) -> Option<Notification> {
        self.parts.metrics.has_leader_changed |=
            matches!(notice, Notice::Leading(_) | Notice::SteppedDown(..) | Notice::Following(_));
        match notice {
            Notice::Leading(ballot) => {
                tracing::info!(%ballot, "elected leader");
                self.parts.metrics.counters.elections_won += 1;
                self.parts.clients.end_transfer(Err(
                    "this replica won the next election itself, so it is still the leader; check \
                     the other replica, then retry",
                ));
                Some(Notification::Leading(ballot))
            }
            Notice::SteppedDown(ballot, reason) => {
                tracing::warn!(%ballot, reason, "stepped down: this replica is no longer the leader");
                let now = self.parts.env.now();
                self.parts.clients.sessions.attend(|it| it.on_stepped_down(now));
                self.parts.clients.sessions.end_epoch(&Reason::LeadershipEnded);
                Some(Notification::SteppedDown(ballot))
            }
            Notice::Following(ballot) => {
                tracing::info!(leader = %ballot.node, %ballot, "following");
                self.parts.clients.end_transfer(Ok(ballot.node));
                Some(Notification::Following(ballot))
            }
            Notice::Leaderless => {
                tracing::warn!(
                    "no leader is known. This is normal during an election; if it lasts, check \
                     that a majority of the voters are running and connected"
                );
                Some(Notification::Leaderless)
            }
            Notice::Campaigning(ballot) => {
                tracing::info!(%ballot, "campaigning");
                None
            }
            Notice::Transferring(to) => {
                tracing::info!(%to, "transferring leadership");
                self.parts.clients.sessions.attendance.set_transferring(true);
                Some(Notification::Transferring(to))
            }
            Notice::TransferFailed(to) => {
                tracing::warn!(
                    %to,
                    "the leadership transfer timed out because the target replica did not take \
                     over; check that replica's status"
                );
                let reason = "the other replica did not take over in time; check it, then retry";
                self.parts.clients.end_transfer(Err(reason));
                self.parts.clients.sessions.attendance.set_transferring(false);
                Some(Notification::TransferFailed(to))
            }
            Notice::Configured { id, finalized } => {
                tracing::info!(configuration = id, finalized, "configuration changed");
                Some(Notification::Configured { id, finalized })
            }
            Notice::LogRepaired => {
                tracing::info!("the log has been repaired; this replica is voting again");
                if let Err(error) =
                    self.parts.log.mark_repaired(self.core.last_slot(), self.parts.env.now())
                {
                    self.fail_log(&error);
                }
                None
            }
            Notice::UnsupportedConfiguration(slot) => {
                tracing::error!(
                    %slot,
                    "this replica has stopped voting because the configuration in this slot was \
                     written by a newer version; upgrade its binary"
                );
                None
            }
            Notice::Decided(decision) => {
                if self.parts.metrics.log_limits.decisions.admit(&decision, self.parts.env.now()) {
                    log_decision(decision);
                }
                None
            }
        }
    }
}

fn log_decision(decision: Decision) {
    match decision {
        Decision::NotCampaigning { reason } => {
            tracing::debug!(reason, "no leader is in contact, but this replica does not campaign");
        }
        Decision::PreVoteRequested { ballot, commit_slot, is_quorum_connected } => {
            tracing::debug!(%ballot, %commit_slot, is_quorum_connected, "asking for pre-votes");
        }
        Decision::PreVoteLost { by, ballot, promised } => {
            tracing::debug!(peer = %by, %ballot, %promised, "a peer refused its pre-vote");
        }
        Decision::PreVoteRefused { ballot, promised, reason } => {
            let candidate = ballot.node;
            tracing::debug!(%candidate, %ballot, %promised, reason, "this replica refused a pre-vote");
        }
        Decision::PromiseRefused { ballot, promised, reason } => {
            let candidate = ballot.node;
            tracing::debug!(%candidate, %ballot, %promised, reason, "this replica refused a vote");
        }
        Decision::CatchUpSourceChosen { source, previous, first, target } => {
            let previous = previous.map(|node| node.0);
            tracing::debug!(%source, previous, %first, %target, "catching up from a peer's log");
        }
        Decision::CatchUpTimedOut { source, first } => {
            tracing::debug!(%source, %first, "a catch-up request timed out");
        }
    }
}
