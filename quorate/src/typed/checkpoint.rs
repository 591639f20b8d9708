//! Writes, restores and compares typed states (rules D4 and V8).
//!
//! `to_checkpoint` and `from_checkpoint` deal in bytes, and may convert the state or use another
//! encoding. We find out what they do by watching their calls to [`encode`] and [`decode`].

use super::encoder::Encoder;
use super::message::{Reader, cannot_encode, explain};
use super::outline::ONE_SIDED;
use super::{TypedStateMachine, decode_all, message, shape};
use parking_lot::Mutex;
use quorate_consensus::checksum;
use quorate_replica::{ApplicationMismatch, Shape, guard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::{TypeId, type_name};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};

/// The format tag for a digest of the canonical encoding. Other digests use 0 and the odd numbers.
const CANONICAL_FORMAT: u32 = 2;

/// The state types known to use the default `from_checkpoint`. A type is added when that method
/// first runs, which happens when a replica starts.
static UNCONVERTED: Mutex<BTreeSet<TypeId>> = Mutex::new(BTreeSet::new());

/// A type's shape, and why it cannot be used.
type Inspection = (Shape, Option<String>);

/// A call to [`decode`].
struct Decoded {
    type_name: &'static str,
    inspect: fn() -> Inspection,
}

/// What a call to [`encode`] has returned.
#[derive(Clone, Copy)]
struct Encoded {
    checksum: u64,
    /// Whether its outline proves that [`EXPECTED`] reads it as it was written.
    is_readable: bool,
}

thread_local! {
    /// The state's type while a checkpoint is written, if an outline can prove that it is readable.
    static EXPECTED: Cell<Option<(&str, &Reader)>> = const { Cell::new(None) };
    static ENCODED: Cell<Option<Encoded>> = const { Cell::new(None) };
    /// The calls to [`decode`] while `from_checkpoint` is being watched.
    static DECODED: RefCell<Option<Vec<Decoded>>> = const { RefCell::new(None) };
}

/// Encodes a value, for [`TypedStateMachine::to_checkpoint`]. Equal values give equal bytes.
///
/// # Errors
/// Fails if the value has a serde attribute that [cannot work](TypedStateMachine#serde).
pub fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let reader = EXPECTED.take().filter(|it| it.0 == type_name::<T>()).map(|it| it.1);
    let Encoder { bytes, fault, outline, keys, .. } = canonical(value, reader.is_some())?;
    if let Some(fault) = fault {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, cannot_encode::<T>(&fault)));
    }
    let matches = reader.is_some_and(|it| matches!(it.layout.check(&outline), Ok(true)));
    let is_readable = matches && !keys.has_duplicates;
    ENCODED.set(Some(Encoded { checksum: checksum::of(&bytes), is_readable }));
    Ok(bytes)
}

/// Decodes all of `bytes`, for [`TypedStateMachine::from_checkpoint`]. A state may be nested more
/// deeply than a command, so this has no depth limit: never use it for untrusted input. Deep
/// nesting can overflow the stack: see [Limits](TypedStateMachine#limits).
///
/// # Errors
/// Fails if `bytes` is not exactly one valid encoding of a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let inspect = || {
        let explored = shape::explore::<T>(None);
        (explored.shape, explored.fault)
    };
    DECODED.with_borrow_mut(|calls| {
        calls.iter_mut().for_each(|it| it.push(Decoded { type_name: type_name::<T>(), inspect }));
    });
    decode_all(bytes)
}

/// The default `from_checkpoint`.
pub(super) fn decode_unconverted<M: TypedStateMachine>(image: &[u8]) -> io::Result<M> {
    UNCONVERTED.lock().insert(TypeId::of::<M>());
    decode(image)
}

fn canonical<T: Serialize>(value: &T, has_outline: bool) -> io::Result<Encoder> {
    let mut encoder = Encoder::default();
    encoder.has_outline = has_outline;
    let invalid = |text| io::Error::new(io::ErrorKind::InvalidInput, text);
    encoder.put(value).map_err(|error| invalid(cannot_encode::<T>(&explain(&error))))?;
    Ok(encoder)
}

/// Calls `to_checkpoint`. Also describes the image, if that came from [`encode`].
fn image_of<M: TypedStateMachine>(
    state: M,
    version: u32,
) -> io::Result<(Vec<u8>, Option<Encoded>)> {
    ENCODED.set(None);
    let image = state.to_checkpoint(version)?;
    let encoded = ENCODED.take().filter(|it| it.checksum == checksum::of(&image));
    Ok((image, encoded))
}

