//! Protection domains and memory regions.

use super::device::{Device, DeviceInner};
use super::error::registration;
use super::{Sink, Source, VerbsError};
use crate::memory::SharedMemory;
use crate::pool::BufferPool;
use crate::sys::verbs as sys;
use core::fmt;
use std::io;
use std::sync::Arc;

/// A protection domain. Its queue pairs can only access memory regions in the same domain.
#[derive(Clone, Debug)]
pub struct ProtectionDomain {
    pub(super) inner: Arc<DomainInner>,
}

pub(super) struct DomainInner {
    pub(super) device: Arc<DeviceInner>,
    pub(super) domain: *mut sys::ibv_pd,
}

// SAFETY: the library is thread-safe for all objects; the pointer is only passed to it.
unsafe impl Send for DomainInner {}
// SAFETY: as above.
unsafe impl Sync for DomainInner {}

impl fmt::Debug for DomainInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProtectionDomain on {:?}", self.device)
    }
}

impl Drop for DomainInner {
    fn drop(&mut self) {
        // SAFETY: the domain came from `ibv_alloc_pd`, this is its only owner, and the objects in
        // it held this value. If it is still busy, it leaks, which is harmless.
        let _ = unsafe { (self.device.library.verbs.ibv_dealloc_pd)(self.domain) };
    }
}

/// A memory region's access rights. The local device can always read the region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// No additional rights. Use this for the source of writes.
    Source,
    /// Allows local writes. Use this for the target of reads and receives.
    Sink,
    /// Allows remote writes.
    RemoteWrite,
    /// Allows remote reads and writes.
    RemoteReadWrite,
}

impl Device {
    /// Creates a protection domain.
    ///
    /// # Errors
    /// [`VerbsError::Create`].
    pub fn protection_domain(&self) -> Result<ProtectionDomain, VerbsError> {
        // SAFETY: `ibv_alloc_pd` requires an open device.
        let domain = unsafe { (self.verbs().ibv_alloc_pd)(self.inner.context) };
        if domain.is_null() {
            let source = io::Error::last_os_error();
            return Err(VerbsError::Create { what: "protection domain", source });
        }

        let device = Arc::clone(&self.inner);
        Ok(ProtectionDomain { inner: Arc::new(DomainInner { device, domain }) })
    }
}

/// Memory that is registered with a device. Several regions can cover the same memory. If you give
/// each peer its own region, you can fence one peer by deregistering just that region.
pub struct MemoryRegion {
    region: *mut sys::ibv_mr,
    local_key: u32,
    remote_key: u32,
    memory: Arc<SharedMemory>,
    domain: Arc<DomainInner>,
}

// SAFETY: the library is thread-safe for all objects; the pointer is only passed to it.
unsafe impl Send for MemoryRegion {}
// SAFETY: as above, and no method takes `&mut self`.
unsafe impl Sync for MemoryRegion {}

impl fmt::Debug for MemoryRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryRegion({} bytes, rkey {:#x})", self.memory.len(), self.remote_key)
    }
}

impl ProtectionDomain {
    /// Pins all of `memory` and registers it with the device.
    ///
    /// # Errors
    /// [`VerbsError::Memlock`] or [`VerbsError::Register`].
    pub fn register(
        &self,
        memory: &Arc<SharedMemory>,
        access: Access,
    ) -> Result<MemoryRegion, VerbsError> {
        use sys::ibv_access_flags as a;
        let local = a::IBV_ACCESS_LOCAL_WRITE.0;
        let write = a::IBV_ACCESS_REMOTE_WRITE.0;
        let read = a::IBV_ACCESS_REMOTE_READ.0;

        let flags = match access {
            Access::Source => 0,
            Access::Sink => local,
            Access::RemoteWrite => local | write,
            Access::RemoteReadWrite => local | write | read,
        };

        let address = core::ptr::with_exposed_provenance_mut(memory.address() as usize);
        let register = self.inner.device.library.verbs.ibv_reg_mr;
        // SAFETY: `ibv_reg_mr` requires a live domain and memory that stays mapped while it is
        // registered. The region keeps `memory` until it is deregistered, and all accesses to it
        // are atomics or copies that expect concurrent writes. A pool has plain references, but is
        // registered without any right to write.
        let region = unsafe { register(self.inner.domain, address, memory.len(), flags as i32) };
        if region.is_null() {
            return Err(registration(memory.len(), io::Error::last_os_error()));
        }

        // SAFETY: a non-null result points to a valid structure.
        let local_key = unsafe { (*region).lkey };
        // SAFETY: as above.
        let remote_key = unsafe { (*region).rkey };
        let memory = Arc::clone(memory);
        let domain = Arc::clone(&self.inner);
        Ok(MemoryRegion { region, local_key, remote_key, memory, domain })
    }

