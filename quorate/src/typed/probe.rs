//! A deserializer that leads a type along one path into itself. `shape.rs` explains why.

use super::order::collection_kind;
use serde::de::value::{Error, StrDeserializer, U32Deserializer};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use std::any::type_name;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// How deeply a made-up value may nest. The first variant of an enum may contain that enum.
const GUESS_DEPTH_MAX: usize = 24;
/// A longer tuple is an array, whose first element stands for all of them.
const TUPLE_LENGTH_MAX: usize = 32;

const NUMBERS: [u8; 2] = [1, 0];
const BYTE_COUNTS: [usize; 7] = [0, 16, 12, 20, 32, 33, 64];
const TEXTS: &[&str] = &[
    "1",
    "a",
    "2000-01-01T00:00:00Z",
    "2000-01-01T00:00:00",
    "2000-01-01",
    "http://localhost/",
    "00000000-0000-0000-0000-000000000000",
    "user@example.com",
    "abcdefgh",
    "USD",
    "1.0.0",
    "127.0.0.1",
    "/",
];

/// For each visitor, how many of our guesses it has rejected.
pub(super) type Guesses = HashMap<&'static str, usize>;

/// What a type asked for at the end of the path. Equal values mean the same type.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Found {
    kind: &'static str,
    name: &'static str,
    /// The name of a variant, in which case `name` and `visitor` are its enum's.
    variant: &'static str,
    /// The names of the fields or variants, or else the number of parts.
    names: &'static [&'static str],
    count: usize,
    /// The visitor's Rust type, which tells generic types apart.
    visitor: &'static str,
    /// The Rust type of a collection, or of a value that we don't support.
    value: &'static str,
    /// See [`quorate_replica::ShapeNode::collection`].
    pub(super) collection: &'static str,
    /// Whether only serde's own or derived code reads it.
    pub(super) is_plain: bool,
}

impl Found {
    fn new<V>(kind: &'static str, name: &'static str, count: usize) -> Self {
        Self { kind, name, count, visitor: type_name::<V>(), ..Self::default() }
    }

    fn named<V>(kind: &'static str, name: &'static str, names: &'static [&'static str]) -> Self {
        Self { names, ..Self::new::<V>(kind, name, 0) }
    }

    fn collection<'de, V: Visitor<'de>>(
        kind: &'static str,
        names: &'static [&'static str],
    ) -> Self {
        let value = type_name::<V::Value>();
        Self { value, collection: collection_kind(value), ..Self::named::<V>(kind, "", names) }
    }

    pub(super) fn is_enum(&self) -> bool {
        self.kind == "enum"
    }

    pub(super) fn has_names(&self) -> bool {
        self.is_enum() || self.kind == "struct"
    }

    pub(super) fn is_identifier(&self) -> bool {
        self.kind == "identifier"
    }

    /// Why this type cannot be read by position, as the rest of a sentence about it.
    pub(super) fn unsupported(&self) -> Option<String> {
        let value = self.value;
        let cause = match self.kind {
            "identifier" => {
                "is read from a name, as with `#[serde(field_identifier)]` or \
                 `#[serde(variant_identifier)]`. Remove that attribute"
            }
            "any" if self.visitor.contains("::TaggedContentVisitor<") => {
                "is an enum with `#[serde(tag)]`, which needs a format that stores names. Remove \
                 that attribute. If JSON needs it, give JSON a type of its own"
            }
            "any" if self.visitor.contains("::content::") => {
                "is an enum with `#[serde(untagged)]`, which needs a format that stores types. \
                 Remove that attribute. If JSON needs it, give JSON a type of its own"
            }
            "any" if value.starts_with("rust_decimal::") => {
                "is a `rust_decimal::Decimal`, which by default needs a format that stores types. \
                 Enable that crate's feature `serde-str`, or enable `serde-with-str` and add \
                 `#[serde(with = \"rust_decimal::serde::str\")]`"
            }
            "any" => {
                return Some(format!(
                    "is or contains a `{value}`, which calls `deserialize_any`, and so needs a \
                     format that stores types. Use a type with a fixed structure, or keep the \
                     value as text in a `String`"
                ));
            }
            _ => return None,
        };
        Some(cause.to_owned())
    }

    /// What is wrong with this type if its first part is an identifier.
    pub(super) fn if_it_needs_names(&self) -> Option<String> {
        let (name, attribute, instead) = match self.kind {
            "map" => (self.value, "flatten", ", and keep the inner value as a field"),
            "struct" => (self.name, "tag, content", ""),
            _ => return None,
        };
        Some(format!(
            "`{name}` has `#[serde({attribute})]`, which needs a format that stores names. Remove \
             that attribute{instead}. If JSON needs it, give JSON a type of its own"
        ))
    }

    pub(super) fn kind(&self) -> String {
        match self.count {
            ..=TUPLE_LENGTH_MAX => self.kind.to_owned(),
            count => format!("array of {count}"),
        }
    }

    pub(super) fn name(&self) -> String {
        match self.variant {
            "" => self.name.to_owned(),
            variant => format!("{}::{variant}", self.name),
        }
    }

    pub(super) fn part_names(&self) -> Vec<String> {
        match self.count {
            0 => self.names.iter().map(|name| (*name).to_owned()).collect(),
            1..=TUPLE_LENGTH_MAX => (0..self.count).map(|index| index.to_string()).collect(),
            _ => vec!["0".to_owned()],
        }
    }
}

