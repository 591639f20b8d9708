//! The key-value state machine: deterministic, in memory, with replicated time.
//!
//! A [`Command`] arrives as bytes, the [`Store`] applies it, and the reply leaves as bytes
//! ([`Token`]s). The crate contains no wire protocol, no I/O and no consensus.
//!
//! Two stores that applied the same commands with the same timestamps are equal in every observable
//! way, on every machine: the order of keys depends only on the keys, and decimals are added in
//! fixed point.
//!
//! | module | contents |
//! | --- | --- |
//! | `commands` | the table of Redis commands ([`OPERATIONS`]), and a function for each |
//! | `data` | databases, their hash table, and the trees of collections |
//! | `atomic` | savepoints, transactions and the effects of scripts |
//! | `limits` | what a command may cost, the room for data, and whose turn it is |
//! | `formats` | commands and replies in the log, checkpoints, RDB files |
#![forbid(unsafe_code)]

mod atomic;
mod commands;
mod data;
mod events;
mod execution;
mod formats;
pub mod glob;
mod limits;
mod number;
mod recording;
mod store;
mod subscriptions;
#[cfg(test)]
mod tests;

pub use atomic::scripts::{Aborted, Interpreter, Script, Workspace, is_unresolved};
pub use atomic::transaction::TRANSACTION_OVERHEAD_BYTES;
pub use commands::{Keys, OPERATIONS, Operation, Timeout, accepts, category};
pub use data::collection::{Collection, Kind};
pub use data::database::{DATABASES, Database, Item};
pub use events::{Event, Recorded, TooManyEvents};
pub use formats::checkpoint::{FrozenStore, FrozenView, IMAGE_FORMAT};
pub use formats::command::{Command, Malformed, Setting, command_name, for_each_command_name};
pub use formats::items::{Args, Items, ItemsIter, OwnedArgs, PackedItems, Span};
pub use formats::reply::{Token, take_reply};
pub use formats::restore::CheckpointError;
pub use formats::{frame, rdb};
pub use limits::budget::{Limits, TIME_LIMIT_RANGE_MS};
pub use limits::disks::{DISK_LIMIT_LIFETIME_MS, DISK_LOW, DiskLimit};
pub use limits::room::Resource;
pub use number::{FloatError, add_decimals, format_double, parse_integer};
pub use store::Store;
pub use subscriptions::{SubscriptionKind, Subscriptions};
