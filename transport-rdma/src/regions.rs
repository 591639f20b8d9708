//! This replica's regions, and who may write to them. A region is registered with the device
//! separately for each peer, so that we can fence one peer without affecting the others.

use quorate_consensus::NodeId;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{MemoryRegion, Remote, VerbsError};
use quorate_transport::region::{LentMemory, REGION_BYTES_MAX};
use quorate_transport::{RegionError, RegionId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// With up to this many regions we use a linear scan. With more, we use the map.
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
    /// Finds the grant for `region` in `grants`, which must be sorted by region. A host that runs
    /// many shards has thousands of grants.
    #[inline]
    pub(crate) fn find(grants: &[Self], region: RegionId) -> Option<&Self> {
        grants.binary_search_by_key(&region, |grant| grant.region).ok().map(|at| &grants[at])
    }

    /// Returns the remote address for a write at `offset`. The peer's device checks the bounds.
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

/// One peer's access to a region.
#[derive(Debug)]
struct Right {
    peer: NodeId,
    /// `None` if the peer has no grant.
    term: Option<Term>,
    /// The grant's registration with the device, once it exists. Deregistering it fences the peer.
    registered: Option<MemoryRegion>,
    /// Whether a registration was removed in this epoch. If so, the peer may still have its key.
    has_stale_key: bool,
    /// Set by the first grant for an epoch. From then on, connection offers leave out any lasting
    /// grant, so that the caller can replace it before the peer gets to use it.
    by_epoch: bool,
    revoked: Revoked,
}

/// How long a grant lasts unless it is revoked.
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

/// The errors from failed attempts to fence one peer.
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
    /// The caller may still grant the region, or its registration is in progress.
    Undecided,
}

/// Why revoking a grant failed.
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
            return Err(refuse(format!("a memory region can be at most {REGION_BYTES_MAX} bytes")));
        }

        let memory = SharedMemory::new(length).map_err(|error| refuse(error.to_string()))?;
        let entry = Region { memory: Arc::clone(&memory), rights: Vec::new() };
        self.regions.insert(region, entry);
        let index = self.memories.partition_point(|(id, _)| *id < region);
        self.memories.insert(index, (region, Arc::clone(&memory)));
        Ok(memory)
    }

    /// Removes a region, after revoking any remaining grants.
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

    /// Returns the regions that are granted to this peer but not yet registered for it.
    pub(crate) fn unregistered(&self, peer: NodeId) -> Vec<(RegionId, Arc<SharedMemory>)> {
        let regions = self.regions.iter();
        regions
            .filter(|(_, entry)| entry.right(peer).is_some_and(Right::awaits_registration))
            .map(|(region, entry)| (*region, Arc::clone(&entry.memory)))
            .collect()
    }

    /// Attaches a finished registration to its grant. Hands the registration back if the grant has
    /// ended or the region's memory has been replaced in the meantime.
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

    /// Whether a registration in progress could be given a key that the peer still has from an
    /// earlier registration.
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

    /// Like [`Regions::grant`], but the grant only lasts until [`Regions::end_epoch`]. If it
    /// replaces a lasting grant, this returns the old registration, which the caller must
    /// deregister.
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

    /// Fences the peer. If this succeeds, none of its writes can land in the region any more.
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

    /// Ends all of this peer's grants for the current epoch. If one fails, the others are still
    /// ended, and the first error is returned.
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

    /// Removes and returns the registrations on a device that was lost, or that their peer has
    /// left. Their keys are useless to later connections, which belong to another protection
    /// domain.
    pub(crate) fn take_registrations(
        &mut self,
        is_stale: impl Fn(NodeId, &MemoryRegion) -> bool,
    ) -> Vec<MemoryRegion> {
        let rights = self.regions.values_mut().flat_map(|entry| &mut entry.rights);
        rights.filter_map(|right| right.registered.take_if(|it| is_stale(right.peer, it))).collect()
    }

    /// The grants to include in a connection offer.
    pub(crate) fn offered(&self, peer: NodeId) -> Vec<Grant> {
        let offer = |(region, entry): (&RegionId, &Region)| {
            let right = entry.right(peer).filter(|right| !right.by_epoch)?;
            Some(Grant::new(*region, right.registered.as_ref()?))
        };
        self.regions.iter().filter_map(offer).collect()
    }

    /// Whether this peer's completed writes can count as votes. If not, the worst a late write can
    /// do is corrupt records and rows, which are protected by checksums.
    pub(crate) fn relies_on_fence(&self, peer: NodeId) -> bool {
        self.granted_by_epoch(peer).next().is_some()
    }

    /// Returns the regions that are granted to this peer one epoch at a time.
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
        // A replica has two regions per peer, so a scan is fastest. With shards there can be
        // thousands.
        if self.memories.len() <= SCANNED_MAX
            && let Some((_, memory)) = self.memories.iter().find(|(id, _)| *id == region)
        {
            return memory;
        }
        self.search_memory(region)
    }

    #[cold]
    fn search_memory(&self, region: RegionId) -> &SharedMemory {
        &self
            .regions
            .get(&region)
            .expect("the caller only reads regions that it has registered")
            .memory
    }

    /// Records that one of the peer's memory regions could not be deregistered.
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
    /// Panics if one of the peer's memory regions could not be deregistered either, and the peer's
    /// completed writes can count as votes. The peer can then still write to our memory, so a
    /// replica that relies on the fence must not continue.
    pub(crate) fn pair_not_destroyed(&mut self, peer: NodeId, error: &VerbsError) {
        let failed = self.unfenced.entry(peer).or_default();
        failed.pair = Some(error.to_string());
        self.panic_if_no_fence_held(peer);
    }

    /// Allows RDMA again for peers that we failed to fence. Call this after closing all devices,
    /// because the old keys are invalid in a new protection domain.
    pub(crate) fn forget_failed_fences(&mut self) {
        self.unfenced.clear();
    }

    fn panic_if_no_fence_held(&self, peer: NodeId) {
        if self.relies_on_fence(peer)
            && let Some(FailedFences { region: Some(region), pair: Some(pair) }) =
                self.unfenced.get(&peer)
        {
            panic!(
                "cannot fence replica {peer}, which can still write to this replica's memory. The \
                 RDMA driver failed to deregister the memory ({region}) and to destroy the \
                 connection ({pair}). Restart this replica, because the kernel releases both when \
                 the process exits"
            );
        }
    }

    /// Returns why this peer must not get another RDMA connection, if that is the case.
    pub(crate) fn unfenced(&self, peer: NodeId) -> Option<String> {
        let error = self.unfenced.get(&peer)?.region.as_ref()?;
        Some(format!(
            "RDMA to this peer is disabled until this replica restarts, because the peer's write \
             access could not be revoked: {error}"
        ))
    }
}

impl Region {
    fn right(&self, peer: NodeId) -> Option<&Right> {
        self.rights.iter().find(|right| right.peer == peer)
    }

    /// Returns a peer's access record, creating it if necessary.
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
