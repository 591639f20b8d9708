//! A direct writer for simulated media.

use quorate_pmem_log::{Area, DirectWriter};
use std::io;
use std::sync::Arc;

/// Writes to an area at once, but only persists on the second poll, so that other operations and
/// crashes can fall in between.
#[derive(Debug, Default)]
pub struct TwoStepWriter {
    area: Option<Arc<dyn Area>>,
    /// The offset of the write in flight, and its size or error.
    written: Option<(u64, io::Result<usize>)>,
    is_complete: bool,
}

impl DirectWriter for TwoStepWriter {
    fn bytes_max(&self) -> usize {
        8 << 10
    }

    fn open(&mut self, area: &Arc<dyn Area>) -> io::Result<()> {
        assert!(self.written.is_none(), "a write is in flight");
        self.area = Some(Arc::clone(area));
        Ok(())
    }

    fn start(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        assert!(self.written.is_none(), "a write is in flight");
        let area = self.area.as_ref().ok_or(io::ErrorKind::NotFound)?;
        self.written = Some((offset, area.write(offset, bytes).map(|()| bytes.len())));
        self.is_complete = false;
        Ok(())
    }

    fn poll(&mut self) -> Option<io::Result<usize>> {
        if !std::mem::replace(&mut self.is_complete, true) {
            return None;
        }
        let (area, (offset, written)) = self.area.as_ref().zip(self.written.take())?;
        Some(written.and_then(|bytes| area.persist(offset, bytes as u64).map(|()| bytes)))
    }

    fn wait(&mut self) -> io::Result<()> {
        self.is_complete = true;
        Ok(())
    }
}
