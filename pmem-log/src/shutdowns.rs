//! The unsafe shutdown count of persistent memory.
//!
//! At a power failure, the platform must drain the memory controller's write queue. If it fails to,
//! stores that we have flushed and acknowledged are lost, and the only evidence is a counter in the
//! DIMM (libpmem2_unsafe_shutdown(7)). Like libpmem2, we read the counters of all DIMMs in the
//! device's region. The attributes are described in the kernel's `Documentation/ABI/testing`, in
//! `sysfs-bus-nfit` and `sysfs-bus-papr-pmem`.

use quorate_consensus::checksum;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The unsafe shutdown count of the DIMMs that hold a log. If it has changed since the log was last
/// opened, the log may have lost acknowledged writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnsafeShutdowns {
    /// A hash of the DIMMs' IDs. Counts of different DIMMs are not comparable.
    pub dimms: u64,
    /// The sum of their counters.
    pub count: u64,
}

impl UnsafeShutdowns {
    /// Reads the counters behind a block device, given its directory in sysfs. Returns `None` if
    /// the platform exposes none. A counter that exists but cannot be read is an error.
    pub(crate) fn of_device(device: &Path) -> io::Result<Option<Self>> {
        let mut dimms = BTreeSet::new();
        find_dimms(device, &mut dimms)?;

        let mut total: Option<Self> = None;
        for attributes in dimms.iter().flat_map(|dimm| [dimm.join("nfit"), dimm.join("papr")]) {
            let Some(count) = read(&attributes.join("dirty_shutdown"))? else { continue };
            let count: u64 = count.trim().parse().map_err(io::Error::other)?;
            let id = read(&attributes.join("id"))?.unwrap_or_default();

            // Sums do not depend on the numbering of the DIMMs, which can change at a reboot.
            let total = total.get_or_insert(Self { dimms: 0, count: 0 });
            total.dimms = total.dimms.wrapping_add(checksum::of(id.trim().as_bytes()));
            total.count = total.count.wrapping_add(count);
        }
        Ok(total)
    }
}

/// Adds the DIMMs behind a namespace, a partition or a device-mapper volume.
fn find_dimms(device: &Path, dimms: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    let Some(device) = optional(device.canonicalize())? else { return Ok(()) };
    for lower in optional(fs::read_dir(device.join("slaves")))?.into_iter().flatten() {
        find_dimms(&lower?.path(), dimms)?;
    }

    // The device is at ndbusN/regionN/namespaceN.N/block/pmemN, and its DIMMs at ndbusN/nmemN.
    let is_region = |path: &&Path| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"region"))
    };
    let Some(region) = device.ancestors().find(is_region) else { return Ok(()) };
    for index in 0.. {
        let Some(mapping) = read(&region.join(format!("mapping{index}")))? else { break };
        dimms.extend(mapping.split(',').next().map(|dimm| region.with_file_name(dimm)));
    }
    Ok(())
}

fn read(attribute: &Path) -> io::Result<Option<String>> {
    optional(fs::read_to_string(attribute))
}

fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_the_region_are_summed_and_an_invalid_one_is_an_error() {
        let sysfs = tempfile::tempdir().unwrap();
        let path = |name: &str| sysfs.path().join(name);
        let write = |name: &str, text: &str| {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), text).unwrap();
        };
        let partition = path("ndbus0/region1/namespace1.0/block/pmem1/pmem1p1");
        fs::create_dir_all(&partition).unwrap();
        fs::create_dir_all(path("dm-0/slaves")).unwrap();
        std::os::unix::fs::symlink(&partition, path("dm-0/slaves/pmem1p1")).unwrap();
        write("ndbus0/region1/mapping0", "nmem1,0,1073741824,0\n");
        write("ndbus0/region1/mapping1", "nmem2,0,1073741824,1\n");
        let shutdowns = || UnsafeShutdowns::of_device(&partition);
        assert_eq!(shutdowns().unwrap(), None);

        for (dimm, count) in [(0, "100\n"), (1, "2\n"), (2, "3\n")] {
            write(&format!("ndbus0/nmem{dimm}/nfit/dirty_shutdown"), count);
        }
        let before = shutdowns().unwrap();
        assert_eq!(before.unwrap().count, 5);
        assert_eq!(UnsafeShutdowns::of_device(&path("dm-0")).unwrap(), before);

        write("ndbus0/nmem2/nfit/id", "8089-a2-1837-00000bb3\n");
        assert_ne!(shutdowns().unwrap(), before);
        write("ndbus0/nmem2/nfit/dirty_shutdown", "");
        shutdowns().unwrap_err();
    }
}