    /// Pins all of `pool` and lets the device read it.
    ///
    /// # Errors
    /// [`VerbsError::Memlock`] or [`VerbsError::Register`].
    pub fn register_pool(&self, pool: &BufferPool) -> Result<PoolRegion, VerbsError> {
        self.register(pool.memory(), Access::Source).map(PoolRegion)
    }
}

/// A registered [`BufferPool`]. It doesn't expose its [`MemoryRegion`], because that would allow
/// writing to the pool.
#[derive(Debug)]
pub struct PoolRegion(MemoryRegion);

impl PoolRegion {
    /// Returns `bytes` as the source for a work request, or `None` if they are not in the pool. The
    /// device may read them until the request completes, so if you change or drop their buffer
    /// before then, it will send the wrong data.
    ///
    /// # Panics
    /// Panics if `bytes` is in the pool and is 4 GiB or longer.
    #[must_use]
    pub fn source(&self, bytes: &[u8]) -> Option<Source> {
        let memory = self.0.memory();
        let offset = bytes.as_ptr().addr().checked_sub(memory.address() as usize)?;
        (offset + bytes.len() <= memory.len()).then(|| self.0.source(offset, bytes.len()))
    }
}

impl MemoryRegion {
    /// Whether the region belongs to `domain`.
    #[must_use]
    pub fn is_in(&self, domain: &ProtectionDomain) -> bool {
        Arc::ptr_eq(&self.domain, &domain.inner)
    }

    /// The registered memory.
    #[must_use]
    pub const fn memory(&self) -> &Arc<SharedMemory> {
        &self.memory
    }

    /// The key that a peer must present to access the region.
    #[must_use]
    pub const fn remote_key(&self) -> u32 {
        self.remote_key
    }

    /// A range of the region, for a work request.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[must_use]
    pub fn source(&self, offset: usize, length: usize) -> Source {
        let end = offset.checked_add(length);
        assert!(
            end.is_some_and(|end| end <= self.memory.len()),
            "the range of {length} bytes at offset {offset} is outside the memory region"
        );

        let length = u32::try_from(length).expect("a piece is shorter than 4 GiB");
        Source::new(self.memory.address() + offset as u64, length, self.local_key)
    }

    /// A range of the region, for a read or a receive.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[must_use]
    pub fn sink(&self, offset: usize, length: usize) -> Sink<'_> {
        Sink { range: self.source(offset, length), memory: &self.memory }
    }

    /// Deregisters the memory, waiting for any accesses in progress. Once this returns, no byte can
    /// change through this region any more. This is the fence that contract TC4 requires.
    ///
    /// # Errors
    /// Fails if the device reports an error. The region may still be active in that case, so its
    /// memory stays mapped forever.
    pub fn deregister(self) -> Result<(), VerbsError> {
        let this = core::mem::ManuallyDrop::new(self);
        let length = this.memory.len();
        let result = this.deregister_raw();

        // SAFETY: `this` is not dropped and its fields are not used again, so each is moved out
        // once.
        let memory = unsafe { core::ptr::read(&raw const this.memory) };
        // SAFETY: as above.
        let domain = unsafe { core::ptr::read(&raw const this.domain) };
        drop(domain);
        if result.is_err() {
            // The device may still write to this memory, so it must never be reused.
            core::mem::forget(memory);
        }
        result.map_err(|source| VerbsError::Deregister { length, source })
    }

    fn deregister_raw(&self) -> io::Result<()> {
        // SAFETY: `ibv_dereg_mr` requires a region that is still registered. The callers are
        // `deregister`, which consumes the region, and `drop`.
        let code = unsafe { (self.domain.device.library.verbs.ibv_dereg_mr)(self.region) };
        self.domain.device.check_release(code)
    }
}

impl Drop for MemoryRegion {
    fn drop(&mut self) {
        if self.deregister_raw().is_err() {
            // The device may still write to this memory, so it must never be reused.
            core::mem::forget(Arc::clone(&self.memory));
        }
    }
}
