//! Redis 7.0's ACL categories as bit flags. A command can be in several categories.
#![allow(missing_docs, reason = "named as in Redis")]

/// A set of categories.
pub type Categories = u32;

pub const KEYSPACE: Categories = 1 << 0;
pub const READ: Categories = 1 << 1;
pub const WRITE: Categories = 1 << 2;
pub const SET: Categories = 1 << 3;
pub const SORTEDSET: Categories = 1 << 4;
pub const LIST: Categories = 1 << 5;
pub const HASH: Categories = 1 << 6;
pub const STRING: Categories = 1 << 7;
pub const BITMAP: Categories = 1 << 8;
pub const STREAM: Categories = 1 << 11;
pub const PUBSUB: Categories = 1 << 12;
pub const ADMIN: Categories = 1 << 13;
pub const FAST: Categories = 1 << 14;
pub const SLOW: Categories = 1 << 15;
pub const BLOCKING: Categories = 1 << 16;
pub const DANGEROUS: Categories = 1 << 17;
pub const CONNECTION: Categories = 1 << 18;
pub const TRANSACTION: Categories = 1 << 19;
pub const SCRIPTING: Categories = 1 << 20;

/// The name of each bit, lowest first. No command is in `hyperloglog` or `geo`, but rules written
/// for Redis may still mention them.
#[rustfmt::skip]
pub const NAMES: [&str; 21] = [
    "keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap",
    "hyperloglog", "geo", "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous",
    "connection", "transaction", "scripting",
];

/// The category with this name in lower case.
pub fn named(name: &str) -> Option<Categories> {
    NAMES.iter().position(|known| *known == name).map(|bit| 1 << bit)
}

/// The names of the categories in a set.
pub fn names(categories: Categories) -> impl Iterator<Item = &'static str> {
    let bits = NAMES.into_iter().enumerate();
    bits.filter(move |(bit, _)| categories >> bit & 1 == 1).map(|(_, name)| name)
}

/// Adds the implied category: every command that is not fast is slow.
pub const fn completed(categories: Categories) -> Categories {
    if categories & FAST == 0 { categories | SLOW } else { categories }
}
