//! [`Stamp`], the timestamp at the start of each batch.

/// The bits of the encoding that hold the milliseconds, which last until the year 2527. The bits
/// above them hold the fraction plus one, or 0 if there is none.
const MS_BITS: u32 = 44;
const MS_MAX: u64 = (1 << MS_BITS) - 1;
const NANOS_PER_MS: u32 = 1_000_000;

/// A batch's timestamp (rule T1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Stamp {
    /// Milliseconds since 1970.
    pub ms: u64,
    /// Nanoseconds within that millisecond. A leader only adds them once
    /// [`PROTOCOL_SESSIONS`](crate::PROTOCOL_SESSIONS) is active, so they also tell the replicated
    /// state that the rules of that version apply (rule V9).
    pub fraction_ns: Option<u32>,
}

impl Stamp {
    /// A timestamp with a fraction.
    #[inline]
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        let fraction_ns = Some((nanos % NANOS_PER_MS as u64) as u32);
        Self { ms: nanos / NANOS_PER_MS as u64, fraction_ns }
    }

    /// Encodes the header of a batch.
    #[inline]
    #[must_use]
    pub fn to_bytes(self) -> [u8; 8] {
        let fraction = self.fraction_ns.map_or(0, |nanos| u64::from(nanos) + 1);
        (fraction << MS_BITS | self.ms.min(MS_MAX)).to_le_bytes()
    }

    /// Decodes the header of a batch.
    #[inline]
    #[must_use]
    pub fn from_bytes(bytes: [u8; 8]) -> Self {
        let word = u64::from_le_bytes(bytes);
        let fraction_ns = ((word >> MS_BITS) as u32).min(NANOS_PER_MS).checked_sub(1);
        Self { ms: word & MS_MAX, fraction_ns }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_round_trip() {
        for nanos in [0, 1, 999_999, 1_800_000_000_123_456_789] {
            let stamp = Stamp::from_nanos(nanos);
            assert_eq!(Stamp::from_bytes(stamp.to_bytes()), stamp);
        }
    }

    #[test]
    fn plain_milliseconds_have_no_fraction() {
        let ms = 1_800_000_000_123u64;
        assert_eq!(Stamp::from_bytes(ms.to_le_bytes()), Stamp { ms, fraction_ns: None });
    }
}