/// Calls `from_checkpoint`. Also returns its calls to [`decode`].
fn state_of<M: TypedStateMachine>(image: &[u8], version: u32) -> (io::Result<M>, Vec<Decoded>) {
    DECODED.set(Some(Vec::new()));
    let state = guard(|| M::from_checkpoint(image, version));
    let calls = DECODED.take().unwrap_or_default();
    (state.unwrap_or_else(|panic| Err(panic.into())), calls)
}

/// Round-trips `state` to find the types in a checkpoint of `version`. There are none if the
/// application uses a format of its own.
pub(super) fn stored_types<M: TypedStateMachine>(state: &M, version: u32) -> Vec<Inspection> {
    let image = guard(|| state.clone().to_checkpoint(version)).ok().and_then(Result::ok);
    let calls = guard(|| state_of::<M>(&image.unwrap_or_default(), version).1).unwrap_or_default();
    let inspect = |call: Decoded| {
        // Only `M` is known to implement `Serialize`, which allows a fuller inspection.
        let is_own = call.type_name == type_name::<M>();
        let (shape, fault) = if is_own { message::inspect::<M>(None) } else { (call.inspect)() };
        (shape, fault.map(|fault| format!("the state type `{}`: {fault}", call.type_name)))
    };
    calls.into_iter().map(inspect).collect()
}

/// Writes a checkpoint: the version of its format (u32), the active version (u32), and the state.
/// The two versions only differ in data from log format 4.
///
/// # Errors
/// Fails unless the image restores the same state, because the log must never be trimmed up to a
/// checkpoint that doesn't.
pub(super) fn write<M: TypedStateMachine>(
    state: M,
    version: u32,
    out: &mut dyn Write,
) -> io::Result<()> {
    // Decoding costs several times as much as encoding, so we avoid it where the outline suffices.
    let reader = Reader::of::<M>();
    let is_plain = reader.is_plain && UNCONVERTED.lock().contains(&TypeId::of::<M>());
    EXPECTED.set(is_plain.then_some((type_name::<M>(), reader)));
    let written = image_of(state, version);
    EXPECTED.set(None);
    let (image, encoded) = written?;
    if !encoded.is_some_and(|it| it.is_readable) {
        read_back::<M>(&image, version, M::COMPARES_STATES && encoded.is_some())?;
    }

    out.write_all([version.to_le_bytes(); 2].as_flattened())?;
    out.write_all(&image)
}

/// Checks that `image` restores a state, and if it `is_canonical`, one with the same image.
fn read_back<M: TypedStateMachine>(
    image: &[u8],
    version: u32,
    is_canonical: bool,
) -> io::Result<()> {
    let unreadable = |cause: &dyn std::fmt::Display| {
        io::Error::other(format!(
            "the state `{}` cannot be restored from its checkpoint: {cause}. Check that \
             `to_checkpoint` and `from_checkpoint` use the same type for version {version}, and \
             that a variant with `#[serde(skip)]` is the last of its enum. {ONE_SIDED}",
            type_name::<M>()
        ))
    };
    let restored = M::from_checkpoint(image, version).map_err(|error| unreadable(&error))?;
    if is_canonical && restored.to_checkpoint(version)? != image {
        return Err(unreadable(&"it would have another value"));
    }
    Ok(())
}

/// Restores a state. Fails if its type reads the image as another value, unless `from_checkpoint`
/// converts it from an older type, and so may change it on purpose.
pub(super) fn restore<M: TypedStateMachine>(image: &[u8], version: u32) -> io::Result<M> {
    let (state, calls) = state_of::<M>(image, version);
    let state = state?;
    let is_converted = !matches!(&calls[..], [only] if only.type_name == type_name::<M>());
    if is_converted || !M::COMPARES_STATES {
        return Ok(state);
    }

    // Earlier releases of Quorate wrote hash maps unsorted, so if the encoder sorted anything, we
    // also accept an image with the same byte histogram.
    let Encoder { bytes, has_sorted, .. } = canonical(&state, false)?;
    let is_same = |bytes: &[u8]| bytes == image || has_sorted && counts(bytes) == counts(image);
    if is_same(&bytes) || is_same(&state.clone().to_checkpoint(version)?) {
        return Ok(state);
    }
    Err(ApplicationMismatch::new(format!(
        "`{}` reads the checkpoint as another value than the one that was stored, for example \
         because a list has become a set. Undo that change. To make it, raise the end of \
         `VERSIONS`, keep a copy of the previous type, and convert to and from it for version \
         {version} in `to_checkpoint` and `from_checkpoint`",
        type_name::<M>()
    ))
    .into())
}

