//! The objects of an open device: regions, completion queues and queue pairs.

use super::pages;
use super::peer::{Peer, holds};
use super::table::{Arrived, RECEIVES_MAX, Table, Writer};
use crate::memory::copy_racing;
use crate::provider::{Entry, Keys, Overrun, Receive, Request, Signal};
use crate::sys::verbs as sys;
use crate::verbs::Notify;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use sys::ibv_access_flags as a;
use sys::ibv_qp_state as q;
use sys::ibv_wc_status as s;

/// Maximum number of pieces of a request.
pub(super) const PIECES_MAX: usize = 32;

/// The objects of an open device.
pub(super) struct Objects {
    table: &'static Table,
    writer: &'static Writer,
    regions: BTreeMap<u32, Region>,
    queues: BTreeMap<u32, Queue>,
    pairs: BTreeMap<u32, Pair>,
}

#[derive(Debug)]
struct Region {
    domain: u32,
    access: u32,
    address: u64,
    length: u64,
    /// The key for peers, if they may access the region.
    key: Option<u32>,
}

#[derive(Debug)]
struct Queue {
    depth: usize,
    entries: VecDeque<Entry>,
    overrun: bool,
    armed: Option<Notify>,
    channel: Option<Signal>,
    /// The queue pairs that report to it.
    pairs: Vec<u32>,
}

#[derive(Debug)]
struct Pair {
    state: sys::ibv_qp_state,
    domain: u32,
    queue: u32,
    peer: Option<Peer>,
    receives: VecDeque<Receive>,
    /// How many consumed receives we have generated a completion for.
    received: u32,
}

