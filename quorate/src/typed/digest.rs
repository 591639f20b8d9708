//! The digest by which replicas compare typed states (rule D4).
//!
//! A checksum of the checkpoint would not do, because equal `HashMap`s serialize in different
//! orders. This digest is of the same postcard encoding, but with each collection replaced by the
//! sum of its elements' checksums. serde presents sets and lists alike, so it ignores the order of
//! both, except in a string of bytes.
//!
//! # Which value is digested
//!
//! Two releases may hold the state in different types, and only agree on what
//! [`to_checkpoint`](TypedStateMachine::to_checkpoint) writes for the active version. That method
//! returns bytes, whose structure is lost, so we watch which value it passes to
//! [`encode`](super::encode). If it uses another encoder, we digest the state that its bytes
//! restore, and only compare that within one release.

use super::{Output, TypedStateMachine};
use bytes::{BufMut, BytesMut};
use postcard::{Error, Result};
use quorate_consensus::checksum;
use serde::ser::{self, Serialize, Serializer};
use std::any::{TypeId, type_name};
use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;

/// The format of digests that all releases agree on.
const SHARED_FORMAT: u32 = 0;

/// A call to `encode`.
struct Encoded {
    /// The checksum of its result.
    checksum: u64,
    digest: Result<u64>,
}

thread_local! {
    /// The calls so far, while [`of_state`] is running `to_checkpoint` on this thread.
    static WATCHED: RefCell<Option<Vec<Encoded>>> = const { RefCell::new(None) };
}

/// Reports that `encode` has turned `value` into `bytes`.
pub(super) fn on_encoded(value: &impl Serialize, bytes: &[u8]) {
    // The calls are taken out, because serializing `value` may call `encode` again.
    if let Some(mut calls) = WATCHED.take() {
        calls.push(Encoded { checksum: checksum::of(bytes), digest: of_value(value) });
        WATCHED.set(Some(calls));
    }
}

/// Returns the format and the digest of `machine` under the active `version`.
pub(super) fn of_state<M: TypedStateMachine>(machine: M, version: u32) -> io::Result<(u32, u64)> {
    WATCHED.set(Some(Vec::new()));
    let image = quorate_replica::guard(|| machine.to_checkpoint(version));
    let calls = WATCHED.take().unwrap_or_default();
    let image = image??;

    let (format, digest) = match &calls[..] {
        [only] if only.checksum == checksum::of(&image) => (SHARED_FORMAT, only.digest.clone()),
        _ => (release_format::<M>(), of_value(&M::from_checkpoint(&image, version)?)),
    };
    Ok((format, digest.map_err(io::Error::other)?))
}

/// A format that differs between releases. A `TypeId` depends on the version of the type's crate.
fn release_format<M: TypedStateMachine>() -> u32 {
    let mut hasher = DefaultHasher::new();
    (TypeId::of::<M>(), size_of::<M>(), M::VERSIONS).hash(&mut hasher);
    hasher.finish() as u32 | 1
}

fn of_value(value: &impl Serialize) -> Result<u64> {
    let mut digester = Digester(BytesMut::new());
    value.serialize(&mut digester)?;
    Ok(checksum::of(&digester.0))
}

/// Holds the encodings of the unfinished values, the outermost first.
struct Digester(BytesMut);

impl Digester {
    /// Appends a value that contains no collection.
    fn put(&mut self, value: &(impl Serialize + ?Sized)) -> Result<()> {
        postcard::serialize_with_flavor(value, Output(&mut self.0))
    }
}

/// A sequence or a map. An entry of a map counts as one element.
struct Collection<'a> {
    digester: &'a mut Digester,
    /// Where the current element begins.
    start: usize,
    sum: u64,
}

impl Collection<'_> {
    fn end_element(&mut self, rest: &(impl Serialize + ?Sized)) -> Result<()> {
        rest.serialize(&mut *self.digester)?;
        self.sum = self.sum.wrapping_add(checksum::of(&self.digester.0[self.start..]));
        self.digester.0.truncate(self.start);
        Ok(())
    }

    fn finish(self) -> Result<()> {
        self.digester.0.put_u64_le(self.sum);
        Ok(())
    }
}

/// Implements the methods for values that postcard can encode for us.
macro_rules! primitives {
    ($($method:ident($type:ty)),*) => {$(
        fn $method(self, value: $type) -> Result<()> {
            self.put(&value)
        }
    )*};
}

