//! The regions of this replica. Each peer that may write to a region has a device memory region of
//! its own, so that one peer can be fenced without the others.

use quorate_consensus::NodeId;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{Access, MemoryRegion, ProtectionDomain, Remote, VerbsError};
use quorate_transport::region::{LentMemory, REGION_BYTES_MAX};
use quorate_transport::{RegionError, RegionId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// This number of regions are searched one by one, and the others in the map.
const SCANNED_MAX: usize = 8;

/// A region's memory, lent to the TCP transport.
#[derive(Debug)]
pub(crate) struct Lent(pub(crate) Arc<SharedMemory>);

impl LentMemory for Lent {
    fn length(&self) -> usize {
        self.0.len()
    }

    fn copy_in(&self, offset: usize, from: &[u8]) {
        self.0.copy_in(offset, from);
    }

    fn copy_out(&self, offset: usize, into: &mut [u8]) {
        self.0.copy_out(offset, into);
    }

    fn load(&self, offset: usize) -> u64 {
        self.0.load(offset)
    }
}

/// Address and remote key of a region, for a peer that may write to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Grant {
    pub(crate) region: RegionId,
    pub(crate) address: u64,
    pub(crate) length: u64,
    pub(crate) key: u32,
}

impl Grant {
    /// The target of a write. The peer's device checks the bounds of the region.
    pub(crate) const fn at(&self, offset: u64) -> Remote {
        Remote { address: self.address.wrapping_add(offset), key: self.key }
    }

    fn new(region: RegionId, registered: &MemoryRegion) -> Self {
        let memory = registered.memory();
        Self {
            region,
            address: memory.address(),
            length: memory.len() as u64,
            key: registered.remote_key(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Regions {
    regions: BTreeMap<RegionId, Region>,
    /// The memory of the same regions, sorted by ID. Every poll reads it.
    memories: Vec<(RegionId, Arc<SharedMemory>)>,
    /// Peers for which a fence has failed.
    unfenced: BTreeMap<NodeId, FailedFences>,
}

#[derive(Debug)]
struct Region {
    memory: Arc<SharedMemory>,
    rights: Vec<Right>,
}

/// The rights of one peer in a region.
#[derive(Debug)]
struct Right {
    peer: NodeId,
    /// The device memory region of this peer. Deregistering it fences the peer.
    granted: Option<(MemoryRegion, Term)>,
    /// A lasting grant whose registration ended with a lost device. The next connection renews it.
    unregistered: bool,
    /// Set by the first grant for an epoch. From then on offers do not include a lasting grant, so
    /// that the caller can replace it before the peer has used it.
    by_epoch: bool,
    revoked: Revoked,
}

/// Duration of a grant that is not revoked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Term {
    Lasting,
    Epoch,
}

/// A grant that was revoked and not renewed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Revoked {
    No,
    /// A grant for the current epoch. It cannot be renewed before the next epoch.
    InThisEpoch,
    /// A lasting grant.
    Lasting,
}

/// Errors of the fences against one peer.
#[derive(Debug, Default)]
struct FailedFences {
    region: Option<String>,
    pair: Option<String>,
}

/// Answer to a grant request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GrantState {
    Granted(Grant),
    Denied,
    /// The caller may still grant it.
    Undecided,
}

/// Error of revoking a grant.
#[derive(Debug)]
pub(crate) enum RevokeError {
    /// There is no such region.
    Missing,
    /// The device failed to deregister the memory region, which may still be active.
    Device(VerbsError),
}

impl Regions {
    pub(crate) fn register(
        &mut self,
        region: RegionId,
        length: usize,
    ) -> Result<Arc<SharedMemory>, RegionError> {
        if self.regions.contains_key(&region) {
            return Err(RegionError::Exists(region));
        }
        let refuse = |reason: String| RegionError::Refused(region, length, reason);
        if length > REGION_BYTES_MAX {
            return Err(refuse(format!("the limit is {REGION_BYTES_MAX} bytes")));
        }

        let memory = SharedMemory::new(length).map_err(|error| refuse(error.to_string()))?;
        let entry = Region { memory: Arc::clone(&memory), rights: Vec::new() };
        self.regions.insert(region, entry);
        let index = self.memories.partition_point(|(id, _)| *id < region);
        self.memories.insert(index, (region, Arc::clone(&memory)));
        Ok(memory)
    }

    /// Removes a region. Its remaining grants end first.
    pub(crate) fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        self.memories.retain(|(id, _)| *id != region);
        self.regions.remove(&region).map(drop).ok_or(RegionError::Missing(region))
    }

    pub(crate) fn contains(&self, region: RegionId) -> bool {
        self.regions.contains_key(&region)
    }

