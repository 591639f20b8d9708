//! [`Payload`], a byte string that is stored inline if it is short, and reference-counted
//! otherwise.

use bytes::Bytes;
use core::cmp::Ordering;
use core::fmt;
use core::ops::Deref;

/// Immutable bytes, stored inline if there are at most `INLINE` of them.
///
/// An inline payload lives directly in whatever queue holds it, such as a replica's window. It
/// needs no allocation or reference count, and cloning it makes a copy. A longer payload is a
/// [`Bytes`], which its clones share. Comparisons and hashes depend only on the content.
///
/// With the default `INLINE`, the type fills two cache lines, and can hold a batch with one command
/// of up to 85 bytes. `INLINE` must be below 256.
#[derive(Clone)]
pub struct Payload<const INLINE: usize = 126>(Storage<INLINE>);

#[derive(Clone)]
enum Storage<const INLINE: usize> {
    Inline { length: u8, bytes: [u8; INLINE] },
    Shared(Bytes),
}

/// A payload for state machine replies. Most replies are only a few bytes, and they are moved more
/// often than values.
pub type ReplyPayload = Payload<38>;

impl<const INLINE: usize> Payload<INLINE> {
    /// The largest length of an inline payload.
    pub const INLINE_BYTES_MAX: usize = INLINE;

    /// Creates an empty payload.
    #[must_use]
    pub const fn new() -> Self {
        Self(Storage::Inline { length: 0, bytes: [0; INLINE] })
    }

    /// An inline payload of `length` bytes, which `fill` writes.
    ///
    /// # Panics
    /// If `length` exceeds [`Payload::INLINE_BYTES_MAX`].
    #[inline]
    pub fn inline_with(length: usize, fill: impl FnOnce(&mut [u8])) -> Self {
        const { assert!(INLINE <= u8::MAX as usize) };
        let mut bytes = [0; INLINE];
        fill(&mut bytes[..length]);
        Self(Storage::Inline { length: length as u8, bytes })
    }

    /// Copies `bytes` into a payload. Only allocates if they do not fit inline.
    #[inline]
    #[must_use]
    pub fn copy_from_slice(bytes: &[u8]) -> Self {
        if bytes.len() > INLINE {
            return Self(Storage::Shared(Bytes::copy_from_slice(bytes)));
        }
        Self::inline_with(bytes.len(), |place| place.copy_from_slice(bytes))
    }

    /// The shared buffer; `None` if the payload is inline.
    #[inline]
    #[must_use]
    pub fn as_shared(&self) -> Option<&Bytes> {
        match &self.0 {
            Storage::Inline { .. } => None,
            Storage::Shared(bytes) => Some(bytes),
        }
    }

    /// A payload with the bytes of `part`, which is a slice of this one.
    ///
    /// # Panics
    /// If `part` is too long to be inline, and is not a slice of this payload.
    #[inline]
    #[must_use]
    pub fn slice_ref(&self, part: &[u8]) -> Self {
        match &self.0 {
            Storage::Shared(bytes) if part.len() > INLINE => bytes.slice_ref(part).into(),
            _ => Self::copy_from_slice(part),
        }
    }
}

impl<const INLINE: usize> Default for Payload<INLINE> {
    fn default() -> Self {
        Self::new()
    }
}

impl<const INLINE: usize> Deref for Payload<INLINE> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            // Taking the minimum avoids a bounds check and its panic code.
            Storage::Inline { length, bytes } => &bytes[..usize::from(*length).min(INLINE)],
            Storage::Shared(bytes) => bytes,
        }
    }
}

impl<const INLINE: usize> AsRef<[u8]> for Payload<INLINE> {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// Shares the buffer, whatever its length.
impl<const INLINE: usize> From<Bytes> for Payload<INLINE> {
    fn from(bytes: Bytes) -> Self {
        Self(Storage::Shared(bytes))
    }
}

impl<const INLINE: usize> From<alloc::vec::Vec<u8>> for Payload<INLINE> {
    fn from(bytes: alloc::vec::Vec<u8>) -> Self {
        if bytes.len() > INLINE { Bytes::from(bytes).into() } else { Self::copy_from_slice(&bytes) }
    }
}

/// Allocates for an inline payload.
impl<const INLINE: usize> From<Payload<INLINE>> for Bytes {
    fn from(payload: Payload<INLINE>) -> Self {
        match payload.0 {
            Storage::Inline { .. } => Self::copy_from_slice(&payload),
            Storage::Shared(bytes) => bytes,
        }
    }
}

impl<const INLINE: usize, Other: AsRef<[u8]> + ?Sized> PartialEq<Other> for Payload<INLINE> {
    fn eq(&self, other: &Other) -> bool {
        **self == *other.as_ref()
    }
}

impl<const INLINE: usize> Eq for Payload<INLINE> {}

impl<const INLINE: usize> PartialOrd for Payload<INLINE> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<const INLINE: usize> Ord for Payload<INLINE> {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(other)
    }
}

impl<const INLINE: usize> fmt::Debug for Payload<INLINE> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn short_payloads_are_inline_and_long_ones_shared() {
        assert_eq!(size_of::<Payload>(), 128);
        let bytes: Vec<u8> = (0..=255).collect();
        let whole = Payload::<126>::from(bytes.clone());
        for length in 0..bytes.len() {
            let copy = Payload::<126>::copy_from_slice(&bytes[1..=length]);
            let part = whole.slice_ref(&whole[1..=length]);
            assert_eq!(copy, part);
            assert_eq!(Bytes::from(copy.clone()), bytes[1..=length]);
            assert_eq!(copy.as_shared().is_some(), length > 126);
            assert_eq!(part.as_ptr() == whole[1..].as_ptr(), length > 126);
        }
    }
}
