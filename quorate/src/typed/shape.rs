//! Finds the [`Shape`] of a serde type, by watching what its `Deserialize` implementation asks for.
//!
//! One run follows one path into the type, and reports the node at its end. `serde-reflection`
//! instead builds a whole value, so it stops at the first field that validates its input, such as a
//! UUID. It also needs unique type names, and a call for each nested enum.
//!
//! A run only makes up values that precede its path in a tuple. If the type rejects all of our
//! guesses, the node stays unknown, and matches any other.

use super::probe::{Found, Guesses, Run};
use quorate_replica::{Shape, ShapeNode, ShapePart, guard};
use serde::de::DeserializeOwned;
use std::collections::HashMap;

/// How many runs may try to reach one node.
const ATTEMPTS_MAX: usize = 64;
/// Limits the work for a type whose implementation invents ever more types.
const NODES_MAX: usize = 1 << 14;

/// What we have found out about a type.
pub(super) struct Explored<T> {
    pub(super) shape: Shape,
    /// Why the type cannot read an encoding by position, and what to write instead.
    pub(super) fault: Option<String>,
    /// Whether only serde's own or derived code reads it, which accepts all values of its shape.
    pub(super) is_plain: bool,
    /// Made-up values, which together contain every part of the type that accepts our guesses.
    pub(super) samples: Vec<T>,
}

/// Explores `T`. Also records the version of each variant, if there is a `version_of`.
pub(super) fn explore<T: DeserializeOwned>(version_of: Option<fn(&T) -> u32>) -> Explored<T> {
    let (known, guesses, by_name, by_position) = Default::default();
    let found =
        Explored { shape: Shape::default(), fault: None, is_plain: true, samples: Vec::new() };
    let mut explorer = Explorer { version_of, found, known, guesses, by_name, by_position };
    explorer.sample();
    explorer.visit("it");
    explorer.found
}

struct Explorer<T> {
    version_of: Option<fn(&T) -> u32>,
    found: Explored<T>,
    /// The index of each type that we have seen. A type may contain itself.
    known: HashMap<Found, usize>,
    guesses: Guesses,
    /// The current path, as indexes into serde's lists of names, which include aliases.
    by_name: Vec<usize>,
    /// The same path, as positions in the encoding.
    by_position: Vec<usize>,
}

impl<T: DeserializeOwned> Explorer<T> {
    /// Adds the node at the current path and everything inside it. Returns its index. `place`
    /// describes the field or variant that contains it.
    fn visit(&mut self, place: &str) -> usize {
        let has_room = self.found.shape.0.len() < NODES_MAX;
        let mut found = self.find().filter(|_| has_room).unwrap_or_default();
        if let Some(cause) = found.unsupported() {
            self.found.fault.get_or_insert(format!("{place} {cause}"));
            found = Found::default();
        }
        self.found.is_plain &= found.is_plain;
        if let Some(index) = self.known.get(&found) {
            return *index;
        }
        let index = self.found.shape.0.len();
        let (kind, name, collection) = (found.kind(), found.name(), found.collection.into());
        let owner = name.clone();
        self.found.shape.0.push(ShapeNode { kind, name, collection, parts: Vec::new() });
        self.known.insert(found, index);
        if let Some(cause) = found.if_it_needs_names()
            && self.first_part().is_some_and(|part| part.is_identifier())
        {
            self.found.fault = Some(cause);
        }

        let mut parts: Vec<ShapePart> = Vec::new();
        let (mut position, mut previous) = (0, None);
        for (number, name) in found.part_names().into_iter().enumerate() {
            self.by_name.push(number);
            let identifier = found.has_names().then(|| self.identifier()).flatten();
            if let Some(last) =
                parts.last().filter(|_| identifier.is_some_and(|_| identifier == previous))
            {
                parts.push(ShapePart { name, is_alias: true, ..*last });
            } else {
                self.by_position.push(position);
                let version = self.sample().filter(|_| found.is_enum());
                let inner = format!("`{name}` in `{owner}`");
                let node = self.visit(if found.has_names() { &inner } else { place });
                parts.push(ShapePart { name, node, version, is_alias: false });
                self.by_position.pop();
                (position, previous) = (position + 1, identifier);
            }
            self.by_name.pop();
        }
        self.found.shape.0[index].parts = parts;
        index
    }

    fn find(&mut self) -> Option<Found> {
        // Names let us skip a struct's other fields, but a handwritten implementation may only
        // accept positions.
        self.follow(true, |run| run.found).or_else(|| self.follow(false, |run| run.found))
    }

    /// What the current node asks for first when it is read by position.
    fn first_part(&mut self) -> Option<Found> {
        self.by_position.push(0);
        let found = self.follow(false, |run| run.found);
        self.by_position.pop();
        found
    }

    /// The field or variant that the path's last name selects. Its aliases select the same one.
    fn identifier(&mut self) -> Option<u64> {
        self.follow(true, |run| run.identifier)
    }

    /// Follows the current path until `result` returns something.
    fn follow<R>(&mut self, uses_names: bool, result: fn(&Run<'_>) -> Option<R>) -> Option<R> {
        let path = if uses_names { &self.by_name } else { &self.by_position };
        attempt(&mut self.guesses, |run| {
            run.uses_names = uses_names;
            let _ = run.deserialize::<T>(path);
            result(run)
        })
    }

    /// Makes up values that contain the current path. Returns their version.
    fn sample(&mut self) -> Option<u32> {
        let make = |run: &mut Run<'_>| {
            (run.uses_names, run.completes) = (false, true);
            run.deserialize::<T>(&self.by_position).ok()
        };
        let sample = attempt(&mut self.guesses, make)?;
        let version = self.version_of.and_then(|version_of| guard(|| version_of(&sample)).ok());

        // `skip_serializing_if` usually leaves out an empty value.
        let mut run = Run::new(&mut self.guesses);
        run.prefers_empty = true;
        let empty = guard(|| make(&mut run)).ok().flatten();
        self.found.samples.extend([sample].into_iter().chain(empty));
        version
    }
}

