//! Support for RDMA devices written in Rust. "Provider" is rdma-core's term for a driver.
//!
//! A device implements the [`Provider`] trait, which identifies objects by number instead of by
//! pointer. [`library`] wraps it in the C functions of libibverbs and librdmacm, so that
//! [`crate::verbs`] runs on it unchanged. There are two such devices: the shared memory device
//! (`shm`), and a fake with fault injection in the tests.
//!
//! A provider has a single port, number 1, and a single GID. It supports only what Quorate uses:
//! reliable connections, writes, reads, sends, and receives with at most one scatter/gather entry.

mod device;
mod functions;
mod manager;
mod rendezvous;
mod work;

pub use device::{Event, Keys, Listed, Location, Overrun, Provider, Signal};
pub use functions::{functions, opened};
pub use manager::manager;
pub use work::{Entry, Receive, Request, Requests};

use crate::verbs::Library;

/// Returns a library whose devices are provided by `P`.
#[must_use]
pub fn library<P: Provider>() -> Library {
    Library::from_tables(functions::<P>(), manager::<P>(), P::TRANSPORT_NAME)
}
