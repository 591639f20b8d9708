//! The store's persistent formats: commands, replies, checkpoints and RDB files.

pub(crate) mod checkpoint;
pub(crate) mod command;
pub mod frame;
pub(crate) mod items;
pub mod rdb;
pub(crate) mod reply;
pub(crate) mod restore;
