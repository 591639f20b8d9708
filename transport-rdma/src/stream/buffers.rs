//! [`Buffers`]: the memory and the verbs objects of one stream.

use super::protocol::{Buffer, MESSAGE_BYTES, RECEIVES};
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{
    Access, CompletionChannel, CompletionQueue, Device, MemoryRegion, ProtectionDomain,
    QueueDepths, Sink, VerbsError,
};

/// Entries of the send queue.
const SENDS: u32 = 128;
/// The memory of all receives: one page.
const MESSAGES_BYTES: usize = RECEIVES as usize * MESSAGE_BYTES;
const BUFFER_BYTES_MIN: usize = 4 << 10;
const BUFFER_BYTES_MAX: usize = 16 << 20;

/// The size of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamOptions {
    /// Length of the receive buffer, and of the send buffer. It is rounded up to a power of two
    /// between 4 KiB and 16 MiB; the default is 128 KiB. The peer waits for a round trip each time
    /// that it has filled the receive buffer.
    pub buffer_bytes: usize,
}

impl Default for StreamOptions {
    fn default() -> Self {
        Self { buffer_bytes: 128 << 10 }
    }
}

impl StreamOptions {
    /// The registered memory of one stream, in bytes. Nothing that the peer sends changes it.
    #[must_use]
    pub fn registered_bytes(&self) -> usize {
        2 * self.rounded_bytes() + MESSAGES_BYTES
    }

    fn rounded_bytes(&self) -> usize {
        self.buffer_bytes.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX).next_power_of_two()
    }
}

/// Everything that a stream needs, except its queue pair.
///
/// Each stream has its own protection domain. Remote keys can be guessed, but a key is valid only
/// in its domain: the peer can write no memory except the receive buffer of its own stream.
#[derive(Debug)]
pub(super) struct Buffers {
    /// The receive buffer.
    pub(super) incoming: MemoryRegion,
    /// The send buffer, followed by the memory of the receives.
    pub(super) local: MemoryRegion,
    pub(super) queue: CompletionQueue,
    pub(super) channel: CompletionChannel,
    domain: ProtectionDomain,
}

impl Buffers {
    /// Allocates and registers the memory. This can block, and so can dropping the result.
    ///
    /// # Errors
    /// [`VerbsError`], for example above the limit of locked memory.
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

    /// The IDs and the memory of the receives. All must be posted before the peer can send.
    pub(super) fn receives(&self) -> impl Iterator<Item = (u64, Sink<'_>)> {
        (0..RECEIVES.into()).map(|id| (id, self.receive(id)))
    }

    pub(super) fn receive(&self, id: u64) -> Sink<'_> {
        self.local.sink(self.receive_offset(id), MESSAGE_BYTES)
    }

    pub(super) fn receive_offset(&self, id: u64) -> usize {
        self.incoming.memory().len() + id as usize * MESSAGE_BYTES
    }

    /// The receive buffer, as it is announced.
    pub(super) fn announced(&self) -> Buffer {
        let memory = self.incoming.memory();
        let key = self.incoming.remote_key();
        Buffer { address: memory.address(), length: memory.len() as u32, key }
    }
}
