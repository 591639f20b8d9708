//! Borrowed lists of byte strings, used both for a request's arguments and for the lists in encoded
//! commands.
//!
//! `Items` can be either kind. This lets the front end build a `Command` that borrows from its read
//! buffer, and the store decode the same type borrowing from a log entry, without either of them
//! copying an argument.

use crate::formats::frame::{put_bytes, put_framed, put_varint, take_bytes, take_varint};
use bytes::{BufMut, BytesMut};

/// The position of one argument in the buffer of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Offset of the first byte.
    pub start: u32,
    /// Offset just past the last byte.
    pub end: u32,
}

/// The arguments of one request, as spans over its buffer.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// Arguments over `bytes`. Every span must be inside it.
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Self {
        debug_assert!(spans.iter().all(|s| s.start <= s.end && s.end as usize <= bytes.len()));
        Args { bytes, spans }
    }

    /// The number of arguments.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The argument at `index`, which must be below [`Args::len`].
    #[inline]
    pub fn at(&self, index: usize) -> &'a [u8] {
        let span = self.spans[index];
        &self.bytes[span.start as usize..span.end as usize]
    }

    /// The argument at `index`, or `None` beyond the end.
    #[inline]
    pub fn get(&self, index: usize) -> Option<&'a [u8]> {
        (index < self.len()).then(|| self.at(index))
    }

    /// The first `count` arguments, or all of them if there are fewer.
    pub fn first(&self, count: usize) -> Args<'a> {
        Args { bytes: self.bytes, spans: self.spans.get(..count).unwrap_or(self.spans) }
    }

    /// The arguments from `index` on.
    #[inline]
    pub fn from(&self, index: usize) -> Args<'a> {
        Args { bytes: self.bytes, spans: self.spans.get(index..).unwrap_or(&[]) }
    }

    /// The arguments in order.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let bytes = self.bytes;
        self.spans.iter().map(move |span| &bytes[span.start as usize..span.end as usize])
    }

    /// The sum of the argument lengths, in bytes.
    #[inline]
    pub fn total_bytes(&self) -> usize {
        self.spans.iter().map(|span| (span.end - span.start) as usize).sum()
    }
}

/// A copy of the arguments of a request.
#[derive(Clone, Debug, Default)]
pub struct OwnedArgs {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl OwnedArgs {
    /// A copy of `args`.
    pub fn new(args: Args<'_>) -> OwnedArgs {
        args.iter().collect()
    }

    /// Creates an empty list with capacity for about `bytes` bytes of arguments, assuming typical
    /// key lengths.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), spans: Vec::with_capacity(bytes / 32) }
    }

    /// Appends an argument.
    pub fn push(&mut self, arg: &[u8]) {
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(arg);
        self.spans.push(Span { start, end: self.bytes.len() as u32 });
    }

    /// The length of all arguments together.
    #[inline]
    pub fn total_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The memory that the list has allocated, in bytes.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity() + self.spans.capacity() * size_of::<Span>()
    }

    /// Removes all arguments, and keeps the memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// The arguments.
    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }
}

impl<T: AsRef<[u8]>> FromIterator<T> for OwnedArgs {
    fn from_iter<I: IntoIterator<Item = T>>(args: I) -> Self {
        let mut owned = Self::default();
        args.into_iter().for_each(|arg| owned.push(arg.as_ref()));
        owned
    }
}

/// A list of byte strings in a command.
#[derive(Clone, Copy, Debug)]
pub enum Items<'a> {
    /// Arguments of a client's request.
    Args(Args<'a>),
    /// A list in an encoded command.
    Packed {
        /// The number of items.
        count: usize,
        /// The items as consecutive frames.
        bytes: &'a [u8],
    },
}

impl<'a> Items<'a> {
    /// The number of items.
    pub fn len(&self) -> usize {
        match self {
            Items::Args(args) => args.len(),
            Items::Packed { count, .. } => *count,
        }
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The items in order.
    pub fn iter(&self) -> ItemsIter<'a> {
        match *self {
            Items::Args(args) => ItemsIter { args, packed: &[] },
            Items::Packed { bytes, .. } => {
                ItemsIter { args: Args { bytes: &[], spans: &[] }, packed: bytes }
            }
        }
    }

    /// The sum of the lengths of the items, in bytes.
    #[inline]
    pub fn total_bytes(&self) -> usize {
        self.iter().map(<[u8]>::len).sum()
    }

    #[inline]
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.len() as u64);
        match self {
            Items::Args(args) => args.iter().for_each(|item| put_bytes(out, item)),
            Items::Packed { bytes, .. } => out.put_slice(bytes),
        }
    }

    /// Takes a list off the front of `input`. `None` if an item is missing.
    #[inline]
    pub(crate) fn take(input: &mut &'a [u8]) -> Option<Items<'a>> {
        let count = usize::try_from(take_varint(input)?).ok()?;
        let bytes = *input;
        for _ in 0..count {
            take_bytes(input)?;
        }
        Some(Items::Packed { count, bytes: &bytes[..bytes.len() - input.len()] })
    }
}

/// An append-only list in the encoding of [`Items::Packed`].
#[derive(Clone, Debug, Default)]
pub struct PackedItems {
    count: usize,
    bytes: BytesMut,
}

impl PackedItems {
    /// Adds an item, whose content `write` appends.
    pub fn push(&mut self, write: impl FnOnce(&mut BytesMut)) {
        put_framed(&mut self.bytes, write);
        self.count += 1;
    }

    /// Adds a watched key for [`Command::Transaction`](crate::Command::Transaction).
    pub fn push_watch(&mut self, database: u8, key: &[u8], version: u64) {
        self.push(|out| {
            put_varint(out, version);
            out.put_u8(database);
            out.put_slice(key);
        });
    }

    /// The number of items.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The length of the encoded list.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The list.
    pub fn items(&self) -> Items<'_> {
        Items::Packed { count: self.count, bytes: &self.bytes }
    }
}

/// Iterates over [`Items`].
#[derive(Clone, Debug)]
pub struct ItemsIter<'a> {
    args: Args<'a>,
    packed: &'a [u8],
}

impl<'a> Iterator for ItemsIter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        if let Some((span, rest)) = self.args.spans.split_first() {
            self.args.spans = rest;
            return Some(&self.args.bytes[span.start as usize..span.end as usize]);
        }
        take_bytes(&mut self.packed)
    }
}
