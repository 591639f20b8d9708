//! The server's key-value state machine. It is deterministic, keeps all data in memory, and uses
//! replicated time instead of a clock.
//!
//! The [`Store`] takes an encoded [`Command`], applies it, and returns the reply encoded as
//! [`Token`]s. This crate contains no wire protocol, I/O or consensus code.
//!
//! Two stores that have applied the same commands with the same timestamps are indistinguishable,
//! even on different hardware. For example, key order depends only on the keys, and decimals are
//! added in fixed point.
//!
//! | module | contents |
//! | --- | --- |
//! | `commands` | the table of Redis commands ([`OPERATIONS`]) and their implementations |
//! | `data` | databases, their hash table, and the trees that hold collections |
//! | `atomic` | savepoints, transactions and script effects |
//! | `limits` | limits on a command's work, and on memory and disk usage |
//! | `formats` | the encodings of commands, replies, checkpoints and RDB files |
#![forbid(unsafe_code)]

mod atomic;
mod commands;
mod data;
mod dialect;
mod events;
mod execution;
mod extended;
mod formats;
pub mod glob;
mod limits;
mod number;
mod recording;
mod shortest;
mod store;
mod subscriptions;
#[cfg(test)]
mod tests;

pub use atomic::scripts::{Aborted, Interpreter, Place, Script, Workspace, is_unresolved};
pub use atomic::transaction::TRANSACTION_OVERHEAD_BYTES;
pub use atomic::trials::{encode_trial, is_trial};
pub use commands::{Keys, OPERATIONS, Operation, Timeout, VERSION, accepts, category};
pub use data::collection::{Collection, Kind};
pub use data::database::{DATABASES, Database, Item};
pub use events::{Event, Recorded, TooManyEvents};
pub use formats::checkpoint::{FrozenStore, FrozenView, IMAGE_FORMAT};
pub use formats::command::{Command, CommandSummary, Malformed, Setting, command_name, summarize};
pub use formats::items::{Args, Items, ItemsIter, OwnedArgs, PackedItems, Span};
pub use formats::reply::{Token, take_reply};
pub use formats::restore::CheckpointError;
pub use formats::{frame, rdb};
pub use limits::budget::{Limits, TIME_LIMIT_RANGE_MS};
pub use limits::disks::{DISK_LIMIT_LIFETIME_MS, DISK_LOW, DiskLimit};
pub use limits::headroom::Resource;
pub use number::{FloatError, Printed, add_decimals, format_double, parse_integer};
pub use shortest::format_shortest;
pub use store::Store;
pub use subscriptions::{SubscriptionKind, Subscriptions};
