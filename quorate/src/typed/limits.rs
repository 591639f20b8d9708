//! Decodes untrusted commands and queries in bounded stack space and time.
//!
//! postcard recurses as deeply as its input asks, and a stack overflow aborts the process. A
//! committed command would do that on every replica, and again at each restart. Growing the stack
//! (`serde_stacker`) would only move the overflow to the value's destructor.
//!
//! The limits decide whether a command takes effect, so they must be the same on all replicas. That
//! is why they count values instead of measuring the stack, and why they must not change.

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use std::cell::Cell;
use std::fmt;

const DEPTH_MAX: usize = 256;

/// Empty values take no bytes, so ten bytes can announce 2^64 of them.
const VALUES_PER_BYTE: usize = 16;
const VALUES_EXTRA: usize = 65_536;

/// Decodes all of `bytes`. Returns `None` if they are invalid or exceed a limit.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let values = Cell::new(bytes.len() * VALUES_PER_BYTE + VALUES_EXTRA);
    let mut input = postcard::Deserializer::from_bytes(bytes);
    let value = T::deserialize(Budget { depth: DEPTH_MAX, values: &values }.limit(&mut input));
    value.ok().filter(|_| input.finalize().is_ok_and(<[u8]>::is_empty))
}

/// How many more levels may be nested below the current value, and how many more values the whole
/// input may contain.
#[derive(Clone, Copy)]
struct Budget<'a> {
    depth: usize,
    values: &'a Cell<usize>,
}

impl<'a> Budget<'a> {
    fn limit<T>(self, inner: T) -> Limited<'a, T> {
        Limited { inner, budget: self }
    }

    fn descend<E: Error>(self) -> Result<Self, E> {
        let depth = self.depth.checked_sub(1).ok_or_else(|| {
            E::custom(
                "the encoded command or query is nested more deeply than the decoder allows: use \
                 a flatter type",
            )
        })?;
        Ok(Self { depth, ..self })
    }
}

/// Any of serde's deserialization objects. It passes the budget on to the objects that it creates.
struct Limited<'a, T> {
    inner: T,
    budget: Budget<'a>,
}

/// Forwards methods for values that contain no others.
macro_rules! leaves {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            self.inner.$method(visitor)
        }
    )*};
}

/// Forwards methods whose visitor may descend.
macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(
            self,
            $($argument: $type,)*
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.inner.$method($($argument,)* self.budget.limit(visitor))
        }
    )*};
}

/// Forwards the methods with which a visitor descends.
macro_rules! visits {
    ($($method:ident($access:ident))*) => {$(
        fn $method<A: $access<'de>>(self, access: A) -> Result<Self::Value, A::Error> {
            self.inner.$method(self.budget.descend()?.limit(access))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Limited<'_, D> {
    type Error = D::Error;

    leaves! {
        deserialize_bool deserialize_char deserialize_f32 deserialize_f64 deserialize_unit
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf
        // postcard rejects these three.
        deserialize_any deserialize_identifier deserialize_ignored_any
    }

    containers! {
        deserialize_option()
        deserialize_seq()
        deserialize_map()
        deserialize_tuple(length: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, length: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Limited<'_, V> {
    type Value = V::Value;

    visits! {
        visit_some(Deserializer)
        visit_newtype_struct(Deserializer)
        visit_seq(SeqAccess)
        visit_map(MapAccess)
        visit_enum(EnumAccess)
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Limited<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<S::Value, D::Error> {
        let values = self.budget.values;
        values.set(values.get().checked_sub(1).ok_or_else(|| {
            D::Error::custom(
                "the encoded command or query contains more values than the decoder allows for \
                 its size: avoid large collections of zero-sized values",
            )
        })?);
        self.inner.deserialize(self.budget.limit(input))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.budget.limit(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(self.budget.limit(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.budget.limit(seed))
    }
}

impl<'de, 'a, A: EnumAccess<'de>> EnumAccess<'de> for Limited<'a, A> {
    type Error = A::Error;
    type Variant = Limited<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let (tag, variant) = self.inner.variant_seed(seed)?;
        Ok((tag, self.budget.limit(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    containers! {
        tuple_variant(length: usize)
        struct_variant(fields: &'static [&'static str])
    }

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(self.budget.limit(seed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::{Deserialize, Serialize};
    use std::collections::BTreeMap;

    #[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord, Debug)]
    enum Tree {
        Leaf,
        Boxed(Box<Tree>),
        List(Vec<Tree>),
        Pair((), Option<Box<Tree>>),
        Named { child: Box<Tree> },
        Keys(BTreeMap<Tree, ()>),
        Values(BTreeMap<(), Tree>),
    }

    #[derive(Deserialize)]
    struct Chain(#[expect(dead_code, reason = "it is only decoded")] Option<Box<Chain>>);

    #[test]
    fn every_kind_of_nesting_is_limited() {
        let nested = |level: &[u8], depth| [level.repeat(depth), vec![0]].concat();
        for level in [&[1][..], &[2, 1], &[3, 1], &[4], &[5, 1], &[6, 1]] {
            assert!(decode::<Tree>(&nested(level, 80)).is_some(), "{level:?}");
            assert!(decode::<Tree>(&nested(level, 100_000)).is_none(), "{level:?}");
        }
        assert!(decode::<Chain>(&nested(&[1], 100_000)).is_none());
        assert!(decode::<Tree>(&nested(&[1], 255)).is_some());
        assert!(decode::<Tree>(&nested(&[1], 256)).is_none());
    }

    #[test]
    fn a_few_bytes_cannot_announce_endless_empty_values() {
        assert_eq!(decode::<Vec<()>>(&[255, 255, 255, 255, 255, 255, 255, 127]), None);
    }

    #[test]
    fn large_ordinary_values_decode() {
        let address = std::net::IpAddr::from([10, 0, 0, 1]);
        let value = (vec![(7u8, Some(())); 100_000], address, "text".to_owned(), -1i128, 0.5, 'x');
        let bytes = super::super::encode(&value).unwrap();
        assert!(decode(&bytes) == Some(value));
    }
}
