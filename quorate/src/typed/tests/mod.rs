//! Generates types, values and changes to the types, and checks that each value either arrives as
//! it was sent or is refused (rule V8).

mod generated;

use super::encoder::Encoder;
use super::message::{self, Reader};
use super::{decode_all, encode};
use fastrand::Rng;
use generated::{COLLECTIONS_MAX, Collection, Numbered, PARTS_MAX, Part, Selected, Type, Value};
use quorate_replica::{ApplicationIdentity, MachineKind, Schema};
use std::collections::BTreeSet;

const TYPES: u64 = 60;
const VALUES: usize = 8;

struct Generator {
    random: Rng,
    collections: usize,
    /// Whether types may have attributes that cannot work.
    is_careless: bool,
}

impl Generator {
    /// One generator for each seed. `QUORATE_SEED` sets the first, and `QUORATE_TYPES` how many.
    fn all(is_careless: bool) -> impl Iterator<Item = Self> {
        let first: u64 = std::env::var("QUORATE_SEED").map_or(0, |it| it.parse().unwrap());
        let count = std::env::var("QUORATE_TYPES").map_or(TYPES, |it| it.parse().unwrap());
        // Seed 1131 removes the outer of two newtypes.
        (first..first + count).chain([1131]).map(move |seed| {
            println!("seed {seed}");
            Self { random: Rng::with_seed(seed), collections: 0, is_careless }
        })
    }

