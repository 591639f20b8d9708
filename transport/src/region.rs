//! Regions in ordinary memory, for transports whose receiving end copies the bytes itself.

use crate::{RegionError, RegionId};
use bytes::BytesMut;
use memmap2::MmapMut;
use quorate_consensus::NodeId;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// The size limit of [`RegionTable::register`]: 16 GiB.
pub const REGION_BYTES_MAX: usize = 16 << 30;

/// One replica's regions and their grants.
///
/// A single thread owns the table, so no other thread can be in the middle of a write. That makes
/// removing a grant a fence (contract TC4).
#[derive(Debug, Default)]
pub struct RegionTable {
    regions: BTreeMap<RegionId, Region>,
}

/// Memory that the table does not own, and that devices such as a NIC may also write to. It is
/// always accessed by copying, never by reference.
pub trait LentMemory: fmt::Debug + Send + Sync {
    /// The size in bytes.
    fn length(&self) -> usize;

    /// Copies bytes into a range, which must be inside the memory.
    fn copy_in(&self, offset: usize, from: &[u8]);

    /// Copies bytes from a range, which must be inside the memory. They may be a mixture of old and
    /// new.
    fn copy_out(&self, offset: usize, into: &mut [u8]);

    /// Loads an aligned little-endian word with acquire ordering.
    fn load(&self, offset: usize) -> u64;
}

/// Regions of at least 256 KiB are mapped separately.
///
/// The allocator often returns recycled memory, which it has to zero right away. For a new peer's
/// 16 MiB ring, that blocked the replica's thread for 45 ms. The pages of a mapping are zeroed on
/// first use, so the rings of an empty shard (512 KiB each) are not resident.
const MAPPED_FROM: usize = 256 << 10;

/// Memory that the table owns, initially zeroed.
#[derive(Debug)]
enum Own {
    Allocated(Vec<u8>),
    Mapped(MmapMut),
}

impl Own {
    /// # Errors
    /// If the memory is not available.
    fn zeroed(length: usize) -> io::Result<Self> {
        match length {
            0..MAPPED_FROM => Ok(Own::Allocated(vec![0; length])),
            _ => MmapMut::map_anon(length).map(Own::Mapped),
        }
    }
}

impl Deref for Own {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Own::Allocated(bytes) => bytes,
            Own::Mapped(bytes) => bytes,
        }
    }
}

impl DerefMut for Own {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Own::Allocated(bytes) => bytes,
            Own::Mapped(bytes) => bytes,
        }
    }
}

#[derive(Debug)]
enum Memory {
    Own(Own),
    Lent(Arc<dyn LentMemory>),
}

#[derive(Debug)]
struct Region {
    memory: Memory,
    /// Sorted by ID.
    grants: Vec<NodeId>,
}

/// Why a peer's write was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WriteRefused {
    /// The region does not exist.
    #[error(
        "rejected the peer's write to memory region {0}, because that region does not exist on \
         this replica; if this keeps happening, check that both replicas run compatible releases"
    )]
    Missing(RegionId),
    /// The peer has no grant for the region.
    #[error(
        "rejected the peer's write to memory region {0}, because its write access was revoked or \
         never granted; if this keeps happening, please report it"
    )]
    NotGranted(RegionId),
    /// The memory is external. Only [`RegionTable::land`] can write to it.
    #[error(
        "region {0} is external memory and cannot be written in place; this is a bug in the \
         transport, please report it"
    )]
    Lent(RegionId),
    /// The range is not inside the region.
    #[error(
        "rejected the peer's write of {length} bytes at offset {offset} of memory region {region}, \
         which only has {size} bytes; check that both replicas run compatible releases"
    )]
    OutOfRange {
        /// The region.
        region: RegionId,
        /// Offset of the write.
        offset: u64,
        /// Length of the write.
        length: usize,
        /// Size of the region.
        size: usize,
    },
}

