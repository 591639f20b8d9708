//! [`ShardTransport`], a single shard's view of the shared transport.

use super::multiplexer::{MESSAGE, MESSAGE_HEADER_BYTES, Multiplexer};
use super::{ShardId, region_of, shard_of};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::{
    BufferPool, Event, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId,
    Transport, Wake,
};
use std::sync::Arc;
use std::time::Duration;

/// One shard's transport, which runs over the host's shared connections. Create one with
/// [`Multiplexer::shard`].
///
/// Dropping it closes the shard. The shard's memory is released once its peers have stopped
/// writing.
#[derive(Debug)]
pub struct ShardTransport {
    multiplexer: Multiplexer,
    id: ShardId,
    local: NodeId,
    ready: Ready,
}

/// Excludes `dyn Wake` from the debug output.
struct Ready(Arc<dyn Wake>);

impl std::fmt::Debug for Ready {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Ready")
    }
}

impl ShardTransport {
    pub(super) fn new(
        multiplexer: Multiplexer,
        id: ShardId,
        local: NodeId,
        ready: Arc<dyn Wake>,
    ) -> Self {
        Self { multiplexer, id, local, ready: Ready(ready) }
    }
}

impl Transport for ShardTransport {
    fn local(&self) -> NodeId {
        self.local
    }

    /// The peers of this shard. Other shards may have different ones.
    fn peers(&self) -> Vec<NodeId> {
        let multiplexer = self.multiplexer.lock();
        let attachments = multiplexer
            .shards
            .get(&self.id)
            .map(|shard| shard.attachments.keys().copied().collect());
        attachments.unwrap_or_default()
    }

    fn check_address(&self, address: &str) -> std::io::Result<()> {
        self.multiplexer.lock().transport.check_address(address)
    }

    /// Connects to the peer unless another shard already has. If shards disagree about a peer's
    /// address, we use the newest one, and try the others when the peer is unreachable.
    fn add_peer(&mut self, peer: NodeId, address: &str) -> Result<(), PeerError> {
        self.multiplexer.lock().add_peer(self.id, peer, address)
    }

    /// Disconnects from the peer unless another shard still needs it.
    fn remove_peer(&mut self, peer: NodeId) {
        self.multiplexer.lock().remove_peer(self.id, peer);
    }

    fn set_cluster(&mut self, cluster: u64, _recovered_from: Option<u64>) {
        if let Some(shard) = self.multiplexer.lock().shards.get_mut(&self.id) {
            shard.cluster = Some(cluster);
        }
    }

    /// The shared transport only tells the hosts that it cannot accept.
    fn announce_recovery(&mut self, lost: u64, successor: u64) -> bool {
        self.multiplexer.lock().transport.announce_recovery(lost, successor);
        false
    }

    fn is_at_address(&mut self, peer: NodeId, epoch: Incarnation) -> bool {
        let mut multiplexer = self.multiplexer.lock();
        let is_current =
            multiplexer.attachment(peer, self.id).is_ok_and(|it| it.control == Some(epoch));
        let shared = multiplexer.links.get(&peer).and_then(|link| link.control);
        is_current && shared.is_some_and(|shared| multiplexer.transport.is_at_address(peer, shared))
    }

    fn advertise(&mut self, address: &str) {
        self.multiplexer.lock().transport.advertise(address);
    }

