//! Detaches one shard from a peer while other shards keep using the connections to that peer.
//!
//! The peer may still have writes in flight that it posted before it heard about the detachment,
//! and rejecting one would break the data channel for all shards. We therefore keep the memory
//! allocated and writable until the peer answers our `detach` with `clear`, which means that all
//! its writes have arrived and no more will follow. A random token matches each answer to its
//! request. Both messages are resent whenever the control channel reconnects.
//!
//! ```text
//! message to the shard 0xffff = kind u8, body
//!   0 detach:  (shard u16, token u64)*
//!   1 clear:   (shard u16, token u64)*
//! ```

use super::detachments::Detachment;
use super::multiplexer::{
    Inner, MESSAGE, MESSAGE_HEADER_BYTES, MULTIPLEXER, SHARDS_PER_MESSAGE_MAX, Shard,
};
use super::{ShardId, region_of};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::NodeId;
use quorate_transport::{RegionError, RegionId};
use std::collections::{BTreeMap, BTreeSet};

const DETACH: u8 = 0;
const CLEAR: u8 = 1;

impl Inner {
    /// Detaches a shard from a peer. `announced` is whether the peer may know of the shard.
    pub(super) fn detach(&mut self, peer: NodeId, id: ShardId, announced: bool) {
        if self.remove_unused_peer(peer) {
            // The channels are closed, so no more writes arrive.
            let ids: Vec<ShardId> = self.detachments.with(peer).collect();
            for id in ids {
                self.finish_detachment(peer, id);
            }
            return;
        }

        if !announced {
            return;
        }
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.drop_writes_of(id);
        link.announcements.insert(id, None);
        link.detach_messages.requests.insert(id);
        let detachment = Detachment { token: self.random.word(), held: BTreeSet::new() };
        self.detachments.pending.insert((id, peer), detachment);
    }

    /// Removes a shard from this process.
    pub(super) fn close(&mut self, id: ShardId) {
        let Some(shard) = self.shards.remove(&id) else { return };
        for peer in shard.attachments.keys() {
            self.detach(*peer, id, shard.open);
        }

        for (region, (length, granted)) in shard.regions {
            let region = region_of(id, region);
            for peer in granted {
                if let Some(detachment) = self.detachments.pending.get_mut(&(id, peer)) {
                    detachment.held.insert(region);
                } else {
                    // Cannot fail: the region is registered. The same applies below.
                    let _ = self.transport.revoke(region, peer);
                }
            }
            let _ = self.release(region, length);
        }
    }

    /// Announces a shard to a peer. This cancels any detachment in progress, and releases the
    /// regions that the shard has not registered again.
    pub(super) fn announce(&mut self, peer: NodeId, id: ShardId) {
        self.finish_detachment(peer, id);
        let attachment = self.shards.get(&id).and_then(|shard| shard.attachments.get(&peer));
        if let (Some(attachment), Some(link)) = (attachment, self.links.get_mut(&peer)) {
            link.announcements.insert(id, Some(attachment.local_epoch));
        }
    }

    /// Revokes the remaining grants of a detached peer, and releases regions that only it held.
    fn finish_detachment(&mut self, peer: NodeId, id: ShardId) {
        let Some(detachment) = self.detachments.pending.remove(&(id, peer)) else { return };
        if let Some(link) = self.links.get_mut(&peer) {
            link.detach_messages.requests.remove(&id);
        }

        for region in detachment.held {
            let _ = self.transport.revoke(region, peer);
            let is_free = !self.detachments.hold(region);
            if is_free && self.detachments.unregistered.remove(&region).is_some() {
                let _ = self.transport.unregister(region);
            }
        }
    }

    pub(super) fn register(
        &mut self,
        id: ShardId,
        region: RegionId,
        length: usize,
    ) -> Result<(), RegionError> {
        let name = region_of(id, region);
        let kept = self.detachments.unregistered.remove(&name);
        if let Some(kept_length) = kept
            && kept_length != length
        {
            // The memory cannot be reused. If a peer still writes to it, that peer's channel fails.
            for ((of, peer), detachment) in &mut self.detachments.pending {
                if *of == id && detachment.held.remove(&name) {
                    self.transport.revoke(name, *peer)?;
                }
            }
            self.transport.unregister(name)?;
        }

        let reused = kept == Some(length);
        if !reused {
            self.transport.register(name, length)?;
        }

        if let Some(shard) = self.shards.get_mut(&id) {
            shard.regions.insert(region, (length, Vec::new()));
        }

        if reused { Err(RegionError::Exists(name)) } else { Ok(()) }
    }

    pub(super) fn unregister(&mut self, id: ShardId, region: RegionId) -> Result<(), RegionError> {
        let name = region_of(id, region);
        let shard = self.shards.get_mut(&id);
        let registered = shard.and_then(|shard| shard.regions.remove(&region));
        let (length, _) = registered.ok_or(RegionError::Missing(name))?;
        self.release(name, length)
    }

    /// Releases a region's memory, either now or once no detached peer can write to it.
    fn release(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        if self.detachments.hold(region) {
            self.detachments.unregistered.insert(region, length);
            return Ok(());
        }
        self.transport.unregister(region)
    }

