//! [`Buffers`]: the memory and the verbs objects of one stream.

use super::protocol::{Buffer, MESSAGE_BYTES, RECEIVES};
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{
    Access, CompletionChannel, CompletionQueue, Device, MemoryRegion, ProtectionDomain,
    QueueDepths, Sink, VerbsError,
};

/// Number of entries in the send queue.
const SENDS: u32 = 128;
/// The memory for all receives, which adds up to one page.
const MESSAGES_BYTES: usize = RECEIVES as usize * MESSAGE_BYTES;
const BUFFER_BYTES_MIN: usize = 4 << 10;
const BUFFER_BYTES_MAX: usize = 16 << 20;

/// Buffer sizes for a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamOptions {
    /// The size in bytes of both the receive buffer and the send buffer. It is rounded up to a
    /// power of two between 4 KiB and 16 MiB, and defaults to 128 KiB. Each time the peer fills the
    /// receive buffer, it has to wait for a round trip.
    pub buffer_bytes: usize,
}

impl Default for StreamOptions {
    fn default() -> Self {
        Self { buffer_bytes: 128 << 10 }
    }
}

impl StreamOptions {
    /// How many bytes of registered memory one stream uses. This does not depend on anything the
    /// peer sends.
    #[must_use]
    pub fn registered_bytes(&self) -> usize {
        2 * self.rounded_bytes() + MESSAGES_BYTES
    }

    fn rounded_bytes(&self) -> usize {
        self.buffer_bytes.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX).next_power_of_two()
    }
}

/// Everything that a stream needs except its queue pair.
///
/// Each stream has its own protection domain. Remote keys can be guessed, but a key is only valid
/// within its domain, so a peer cannot write to anything but its own stream's receive buffer.
#[derive(Debug)]
pub(super) struct Buffers {
    /// The receive buffer.
    pub(super) incoming: MemoryRegion,
    /// The send buffer, followed by the memory for the receives.
    pub(super) local: MemoryRegion,
    pub(super) queue: CompletionQueue,
    pub(super) channel: CompletionChannel,
    domain: ProtectionDomain,
}

impl Buffers {
    /// Allocates and registers the memory. This can block, and so can dropping the result.
    ///
    /// # Errors
    /// Returns a [`VerbsError`], for example if the locked memory limit would be exceeded.
    pub(super) fn new(device: &Device, options: StreamOptions) -> Result<Self, VerbsError> {
        let domain = device.protection_domain()?;
        let channel = device.channel()?;
        let queue = device.completion_queue(SENDS + RECEIVES, Some(&channel))?;

        let register = |length, access| match SharedMemory::new(length) {
            Ok(memory) => domain.register(&memory, access),
            Err(source) => Err(VerbsError::Register { length, source }),
        };
        let incoming = register(options.rounded_bytes(), Access::RemoteWrite)?;
        let local = register(options.rounded_bytes() + MESSAGES_BYTES, Access::Sink)?;
        Ok(Self { incoming, local, queue, channel, domain })
    }

    /// The protection domain for the queue pair.
    pub(super) const fn domain(&self) -> &ProtectionDomain {
        &self.domain
    }

    /// The completion queue for the queue pair.
    pub(super) const fn queue(&self) -> &CompletionQueue {
        &self.queue
    }

    /// The capacity of the queue pair.
    pub(super) const fn depths(&self) -> QueueDepths {
        QueueDepths { sends: SENDS, receives: RECEIVES, pieces: 1, inline_bytes: 0 }
    }

    /// Returns each receive's ID and memory. All of them must be posted before the peer can send.
    pub(super) fn receives(&self) -> impl Iterator<Item = (u64, Sink<'_>)> {
        (0..RECEIVES.into()).map(|id| (id, self.receive(id)))
    }

    pub(super) fn receive(&self, id: u64) -> Sink<'_> {
        self.local.sink(self.receive_offset(id), MESSAGE_BYTES)
    }

    pub(super) fn receive_offset(&self, id: u64) -> usize {
        self.incoming.memory().len() + id as usize * MESSAGE_BYTES
    }

    /// The receive buffer, as we announce it to the peer.
    pub(super) fn announced(&self) -> Buffer {
        let memory = self.incoming.memory();
        let key = self.incoming.remote_key();
        Buffer { address: memory.address(), length: memory.len() as u32, key }
    }
}
