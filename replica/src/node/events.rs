//! Events of the transport and notices of the core.

use super::Node;
use crate::client::request::Notification;
use crate::node::bootstrap::Bootstrap;
use crate::state::digests::Sample;
use quorate_consensus::{Message, NodeId, Notice, Paxos};
use quorate_transport::{Channel, Event, codec};

impl Node {
    /// Processes what the transport received. Returns whether there was anything.
    pub(super) fn receive(&mut self) -> bool {
        let mut events = self.links.poll_events();
        let mut busy = !events.is_empty();
        for event in events.drain(..) {
            self.on_event(event);
        }
        self.links.reuse(events);

        let origin = self.bootstrap.as_ref().and_then(Bootstrap::own_origin);
        self.links.identify(&self.log.recovered.identity, origin, self.core.as_ref());
        let stalled = self.log.is_full() || self.is_backlogged();
        if let Some(core) = &mut self.core {
            self.links.report_grants(core);
            busy |= self.links.receive(core, self.clock.now, stalled);
        }
        busy
    }

    fn on_event(&mut self, event: Event) {
        let now = self.clock.now;
        match event {
            Event::LinkUp { peer, channel: Channel::Data, incarnation } => {
                self.links.on_data_channel_up(now, peer, incarnation);
                if let Some(core) = &mut self.core {
                    core.on_link_up(now, peer);
                }
                tracing::info!(%peer, %incarnation, "data channel up");
            }
            Event::LinkUp { peer, channel: Channel::Control, .. } => {
                self.links.on_control_channel_up(now, peer);
                // Commands that were forwarded over the previous connection may be lost.
                if self.forwards_to(peer) {
                    self.clients.resend(now);
                }
            }
            Event::LinkDown { peer, channel, reason } => {
                tracing::info!(%peer, ?channel, reason, "channel down");
                self.on_channel_down(peer, channel);
            }
            Event::Control { peer, message } => match codec::decode(message) {
                Ok(message) => self.on_message(peer, message),
                Err(error) => {
                    tracing::warn!(%peer, %error, "invalid control message");
                    let reason = format!("a control message is invalid: {error}");
                    self.links.transport.reset(peer, &reason);
                }
            },
            Event::Written { peer, region } => self.links.on_written(peer, region),
            Event::Completed { peer, through, .. } => {
                self.links.on_completed(self.core.as_mut(), peer, through);
            }
        }
    }

    fn on_channel_down(&mut self, peer: NodeId, channel: Channel) {
        if !self.links.on_channel_down(peer, channel) {
            return;
        }
        match channel {
            Channel::Control => {
                if let Some(bootstrap) = &mut self.bootstrap {
                    bootstrap.on_down(peer);
                }
            }
            Channel::Data => {
                self.links.close_ring(self.core.as_mut(), peer, self.clock.now);
                if let Some(core) = &mut self.core {
                    core.on_link_down(self.clock.now, peer);
                }
            }
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Fresh { incarnation, origin } => {
                if let Some(document) = self.log.recovered.identity.bootstrap_record.clone() {
                    self.links.post(from, &Message::BootstrapRecord { document });
                } else if let Some(bootstrap) = &mut self.bootstrap {
                    bootstrap.on_fresh(from, incarnation);
                    bootstrap.set_origin(from, origin);
                }
            }
            Message::BootstrapRecord { document } => self.on_bootstrap_record(from, document),
            Message::VoteSeen { incarnation, ballot, slot } => {
                self.on_vote_seen(from, incarnation, (ballot, slot));
            }
            Message::Goodbye { reason, .. } => {
                let reason = String::from_utf8_lossy(&reason);
                tracing::error!(peer = %from, %reason, "the peer rejects this replica");
            }
            // The bootstrap record precedes everything else on each connection (rule N6).
            _ if !self.links.is_identified(from) => {
                tracing::debug!(peer = %from, "message of an unidentified peer ignored");
            }
            Message::Digest { slot, digest, confirmed_slot, confirmed_digest } => {
                let confirmed = Sample { slot: confirmed_slot, digest: confirmed_digest };
                self.on_digests(from, Sample { slot, digest }, confirmed);
            }
            // Rule D3: the peer asks another replica after a timeout.
            Message::SnapshotRequest { .. } if !self.is_trusted() => {}
            Message::CatchUpRequest { first, .. } if self.is_suspect(first) => {}
            Message::Forward { groups } => self.on_forward(from, groups),
            Message::SnapshotRequest { at_least, slot, digest, first, bytes_max } => {
                self.on_snapshot_request(from, at_least, (slot, digest), first, bytes_max);
            }
            Message::SnapshotReply { slot, digest, blocks, first, ballot, bytes } => {
                if self.promise_for_snapshot(from, ballot) {
                    self.on_snapshot_reply(from, (slot, digest), blocks, first, bytes);
                }
            }
            message => {
                if let Some(core) = &mut self.core {
                    core.on_message(self.clock.now, from, message);
                    self.links.serve_fences(core, self.clock.now);
                }
            }
        }
    }

    /// Logs the notices of the core, and notifies the application.
    pub(super) fn process_notices(&mut self) {
        while let Some(notice) = self.core.as_mut().and_then(Paxos::poll_notice) {
            if let Some(notification) = self.on_notice(notice) {
                self.shared.notify(notification);
            }
        }
    }

    fn on_notice(&mut self, notice: Notice) -> Option<Notification> {
        match notice {
            Notice::Leading(ballot) => {
                tracing::info!(%ballot, "elected leader");
                self.metrics.counters.elections_won += 1;
                self.clients.end_transfer(Err("this replica was elected again"));
                Some(Notification::Leading(ballot))
            }
            Notice::SteppedDown(ballot, reason) => {
                tracing::warn!(%ballot, reason, "stepped down");
                Some(Notification::SteppedDown(ballot))
            }
            Notice::Following(ballot) => {
                tracing::info!(leader = %ballot.node, %ballot, "following");
                self.clients.end_transfer(Ok(ballot.node));
                Some(Notification::Following(ballot))
            }
            Notice::Leaderless => {
                tracing::info!("no leader");
                Some(Notification::Leaderless)
            }
            Notice::Campaigning(ballot) => {
                tracing::info!(%ballot, "campaigning");
                None
            }
            Notice::Transferring(to) => {
                tracing::info!(%to, "transferring leadership");
                Some(Notification::Transferring(to))
            }
            Notice::TransferFailed(to) => {
                tracing::warn!(%to, "leadership transfer timed out; still leader");
                let reason = "the other replica did not take over within the time limit";
                self.clients.end_transfer(Err(reason));
                Some(Notification::TransferFailed(to))
            }
            Notice::Configured { id, finalized } => {
                tracing::info!(configuration = id, finalized, "configuration changed");
                Some(Notification::Configured { id, finalized })
            }
            Notice::AwaitsDataCopy(ballot) => {
                tracing::warn!(
                    %ballot,
                    "the election waits for another voter: a witness reports an entry that may be \
                     chosen, and no reachable voter has its data; start the voters that are down"
                );
                None
            }
            Notice::LogRepaired => {
                tracing::info!("the log is repaired: this replica votes again");
                if let Err(error) = self.log.log.mark_repaired() {
                    self.fail_log(&error);
                }
                None
            }
            Notice::UnsupportedConfiguration(slot) => {
                tracing::error!(
                    %slot,
                    "this replica stops voting: the configuration in this slot needs a newer \
                     version; start the version that wrote it"
                );
                None
            }
        }
    }
}
