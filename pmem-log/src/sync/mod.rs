//! The way of records to a medium that is slow to persist: groups, and the worker that syncs them.

pub(crate) mod executor;
pub(crate) mod group;
pub(crate) mod mailbox;
pub(crate) mod pending;
pub(crate) mod staging;
pub(crate) mod sync_thread;
pub(crate) mod worker;