    fn name(&mut self) -> &'static str {
        format!("name{}", self.random.u32(..)).leak()
    }

    fn part(&mut self, depth: usize, may_skip: bool) -> Part {
        let is_skipped = may_skip && self.is_careless && self.random.u8(..4) == 0;
        Part { names: vec![self.name()], is_skipped, contents: self.any_type(depth) }
    }

    fn any_type(&mut self, depth: usize) -> Type {
        use Collection::*;
        let count = self.random.usize(2..=PARTS_MAX);
        match self.random.u8(if depth == 0 { 0..5 } else { 3..14 }) {
            0 => Type::Byte,
            1 => Type::Signed,
            2 if self.is_careless && self.random.bool() => Type::OneSided,
            2 | 3 => Type::Unsigned,
            4 => Type::Text,
            5 => Type::Newtype(self.name(), self.any_type(depth - 1).into()),
            6..10 if self.collections < COLLECTIONS_MAX => {
                let all = [Option, Vec, HashSet, BTreeSet, HashMap, BTreeMap];
                let (collection, number) = (self.random.choice(all).unwrap(), self.collections);
                self.collections += 1;
                Type::Collection(collection, number, self.any_type(depth - 1).into())
            }
            6..12 => {
                Type::Struct(self.name(), (0..count).map(|_| self.part(depth - 1, true)).collect())
            }
            _ => Type::Enum(
                self.name(),
                (1..=count).map(|at| self.part(depth - 1, at < count)).collect(),
            ),
        }
    }

    fn value(&mut self, of: &Type) -> Value {
        let small = self.random.i64(0..4);
        let number = if self.random.bool() { small } else { self.random.i64(0..1 << 20) };
        match of {
            Type::Byte => Value::Number(number % 256),
            Type::Unsigned | Type::OneSided => Value::Number(number),
            Type::Signed => Value::Number(number - 2),
            Type::Text => Value::Text(
                "a long common prefix ".repeat(small as usize / 2) + &number.to_string(),
            ),
            Type::Newtype(_, inner) => self.value(inner),
            Type::Struct(_, fields) => {
                Value::Parts(fields.iter().map(|it| self.value(&it.contents)).collect())
            }
            Type::Enum(_, variants) => {
                let usable = (0..variants.len()).filter(|index| !variants[*index].is_skipped);
                let index = self.random.choice(usable.collect::<Vec<_>>()).unwrap();
                Value::Variant(index, self.value(&variants[index].contents).into())
            }
            Type::Collection(collection, _, element) => {
                let elements: Vec<_> = (0..small * 2).map(|_| self.value(element)).collect();
                let keys = std::iter::repeat_with(|| self.random.u64(..1000));
                match collection {
                    Collection::Option => Value::Parts(elements.into_iter().take(1).collect()),
                    Collection::Vec => Value::Parts(elements),
                    Collection::HashMap | Collection::BTreeMap => {
                        Value::Map(keys.zip(elements).collect())
                    }
                    _ => Value::Parts(BTreeSet::from_iter(elements).into_iter().collect()),
                }
            }
        }
    }

    /// Returns a copy of `of` in which `change` has altered one of its types.
    fn changed(&mut self, of: &Type, change: fn(&mut Self, &mut Type)) -> Type {
        let mut copy = of.clone();
        while copy == *of {
            let mut target = &mut copy;
            while self.random.u8(..3) > 0 {
                target = match target {
                    Type::Newtype(_, inner) | Type::Collection(_, _, inner) => inner,
                    Type::Struct(_, parts) | Type::Enum(_, parts) => {
                        &mut self.random.choice(parts).unwrap().contents
                    }
                    leaf => leaf,
                };
            }
            change(self, target);
        }
        copy
    }

    fn harmless_change(&mut self, target: &mut Type) {
        use Collection::*;
        match (self.random.u8(..4), &mut *target) {
            (0, _) => *target = Type::Newtype(self.name(), target.clone().into()),
            (_, Type::Newtype(_, inner)) => *target = (**inner).clone(),
            (_, Type::Collection(collection, ..)) => {
                *collection = match *collection {
                    HashSet => BTreeSet,
                    BTreeSet => HashSet,
                    HashMap => BTreeMap,
                    BTreeMap => HashMap,
                    other => other,
                }
            }
            (1, Type::Struct(name, _) | Type::Enum(name, _)) => *name = self.name(),
            (2, Type::Enum(_, variants)) => variants.push(self.part(0, false)),
            (_, Type::Struct(_, parts) | Type::Enum(_, parts)) => {
                let name = self.name();
                self.random.choice(parts).unwrap().names.insert(0, name);
            }
            _ => {}
        }
    }

    fn harmful_change(&mut self, target: &mut Type) {
        match (self.random.u8(..4), &mut *target) {
            (0, Type::Struct(_, parts) | Type::Enum(_, parts)) => parts.swap(0, 1),
            (1, Type::Struct(_, parts) | Type::Enum(_, parts)) => drop(parts.remove(0)),
            (2, Type::Struct(_, parts) | Type::Enum(_, parts)) => {
                parts.insert(0, self.part(0, false))
            }
            (_, Type::Struct(_, fields)) => fields.push(self.part(0, false)),
            (_, Type::Byte | Type::Signed | Type::Text) => *target = Type::Unsigned,
            (_, Type::Unsigned) => *target = Type::Signed,
            (_, Type::Collection(list @ Collection::Vec, ..)) => *list = Collection::BTreeSet,
            _ => {}
        }
    }
}

/// Describes a value by the first names of its fields and variants, and not by their positions.
fn meaning(value: &Value, of: &Type) -> String {
    let named = |part: &Part, value| (*part.names.last().unwrap(), meaning(value, &part.contents));
    match (of, value) {
        (Type::Newtype(_, inner), _) => meaning(value, inner),
        (Type::Struct(_, fields), Value::Parts(values)) => {
            let fields: BTreeSet<_> =
                fields.iter().zip(values).map(|it| named(it.0, it.1)).collect();
            format!("{fields:?}")
        }
        (Type::Enum(_, all), Value::Variant(index, value)) => {
            format!("{:?}", named(&all[*index], value))
        }
        (Type::Collection(_, _, element), Value::Parts(all)) => {
            all.iter().map(|it| meaning(it, element) + ",").collect()
        }
        (Type::Collection(_, _, element), Value::Map(all)) => {
            all.iter().map(|(key, it)| format!("{key}: {},", meaning(it, element))).collect()
        }
        _ => format!("{value:?}"),
    }
}

