//! The types of a typed state machine, and the changes to them that keep stored data readable (rule
//! V8).
//!
//! Values are encoded by position, so the only safe change is a new variant at the end of an enum.
//! Type names are not encoded and may change. A field or variant must keep its name, if only as an
//! alias, because a renamed field cannot be told from one that was replaced.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The types that a release stores and sends. Those that are `None` are not compared.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schema {
    /// The type of a command.
    pub command: Shape,
    /// The type of a command's reply.
    pub reply: Option<Shape>,
    /// The type of a query.
    pub query: Option<Shape>,
    /// The type of a query's answer.
    pub answer: Option<Shape>,
    /// For each application version, the types that a checkpoint is decoded into.
    pub states: Vec<(u32, Vec<Shape>)>,
    /// Names a type that would not read its own values, and says why.
    #[serde(skip)]
    pub fault: Option<String>,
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
    /// For a sequence or map, what it does with its elements, such as `list` or `set`, if we know.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub collection: String,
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
    /// Whether this is only another name for the part before it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_alias: bool,
}

const RENAME: &str = "To rename a field or variant, keep its old name with `#[serde(alias)]`";

/// The schemas of two releases. Each check's error says what has changed, and what to do.
pub(super) struct Releases<'a> {
    old: &'a Schema,
    new: &'a Schema,
    /// Their newest versions.
    old_version: u32,
    new_version: u32,
}

impl<'a> Releases<'a> {
    /// Takes each schema with its newest version. If those are equal, `own` counts as newer.
    pub(super) fn new(own: (&'a Schema, u32), other: (&'a Schema, u32)) -> Self {
        let (older, newer) = if own.1 < other.1 { (own, other) } else { (other, own) };
        Self { old: older.0, new: newer.0, old_version: older.1, new_version: newer.1 }
    }

    /// The version that a release with a change needs.
    fn next(&self) -> u32 {
        self.new_version.max(self.old_version.saturating_add(1))
    }

    /// Compares the types that the log depends on: commands, and the replies that replicas compare.
    pub(super) fn check_log(&self) -> Result<(), String> {
        let next = self.next();
        let replace = format!(
            "For any other change, raise the version likewise, stop the clients, and stop all \
             replicas cleanly, so that their checkpoints cover every command. Then start them all \
             with the new release, and activate version {next}. If a replica has crashed, first \
             run it with the previous release"
        );
        self.commands().map_err(|change| {
            format!(
                "{change}. {RENAME}. To add a command without downtime, leave the others as they \
                 are, add a variant at the end of the enum, raise the version to {next} at the end \
                 of `const VERSIONS: RangeInclusive<u32>`, and return {next} for that variant from \
                 `version_of`. {replace}"
            )
        })?;
        self.messages("reply", |it| &it.reply).map_err(|change| {
            format!(
                "{change}. {RENAME}. To add a reply without downtime, add a variant at the end of \
                 its enum, raise the version to {next} at the end of `const VERSIONS: \
                 RangeInclusive<u32>`, and use that variant only if `context.version >= {next}`. \
                 {replace}"
            )
        })
    }

