//! Checks that a type reads a value as it was written, by comparing the value's *outline* with the
//! type's [`Shape`].
//!
//! An outline lists what `Serialize` has written, without the data. It is all that we can know of
//! an event, whose type need not be declared or implement `Deserialize`, so events are stored with
//! theirs. For other messages, it shows cheaply that `Serialize` and `Deserialize` agree.
//!
//! ```text
//! value = leaf | None | Some value | Sequence value* End | Fields ((Name hash)? value)* End
//!       | Variant hash index value | Unreadable text
//! ```
//! A hash has three bytes, and an index two. Types with equal encodings have equal outlines: a
//! newtype has none of its own, a map is a sequence of pairs, and a unit has no fields. A sequence
//! omits an element's outline if it equals the previous one.

use quorate_replica::{Shape, ShapeNode};

/// The values are stored, and must not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Token {
    End = 0,
    Bool = 1,
    U8 = 2,
    I8 = 3,
    /// A varint, which any wider type reads, and a narrower one reads or rejects.
    Unsigned = 4,
    Signed = 5,
    F32 = 6,
    F64 = 7,
    Bytes = 8,
    None = 9,
    Some = 10,
    Sequence = 11,
    Fields = 12,
    Name = 13,
    Variant = 14,
    /// The value could not be encoded, and the rest of the outline says why.
    Unreadable = 15,
    /// A string or char. Text may be read as bytes, but bytes (such as a UUID's) may not be read as
    /// text, even if they happen to be valid UTF-8.
    Text = 16,
}

impl Token {
    const ALL: [Self; 17] = {
        use Token::*;
        [
            End, Bool, U8, I8, Unsigned, Signed, F32, F64, Bytes, None, Some, Sequence, Fields,
            Name, Variant, Unreadable, Text,
        ]
    };

    /// The token that begins a value of a [`ShapeNode::kind`], unless that is unknown.
    fn of(kind: &str) -> Option<Self> {
        Some(match kind {
            "" => return None,
            "bool" => Self::Bool,
            "u8" => Self::U8,
            "i8" => Self::I8,
            "u16" | "u32" | "u64" | "u128" => Self::Unsigned,
            "i16" | "i32" | "i64" | "i128" => Self::Signed,
            "f32" => Self::F32,
            "f64" => Self::F64,
            "char" | "string" => Self::Text,
            "bytes" => Self::Bytes,
            "option" => Self::Some,
            "sequence" | "map" => Self::Sequence,
            "enum" => Self::Variant,
            _ => Self::Fields,
        })
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Bool => "a bool",
            Self::U8 => "a u8",
            Self::I8 => "an i8",
            Self::Unsigned => "an unsigned integer",
            Self::Signed => "a signed integer",
            Self::F32 => "an f32",
            Self::F64 => "an f64",
            Self::Bytes => "bytes",
            Self::Text => "text",
            Self::None | Self::Some => "an option",
            Self::Sequence => "a collection",
            Self::Fields => "a struct, tuple or unit",
            Self::Variant => "an enum",
            Self::End | Self::Name | Self::Unreadable => "nothing",
        }
    }
}

type NameHash = [u8; 3];

/// FNV-1a, which the compiler can evaluate for the names in a derived `Serialize`.
#[inline]
pub(super) fn name_hash(name: &str) -> NameHash {
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    let [first, second, third, fourth] = name.bytes().fold(0x811c_9dc5, step).to_le_bytes();
    [first ^ fourth, second, third]
}

/// How an outline differs from a type.
#[derive(Debug)]
pub(super) struct Mismatch {
    pub(super) text: String,
    /// What usually causes this if one type has both written and read the value, and the remedy.
    pub(super) advice: &'static str,
    /// Whether a field was skipped. A round trip then proves nothing, because a misread value may
    /// encode to the same bytes.
    pub(super) is_certain: bool,
}

impl Mismatch {
    /// A subscriber may have another type than the writer, so an attribute is only one cause.
    pub(super) fn for_subscriber(&self) -> String {
        match self.advice {
            "" => self.text.clone(),
            advice => {
                format!(
                    "{}. The rest only applies if it was emitted as this very type. {advice}",
                    self.text
                )
            }
        }
    }
}

const SKIPPED_FIELD: &str = "Fields are stored by position, so `#[serde(skip_serializing)]` and \
    `#[serde(skip_serializing_if)]` cannot work. Remove the attribute, or use `#[serde(skip)]`";
const EXTRA_FIELD: &str = "Fields are stored by position, so `#[serde(skip_deserializing)]` and \
    `#[serde(tag)]` cannot work. Remove the attribute, or use `#[serde(skip)]` for a field";
const SKIPPED_VARIANT: &str = "serde counts a variant with `#[serde(skip)]` or \
    `#[serde(skip_deserializing)]` when it writes, but not when it reads. Move that variant to \
    the end of its enum, and give it `#[serde(skip)]`";
