//! What the offline commands in [`quorate_cli::offline`] need to know about the Redis data set.

mod commands;
pub mod replay;
pub mod restore;

pub use commands::RedisCommands;