impl RegionTable {
    /// See [`crate::Transport::register`].
    ///
    /// # Errors
    /// [`RegionError::Exists`], or [`RegionError::Refused`] if the memory is not available.
    pub fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        if self.regions.contains_key(&region) {
            return Err(RegionError::Exists(region));
        }
        let refuse = |why: String| RegionError::Refused(region, length, why);
        if length > REGION_BYTES_MAX {
            let gib = REGION_BYTES_MAX >> 30;
            return Err(refuse(format!("a memory region can be at most {gib} GiB")));
        }
        let bytes = Own::zeroed(length).map_err(|error| refuse(error.to_string()))?;
        self.regions.insert(region, Region { memory: Memory::Own(bytes), grants: Vec::new() });
        Ok(())
    }

    /// See [`crate::Transport::unregister`].
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    pub fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        self.regions.remove(&region).map(drop).ok_or(RegionError::Missing(region))
    }

    /// Like [`Self::register`], but uses external memory.
    ///
    /// # Errors
    /// [`RegionError::Exists`].
    pub fn lend(
        &mut self,
        region: RegionId,
        memory: Arc<dyn LentMemory>,
    ) -> Result<(), RegionError> {
        if self.regions.contains_key(&region) {
            return Err(RegionError::Exists(region));
        }
        self.regions.insert(region, Region { memory: Memory::Lent(memory), grants: Vec::new() });
        Ok(())
    }

    /// See [`crate::Transport::grant`].
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    pub fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        let entry = self.regions.get_mut(&region).ok_or(RegionError::Missing(region))?;
        if let Err(place) = entry.grants.binary_search(&peer) {
            entry.grants.insert(place, peer);
        }
        Ok(())
    }

    /// See [`crate::Transport::revoke`]. The caller must not continue a write that was admitted
    /// before.
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    pub fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        let entry = self.regions.get_mut(&region).ok_or(RegionError::Missing(region))?;
        if let Ok(place) = entry.grants.binary_search(&peer) {
            entry.grants.remove(place);
        }
        Ok(())
    }

    /// See [`crate::Transport::copy_out`].
    ///
    /// # Panics
    /// If the range is not inside the region.
    pub fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        match self.memory(region) {
            Memory::Own(bytes) => into.copy_from_slice(&bytes[offset..offset + into.len()]),
            Memory::Lent(memory) => memory.copy_out(offset, into),
        }
    }

    /// See [`crate::Transport::append_out`].
    ///
    /// # Panics
    /// If the range is not inside the region.
    pub fn append_out(&self, region: RegionId, offset: usize, length: usize, into: &mut BytesMut) {
        match self.memory(region) {
            Memory::Own(bytes) => into.extend_from_slice(&bytes[offset..offset + length]),
            Memory::Lent(memory) => {
                let start = into.len();
                into.resize(start + length, 0);
                memory.copy_out(offset, &mut into[start..]);
            }
        }
    }

    /// See [`crate::Transport::load`].
    ///
    /// # Panics
    /// If `offset` is not a multiple of 8 or not inside the region.
    #[must_use]
    pub fn load(&self, region: RegionId, offset: usize) -> u64 {
        assert!(offset.is_multiple_of(8), "a word of a region is loaded from a multiple of 8");
        match self.memory(region) {
            Memory::Own(bytes) => crate::integrity::word64(bytes, offset),
            Memory::Lent(memory) => memory.load(offset),
        }
    }

    fn memory(&self, region: RegionId) -> &Memory {
        &self.regions.get(&region).expect("the caller reads regions that it registered").memory
    }

    /// Checks a write from `peer`, and returns the memory to write to.
    ///
    /// # Errors
    /// [`WriteRefused`]: the caller must drop the channel that the write arrived on.
    pub fn admit(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: u64,
        length: usize,
    ) -> Result<&mut [u8], WriteRefused> {
        let (memory, start) = self.gate(peer, region, offset, length)?;
        match memory {
            Memory::Own(bytes) => Ok(&mut bytes[start..start + length]),
            Memory::Lent(_) => Err(WriteRefused::Lent(region)),
        }
    }

    /// Checks a write from `peer`.
    ///
    /// # Errors
    /// [`WriteRefused`]: the caller must drop the channel that the write arrived on.
    pub fn check(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: u64,
        length: usize,
    ) -> Result<(), WriteRefused> {
        self.gate(peer, region, offset, length).map(|_| ())
    }

    /// Checks a write from `peer` and copies its bytes. Works for both owned and lent memory.
    ///
    /// # Errors
    /// [`WriteRefused`]: the caller must drop the channel that the write arrived on.
    pub fn land(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: u64,
        from: &[u8],
    ) -> Result<(), WriteRefused> {
        let (memory, start) = self.gate(peer, region, offset, from.len())?;
        match memory {
            Memory::Own(bytes) => bytes[start..start + from.len()].copy_from_slice(from),
            Memory::Lent(memory) => memory.copy_in(start, from),
        }
        Ok(())
    }

    fn gate(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: u64,
        length: usize,
    ) -> Result<(&mut Memory, usize), WriteRefused> {
        let entry = self.regions.get_mut(&region).ok_or(WriteRefused::Missing(region))?;
        if entry.grants.binary_search(&peer).is_err() {
            return Err(WriteRefused::NotGranted(region));
        }

        let size = match &entry.memory {
            Memory::Own(bytes) => bytes.len(),
            Memory::Lent(memory) => memory.length(),
        };

        let start = usize::try_from(offset).ok();
        start
            .filter(|start| start.checked_add(length).is_some_and(|end| end <= size))
            .map(|start| (&mut entry.memory, start))
            .ok_or(WriteRefused::OutOfRange { region, offset, length, size })
    }

    /// Returns the bytes of a region that is not lent, without checking grants. This is for
    /// transports that check the grant when a write begins, and move its bytes later.
    pub fn bytes_mut(&mut self, region: RegionId) -> Option<&mut [u8]> {
        match &mut self.regions.get_mut(&region)?.memory {
            Memory::Own(bytes) => Some(bytes),
            Memory::Lent(_) => None,
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// The number of page faults of this thread.
    fn faults() -> u64 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("procfs");
        // proc(5): `minflt` is the eighth field after the name in parentheses.
        let (_, fields) = stat.rsplit_once(')').expect("a name");
        fields.split_whitespace().nth(7).expect("a field").parse().expect("a number")
    }

    #[test]
    fn registering_a_region_touches_none_of_its_pages() {
        let region = RegionId::inbox(NodeId(2));
        let peer = NodeId(2);
        let length = 16 << 20;
        let mut table = RegionTable::default();
        let mut bytes = vec![0; 8 << 10];

        // malloc(3) of glibc: after the first of these allocations is freed, later ones of up to
        // its size use the heap. After the second one, the heap contains untouched free space.
        for bytes in [(32 << 20) - (8 << 10), 24 << 20] {
            drop(std::hint::black_box(Vec::<u8>::with_capacity(bytes)));
        }

        for round in 0..4 {
            let before = faults();
            table.register(region, length).expect("a region");
            let touched = faults() - before;
            assert!(touched < 64, "round {round}: {touched} pages at once");
            table.grant(region, peer).expect("the region exists");
            table.copy_out(region, length - bytes.len(), &mut bytes);
            assert!(bytes.iter().all(|byte| *byte == 0), "round {round}: not zeros");
            let written = vec![7; length];
            table.land(peer, region, 0, &written).expect("it is granted");
            table.unregister(region).expect("the region exists");
        }
    }
}
