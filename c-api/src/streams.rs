//! The writer and reader that we pass to callbacks.
//!
//! Both remember their first error, which fails the callback even if it returns 0. Otherwise one
//! unchecked return value could turn a truncated checkpoint into a valid one.

use crate::arguments::{buffer, bytes, output, required};
use crate::error::{Access, Code, Result, entry, fallible, fallible_with};
use std::ffi::{c_int, c_void};
use std::io::{self, Read, Write};
use std::mem::MaybeUninit;

/// Where a callback writes its output. It is valid only during that callback.
pub struct Writer<'a> {
    output: &'a mut dyn Write,
    error: FirstError,
}

/// The checkpoint that a `restore` callback reads. It is valid only during that callback.
pub struct Reader<'a> {
    input: &'a mut dyn Read,
    error: FirstError,
}

#[derive(Default)]
struct FirstError(Option<io::Error>);

impl FirstError {
    fn record(&mut self, operation: impl FnOnce() -> Result<()>) -> Result<()> {
        operation().inspect_err(|error| {
            self.0.get_or_insert_with(|| io::Error::other(error.message.to_string_lossy()));
        })
    }
}

/// Calls the callback `name` with a writer to `output`.
#[inline]
pub(crate) fn writing(
    access: Access,
    name: &str,
    output: &mut dyn Write,
    call: impl FnOnce(&mut Writer) -> c_int,
) -> io::Result<()> {
    let mut writer = Writer { output, error: FirstError::default() };
    let outcome = fallible_with(access, name, || call(&mut writer));
    writer.error.0.map_or(outcome, Err)
}

/// Calls the callback `name` with a reader of `input`.
pub(crate) fn reading(
    name: &str,
    input: &mut dyn Read,
    call: impl FnOnce(&mut Reader) -> c_int,
) -> io::Result<()> {
    let mut reader = Reader { input, error: FirstError::default() };
    let outcome = fallible(name, || call(&mut reader));
    reader.error.0.map_or(outcome, Err)
}

/// Appends `size` bytes. If this fails, so does the callback, whatever it returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_write(
    writer: Option<&mut Writer>,
    data: *const c_void,
    size: usize,
) -> Code {
    entry(|| {
        let Writer { output, error } = required(writer, "writer")?;
        // SAFETY: the caller passes `size` readable bytes or NULL.
        error.record(|| Ok(output.write_all(unsafe { bytes(data, size, "data") }?)?))
    })
}

/// Reads up to `size` bytes, and stores their number in `count`. That is less than `size` only at
/// the end of the checkpoint. If this fails, so does the callback, whatever it returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_read(
    reader: Option<&mut Reader>,
    data: *mut c_void,
    size: usize,
    count: Option<&mut MaybeUninit<usize>>,
) -> Code {
    entry(|| {
        let Reader { input, error } = required(reader, "reader")?;
        error.record(|| {
            let count = output(count, "count")?;
            // SAFETY: the caller passes `size` writable bytes or NULL.
            let data = unsafe { buffer(data.cast::<u8>(), size, "data") }?;
            let mut data = bytes::BufMut::writer(data);
            *count = io::copy(&mut input.take(size as u64), &mut data)? as usize;
            Ok(())
        })
    })
}