    /// A region may have been unregistered but not released yet, because a detached peer can still
    /// write to it. If the length is the same, we reuse that memory and return
    /// [`RegionError::Exists`].
    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        self.multiplexer.lock().register(self.id, region, length).map_err(with_shard_region)
    }

    fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        self.multiplexer.lock().unregister(self.id, region).map_err(with_shard_region)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.multiplexer.lock().grant(self.id, region, peer).map_err(with_shard_region)
    }

    /// A detached peer's grant is only revoked once the peer has stopped writing, because a
    /// rejected write would break the channels for all shards.
    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.multiplexer.lock().revoke(self.id, region, peer).map_err(with_shard_region)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        self.multiplexer.lock().transport.copy_out(region_of(self.id, region), offset, into);
    }

    fn append_out(&self, region: RegionId, offset: usize, length: usize, into: &mut BytesMut) {
        let region = region_of(self.id, region);
        self.multiplexer.lock().transport.append_out(region, offset, length, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        self.multiplexer.lock().transport.load(region_of(self.id, region), offset)
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        let mut multiplexer = self.multiplexer.lock();
        if multiplexer.attachment(peer, self.id)?.data.is_none() {
            return Err(PostError::Down(peer));
        }
        let region = region_of(self.id, region);
        let number = multiplexer.transport.write(peer, region, offset, pieces)?;
        Ok(multiplexer.record_write(peer, self.id, number))
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        let mut multiplexer = self.multiplexer.lock();
        let epoch = multiplexer.attachment(peer, self.id)?.control.ok_or(PostError::Down(peer))?;
        if multiplexer.is_unannounced(peer, self.id) {
            // The channel was full, and the shard's `hello` must be sent first.
            return Err(PostError::Full(peer));
        }
        // This copies the message once, because the underlying transport needs a single buffer.
        let mut framed = BytesMut::with_capacity(MESSAGE_HEADER_BYTES + message.len());
        framed.put_u8(MESSAGE);
        framed.put_u16_le(self.id.0);
        framed.put_u32_le(epoch.0 as u32);
        framed.put_slice(&message);
        multiplexer.transport.send(peer, framed.freeze())
    }

    fn flush(&mut self) {
        self.multiplexer.lock().flush_undriven();
    }

    fn poll(&mut self, events: &mut Vec<Event>) {
        self.multiplexer.lock().take_events(self.id, events);
    }

    fn park(&mut self, timeout: Duration) {
        self.multiplexer.park(timeout);
    }

    /// Marks this shard as ready, and wakes the thread that drives the multiplexer.
    fn waker(&self) -> Arc<dyn Wake> {
        Arc::clone(&self.ready.0)
    }

    fn buffer_pool(&self) -> Option<Arc<BufferPool>> {
        self.multiplexer.lock().transport.buffer_pool()
    }

    /// If the shared transport has no hints, the multiplexer derives them from activity lists.
    fn hints(&self) -> bool {
        true
    }

    fn reset(&mut self, peer: NodeId, reason: &str) {
        self.multiplexer.lock().reset(peer, self.id, reason);
    }

    fn report_corruption(&mut self, peer: NodeId, what: &str) {
        self.multiplexer.lock().transport.report_corruption(peer, what);
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        let multiplexer = self.multiplexer.lock();
        let Ok(attachment) = multiplexer.attachment(peer, self.id) else {
            return LinkStatus::default();
        };
        let link = multiplexer.transport.status(peer);
        LinkStatus {
            control_up: attachment.control.is_some(),
            data_up: attachment.data.is_some(),
            reconnects: attachment.reconnects,
            // While the hosts' link is down, all shards name the same cause.
            last_error: match attachment.last_error.is_empty() || !link.control_up {
                true => link.last_error,
                false => attachment.last_error.clone(),
            },
            ..link
        }
    }
}

impl Drop for ShardTransport {
    fn drop(&mut self) {
        self.multiplexer.lock().close(self.id);
    }
}

/// Translates the region ID in the error back to the shard's own ID.
fn with_shard_region(error: RegionError) -> RegionError {
    match error {
        RegionError::Exists(region) => RegionError::Exists(shard_of(region).1),
        RegionError::Missing(region) => RegionError::Missing(shard_of(region).1),
        RegionError::Lasting(region, peer) => RegionError::Lasting(shard_of(region).1, peer),
        RegionError::Fenced(region, peer) => RegionError::Fenced(shard_of(region).1, peer),
        RegionError::Refused(region, length, why) => {
            RegionError::Refused(shard_of(region).1, length, why)
        }
    }
}
