//! The types of a typed state machine, and the changes to them that keep stored data readable (rule
//! V8).
//!
//! Values are encoded by position, so the only safe change is a new variant at the end of an enum.
//! Type names are not encoded and may change, but field and variant names may not: a renamed field
//! cannot be told from one that was replaced.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The types that a release stores.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schema {
    /// The type of a command.
    pub command: Shape,
    /// For each application version, the types that a checkpoint is decoded into.
    pub states: Vec<(u32, Vec<Shape>)>,
}

/// A type and all types that it contains. The first node is the type itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Shape(pub Vec<ShapeNode>);

/// One type, in the terms of serde's data model.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShapeNode {
    /// For example `u64`, `sequence`, `struct` or `enum`. Empty if we could not find out.
    pub kind: String,
    /// The name of a struct, an enum or a variant.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its fields, variants or elements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<ShapePart>,
}

/// A field, a variant or an element.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShapePart {
    /// Its name, or else its position.
    pub name: String,
    /// The index of its type in the [`Shape`].
    pub node: usize,
    /// For a variant, what `version_of` returns for a command that contains it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// For a variant, whether a value that contains it is read as it was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trips: Option<bool>,
}

/// Compares two releases, each with its newest version. The error says what has changed in the
/// newer one, and what to do.
pub(super) fn check(older: (&Schema, u32), newer: (&Schema, u32)) -> Result<(), String> {
    let (version, next) = (older.1, newer.1.max(older.1.saturating_add(1)));
    let compare = |old, new| {
        let may_grow = newer.1 > older.1;
        Comparison { old, new, version, may_grow, seen: BTreeSet::new() }.nodes(0, 0, "the type")
    };

    compare(&older.0.command, &newer.0.command).map_err(|change| {
        format!(
            "{change}. The log holds commands of the previous type, so existing variants must stay \
             as they are. To add or change a command, add a variant at the end of its enum, raise \
             the version with `const VERSIONS: RangeInclusive<u32> = 1..={next}`, and return \
             {next} for that variant from `version_of`. To rename a field or variant, keep its old \
             name with `#[serde(rename)]`"
        )
    })?;

    let new_states: BTreeMap<_, _> = newer.0.states.iter().map(|(at, it)| (at, it)).collect();
    for (state_version, old) in &older.0.states {
        let new = new_states.get(state_version).into_iter().copied().flatten();
        for (old, new) in old.iter().zip(new) {
            compare(old, new).map_err(|change| {
                format!(
                    "{change}. Checkpoints of version {state_version} hold the previous type. To \
                     change the state, raise the version with `const VERSIONS: \
                     RangeInclusive<u32> = 1..={next}`, keep a copy of the previous type, and \
                     convert to and from it for version {state_version} in `to_checkpoint` and \
                     `from_checkpoint`, with `quorate::typed::encode` and `decode`. To rename a \
                     field or variant, keep its old name with `#[serde(rename)]`"
                )
            })?;
        }
    }
    Ok(())
}

struct Comparison<'a> {
    old: &'a Shape,
    new: &'a Shape,
    /// The older release's newest version.
    version: u32,
    /// Whether the newer release has a new version, and may therefore add variants.
    may_grow: bool,
    /// The pairs of nodes that were compared. A type may contain itself.
    seen: BTreeSet<(usize, usize)>,
}

