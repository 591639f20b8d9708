//! Transactions and scripts, which make several commands take effect atomically.

pub(crate) mod journal;
pub(crate) mod scripts;
pub(crate) mod transaction;
pub(crate) mod trials;
pub(crate) mod watches;
