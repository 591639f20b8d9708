//! [`CheckpointView`]: a frozen state that writes itself, and [`Pieces`], which reads it in steps.
//!
//! # Why a view gets a thread
//!
//! An application wants a loop over its state and a writer. The checkpoint worker wants one piece
//! at a time, since it also serves peers and other shards, and keeps to a bandwidth limit. A thread
//! holds the place in the loop. It runs only while the worker waits for it, so a simulation that
//! steps the worker remains deterministic.

use super::image::IMAGE_PIECE_BYTES;
use crate::state::guard::{discard, guard_io};
use bytes::BytesMut;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

type WriteState = dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send;

/// The state at one slot, for a checkpoint: see [`crate::StateMachine::checkpoint`].
pub struct CheckpointView(Option<Box<WriteState>>);

impl CheckpointView {
    /// A view without contents, which needs no thread.
    pub(crate) const EMPTY: Self = Self(None);

    /// A view that `write` serializes. It is called at most once, on another thread, while commands
    /// continue. The writer is buffered, and fails if the checkpoint is no longer needed. Return
    /// at its first error: the replica serves no checkpoint to a peer until then.
    ///
    /// An error or a panic fails this checkpoint: the replica keeps its log, and tries again after
    /// 10 s. If equal states give equal bytes, an interrupted transfer can continue at another
    /// replica; otherwise it starts again there.
    pub fn new(write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> Self {
        Self(Some(Box::new(write)))
    }

    /// Serializes the state on this thread.
    ///
    /// # Errors
    /// Those of `out` and of the state machine.
    pub fn write_to(mut self, out: &mut dyn Write) -> io::Result<()> {
        self.0.take().map_or(Ok(()), |write| write(out))
    }
}

impl Drop for CheckpointView {
    fn drop(&mut self) {
        discard(self.0.take());
    }
}

impl std::fmt::Debug for CheckpointView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CheckpointView").finish_non_exhaustive()
    }
}

/// The bytes of a view, piece by piece. Dropping it releases the view.
pub(crate) struct Pieces {
    /// Empty once the first piece was requested.
    view: CheckpointView,
    writing: Option<Writing>,
}

/// The thread of a view. One buffer goes back and forth, and only its holder runs.
struct Writing {
    to_fill: Sender<BytesMut>,
    filled: Receiver<BytesMut>,
    /// Ends with the last piece.
    thread: JoinHandle<io::Result<BytesMut>>,
}

impl Pieces {
    pub(crate) fn new(view: CheckpointView) -> Self {
        Self { view, writing: None }
    }

    /// Fills `out` up to the size of a piece. Returns whether there is more.
    pub(crate) fn next(&mut self, out: &mut BytesMut) -> io::Result<bool> {
        let writing = match (self.writing.take(), self.view.0.take()) {
            (Some(writing), _) => {
                // The thread is waiting for it, so this cannot fail.
                let _ = writing.to_fill.send(std::mem::take(out));
                writing
            }
            (None, Some(write)) => Writing::start(write, std::mem::take(out))?,
            (None, None) => return Ok(false),
        };

        if let Ok(piece) = writing.filled.recv() {
            *out = piece;
            self.writing = Some(writing);
            return Ok(true);
        }
        *out = writing.thread.join().map_err(|_| io::Error::other("the view panicked"))??;
        Ok(false)
    }
}

impl Drop for Pieces {
    fn drop(&mut self) {
        // The pending write fails. A restore may follow, which needs the memory of the view.
        if let Some(Writing { to_fill, filled, thread }) = self.writing.take() {
            drop((to_fill, filled));
            let _ = thread.join();
        }
    }
}

impl Writing {
    fn start(write: Box<WriteState>, piece: BytesMut) -> io::Result<Self> {
        let (to_fill, emptied) = channel();
        let (to_empty, filled) = channel();
        let mut writer = PieceWriter { piece: Some(piece), to_empty, emptied };
        let run = move || {
            guard_io(|| write(&mut writer))?;
            Ok(writer.piece.take().unwrap_or_default())
        };
        let thread = quorate_ffi::thread::spawn("quorate-view", run)?;
        Ok(Self { to_fill, filled, thread })
    }
}

/// What the application writes to.
struct PieceWriter {
    /// `None` when the checkpoint is abandoned.
    piece: Option<BytesMut>,
    to_empty: Sender<BytesMut>,
    emptied: Receiver<BytesMut>,
}

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        while let Some(full) = self.piece.take_if(|piece| piece.len() >= IMAGE_PIECE_BYTES) {
            let _ = self.to_empty.send(full);
            self.piece = self.emptied.recv().ok();
        }
        let piece = self.piece.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        let count = bytes.len().min(IMAGE_PIECE_BYTES - piece.len());
        piece.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn one_long_write_arrives_in_pieces() {
        let state: Vec<u8> = (0..2 * IMAGE_PIECE_BYTES + 7).map(|at| (at % 251) as u8).collect();
        let written = state.clone();
        let mut pieces = Pieces::new(CheckpointView::new(move |out| out.write_all(&written)));
        for expected in state.chunks(IMAGE_PIECE_BYTES) {
            let mut piece = BytesMut::new();
            assert_eq!(pieces.next(&mut piece).unwrap(), expected.len() > 7);
            assert!(piece == expected);
        }
    }

    #[test]
    fn an_error_or_a_panic_is_not_the_end_of_the_state() {
        let failing = CheckpointView::new(|_| Err(io::Error::other("broken")));
        for view in [failing, CheckpointView::new(|_| panic!("broken"))] {
            let error = Pieces::new(view).next(&mut BytesMut::new()).unwrap_err();
            assert!(error.to_string().contains("broken"));
        }
    }

    #[test]
    fn an_abandoned_view_is_released() {
        let state = Arc::new([0; 1000]);
        let shared = Arc::clone(&state);
        let endless = CheckpointView::new(move |out| {
            loop {
                out.write_all(&*shared)?
            }
        });
        assert!(Pieces::new(endless).next(&mut BytesMut::new()).unwrap());
        assert_eq!(Arc::strong_count(&state), 1);
    }
}
