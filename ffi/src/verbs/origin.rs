//! Finds out which release of rdma-core, and which of its providers, this process has loaded.

use super::{Device, Library};
use core::ffi::{CStr, c_void};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// Returns the name of the shared library that contains `address`, without its `lib`.
fn library_name(address: *const c_void) -> Option<String> {
    // SAFETY: `Dl_info` consists of pointers, for which all zeros is valid.
    let mut found: libc::Dl_info = unsafe { core::mem::zeroed() };
    // SAFETY: `dladdr` accepts any address, and only fills `found`, which outlives the call.
    if unsafe { libc::dladdr(address, &raw mut found) } == 0 || found.dli_fname.is_null() {
        return None;
    }
    // SAFETY: the name is a C string that is valid while its library is loaded. The callers hold
    // the `Library` that has loaded it.
    let path = unsafe { CStr::from_ptr(found.dli_fname) };
    // Only the file at the end of the links has the whole version in its name.
    let path = std::fs::canonicalize(OsStr::from_bytes(path.to_bytes())).ok()?;
    Some(path.file_name()?.to_str()?.strip_prefix("lib")?.to_owned())
}

/// The major and minor version in a name such as `ibverbs.so.1.14.44.0`.
fn parse_release(name: &str) -> Option<(u32, u32)> {
    let mut numbers = name.strip_prefix("ibverbs.so.1.")?.split('.').skip(1).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

impl Library {
    /// The major and minor version of rdma-core, if this is a library that names them.
    #[must_use]
    pub fn release(&self) -> Option<(u32, u32)> {
        parse_release(&library_name(self.verbs.ibv_get_device_list as *const c_void)?)
    }
}

impl Device {
    /// The name of the user space driver that posts this device's requests, such as `mlx5` or
    /// `rxe`. A device that is part of this program has the name of its transport.
    #[must_use]
    pub fn provider(&self) -> String {
        let poll = self.inner.ops().poll_cq;
        let name = poll.and_then(|poll| library_name(poll as *const c_void));
        let name = name.as_deref().unwrap_or(self.inner.library.transport_name());
        name.split(['-', '.']).next().unwrap_or(name).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_follows_the_interface_version() {
        assert_eq!(parse_release("ibverbs.so.1.14.56.1"), Some((56, 1)));
        assert_eq!(parse_release("ibverbs.so.1"), None);
    }

    #[test]
    fn library_of_a_function_is_found() {
        let name = library_name(libc::getpid as *const c_void);
        assert!(name.as_ref().is_some_and(|name| name.starts_with('c')), "{name:?}");
    }
}
