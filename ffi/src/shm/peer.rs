//! The remote end of a queue pair. It checks each request as the peer's NIC would, and then copies
//! the data.

use super::table::{self, Arrived, MESSAGE_BYTES_MAX, RECEIVES_MAX, Table, Writer};
use crate::memory::copy_racing;
use crate::provider::Request;
use crate::sys::verbs as sys;
use memmap2::{MmapOptions, MmapRaw};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::fence;
use sys::ibv_access_flags as a;
use sys::ibv_wc_status as s;

pub(super) type Status = sys::ibv_wc_status;

/// A queue pair of another process, or of this one.
#[derive(Debug)]
pub(super) struct Peer {
    number: u32,
    process: u32,
    /// Signals the completion channel of the peer.
    channel: Option<OwnedFd>,
    mappings: Vec<Mapping>,
}

/// Our mapping of a peer's region.
#[derive(Debug)]
struct Mapping {
    place: Place,
    map: MmapRaw,
}

/// A region, together with the file that backed it at some point in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Place {
    key: u32,
    /// See [`table::Region::file`].
    file: u64,
}

impl Place {
    /// Succeeds if the region still exists, with the same pages.
    fn check(self, table: &Table) -> Result<(), Status> {
        let file = table.region(self.key).map(|region| region.file.load(SeqCst));
        // The slot may have been claimed again between the two reads.
        if table.region(self.key).is_none() {
            return Err(s::IBV_WC_REM_ACCESS_ERR);
        }
        match file {
            Some(file) if file == self.file && file != 0 => Ok(()),
            Some(_) => Err(s::IBV_WC_REM_OP_ERR),
            None => Err(s::IBV_WC_REM_ACCESS_ERR),
        }
    }
}

impl Peer {
    /// Finds the queue pair with this number.
    pub(super) fn find(table: &Table, number: u32) -> io::Result<Self> {
        let refused = || io::Error::from_raw_os_error(libc::ECONNREFUSED);
        let found = table.pair(number).ok_or_else(refused)?;
        let process = found.claim.process();
        let channel = match found.channel.load(SeqCst) {
            -1 => None,
            channel => Some(take_descriptor(process, channel)?),
        };
        if channel.as_ref().is_some_and(|channel| !is_eventfd(channel)) {
            return Err(refused());
        }
        Ok(Self { number, process, channel, mappings: Vec::new() })
    }

    /// Executes a request of the queue pair `from`.
    ///
    /// # Safety
    /// The pieces of the request are readable, for a read also writable. If other threads access
    /// them, they are shared memory.
    pub(super) unsafe fn execute(
        &mut self,
        (table, writer): (&Table, &Writer),
        from: u32,
        request: &Request<'_>,
    ) -> Status {
        // Publish the request before checking our rights, so that either a fence sees it or the
        // check fails.
        writer.begin(self.number, request.key);
        // SAFETY: our caller guarantees that the request's buffers are valid.
        let result = unsafe { self.access(table, from, request) };
        if matches!(result, Err(s::IBV_WC_REM_ACCESS_ERR | s::IBV_WC_REM_INV_REQ_ERR))
            && let Some(entry) = table.pair(self.number)
        {
            entry.violated.store(1, SeqCst);
            self.signal(entry);
        }
        writer.end();
        result.err().unwrap_or(s::IBV_WC_SUCCESS)
    }

    /// Accesses the peer's memory, if its queue pair and its region allow it.
    ///
    /// # Safety
    /// As for [`Peer::execute`].
    unsafe fn access(
        &mut self,
        table: &Table,
        from: u32,
        request: &Request<'_>,
    ) -> Result<(), Status> {
        let length: u64 = request.pieces.iter().map(|piece| u64::from(piece.length)).sum();
        let wanted = match request.is_write() {
            true => a::IBV_ACCESS_REMOTE_WRITE.0,
            false => a::IBV_ACCESS_REMOTE_READ.0,
        };

        // Read the file before the queue pair. That way, either we see that the queue pair was
        // destroyed, or we use the file that its fence will abandon.
        let region = table.region(request.key).and_then(|region| {
            let range = (region.address.load(SeqCst), region.length.load(SeqCst));
            let is_allowed = region.claim.process() == self.process
                && region.access.load(SeqCst) & wanted != 0
                && holds(range, request.remote, length);
            let place = Place { key: request.key, file: region.file.load(SeqCst) };
            is_allowed.then(|| (place, request.remote - range.0, region.domain.load(SeqCst)))
        });

        let entry = table.pair(self.number).filter(|entry| entry.peer.load(SeqCst) == from);
        let entry = entry.ok_or(s::IBV_WC_RETRY_EXC_ERR)?;
        let is_valid = match request.is_send() {
            true => length <= MESSAGE_BYTES_MAX as u64,
            false => entry.access.load(SeqCst) & wanted != 0,
        };
        if !is_valid {
            return Err(s::IBV_WC_REM_INV_REQ_ERR);
        }
        let has_immediate = request.opcode == sys::ibv_wr_opcode::IBV_WR_RDMA_WRITE_WITH_IMM;
        let needs_receive = has_immediate || request.is_send();
        if needs_receive && entry.consumed.load(SeqCst) == entry.posted.load(SeqCst) {
            return Err(s::IBV_WC_RNR_RETRY_EXC_ERR);
        }

        if request.is_send() {
            // SAFETY: our caller guarantees that the request's buffers are valid.
            self.consume_receive(entry, &unsafe { message(request) });
            return Ok(());
        }
        if length > 0 {
            let region = region.filter(|(.., domain)| *domain == entry.domain.load(SeqCst));
            let (place, offset, _) = region.ok_or(s::IBV_WC_REM_ACCESS_ERR)?;
            // SAFETY: our caller guarantees that the request's buffers are valid.
            unsafe { self.mapping(table, place)?.copy(offset, request) }?;
            // A success must not be reported for stores to abandoned pages.
            fence(SeqCst);
            place.check(table)?;
        }

        if has_immediate {
            self.consume_receive(entry, &Arrived::Immediate(request.immediate));
        }
        Ok(())
    }

