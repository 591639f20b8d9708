//! The event loop steps that carry out the decisions of `Checkpoints`.

mod take;
mod transfer;
mod trim;
