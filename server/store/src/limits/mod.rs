//! What commands may cost in time and in space, and who is charged for it.

pub(crate) mod budget;
pub(crate) mod disks;
pub(crate) mod room;
