//! Fills a new file with zeros through the page cache, before the log writes to it through a memory
//! mapping.

use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of zeros per write.
const STEP_BYTES: u64 = 256 << 10;
static ZEROS: [u8; STEP_BYTES as usize] = [0; STEP_BYTES as usize];

/// Tracks how far a mapped file has been filled with zeros.
///
/// A store to a page that was never written makes the kernel read that page first, together with
/// the device's read-ahead (8 MiB on one machine), and zero all of it. That takes up to 25 ms,
/// during which a non-preemptive kernel runs nothing else on that CPU. A `write` call only affects
/// the pages that it covers, at half the cost per page.
#[derive(Debug)]
pub(super) struct Prefill {
    bytes: u64,
    /// Everything below is filled. Nothing from here on was stored to.
    filled: AtomicU64,
    /// Held while a thread fills.
    filling: Mutex<()>,
}

impl Prefill {
    /// For a new file of `bytes` zeros, before the first store to it.
    pub(super) fn new(bytes: u64) -> Self {
        Self { bytes, filled: AtomicU64::new(0), filling: Mutex::new(()) }
    }

    /// Fills the file up to `end`. Each thread must call this before it stores to a byte below
    /// `end`.
    ///
    /// # Errors
    /// If a write fails.
    pub(super) fn fill_to(&self, file: &File, end: u64) -> io::Result<()> {
        if end <= self.filled.load(Ordering::Acquire) {
            return Ok(());
        }

        let _filling = self.filling.lock();
        let mut filled = self.filled.load(Ordering::Acquire);
        while filled < end.min(self.bytes) {
            let step = STEP_BYTES.min(self.bytes - filled);
            file.write_all_at(&ZEROS[..step as usize], filled)?;
            filled += step;
            self.filled.store(filled, Ordering::Release);
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filled_bytes_are_not_overwritten() {
        let file = tempfile::tempfile().expect("a temporary file");
        let bytes = 2 * STEP_BYTES + 4096;
        file.set_len(bytes).expect("sets");
        let prefill = Prefill::new(bytes);
        let at = |offset| {
            let mut byte = [9];
            file.read_exact_at(&mut byte, offset).expect("reads");
            byte[0]
        };

        prefill.fill_to(&file, 1).expect("fills");
        file.write_all_at(&[7], STEP_BYTES - 1).expect("a store");

        // Only bytes after the filled range are overwritten.
        file.write_all_at(&[8], STEP_BYTES).expect("a store without a call");
        prefill.fill_to(&file, STEP_BYTES).expect("fills");
        assert_eq!((at(STEP_BYTES - 1), at(STEP_BYTES)), (7, 8));
        prefill.fill_to(&file, STEP_BYTES + 1).expect("fills");
        assert_eq!((at(STEP_BYTES - 1), at(STEP_BYTES)), (7, 0));

        // Filling stops at the end of the file.
        prefill.fill_to(&file, u64::MAX).expect("fills");
        assert_eq!(file.metadata().expect("its size").len(), bytes);
    }
}