fn error(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

impl Objects {
    pub(super) fn new(table: &'static Table) -> io::Result<Self> {
        let writer = table.add_writer()?;
        Ok(Self {
            table,
            writer,
            regions: BTreeMap::new(),
            queues: BTreeMap::new(),
            pairs: BTreeMap::new(),
        })
    }

    /// Releases the device's slot in the table.
    pub(super) fn close(&self) {
        self.writer.claim.release();
    }

    /// Destroys all queue pairs and regions.
    pub(super) fn disassociate(&mut self) {
        // Removing a device never reports errors.
        for pair in self.pairs.keys().copied().collect::<Vec<_>>() {
            let _ = self.remove_pair(pair);
        }
        for region in self.regions.keys().copied().collect::<Vec<_>>() {
            let _ = self.deregister(region);
        }
    }

    /// Returns a number that none of this device's regions or queues uses. The counter is shared by
    /// all devices in the process, because peers compare protection domain numbers per process.
    pub(super) fn number(&self) -> u32 {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        loop {
            // The counter wraps around, so we have to check for collisions.
            let number = NEXT.fetch_add(1, SeqCst);
            if !self.regions.contains_key(&number) && !self.queues.contains_key(&number) {
                return number;
            }
        }
    }

    /// Registers a region. Peers can map it if they have any access.
    ///
    /// # Safety
    /// The pages are mapped and belong to the caller as a whole, until the deregistration.
    pub(super) unsafe fn register(
        &mut self,
        domain: u32,
        address: *mut core::ffi::c_void,
        length: usize,
        access: u32,
    ) -> io::Result<Keys> {
        let remote = a::IBV_ACCESS_REMOTE_WRITE.0 | a::IBV_ACCESS_REMOTE_READ.0;
        let start = address.expose_provenance() as u64;
        let bytes = length as u64;
        let mut key = None;
        if access & remote != 0 {
            let new = *key.insert(self.table.add_region((domain, access), (start, bytes))?);
            // SAFETY: our caller guarantees that it owns these pages, and that they stay mapped.
            let shared = unsafe { pages::share(self.table, new, address, length) };
            shared.inspect_err(|_| self.table.region_claim(new).release())?;
        }

        let local = self.number();
        self.regions.insert(local, Region { domain, access, address: start, length: bytes, key });
        Ok(Keys { local, remote: key.unwrap_or(0) })
    }

    /// Revokes all access to a region. If this succeeds, peers can no longer change it.
    pub(super) fn deregister(&mut self, local: u32) -> io::Result<()> {
        if let Some(key) = self.regions.get(&local).and_then(|region| region.key) {
            let claim = self.table.region_claim(key);
            claim.withdraw();
            self.fence(|_, region| region == key)?;
            pages::release(key);
            claim.release();
        }
        self.regions.remove(&local);
        Ok(())
    }

    /// Waits for or cuts off the requests in progress whose queue pair and region key match
    /// `concerns`. Their access rights must already have been withdrawn.
    fn fence(&self, concerns: impl Fn(u32, u32) -> bool) -> io::Result<()> {
        let mut stalled = self.table.writers.iter().filter_map(|writer| writer.wait(&concerns));
        stalled.try_for_each(|key| pages::abandon(self.table, key))
    }

    pub(super) fn add_queue(&mut self, depth: usize, channel: Option<Signal>) -> u32 {
        let number = self.number();
        let entries = VecDeque::new();
        let queue =
            Queue { depth, entries, overrun: false, armed: None, channel, pairs: Vec::new() };
        self.queues.insert(number, queue);
        number
    }

    pub(super) fn remove_queue(&mut self, queue: u32) {
        self.queues.remove(&queue);
    }

    pub(super) fn add_pair(&mut self, domain: u32, queue: u32) -> io::Result<u32> {
        let channel = self.queues.get(&queue).and_then(|queue| queue.channel.as_ref());
        let number = self.table.add_pair(domain, channel.map_or(-1, Signal::as_raw_fd))?;
        let pair = Pair {
            state: q::IBV_QPS_RESET,
            domain,
            queue,
            peer: None,
            receives: VecDeque::new(),
            received: 0,
        };
        self.pairs.insert(number, pair);
        if let Some(queue) = self.queues.get_mut(&queue) {
            queue.pairs.push(number);
        }
        Ok(number)
    }

    /// Destroys a queue pair. If this succeeds, no more bytes can arrive through it.
    pub(super) fn remove_pair(&mut self, number: u32) -> io::Result<()> {
        if self.pairs.contains_key(&number) {
            let claim = self.table.pair_claim(number);
            claim.withdraw();
            self.fence(|pair, _| pair == number)?;
            claim.release();
        }
        if let Some(pair) = self.pairs.remove(&number)
            && let Some(queue) = self.queues.get_mut(&pair.queue)
        {
            queue.pairs.retain(|other| *other != number);
        }
        Ok(())
    }

    pub(super) fn state(&self, pair: u32) -> Option<sys::ibv_qp_state> {
        self.pairs.get(&pair).map(|pair| pair.state)
    }

    pub(super) fn set_state(&mut self, number: u32, next: sys::ibv_qp_state) {
        if next == q::IBV_QPS_ERR {
            self.fail(number);
        } else if let Some(pair) = self.pairs.get_mut(&number) {
            pair.state = next;
        }
    }

    pub(super) fn set_access(&self, number: u32, flags: u32) {
        if let Some(entry) = self.table.pair(number) {
            entry.access.store(flags, SeqCst);
        }
    }

    /// Connects a queue pair to the peer's.
    pub(super) fn connect(&mut self, number: u32, peer: u32, gid: [u8; 16]) -> io::Result<()> {
        if gid != super::gid(self.table) {
            return Err(error(libc::EHOSTUNREACH));
        }
        let found = Peer::find(self.table, peer)?;
        if let Some(entry) = self.table.pair(number) {
            entry.peer.store(peer, SeqCst);
        }
        if let Some(pair) = self.pairs.get_mut(&number) {
            pair.peer = Some(found);
        }
        Ok(())
    }

    pub(super) fn post_receive(&mut self, number: u32, receive: Receive) -> io::Result<()> {
        let pair = self.pairs.get_mut(&number).ok_or_else(|| error(libc::EINVAL))?;
        if pair.receives.len() == RECEIVES_MAX {
            return Err(error(libc::ENOMEM));
        }
        pair.receives.push_back(receive);
        if pair.state == q::IBV_QPS_ERR {
            self.fail(number);
        } else if let Some(entry) = self.table.pair(number) {
            entry.posted.fetch_add(1, SeqCst);
        }
        Ok(())
    }

    /// Processes a send request at once.
    ///
    /// # Safety
    /// The pieces of an inline request are readable.
    pub(super) unsafe fn post_send(
        &mut self,
        number: u32,
        request: &Request<'_>,
    ) -> io::Result<()> {
        let invalid = || error(libc::EINVAL);
        let pair = self.pairs.get_mut(&number).ok_or_else(invalid)?;
        let full = self.queues.get(&pair.queue).map(|queue| queue.entries.len() == queue.depth);
        if full.ok_or_else(invalid)? {
            return Err(error(libc::ENOMEM));
        }
        if request.pieces.len() > PIECES_MAX {
            return Err(invalid());
        }

        let queue = pair.queue;
        let is_allowed = may_access_pieces(&self.regions, pair.domain, request);
        let result = match (pair.state, &mut pair.peer) {
            (q::IBV_QPS_RTS, None) => s::IBV_WC_RETRY_EXC_ERR,
            (q::IBV_QPS_RTS, _) if !is_allowed => s::IBV_WC_LOC_PROT_ERR,
            // SAFETY: the pieces are inline data of a write, which the caller promises, or inside
            // registered regions, which stay mapped and are shared memory.
            (q::IBV_QPS_RTS, Some(peer)) => unsafe {
                peer.execute((self.table, self.writer), number, request)
            },
            (q::IBV_QPS_ERR, _) => s::IBV_WC_WR_FLUSH_ERR,
            _ => return Err(invalid()),
        };

        let success = result == s::IBV_WC_SUCCESS;
        if (request.signaled || !success)
            && let Some(queue) = self.queues.get_mut(&queue)
        {
            let opcode = sys::ibv_wc_opcode::IBV_WC_RDMA_WRITE;
            queue.push(Entry::new(request.id, result, opcode, number));
        }
        if !success {
            self.fail(number);
        }
        Ok(())
    }

    /// Moves a queue pair to the error state, which flushes its receives.
    fn fail(&mut self, number: u32) {
        if let Some(pair) = self.pairs.get_mut(&number)
            && let Some(queue) = self.queues.get_mut(&pair.queue)
        {
            // Receives that were filled before the failure complete normally.
            pair.collect_receives(number, self.table, &self.regions, queue);
            pair.fail(number, self.table, queue);
        }
    }

    /// Takes the next completion of a queue. Fails after an overrun.
    pub(super) fn take(&mut self, number: u32) -> Result<Option<Entry>, Overrun> {
        let queue = self.queues.get_mut(&number).ok_or(Overrun)?;
        if queue.entries.is_empty() {
            for index in 0..queue.pairs.len() {
                let number = queue.pairs[index];
                if let Some(pair) = self.pairs.get_mut(&number) {
                    pair.collect_receives(number, self.table, &self.regions, queue);
                }
            }
        }
        if queue.overrun { Err(Overrun) } else { Ok(queue.entries.pop_front()) }
    }

    /// Makes the next completion of kind `which` signal the queue's channel. For receives, the peer
    /// does the signaling, and it treats all of them as solicited.
    pub(super) fn arm(&mut self, number: u32, which: Notify) {
        let Some(queue) = self.queues.get_mut(&number) else { return };
        queue.armed = queue.armed.max(Some(which));
        for pair in &queue.pairs {
            if let Some(entry) = self.table.pair(*pair) {
                entry.armed.store(1, SeqCst);
            }
        }
    }
}

impl Queue {
    fn push(&mut self, entry: Entry) {
        if self.entries.len() == self.depth {
            self.overrun = true;
            return;
        }
        self.entries.push_back(entry);
        let is_failure = entry.status != s::IBV_WC_SUCCESS;
        if self.armed.take_if(|which| *which == Notify::All || is_failure).is_some()
            && let Some(channel) = &self.channel
        {
            channel.raise();
        }
    }
}

impl Pair {
    /// Generates completions for the receives that the peer has consumed.
    fn collect_receives(
        &mut self,
        number: u32,
        table: &Table,
        regions: &BTreeMap<u32, Region>,
        queue: &mut Queue,
    ) {
        let Some(entry) = table.pair(number) else { return };
        while self.received != entry.consumed.load(SeqCst)
            && let Some(Receive { id, piece }) = self.receives.pop_front()
        {
            let arrived = entry.arrivals[self.received as usize % RECEIVES_MAX].load();
            self.received = self.received.wrapping_add(1);

            let mut done =
                Entry::new(id, s::IBV_WC_SUCCESS, sys::ibv_wc_opcode::IBV_WC_RECV, number);
            match arrived {
                Arrived::Immediate(immediate) => {
                    done.opcode = sys::ibv_wc_opcode::IBV_WC_RECV_RDMA_WITH_IMM;
                    done.immediate = Some(immediate);
                }
                Arrived::Message { bytes, length } => {
                    done.status = store_message(regions, self.domain, piece, &bytes[..length]);
                    done.length = length as u32;
                }
            }
            queue.push(done);
            if done.status != s::IBV_WC_SUCCESS {
                self.fail(number, table, queue);
            }
        }
        if entry.violated.load(SeqCst) != 0 && self.state != q::IBV_QPS_ERR {
            self.fail(number, table, queue);
        }
    }

    fn fail(&mut self, number: u32, table: &Table, queue: &mut Queue) {
        self.state = q::IBV_QPS_ERR;
        if let Some(entry) = table.pair(number) {
            entry.peer.store(0, SeqCst);
        }
        for Receive { id, .. } in self.receives.drain(..) {
            let status = s::IBV_WC_WR_FLUSH_ERR;
            let opcode = sys::ibv_wc_opcode::IBV_WC_RECV;
            queue.push(Entry::new(id, status, opcode, number));
        }
    }
}

/// Whether the device may access a request's pieces: read them for a write, or fill them for a
/// read.
fn may_access_pieces(regions: &BTreeMap<u32, Region>, domain: u32, request: &Request<'_>) -> bool {
    if request.inline {
        return request.is_write();
    }

    let access = if request.is_write() { 0 } else { a::IBV_ACCESS_LOCAL_WRITE.0 };
    request.pieces.iter().all(|piece| may_access(regions, domain, *piece, access))
}

/// Whether a piece is empty, or is inside one of `domain`'s regions that allows `access`.
fn may_access(
    regions: &BTreeMap<u32, Region>,
    domain: u32,
    piece: sys::ibv_sge,
    access: u32,
) -> bool {
    piece.length == 0
        || regions.get(&piece.lkey).is_some_and(|region| {
            region.domain == domain
                && holds((region.address, region.length), piece.addr, piece.length.into())
                && region.access & access == access
        })
}

/// Copies a message into the memory of its receive. Returns the status of that receive.
fn store_message(
    regions: &BTreeMap<u32, Region>,
    domain: u32,
    piece: sys::ibv_sge,
    message: &[u8],
) -> sys::ibv_wc_status {
    if message.len() > piece.length as usize {
        return s::IBV_WC_LOC_LEN_ERR;
    }
    if !may_access(regions, domain, piece, a::IBV_ACCESS_LOCAL_WRITE.0) {
        return s::IBV_WC_LOC_PROT_ERR;
    }

    let _unmoved = pages::READS.read();
    let to = core::ptr::with_exposed_provenance_mut(piece.addr as usize);
    // SAFETY: `copy_racing` requires both ranges mapped. The message is a reference and fits into
    // the piece, which was found in a registered region: that stays mapped and is shared memory.
    unsafe { copy_racing(message.as_ptr(), to, message.len()) };
    s::IBV_WC_SUCCESS
}
