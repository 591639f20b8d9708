//! Collects the replica's metrics and its most important problem into a [`crate::Status`].

mod apply_wait;
pub(super) mod health;
pub(super) mod report;
pub(super) mod vitals;
