//! Types that are made at run time, and that drive serde as derived implementations do.

use serde::de::{self, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;

/// The explorer tells collections apart by their Rust types, so each needs a number of its own.
pub(super) const COLLECTIONS_MAX: usize = 3;
pub(super) const PARTS_MAX: usize = 4;

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Type {
    Byte,
    Unsigned,
    Signed,
    Text,
    /// Written as unsigned and read as signed, as with a lone `serialize_with`.
    OneSided,
    Newtype(&'static str, Box<Type>),
    /// Its number, and its element.
    Collection(Collection, usize, Box<Type>),
    Struct(&'static str, Vec<Part>),
    Enum(&'static str, Vec<Part>),
}

/// The keys of a map are unsigned.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Collection {
    Option,
    Vec,
    HashSet,
    BTreeSet,
    HashMap,
    BTreeMap,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Part {
    /// Its name, and then its aliases. The last one is its first name ever.
    pub(super) names: Vec<&'static str>,
    /// `skip` for a variant, and `skip_serializing_if` of an even number for a field.
    pub(super) is_skipped: bool,
    pub(super) contents: Type,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum Value {
    Number(i64),
    Text(String),
    /// Fields or elements. Those of a set are sorted.
    Parts(Vec<Value>),
    Map(BTreeMap<u64, Value>),
    Variant(usize, Box<Value>),
}

thread_local! {
    /// The element type of each collection, and then the whole type.
    static TYPES: RefCell<[Option<Type>; COLLECTIONS_MAX + 1]> = RefCell::default();
}

/// A value of the type with this number.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Numbered<const NUMBER: usize>(pub(super) Value);

/// A value of the type that was [selected](Type::select) last.
pub(super) type Selected = Numbered<COLLECTIONS_MAX>;

impl Type {
    pub(super) fn select(&self) {
        set_type(COLLECTIONS_MAX, self);
    }
}

fn set_type(number: usize, of: &Type) {
    TYPES.with_borrow_mut(|types| types[number] = Some(of.clone()));
}

fn get_type(number: usize) -> Type {
    TYPES.with_borrow(|types| types[number].clone().unwrap())
}

impl Serialize for Selected {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        Written(&self.0, &get_type(COLLECTIONS_MAX)).serialize(out)
    }
}

impl<'de, const NUMBER: usize> Deserialize<'de> for Numbered<NUMBER> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        get_type(NUMBER).deserialize(input).map(Self)
    }
}

struct Written<'a>(&'a Value, &'a Type);

/// An element of a set.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Element<'a>(&'a Value, usize);

impl Serialize for Element<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        Written(self.0, &get_type(self.1)).serialize(out)
    }
}

impl Serialize for Written<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match (self.1, self.0) {
            (Type::Newtype(name, inner), value) => {
                out.serialize_newtype_struct(name, &Written(value, inner))
            }
            (Type::Byte, Value::Number(number)) => out.serialize_u8(*number as u8),
            (Type::Signed, Value::Number(number)) => out.serialize_i64(*number),
            (_, Value::Number(number)) => out.serialize_u64(*number as u64),
            (Type::Text, Value::Text(text)) => out.serialize_str(text),
            (Type::Struct(name, fields), Value::Parts(values)) => {
                let mut out = out.serialize_struct(name, fields.len())?;
                for (field, value) in fields.iter().zip(values) {
                    if field.is_skipped && matches!(value, Value::Number(it) if it % 2 == 0) {
                        out.skip_field(field.names[0])?;
                    } else {
                        out.serialize_field(field.names[0], &Written(value, &field.contents))?;
                    }
                }
                out.end()
            }
            (Type::Enum(name, variants), Value::Variant(index, value)) => {
                let Part { names, contents, .. } = &variants[*index];
                out.serialize_newtype_variant(
                    name,
                    *index as u32,
                    names[0],
                    &Written(value, contents),
                )
            }
            (Type::Collection(collection, number, element), Value::Parts(values)) => {
                set_type(*number, element);
                let mut elements = values.iter().map(|value| Element(value, *number));
                match collection {
                    Collection::Option => elements.next().serialize(out),
                    Collection::HashSet => elements.collect::<HashSet<_>>().serialize(out),
                    Collection::BTreeSet => elements.collect::<BTreeSet<_>>().serialize(out),
                    _ => elements.collect::<Vec<_>>().serialize(out),
                }
            }
            (Type::Collection(collection, _, element), Value::Map(values)) => {
                let entries = values.iter().map(|(key, value)| (key, Written(value, element)));
                match collection {
                    Collection::HashMap => entries.collect::<HashMap<_, _>>().serialize(out),
                    _ => entries.collect::<BTreeMap<_, _>>().serialize(out),
                }
            }
            _ => unreachable!("the value has another type"),
        }
    }
}

