//! Registered memory for large payloads, copied once for all peers.
//!
//! A chunk is busy until the slowest link that reads it has its completion. Therefore each link may
//! hold only its share of the chunks. A link that falls behind by more than that waits for its own
//! completions, and later copies the data again; it does not delay another link.
//!
//! A payload that was built in the transport's [`BufferPool`] needs no copy and no share. Each link
//! keeps a reference to it until its requests have completed.
//!
//! The shares shrink when a peer is added. A link that is stalled at that moment keeps its former
//! share, and so slows the new one, until its timeout ends it.

use bytes::Bytes;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{Access, MemoryRegion, PoolRegion, ProtectionDomain, Source, VerbsError};
use quorate_transport::BufferPool;
use std::collections::{HashMap, VecDeque};

/// Size of the staging memory in bytes. It is pinned.
pub const STAGING_BYTES: usize = CHUNK_BYTES * CHUNKS;
/// Size of a chunk. Pieces do not cross chunks.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS: usize = 32;
/// Minimum length of a piece whose copy is shared between peers.
const SHARED_FROM: usize = 256;
/// A long piece is shared in parts of this length. A part does not cross chunks, so up to this much
/// of each chunk stays unused.
const PART_BYTES: usize = 32 << 10;
/// Alignment of the first piece of a request.
const ALIGNMENT: usize = 8;

/// Chunks that are filled one after the other. A chunk is reused when no request in flight reads
/// it.
#[derive(Debug)]
pub(crate) struct Staging {
    region: MemoryRegion,
    pool: Option<PoolRegion>,
    chunks: Vec<Chunk>,
    free: Vec<usize>,
    /// The chunk that is being filled, and its fill level.
    current: Option<(usize, usize)>,
    /// Copied pieces by the address and length of their source. Each entry holds the source, so
    /// that its address is not reused for other data.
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
    /// The reference keeps the pool from lending these bytes again.
    Pooled {
        _piece: Bytes,
    },
}

/// The memory that the requests in flight of one link read.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    /// In the order of the requests. A chunk occurs once for each piece in it.
    pieces: VecDeque<Held>,
    /// By chunk: how often it occurs.
    counts: [u16; CHUNKS],
    /// Number of different chunks.
    chunks: usize,
}

impl Holdings {
    /// Whether a link may take another chunk, if there are `links` in all. One chunk is left out of
    /// the shares: the one that is being filled may belong to no link.
    pub(crate) fn is_below_share(&self, links: usize) -> bool {
        self.chunks < ((CHUNKS - 1) / links).max(1)
    }

    /// A new request reads a piece of `chunk`.
    pub(crate) fn hold(&mut self, chunk: usize, staging: &mut Staging) {
        self.pieces.push_back(Held::Chunk(chunk));
        self.counts[chunk] += 1;
        if self.counts[chunk] == 1 {
            self.chunks += 1;
            staging.chunks[chunk].users += 1;
        }
    }

    /// A new request reads a part of `piece`, which lies in the pool.
    pub(crate) fn hold_pooled(&mut self, piece: &Bytes) {
        self.pieces.push_back(Held::Pooled { _piece: piece.clone() });
    }

    /// The requests with the oldest `pieces` have completed.
    pub(crate) fn release_oldest(&mut self, pieces: usize, staging: &mut Staging) {
        for _ in 0..pieces {
            let held = self.pieces.pop_front().expect("each piece is released once");
            self.release(&held, staging);
        }
    }

    /// The requests with the newest `pieces` were not posted.
    pub(crate) fn release_newest(&mut self, pieces: usize, staging: &mut Staging) {
        for _ in 0..pieces {
            let held = self.pieces.pop_back().expect("each piece is released once");
            self.release(&held, staging);
        }
    }

    /// The connection is destroyed.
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
    pub(crate) fn new(
        domain: &ProtectionDomain,
        pool: Option<&BufferPool>,
    ) -> Result<Self, VerbsError> {
        let memory = SharedMemory::new(STAGING_BYTES)
            .map_err(|source| VerbsError::Register { length: STAGING_BYTES, source })?;
        let region = domain.register(&memory, Access::Source)?;
        Ok(Self {
            region,
            pool: pool.map(|pool| domain.register_pool(pool)).transpose()?,
            chunks: (0..CHUNKS).map(|_| Chunk::default()).collect(),
            free: (0..CHUNKS).rev().collect(),
            current: None,
            copies: HashMap::new(),
            copied: 0,
        })
    }

    /// `bytes` for a request, if they need no copy.
    pub(crate) fn pooled(&self, bytes: &[u8]) -> Option<Source> {
        self.pool.as_ref()?.source(bytes)
    }

    /// Copies the part of `piece` that starts at `from` into staging memory: at most `limit` bytes.
    /// A copy that another link has made is used again. Returns `None` if no chunk is free.
    pub(crate) fn stage(&mut self, piece: &Bytes, from: usize, limit: usize) -> Option<Staged> {
        // All links cut a piece at the same places, so that they find each other's parts.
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