/// One call of a type's `deserialize`.
pub(super) struct Run<'a> {
    /// Whether to select fields and variants by their names instead of their positions.
    pub(super) uses_names: bool,
    /// Whether to make up a whole value, instead of failing once the node is found.
    pub(super) completes: bool,
    /// Whether made-up numbers are zero, and made-up strings empty.
    pub(super) prefers_empty: bool,
    pub(super) found: Option<Found>,
    /// Identifies the field or variant that the path's last name has selected, if that is derived.
    pub(super) identifier: Option<u64>,
    guesses: &'a mut Guesses,
    /// The visitor that got the last guess, and how many guesses there are for it.
    last_guess: Option<(&'static str, usize)>,
}

impl<'a> Run<'a> {
    pub(super) fn new(guesses: &'a mut Guesses) -> Self {
        let (completes, prefers_empty, found, identifier, last_guess) = Default::default();
        Self { uses_names: true, completes, prefers_empty, found, identifier, guesses, last_guess }
    }

    pub(super) fn deserialize<T: DeserializeOwned>(&mut self, path: &[usize]) -> Result<T, Error> {
        T::deserialize(Probe { run: self, path: Some(path), depth: 0, expected: type_name::<T>() })
    }

    /// Blames the failure of this run on its last guess. Returns whether there is another to try.
    pub(super) fn reject_last_guess(self) -> bool {
        let Some((visitor, count)) = self.last_guess else { return false };
        let rejected = self.guesses.entry(visitor).or_default();
        *rejected = (*rejected + 1) % count;
        *rejected > 0
    }

    /// Picks one of `count` guesses for the visitor `V`.
    fn guess<V>(&mut self, count: usize) -> usize {
        self.last_guess = Some((type_name::<V>(), count.max(1)));
        self.guesses.get(type_name::<V>()).map_or(0, |rejected| rejected % count.max(1))
    }
}

struct Probe<'r, 'a> {
    run: &'r mut Run<'a>,
    /// The rest of the path, or `None` for a value beside it, which we make up.
    path: Option<&'r [usize]>,
    /// The distance from the path.
    depth: usize,
    /// The Rust type that is being read. If a visitor makes another, some code converts that.
    expected: &'static str,
}

