//! The CPU instructions that make stores to persistent memory durable: cache line write-back,
//! non-temporal stores and the store fence.
//!
//! On x86-64, making a store durable takes two steps. First, either its cache line is written back
//! (`clwb`, `clflushopt` or `clflush`) or the store bypasses the cache (`movnti`, `movntdq`). Then
//! a store fence must follow (Intel SDM volume 1, sections 12.9 and 10.4.6.2). With eADR, the
//! write-back is redundant but harmless. AArch64 has `dc cvap` (to the point of persistence,
//! ARMv8.2) followed by `dsb`. Older cores have only `dc cvac` (to the point of coherency), which
//! guarantees less. Other architectures have no unprivileged instruction for it.
//! [`Instruction::reaches_persistence`] tells you which case applies.
//!
//! These functions are safe to call. They take a slice of atomics, which guarantees that the memory
//! is mapped, and a write-back has no effect that the program can observe.
//!
//! # Why stores bypass the cache
//!
//! Both approaches need one store fence at the end, but non-temporal stores are faster.
//! `store_through` therefore uses them on x86-64, which leaves nothing for a sync to write. We
//! still use write-back for data that another process may have left in the cache, and for AArch64.
//!
//! The table shows nanoseconds per commit including the store fence, on two cores of an AMD EPYC
//! with a memory-mapped tmpfs, as the best of nine interleaved rounds.
//!
//! | bytes | stores + `clwb` | `memcpy` + `clwb` | `movnti` | `movntdq` | AVX-512 |
//! | --- | --- | --- | --- | --- | --- |
//! | 64 | 160 | 159 | 105 | 95 | 95 |
//! | 1024 | 199 | 193 | 173 | 119 | 119 |
//! | 4096 | 320 | 397 | 239 | 190 | 187 |
//! | 65,536 | 4813 | 3168 | 2150 | 1677 | 1645 |
//!
//! Every x86-64 CPU has `movntdq`, and AVX-512 is no faster, so we need only one code path. The
//! cost is that a new record is not in the cache when it is read back. That is rare, because
//! replicas apply entries from memory.

use core::cell::Cell;
use core::fmt;
use core::ops::Range;
use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::OnceLock;

/// Size of a cache line in bytes, on every supported CPU.
pub const LINE_BYTES: usize = 64;

/// Size of an [`AtomicU64`], in bytes.
const WORD_BYTES: usize = size_of::<AtomicU64>();

/// The instruction that writes back cache lines.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Instruction {
    /// `clwb`: write back; the line may stay in the cache.
    Clwb,
    /// `clflushopt`: write back and evict, unordered among lines.
    ClflushOpt,
    /// `clflush`: write back and evict, in order.
    Clflush,
    /// `dc cvap`: clean to the point of persistence.
    DcCvap,
    /// `dc cvac`: clean to the point of coherency, which may not be persistent.
    DcCvac,
    /// No write-back instruction on this architecture. With only a store fence, stores survive a
    /// process crash but not a power failure.
    FenceOnly,
}

impl Instruction {
    /// Whether a write-back followed by a store fence puts data in the persistence domain, on
    /// machines that have one.
    #[must_use]
    pub const fn reaches_persistence(self) -> bool {
        matches!(self, Self::Clwb | Self::ClflushOpt | Self::Clflush | Self::DcCvap)
    }
}

impl fmt::Display for Instruction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Clwb => "clwb",
            Self::ClflushOpt => "clflushopt",
            Self::Clflush => "clflush",
            Self::DcCvap => "dc cvap",
            Self::DcCvac => "dc cvac",
            Self::FenceOnly => "fence only",
        })
    }
}

/// Per-thread counters, for tests that assert how many flushes happen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Calls of [`fence`].
    pub fences: u64,
    /// Cache lines written back.
    pub lines_written_back: u64,
    /// Bytes stored by [`store_through`].
    pub bytes_stored_through: u64,
}

thread_local! {
    static COUNTS: Cell<Counts> = const { Cell::new(Counts {
        fences: 0,
        lines_written_back: 0,
        bytes_stored_through: 0,
    }) };
}

fn count(change: impl FnOnce(&mut Counts)) {
    COUNTS.with(|cell| {
        let mut counts = cell.get();
        change(&mut counts);
        cell.set(counts);
    });
}

/// Returns the calling thread's counters.
#[must_use]
pub fn counts() -> Counts {
    COUNTS.with(Cell::get)
}

/// Returns the best write-back instruction that this CPU supports. Detection runs only once.
pub fn instruction() -> Instruction {
    static FOUND: OnceLock<Instruction> = OnceLock::new();
    *FOUND.get_or_init(machine::detect)
}