/// What serde's derive calls the identifier of a field or variant.
#[derive(Clone, Copy)]
enum __Field {
    First,
    Second,
    Third,
    Fourth,
    Fifth,
}

/// Reads the identifier of one of these parts.
struct Identifier<'a>(&'a [&'a Part]);

impl<'de> DeserializeSeed<'de> for Identifier<'_> {
    type Value = __Field;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<__Field, D::Error> {
        input.deserialize_identifier(self)
    }
}

impl Visitor<'_> for Identifier<'_> {
    type Value = __Field;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an identifier")
    }

    fn visit_u64<E: de::Error>(self, index: u64) -> Result<__Field, E> {
        use __Field::*;
        let known = &[First, Second, Third, Fourth, Fifth][..self.0.len()];
        known.get(index as usize).copied().ok_or_else(|| E::custom("unknown"))
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<__Field, E> {
        let index = self.0.iter().position(|part| part.names.contains(&name));
        self.visit_u64(index.unwrap() as u64)
    }
}

impl Type {
    /// The fields or variants that it reads.
    fn readable(&self) -> Vec<&Part> {
        match self {
            Self::Struct(_, fields) => fields.iter().collect(),
            Self::Enum(_, variants) => variants.iter().filter(|it| !it.is_skipped).collect(),
            _ => Vec::new(),
        }
    }
}

fn read_collection<'de, const NUMBER: usize, D: Deserializer<'de>>(
    collection: Collection,
    input: D,
) -> Result<Value, D::Error> {
    fn list<const NUMBER: usize>(all: impl IntoIterator<Item = Numbered<NUMBER>>) -> Vec<Value> {
        all.into_iter().map(|it| it.0).collect()
    }
    fn map<const NUMBER: usize>(all: impl IntoIterator<Item = (u64, Numbered<NUMBER>)>) -> Value {
        Value::Map(all.into_iter().map(|(key, it)| (key, it.0)).collect())
    }
    Ok(match collection {
        Collection::Option => Value::Parts(list::<NUMBER>(Option::deserialize(input)?)),
        Collection::Vec => Value::Parts(list::<NUMBER>(Vec::deserialize(input)?)),
        Collection::BTreeSet => Value::Parts(list::<NUMBER>(BTreeSet::deserialize(input)?)),
        Collection::HashSet => {
            let mut elements = list::<NUMBER>(<HashSet<_>>::deserialize(input)?);
            elements.sort();
            Value::Parts(elements)
        }
        Collection::HashMap => map::<NUMBER>(<HashMap<_, _>>::deserialize(input)?),
        Collection::BTreeMap => map::<NUMBER>(BTreeMap::deserialize(input)?),
    })
}

impl<'de> DeserializeSeed<'de> for &Type {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        let names = || self.readable().iter().flat_map(|it| it.names.clone()).collect::<Vec<_>>();
        match self {
            Type::Byte => u8::deserialize(input).map(|it| Value::Number(it.into())),
            Type::Unsigned => u64::deserialize(input).map(|it| Value::Number(it as i64)),
            Type::Signed | Type::OneSided => i64::deserialize(input).map(Value::Number),
            Type::Text => String::deserialize(input).map(Value::Text),
            Type::Newtype(name, _) => input.deserialize_newtype_struct(name, self),
            Type::Struct(name, _) => input.deserialize_struct(name, names().leak(), self),
            Type::Enum(name, _) => input.deserialize_enum(name, names().leak(), self),
            Type::Collection(collection, number, element) => {
                set_type(*number, element);
                match number {
                    0 => read_collection::<0, D>(*collection, input),
                    1 => read_collection::<1, D>(*collection, input),
                    _ => read_collection::<2, D>(*collection, input),
                }
            }
        }
    }
}

impl<'de> Visitor<'de> for &Type {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        let Type::Newtype(_, inner) = self else { unreachable!() };
        inner.deserialize(input)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let field = |it: &Part| Ok(input.next_element_seed(&it.contents)?.unwrap());
        self.readable().into_iter().map(field).collect::<Result<_, _>>().map(Value::Parts)
    }

    /// The explorer only reads by name to reach one field, and then fails.
    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let fields = self.readable();
        let field = input.next_key_seed(Identifier(&fields))?.unwrap();
        input.next_value_seed(&fields[field as usize].contents)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, input: A) -> Result<Value, A::Error> {
        let (Type::Enum(_, all), readable) = (self, self.readable()) else { unreachable!() };
        let (index, contents) = input.variant_seed(Identifier(&readable))?;
        let variant = readable[index as usize];
        let value = contents.newtype_variant_seed(&variant.contents)?;
        Ok(Value::Variant(all.iter().position(|it| it == variant).unwrap(), value.into()))
    }
}