impl<'a> Serializer for &'a mut Digester {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Collection<'a>;
    type SerializeMap = Collection<'a>;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    primitives! {
        serialize_bool(bool), serialize_char(char), serialize_str(&str),
        serialize_f32(f32), serialize_f64(f64),
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_i128(i128),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_u128(u128)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<()> {
        self.put(&bytes.len())?;
        self.0.put_slice(bytes);
        Ok(())
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result<()> {
        let is_bytes = [type_name::<&Vec<u8>>(), type_name::<&[u8]>()].contains(&type_name::<I>());
        let mut elements = elements.into_iter();
        if is_bytes {
            self.put(&elements.size_hint().0)?;
            return elements.try_for_each(|byte| self.put(&byte));
        }
        let mut collection = self.serialize_seq(None)?;
        elements.try_for_each(|element| collection.end_element(&element))?;
        collection.finish()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Collection<'a>> {
        Ok(Collection { start: self.0.len(), digester: self, sum: 0 })
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Collection<'a>> {
        self.serialize_seq(length)
    }

    fn serialize_none(self) -> Result<()> {
        self.put(&false)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.put(&true)?;
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<()> {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &str) -> Result<()> {
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<()> {
        value.serialize(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> Result<()> {
        self.put(&index)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        _: &str,
        value: &T,
    ) -> Result<()> {
        self.put(&index)?;
        value.serialize(self)
    }

    fn serialize_tuple_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.put(&index).map(|()| self)
    }

    fn serialize_struct_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.put(&index).map(|()| self)
    }
}

impl ser::SerializeSeq for Collection<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, element: &T) -> Result<()> {
        self.end_element(element)
    }

    fn end(self) -> Result<()> {
        self.finish()
    }
}

impl ser::SerializeMap for Collection<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        key.serialize(&mut *self.digester)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.end_element(value)
    }

    fn end(self) -> Result<()> {
        self.finish()
    }
}

/// Implements the traits for values whose fields simply follow each other.
macro_rules! fields {
    ($($trait:ident::$method:ident($($name:ty)?)),*) => {$(
        impl ser::$trait for &mut Digester {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? field: &T) -> Result<()> {
                field.serialize(&mut **self)
            }

            fn end(self) -> Result<()> {
                Ok(())
            }
        }
    )*};
}

fields! {
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(&'static str),
    SerializeStructVariant::serialize_field(&'static str)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::typed::{TypedContext, decode, encode};
    use serde::Deserialize;
    use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

    fn digest(value: impl Serialize) -> u64 {
        of_value(&value).unwrap()
    }

    #[test]
    fn hash_order_is_ignored() {
        let entries = || (0..50u32).map(|key| (key, 0..key as u8));
        let hashed = || -> HashMap<_, HashSet<_>> {
            entries().map(|(key, set)| (key, set.collect())).collect()
        };
        let sorted: BTreeMap<_, BTreeSet<_>> =
            entries().map(|(key, set)| (key, set.collect())).collect();
        assert_ne!(encode(&hashed()).unwrap(), encode(&hashed()).unwrap());
        assert_eq!([digest(hashed()), digest(hashed())], [digest(sorted); 2]);
    }

    #[test]
    fn contents_are_not_ignored() {
        let map = |values: [u32; 2]| HashMap::from([("a", values[0]), ("b", values[1])]);
        assert_ne!(digest(map([1, 2])), digest(map([2, 1])));
        assert_ne!(digest(vec![7, 7, 1]), digest(vec![1]));
        assert_ne!(digest(vec![vec![1, 2], vec![3]]), digest(vec![vec![1], vec![2, 3]]));
        assert_ne!(digest(vec![()]), digest(vec![(); 2]));
        assert_ne!(digest(b"ab".to_vec()), digest(b"ba".to_vec()));
        assert_eq!(digest(b"ab".to_vec()), digest("ab"));
    }

    /// Release 1 encodes itself. Release 2 has another field, but writes what release 1 does.
    /// Release 3 has its own encoding.
    #[derive(Clone, serde::Serialize, Deserialize)]
    struct Release<const NUMBER: u8, Extra>(HashSet<u32>, Extra);

    impl<const NUMBER: u8, Extra> TypedStateMachine for Release<NUMBER, Extra>
    where
        Extra: Clone + Default + Serialize + serde::de::DeserializeOwned + Send + 'static,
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
                2 => encode(&Vec::from_iter(self.0)),
                _ => Ok(encode(&self.0)?.into_iter().rev().collect()),
            }
        }

        fn from_checkpoint(image: &[u8], _: u32) -> io::Result<Self> {
            let image: Vec<u8> = image.iter().rev().copied().collect();
            Ok(Self(decode(&image)?, Extra::default()))
        }
    }

    #[test]
    fn releases_agree_on_what_they_write() {
        let first = of_state(Release::<1, ()>((0..50).collect(), ()), 1).unwrap();
        assert_eq!(of_state(Release::<2, u8>((0..50).collect(), 9), 1).unwrap(), first);
    }

    #[test]
    fn own_encoding_is_compared_within_a_release() {
        let state = |end, cache| of_state(Release::<3, u8>((0..end).collect(), cache), 1).unwrap();
        assert_eq!(state(50, 1), state(50, 2));
        assert_ne!(state(50, 1), state(51, 1));
        let next_release = of_state(Release::<3, u64>((0..50).collect(), 1), 1).unwrap();
        assert_ne!(next_release.0, state(50, 1).0);
    }
}
