//! Tracks the transport's RDMA devices, which can come and go.
//!
//! Running without a device is a normal state. It may be missing at startup, for example after a
//! kernel update that left out its driver. It can disappear because of a firmware update, a driver
//! reload, a PCI error or the removal of a virtual function. Each connection attempt therefore
//! looks for devices anew. Except for the first, a device is opened only once an attempt has chosen
//! it, because an open device pins memory.

use crate::proof::{self, FenceProof};
use crate::setup::error::SetupError;
use crate::setup::probe::Shapes;
use crate::setup::reaper::Reaper;
use crate::setup::selection::{self, LocalAddress};
use crate::setup::tasks::{Task, Tasks};
use crate::staging::{STAGING_BYTES, Staging};
use crate::{Adapter, AdapterOptions, StartError};
use quorate_ffi::verbs::{Library, VerbsError, lockable_bytes, memlock_limit};
use quorate_transport::BufferPool;
use std::sync::Arc;

/// The most that a replica's own callers can have in flight.
const DEFAULT_POOL_BYTES: usize = 32 << 20;

pub(crate) type Listing = Task<Result<Vec<LocalAddress>, VerbsError>>;

#[derive(Debug)]
pub(crate) struct Hardware {
    library: Library,
    pub(crate) options: AdapterOptions,
    /// The pool outlives any one device, and is registered with each.
    pub(crate) pool: Option<Arc<BufferPool>>,
    /// Every device that was ever chosen. Others refer to it by its index.
    pub(crate) slots: Vec<Slot>,
    /// Set while the connection manager is unavailable. Finding that out can take seconds, which
    /// only a background attempt may spend.
    pub(crate) blocked_by: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) name: String,
    /// Empty until the device has been opened.
    pub(crate) provider: String,
    /// Those that have never failed a probe.
    pub(crate) shapes: Shapes,
    state: State,
}

/// An open device, and the memory that it sends from.
#[derive(Debug)]
pub(crate) struct Open {
    pub(crate) adapter: Arc<Adapter>,
    pub(crate) staging: Staging,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Closed,
    Opening(Task<Result<Open, StartError>>),
    Open(Open),
}

