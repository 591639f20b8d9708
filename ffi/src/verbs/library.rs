//! Loads libibverbs and librdmacm at run time.

use super::{Device, VerbsError};
use crate::sys::cm::Cm;
use crate::sys::verbs::{Verbs, ibv_device, ibv_transport_type};
use core::ffi::CStr;
use core::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

const LIBIBVERBS: &str = "libibverbs.so.1";
const LIBRDMACM: &str = "librdmacm.so.1";

/// The function tables of libibverbs and librdmacm, or of a device written in Rust.
#[derive(Clone)]
pub struct Library {
    pub(super) verbs: Arc<Verbs>,
    pub(super) cm: Arc<Cm>,
    transport_name: &'static str,
}

impl fmt::Debug for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Library").finish_non_exhaustive()
    }
}

impl Library {
    /// Loads libibverbs and librdmacm.
    ///
    /// # Errors
    /// Returns [`VerbsError::NoLibrary`] if either is not installed, or lacks a function that
    /// rdma-core 44 has.
    pub fn load() -> Result<Self, VerbsError> {
        // SAFETY: `Verbs::new` requires that the file is the library that the declarations were
        // made for. libibverbs has kept its name and version 1 since 2006, and all symbols are
        // resolved at once with their default versions.
        let verbs = unsafe { Verbs::new(LIBIBVERBS) }.map_err(no_library(LIBIBVERBS))?;
        // SAFETY: `Cm::load` requires the same of librdmacm, which has kept its name as long.
        let cm = unsafe { Cm::load(LIBRDMACM) }.map_err(no_library(LIBRDMACM))?;
        Ok(Self::from_tables(verbs, cm, "rdma"))
    }

    pub(crate) fn from_tables(verbs: Verbs, cm: Cm, transport_name: &'static str) -> Self {
        Self { verbs: Arc::new(verbs), cm: Arc::new(cm), transport_name }
    }

    /// The name of the transport that this library provides: `rdma`, or `shm` for shared memory.
    #[must_use]
    pub const fn transport_name(&self) -> &'static str {
        self.transport_name
    }

    /// The names of all devices.
    ///
    /// # Errors
    /// [`VerbsError::NoDevice`] if there are none.
    pub fn device_names(&self) -> Result<Vec<String>, VerbsError> {
        let list = DeviceList::new(self)?;
        Ok((0..list.count).map(|index| list.name(index)).collect())
    }

    /// Opens a device by its name.
    ///
    /// # Errors
    /// [`VerbsError::UnknownDevice`] or [`VerbsError::Open`].
    pub fn open(&self, name: &str) -> Result<Device, VerbsError> {
        let list = DeviceList::new(self)?;
        let found = (0..list.count).find(|index| list.name(*index) == name);
        let Some(index) = found else {
            let present = (0..list.count).map(|index| list.name(index)).collect();
            return Err(VerbsError::UnknownDevice { asked: name.to_owned(), present });
        };

        let device = list.device(index);
        // SAFETY: the entry is valid until the list is freed; `list` owns it.
        let transport = unsafe { (*device).transport_type };
        // SAFETY: `ibv_open_device` requires an entry of a list that is not freed yet; `list` owns
        // it.
        let context = unsafe { (self.verbs.ibv_open_device)(device) };
        if context.is_null() {
            let source = io::Error::last_os_error();
            let error = VerbsError::Open { device: name.to_owned(), source };
            return Err(VerbsError::of_missing_files(Path::new("/"), error));
        }

        // We can free the list now, because an open device keeps what it needs
        // (ibv_get_device_list(3)).
        let is_iwarp = transport == ibv_transport_type::IBV_TRANSPORT_IWARP;
        Device::new(self.clone(), context, name.to_owned(), is_iwarp)
    }
}

fn no_library(library: &'static str) -> impl Fn(libloading::Error) -> VerbsError {
    move |error| {
        // The error itself only says "dlopen failed". Its source is the loader's message.
        let cause = std::error::Error::source(&error);
        let why = cause.map_or_else(|| error.to_string(), ToString::to_string);
        VerbsError::NoLibrary { library, why }
    }
}

fn no_device(why: String) -> VerbsError {
    VerbsError::of_missing_files(Path::new("/"), VerbsError::NoDevice { why })
}

struct DeviceList<'l> {
    library: &'l Library,
    list: *mut *mut ibv_device,
    count: usize,
}

impl<'l> DeviceList<'l> {
    fn new(library: &'l Library) -> Result<Self, VerbsError> {
        let mut count = 0;
        // SAFETY: `ibv_get_device_list` requires a valid pointer to a number, which `count` is.
        let list = unsafe { (library.verbs.ibv_get_device_list)(&raw mut count) };
        if list.is_null() {
            let error = io::Error::last_os_error();
            return Err(no_device(error.to_string()));
        }

        let count = usize::try_from(count).unwrap_or(0);
        let list = Self { library, list, count };
        if count == 0 {
            return Err(no_device("libibverbs lists no devices".into()));
        }
        Ok(list)
    }

    fn device(&self, index: usize) -> *mut ibv_device {
        assert!(
            index < self.count,
            "device index {index} is out of range for a list of {}",
            self.count
        );
        let at = self.list.wrapping_add(index);
        // SAFETY: the list has `count` entries until it is freed, which happens when `self` drops.
        unsafe { at.read() }
    }

    fn name(&self, index: usize) -> String {
        // SAFETY: `ibv_get_device_name` requires a device of a list that is not freed yet.
        let name = unsafe { (self.library.verbs.ibv_get_device_name)(self.device(index)) };
        // SAFETY: it returns a C string that is valid as long as the device's entry in the list.
        let name = unsafe { CStr::from_ptr(name) };
        name.to_string_lossy().into_owned()
    }
}

impl Drop for DeviceList<'_> {
    fn drop(&mut self) {
        // SAFETY: the list came from `ibv_get_device_list` and is freed only here.
        unsafe { (self.library.verbs.ibv_free_device_list)(self.list) };
    }
}
