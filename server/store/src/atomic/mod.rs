//! Several commands that take effect as one, or not at all.

pub(crate) mod journal;
pub(crate) mod scripts;
pub(crate) mod transaction;
