//! CRC-32C (RFC 3720, appendix B.4), without a call for short inputs.
//!
//! A commit computes 14 checksums, of about 64 bytes each. Libraries are made for long inputs, and
//! need over a hundred instructions for each of these. The intrinsics of the standard library are
//! no alternative: they are inlined only into programs that require SSE 4.2.

use crc_fast::{CrcAlgorithm, Digest};

/// Length from which the library is used, which adds carry-less multiplication.
const LONG_BYTES: usize = 512;

/// The checksum of `bytes`.
#[inline]
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// The checksum of the bytes that gave `crc`, followed by `bytes`.
#[inline(always)]
#[must_use]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    match Instruction::detect() {
        Some(instruction) if bytes.len() < LONG_BYTES => !instruction.update(!crc, bytes),
        _ => by_library(crc, bytes),
    }
}

#[cold]
fn by_library(crc: u32, bytes: &[u8]) -> u32 {
    // The state of a CRC-32C is the complement of its checksum.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, (!crc).into());
    digest.update(bytes);
    digest.finalize() as u32
}

/// Proof that this processor has the instruction `crc32` of SSE 4.2.
#[cfg(target_arch = "x86_64")]
#[derive(Clone, Copy)]
struct Instruction(());

#[cfg(target_arch = "x86_64")]
impl Instruction {
    #[inline(always)]
    fn detect() -> Option<Self> {
        std::arch::is_x86_feature_detected!("sse4.2").then_some(Self(()))
    }

    #[inline(always)]
    fn update(self, state: u32, bytes: &[u8]) -> u32 {
        use core::arch::asm;
        let mut state = u64::from(state);
        let (words, rest) = bytes.as_chunks::<8>();
        let (halves, rest) = rest.as_chunks::<4>();
        for word in words {
            // SAFETY: the instruction requires SSE 4.2, which `self` proves. It changes only the
            // named register. The block is not `pure`, so it does not move before that check.
            unsafe {
                asm!(
                    "crc32 {}, {}",
                    inout(reg) state,
                    in(reg) u64::from_le_bytes(*word),
                    options(nomem, nostack, preserves_flags),
                );
            }
        }
        for half in halves {
            // SAFETY: as above.
            unsafe {
                asm!(
                    "crc32 {:e}, {:e}",
                    inout(reg) state,
                    in(reg) u32::from_le_bytes(*half),
                    options(nomem, nostack, preserves_flags),
                );
            }
        }
        for byte in rest {
            // SAFETY: as above.
            unsafe {
                asm!(
                    "crc32 {:e}, {}",
                    inout(reg) state,
                    in(reg_byte) *byte,
                    options(nomem, nostack, preserves_flags),
                );
            }
        }
        state as u32
    }
}

/// Other architectures use the library for all lengths.
#[cfg(not(target_arch = "x86_64"))]
enum Instruction {}

#[cfg(not(target_arch = "x86_64"))]
impl Instruction {
    fn detect() -> Option<Self> {
        None
    }

    fn update(self, _: u32, _: &[u8]) -> u32 {
        match self {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_equal_those_of_another_library_at_every_length_and_alignment() {
        let bytes: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(2_200).collect();
        for start in 0..9 {
            for end in start..bytes.len() {
                let appended = crc32c_append(crc32c(&bytes[..start]), &bytes[start..end]);
                assert_eq!(appended, crc32c::crc32c(&bytes[..end]), "{start}..{end}");
            }
        }
    }
}
