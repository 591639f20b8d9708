//! The write path for storage backends with a slow sync. Records are collected into groups, which a
//! worker writes and syncs.
//!
//! # Why a thread, and not asynchronous I/O
//!
//! A direct write through io_uring would save the worker's wake-up. But its completion interrupts
//! the submitting thread, which runs the state machine, and is only reported once that thread is
//! back from a blocking call. The watermark would block the same thread on a frozen file system.
//! And on btrfs, an asynchronous `O_DSYNC` write can complete before its metadata is durable.

pub(crate) mod executor;
pub(crate) mod group;
pub(crate) mod mailbox;
pub(crate) mod staging;
pub(crate) mod sync_thread;
pub(crate) mod worker;
