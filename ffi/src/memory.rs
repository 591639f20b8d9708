//! Shared memory that changes while this process reads it: peers write it through their network
//! card, other threads through their own handles.
//!
//! There is no reference to its bytes, because a reference promises that they do not change. Words
//! are loaded and stored as atomics; everything else is copied out first and inspected afterwards.

use core::sync::atomic::{AtomicU64, Ordering};
use memmap2::{MmapOptions, MmapRaw};
use std::io;
use std::sync::Arc;

/// Zeroed pages of this process, mapped until the last handle is dropped.
#[derive(Debug)]
pub struct SharedMemory {
    map: MmapRaw,
    length: usize,
}

impl SharedMemory {
    /// Maps `length` zeroed bytes, starting at a page boundary.
    ///
    /// # Errors
    /// Out of memory.
    pub fn new(length: usize) -> io::Result<Arc<Self>> {
        let whole = length.checked_next_multiple_of(size_of::<u64>());
        let whole = whole.filter(|whole| isize::try_from(*whole).is_ok());
        let whole = whole.ok_or(io::ErrorKind::OutOfMemory)?.max(size_of::<u64>());
        let map = MmapOptions::new().len(whole).map_anon()?.into();

        Ok(Arc::new(Self { map, length }))
    }

    /// Length in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.length
    }

    /// Whether the length is 0.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The virtual address, for registration with a device.
    #[must_use]
    pub fn address(&self) -> u64 {
        self.map.as_mut_ptr().expose_provenance() as u64
    }

    /// Copies bytes out. The result may mix the contents before and after a concurrent write.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn copy_out(&self, offset: usize, into: &mut [u8]) {
        self.check(offset, into.len());
        let from = self.map.as_ptr().wrapping_add(offset);
        // SAFETY: `copy_racing` requires both ranges mapped, and `into` unshared. The source was
        // checked to be within the mapping, which `self` keeps; `into` is an exclusive reference.
        unsafe { copy_racing(from, into.as_mut_ptr(), into.len()) };
    }

    /// Copies bytes in. Concurrent reads and writes of the same range are allowed.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn copy_in(&self, offset: usize, from: &[u8]) {
        self.check(offset, from.len());
        let to = self.map.as_mut_ptr().wrapping_add(offset);
        // SAFETY: `copy_racing` requires both ranges mapped. The target was checked to be within
        // the mapping, which `self` keeps, and `from` is a reference.
        unsafe { copy_racing(from.as_ptr(), to, from.len()) };
    }

    /// Loads a little-endian word with acquire ordering.
    ///
    /// # Panics
    /// If `offset` is not a multiple of 8 or out of bounds.
    #[must_use]
    pub fn load(&self, offset: usize) -> u64 {
        u64::from_le(self.word(offset).load(Ordering::Acquire))
    }

    /// Stores a little-endian word with release ordering.
    ///
    /// # Panics
    /// If `offset` is not a multiple of 8 or out of bounds.
    pub fn store(&self, offset: usize, word: u64) {
        self.word(offset).store(word.to_le(), Ordering::Release);
    }

    fn word(&self, offset: usize) -> &AtomicU64 {
        assert!(offset.is_multiple_of(8), "offset {offset} is not a multiple of 8");
        self.check(offset, size_of::<u64>());
        let at = self.map.as_mut_ptr().wrapping_add(offset).cast::<u64>();
        // SAFETY: `from_ptr` requires an aligned pointer that is valid for as long as the
        // reference, and no concurrent non-atomic access. The word is within the mapping, which
        // `self` keeps and which starts at a page; every other access of this type is either atomic
        // or by `copy_racing`, which is opaque to the compiler.
        unsafe { AtomicU64::from_ptr(at) }
    }

    fn check(&self, offset: usize, length: usize) {
        let end = offset.checked_add(length);
        assert!(
            end.is_some_and(|end| end <= self.length),
            "{length} bytes at {offset} of {}",
            self.length
        );
    }
}

/// Copies bytes while other threads or devices may access either side.
///
/// On x86-64 it is one instruction that the compiler cannot look into, equivalent to relaxed loads
/// and stores of single bytes. Elsewhere, and under Miri, it is those loads and stores.
///
/// # Safety
/// `from` is valid for reads and `to` for writes of `length` bytes, and they do not overlap. A side
/// that is not shared memory is not accessed concurrently.
pub unsafe fn copy_racing(from: *const u8, to: *mut u8, length: usize) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: `rep movsb` reads `length` bytes from rsi and writes them to rdi, both valid by the
    // caller's promise. The calling convention keeps the direction flag clear. Only these three
    // registers change.
    unsafe {
        core::arch::asm!(
            "rep movsb",
            inout("rcx") length => _,
            inout("rsi") from => _,
            inout("rdi") to => _,
            options(nostack, preserves_flags),
        );
    }

    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    for at in 0..length {
        use core::sync::atomic::AtomicU8;
        // SAFETY: the caller promises `length` readable bytes, and `at` is below; a byte is
        // aligned.
        let source = unsafe { AtomicU8::from_ptr(from.wrapping_add(at).cast_mut()) };
        // SAFETY: the caller promises `length` writable bytes, and `at` is below; a byte is
        // aligned.
        let target = unsafe { AtomicU8::from_ptr(to.wrapping_add(at)) };
        target.store(source.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_and_words_round_trip() {
        let memory = SharedMemory::new(100).unwrap();
        assert_eq!((memory.len(), memory.address() % 4096), (100, 0));

        memory.copy_in(3, b"quorate");
        let mut out = [0; 9];
        memory.copy_out(2, &mut out);
        assert_eq!(&out, b"\0quorate\0");

        memory.store(88, 0x1122_3344_5566_7788);
        memory.copy_out(88, &mut out);
        assert_eq!(out[..8], 0x1122_3344_5566_7788u64.to_le_bytes());
        assert_eq!(memory.load(88), 0x1122_3344_5566_7788);
    }

    #[test]
    fn out_of_bounds_and_unaligned_accesses_panic() {
        let memory = SharedMemory::new(100).unwrap();
        for offset in [93, 100, usize::MAX - 3] {
            let result = std::panic::catch_unwind(|| memory.copy_out(offset, &mut [0; 8]));
            assert!(result.is_err(), "{offset}");
        }
        assert!(std::panic::catch_unwind(|| memory.load(96)).is_err(), "beyond the end");
        assert!(std::panic::catch_unwind(|| memory.load(4)).is_err(), "unaligned");
        assert!(SharedMemory::new(usize::MAX).is_err());
    }

    #[test]
    fn a_word_is_never_torn() {
        let memory = SharedMemory::new(64).unwrap();
        let writer = Arc::clone(&memory);
        let thread = std::thread::spawn(move || {
            for round in 1..20_000u64 {
                writer.store(8, round * 0x0001_0001_0001_0001);
            }
        });

        let mut last = 0;
        while last < 19_999 {
            let word = memory.load(8);
            assert_eq!(word % 0x0001_0001_0001_0001, 0, "torn");
            assert!(word / 0x0001_0001_0001_0001 >= last, "backwards");
            last = word / 0x0001_0001_0001_0001;
        }
        thread.join().unwrap();
    }
}
