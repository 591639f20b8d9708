//! [`Quota`] bounds the memory of waiting requests.

use crate::client::outcome::Reason;
use crate::client::request::Body;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Maximum number of payload bytes in the request queue.
pub const REQUEST_BYTES_MAX: usize = 512 << 20;

/// Limits the requests that are waiting, first in the shared queue and then in the inbox.
#[derive(Debug)]
pub(crate) struct Quota {
    /// The number of requests and their total size, in one word so that one atomic operation
    /// updates both. See [`usage`].
    used: AtomicU64,
    requests_max: u64,
    /// The cluster's limit as of the applied slot, or the limit from the options until the cluster
    /// has one.
    pub(super) command_bytes_max: AtomicUsize,
    refused: AtomicU64,
}

const USAGE_BYTES_BITS: u32 = 40;

#[inline]
fn usage(requests: u32, bytes: usize) -> u64 {
    (u64::from(requests) << USAGE_BYTES_BITS) + bytes as u64
}

/// Quota that is released again unless its request is queued, for example after a panic.
pub(super) struct Reservation<'a>(&'a Quota, u64);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.used.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Quota {
    pub(crate) fn new(requests_max: usize, command_bytes_max: usize) -> Self {
        Self {
            used: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            requests_max: requests_max.clamp(1, 1 << 23) as u64,
            command_bytes_max: AtomicUsize::new(command_bytes_max),
        }
    }

    #[inline]
    pub(crate) fn command_bytes_max(&self) -> usize {
        self.command_bytes_max.load(Ordering::Relaxed)
    }

    /// Counts the requests in `body` as waiting, or rejects them all if that would exceed a limit.
    #[inline]
    pub(crate) fn reserve(&self, body: &Body) -> Result<(), Reason> {
        // The limit is for the application's commands. No session must expire because it is low.
        let is_control = matches!(body, Body::Group { group, .. } if group.first == 0);
        let reserve = if is_control { Self::add } else { Self::try_reserve };
        reserve(self, body.requests(), body.length()).map(std::mem::forget)
    }

    #[inline]
    pub(super) fn try_reserve(
        &self,
        requests: u32,
        length: usize,
    ) -> Result<Reservation<'_>, Reason> {
        let limit = self.command_bytes_max();
        if length > limit {
            return Err(Reason::TooLarge { length, limit });
        }
        self.add(requests, length)
    }

    #[inline]
    fn add(&self, requests: u32, length: usize) -> Result<Reservation<'_>, Reason> {
        let added = usage(requests, length);
        let used = self.used.fetch_add(added, Ordering::Relaxed) + added;
        let reservation = Reservation(self, added);
        let (requests, bytes) = (used >> USAGE_BYTES_BITS, used % (1 << USAGE_BYTES_BITS));
        if requests > self.requests_max || bytes > REQUEST_BYTES_MAX as u64 {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return Err(Reason::Busy);
        }
        Ok(reservation)
    }

    /// Releases the quota of requests that are no longer waiting.
    #[inline]
    pub(crate) fn release(&self, body: &Body) {
        self.used.fetch_sub(usage(body.requests(), body.length()), Ordering::Relaxed);
    }

    /// How many requests did not fit since startup.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// The number of waiting requests.
    pub(crate) fn requests(&self) -> usize {
        (self.used.load(Ordering::Relaxed) >> USAGE_BYTES_BITS) as usize
    }
}
