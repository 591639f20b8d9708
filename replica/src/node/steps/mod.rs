//! The steps of a turn. `turn.rs` has their order.
//!
//! Each step borrows what it needs for one call, so its fields list all that it can touch. A step
//! can call only the steps that it can construct:
//!
//! ```text
//! Appender     -> Trimmer
//! Admission    -> Checkpointer, Comparer
//! Checkpointer -> Comparer, Fetcher, Scrubber, Trimmer
//! Fetcher      -> Trimmer
//! ```

pub(super) mod admission;
pub(super) mod appender;
pub(super) mod checkpointer;
pub(super) mod comparer;
pub(super) mod executor;
pub(super) mod fetcher;
pub(super) mod proposer;
pub(super) mod scrubber;
pub(super) mod trimmer;
