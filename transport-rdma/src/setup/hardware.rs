//! Tracks the transport's RDMA device, which can come and go.
//!
//! Running without a device is a normal state. The device may be missing at startup, for example
//! after a kernel update that left out its driver. It can disappear because of a firmware update, a
//! driver reload, a PCI error or the removal of a virtual function. A bond can also move our
//! address to a different device. We therefore select the device from scratch every time we try to
//! open one.

use crate::peer::{RETRY_MAX, RETRY_MIN};
use crate::proof::{self, FenceProof};
use crate::setup::reaper::Reaper;
use crate::setup::tasks::{Task, Tasks};
use crate::staging::Staging;
use crate::{Adapter, AdapterOptions, StartError};
use quorate_ffi::verbs::{Library, ProtectionDomain, VerbsError, memlock_limit};
use quorate_transport::BufferPool;
use rustix::process::{Resource, getrlimit};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most that a replica's own callers can have in flight.
const DEFAULT_POOL_BYTES: usize = 32 << 20;

#[derive(Debug)]
pub(crate) struct Hardware {
    library: Library,
    options: AdapterOptions,
    /// The pool outlives any one device, and is registered again with each new one.
    pub(crate) pool: Option<Arc<BufferPool>>,
    state: State,
    /// Delay before the next attempt to open the lost device.
    retry_after: Duration,
    /// Why the device was lost, or why the last attempt to open it failed.
    last_error: String,
    /// Whether the lost device failed requests with inline data.
    inline_failed: bool,
}

/// An open device, and the memory that it sends from.
#[derive(Debug)]
pub(crate) struct Open {
    pub(crate) adapter: Arc<Adapter>,
    pub(crate) staging: Staging,
}

#[derive(Debug)]
enum State {
    Open(Open),
    Lost { retry_at: Instant },
    Opening(Task<Result<Open, StartError>>),
}

impl Open {
    /// Opens the device, and runs the fence test if required. If the device is replaced in the
    /// meantime, the open handle reports that it was lost.
    fn new(
        library: &Library,
        options: &AdapterOptions,
        pool: Option<&BufferPool>,
    ) -> Result<Self, StartError> {
        let adapter = Adapter::open(library, options)?;
        let mut staging = Staging::new(adapter.domain())?;
        proof::prove(library, &adapter)?;

        if let Some(pool) = pool {
            let mut pin = || staging.register_pool(adapter.domain(), pool);
            if options.buffer_pool_bytes.is_some() {
                pin()?;
            } else if would_starve_links(getrlimit(Resource::Memlock).current) || pin().is_err() {
                tracing::info!(
                    limit = memlock_limit(),
                    "locked memory is short, so as the leader this replica copies each batch once \
                     before it sends it; raise the locked memory limit to avoid that"
                );
            }
        }
        Ok(Self { adapter: Arc::new(adapter), staging })
    }
}

/// Whether pinning the default pool could leave too little of the locked memory `limit` for rings
/// and client connections, which are pinned later and matter more.
///
/// If the pool alone exceeds the limit, it is safe to try. That only succeeds for a process that is
/// exempt from the limit (`CAP_IPC_LOCK`).
fn would_starve_links(limit: Option<u64>) -> bool {
    const SPARE_BYTES: u64 = 256 << 20;
    let pool_bytes = DEFAULT_POOL_BYTES as u64;
    limit.is_some_and(|limit| (pool_bytes..pool_bytes + SPARE_BYTES).contains(&limit))
}

impl Hardware {
    pub(crate) fn open(library: &Library, options: &AdapterOptions) -> Result<Self, StartError> {
        let length = options.buffer_pool_bytes.unwrap_or(DEFAULT_POOL_BYTES);
        let pool = (length > 0).then(|| BufferPool::new(length)).transpose();
        let pool = pool.map_err(|source| VerbsError::Register { length, source })?;

        let (state, last_error) = match Open::new(library, options, pool.as_deref()) {
            Ok(open) => (State::Open(open), String::new()),
            Err(error) if error.is_transient() && options.required => {
                return Err(StartError::Required(Box::new(error)));
            }
            Err(error) if error.is_transient() => {
                tracing::warn!(
                    %error,
                    "no usable RDMA device, so this replica uses TCP until one appears"
                );
                (State::Lost { retry_at: Instant::now() + RETRY_MIN }, error.to_string())
            }
            Err(error) => return Err(error),
        };

        // The device that reappears after a reset could be a different NIC or have different
        // firmware.
        let fence_proof = match options.fence_proof {
            FenceProof::NotRequired => FenceProof::NotRequired,
            FenceProof::Required | FenceProof::StoredIn(_) => FenceProof::Required,
        };
        Ok(Self {
            library: library.clone(),
            options: AdapterOptions { fence_proof, ..options.clone() },
            pool,
            state,
            retry_after: RETRY_MIN,
            last_error,
            inline_failed: false,
        })
    }

    /// The device, unless it was lost.
    pub(crate) const fn get(&self) -> Option<&Open> {
        match &self.state {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    pub(crate) const fn get_mut(&mut self) -> Option<&mut Open> {
        match &mut self.state {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    /// Why there is no device.
    pub(crate) fn reason_of_loss(&self) -> String {
        self.last_error.clone()
    }

    pub(crate) fn domain(&self) -> Option<&ProtectionDomain> {
        self.get().map(|open| open.adapter.domain())
    }

    /// Closes the lost device. The caller must have released all objects on it.
    pub(crate) fn close(&mut self, reason: &str, reaper: &Reaper, now: Instant) {
        self.inline_failed = self.get().is_some_and(|open| open.adapter.avoid_inline_data());
        self.retry_after = RETRY_MIN;
        reason.clone_into(&mut self.last_error);
        let lost = State::Lost { retry_at: now + self.retry_after };
        reaper.destroy(std::mem::replace(&mut self.state, lost));
    }

    /// Tries to reopen the lost device if a retry is due. Returns whether it is open again.
    pub(crate) fn reopen(&mut self, tasks: &Tasks, now: Instant) -> bool {
        let failure = match &self.state {
            State::Lost { retry_at } if *retry_at <= now => {
                let library = self.library.clone();
                let options = self.options.clone();
                let pool = self.pool.clone();
                match tasks.start(move || Open::new(&library, &options, pool.as_deref())) {
                    Ok(task) => {
                        self.state = State::Opening(task);
                        return false;
                    }
                    Err(error) => error.to_string(),
                }
            }
            State::Opening(task) => match task.take() {
                Some(Ok(open)) => {
                    if self.inline_failed {
                        open.adapter.avoid_inline_data();
                    }
                    self.state = State::Open(open);
                    return true;
                }
                Some(Err(error)) => error.to_string(),
                None => return false,
            },
            _ => return false,
        };

        if failure != self.last_error {
            tracing::warn!(reason = failure, "still no usable RDMA device");
            self.last_error = failure;
        }
        self.retry_after = (self.retry_after * 2).min(RETRY_MAX);
        self.state = State::Lost { retry_at: now + self.retry_after };
        false
    }

    /// Time of the next attempt to open the lost device.
    pub(crate) const fn retry_at(&self) -> Option<Instant> {
        match &self.state {
            State::Lost { retry_at } => Some(*retry_at),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_leaves_room_for_links() {
        let limits = [None, Some(8 << 20), Some(64 << 20), Some(1 << 30)];
        assert_eq!(limits.map(would_starve_links), [false, false, true, false]);
    }
}
