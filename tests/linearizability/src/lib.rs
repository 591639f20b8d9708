//! Linearizability checker for recorded client histories.
//!
//! A test records each request and response with its time in a [`ClientLog`] per client, merges the
//! logs into a [`History`] and calls [`check`]. A history is linearizable if its operations have an
//! order that respects real time (an operation that returned before another was called comes first)
//! and that the sequential [`Model`] accepts.
//!
//! The [`Verdict`] is either linearizable, a violation (with a small counterexample that prints as
//! a timeline), or undecided because the search hit a limit. Never treat undecided as a pass. Use
//! more keys or fewer concurrent clients, or pass the log's order to [`is_linearization`].
//!
//! ```
//! use quorate_linearizability::{
//!     ClientLog, Clock, History, Kv, KvInput, KvOutput, Limits, Verdict, check,
//! };
//!
//! let clock = Clock::new();
//! let mut alice = ClientLog::new(1, clock.clone());
//! let mut bob = ClientLog::new(2, clock);
//!
//! let write = alice.call(KvInput::set("x", "1"));
//! alice.returned(write, KvOutput::Ok);
//! let read = bob.call(KvInput::get("x"));
//! bob.returned(read, KvOutput::absent()); // Stale: the write had already returned.
//!
//! let history = History::merge([alice, bob]);
//! let verdict = check(&Kv, &history, &Limits::default());
//! assert!(matches!(verdict, Verdict::Violation(_)), "{verdict}");
//! ```
//!
//! # Algorithm
//!
//! Linearizability is local (Herlihy and Wing, 1990, theorem 1), so each key is checked separately;
//! operations on several keys are not supported. The search of one key is depth first (Wing and
//! Gong, 1993), with a cache of visited configurations and just-in-time linearization (Lowe,
//! "Testing for linearizability", 2017). The `search` module lists the pruned branches and why
//! pruning them is sound.
//!
//! An operation without a response may take effect at any time after its call, or never.
//!
//! # Limitations
//!
//! - Only complete histories are checked, on one thread.
//! - The cache stores 128-bit fingerprints of configurations. A collision (odds below 1 in 10²⁰ at
//!   the default limit) can report a legal history as a violation, but never hides a violation.
//! - A counterexample with many unknown outcomes may stay hundreds of operations long.
//!
//! # Why not an existing checker
//!
//! `todc-utils` needs 7.5 s for 100,000 operations on 100 keys, and the tester of `stateright`
//! needs 2 s for 2,000 operations. Porcupine (Go) checks 115,000 to 165,000 operations per second,
//! and did not finish 10,000 operations of 20 clients on one key within 60 s.
//!
//! On one shared core, this search checks 2.5 to 3.6 million operations per second with 10 clients
//! and 10 keys, and about 50,000 with 20 clients on one key. It finds and minimizes a wrong read
//! among 100,000 operations in 0.04 s. To reproduce these numbers, run `cargo run --release -p
//! quorate-linearizability --example throughput`.
//!
//! A test compares the search with the definition, by trying all orders of up to seven operations.

#![forbid(unsafe_code)]

mod blob;
mod fingerprint;
pub mod generate;
mod history;
mod kv;
mod minimal;
mod model;
mod record;
mod search;
pub mod values;
mod verdict;

pub use blob::{Blob, BlobError};
pub use history::{History, HistoryError, Operation, Return};
pub use kv::{Kv, KvInput, KvOutput, KvParseError};
pub use minimal::Minimal;
pub use model::{Model, OperationOf};
pub use record::{ClientLog, Clock, Ticket};
pub use search::{DEFAULT_CONFIGURATIONS, DEFAULT_STATE_BYTES, Limits};
pub use verdict::{Undecided, Verdict, check, is_linearization};