pub(super) const ONE_SIDED: &str = "Its `Serialize` and `Deserialize` must agree. Give \
    `#[serde(serialize_with)]`, `#[serde(deserialize_with)]`, `#[serde(into)]`, `#[serde(from)]` \
    or `#[serde(try_from)]` a counterpart that uses the same type, and remove `#[serde(untagged)]`. \
    Sort a list that is made from a hash map or set";

/// A [`Shape`] in the terms of outlines.
#[derive(Debug)]
pub(super) struct Layout {
    nodes: Vec<Node>,
    root: usize,
}

#[derive(Debug)]
struct Node {
    /// `None` if we could not find out what the type reads.
    token: Option<Token>,
    name: String,
    parts: Vec<Part>,
    /// How many fields it reads. An array has one part for all of them.
    count: usize,
    is_map: bool,
}

#[derive(Debug)]
struct Part {
    name: String,
    /// The hashes of its name and aliases. Empty if it only has a position.
    hashes: Vec<NameHash>,
    node: usize,
}

impl Layout {
    pub(super) fn new(shape: &Shape) -> Self {
        let without_newtypes = |index: usize| {
            let inner = |index: &usize| shape.0[*index].newtype();
            // A newtype can contain itself.
            std::iter::successors(Some(index), inner).take(shape.0.len()).last().unwrap_or(index)
        };
        let node = |node: &ShapeNode| {
            let has_names = node.kind == "struct" || node.kind == "enum";
            let parts = node.parts.chunk_by(|_, next| next.is_alias).map(|names| Part {
                name: names[0].name.clone(),
                hashes: names.iter().filter(|_| has_names).map(|it| name_hash(&it.name)).collect(),
                node: without_newtypes(names[0].node),
            });
            let parts: Vec<_> = parts.collect();
            let length = node.kind.strip_prefix("array of ").and_then(|it| it.parse().ok());
            Node {
                token: Token::of(&node.kind),
                name: node.name.clone(),
                count: length.unwrap_or(parts.len()),
                parts,
                is_map: node.kind == "map",
            }
        };
        Self { nodes: shape.0.iter().map(node).collect(), root: without_newtypes(0) }
    }

    /// Checks a value's `outline`. Returns whether all of it was compared, which it is not if the
    /// shape has unknown parts.
    pub(super) fn check(&self, outline: &[u8]) -> Result<bool, Box<Mismatch>> {
        let mut walk = Walk { nodes: &self.nodes, rest: outline, is_complete: true };
        walk.value(&self.nodes[self.root], None)?;
        Ok(walk.is_complete)
    }
}

/// The innermost field or variant that contains a value.
type Place<'a> = Option<(&'a Node, &'a Part)>;
type Checked<T = ()> = Result<T, Box<Mismatch>>;

struct Walk<'a> {
    nodes: &'a [Node],
    rest: &'a [u8],
    is_complete: bool,
}

#[cold]
fn mismatch<T>(text: std::fmt::Arguments<'_>, advice: &'static str) -> Checked<T> {
    let is_certain = advice == SKIPPED_FIELD;
    Err(Box::new(Mismatch { text: text.to_string(), advice, is_certain }))
}

impl<'a> Walk<'a> {
    fn take<const N: usize>(&mut self) -> Checked<[u8; N]> {
        let Some((bytes, rest)) = self.rest.split_first_chunk() else {
            return mismatch(format_args!("its outline is truncated"), "");
        };
        self.rest = rest;
        Ok(*bytes)
    }

    fn token(&mut self) -> Checked<Token> {
        match Token::ALL.get(usize::from(self.take::<1>()?[0])) {
            Some(token) => Ok(*token),
            None => mismatch(format_args!("it is from a newer release of Quorate"), ""),
        }
    }