/// Stores `bytes` at the start of `memory`, zero-padded to a whole word, and starts writing them
/// back. They are durable after the next [`fence`].
///
/// On x86-64 this uses non-temporal stores, which need no write-back and don't fetch the line they
/// replace. A release store would not order them, so this function ends with its own store fence.
/// On other architectures it uses ordinary stores followed by a write-back.
///
/// # Panics
/// Panics if `memory` is shorter than `bytes`.
pub fn store_through(memory: &[AtomicU64], bytes: &[u8]) {
    let memory = &memory[..bytes.len().div_ceil(WORD_BYTES)];
    count(|counts| counts.bytes_stored_through += bytes.len() as u64);
    machine::store_through(memory, bytes);
}

/// Stores `bytes` like [`store_through`], but leaves them in the cache.
///
/// # Panics
/// If `memory` is shorter than `bytes`.
pub fn store(memory: &[AtomicU64], bytes: &[u8]) {
    let memory = &memory[..bytes.len().div_ceil(WORD_BYTES)];
    let (chunks, rest) = bytes.as_chunks::<WORD_BYTES>();

    for (chunk, word) in chunks.iter().zip(memory) {
        word.store(u64::from_ne_bytes(*chunk), Ordering::Relaxed);
    }

    if let (false, Some(word)) = (rest.is_empty(), memory.last()) {
        word.store(padded(rest), Ordering::Relaxed);
    }
}

/// The last, partial word, padded with zeros.
fn padded(rest: &[u8]) -> u64 {
    let mut word = [0; WORD_BYTES];
    word[..rest.len()].copy_from_slice(rest);
    u64::from_ne_bytes(word)
}

/// Starts the write-back of every cache line that `memory` touches. They are durable after the next
/// [`fence`].
pub fn write_back(memory: &[AtomicU64]) {
    write_back_with(instruction(), memory);
}

/// [`write_back`] for ordinary memory, for benchmarks.
pub fn write_back_bytes(memory: &[u8]) {
    let bounds = memory.as_ptr_range();
    write_back_lines(instruction(), bounds.start as usize..bounds.end as usize);
}

/// Orders all earlier stores, write-backs and non-temporal stores before every later store.
pub fn fence() {
    count(|counts| counts.fences += 1);
    machine::fence();
}

fn write_back_with(instruction: Instruction, memory: &[AtomicU64]) {
    let bounds = memory.as_ptr_range();
    write_back_lines(instruction, bounds.start as usize..bounds.end as usize);
}

/// `addresses` must be the address range of a slice that the caller has borrowed.
fn write_back_lines(instruction: Instruction, addresses: Range<usize>) {
    if addresses.is_empty() {
        return;
    }

    let last = addresses.end - 1;
    let first = addresses.start & !(LINE_BYTES - 1);
    for line in (first..=last).step_by(LINE_BYTES) {
        machine::write_back_line(instruction, line);
    }

    let lines = (last - first) / LINE_BYTES + 1;
    count(|counts| counts.lines_written_back += lines as u64);
}

#[cfg(target_arch = "x86_64")]
mod machine {
    use super::{Instruction, LINE_BYTES, WORD_BYTES, padded};
    use core::arch::asm;
    use core::arch::x86_64::{__cpuid, __cpuid_count, _mm_sfence};
    use core::sync::atomic::AtomicU64;

    /// Words in a cache line.
    const LINE_WORDS: usize = LINE_BYTES / WORD_BYTES;

    /// Stores whole cache lines with four 16-byte stores each, and the unaligned head and tail word
    /// by word. The CPU doesn't fetch a line that is replaced entirely.
    pub(super) fn store_through(memory: &[AtomicU64], bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<WORD_BYTES>();
        let misplaced = memory.as_ptr() as usize % LINE_BYTES / WORD_BYTES;
        let before = ((LINE_WORDS - misplaced) % LINE_WORDS).min(words.len());
        let (head, words) = words.split_at(before);
        let (memory_head, memory) = memory.split_at(before);

        for (word, at) in head.iter().zip(memory_head) {
            stream_word(at, u64::from_ne_bytes(*word));
        }

        let (lines, tail) = words.as_chunks::<LINE_WORDS>();
        let (memory_lines, memory) = memory.split_at(lines.len() * LINE_WORDS);
        for (line, at) in lines.iter().zip(memory_lines.as_chunks::<LINE_WORDS>().0) {
            stream_line(at, line);
        }

        for (word, at) in tail.iter().zip(memory) {
            stream_word(at, u64::from_ne_bytes(*word));
        }

        if let (false, Some(at)) = (rest.is_empty(), memory.last()) {
            stream_word(at, padded(rest));
        }
        // Nothing above can panic or call foreign code, so we always reach this fence.
        fence();
    }

