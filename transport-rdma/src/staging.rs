//! Staging memory: registered memory that large payloads are copied into, once for all peers.
//!
//! The memory is divided into chunks. A chunk stays busy until the slowest link that reads from it
//! gets its completion, so each link may hold only its fair share of the chunks. A link that falls
//! further behind waits for its own completions and copies the data again later, instead of
//! delaying the other links.
//!
//! A payload that was built in the transport's [`BufferPool`] is not copied and does not count
//! against the share. Each link just keeps a reference to it until its requests complete.
//!
//! Adding a peer makes each link's share smaller. A link that is stalled at that moment keeps its
//! old, larger share, and slows down the new link until it times out.

use bytes::Bytes;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{Access, MemoryRegion, PoolRegion, ProtectionDomain, Source, VerbsError};
use quorate_transport::BufferPool;
use std::collections::{HashMap, VecDeque};

/// Size of the staging memory in bytes. All of it is pinned.
pub const STAGING_BYTES: usize = CHUNK_BYTES * CHUNKS;
/// Size of a chunk. Pieces do not cross chunks.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS: usize = 32;
/// Minimum length of a piece whose copy is shared between peers.
const SHARED_FROM: usize = 256;
/// Long pieces are shared in parts of this length. A part never spans two chunks, so up to this
/// much of each chunk goes unused.
const PART_BYTES: usize = 32 << 10;
/// Alignment of the first piece of a request.
const ALIGNMENT: usize = 8;

/// The chunks, which are filled one after another. A chunk is reused once no request in flight
/// reads from it.
#[derive(Debug)]
pub(crate) struct Staging {
    region: MemoryRegion,
    pool: Option<PoolRegion>,
    chunks: Vec<Chunk>,
    free: Vec<usize>,
    /// The chunk that is being filled, and its fill level.
    current: Option<(usize, usize)>,
    /// The copied pieces, keyed by their source's address and length. Each entry keeps the source
    /// alive, so that its address cannot be reused for other data.
    copies: HashMap<(usize, usize), (usize, usize, Bytes)>,
    pub(crate) copied: u64,
}

#[derive(Debug, Default)]
struct Chunk {
    /// Number of links that hold it.
    users: usize,
    /// Keys of its entries in [`Staging::copies`].
    keys: Vec<(usize, usize)>,
}

/// The memory of a piece in flight.
#[derive(Debug)]
enum Held {
    Chunk(usize),
    /// Holding this reference stops the pool from handing these bytes out again.
    Pooled {
        _piece: Bytes,
    },
}

/// The memory that one link's in-flight requests are reading from.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    /// In request order. A chunk appears once for each piece in it.
    pieces: VecDeque<Held>,
    /// How often each chunk appears in `pieces`.
    counts: [u16; CHUNKS],
    /// Number of different chunks.
    chunks: usize,
}

impl Holdings {
    /// Whether this link may take another chunk, given `links` links in total. One chunk is
    /// excluded from the shares, because the chunk being filled may not belong to any link.
    pub(crate) fn is_below_share(&self, links: usize) -> bool {
        self.chunks < ((CHUNKS - 1) / links).max(1)
    }

    /// Records that a new request reads a piece of `chunk`.
    pub(crate) fn hold(&mut self, chunk: usize, staging: &mut Staging) {
        self.pieces.push_back(Held::Chunk(chunk));
        self.counts[chunk] += 1;
        if self.counts[chunk] == 1 {
            self.chunks += 1;
            staging.chunks[chunk].users += 1;
        }
    }

    /// Records that a new request reads part of `piece`, which is in the buffer pool.
    pub(crate) fn hold_pooled(&mut self, piece: &Bytes) {
        self.pieces.push_back(Held::Pooled { _piece: piece.clone() });
    }

    /// Releases the oldest `pieces` pieces, whose requests have completed.
    pub(crate) fn release_oldest(&mut self, pieces: usize, staging: &mut Staging) {
        for _ in 0..pieces {
            let held = self.pieces.pop_front().expect("each piece is released once");
            self.release(&held, staging);
        }
    }

    /// Releases the newest `pieces` pieces, whose requests could not be posted.
    pub(crate) fn release_newest(&mut self, pieces: usize, staging: &mut Staging) {
        for _ in 0..pieces {
            let held = self.pieces.pop_back().expect("each piece is released once");
            self.release(&held, staging);
        }
    }

    /// Releases everything, after the connection has been destroyed.
    pub(crate) fn release_all(&mut self, staging: &mut Staging) {
        self.release_oldest(self.pieces.len(), staging);
    }

