//! Events, from the state machine that emits them to the subscribers that receive them (rules F1 to
//! F4).
//!
//! ```text
//! Context::emit --> scope --> one block per slot --> EventStore --> Feed, or a client's connection
//!                                                        |
//!                                                   checkpoints
//! ```
//!
//! Events follow from the log, so every replica produces the same ones at the same positions, and
//! none is ever replicated. Each is encoded once, in the form in which it is stored and sent.
//!
//! A subscriber is only a position. It copies out what follows that position when it has room, so
//! the replica queues nothing for it and never waits for it.

pub(crate) mod encoding;
pub(crate) mod feed;
pub(crate) mod position;
pub(crate) mod retained;
pub(crate) mod store;

#[cfg(test)]
mod tests;
