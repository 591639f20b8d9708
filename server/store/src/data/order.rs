//! The order of the elements of a small hash or set.
//!
//! Valkey promises no order, but applications come to depend on the one that it has for small
//! values: insertion order, except that a set of integers is sorted. A packed collection stores its
//! elements in that order. Some commands build their result as a tree, which is sorted by hash, so
//! the tree carries an [`Order`] until it is packed or stored.

use crate::data::collection::Kind;
use crate::data::packed::{ITEM_BYTES_MAX, SHORT_ITEMS_LEN};
use crate::number::parse_integer;

/// The names of a collection's elements, in order.
#[derive(Clone, Debug)]
pub(crate) struct Order {
    names: Vec<Box<[u8]>>,
    /// The names as numbers, as long as this is a set of ascending integers.
    integers: Option<Vec<i64>>,
}

impl Order {
    /// Returns `None` for the kinds whose trees have the right order.
    pub(crate) fn of(kind: Kind) -> Option<Box<Self>> {
        let order = || Self { names: Vec::new(), integers: (kind == Kind::Set).then(Vec::new) };
        matches!(kind, Kind::Hash | Kind::Set).then(order).map(Box::new)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.names.iter().map(|name| &**name)
    }

    /// Appends a name, even if that leaves a set of integers unsorted.
    pub(crate) fn push(&mut self, name: &[u8]) {
        self.names.push(name.into());
        self.integers = self.integers.take().and_then(|mut integers| {
            integers.push(parse_integer(name).filter(|it| integers.last() < Some(it))?);
            Some(integers)
        });
    }

    /// Adds a new name. Returns `false` if the collection has become too large to be packed.
    pub(crate) fn insert(&mut self, name: &[u8]) -> bool {
        if self.names.len() >= SHORT_ITEMS_LEN || name.len() > ITEM_BYTES_MAX {
            return false;
        }
        match self.integers.as_mut().zip(parse_integer(name)) {
            Some((integers, number)) => {
                let rank = integers.partition_point(|it| *it < number);
                integers.insert(rank, number);
                self.names.insert(rank, name.into());
            }
            None => self.push(name),
        }
        true
    }
}
