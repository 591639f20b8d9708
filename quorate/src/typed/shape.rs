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
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::HashMap;

/// How many runs may try to reach one node.
const ATTEMPTS_MAX: usize = 64;
/// Limits the work for a type whose implementation invents ever more types.
const NODES_MAX: usize = 1 << 14;

/// Returns the shape of `T`.
pub(super) fn of<T: DeserializeOwned>() -> Shape {
    Explorer::<T>::explore(None)
}

/// Also records whether each variant [`round_trips`], and its version if there is a `version_of`.
pub(super) fn inspected<T: Serialize + DeserializeOwned>(
    version_of: Option<fn(&T) -> u32>,
) -> Shape {
    Explorer::explore(Some((version_of, round_trips::<T>)))
}

/// Whether `value` is read as what was written. It is not if its enum has a variant with
/// `#[serde(skip)]` before it, which serde counts when it writes, but not when it reads.
fn round_trips<T: Serialize + DeserializeOwned>(value: &T) -> bool {
    let Ok(written) = super::encode(value) else { return true };
    super::decode_all::<T>(&written).and_then(|it| super::encode(&it)).is_ok_and(|it| it == written)
}

/// Return a value's version, and whether it [`round_trips`].
type Inspectors<T> = (Option<fn(&T) -> u32>, fn(&T) -> bool);

struct Explorer<T> {
    inspectors: Option<Inspectors<T>>,
    nodes: Vec<ShapeNode>,
    /// The index of each type that we have seen. A type may contain itself.
    known: HashMap<Found, usize>,
    guesses: Guesses,
}

impl<T: DeserializeOwned> Explorer<T> {
    fn explore(inspectors: Option<Inspectors<T>>) -> Shape {
        let (nodes, known, guesses) = Default::default();
        let mut explorer = Self { inspectors, nodes, known, guesses };
        explorer.visit(&mut Vec::new());
        Shape(explorer.nodes)
    }

    /// Adds the node at `path` and everything inside it. Returns its index.
    fn visit(&mut self, path: &mut Vec<usize>) -> usize {
        let found = self.find(path).filter(|_| self.nodes.len() < NODES_MAX).unwrap_or_default();
        if let Some(index) = self.known.get(&found) {
            return *index;
        }
        let index = self.nodes.len();
        let (kind, name) = (found.kind(), found.name());
        self.nodes.push(ShapeNode { kind, name, parts: Vec::new() });
        self.known.insert(found, index);

        for (position, name) in found.part_names().into_iter().enumerate() {
            path.push(position);
            let inspected = if found.is_enum() { self.inspect(path) } else { None };
            let (version, round_trips) = inspected.map_or((None, None), |it| (it.0, Some(it.1)));
            let node = self.visit(path);
            path.pop();
            self.nodes[index].parts.push(ShapePart { name, node, version, round_trips });
        }
        index
    }

    fn find(&mut self, path: &[usize]) -> Option<Found> {
        // Names let us skip a struct's other fields, but a handwritten implementation may only
        // accept positions.
        [true, false].into_iter().find_map(|uses_names| {
            self.attempt(|run| {
                run.uses_names = uses_names;
                let _ = run.deserialize::<T>(path);
                run.found
            })
        })
    }

    /// Makes up a value that contains the variant at `path`, and runs the inspectors on it.
    fn inspect(&mut self, path: &[usize]) -> Option<(Option<u32>, bool)> {
        let (version_of, round_trips) = self.inspectors?;
        self.attempt(|run| {
            run.completes = true;
            let value = run.deserialize::<T>(path).ok()?;
            Some((version_of.map(|version_of| version_of(&value)), round_trips(&value)))
        })
    }

    /// Repeats `once` with other guesses until it succeeds.
    fn attempt<R>(&mut self, mut once: impl FnMut(&mut Run<'_>) -> Option<R>) -> Option<R> {
        for _ in 0..ATTEMPTS_MAX {
            let mut run = Run::new(&mut self.guesses);
            if let Ok(Some(result)) = guard(|| once(&mut run)) {
                return Some(result);
            }
            if !run.reject_last_guess() {
                break;
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(dead_code, reason = "the types are only explored")]
    use super::*;
    use serde::Deserialize;
    use std::collections::{BTreeMap, HashMap};
    use std::num::NonZeroU32;

    /// Prints the shape, with each named type in full only once.
    fn text(shape: &Shape, index: usize, seen: &mut Vec<usize>) -> String {
        let ShapeNode { kind, name, parts } = &shape.0[index];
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
        text(&of::<T>(), 0, &mut Vec::new())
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
        let shape = inspected(Some(|Command::Paint { colors, .. }| match colors[..] {
            [Color::Blue] => 2,
            _ => 1,
        }));
        let color = shape.0.iter().find(|node| node.name == "Color").unwrap();
        assert_eq!(color.parts.iter().map(|it| it.version).collect::<Vec<_>>(), [Some(1), Some(2)]);
    }
}