    /// Registers the region with the device for this peer, if there is a device. Returns `None` if
    /// it was already granted; a grant for an epoch then becomes a lasting one.
    pub(crate) fn grant(
        &mut self,
        domain: Option<&ProtectionDomain>,
        region: RegionId,
        peer: NodeId,
    ) -> Result<Option<Grant>, RegionError> {
        let entry = self.regions.get_mut(&region).ok_or(RegionError::Missing(region))?;
        let memory = Arc::clone(&entry.memory);
        let right = entry.right_mut(peer);
        if let Some((_, term)) = &mut right.granted {
            *term = Term::Lasting;
            return Ok(None);
        }

        let registered = match domain.map(|domain| domain.register(&memory, Access::RemoteWrite)) {
            Some(Ok(registered)) => Some(registered),
            Some(Err(error)) if !error.is_device_lost() => {
                return Err(RegionError::Refused(region, memory.len(), error.to_string()));
            }
            _ => None,
        };
        let grant = registered.as_ref().map(|registered| Grant::new(region, registered));
        right.unregistered = registered.is_none();
        right.granted = registered.map(|registered| (registered, Term::Lasting));
        right.revoked = Revoked::No;
        Ok(grant)
    }

    /// Records that this peer gets grants for single epochs.
    pub(crate) fn expect_epoch_grants(
        &mut self,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        let entry = self.regions.get_mut(&region).ok_or(RegionError::Missing(region))?;
        entry.right_mut(peer).by_epoch = true;
        Ok(())
    }

    /// Like [`Regions::grant`], until [`Regions::end_epoch`]. Also returns the lasting grant that
    /// it replaces, which the caller must deregister.
    pub(crate) fn grant_for_epoch(
        &mut self,
        domain: &ProtectionDomain,
        region: RegionId,
        peer: NodeId,
    ) -> Result<Option<(Grant, Option<MemoryRegion>)>, RegionError> {
        let entry = self.regions.get_mut(&region).ok_or(RegionError::Missing(region))?;
        let memory = Arc::clone(&entry.memory);
        let right = entry.right_mut(peer);
        match &right.granted {
            Some((_, Term::Epoch)) => return Ok(None),
            None if right.revoked == Revoked::InThisEpoch => {
                return Err(RegionError::Fenced(region, peer));
            }
            _ => {}
        }

        let registered = register_for_peer(domain, region, &memory)?;
        let grant = Grant::new(region, &registered);
        let replaced = right.granted.replace((registered, Term::Epoch));
        right.unregistered = false;
        right.revoked = Revoked::No;
        Ok(Some((grant, replaced.map(|(lasting, _)| lasting))))
    }

    /// Fences the peer. After a success none of its writes land in the region.
    pub(crate) fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RevokeError> {
        let entry = self.regions.get_mut(&region).ok_or(RevokeError::Missing)?;
        let right = entry.right_mut(peer);
        if std::mem::take(&mut right.unregistered) {
            right.revoked = Revoked::Lasting;
        }
        let Some((registered, term)) = right.granted.take() else { return Ok(()) };
        right.revoked = match term {
            Term::Lasting => Revoked::Lasting,
            Term::Epoch => Revoked::InThisEpoch,
        };
        registered.deregister().map_err(RevokeError::Device)
    }

    /// Ends all grants of this peer for the epoch that ends. After an error the others are ended
    /// nevertheless, and the first error is returned.
    pub(crate) fn end_epoch(&mut self, peer: NodeId) -> Result<(), VerbsError> {
        let mut result = Ok(());
        for entry in self.regions.values_mut() {
            let Some(right) = entry.rights.iter_mut().find(|right| right.peer == peer) else {
                continue;
            };
            if let Some((registered, _)) = right.granted.take_if(|(_, term)| *term == Term::Epoch) {
                result = result.and(registered.deregister());
            }
            if right.revoked == Revoked::InThisEpoch {
                right.revoked = Revoked::No;
            }
        }
        result
    }

    /// Ends all registrations with a lost device. Its keys are invalid for every later connection,
    /// which belongs to another protection domain.
    pub(crate) fn release_registrations(&mut self) {
        for right in self.regions.values_mut().flat_map(|entry| &mut entry.rights) {
            right.unregistered |= matches!(right.granted, Some((_, Term::Lasting)));
            right.granted = None;
        }
    }

    /// The grants to include in a connection offer.
    pub(crate) fn offered(
        &mut self,
        domain: &ProtectionDomain,
        peer: NodeId,
    ) -> Result<Vec<Grant>, RegionError> {
        let mut grants = Vec::new();
        for (region, entry) in &mut self.regions {
            let memory = &entry.memory;
            let right = entry.rights.iter_mut().find(|right| right.peer == peer);
            let Some(right) = right.filter(|right| !right.by_epoch) else { continue };
            if right.unregistered {
                let registered = register_for_peer(domain, *region, memory)?;
                right.granted = Some((registered, Term::Lasting));
                right.unregistered = false;
            }
            let granted = right.granted.as_ref();
            grants.extend(granted.map(|(registered, _)| Grant::new(*region, registered)));
        }
        Ok(grants)
    }