    fn release(&mut self, held: &Held, staging: &mut Staging) {
        let Held::Chunk(chunk) = *held else { return };
        self.counts[chunk] -= 1;
        if self.counts[chunk] == 0 {
            self.chunks -= 1;
            staging.chunks[chunk].users -= 1;
            staging.recycle(chunk);
        }
    }
}

/// A piece in staging memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Staged {
    pub(crate) chunk: usize,
    pub(crate) offset: usize,
    pub(crate) length: usize,
}

impl Staged {
    /// Whether `next` starts where this one ends.
    pub(crate) const fn precedes(&self, next: &Self) -> bool {
        self.chunk == next.chunk && self.offset + self.length == next.offset
    }
}

impl Staging {
    pub(crate) fn new(domain: &ProtectionDomain) -> Result<Self, VerbsError> {
        let memory = SharedMemory::new(STAGING_BYTES)
            .map_err(|source| VerbsError::Register { length: STAGING_BYTES, source })?;
        let region = domain.register(&memory, Access::Source)?;
        Ok(Self {
            region,
            pool: None,
            chunks: (0..CHUNKS).map(|_| Chunk::default()).collect(),
            free: (0..CHUNKS).rev().collect(),
            current: None,
            copies: HashMap::new(),
            copied: 0,
        })
    }

    /// Pins `pool`, so that the payloads in it are no longer copied.
    pub(crate) fn register_pool(
        &mut self,
        domain: &ProtectionDomain,
        pool: &BufferPool,
    ) -> Result<(), VerbsError> {
        self.pool = Some(domain.register_pool(pool)?);
        Ok(())
    }

    /// Returns a source for `bytes` if they are in the buffer pool and so don't need to be copied.
    pub(crate) fn pooled(&self, bytes: &[u8]) -> Option<Source> {
        self.pool.as_ref()?.source(bytes)
    }

    /// Copies up to `limit` bytes of `piece`, starting at `from`, into staging memory. If another
    /// link has already copied them, that copy is reused. Returns `None` if no chunk is free.
    pub(crate) fn stage(&mut self, piece: &Bytes, from: usize, limit: usize) -> Option<Staged> {
        // All links split a piece at the same offsets, so that they can reuse each other's copies.
        let rest = &piece[from..piece.len().min((from + 1).next_multiple_of(PART_BYTES))];
        let shared = (SHARED_FROM..=limit).contains(&rest.len());
        let key = (rest.as_ptr().addr(), rest.len());

        if shared && let Some((chunk, offset, _)) = self.copies.get(&key) {
            return Some(Staged { chunk: *chunk, offset: *offset, length: rest.len() });
        }

        let (chunk, offset) = self.find_space(if shared { rest.len() } else { 1 })?;
        let length = rest.len().min(CHUNK_BYTES - offset).min(limit);
        self.region.memory().copy_in(chunk * CHUNK_BYTES + offset, &rest[..length]);
        self.copied += length as u64;
        self.current = Some((chunk, offset + length));
        if shared {
            self.copies.insert(key, (chunk, offset, piece.clone()));
            self.chunks[chunk].keys.push(key);
        }
        Some(Staged { chunk, offset, length })
    }

    /// Finds a chunk with at least `min` free bytes, and its fill level.
    fn find_space(&mut self, min: usize) -> Option<(usize, usize)> {
        if let Some((chunk, filled)) = self.current {
            if CHUNK_BYTES - filled >= min {
                return Some((chunk, filled));
            }
            self.current = None;
            self.recycle(chunk);
        }

        let chunk = self.free.pop()?;
        self.current = Some((chunk, 0));
        Some((chunk, 0))
    }

    /// Aligns the next piece. Called at the start of a request.
    pub(crate) fn align(&mut self) {
        if let Some((_, filled)) = &mut self.current {
            *filled = filled.next_multiple_of(ALIGNMENT).min(CHUNK_BYTES);
        }
    }

    pub(crate) fn source(&self, staged: &Staged) -> Source {
        self.region.source(staged.chunk * CHUNK_BYTES + staged.offset, staged.length)
    }

    fn recycle(&mut self, chunk: usize) {
        let current = self.current.is_some_and(|(current, _)| current == chunk);
        if self.chunks[chunk].users > 0 || current {
            return;
        }

        while let Some(key) = self.chunks[chunk].keys.pop() {
            self.copies.remove(&key);
        }
        self.free.push(chunk);
    }
}