    fn consume_receive(&self, entry: &table::Pair, arrived: &Arrived) {
        let consumed = entry.consumed.load(SeqCst);
        entry.arrivals[consumed as usize % RECEIVES_MAX].store(arrived);
        entry.consumed.store(consumed.wrapping_add(1), SeqCst);
        self.signal(entry);
    }

    /// Returns our mapping of `place`. The first request for a place needs system calls to create
    /// it.
    fn mapping(&mut self, table: &Table, place: Place) -> Result<&Mapping, Status> {
        if let Some(index) = self.mappings.iter().position(|mapping| mapping.place == place) {
            return Ok(&self.mappings[index]);
        }
        self.mappings.retain(|mapping| mapping.place.check(table).is_ok());

        let file = take_descriptor(self.process, place.file as u32 as RawFd);
        // If the place has changed, the descriptor may have referred to some unrelated file.
        place.check(table)?;
        if file.as_ref().is_ok_and(|file| !super::pages::has_name(file, place.file)) {
            return Err(s::IBV_WC_RETRY_EXC_ERR);
        }
        let map = file.and_then(|file| MmapOptions::new().populate().map_raw(&file));
        let map = map.map_err(|error| match error.raw_os_error() {
            Some(libc::ESRCH) => s::IBV_WC_RETRY_EXC_ERR,
            _ => s::IBV_WC_REM_OP_ERR,
        })?;
        Ok(self.mappings.push_mut(Mapping { place, map }))
    }

    /// Signals the channel of a peer that waits for a completion.
    fn signal(&self, entry: &table::Pair) {
        if entry.armed.swap(0, SeqCst) != 0
            && let Some(channel) = &self.channel
        {
            notify(channel.as_fd());
        }
    }
}

impl Mapping {
    /// Copies between the pieces of a request and the bytes from `offset` on.
    ///
    /// # Safety
    /// As for [`Peer::execute`].
    unsafe fn copy(&self, mut offset: u64, request: &Request<'_>) -> Result<(), Status> {
        let _unmoved = (!request.is_write()).then(|| super::pages::READS.read());
        for piece in request.pieces {
            if !holds((0, self.map.len() as u64), offset, piece.length.into()) {
                return Err(s::IBV_WC_REM_ACCESS_ERR);
            }
            let local = core::ptr::with_exposed_provenance_mut::<u8>(piece.addr as usize);
            let remote = self.map.as_mut_ptr().wrapping_add(offset as usize);
            let (from, to) = if request.is_write() { (local, remote) } else { (remote, local) };
            // SAFETY: the caller promises the piece. The other range was checked to be inside the
            // mapping, whose file never shrinks and whose addresses no piece has.
            unsafe { copy_racing(from, to, piece.length as usize) };
            offset += u64::from(piece.length);
        }
        Ok(())
    }
}

/// The bytes of a send, which has at most [`MESSAGE_BYTES_MAX`].
///
/// # Safety
/// As for [`Peer::execute`].
unsafe fn message(request: &Request<'_>) -> Arrived {
    let mut bytes = [0; MESSAGE_BYTES_MAX];
    let mut length = 0;
    for piece in request.pieces {
        let to = &mut bytes[length..][..piece.length as usize];
        let from = core::ptr::with_exposed_provenance(piece.addr as usize);
        // SAFETY: the caller promises the piece, and `to` is a local variable of its length.
        unsafe { copy_racing(from, to.as_mut_ptr(), to.len()) };
        length += to.len();
    }
    Arrived::Message { bytes, length }
}

/// Whether the first range contains the second.
pub(super) fn holds((start, bytes): (u64, u64), address: u64, length: u64) -> bool {
    let end = address.checked_add(length);
    address >= start && end.is_some_and(|end| end <= start + bytes)
}

/// Checks the descriptor's type, because after the peer calls `exec`, it could refer to any file.
fn is_eventfd(file: &OwnedFd) -> bool {
    let target = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    target.is_ok_and(|target| target.as_os_str() == "anon_inode:[eventfd]")
}

/// Makes a completion channel readable.
fn notify(channel: BorrowedFd<'_>) {
    // It can only fail when the counter is at its maximum, and then the channel is readable.
    let _ = rustix::io::write(channel, &1u64.to_ne_bytes());
}

/// Duplicates another process's file descriptor with pidfd_getfd(2).
fn take_descriptor(process: u32, descriptor: RawFd) -> io::Result<OwnedFd> {
    let pid = Pid::from_raw(process as i32).ok_or(rustix::io::Errno::SRCH)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    Ok(pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty())?)
}