impl<'a> Probe<'_, 'a> {
    /// Notes that the type asks for `found`. Returns the part that the path continues in, if any.
    fn enter(&mut self, found: Found) -> Result<Option<usize>, Error> {
        match self.path {
            Some([next, ..]) => Ok(Some(*next)),
            Some([]) if !self.run.completes => {
                self.run.found = Some(found);
                Err(Error::custom("found"))
            }
            _ if self.depth > GUESS_DEPTH_MAX => Err(Error::custom("too deep")),
            _ => Ok(None),
        }
    }

    /// Like [`Self::enter`], for a type that `V` reads.
    fn enter_with<'de, V: Visitor<'de>>(&mut self, found: Found) -> Result<Option<usize>, Error> {
        let is_serdes = type_name::<V>().starts_with("serde_core::de::impls::");
        let is_plain = (is_serdes || is_derived::<V>())
            && found.collection != "heap"
            && contents(self.expected, "alloc::boxed::Box<") == type_name::<V::Value>();
        self.enter(Found { is_plain, ..found })
    }

    /// Lets `seed` read one of the type's parts.
    fn read<'de, S: DeserializeSeed<'de>>(
        &mut self,
        index: usize,
        seed: S,
    ) -> Result<S::Value, Error> {
        seed.deserialize(self.part(index, type_name::<S::Value>()))
    }

    /// Passes a field's or variant's name to `seed`. `is_last` means that it ends the path.
    ///
    /// serde lists aliases like other names. But a derived implementation turns each name into a
    /// value of an enum called `__Field`, which is the same for the aliases.
    fn identify<'de, S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
        name: &str,
        is_last: bool,
    ) -> Result<S::Value, Error> {
        let identifier = seed.deserialize(StrDeserializer::<Error>::new(name))?;
        if is_last && type_name::<S::Value>().ends_with("::__Field") {
            let mut hasher = DefaultHasher::new();
            std::mem::discriminant(&identifier).hash(&mut hasher);
            self.run.identifier = Some(hasher.finish());
        }
        Ok(identifier)
    }

    fn unsupported<'de, V: Visitor<'de>>(mut self, kind: &'static str) -> Result<V::Value, Error> {
        self.enter(Found { value: type_name::<V::Value>(), ..Found::new::<V>(kind, "", 0) })?;
        // No other guess would help.
        self.run.last_guess = None;
        Err(Error::custom("not self-describing"))
    }

    fn part(&mut self, index: usize, expected: &'static str) -> Probe<'_, 'a> {
        let path = self.path.and_then(|path| path.strip_prefix(&[index]));
        let depth = if path.is_some() { 0 } else { self.depth + 1 };
        Probe { run: self.run, path, depth, expected }
    }

    fn tuple<'de, V: Visitor<'de>>(mut self, found: Found, visitor: V) -> Result<V::Value, Error> {
        self.enter_with::<V>(found)?;
        visitor.visit_seq(Parts::new(self, 0..found.count))
    }

    fn fields<'de, V: Visitor<'de>>(mut self, found: Found, visitor: V) -> Result<V::Value, Error> {
        let all = 0..found.names.len();
        match self.enter_with::<V>(found)? {
            Some(first) if self.run.uses_names => {
                let order = [first].into_iter().chain(all.filter(|index| *index != first));
                visitor.visit_map(Parts { names: found.names, ..Parts::new(self, order) })
            }
            _ => visitor.visit_seq(Parts::new(self, all)),
        }
    }
}

/// Implements methods for types without parts. `$value` gets the index of a guess.
macro_rules! leaves {
    ($($method:ident: $kind:literal, $visit:ident, $count:expr, $value:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
            self.enter_with::<V>(Found { kind: $kind, ..Found::default() })?;
            if self.run.prefers_empty {
                return visitor.$visit(Default::default());
            }
            let guess = self.run.guess::<V>($count);
            visitor.$visit($value(guess))
        }
    )*};
}

macro_rules! numbers {
    ($($method:ident: $kind:literal, $visit:ident;)*) => {
        leaves! { $($method: $kind, $visit, NUMBERS.len(), |guess: usize| NUMBERS[guess].into();)* }
    };
}

impl<'de> de::Deserializer<'de> for Probe<'_, '_> {
    type Error = Error;

    numbers! {
        deserialize_u8: "u8", visit_u8;
        deserialize_u16: "u16", visit_u16;
        deserialize_u32: "u32", visit_u32;
        deserialize_u64: "u64", visit_u64;
        deserialize_u128: "u128", visit_u128;
        deserialize_i16: "i16", visit_i16;
        deserialize_i32: "i32", visit_i32;
        deserialize_i64: "i64", visit_i64;
        deserialize_i128: "i128", visit_i128;
        deserialize_f32: "f32", visit_f32;
        deserialize_f64: "f64", visit_f64;
    }

    leaves! {
        deserialize_i8: "i8", visit_i8, NUMBERS.len(), |guess: usize| NUMBERS[guess].cast_signed();
        deserialize_bool: "bool", visit_bool, 2, |guess| guess == 1;
        deserialize_char: "char", visit_char, 1, |_| 'a';
        deserialize_str: "string", visit_borrowed_str, TEXTS.len(), |guess: usize| TEXTS[guess];
        deserialize_string: "string", visit_borrowed_str, TEXTS.len(), |guess: usize| TEXTS[guess];
        deserialize_bytes: "bytes", visit_borrowed_bytes, BYTE_COUNTS.len(), bytes;
        deserialize_byte_buf: "bytes", visit_borrowed_bytes, BYTE_COUNTS.len(), bytes;
    }