    pub(super) fn grant(
        &mut self,
        id: ShardId,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        let (name, granted) = granted(&mut self.shards, id, region)?;
        self.transport.grant(name, peer)?;
        if !granted.contains(&peer) {
            granted.push(peer);
        }

        if let Some(detachment) = self.detachments.pending.get_mut(&(id, peer)) {
            detachment.held.remove(&name);
        }
        Ok(())
    }

    pub(super) fn revoke(
        &mut self,
        id: ShardId,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        let (name, granted) = granted(&mut self.shards, id, region)?;
        let had_grant = granted.contains(&peer);
        granted.retain(|other| *other != peer);
        let shard = self.shards.get(&id);
        let is_peer = shard.is_some_and(|shard| shard.attachments.contains_key(&peer));

        let pending = if is_peer { None } else { self.detachments.pending.get_mut(&(id, peer)) };
        match pending {
            Some(detachment) if had_grant => {
                detachment.held.insert(name);
                Ok(())
            }
            _ => self.transport.revoke(name, peer),
        }
    }

    /// Sends as many requests and answers as the control channels accept.
    pub(super) fn send_detach_messages(&mut self) {
        self.send_requests();
        self.send_answers();
    }

    fn send_requests(&mut self) {
        let pending = &self.detachments.pending;
        for (peer, link) in self.links.iter_mut().filter(|(_, link)| link.control.is_some()) {
            while !link.detach_messages.requests.is_empty() {
                let requests = &mut link.detach_messages.requests;

                // The shard's `bye` goes first.
                let ready = requests.iter().filter(|id| !link.announcements.contains_key(id));
                let ids: Vec<ShardId> = ready.take(SHARDS_PER_MESSAGE_MAX).copied().collect();
                let with_token = |id: &ShardId| Some((*id, pending.get(&(*id, *peer))?.token));
                let message = encode(DETACH, ids.iter().filter_map(with_token));
                if ids.is_empty() || self.transport.send(*peer, message).is_err() {
                    break;
                }
                for id in ids {
                    requests.remove(&id);
                }
            }
        }
    }

    fn send_answers(&mut self) {
        for (peer, link) in self.links.iter_mut().filter(|(_, link)| link.control.is_some()) {
            while !link.detach_messages.answers.is_empty() {
                let answers = &mut link.detach_messages.answers;

                // Writes from an earlier epoch of the data channel have either arrived or never
                // will.
                let accepted = link.last_accepted;
                let up = link.data.is_some();
                let due = answers.iter().filter(|(_, (_, write))| *write <= accepted || !up);
                let due: Vec<(ShardId, u64)> = due
                    .map(|(id, (token, _))| (*id, *token))
                    .take(SHARDS_PER_MESSAGE_MAX)
                    .collect();
                let message = encode(CLEAR, due.iter().copied());
                if due.is_empty() || self.transport.send(*peer, message).is_err() {
                    break;
                }
                for (id, _) in due {
                    answers.remove(&id);
                }
            }
        }
    }

    /// Handles a message to the multiplexer. Returns `None` if it is malformed.
    pub(super) fn on_detach_message(&mut self, peer: NodeId, mut message: Bytes) -> Option<()> {
        if message.is_empty() {
            return None;
        }

        let kind = message.get_u8();
        if kind > CLEAR {
            // An unknown message from a newer version, which doesn't expect an answer.
            return Some(());
        }

        if !message.len().is_multiple_of(10) {
            return None;
        }

        while !message.is_empty() {
            let id = ShardId(message.get_u16_le());
            let token = message.get_u64_le();
            if kind == DETACH {
                self.on_epoch(peer, id, None);
                if let Some(link) = self.links.get_mut(&peer) {
                    let last_write = link.last_posted;
                    link.detach_messages.answers.insert(id, (token, last_write));
                }
                continue;
            }

            let detachment = self.detachments.pending.get(&(id, peer));
            if detachment.is_some_and(|detachment| detachment.token == token) {
                self.finish_detachment(peer, id);
            }
        }

        Some(())
    }
}

/// Returns the underlying transport's ID for a shard's region, and the peers that may write to it.
fn granted(
    shards: &mut BTreeMap<ShardId, Shard>,
    id: ShardId,
    region: RegionId,
) -> Result<(RegionId, &mut Vec<NodeId>), RegionError> {
    let name = region_of(id, region);
    let registered = shards.get_mut(&id).and_then(|shard| shard.regions.get_mut(&region));
    registered.map(|(_, granted)| (name, granted)).ok_or(RegionError::Missing(name))
}

fn encode(kind: u8, shards: impl Iterator<Item = (ShardId, u64)>) -> Bytes {
    let mut message = BytesMut::with_capacity(MESSAGE_HEADER_BYTES + 1);
    message.put_u8(MESSAGE);
    message.put_u16_le(MULTIPLEXER.0);
    message.put_u32_le(0);
    message.put_u8(kind);
    for (id, token) in shards {
        message.put_u16_le(id.0);
        message.put_u64_le(token);
    }
    message.freeze()
}
