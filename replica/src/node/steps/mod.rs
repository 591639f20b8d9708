//! The steps of a turn that work on the log and the state. `turn.rs` has their order.
//!
//! A step has no data. It tells a part what the core and the log know, and carries out what that
//! part answers: a message for a peer, a job for the worker, a call of the log. A decision that
//! depends on earlier turns belongs to the part, where a unit test reaches it.
//!
//! | step | the parts that decide |
//! | --- | --- |
//! | `append` | `ReplicaLog` |
//! | `execute` | `Application`, `Reads`, `Sessions` |
//! | `checkpoint` | `Checkpoints`, `Storage`, `ReplayTime` |
//! | `trim` | `Checkpoints`, `Space` |
//! | `fetch` | `Fetch` |
//! | `scrub` | `Scrub` |
//! | `compare` | `Divergence` |

mod append;
mod checkpoint;
mod compare;
mod execute;
mod fetch;
mod scrub;
mod trim;