    fn stream_word(at: &AtomicU64, word: u64) {
        let at = at.as_ptr();
        // SAFETY: `movnti` requires 8 writable bytes, which the borrowed atomic guarantees; the
        // aligned store is atomic. It is part of SSE2, which every x86-64 CPU has, and changes no
        // register or flag. Later release stores do not order it, so `store_through` ends with a
        // store fence.
        unsafe {
            asm!("movnti [{}], {}", in(reg) at, in(reg) word, options(nostack, preserves_flags))
        }
    }

    /// `at` must start on a cache line boundary, because `movntdq` requires 16-byte alignment.
    fn stream_line(at: &[AtomicU64; LINE_WORDS], line: &[[u8; WORD_BYTES]; LINE_WORDS]) {
        debug_assert!((at.as_ptr() as usize).is_multiple_of(LINE_BYTES), "unaligned line");
        let to = at.as_ptr();
        let from = line.as_ptr();
        // SAFETY: reads the 64 bytes of `line`, which need no alignment, and writes the 64 bytes of
        // `at`, which all callers align to a cache line. The borrowed atomics guarantee that they
        // are mapped and may change under a shared borrow. Each aligned word of a 16-byte store is
        // written atomically on every CPU with SSE2, which includes all x86-64 CPUs. For the
        // ordering see `stream_word`.
        unsafe {
            asm!(
                "movdqu {a}, [{from}]",
                "movdqu {b}, [{from} + 16]",
                "movdqu {c}, [{from} + 32]",
                "movdqu {d}, [{from} + 48]",
                "movntdq [{to}], {a}",
                "movntdq [{to} + 16], {b}",
                "movntdq [{to} + 32], {c}",
                "movntdq [{to} + 48], {d}",
                from = in(reg) from,
                to = in(reg) to,
                a = out(xmm_reg) _,
                b = out(xmm_reg) _,
                c = out(xmm_reg) _,
                d = out(xmm_reg) _,
                options(nostack, preserves_flags),
            )
        }
    }

    /// CPUID leaf 7, register EBX (Intel SDM volume 2).
    const CLFLUSHOPT: u32 = 1 << 23;
    const CLWB: u32 = 1 << 24;

    pub(super) fn detect() -> Instruction {
        if __cpuid(0).eax < 7 {
            return Instruction::Clflush; // Part of SSE2, which every x86-64 has.
        }

        let features = __cpuid_count(7, 0).ebx;
        if features & CLWB != 0 {
            Instruction::Clwb
        } else if features & CLFLUSHOPT != 0 {
            Instruction::ClflushOpt
        } else {
            Instruction::Clflush
        }
    }

    /// `line` is an address within a line of memory that the caller of this module borrows.
    pub(super) fn write_back_line(instruction: Instruction, line: usize) {
        match instruction {
            Instruction::Clwb => {
                // SAFETY: the instruction requires a mapped address, which the borrowed slice
                // guarantees (a page holds whole lines), and a CPU that supports it, which `detect`
                // has checked. It changes no register, flag or byte of memory.
                unsafe { asm!("clwb [{}]", in(reg) line, options(nostack, preserves_flags)) }
            }
            Instruction::ClflushOpt => {
                // SAFETY: as for `clwb` above.
                unsafe { asm!("clflushopt [{}]", in(reg) line, options(nostack, preserves_flags)) }
            }
            _ => {
                // SAFETY: as for `clwb` above; every x86-64 CPU has `clflush`.
                unsafe { asm!("clflush [{}]", in(reg) line, options(nostack, preserves_flags)) }
            }
        }
    }

    pub(super) fn fence() {
        // SAFETY: `sfence` is part of SSE, which every x86-64 has; it has no operand.
        unsafe { _mm_sfence() }
    }
}

#[cfg(target_arch = "aarch64")]
mod machine {
    use super::{Instruction, instruction, store, write_back_with};
    use core::arch::asm;
    use core::sync::atomic::AtomicU64;

    pub(super) fn detect() -> Instruction {
        match std::arch::is_aarch64_feature_detected!("dpb") {
            true => Instruction::DcCvap,
            false => Instruction::DcCvac,
        }
    }

    pub(super) fn store_through(memory: &[AtomicU64], bytes: &[u8]) {
        store(memory, bytes);
        write_back_with(instruction(), memory);
    }

    /// `line` is an address within a line of memory that the caller of this module borrows.
    pub(super) fn write_back_line(instruction: Instruction, line: usize) {
        if instruction == Instruction::DcCvap {
            // SAFETY: `dc cvap`, by its encoding: the assembler accepts the mnemonic only for
            // targets that always have it. `detect` found it here. Otherwise as for `dc cvac`
            // below.
            unsafe {
                asm!("sys #3, c7, c12, #1, {}", in(reg) line, options(nostack, preserves_flags))
            }
        } else {
            // SAFETY: cleaning a mapped line changes nothing observable. The borrowed slice
            // guarantees that it is mapped, and Linux allows the instruction in user mode
            // (SCTLR_EL1.UCI).
            unsafe { asm!("dc cvac, {}", in(reg) line, options(nostack, preserves_flags)) }
        }
    }