impl Open {
    /// Opens the device, and runs the fence test if required. If the device is replaced in the
    /// meantime, the open handle reports that it was lost.
    fn new(
        library: &Library,
        options: &AdapterOptions,
        pool: Option<&BufferPool>,
        is_first: bool,
    ) -> Result<Self, StartError> {
        let adapter = Adapter::open(library, options)?;
        let mut staging = Staging::new(adapter.domain())?;
        proof::prove(library, &adapter)?;

        if let Some(pool) = pool {
            let mut pin = || staging.register_pool(adapter.domain(), pool);
            if options.buffer_pool_bytes.is_some() && is_first {
                pin()?;
            } else if would_starve_links(lockable_bytes()) || pin().is_err() {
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

/// Whether pinning the default pool could leave too little of the `lockable` memory for rings and
/// client connections, which are pinned later and matter more.
fn would_starve_links(lockable: Option<u64>) -> bool {
    const SPARE_BYTES: usize = (256 << 20) - STAGING_BYTES;
    lockable.is_some_and(|bytes| bytes < (DEFAULT_POOL_BYTES + SPARE_BYTES) as u64)
}

impl Slot {
    fn new(name: &str) -> Self {
        let (name, provider) = (name.to_owned(), String::new());
        Self { name, provider, shapes: Shapes::ALL, state: State::Closed }
    }

    fn on_opened(&mut self, open: Open) {
        self.provider = open.adapter.device().provider();
        self.state = State::Open(open);
    }
}

impl Hardware {
    /// Opens the best device, so that errors which need the operator prevent the start.
    pub(crate) fn open(library: &Library, options: &AdapterOptions) -> Result<Self, StartError> {
        let length = options.buffer_pool_bytes.unwrap_or(DEFAULT_POOL_BYTES);
        let pool = (length > 0).then(|| BufferPool::new(length)).transpose();
        let pool = pool.map_err(|source| VerbsError::Register { length, source })?;
        // Another device, or one that reappears after a reset, has to pass its own test.
        let fence_proof = match options.fence_proof {
            FenceProof::NotRequired => FenceProof::NotRequired,
            FenceProof::Required | FenceProof::StoredIn(_) => FenceProof::Required,
        };
        let mut hardware = Self {
            library: library.clone(),
            options: AdapterOptions { fence_proof, ..options.clone() },
            pool,
            slots: Vec::new(),
            blocked_by: None,
        };

        match hardware.open_first(options) {
            Ok(()) if options.device.as_ref().is_some_and(|list| list.contains(',')) => {
                if let Err(error) = selection::check_names(library, options) {
                    tracing::warn!(%error, "one of the configured RDMA devices is unavailable");
                }
            }
            Ok(()) => {}
            Err(error) if !error.is_transient() => return Err(error),
            Err(error) if options.required => return Err(StartError::Required(Box::new(error))),
            Err(error) => {
                if let StartError::Verbs(error) = &error {
                    hardware.on_listed(Some(error));
                }
                tracing::warn!(
                    %error,
                    "RDMA is configured but unavailable, so replication uses TCP for now"
                );
            }
        }
        Ok(hardware)
    }

    fn open_first(&mut self, options: &AdapterOptions) -> Result<(), StartError> {
        let open = Open::new(&self.library, options, self.pool.as_deref(), true)?;
        let listening = open.adapter.listen();
        self.slots.push_mut(Slot::new(open.adapter.device().name())).on_opened(open);
        Ok(listening.map(drop)?)
    }

    /// The device with this index, if it is open.
    #[inline]
    pub(crate) fn get(&self, device: usize) -> Option<&Open> {
        match &self.slots.get(device)?.state {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, device: usize) -> Option<&mut Open> {
        match &mut self.slots.get_mut(device)?.state {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    pub(crate) fn open_devices(&self) -> impl Iterator<Item = &Open> {
        (0..self.slots.len()).filter_map(|device| self.get(device))
    }

    /// Starts to look for the addresses that are usable now.
    pub(crate) fn list(&self, tasks: &Tasks) -> Result<Listing, SetupError> {
        let open = Vec::from_iter(self.open_devices().map(|open| open.adapter.device().clone()));
        let (library, options) = (self.library.clone(), self.options.clone());
        tasks.start(move || selection::list(&library, &options, &open))
    }

    pub(crate) fn on_listed(&mut self, error: Option<&VerbsError>) {
        let blocked = error.filter(|error| matches!(error, VerbsError::NoConnectionManager(_)));
        self.blocked_by = blocked.map(ToString::to_string);
    }

    /// Returns the index of the device `name`.
    pub(crate) fn index_of(&mut self, name: &str) -> usize {
        self.slots.iter().position(|slot| slot.name == name).unwrap_or_else(|| {
            self.slots.push(Slot::new(name));
            self.slots.len() - 1
        })
    }

    /// Drives the opening of a device that is not open. Returns whether it is now.
    pub(crate) fn step_opening(
        &mut self,
        device: usize,
        tasks: &Tasks,
    ) -> Result<bool, SetupError> {
        let slot = &mut self.slots[device];
        if let State::Opening(task) = &slot.state {
            let Some(opened) = task.take() else { return Ok(false) };
            slot.state = State::Closed;
            slot.on_opened(opened?);
            return Ok(true);
        }
        let options = AdapterOptions { device: Some(slot.name.clone()), ..self.options.clone() };
        let (library, pool) = (self.library.clone(), self.pool.clone());
        let open = move || Open::new(&library, &options, pool.as_deref(), false);
        slot.state = State::Opening(tasks.start(open)?);
        Ok(false)
    }

    /// Closes a device. The caller must have released all objects on it.
    pub(crate) fn close(&mut self, device: usize, reaper: &Reaper) {
        reaper.destroy(std::mem::take(&mut self.slots[device].state));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_leaves_room_for_links() {
        let lockable = [None, Some(64 << 20), Some(280 << 20), Some(1 << 30)];
        assert_eq!(lockable.map(would_starve_links), [false, true, false, false]);
    }
}