    fn deserialize_unit<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.enter_with::<V>(Found { kind: "unit", ..Found::default() })?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        match self.enter_with::<V>(Found::named::<V>("option", "", &["value"]))? {
            Some(index) => visitor.visit_some(
                self.part(index, contents(type_name::<V::Value>(), "core::option::Option<")),
            ),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let found = Found::new::<V>("newtype", name, 1);
        // A derived visitor also accepts a tuple, and then shows the type of its contents.
        if is_derived::<V>() {
            return self.tuple(found, visitor);
        }
        self.enter(found)?;
        visitor.visit_newtype_struct(self.part(0, ""))
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let element = self.enter_with::<V>(Found::collection::<V>("sequence", &["element"]))?;
        visitor.visit_seq(Parts::new(self, element))
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let has_entry =
            self.enter_with::<V>(Found::collection::<V>("map", &["key", "value"]))?.is_some();
        visitor.visit_map(Entry { probe: self, has_entry })
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple_struct("", count, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.tuple(Found::new::<V>("tuple", name, count), visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(Found::named::<V>("struct", name, fields), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let chosen = self.enter_with::<V>(Found::named::<V>("enum", name, variants))?;
        let index = chosen.unwrap_or_else(|| self.run.guess::<V>(variants.len()));
        let variant = variants.get(index).ok_or_else(|| Error::custom("no variants"))?;
        let found = Found { variant, is_plain: true, ..Found::new::<V>("", name, 0) };
        visitor.visit_enum(Variant {
            probe: self.part(index, type_name::<V::Value>()),
            index,
            found,
        })
    }

    // Postcard doesn't support these either.
    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        self.unsupported::<V>("any")
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        self.unsupported::<V>("identifier")
    }

    serde::forward_to_deserialize_any!(ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }
}

fn is_derived<V>() -> bool {
    type_name::<V>().split_once("::__Visitor").is_some_and(|(path, _)| path.contains("Deserialize"))
}

/// The argument of `type_name` if that begins with `wrapper`, and otherwise all of it.
fn contents(type_name: &'static str, wrapper: &str) -> &'static str {
    type_name.strip_prefix(wrapper).and_then(|it| it.strip_suffix('>')).unwrap_or(type_name)
}

fn bytes(guess: usize) -> &'static [u8] {
    &[1; 64][..BYTE_COUNTS[guess]]
}

/// The elements of a tuple or a sequence, or the fields of a struct.
struct Parts<'r, 'a> {
    probe: Probe<'r, 'a>,
    /// The remaining parts, the next one last.
    order: Vec<usize>,
    names: &'static [&'static str],
}

impl<'r, 'a> Parts<'r, 'a> {
    fn new(probe: Probe<'r, 'a>, order: impl IntoIterator<Item = usize>) -> Self {
        let mut order: Vec<usize> = order.into_iter().collect();
        order.reverse();
        Self { probe, order, names: &[] }
    }
}

impl<'de> SeqAccess<'de> for Parts<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.order.pop().map(|index| self.probe.read(index, seed)).transpose()
    }
}

impl<'de> MapAccess<'de> for Parts<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(&index) = self.order.last() else { return Ok(None) };
        let is_last = self.probe.path == Some(&[index]);
        self.probe.identify(seed, self.names[index], is_last).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.next_element_seed(seed)?.ok_or_else(|| Error::custom("no more fields"))
    }
}

/// A map with at most one entry.
struct Entry<'r, 'a> {
    probe: Probe<'r, 'a>,
    has_entry: bool,
}

impl<'de> MapAccess<'de> for Entry<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let has_entry = std::mem::take(&mut self.has_entry);
        has_entry.then(|| self.probe.read(0, seed)).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.probe.read(1, seed)
    }

    /// Visits the value first if the path leads there, so that we need not guess a key.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Error> {
        if !self.has_entry {
            return Ok(None);
        }
        if let Some([1, ..]) = self.probe.path {
            let value = self.next_value_seed(value)?;
            return Ok(self.next_key_seed(key)?.map(|key| (key, value)));
        }
        let key = self.next_key_seed(key)?;
        Ok(key.zip(Some(self.next_value_seed(value)?)))
    }
}

struct Variant<'r, 'a> {
    probe: Probe<'r, 'a>,
    index: usize,
    /// The variant's node, but for its kind and its parts.
    found: Found,
}

impl<'de> EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<(S::Value, Self), Error> {
        let variant = if self.probe.run.uses_names {
            let is_last = self.probe.path.is_some_and(<[usize]>::is_empty);
            self.probe.identify(seed, self.found.variant, is_last)
        } else {
            seed.deserialize(U32Deserializer::new(self.index as u32))
        };
        Ok((variant?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(mut self) -> Result<(), Error> {
        self.probe.enter(Found { kind: "unit", ..self.found }).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<S::Value, Error> {
        self.probe.enter(Found { kind: "newtype", count: 1, ..self.found })?;
        self.probe.read(0, seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.probe.tuple(Found { kind: "tuple", count, ..self.found }, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.probe.fields(Found { kind: "struct", names, ..self.found }, visitor)
    }
}