    /// Compares the types of the checkpoints that both releases support.
    pub(super) fn check_states(&self) -> Result<(), String> {
        let next = self.next();
        let new_states: BTreeMap<_, _> = self.new.states.iter().map(|(at, it)| (at, it)).collect();
        for (version, old) in &self.old.states {
            let new = new_states.get(version).into_iter().copied().flatten();
            for (old, new) in old.iter().zip(new) {
                self.compare("state", old, new, Variants::Versioned).map_err(|change| {
                    format!(
                        "{change}. Checkpoints of version {version} hold the previous type. To \
                         change the state, raise the version to {next} at the end of `const \
                         VERSIONS: RangeInclusive<u32>`, keep a copy of the previous type, and \
                         convert to and from it for version {version} in `to_checkpoint` and \
                         `from_checkpoint`, with `quorate::typed::encode` and `decode`. {RENAME}"
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Compares the types that a client and a replica exchange.
    pub(super) fn check_requests(&self) -> Result<(), String> {
        let check = || {
            self.commands()?;
            self.messages("reply", |it| &it.reply)?;
            self.messages("query", |it| &it.query)?;
            self.messages("answer", |it| &it.answer)
        };
        check().map_err(|change| format!("{change}. Build the client with the cluster's types"))
    }

    /// Whether the commands are only incompatible because a new variant lacks its version.
    pub(super) fn lack_a_version(&self) -> bool {
        let (old, new) = (&self.old.command, &self.new.command);
        self.commands().is_err() && self.compare("command", old, new, Variants::Added).is_ok()
    }

    fn commands(&self) -> Result<(), String> {
        self.compare("command", &self.old.command, &self.new.command, Variants::Versioned)
    }

    fn messages(&self, role: &str, of: fn(&Schema) -> &Option<Shape>) -> Result<(), String> {
        let Some((old, new)) = of(self.old).as_ref().zip(of(self.new).as_ref()) else {
            return Ok(());
        };
        self.compare(role, old, new, Variants::Any)
    }

    fn compare(
        &self,
        role: &str,
        old: &Shape,
        new: &Shape,
        variants: Variants,
    ) -> Result<(), String> {
        let mut comparison = Comparison { releases: self, old, new, variants, seen: [].into() };
        comparison.nodes(0, 0, &format!("the {role} type"))
    }
}

/// How two enums may differ at their ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Variants {
    /// The newer one may have more variants, which belong to its new version.
    Versioned,
    /// The newer one may have more variants.
    Added,
    /// Either may have more variants, which the other side fails to decode.
    Any,
}

struct Comparison<'a> {
    releases: &'a Releases<'a>,
    old: &'a Shape,
    new: &'a Shape,
    variants: Variants,
    /// The pairs of nodes that were compared. A type may contain itself.
    seen: BTreeSet<(usize, usize)>,
}

/// A field, variant or element, once for each of its names.
type Position<'a> = &'a [ShapePart];

fn share_a_name(one: Position<'_>, other: Position<'_>) -> bool {
    one.iter().any(|part| other.iter().any(|it| it.name == part.name))
}

/// Groups the parts of `node`, which is from `schema`, by their position.
///
/// A schema without replies and queries is from a release of Quorate that didn't mark aliases, so
/// we take those from the `other` node.
fn positions<'a>(node: &'a ShapeNode, schema: &Schema, other: &ShapeNode) -> Vec<Position<'a>> {
    let marks_aliases = schema.reply.is_some() || schema.query.is_some();
    let are_aliases = |one: &ShapePart, next: &ShapePart| {
        let is_same = |it: &[ShapePart; 2]| it[0].name == one.name && it[1].name == next.name;
        !marks_aliases && other.parts.array_windows().any(|it| it[1].is_alias && is_same(it))
    };
    node.parts.chunk_by(|one, next| next.is_alias || are_aliases(one, next)).collect()
}

impl Comparison<'_> {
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
            (Some(inner), Some(_)) if old.wraps(new, self.old) => {
                return self.nodes(inner, new_index, place);
            }
            (Some(_), Some(inner)) if new.wraps(old, self.new) => {
                return self.nodes(old_index, inner, place);
            }
            _ => {}
        }
        if old.kind != new.kind && old.is_bytes(self.old) && new.is_bytes(self.new) {
            return Ok(());
        }
        if old.kind != new.kind || self.is_swapped(old, new) {
            return Err(format!("{place} has changed from {} to {}", old.title(), new.title()));
        }
        let (before, now) = (&old.collection, &new.collection);
        if before != now && !before.is_empty() && !now.is_empty() {
            return Err(format!("{place} has changed from a {before} to a {now}"));
        }

