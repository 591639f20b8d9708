//! The crash explorer runs the real recovery code on every disk image that a crash can leave
//! behind.
//!
//! First, a [`Recorder`] records a run of the real log. It is a
//! [`Medium`](quorate_pmem_log::Medium) that notes every write, persist and directory operation.
//! Then [`explore`] stops the run after each operation, enumerates the images that the storage
//! contract allows at that point, and recovers from each one. The recovered log must match the
//! state either before or after the interrupted operation, contain everything that was acknowledged
//! (the rule from PoWER, OSDI 2025), and accept further writes. Recoveries are recorded and crashed
//! too, up to a configurable depth.
//!
//! # Crash model
//! Storage consists of aligned units: 8 bytes for persistent memory, or a 512-byte sector for a
//! disk. After a crash, a unit that was written but not persisted may hold its durable value or any
//! value written since. Creating, renaming or removing a file is durable once the call returns, but
//! a file whose creation was interrupted may be short. If only the process crashed, the next
//! process sees all writes, although a later power loss can still drop them.
//!
//! # Finding a missing flush
//! Every operation that makes something durable is attributed to its call site. If we turn one of
//! those calls into a no-op, the explorer must find a disk image from which recovery returns the
//! wrong log. The tests suppress each site in turn, and check the list of sites against the calls
//! in the source.
//!
//! # Not covered
//! The explorer assumes that a storage backend keeps its contract, which is checked by the
//! backend's own tests and by tests on real devices. Bytes that change after they were stored are
//! covered by `pmem-log/tests` and `tests/fuzz`.
#![forbid(unsafe_code)]

mod disk;
mod explore;
pub mod log;
mod mutants;
mod random;
mod recorder;
pub mod store;

pub use disk::{CrashModel, Disk, Image};
pub use explore::{
    Budget, Durable, Explorer, Statistics, Subject, Violation, explore, medium, record,
};
pub use mutants::{Mutants, Reorder, Verdict, try_all};
pub use recorder::{Event, Recorder};
