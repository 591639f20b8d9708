//! Shared memory that can change while this process reads it. Peers write to it through the NIC,
//! and other threads and processes through their own handles.
//!
//! We never create references to its bytes, because a Rust reference promises that they won't
//! change. Words are loaded and stored atomically. Anything else has to be copied out before you
//! can look at it.

use bytes::BufMut;
use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use memmap2::{Advice, MmapOptions, MmapRaw};
use rustix::fs::{SealFlags, fcntl_get_seals};
use rustix::thread::futex;
use std::fs::File;
use std::io;
use std::sync::{Arc, RwLock};
use std::time::Duration;

/// Anonymous or file-backed pages that stay mapped until the last handle is dropped.
#[derive(Debug)]
pub struct SharedMemory {
    map: MmapRaw,
    length: usize,
}

impl SharedMemory {
    /// Maps `length` zeroed bytes, starting at a page boundary. A child created by fork(2) does not
    /// inherit them.
    ///
    /// # Errors
    /// Fails if the system is out of memory.
    pub fn new(length: usize) -> io::Result<Arc<Self>> {
        let whole = length.checked_next_multiple_of(size_of::<u64>());
        let whole = whole.filter(|whole| isize::try_from(*whole).is_ok());
        let whole = whole.ok_or(io::ErrorKind::OutOfMemory)?.max(size_of::<u64>());
        let map: MmapRaw = MmapOptions::new().len(whole).map_anon()?.into();
        // Before Linux 5.12, the first store after a fork would give this process a copy of the
        // page, while the device kept using the original page that it had pinned
        // (ibv_fork_init(3)).
        map.advise(Advice::DontFork)?;

        Ok(Arc::new(Self { map, length }))
    }

