//! [`RequestQueue`]: a bounded queue whose memory follows its length.
//!
//! # Why not an array
//!
//! An array for the default limit has 10 MiB, all resident from the start. A process with a
//! thousand shards would need 10 GiB for empty queues. This queue allocates a block per 31
//! requests, and frees it when they are taken.

use super::request::Request;
use crossbeam_queue::SegQueue;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Requests from any thread to the replica's thread, in order.
pub(crate) struct RequestQueue {
    requests: SegQueue<Request>,
    /// Counts a request from before it is pushed until after it is popped. The fences of
    /// [`crate::threads::Parking`] order it with the wake-up.
    length: AtomicUsize,
    length_max: usize,
}

impl RequestQueue {
    pub(crate) fn new(length_max: usize) -> Self {
        Self { requests: SegQueue::new(), length: AtomicUsize::new(0), length_max }
    }

    /// Returns the request if the queue is full.
    #[inline]
    #[allow(clippy::result_large_err, reason = "a box would cost each request an allocation")]
    pub(crate) fn push(&self, request: Request) -> Result<(), Request> {
        if self.length.fetch_add(1, Ordering::Relaxed) >= self.length_max {
            self.length.fetch_sub(1, Ordering::Relaxed);
            return Err(request);
        }
        self.requests.push(request);
        Ok(())
    }

    /// The oldest request. May be `None` although the queue is not empty: a push is under way.
    #[inline]
    pub(crate) fn pop(&self) -> Option<Request> {
        let request = self.requests.pop()?;
        self.length.fetch_sub(1, Ordering::Relaxed);
        Some(request)
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.length.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_rejects_requests_until_one_is_taken() {
        let queue = RequestQueue::new(2);
        let request = || Request::Rebuild { reply: tokio::sync::oneshot::channel().0 };
        let push = || queue.push(request()).is_ok();
        assert_eq!([(); 4].map(|()| push()), [true, true, false, false]);

        assert!(queue.pop().is_some());
        assert_eq!([(); 2].map(|()| push()), [true, false]);
        assert_eq!(std::iter::from_fn(|| queue.pop()).count(), 2);
        assert!(queue.is_empty());
    }
}
