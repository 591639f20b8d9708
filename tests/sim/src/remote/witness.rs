//! [`Witness`] finds out whether any replica serves, without the help of a client.

use crate::world::World;
use quorate_consensus::batch::SessionCommand;
use quorate_replica::{Letter, PortClient, RemoteGroup};
use std::task::Waker;

/// Asks each replica for a renewal that has no effect, eight times per time to live.
#[derive(Default)]
pub(super) struct Witness {
    /// This round's requests, and when they are due.
    round: Option<(PortClient, u64)>,
    /// The last time that no replica answered within a round.
    pub(super) outage_at: Option<u64>,
}

impl World {
    pub(super) fn watch_replicas(&mut self, witness: &mut Witness, ttl: u64) {
        if let Some((client, due)) = &witness.round {
            if self.now < *due {
                return;
            }
            let mut letters = Vec::new();
            client.take(&mut letters);
            if !letters.iter().any(|letter| matches!(letter, Letter::Group(_, Ok(_)))) {
                witness.outage_at = Some(self.now);
            }
        }

        let mut client = PortClient::new(Waker::noop().clone(), None);
        for node in 0..self.shape.nodes {
            let Some((_, handle)) = self.listener(node) else { continue };
            // Each has a number of its own, so that no replica answers for another's request.
            let session = (self.now << 8 | node as u64) << 1 | 1;
            let renewal = SessionCommand::Renew { session, acknowledged_below: 0 }.to_group();
            let handle = handle.for_relay();
            client.propose_group(&handle, 0, RemoteGroup::parse(renewal).expect("it is whole"));
            client.submit(&handle);
            self.wake(node);
        }
        witness.round = Some((client, self.now + ttl / 8));
    }
}
