//! Recognizes collections by their type names, and sorts the elements of those without an order.
//!
//! serde presents a set like a list, and a hash map like a map that remembers its insertions, so
//! only the name tells whether the order is part of the value. A collection that we don't know
//! keeps its order, since sorting it could change its meaning. So does a `BinaryHeap`, whose layout
//! decides which of two equal elements is popped first.

use std::any::type_name;
use std::ops::Range;

/// What determines the order in which a collection yields its elements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Order {
    /// The order is part of the value.
    Significant,
    /// The `Ord` of the keys.
    Sorted,
    /// The hasher, so equal values differ in their order.
    Hashed,
}

/// Types that serialize as the one type that they contain.
const WRAPPERS: &[&str] = &[
    "alloc::boxed::",
    "alloc::rc::",
    "alloc::sync::",
    "alloc::borrow::",
    "core::cell::",
    "std::sync::",
    "core::iter::adapters::",
];

/// The path of the collection in `type_name`, without references, wrappers and arguments.
fn path(mut type_name: &str) -> &str {
    loop {
        type_name = type_name.trim_start_matches('&').trim_start_matches("'_, ");
        match type_name.split_once('<') {
            Some((path, rest)) if WRAPPERS.iter().any(|it| path.starts_with(it)) => {
                type_name = rest;
            }
            split => return split.map_or(type_name, |it| it.0).trim_end_matches('>'),
        }
    }
}

fn last_segment(path: &str) -> &str {
    path.rsplit(':').next().unwrap_or(path)
}

fn keeps_insertion_order(name: &str) -> bool {
    ["Index", "Linked", "Ordered", "ListOrdered", "Lru"].iter().any(|it| name.starts_with(it))
}

/// Whether `name` is the iterator of one of the standard library's lists.
#[inline]
pub(super) fn is_list_iterator(name: &str) -> bool {
    name.starts_with("core::slice::")
        || name.starts_with("alloc::vec::into_iter::")
        || name.starts_with("alloc::collections::vec_deque::iter::")
        || name.starts_with("alloc::collections::linked_list::Iter")
}

/// The type name that tells the order of `I`. A standard iterator is better evidence than the name
/// that the application has given its collection.
#[inline]
pub(super) fn source_name<I: IntoIterator>() -> &'static str {
    let iterator = type_name::<I::IntoIter>();
    let is_standard =
        is_list_iterator(iterator) || iterator.starts_with("std::collections::hash::");
    if is_standard { iterator } else { type_name::<I>() }
}

impl Order {
    pub(super) fn of(type_name: &str) -> Self {
        let path = path(type_name);
        let name = last_segment(path);
        let family = name.strip_suffix("Map").or(name.strip_suffix("Set")).unwrap_or_default();
        let is_hashed = ["Hash", "HashTrie", "Dash"].iter().any(|it| family.ends_with(it));
        match family {
            _ if path.starts_with("std::collections::hash::") => Self::Hashed,
            _ if is_hashed && !keeps_insertion_order(name) => Self::Hashed,
            "BTree" | "Ord" | "RedBlackTree" => Self::Sorted,
            _ => Self::Significant,
        }
    }
}

/// What a collection does with its elements, such as dropping duplicates. Empty if we don't know.
pub(super) fn collection_kind(type_name: &str) -> &'static str {
    let name = last_segment(path(type_name));
    match (Order::of(type_name), keeps_insertion_order(name)) {
        (Order::Sorted | Order::Hashed, _) if name.ends_with("Set") => "set",
        (Order::Sorted | Order::Hashed, _) => "map",
        (_, true) if name.ends_with("Set") => "set in insertion order",
        (_, true) if name.ends_with("Map") => "map in insertion order",
        _ if name == "BinaryHeap" => "heap",
        _ if ["Vec", "VecDeque", "LinkedList", "SmallVec"].contains(&name) => "list",
        _ => "",
    }
}

/// Whether `type_name` consists only of types whose `Ord` agrees with their sort keys.
pub(super) fn has_derived_order(type_name: &str) -> bool {
    let is_plain = |word: &str| {
        let digits = word.strip_prefix(['u', 'i']).unwrap_or(word);
        digits.bytes().all(|it| it.is_ascii_digit())
            || matches!(word, "usize" | "bool" | "alloc::string::String" | "alloc::vec::Vec")
    };
    type_name.split(['&', '(', ')', '[', ']', '<', '>', ',', ';', ' ']).all(is_plain)
}

/// Ends the sort key of a string or a sequence that begins at `start`, so that it sorts before any
/// longer one, whatever follows it.
pub(super) fn terminate(key: &mut Vec<u8>, start: usize) {
    if key[start..].contains(&0) {
        for byte in key.split_off(start) {
            key.push(byte);
            key.extend((byte == 0).then_some(1));
        }
    }
    key.extend_from_slice(&[0, 0]);
}

/// The sort keys of the elements of all unfinished collections, the outermost first.
#[derive(Default)]
pub(super) struct SortKeys {
    pub(super) bytes: Vec<u8>,
    /// Where each element's key begins in `bytes`, and where its encoding begins in the output.
    pub(super) starts: Vec<(usize, usize)>,
    /// Whether two elements had the same key, because they only differ in what is not encoded.
    pub(super) has_duplicates: bool,
}

impl SortKeys {
    /// Sorts the elements from number `first` on, which end `output`, and forgets their keys.
    /// Returns whether their order has changed.
    pub(super) fn sort(&mut self, first: usize, output: &mut Vec<u8>) -> bool {
        let Some(&(keys_start, start)) = self.starts.get(first) else { return false };
        self.starts.push((self.bytes.len(), output.len()));
        let starts = &self.starts[first..];
        let key = |index: usize| &self.bytes[starts[index].0..starts[index + 1].0];
        let range = |index: usize| -> Range<usize> { starts[index].1..starts[index + 1].1 };
        let compare = |one: usize, other: usize| {
            key(one).cmp(key(other)).then_with(|| output[range(one)].cmp(&output[range(other)]))
        };

        let count = starts.len() - 1;
        let is_sorted = (1..count).all(|index| key(index - 1) < key(index));
        if !is_sorted {
            // Most comparisons need only a prefix, which saves them two cache misses.
            let mut order: Vec<_> = (0..count).map(|index| (prefix(key(index)), index)).collect();
            order.sort_unstable_by_key(|(prefix, _)| *prefix);
            for tied in order.chunk_by_mut(|one, other| one.0 == other.0) {
                tied.sort_unstable_by(|one, other| compare(one.1, other.1));
                self.has_duplicates |= tied.windows(2).any(|it| key(it[0].1) == key(it[1].1));
            }
            // In a loop of their own, the cache misses for the ranges overlap.
            let ranges: Vec<_> = order.into_iter().map(|(_, index)| range(index)).collect();
            let unsorted = output.split_off(start);
            for range in ranges {
                output.extend_from_slice(&unsorted[range.start - start..range.end - start]);
            }
        }
        self.bytes.truncate(keys_start);
        self.starts.truncate(first);
        !is_sorted
    }
}

fn prefix(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    let length = key.len().min(bytes.len());
    bytes[..length].copy_from_slice(&key[..length]);
    u128::from_be_bytes(bytes)
}