    /// The regions that this peer is granted by epoch.
    pub(crate) fn granted_by_epoch(&self, peer: NodeId) -> impl Iterator<Item = RegionId> {
        self.regions.iter().filter_map(move |(region, entry)| {
            entry.right(peer).is_some_and(|right| right.by_epoch).then_some(*region)
        })
    }

    pub(crate) fn grant_state(&self, region: RegionId, peer: NodeId) -> GrantState {
        let Some(entry) = self.regions.get(&region) else { return GrantState::Denied };
        let Some(right) = entry.right(peer) else { return GrantState::Undecided };
        match (&right.granted, right.revoked) {
            (Some((registered, _)), _) => GrantState::Granted(Grant::new(region, registered)),
            (None, Revoked::InThisEpoch) => GrantState::Denied,
            (None, Revoked::Lasting) if !right.by_epoch => GrantState::Denied,
            (None, _) => GrantState::Undecided,
        }
    }

    #[inline]
    pub(crate) fn memory(&self, region: RegionId) -> &SharedMemory {
        // A replica has two regions per peer, for which a scan is fastest. Shards have thousands.
        let scanned = self.memories.iter().take(SCANNED_MAX).find(|(id, _)| *id == region);
        scanned.map_or_else(|| self.search_memory(region), |(_, memory)| memory)
    }

    #[cold]
    fn search_memory(&self, region: RegionId) -> &SharedMemory {
        &self.regions.get(&region).expect("the caller reads regions that it registered").memory
    }

    /// Records that a memory region of the peer could not be deregistered.
    ///
    /// # Panics
    /// Like [`Regions::pair_not_destroyed`].
    pub(crate) fn region_not_deregistered(&mut self, peer: NodeId, error: &VerbsError) {
        let failed = self.unfenced.entry(peer).or_default();
        failed.region = Some(error.to_string());
        self.panic_if_no_fence_held(peer);
    }

    /// Records that a queue pair to the peer could not be destroyed.
    ///
    /// # Panics
    /// If a memory region of the peer could not be deregistered either, and completed writes of the
    /// peer can count as votes. The peer can then still write, and a replica that relies on the
    /// fence must not continue.
    pub(crate) fn pair_not_destroyed(&mut self, peer: NodeId, error: &VerbsError) {
        let failed = self.unfenced.entry(peer).or_default();
        failed.pair = Some(error.to_string());
        self.panic_if_no_fence_held(peer);
    }

    /// Permits RDMA again to peers for which a fence has failed. Called with a new protection
    /// domain, in which the keys of the old one are invalid.
    pub(crate) fn forget_failed_fences(&mut self) {
        self.unfenced.clear();
    }

    fn panic_if_no_fence_held(&self, peer: NodeId) {
        // Other peers can only damage records and rows, which have checksums.
        let rights = self.regions.values().filter_map(|entry| entry.right(peer));
        let relies_on_fence = rights.into_iter().any(|right| right.by_epoch);
        if relies_on_fence
            && let Some(FailedFences { region: Some(region), pair: Some(pair) }) =
                self.unfenced.get(&peer)
        {
            panic!(
                "cannot fence replica {peer}, which can still write to this replica's memory: \
                 {region}; {pair}. Restart this replica: the kernel releases both with the process"
            );
        }
    }

    /// The reason for which this peer must not get another RDMA connection.
    pub(crate) fn unfenced(&self, peer: NodeId) -> Option<String> {
        let error = self.unfenced.get(&peer)?.region.as_ref()?;
        Some(format!("a fence failed ({error}): RDMA is disabled until this replica restarts"))
    }
}

impl Region {
    fn right(&self, peer: NodeId) -> Option<&Right> {
        self.rights.iter().find(|right| right.peer == peer)
    }

    /// The rights of a peer, which are created if there are none.
    fn right_mut(&mut self, peer: NodeId) -> &mut Right {
        let index = self.rights.iter().position(|right| right.peer == peer);
        let index = index.unwrap_or_else(|| {
            self.rights.push(Right {
                peer,
                granted: None,
                unregistered: false,
                by_epoch: false,
                revoked: Revoked::No,
            });
            self.rights.len() - 1
        });
        &mut self.rights[index]
    }
}

/// Registers memory with the least access: remote writes, but no remote reads.
fn register_for_peer(
    domain: &ProtectionDomain,
    region: RegionId,
    memory: &Arc<SharedMemory>,
) -> Result<MemoryRegion, RegionError> {
    let refuse = |error: VerbsError| RegionError::Refused(region, memory.len(), error.to_string());
    domain.register(memory, Access::RemoteWrite).map_err(refuse)
}