/// How often each byte occurs.
fn counts(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    bytes.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
    counts
}

/// Returns the format and the checksum of `state` under the active `version`.
///
/// Two releases may use different state types, so we checksum the checkpoint image. An image that
/// didn't come from [`encode`] may not be canonical. In that case we restore it and checksum the
/// state's canonical encoding, which is only comparable within one release.
pub(super) fn digest<M: TypedStateMachine>(state: M, version: u32) -> io::Result<(u32, u64)> {
    let (image, encoded) = image_of(state, version)?;
    if let Some(Encoded { checksum, .. }) = encoded {
        return Ok((CANONICAL_FORMAT, checksum));
    }
    let restored = canonical(&M::from_checkpoint(&image, version)?, false)?;
    Ok((release_format::<M>(), checksum::of(&restored.bytes)))
}

/// A format that differs between releases. A `TypeId` depends on the version of the type's crate.
fn release_format<M: TypedStateMachine>() -> u32 {
    let mut hasher = DefaultHasher::new();
    (TypeId::of::<M>(), size_of::<M>(), M::VERSIONS, CANONICAL_FORMAT).hash(&mut hasher);
    hasher.finish() as u32 | 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::typed::TypedContext;
    use serde::Deserialize;
    use std::collections::HashSet;

    /// Release 1 encodes itself. Release 2 has another field, but writes what release 1 does.
    /// Release 3 has its own encoding.
    #[derive(Clone, Serialize, Deserialize)]
    struct Release<const NUMBER: u8, Extra>(HashSet<u32>, Extra);

    impl<const NUMBER: u8, Extra> TypedStateMachine for Release<NUMBER, Extra>
    where
        Extra: Clone + Default + Serialize + DeserializeOwned + Send + 'static,
    {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, _: &TypedContext<Self>, (): ()) {}

        fn query(&self, _: &TypedContext<Self>, (): ()) {}

        fn to_checkpoint(self, _: u32) -> io::Result<Vec<u8>> {
            match NUMBER {
                1 => encode(&self),
                2 => encode(&self.0),
                _ => Ok(encode(&Vec::from_iter(self.0))?.into_iter().rev().collect()),
            }
        }

        fn from_checkpoint(image: &[u8], _: u32) -> io::Result<Self> {
            let image: Vec<u8> = image.iter().rev().copied().collect();
            Ok(Self(decode(&image)?, Extra::default()))
        }
    }

    #[test]
    fn releases_agree_on_what_they_write() {
        let first = digest(Release::<1, ()>((0..50).collect(), ()), 1).unwrap();
        assert_eq!(digest(Release::<2, u8>((0..50).collect(), 9), 1).unwrap(), first);
    }

    /// Only its first field is stored, so two keys become one.
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Key(u8, #[serde(skip)] u8);

    #[derive(Clone, Serialize, Deserialize)]
    struct Plain<T>(T);

    impl<T: Clone + Serialize + DeserializeOwned + Send + 'static> TypedStateMachine for Plain<T> {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, _: &TypedContext<Self>, (): ()) {}

        fn query(&self, _: &TypedContext<Self>, (): ()) {}
    }

    /// Writes a checkpoint as a started replica does. Returns whether it was decoded.
    fn is_read_back<M: TypedStateMachine>(state: M) -> io::Result<bool> {
        stored_types(&state, 1);
        DECODED.set(Some(Vec::new()));
        write(state, 1, &mut io::sink()).map(|()| !DECODED.take().unwrap().is_empty())
    }

    #[test]
    fn only_a_plain_state_is_not_read_back() {
        let keys = |second| Plain(BTreeSet::from([Key(1, 1), Key(second, 2)]));
        assert!(!is_read_back(keys(2)).unwrap());
        assert!(is_read_back(keys(1)).unwrap_err().to_string().contains("another value"));
        assert!(is_read_back(Plain(uuid::Uuid::nil())).unwrap());
        assert!(is_read_back(Release::<1, ()>(HashSet::new(), ())).unwrap());
    }

    #[test]
    fn own_encoding_is_compared_within_a_release() {
        let state = |end, cache| digest(Release::<3, u8>((0..end).collect(), cache), 1).unwrap();
        assert_eq!(state(50, 1), state(50, 2));
        assert_ne!(state(50, 1), state(51, 1));
        let next_release = digest(Release::<3, u64>((0..50).collect(), 1), 1).unwrap();
        assert_ne!(next_release.0, state(50, 1).0);
    }
}
