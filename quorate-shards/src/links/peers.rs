//! Tracks each shard's peers. We stay connected to a peer as long as any shard needs it.

use super::multiplexer::{Attachment, Inner, Link};
use super::{ShardId, activity};
use quorate_consensus::{Nanos, NodeId};
use quorate_transport::PeerError;

/// How long a peer may be unreachable before we try the address that another shard has for it.
const ADDRESS_PATIENCE: Nanos = Nanos::from_millis(2_000);

impl Inner {
    /// See [`quorate_transport::Transport::add_peer`].
    pub(super) fn add_peer(
        &mut self,
        id: ShardId,
        peer: NodeId,
        address: &str,
    ) -> Result<(), PeerError> {
        if peer == self.transport.local() {
            let why = "a replica must not be listed as its own peer".to_owned();
            return Err(PeerError::Unusable(peer, address.to_owned(), why));
        }

        let Some(shard) = self.shards.get(&id) else { return Ok(()) };
        let attachment = shard.attachments.get(&peer);

        // A shard passes all its peers' addresses again whenever its configuration changes. Only an
        // address that actually changed may override another shard's.
        let is_new_address = !address.is_empty()
            && attachment.is_none_or(|attachment| attachment.address != address);

        let is_new = attachment.is_none();
        if is_new_address || !self.links.contains_key(&peer) {
            self.transport.add_peer(peer, address)?;
            let unreachable = &mut self.unreachable;
            let link = self.links.entry(peer).or_insert_with(|| {
                unreachable.insert(peer, None);
                Link::default()
            });
            if is_new_address {
                address.clone_into(&mut link.address);
                // Restart the timer for the new address.
                unreachable.entry(peer).and_modify(|since| *since = None);
            }
        }

        if self.uses_activity_lists
            && let Some(link) = self.links.get_mut(&peer)
        {
            activity::open(self.transport.as_mut(), peer).map_err(|error| {
                PeerError::Unusable(peer, address.to_owned(), error.to_string())
            })?;
            link.activity_reader.get_or_insert_default();
        }

        let local_epoch = self.random.word();
        let Some(shard) = self.shards.get_mut(&id) else { return Ok(()) };
        let attachment = shard
            .attachments
            .entry(peer)
            .or_insert_with(|| Attachment { local_epoch, ..Attachment::default() });
        if is_new_address {
            address.clone_into(&mut attachment.address);
        }

        if is_new && shard.open {
            self.announce(peer, id);
        }

        Ok(())
    }

    /// See [`quorate_transport::Transport::remove_peer`].
    pub(super) fn remove_peer(&mut self, id: ShardId, peer: NodeId) {
        let Some(shard) = self.shards.get_mut(&id) else { return };
        if shard.attachments.remove(&peer).is_some() {
            shard.events.retain(|event| event.peer() != peer);
            let open = shard.open;
            self.detach(peer, id, open);
        }
    }

    /// Removes a peer from the links if no shard has it. Returns whether it was removed.
    pub(super) fn remove_unused_peer(&mut self, peer: NodeId) -> bool {
        let no_address = self.links.get(&peer).is_some_and(|link| link.address.is_empty());

        // An initial peer without a known address could not be added again.
        if no_address && self.initial_peers.contains(&peer)
            || self.shards.values().any(|shard| shard.attachments.contains_key(&peer))
        {
            return false;
        }

        self.transport.remove_peer(peer);
        if self.transport.peers().contains(&peer) {
            // This transport cannot remove peers.
            return false;
        }

        if self.links.remove(&peer).is_some_and(|link| link.activity_reader.is_some()) {
            activity::close(self.transport.as_mut(), peer);
        }
        self.unreachable.remove(&peer);
        true
    }

    /// Cycles through the addresses that different shards have for an unreachable peer.
    ///
    /// Shards can disagree if one of them missed an address change, and after a restart we cannot
    /// tell which address is newer.
    pub(super) fn try_other_addresses(&mut self) {
        for (&peer, since) in &mut self.unreachable {
            if self.now.since(*since.get_or_insert(self.now)) < ADDRESS_PATIENCE {
                continue;
            }

            *since = Some(self.now);
            let Some(link) = self.links.get_mut(&peer) else { continue };
            let attachments = self.shards.values().filter_map(|shard| shard.attachments.get(&peer));
            let mut named: Vec<&str> = attachments
                .map(|attachment| attachment.address.as_str())
                .filter(|at| !at.is_empty())
                .collect();
            named.sort_unstable();
            named.dedup();
            let next = named.iter().find(|at| **at > link.address.as_str()).or(named.first());
            // On an error the next address is tried later.
            if let Some(next) = next
                && *next != link.address
                && self.transport.add_peer(peer, next).is_ok()
            {
                link.address = (*next).to_owned();
            }
        }
    }
}