impl<'a> Comparison<'a> {
    /// `place` describes where the two types are used.
    fn nodes(&mut self, old_index: usize, new_index: usize, place: &str) -> Result<(), String> {
        let Some((old, new)) = self.old.0.get(old_index).zip(self.new.0.get(new_index)) else {
            return Ok(());
        };
        if old.kind.is_empty() || new.kind.is_empty() || !self.seen.insert((old_index, new_index)) {
            return Ok(());
        }

        // A newtype is encoded as its contents, so it may come or go.
        match (old.newtype(), new.newtype()) {
            (Some(inner), None) => return self.nodes(inner, new_index, place),
            (None, Some(inner)) => return self.nodes(old_index, inner, place),
            _ => {}
        }
        if old.kind != new.kind || self.is_swapped(old, new) {
            return Err(format!("{place} has changed from {} to {}", old.title(), new.title()));
        }

        let owner = if new.name.is_empty() { place.to_owned() } else { format!("`{}`", new.name) };
        self.names(old, new, &owner)?;
        for (old_part, new_part) in old.parts.iter().zip(&new.parts) {
            let place = match new.kind.as_str() {
                "newtype" => format!("the type in {owner}"),
                _ => format!("{} `{}` of {owner}", new.part_noun(), new_part.name),
            };
            self.nodes(old_part.node, new_part.node, &place)?;
            if (old_part.round_trips, new_part.round_trips) == (Some(true), Some(false)) {
                return Err(format!(
                    "{place} is no longer read as it is written, perhaps because of `serde(skip)`"
                ));
            }
        }
        Ok(())
    }

    /// Whether `new` is another type that both releases have, and not `old` under a new name.
    fn is_swapped(&self, old: &ShapeNode, new: &ShapeNode) -> bool {
        let is_in = |shape: &Shape, name: &str| shape.0.iter().any(|node| node.name == name);
        let is_renamed = old.name != new.name && !old.name.is_empty() && !new.name.is_empty();
        // Merging two structs with the same fields is harmless, whereas newtypes exist to differ.
        is_renamed
            && is_in(self.old, &new.name)
            && (old.kind == "newtype" || is_in(self.new, &old.name))
    }

    /// Compares the names of the fields or variants of `owner`.
    fn names(&self, old: &'a ShapeNode, new: &'a ShapeNode, owner: &str) -> Result<(), String> {
        let noun = new.part_noun();
        let missing_in = |node: &'a ShapeNode| {
            move |part: &&ShapePart| node.parts.iter().all(|other| other.name != part.name)
        };
        let Some((before, now)) = old.parts.iter().zip(&new.parts).find(|(a, b)| a.name != b.name)
        else {
            if let Some(lost) = old.parts.get(new.parts.len()) {
                return Err(format!("{owner} has lost the {noun} `{}`", lost.name));
            }
            return new.parts[old.parts.len()..]
                .iter()
                .try_for_each(|it| self.added(new, it, owner));
        };

        Err(match (missing_in(new)(&before), missing_in(old)(&now)) {
            (true, true) => {
                format!("the {noun} `{}` of {owner} was replaced by `{}`", before.name, now.name)
            }
            (true, false) => format!("{owner} has lost the {noun} `{}`", before.name),
            (false, true) => {
                format!("{owner} has gained the {noun} `{}` before `{}`", now.name, before.name)
            }
            (false, false) => {
                format!("{owner} now has the {noun} `{}` before `{}`", now.name, before.name)
            }
        })
    }

    /// Checks a part that `node` has gained at its end.
    fn added(&self, node: &ShapeNode, part: &ShapePart, owner: &str) -> Result<(), String> {
        let gained = format!("{owner} has gained the {} `{}`", node.part_noun(), part.name);
        match part.version {
            _ if node.kind != "enum" => Err(gained),
            _ if !self.may_grow => Err(format!("{gained} without a new version")),
            Some(version) if version <= self.version => {
                Err(format!("{gained}, but `version_of` returns {version} for it"))
            }
            _ => Ok(()),
        }
    }
}

impl ShapeNode {
    /// The index of the type that this newtype wraps.
    fn newtype(&self) -> Option<usize> {
        self.parts.first().filter(|_| self.kind == "newtype").map(|part| part.node)
    }

    fn title(&self) -> String {
        match self.name.as_str() {
            "" => self.kind.clone(),
            name => format!("{} `{name}`", self.kind),
        }
    }

    fn part_noun(&self) -> &'static str {
        match self.kind.as_str() {
            "enum" => "variant",
            "struct" | "tuple" => "field",
            _ => "part",
        }
    }
}
