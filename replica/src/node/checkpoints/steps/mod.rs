//! The steps of a turn that carry out the decisions of `Checkpoints`.

mod take;
mod transfer;
mod trim;