    /// Takes the next token if it is `token`.
    fn next_is(&mut self, token: Token) -> bool {
        let rest = self.rest.strip_prefix(&[token as u8]);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn value(&mut self, node: &'a Node, place: Place<'a>) -> Checked {
        let Some(read) = node.token else {
            self.is_complete = false;
            return self.skip();
        };
        let nodes = self.nodes;
        let part = |index: usize| &nodes[node.parts[index].node];
        match (self.token()?, read) {
            (Token::Unreadable, _) => self.unreadable(),
            (Token::None, Token::Some) => Ok(()),
            (Token::Some, Token::Some) => self.value(part(0), place),
            (Token::Variant, Token::Variant) => self.variant(node),
            (Token::Fields, Token::Fields) => {
                let start = self.rest;
                self.fields(node, place)
                    .map_err(|found| self.missing_field(node, start).unwrap_or(found))
            }
            (Token::Sequence, Token::Sequence) => {
                while !self.next_is(Token::End) {
                    if !node.is_map {
                        self.value(part(0), place)?;
                    } else if self.next_is(Token::Fields) {
                        self.fields(node, place)?;
                    } else {
                        return differs(Token::Sequence, "a map", place);
                    }
                }
                Ok(())
            }
            // A list of bytes is encoded like a string of them.
            (Token::Bytes | Token::Text, Token::Sequence)
                if !node.is_map && part(0).token == Some(Token::U8) =>
            {
                Ok(())
            }
            (Token::Sequence, Token::Bytes) => {
                self.next_is(Token::U8);
                if self.next_is(Token::End) {
                    return Ok(());
                }
                differs(Token::Sequence, read.noun(), place)
            }
            (Token::Text, Token::Bytes) => Ok(()),
            (written, _) if written == read => Ok(()),
            (written, _) => differs(written, read.noun(), place),
        }
    }

    fn variant(&mut self, node: &'a Node) -> Checked {
        let (hash, index) = (self.take()?, usize::from(u16::from_le_bytes(self.take()?)));
        if let Some(part) = node.parts.get(index).filter(|part| part.hashes.contains(&hash)) {
            return self.value(&self.nodes[part.node], Some((node, part)));
        }
        let owner = &node.name;
        match node.parts.iter().enumerate().find(|(_, part)| part.hashes.contains(&hash)) {
            Some((position, Part { name, .. })) => mismatch(
                format_args!(
                    "the variant `{name}` of `{owner}` is written as number {index}, but read as \
                     number {position}"
                ),
                SKIPPED_VARIANT,
            ),
            None => mismatch(
                format_args!(
                    "`{owner}` doesn't read the variant that is written as number {index}"
                ),
                SKIPPED_VARIANT,
            ),
        }
    }

    fn fields(&mut self, node: &'a Node, place: Place<'a>) -> Checked {
        let owner = || if node.name.is_empty() { "a tuple".into() } else { quoted(&node.name) };
        let mut count = 0;
        while !self.next_is(Token::End) {
            let hash = if self.next_is(Token::Name) { Some(self.take()?) } else { None };
            let part = node.parts.get(count).or(node.parts.first()).filter(|_| count < node.count);
            let Some(part) = part else {
                let text = format_args!("{} is written with more fields than it reads", owner());
                return mismatch(text, EXTRA_FIELD);
            };
            if let Some(hash) =
                hash.filter(|it| !part.hashes.is_empty() && !part.hashes.contains(it))
            {
                let later = node.parts[count..].iter().find(|it| it.hashes.contains(&hash));
                let (written, advice) = match later {
                    Some(later) => (quoted(&later.name), SKIPPED_FIELD),
                    None => ("another field".into(), EXTRA_FIELD),
                };
                let (owner, read) = (owner(), &part.name);
                let text = format_args!("{owner} reads `{read}` where {written} is written");
                return mismatch(text, advice);
            }
            let place = if node.name.is_empty() { place } else { Some((node, part)) };
            self.value(&self.nodes[part.node], place)?;
            count += 1;
        }

        match node.parts.get(count).or(node.parts.first()).filter(|_| count < node.count) {
            Some(Part { name, .. }) => mismatch(
                format_args!("{} reads the field `{name}`, which is not written", owner()),
                if node.name.is_empty() { ONE_SIDED } else { SKIPPED_FIELD },
            ),
            None => Ok(()),
        }
    }

    /// Explains a mismatch in a tuple struct, whose fields begin at `start`, if one is missing.
    #[cold]
    fn missing_field(&mut self, node: &Node, start: &'a [u8]) -> Option<Box<Mismatch>> {
        let (mut count, name) = (0, &node.name);
        self.rest = start;
        while !self.next_is(Token::End) {
            self.skip().ok()?;
            count += 1;
        }
        let is_tuple = !name.is_empty() && node.parts.iter().all(|part| part.hashes.is_empty());
        let text = format_args!("`{name}` is written with fewer fields than it reads");
        mismatch::<()>(text, SKIPPED_FIELD).err().filter(|_| is_tuple && count < node.count)
    }

    /// Passes over a value.
    fn skip(&mut self) -> Checked {
        match self.token()? {
            Token::Unreadable => self.unreadable(),
            Token::Some => self.skip(),
            Token::Name => self.take::<3>().and_then(|_| self.skip()),
            Token::Variant => self.take::<5>().and_then(|_| self.skip()),
            Token::Sequence | Token::Fields => {
                while !self.next_is(Token::End) {
                    self.skip()?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn unreadable(&self) -> Checked {
        mismatch(format_args!("{}", String::from_utf8_lossy(self.rest)), "")
    }
}

fn quoted(name: &str) -> String {
    format!("`{name}`")
}

#[cold]
fn differs(written: Token, read: &str, place: Place<'_>) -> Checked {
    let place = place.map_or("it".into(), |(node, it)| format!("`{}` in `{}`", it.name, node.name));
    let text = format_args!("{place} is written as {}, but read as {read}", written.noun());
    mismatch(text, ONE_SIDED)
}
