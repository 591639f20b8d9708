//! Disks whose contents the fuzzer can replace.

pub(crate) use quorate_support::disk::{Disk, Image};

use quorate_pmem_log::Profile;
use quorate_support::disk::{DIRECT, PAGED};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The profiles without a sync thread.
pub(crate) const PROFILES: [Profile; 2] = [DIRECT, PAGED];

/// A disk that holds `image`. It is too small for large areas, so that forged sizes allocate
/// nothing.
pub(crate) fn disk(profile: Profile, image: &Image) -> Arc<Disk> {
    let disk = Disk::holding(profile, image);
    disk.control.area_bytes_max.store(1 << 20, Ordering::Relaxed);
    disk
}