    /// Maps a file created with memfd_create(2), rounded down to whole words. Other processes may
    /// map the same file.
    ///
    /// # Errors
    /// Fails if the system is out of memory. Fails with `InvalidInput` if the file lacks
    /// `F_SEAL_SHRINK`, because accessing memory past the end of a truncated file would kill the
    /// process.
    pub fn of_file(file: &File) -> io::Result<Arc<Self>> {
        if !fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK)) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "cannot map a shared memory file that could be truncated: it lacks the \
                 F_SEAL_SHRINK seal. Create it with memfd_create and add that seal",
            ));
        }
        let map = MmapRaw::map_raw(file)?;
        let length = map.len() - map.len() % size_of::<u64>();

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
    #[inline]
    pub fn copy_out(&self, offset: usize, into: &mut [u8]) {
        self.check(offset, into.len());
        if !CAN_COPY_RACING {
            return self.copy_words_out(offset, into);
        }
        let from = self.map.as_ptr().wrapping_add(offset);
        // SAFETY: `copy_racing` requires both ranges mapped, and `into` unshared. The source was
        // checked to be within the mapping, which `self` keeps; `into` is an exclusive reference.
        unsafe { copy_racing(from, into.as_mut_ptr(), into.len()) };
    }

    /// As [`SharedMemory::copy_out`], but appends to `into`, without zeroing that memory first.
    ///
    /// # Panics
    /// If the range is out of bounds, or `into` cannot take it.
    #[inline]
    pub fn append_out(&self, offset: usize, length: usize, into: &mut impl BufMut) {
        self.check(offset, length);
        if !CAN_COPY_RACING {
            let mut piece = [0; 4096];
            for start in (0..length).step_by(piece.len()) {
                let piece = &mut piece[..(length - start).min(4096)];
                self.copy_words_out(offset + start, piece);
                into.put_slice(piece);
            }
            return;
        }

        assert!(length <= into.remaining_mut(), "the buffer is too short");
        let mut copied = 0;
        while copied < length {
            let (from, to) = (self.map.as_ptr().wrapping_add(offset + copied), into.chunk_mut());
            let count = to.len().min(length - copied);
            // SAFETY: as in `copy_out`; the target is an exclusive slice of at least this length.
            unsafe { copy_racing(from, to.as_mut_ptr(), count) };
            // SAFETY: this many bytes of the chunk must be initialized. The copy wrote them.
            unsafe { into.advance_mut(count) };
            copied += count;
        }
    }

    /// Copies bytes in. Concurrent reads and writes of the same range are allowed.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn copy_in(&self, offset: usize, from: &[u8]) {
        self.check(offset, from.len());
        let _unmoved = writers(self.address()).read();
        if !CAN_COPY_RACING {
            return self.copy_words_in(offset, from);
        }
        let to = self.map.as_mut_ptr().wrapping_add(offset);
        // SAFETY: `copy_racing` requires both ranges mapped. The target was checked to be within
        // the mapping, which `self` keeps, and `from` is a reference.
        unsafe { copy_racing(from.as_ptr(), to, from.len()) };
    }

    /// Loads a little-endian word with acquire ordering.
    ///
    /// # Panics
    /// If `offset` is not a multiple of 8 or out of bounds.
    #[inline]
    #[must_use]
    pub fn load(&self, offset: usize) -> u64 {
        u64::from_le(self.word(offset).load(Ordering::Acquire))
    }

    /// Stores a little-endian word with release ordering.
    ///
    /// # Panics
    /// If `offset` is not a multiple of 8 or out of bounds.
    pub fn store(&self, offset: usize, word: u64) {
        let _unmoved = writers(self.address()).read();
        self.word(offset).store(word.to_le(), Ordering::Release);
    }

    /// Sleeps until [`SharedMemory::wake`] is called or the timeout expires. Returns immediately if
    /// the low 32 bits of the word at `offset` differ from those of `word`. Spurious wake-ups are
    /// possible. See futex(2).
    ///
    /// # Panics
    /// Panics if `offset` is out of bounds or not a multiple of 8.
    pub fn sleep_while(&self, offset: usize, word: u64, timeout: Option<Duration>) {
        let timeout = timeout.and_then(|timeout| timeout.try_into().ok());
        let low = (word as u32).to_le();
        // Every possible error is a valid reason to return.
        let _ = futex::wait(self.futex(offset), futex::Flags::empty(), low, timeout.as_ref());
    }

    /// Wakes one thread, in any process, that is sleeping on the word at `offset`.
    ///
    /// # Panics
    /// Panics if `offset` is out of bounds or not a multiple of 8.
    pub fn wake(&self, offset: usize) {
        // It fails only for an invalid address.
        let _ = futex::wake(self.futex(offset), futex::Flags::empty(), 1);
    }

    /// Returns the first half of a word. Only the kernel may access it through this reference.
    fn futex(&self, offset: usize) -> &AtomicU32 {
        // SAFETY: `from_ptr` requires aligned memory that is valid as long as the reference, and no
        // racing atomic accesses of another size. It is half of a word that `self` keeps. The
        // callers only pass its address to the kernel.
        unsafe { AtomicU32::from_ptr(self.word(offset).as_ptr().cast()) }
    }

    /// Implements [`SharedMemory::copy_out`] with whole atomic words, because atomic accesses of
    /// different sizes must not race.
    fn copy_words_out(&self, mut offset: usize, mut into: &mut [u8]) {
        while !into.is_empty() {
            let bytes = self.words()[offset / 8].load(Ordering::Relaxed).to_ne_bytes();
            let length = into.len().min(8 - offset % 8);
            let (part, rest) = into.split_at_mut(length);
            part.copy_from_slice(&bytes[offset % 8..][..length]);
            offset += length;
            into = rest;
        }
    }

    /// Implements [`SharedMemory::copy_in`] with whole atomic words. When it writes part of a word,
    /// it preserves concurrent stores to the rest.
    fn copy_words_in(&self, mut offset: usize, mut from: &[u8]) {
        while !from.is_empty() {
            let word = &self.words()[offset / 8];
            let (part, rest) = from.split_at(from.len().min(8 - offset % 8));
            match part.try_into() {
                Ok(whole) => word.store(u64::from_ne_bytes(whole), Ordering::Relaxed),
                Err(_) => drop(word.update(Ordering::Relaxed, Ordering::Relaxed, |old| {
                    let mut bytes = old.to_ne_bytes();
                    bytes[offset % 8..][..part.len()].copy_from_slice(part);
                    u64::from_ne_bytes(bytes)
                })),
            }
            offset += part.len();
            from = rest;
        }
    }

    #[inline]
    fn word(&self, offset: usize) -> &AtomicU64 {
        match self.words().get(offset / 8) {
            Some(word) if offset.is_multiple_of(8) && offset + 8 <= self.length => word,
            _ => self.reject(offset, size_of::<u64>()),
        }
    }

    #[inline]
    fn words(&self) -> &[AtomicU64] {
        // SAFETY: `from_raw_parts` requires aligned, initialized memory that is valid as long as
        // the slice, and changed only through atomics. The mapping starts at a page, has whole
        // words, and `self` keeps it. Every other access is made by a device or by `copy_racing`.
        unsafe { core::slice::from_raw_parts(self.map.as_ptr().cast(), self.map.len() / 8) }
    }

    #[inline]
    fn check(&self, offset: usize, length: usize) {
        if offset.checked_add(length).is_none_or(|end| end > self.length) {
            self.reject(offset, length);
        }
    }

    #[cold]
    fn reject(&self, offset: usize, length: usize) -> ! {
        panic!(
            "the access to {length} bytes at offset {offset} is unaligned or out of bounds (the \
             memory has {} bytes)",
            self.length
        )
    }
}

