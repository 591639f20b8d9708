//! The key-value state machine: deterministic, in memory, with replicated time.
//!
//! A [`Command`] arrives as bytes, the [`Store`] applies it, and the reply leaves as bytes
//! ([`Token`]s). The crate contains no wire protocol, no I/O and no consensus.
//!
//! Two stores that applied the same commands with the same timestamps are equal in every observable
//! way, on every machine: the order of keys depends only on the keys, and decimals are added in
//! fixed point.
#![forbid(unsafe_code)]

mod budget;
mod checkpoint;
mod code;
mod collection;
mod command;
mod database;
mod deadlines;
mod disks;
mod events;
pub mod frame;
pub mod glob;
mod groups;
mod items;
mod journal;
mod keys;
mod number;
mod operations;
mod page;
mod queries;
pub mod rdb;
mod recording;
mod reply;
mod restore;
mod scripts;
mod store;
mod strings;
mod subscriptions;
mod table;
#[cfg(test)]
mod tests;
mod transaction;
mod tree;

pub use budget::{Limits, WORK_MAX, estimated_work};
pub use checkpoint::{FrozenStore, FrozenView, IMAGE_FORMAT};
pub use collection::{Collection, Kind};
pub use command::{Command, Condition, ExpireOptions, Expiry, Malformed, SetForm, TtlForm};
pub use database::{DATABASES, Database, Item};
pub use disks::{DISK_LIMIT_LIFETIME_MS, DISK_LIMIT_MARGIN, DISK_LOW, DiskLimit};
pub use events::{Change, Event, Recorded, TooManyEvents};
pub use items::{Args, Items, ItemsIter, PackedItems, Span};
pub use number::{FloatError, add_decimals, format_double, parse_integer};
pub use operations::{Keys, OPERATIONS, Operation, Timeout, accepts};
pub use reply::{Token, take_reply};
pub use restore::CheckpointError;
pub use scripts::{
    Aborted, Interpreter, NOT_RESOLVED, Script, Workspace, is_unresolved, repeatable_from,
};
pub use store::Store;
pub use subscriptions::Subscriptions;
pub use transaction::{TRANSACTION_OVERHEAD_BYTES, TRANSACTION_REJECTED};
