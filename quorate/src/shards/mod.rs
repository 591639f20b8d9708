//! Shards: many replicated state machines in one process. Feature `shards`.
//!
//! Start with [`crate::Builder::host`]. Each shard is an ordinary replica, which cannot tell that
//! it shares anything. Three things are shared:
//!
//! | what | by |
//! | --- | --- |
//! | the connections to the other processes | [`links::Multiplexer`] |
//! | the main and the standby thread | [`HostRunner`] |
//! | the threads for fsyncs | [`SyncPool`] |

mod host;
pub mod links;
mod pool;
mod runner;

pub use host::{Host, ShardBuilder};
pub use pool::SyncPool;
pub use runner::HostRunner;
