//! A software RDMA device that connects processes on the same host through shared memory.
//!
//! It behaves like a real device with reliable connections: queue pairs have states, access rights
//! are enforced, and revoking a peer's access (fencing) reliably stops its writes. A write is
//! simply a copy into the peer's mapped memory, so it needs no system call and none of the peer's
//! CPU time. The processes must run as the same user, in the same PID and network namespaces. Every
//! IP address belongs to the device, and its port numbers are separate from TCP's.
//!
//! Regions that peers can access must consist of whole pages, and a SEND can be at most 32 bytes.
//! There are no atomics, memory windows or asynchronous events, because Quorate doesn't need them.
//!
//! Registered memory is backed by a file (`memfd_create`) that peers map. See `pages.rs` for how
//! fencing works. A second file, mapped by all processes, lists their queue pairs and regions.
//! Writes to a process that has exited keep succeeding until its TCP connection closes, as if the
//! process had exited just after each write.
//!
//! # Why shared memory is a verbs device
//!
//! Replicas on one host, and tests without a NIC, need one-sided writes that follow RDMA's rules:
//! the target grants access, and no byte changes after a fence. Because the interface is
//! libibverbs, the RDMA transport runs on this device unchanged, and its conformance suite and
//! fence test cover both cases.
//!
//! We rejected these alternatives:
//!
//! * `process_vm_writev` would let the kernel reject a write, but costs two system calls per
//!   commit, which at least doubles its latency.
//! * A separate transport would have to implement connections, backpressure and fences all over
//!   again.
//! * A thread that receives the writes would not be one-sided, so a busy target would delay its
//!   peers.

mod device;
mod objects;
mod pages;
mod peer;
mod table;

pub use device::SharedMemoryDevice;

use crate::verbs::Library;
use rustix::process::{PTracer, set_ptracer};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use table::Table;

/// The shared file's format version. Binaries with different versions must use different files.
pub const FORMAT: u16 = 5;

/// The shared file that all devices in this process use.
static TABLE: OnceLock<(PathBuf, &'static Table)> = OnceLock::new();

/// Returns a library whose device connects all processes that pass the same `path`. The file is
/// created if it is missing, and can be deleted when none of those processes is running.
///
/// This call lifts Yama's ptrace restriction (`kernel.yama.ptrace_scope` 1) for the current
/// process. Other processes of the same user can then access its memory, as they could before Linux
/// 3.4.
///
/// # Errors
/// Fails if the file cannot be mapped, or if this process has already opened a different one.
pub fn library(path: &Path) -> io::Result<Library> {
    if !crate::memory::CAN_COPY_RACING {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "the shared memory transport only works on x86-64 and AArch64. Use the TCP transport \
             instead",
        ));
    }
    let path = &std::path::absolute(path)?;
    let (opened, _) = match TABLE.get() {
        Some(table) => table,
        None => {
            let table = Table::open(path)?;
            // This fails if the kernel has no Yama, but then there is no restriction to lift.
            let _ = set_ptracer(PTracer::Any);
            TABLE.get_or_init(|| (path.to_owned(), table))
        }
    };
    if opened != path {
        let why = format!(
            "this process already uses the shared memory file {}, and cannot open a second one. \
             Use the same path everywhere in the process",
            opened.display()
        );
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
    }
    Ok(crate::provider::library::<SharedMemoryDevice>())
}

fn opened_table() -> io::Result<&'static Table> {
    TABLE.get().map(|(_, table)| *table).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Returns a link-local address that is shared only by processes that use the same table.
fn gid(table: &Table) -> [u8; 16] {
    let mut gid = [0; 16];
    gid[..2].copy_from_slice(&[0xfe, 0x80]);
    let identity = table.identity.load(std::sync::atomic::Ordering::Relaxed);
    gid[8..].copy_from_slice(&identity.to_be_bytes());
    gid
}