    pub(super) fn fence() {
        // SAFETY: a memory fence without operands.
        unsafe { asm!("dsb sy", options(nostack, preserves_flags)) }
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
mod machine {
    use super::{Instruction, store};
    use core::sync::atomic::{AtomicU64, Ordering, fence as atomic_fence};

    pub(super) fn detect() -> Instruction {
        Instruction::FenceOnly
    }

    pub(super) fn store_through(memory: &[AtomicU64], bytes: &[u8]) {
        store(memory, bytes);
    }

    pub(super) fn write_back_line(_: Instruction, _: usize) {}

    pub(super) fn fence() {
        atomic_fence(Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::sync::atomic::Ordering;

    #[test]
    fn write_back_does_not_change_memory() {
        let memory: Vec<AtomicU64> = (0..1000).map(AtomicU64::new).collect();
        for range in [0..1000, 0..0, 3..4, 7..9, 999..1000] {
            write_back(&memory[range]);
        }
        fence();
        for (index, word) in memory.iter().enumerate() {
            assert_eq!(word.load(Ordering::Relaxed), index as u64);
        }
    }

    /// Words, and the index of the first one that starts a cache line.
    fn lines() -> (Vec<AtomicU64>, usize) {
        let words: Vec<_> = (0..4096).map(|_| AtomicU64::new(u64::MAX)).collect();
        let misplaced = words.as_ptr() as usize % LINE_BYTES / WORD_BYTES;
        (words, (8 - misplaced) % 8)
    }

    #[test]
    #[ignore = "slow"]
    fn store_and_store_through_agree_at_every_alignment_and_length() {
        let (words, line) = lines();
        let bytes: Vec<u8> = (0..700).map(|number: usize| (number * 31 % 251) as u8).collect();
        for store in [store, store_through] {
            for start in (0..8).map(|word| line + word) {
                for length in (0..200).chain([255, 256, 600, 700]) {
                    words.iter().for_each(|word| word.store(u64::MAX, Ordering::Relaxed));
                    store(&words[start..], &bytes[..length]);
                    fence();

                    let seen: Vec<u8> = words
                        .iter()
                        .flat_map(|w| w.load(Ordering::Relaxed).to_ne_bytes())
                        .collect();

                    let from = start * WORD_BYTES;
                    let to = from + length;
                    let end = from + length.next_multiple_of(WORD_BYTES);
                    assert_eq!(seen[from..to], bytes[..length], "{length} bytes at word {start}");
                    assert!(seen[to..end].iter().all(|byte| *byte == 0), "padding at {length}");

                    let others = seen[..from].iter().chain(&seen[end..]);
                    assert!(others.copied().all(|byte| byte == 0xff), "{length} at {start}");
                }
            }
        }
    }

    #[test]
    fn a_release_store_publishes_what_was_stored_through() {
        use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
        const ROUNDS: u64 = 200_000;
        #[repr(align(128))]
        #[derive(Default)]
        struct Line([AtomicU64; 1]);
        let [data, flag] = <[Line; 2]>::default();

        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 1..=ROUNDS {
                    store_through(&data.0, &number.to_ne_bytes());
                    flag.0[0].store(number, Release);
                }
            });
            let mut published = 0;
            while published < ROUNDS {
                published = flag.0[0].load(Acquire);
                assert!(data.0[0].load(Relaxed) >= published);
            }
        });
    }

    #[test]
    fn counters_of_fences_lines_and_bytes() {
        let (words, line) = lines();

        let before = counts();
        store_through(&words[line..], &[1; 100]);
        write_back(&words[line + 7..line + 9]);
        fence();

        let after = counts();
        assert_eq!(after.fences - before.fences, 1);
        assert_eq!(after.bytes_stored_through - before.bytes_stored_through, 100);

        // On AArch64 `store_through` itself writes back two lines.
        let own = if cfg!(target_arch = "aarch64") { 2 } else { 0 };
        assert_eq!(after.lines_written_back - before.lines_written_back, 2 + own);
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn every_supported_write_back_instruction_runs() {
        let order = [Instruction::Clflush, Instruction::ClflushOpt, Instruction::Clwb];
        let best = order.iter().position(|it| *it == instruction()).expect("x86-64 has one");
        let memory: Vec<AtomicU64> = (0..100).map(AtomicU64::new).collect();
        for instruction in &order[..=best] {
            assert!(instruction.reaches_persistence());
            write_back_with(*instruction, &memory);
            fence();
            assert_eq!(memory[99].load(Ordering::Relaxed), 99);
        }
        assert!(!Instruction::FenceOnly.reaches_persistence());
    }
}
