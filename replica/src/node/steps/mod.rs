//! The steps of a turn that work on the log and the state. `turn.rs` has their order.
//!
//! Each step borrows what it needs for one call, so its fields list all that it can touch. A step
//! can call only the steps that it can construct:
//!
//! ```text
//! Appender     -> Trimmer
//! Checkpointer -> Comparer, Fetcher, Scrubber, Trimmer
//! Fetcher      -> Trimmer
//! ```

pub(super) mod appender;
pub(super) mod checkpointer;
pub(super) mod comparer;
pub(super) mod executor;
pub(super) mod fetcher;
pub(super) mod scrubber;
pub(super) mod trimmer;
