//! The threads that drive a replica.

pub(crate) mod driver;
pub(crate) mod front_end;
pub(crate) mod runner;
pub(crate) mod spin;
