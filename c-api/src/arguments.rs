//! Converts C arguments. Pointers to single values arrive as `Option<&T>`, which has the same ABI.

use crate::error::{Error, Result};
use std::ffi::{CStr, CString, c_char, c_void};
use std::mem::MaybeUninit;

pub(crate) fn required<T>(argument: Option<T>, name: &str) -> Result<T> {
    argument.ok_or_else(|| Error::invalid(format!("`{name}` must not be NULL")))
}

/// Checks an output parameter and gives it a defined value, in case the call fails later.
pub(crate) fn output<'a, T: Default>(
    argument: Option<&'a mut MaybeUninit<T>>,
    name: &str,
) -> Result<&'a mut T> {
    Ok(required(argument, name)?.write(T::default()))
}

fn check_array<T>(start: *const T, count: usize, name: &str) -> Result<()> {
    required((!start.is_null()).then_some(()), name)?;
    if count > isize::MAX as usize / size_of::<T>() {
        return Err(Error::invalid(format!(
            "the size of `{name}` is negative or far too large: check the length that you passed \
             with it"
        )));
    }
    Ok(())
}

/// # Safety
/// `data` is NULL, or points to `size` bytes that stay unchanged for `'a`.
pub(crate) unsafe fn bytes<'a>(data: *const c_void, size: usize, name: &str) -> Result<&'a [u8]> {
    if size == 0 {
        return Ok(&[]);
    }
    check_array(data.cast::<u8>(), size, name)?;
    // SAFETY: the pointer is not NULL and the size fits an `isize`. The caller promises the rest.
    Ok(unsafe { std::slice::from_raw_parts(data.cast(), size) })
}

/// # Safety
/// `start` is NULL, or points to space for `count` values that nothing else accesses for `'a`.
pub(crate) unsafe fn buffer<'a, T>(
    start: *mut T,
    count: usize,
    name: &str,
) -> Result<&'a mut [MaybeUninit<T>]> {
    if count == 0 {
        return Ok(&mut []);
    }
    check_array(start, count, name)?;
    // SAFETY: as in `bytes`. The contents may be uninitialized.
    Ok(unsafe { std::slice::from_raw_parts_mut(start.cast(), count) })
}

/// Like [`buffer`], for the results of a poll, which could never succeed without space.
///
/// # Safety
/// As for [`buffer`].
pub(crate) unsafe fn poll_buffer<'a, T>(
    start: *mut T,
    capacity: usize,
    name: &str,
) -> Result<&'a mut [MaybeUninit<T>]> {
    if capacity == 0 {
        return Err(Error::invalid("`capacity` must be at least 1"));
    }
    // SAFETY: the caller has the same obligation.
    unsafe { buffer(start, capacity, name) }
}

/// # Safety
/// `text` is NULL, or points to a NUL-terminated string that stays unchanged for `'a`.
pub(crate) unsafe fn string<'a>(text: *const c_char, name: &str) -> Result<&'a str> {
    check_array(text, 1, name)?;
    // SAFETY: the pointer is not NULL. The caller promises the rest.
    let text = unsafe { CStr::from_ptr(text) };
    text.to_str().map_err(|_| Error::invalid(format!("`{name}` is not valid UTF-8")))
}

pub(crate) fn c_string(text: &str) -> CString {
    CString::new(text.replace('\0', "\\0")).unwrap_or_default()
}
