//! The store's data structures: databases, their hash table, and the collection encodings.

pub(crate) mod block;
pub(crate) mod collection;
pub(crate) mod database;
pub(crate) mod deadlines;
pub(crate) mod editor;
pub(crate) mod groups;
pub(crate) mod order;
pub(crate) mod packed;
pub(crate) mod page;
pub(crate) mod table;
pub(crate) mod tree;
pub(crate) mod view;
