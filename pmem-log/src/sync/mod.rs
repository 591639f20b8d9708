//! The write path for storage backends with a slow sync. Records are collected into groups, which a
//! worker writes and syncs.
//!
//! # Why a thread, and not `io_uring`
//!
//! With the `file` backend, a thread writes and syncs each group while the replica keeps serving
//! the network. `io_uring` could do that with a write that is linked to an `fsync`. But the kernel
//! cannot sync without blocking, so `io_uring` uses a kernel thread with the same cost. It would
//! add unsafe code, a second code path for kernels and containers without it, and another way to
//! fail. A kernel with an asynchronous flush, or direct access to an NVMe device, would change
//! this.
//!
//! The table was measured on two cores with a virtio disk, ext4 and Linux 6.18, with a preallocated
//! file of 64 MiB and the crate `io-uring` 0.7, in 300 interleaved rounds. The ratio is the median
//! within a round. *Inline* is `pwrite` and `fdatasync` on the calling thread, which the log does
//! not do because a slow disk would stall the replica.
//!
//! | bytes | method | median | ratio | CPU time | context switches |
//! | --- | --- | --- | --- | --- | --- |
//! | 4096 | inline | 75.5 µs | 1.00 | 53.6 µs | 3.1 |
//! | | thread | 85.5 µs | 1.16 | 70.8 µs | 5.9 |
//! | | `io_uring` | 85.5 µs | 1.12 | 75.0 µs | 5.9 |
//! | 65,536 | inline | 108.5 µs | 1.00 | 70.8 µs | 3.1 |
//! | | thread | 119.9 µs | 1.10 | 86.8 µs | 5.8 |
//! | | `io_uring` | 118.4 µs | 1.08 | 87.8 µs | 5.8 |
//! | 1,048,576 | inline | 863.4 µs | 1.00 | 504.1 µs | 3.5 |
//! | | thread | 867.2 µs | 1.01 | 517.4 µs | 6.2 |
//! | | `io_uring` | 878.2 µs | 1.04 | 543.2 µs | 6.4 |

pub(crate) mod executor;
pub(crate) mod group;
pub(crate) mod mailbox;
pub(crate) mod staging;
pub(crate) mod sync_thread;
pub(crate) mod worker;