/// Returns the bytes and the outline of a message.
fn send(value: &Value, of: &Type) -> Result<(Vec<u8>, Vec<u8>), String> {
    of.select();
    Encoder::with(|encoder| {
        Reader::new::<Selected>().put(&Numbered(value.clone()), encoder)?;
        Ok((encoder.bytes.clone(), encoder.outline.clone()))
    })
}

fn read_event(of: &Type, (payload, outline): &(Vec<u8>, Vec<u8>)) -> Result<Value, String> {
    of.select();
    Reader::new::<Selected>().read_event(payload, outline).map(|it: Selected| it.0)
}

#[test]
fn bytes_are_not_read_as_text() {
    let error = Encoder::with(|encoder| {
        encoder.put(c"AAAA").unwrap();
        Reader::new::<String>().read_event::<String>(&encoder.bytes, &encoder.outline)
    });
    assert!(error.unwrap_err().contains("written as bytes, but read as text"));
}

/// A release with commands of this type.
fn release(of: &Type, version: u32) -> ApplicationIdentity {
    of.select();
    let (command, fault) = message::inspect::<Selected>(None);
    let (reply, states) = (Some(command.clone()), Vec::new());
    let mut identity = ApplicationIdentity::new(MachineKind::Typed, Some("app"), "", version);
    identity.schema = Some(Schema { command, reply, query: None, answer: None, states, fault });
    identity
}

#[test]
fn value_round_trips_or_is_refused() {
    let mut outcomes = [0; 2];
    for mut generator in Generator::all(true) {
        let of = generator.any_type(3);
        for _ in 0..VALUES {
            let value = generator.value(&of);
            let sent = send(&value, &of);
            outcomes[usize::from(sent.is_ok())] += 1;
            if let Ok((bytes, _)) = sent {
                assert_eq!(decode_all::<Selected>(&bytes).unwrap().0, value, "{of:?}");
            }
        }
    }
    assert!(outcomes.iter().all(|count| *count > TYPES), "{outcomes:?}");
}

#[test]
fn harmless_change_raises_no_alarm() {
    for mut generator in Generator::all(false) {
        let old = generator.any_type(3);
        let new = generator.changed(&old, Generator::harmless_change);
        let [before, after] = [release(&old, 1), release(&new, 2)];
        assert_eq!(after.schema.as_ref().unwrap().fault, None, "{new:?}");
        assert_eq!(after.check_peer("new", &before, "old"), Ok(()));
        assert_eq!(before.check_cluster(&after), Ok(()));

        for _ in 0..VALUES {
            let value = generator.value(&old);
            let sent = send(&value, &old).unwrap();
            let state = encode::<Selected>(&Numbered(value.clone())).unwrap();
            assert_eq!(read_event(&new, &sent).as_ref(), Ok(&value), "{new:?}");
            assert_eq!(send(&value, &new).unwrap().0, sent.0, "{new:?}");
            assert_eq!(encode::<Selected>(&Numbered(value)).unwrap(), state, "{new:?}");
        }
    }
}

#[test]
fn harmful_change_is_refused() {
    for mut generator in Generator::all(false) {
        let old = generator.any_type(3);
        let new = generator.changed(&old, Generator::harmful_change);
        let [before, after] = [release(&old, 1), release(&new, 2)];
        after.check_peer("new", &before, "old").unwrap_err();
        let refusal = before.check_cluster(&after).unwrap_err();

        // A subscriber may collect a list in a set.
        if refusal.to_string().contains("from a list to a set") {
            continue;
        }
        for _ in 0..VALUES {
            let value = generator.value(&old);
            if let Ok(read) = read_event(&new, &send(&value, &old).unwrap()) {
                assert_eq!(meaning(&read, &new), meaning(&value, &old), "{old:?} {new:?}");
            }
        }
    }
}
