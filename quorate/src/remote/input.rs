//! [`Input`], the bytes that a replica has received from one client.

use super::wire::{ClientMessage, FRAME_OVERHEAD_BYTES, Malformed, take_client_message};
use bytes::buf::Limit;
use bytes::{BufMut, BytesMut};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// The read buffer size. A larger frame gets a buffer of its own, and a share of the port's budget.
const READ_BYTES: usize = 16 << 10;
/// We accept frames up to the absolute limit, because the cluster's limit may have been lowered
/// while a request was in flight. The client then gets a clean rejection, whereas closing the
/// connection would leave the outcome unknown.
const FRAME_BYTES_MAX: usize = quorate_replica::COMMAND_BYTES_LIMIT + FRAME_OVERHEAD_BYTES;
/// Limit on the total size of the large frames that a port is receiving. Further ones wait in their
/// sockets.
pub(super) const PORT_REQUEST_BYTES_MAX: usize = 64 << 20;

type Share = Pin<Box<dyn Future<Output = Result<OwnedSemaphorePermit, AcquireError>> + Send>>;

#[derive(Default)]
enum Large {
    #[default]
    None,
    Waiting(Share),
    Receiving(#[expect(dead_code, reason = "dropping it returns the share")] OwnedSemaphorePermit),
}

#[derive(Default)]
pub(super) struct Input {
    bytes: BytesMut,
    large: Large,
}

impl Input {
    pub(super) fn new(bytes: BytesMut) -> Self {
        Self { bytes, large: Large::None }
    }

    /// Where the next bytes go. If a large frame must wait for the port's `budget`, this returns
    /// `None`, and `waker` is woken later. Call it only when no complete frame is left.
    #[inline]
    pub(super) fn space(
        &mut self,
        budget: &Arc<Semaphore>,
        waker: &Waker,
    ) -> Option<Limit<&mut BytesMut>> {
        let length = self.bytes.first_chunk().map_or(0, |length| u32::from_le_bytes(*length));
        if length as usize > READ_BYTES {
            return self.space_for_large(length, budget, waker);
        }
        let is_reused = self.bytes.is_empty() && self.bytes.try_reclaim(READ_BYTES / 2);
        if !is_reused && self.bytes.capacity() - self.bytes.len() < READ_BYTES / 8 {
            self.bytes.reserve(READ_BYTES - self.bytes.len().min(READ_BYTES / 2));
        }
        Some((&mut self.bytes).limit(READ_BYTES))
    }

    /// The frame gets a buffer to itself, in which its header leaves room for that of a log entry.
    fn space_for_large(
        &mut self,
        length: u32,
        budget: &Arc<Semaphore>,
        waker: &Waker,
    ) -> Option<Limit<&mut BytesMut>> {
        let total = 4 + length as usize;
        if let Large::None = self.large {
            self.large = Large::Waiting(Box::pin(Arc::clone(budget).acquire_many_owned(length)));
        }
        if let Large::Waiting(share) = &mut self.large {
            let Poll::Ready(Ok(permit)) = share.as_mut().poll(&mut Context::from_waker(waker))
            else {
                return None;
            };
            self.large = Large::Receiving(permit);
            let mut frame = BytesMut::with_capacity(total);
            frame.extend_from_slice(&self.bytes);
            self.bytes = frame;
        }
        let missing = total - self.bytes.len();
        Some((&mut self.bytes).limit(missing))
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// How much of a large frame has arrived, if one is arriving.
    pub(super) fn large_bytes(&self) -> Option<usize> {
        matches!(self.large, Large::Receiving(_)).then_some(self.bytes.len())
    }

    /// Removes the next message, or returns `None` if it is incomplete.
    #[inline]
    pub(super) fn next(&mut self) -> Result<Option<ClientMessage>, Malformed> {
        let message = take_client_message(&mut self.bytes, FRAME_BYTES_MAX)?;
        if message.is_some() && !matches!(self.large, Large::None) {
            *self = Self::default();
        }
        Ok(message)
    }
}