/// Returns the lock that this process's writers hold in shared mode while they write to the memory
/// at `address`. The shared memory device takes it exclusively while it moves that memory to new
/// pages, since a concurrent store would be lost. The device only knows addresses, so the locks are
/// looked up by address and shared between mappings.
pub(crate) fn writers(address: u64) -> &'static RwLock<()> {
    #[repr(align(64))]
    struct Line(RwLock<()>);
    static LOCKS: [Line; 61] = [const { Line(RwLock::new(())) }; 61];
    &LOCKS[(address % 61) as usize].0
}

/// Whether this architecture has [`copy_racing`].
pub const CAN_COPY_RACING: bool = cfg!(any(target_arch = "x86_64", target_arch = "aarch64"));

/// Up to this length, a loop beats the startup cost of `rep movsb`. The loop copies backwards, so
/// that a record's first word, which the reader polls, arrives last.
#[cfg(all(target_arch = "x86_64", not(address_sanitizer)))]
const SHORT_COPY_BYTES_MAX: usize = 512;

/// Copies bytes the way a device would, while other threads or devices may be accessing either
/// side.
///
/// Rust has no such operation: ordinary accesses must not race, and racing atomic accesses must all
/// have the same size. We therefore use assembly, which is opaque to the compiler. The result is
/// one that relaxed loads and read-modify-writes of whole words could also have produced.
///
/// # Panics
/// Panics if [`CAN_COPY_RACING`] is false.
///
/// # Safety
/// `from` must be valid for reads and `to` for writes of `length` bytes, and the two must not
/// overlap. A side that is not shared memory must not be accessed concurrently.
#[inline]
pub unsafe fn copy_racing(from: *const u8, to: *mut u8, length: usize) {
    // AddressSanitizer does not see into assembly.
    #[cfg(address_sanitizer)]
    // SAFETY: the caller promises both ranges. The race is accepted in this build, which tests run.
    return unsafe { core::ptr::copy(from, to, length) };

    #[cfg(all(target_arch = "x86_64", not(address_sanitizer)))]
    if (32..=SHORT_COPY_BYTES_MAX).contains(&length) {
        // SAFETY: the loop reads and writes 32 bytes at the offsets `length - 32`, `length - 64`
        // and so on while these are positive, and then at 0. All lie within `length` bytes, which
        // are valid by the caller's promise. SSE2 is part of x86-64. Only the named registers and
        // the flags change.
        return unsafe {
            core::arch::asm!(
                "sub {at}, 32",
                "jbe 3f",
                "2: movups {high}, [{from} + {at} + 16]",
                "movups {low}, [{from} + {at}]",
                "movups [{to} + {at} + 16], {high}",
                "movups [{to} + {at}], {low}",
                "sub {at}, 32",
                "ja 2b",
                "3: movups {high}, [{from} + 16]",
                "movups {low}, [{from}]",
                "movups [{to} + 16], {high}",
                "movups [{to}], {low}",
                at = inout(reg) length => _,
                from = in(reg) from,
                to = in(reg) to,
                high = out(xmm_reg) _,
                low = out(xmm_reg) _,
                options(nostack),
            );
        };
    }

    #[cfg(all(target_arch = "x86_64", not(address_sanitizer)))]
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

    #[cfg(all(target_arch = "aarch64", not(address_sanitizer)))]
    // SAFETY: the three loops copy 32, 8 and 1 bytes at a time, each only while that many remain of
    // `length`, for which the caller promises both ranges. Normal memory permits unaligned
    // accesses. Only the named registers and the flags change.
    unsafe {
        core::arch::asm!(
            "2: cmp {length}, #32",
            "b.lo 3f",
            "ldp {low:q}, {high:q}, [{from}], #32",
            "stp {low:q}, {high:q}, [{to}], #32",
            "sub {length}, {length}, #32",
            "b 2b",
            "3: cmp {length}, #8",
            "b.lo 4f",
            "ldr {word}, [{from}], #8",
            "str {word}, [{to}], #8",
            "sub {length}, {length}, #8",
            "b 3b",
            "4: cbz {length}, 5f",
            "ldrb {word:w}, [{from}], #1",
            "strb {word:w}, [{to}], #1",
            "sub {length}, {length}, #1",
            "b 4b",
            "5:",
            length = inout(reg) length => _,
            from = inout(reg) from => _,
            to = inout(reg) to => _,
            word = out(reg) _,
            low = out(vreg) _,
            high = out(vreg) _,
            options(nostack),
        );
    }

    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    panic!(
        "cannot copy {length} bytes from {from:?} to {to:?}: `copy_racing` is not implemented for \
         this architecture"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests the copy routines that other architectures use.
    #[test]
    fn copies_by_words_change_only_their_range() {
        let memory = SharedMemory::new(29).expect("memory");
        for (offset, length) in
            (0..=29).flat_map(|at| (0..=29 - at).map(move |length| (at, length)))
        {
            let mut expected = [0xaa; 29];
            memory.copy_in(0, &expected);
            let bytes: Vec<u8> = (0..length as u8).collect();
            memory.copy_words_in(offset, &bytes);
            expected[offset..][..length].copy_from_slice(&bytes);

            let mut found = [0; 29];
            memory.copy_out(0, &mut found);
            assert_eq!(found, expected);
            memory.copy_words_out(offset, &mut found[..length]);
            assert_eq!(found[..length], bytes);
        }
    }

    #[test]
    fn copies_of_every_short_length_change_only_their_range() {
        let memory = SharedMemory::new(640).unwrap();
        for (offset, length) in (33..36).flat_map(|at| (0..560).map(move |length| (at, length))) {
            let mut expected = [0xaa; 640];
            memory.copy_in(0, &expected);
            expected[offset..][..length].fill_with(|| fastrand::u8(..));
            memory.copy_in(offset, &expected[offset..][..length]);

            let mut found = [0; 640];
            memory.copy_words_out(0, &mut found);
            assert_eq!(found, expected, "{length} bytes in");
            found.fill(0xaa);
            memory.copy_out(offset, &mut found[offset..][..length]);
            assert_eq!(found, expected, "{length} bytes out");
            let mut appended = bytes::BytesMut::from(&expected[..offset]);
            memory.append_out(offset, length, &mut appended);
            assert_eq!(appended, expected[..offset + length], "{length} bytes appended");
        }
    }

    #[test]
    fn a_child_process_does_not_share_the_pages() {
        let memory = SharedMemory::new(4096).unwrap();
        let mappings = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let contains_memory = |line: &str| {
            let (start, end) = line.split(' ').next()?.split_once('-')?;
            let [start, end] = [start, end].map(|text| u64::from_str_radix(text, 16).ok());
            Some((start?..end?).contains(&memory.address()))
        };
        let mut lines = mappings.lines().skip_while(|line| contains_memory(line) != Some(true));
        let flags = lines.find(|line| line.starts_with("VmFlags:")).unwrap();
        assert!(flags.contains(" dc"), "{flags}");
    }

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
    fn two_mappings_of_a_sealed_file_share_words_and_wake_each_other() {
        use rustix::fs::{MemfdFlags, fcntl_add_seals, memfd_create};
        let file = File::from(memfd_create("test", MemfdFlags::ALLOW_SEALING).unwrap());
        file.set_len(100).unwrap();
        assert_eq!(SharedMemory::of_file(&file).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        fcntl_add_seals(&file, SealFlags::SHRINK).unwrap();
        let [own, other] = [(); 2].map(|()| SharedMemory::of_file(&file).unwrap());
        assert_eq!(own.len(), 96);

        own.sleep_while(8, 1, None);
        own.sleep_while(8, 0, Some(Duration::from_millis(1)));
        let sleeper = std::thread::spawn(move || other.sleep_while(8, 0, None));
        while !sleeper.is_finished() {
            own.wake(8);
            std::thread::yield_now();
        }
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
