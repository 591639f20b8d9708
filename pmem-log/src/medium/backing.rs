//! The file behind a memory mapping. We read through the file so that media errors show up as
//! `EIO`.
//!
//! Accessing a bad block through a mapping raises `SIGBUS`, whereas a system call returns an error.
//! So all reads use `pread`, and we store to the mapping only if the whole file was readable.

use crate::error::is_lost;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

/// Bytes per read while a file is searched for bad blocks.
const PROBE_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct BackingFile {
    file: File,
    bytes: u64,
    /// Whether this process has created the file, or has tried to read all of it.
    is_probed: AtomicBool,
    has_failed: AtomicBool,
}

impl BackingFile {
    pub(super) fn existing(file: File) -> io::Result<Self> {
        let bytes = file.metadata()?.len();
        Ok(Self { is_probed: false.into(), ..Self::created(file, bytes) })
    }

    pub(super) fn created(file: File, bytes: u64) -> Self {
        Self { file, bytes, is_probed: true.into(), has_failed: false.into() }
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    pub(super) fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let read = self.file.read_exact_at(into, offset);
        match &read {
            Err(error) if is_lost(error) => self.has_failed.store(true, Ordering::Relaxed),
            // Recovery reads whole segments, so they need no separate probe.
            Ok(()) if into.len() as u64 == self.bytes => {
                self.is_probed.store(true, Ordering::Release)
            }
            _ => {}
        }
        read
    }

    /// Whether the mapping must not be used. The first call may read the whole file.
    #[inline]
    pub(super) fn has_bad_block(&self) -> bool {
        if !self.is_probed.load(Ordering::Acquire) {
            self.probe();
        }
        self.has_failed.load(Ordering::Relaxed)
    }

    #[cold]
    fn probe(&self) {
        let mut buffer = vec![0; PROBE_BYTES];
        let has_failed = (0..self.bytes).step_by(PROBE_BYTES).any(|offset| {
            let length = (self.bytes - offset).min(PROBE_BYTES as u64) as usize;
            self.file.read_exact_at(&mut buffer[..length], offset).is_err()
        });
        self.has_failed.fetch_or(has_failed, Ordering::Relaxed);
        self.is_probed.store(true, Ordering::Release);
    }
}
