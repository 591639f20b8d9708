//! The regions of this replica. Each peer that may write to a region has a device memory region of
//! its own, so that one peer can be fenced without the others.

use quorate_consensus::NodeId;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{MemoryRegion, Remote, VerbsError};
use quorate_transport::region::{LentMemory, REGION_BYTES_MAX};
use quorate_transport::{RegionError, RegionId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Up to this many regions are searched one by one, and more in the map.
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
    /// Finds the grant for `region` in `grants`, which are sorted by region. A host of shards has
    /// thousands.
    #[inline]
    pub(crate) fn find(grants: &[Self], region: RegionId) -> Option<&Self> {
        grants.binary_search_by_key(&region, |grant| grant.region).ok().map(|at| &grants[at])
    }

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
    /// `None` without a grant.
    term: Option<Term>,
    /// The device memory region of the grant, once it is registered. Deregistering it fences the
    /// peer.
    registered: Option<MemoryRegion>,
    /// Whether a registration has ended in this epoch. The peer may still have its key.
    has_stale_key: bool,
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
    /// The caller may still grant it, or its registration is under way.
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

    /// Records a lasting grant. A grant for an epoch becomes a lasting one.
    pub(crate) fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        let entry = self.regions.get_mut(&region).ok_or(RegionError::Missing(region))?;
        let right = entry.right_mut(peer);
        right.term = Some(Term::Lasting);
        right.revoked = Revoked::No;
        Ok(())
    }

    /// The regions that are granted to this peer, and not registered for it.
    pub(crate) fn unregistered(&self, peer: NodeId) -> Vec<(RegionId, Arc<SharedMemory>)> {
        let regions = self.regions.iter();
        regions
            .filter(|(_, entry)| entry.right(peer).is_some_and(Right::awaits_registration))
            .map(|(region, entry)| (*region, Arc::clone(&entry.memory)))
            .collect()
    }

    /// Completes a grant with its registration. Returns that instead if the grant has ended, or the
    /// region has other memory by now.
    pub(crate) fn attach(
        &mut self,
        region: RegionId,
        peer: NodeId,
        registered: MemoryRegion,
    ) -> Result<Grant, MemoryRegion> {
        if let Some(entry) = self.regions.get_mut(&region)
            && Arc::ptr_eq(&entry.memory, registered.memory())
            && entry.right(peer).is_some_and(Right::awaits_registration)
        {
            return Ok(Grant::new(region, entry.right_mut(peer).registered.insert(registered)));
        }
        Err(registered)
    }

    /// Whether a registration under way could get a key that the peer has from an earlier one.
    pub(crate) fn may_reuse_key(&self, region: RegionId, peer: NodeId) -> bool {
        let right = self.regions.get(&region).and_then(|entry| entry.right(peer));
        right.is_some_and(|right| right.has_stale_key && right.awaits_registration())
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

    /// Like [`Regions::grant`], until [`Regions::end_epoch`]. Returns the registration of the
    /// lasting grant that it replaces, which the caller must deregister.
    pub(crate) fn grant_for_epoch(
        &mut self,
        region: RegionId,
        peer: NodeId,
    ) -> Result<Option<MemoryRegion>, RegionError> {
        let entry = self.regions.get_mut(&region).ok_or(RegionError::Missing(region))?;
        let right = entry.right_mut(peer);
        if right.revoked == Revoked::InThisEpoch {
            return Err(RegionError::Fenced(region, peer));
        }

        right.revoked = Revoked::No;
        Ok(match right.term.replace(Term::Epoch) {
            Some(Term::Lasting) => right.take_registration(),
            Some(Term::Epoch) | None => None,
        })
    }

    /// Fences the peer. After a success none of its writes land in the region.
    pub(crate) fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RevokeError> {
        let entry = self.regions.get_mut(&region).ok_or(RevokeError::Missing)?;
        let right = entry.right_mut(peer);
        right.revoked = match right.term.take() {
            None => return Ok(()),
            Some(Term::Lasting) => Revoked::Lasting,
            Some(Term::Epoch) => Revoked::InThisEpoch,
        };
        let registered = right.take_registration();
        registered.map_or(Ok(()), MemoryRegion::deregister).map_err(RevokeError::Device)
    }

    /// Ends all grants of this peer for the epoch that ends. After an error the others are ended
    /// nevertheless, and the first error is returned.
    pub(crate) fn end_epoch(&mut self, peer: NodeId) -> Result<(), VerbsError> {
        let mut result = Ok(());
        for entry in self.regions.values_mut() {
            let Some(right) = entry.rights.iter_mut().find(|right| right.peer == peer) else {
                continue;
            };
            if right.term.take_if(|term| *term == Term::Epoch).is_some()
                && let Some(registered) = right.registered.take()
            {
                result = result.and(registered.deregister());
            }
            right.has_stale_key = false;
            if right.revoked == Revoked::InThisEpoch {
                right.revoked = Revoked::No;
            }
        }
        result
    }

    /// Takes all registrations with a lost device. Its keys are invalid for every later connection,
    /// which belongs to another protection domain.
    pub(crate) fn take_registrations(&mut self) -> Vec<MemoryRegion> {
        let rights = self.regions.values_mut().flat_map(|entry| &mut entry.rights);
        rights.filter_map(|right| right.registered.take()).collect()
    }

    /// The grants to include in a connection offer.
    pub(crate) fn offered(&self, peer: NodeId) -> Vec<Grant> {
        let offer = |(region, entry): (&RegionId, &Region)| {
            let right = entry.right(peer).filter(|right| !right.by_epoch)?;
            Some(Grant::new(*region, right.registered.as_ref()?))
        };
        self.regions.iter().filter_map(offer).collect()
    }

    /// Whether completed writes of this peer can count as votes. Other peers can only damage
    /// records and rows, which have checksums.
    pub(crate) fn relies_on_fence(&self, peer: NodeId) -> bool {
        self.granted_by_epoch(peer).next().is_some()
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
        match (&right.registered, right.revoked) {
            (Some(registered), _) => GrantState::Granted(Grant::new(region, registered)),
            (None, Revoked::InThisEpoch) => GrantState::Denied,
            (None, Revoked::Lasting) if !right.by_epoch => GrantState::Denied,
            (None, _) => GrantState::Undecided,
        }
    }

    #[inline]
    pub(crate) fn memory(&self, region: RegionId) -> &SharedMemory {
        // A replica has two regions per peer, for which a scan is fastest. Shards have thousands.
        if self.memories.len() <= SCANNED_MAX
            && let Some((_, memory)) = self.memories.iter().find(|(id, _)| *id == region)
        {
            return memory;
        }
        self.search_memory(region)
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
        if self.relies_on_fence(peer)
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
                term: None,
                registered: None,
                has_stale_key: false,
                by_epoch: false,
                revoked: Revoked::No,
            });
            self.rights.len() - 1
        });
        &mut self.rights[index]
    }
}

impl Right {
    const fn awaits_registration(&self) -> bool {
        self.term.is_some() && self.registered.is_none()
    }

    const fn take_registration(&mut self) -> Option<MemoryRegion> {
        self.has_stale_key |= self.registered.is_some();
        self.registered.take()
    }
}