        let owner = if new.name.is_empty() { place.to_owned() } else { format!("`{}`", new.name) };
        let before = positions(old, self.releases.old, new);
        let now = positions(new, self.releases.new, old);
        self.names(new, &before, &now, &owner)?;
        for (old_part, new_part) in before.iter().zip(&now).map(|(old, new)| (&old[0], &new[0])) {
            let place = match new.kind.as_str() {
                "newtype" => format!("the type in {owner}"),
                _ => format!("{} `{}` of {owner}", new.part_noun(), new_part.name),
            };
            self.nodes(old_part.node, new_part.node, &place)?;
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

    /// Compares the names of the fields or variants of `owner`, whose new type is `node`.
    fn names(
        &self,
        node: &ShapeNode,
        old: &[Position<'_>],
        new: &[Position<'_>],
        owner: &str,
    ) -> Result<(), String> {
        let noun = node.part_noun();
        let Some((before, now)) = old.iter().zip(new).find(|(a, b)| !share_a_name(a, b)) else {
            if node.kind == "enum" && self.variants == Variants::Any {
                return Ok(());
            }
            if let Some(lost) = old.get(new.len()) {
                return Err(format!("{owner} has lost the {noun} `{}`", lost[0].name));
            }
            return new[old.len()..].iter().try_for_each(|it| self.added(node, &it[0], owner));
        };

        let is_in = |all: &[Position<'_>], part| all.iter().any(|it| share_a_name(it, part));
        let (is_kept, is_old) = (is_in(new, before), is_in(old, now));
        let (before, now) = (&before[0].name, &now[0].name);
        Err(match (is_kept, is_old) {
            (false, false) => format!("the {noun} `{before}` of {owner} was replaced by `{now}`"),
            (false, true) => format!("{owner} has lost the {noun} `{before}`"),
            (true, false) => format!("{owner} has gained the {noun} `{now}` before `{before}`"),
            (true, true) => format!("{owner} now has the {noun} `{now}` before `{before}`"),
        })
    }

    /// Checks a part that `node` has gained at its end.
    fn added(&self, node: &ShapeNode, part: &ShapePart, owner: &str) -> Result<(), String> {
        let Releases { old_version, new_version, .. } = *self.releases;
        let gained = format!("{owner} has gained the {} `{}`", node.part_noun(), part.name);
        match part.version {
            _ if node.kind != "enum" => Err(gained),
            _ if self.variants == Variants::Added => Ok(()),
            _ if new_version == old_version => Err(format!("{gained} without a new version")),
            Some(version) if version <= old_version => {
                Err(format!("{gained}, but `version_of` returns {version} for it"))
            }
            _ => Ok(()),
        }
    }
}

impl ShapeNode {
    /// The index of the type that this newtype wraps.
    #[must_use]
    pub fn newtype(&self) -> Option<usize> {
        self.parts.first().filter(|_| self.kind == "newtype").map(|part| part.node)
    }

    /// Whether this newtype of `shape` is a further one around the newtype `other`.
    fn wraps(&self, other: &Self, shape: &Shape) -> bool {
        let inner = |node: &&ShapeNode| shape.0.get(node.newtype()?);
        let mut chain = std::iter::successors(Some(self), inner).take(shape.0.len());
        self.name != other.name && chain.any(|it| it.name == other.name)
    }

    /// Whether this is a string of bytes in `shape`, which is encoded like a list of them.
    fn is_bytes(&self, shape: &Shape) -> bool {
        let inner = |node: &&ShapeNode| shape.0.get(node.newtype()?);
        let element = self.parts.first().and_then(|part| shape.0.get(part.node));
        let mut elements = std::iter::successors(element, inner).take(shape.0.len());
        self.kind == "bytes" || (self.collection == "list" && elements.any(|it| it.kind == "u8"))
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A schema whose command is a struct of numbers. `=` marks an alias.
    fn schema(fields: &[&str], marks_aliases: bool) -> Schema {
        let part = |field: &&str| ShapePart {
            name: field.replace('=', ""),
            node: 1,
            version: None,
            is_alias: field.starts_with('='),
        };
        let node = |kind: &str, parts| ShapeNode { kind: kind.into(), parts, ..Default::default() };
        let nodes = vec![node("struct", fields.iter().map(part).collect()), node("u8", Vec::new())];
        let (query, answer, states, fault) = Default::default();
        let reply = marks_aliases.then(Shape::default);
        Schema { command: Shape(nodes), reply, query, answer, states, fault }
    }

    /// Earlier releases of Quorate recorded an alias like another field.
    #[test]
    fn unmarked_aliases_match() {
        let own = schema(&["sum", "=total", "stock"], true);
        let check = |marks_aliases| {
            let stored = schema(&["sum", "total", "stock"], marks_aliases);
            Releases::new((&own, 1), (&stored, 1)).check_log()
        };
        assert_eq!(check(false), Ok(()));
        check(true).unwrap_err();
    }
}