/// Repeats `once` with other guesses until it succeeds.
fn attempt<R>(guesses: &mut Guesses, mut once: impl FnMut(&mut Run<'_>) -> Option<R>) -> Option<R> {
    for _ in 0..ATTEMPTS_MAX {
        let mut run = Run::new(guesses);
        if let Ok(Some(result)) = guard(|| once(&mut run)) {
            return Some(result);
        }
        if !run.reject_last_guess() {
            break;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(dead_code, reason = "the types are only explored")]
    use super::*;
    use serde::{Deserialize, Serialize};
    use std::collections::{BTreeMap, HashMap};
    use std::num::NonZeroU32;

    /// Prints the shape, with each named type in full only once.
    fn text(shape: &Shape, index: usize, seen: &mut Vec<usize>) -> String {
        let ShapeNode { kind, name, parts, .. } = &shape.0[index];
        if parts.is_empty() {
            return if kind.is_empty() { "?".into() } else { kind.clone() };
        }
        if !name.is_empty() && seen.contains(&index) {
            return name.clone();
        }
        seen.push(index);
        let part = |it: &ShapePart| format!("{}: {}", it.name, text(shape, it.node, seen));
        format!("{kind}({})", parts.iter().map(part).collect::<Vec<_>>().join(", "))
    }

    fn shape<T: DeserializeOwned>() -> String {
        text(&explore::<T>(None).shape, 0, &mut Vec::new())
    }

    /// Accepts no text that we could guess.
    #[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(try_from = "String")]
    struct Picky;

    impl TryFrom<String> for Picky {
        type Error = &'static str;

        fn try_from(_: String) -> Result<Self, &'static str> {
            Err("no")
        }
    }

    #[test]
    fn recursive_enum() {
        #[derive(Deserialize)]
        enum Tree {
            Pair(Box<Tree>, Box<Tree>),
            Leaf { value: Option<i8> },
            Empty,
        }
        assert_eq!(
            shape::<(Tree, u8)>(),
            "tuple(0: enum(Pair: tuple(0: Tree, 1: Tree), Leaf: struct(value: option(value: i8)), \
             Empty: unit), 1: u8)"
        );
    }

    #[test]
    fn validation_hides_only_the_rest_of_a_tuple() {
        #[derive(Deserialize)]
        struct State {
            picky: Picky,
            map: BTreeMap<Picky, u16>,
            guessed: (NonZeroU32, bool),
            hidden: (Picky, bool),
        }
        assert_eq!(
            shape::<State>(),
            "struct(picky: string, map: map(key: string, value: u16), guessed: tuple(0: u32, 1: \
             bool), hidden: tuple(0: string, 1: ?))"
        );
    }

    #[test]
    fn own_code_is_noticed() {
        #[derive(Deserialize)]
        struct Id<T>(T);
        #[derive(Deserialize)]
        enum State<T> {
            Empty,
            Full { map: HashMap<String, Option<Box<Id<T>>>>, pair: (u8, Vec<u8>) },
        }
        #[derive(Deserialize)]
        struct Checked(#[serde(deserialize_with = "u8::deserialize")] u8);
        #[derive(Deserialize)]
        #[serde(from = "Id<u8>")]
        struct Converted;
        impl From<Id<u8>> for Converted {
            fn from(_: Id<u8>) -> Self {
                Self
            }
        }

        assert!(explore::<State<u8>>(None).is_plain);
        assert!(!explore::<State<Picky>>(None).is_plain);
        assert!(!explore::<State<Option<Picky>>>(None).is_plain);
        assert!(!explore::<State<Checked>>(None).is_plain);
        assert!(!explore::<(Id<u8>, Converted)>(None).is_plain);
        assert!(!explore::<State<uuid::Uuid>>(None).is_plain);
    }

    #[test]
    fn generic_types_are_told_apart() {
        #[derive(Deserialize)]
        struct Of<T>(T);
        assert_eq!(shape::<(Of<u8>, Of<i8>)>(), "tuple(0: newtype(0: u8), 1: newtype(0: i8))");
    }

    #[test]
    fn equal_encodings_have_equal_shapes() {
        assert_eq!(
            shape::<HashMap<String, Vec<usize>>>(),
            shape::<BTreeMap<Box<str>, std::collections::VecDeque<u64>>>()
        );
    }

    #[test]
    fn nested_variants_have_versions() {
        #[derive(Serialize, Deserialize)]
        enum Color {
            Red,
            Blue,
        }
        #[derive(Serialize, Deserialize)]
        enum Command {
            Paint { id: NonZeroU32, colors: Vec<Color> },
        }
        let Explored { shape, .. } =
            explore(Some(|Command::Paint { colors, .. }| match colors[..] {
                [Color::Blue] => 2,
                _ => 1,
            }));
        let color = shape.0.iter().find(|node| node.name == "Color").unwrap();
        assert_eq!(color.parts.iter().map(|it| it.version).collect::<Vec<_>>(), [Some(1), Some(2)]);
    }
}
