//! [`CheckpointView`], a snapshot of the state that can serialize itself, and [`Pieces`], which
//! reads that output one piece at a time.
//!
//! # Why a view gets a thread
//!
//! The easiest API for an application is to loop over its state and write to a writer. The
//! checkpoint worker, however, needs one piece at a time, because it also serves peers and other
//! shards and has to respect a bandwidth limit. We bridge the two by running the application's loop
//! on its own thread, like a coroutine. That thread only runs while the worker waits for it, so a
//! simulation that steps the worker stays deterministic.

use super::image::IMAGE_PIECE_BYTES;
use crate::state::guard::{discard, guard_io};
use bytes::BytesMut;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

type WriteState = dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send;
/// Returns the format of a digest, and the digest.
type DigestState = dyn FnOnce() -> io::Result<(u32, u64)> + Send;

/// A snapshot of the state at one slot, to be written as a checkpoint. See
/// [`crate::StateMachine::checkpoint`].
pub struct CheckpointView {
    write: Option<Box<WriteState>>,
    digest: Option<Box<DigestState>>,
}

impl CheckpointView {
    /// A view without contents, which needs no thread.
    pub(crate) const EMPTY: Self = Self { write: None, digest: None };

    /// Creates a view that is serialized by `write`. The closure is called at most once, on another
    /// thread, while commands continue. The writer is buffered, and returns an error if the
    /// checkpoint is no longer needed. Return as soon as you get an error, because the replica
    /// cannot serve checkpoints to peers until you do.
    ///
    /// An error or a panic fails this checkpoint. The replica then keeps its log, and tries again
    /// after 10 s.
    ///
    /// If equal states serialize to equal bytes, an interrupted transfer to a peer can resume from
    /// another replica. Otherwise it has to start over.
    pub fn new(write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> Self {
        Self { write: Some(Box::new(write)), digest: None }
    }

    /// Creates a view whose bytes may differ between equal states, such as those of a hash map.
    /// When the replicas compare their states, they call `digest` instead of `write`. It returns a
    /// format and a digest, which must be equal for equal states. Only equal formats are compared.
    pub fn with_digest<S: Send + 'static>(
        state: S,
        write: impl FnOnce(S, &mut dyn Write) -> io::Result<()> + Send + 'static,
        digest: impl FnOnce(S) -> io::Result<(u32, u64)> + Send + 'static,
    ) -> Self {
        let state = Arc::new(Mutex::new(Some(state)));
        let take = move || state.lock().take().expect("a view is used only once");
        let take_too = take.clone();
        Self {
            write: Some(Box::new(move |out| write(take(), out))),
            digest: Some(Box::new(move || digest(take_too()))),
        }
    }

    /// Computes the view's own digest, if it has one. The view must not be written afterwards.
    pub(super) fn own_digest(&mut self) -> Option<io::Result<(u32, u64)>> {
        self.digest.take().map(guard_io)
    }

    /// Serializes the state on the current thread.
    ///
    /// # Errors
    /// Returns any error from `out` or from the state machine.
    pub fn write_to(mut self, out: &mut dyn Write) -> io::Result<()> {
        self.write.take().map_or(Ok(()), |write| write(out))
    }
}

impl Drop for CheckpointView {
    fn drop(&mut self) {
        discard((self.write.take(), self.digest.take()));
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

/// A view's thread. A single buffer is passed back and forth, and only the side that holds it runs.
struct Writing {
    to_fill: Sender<BytesMut>,
    filled: Receiver<BytesMut>,
    /// Exits after the last piece, and returns it.
    thread: JoinHandle<io::Result<BytesMut>>,
}

impl Pieces {
    pub(crate) fn new(view: CheckpointView) -> Self {
        Self { view, writing: None }
    }

    /// Fills `out` up to the size of a piece. Returns whether there is more.
    pub(crate) fn next(&mut self, out: &mut BytesMut) -> io::Result<bool> {
        let writing = match (self.writing.take(), self.view.write.take()) {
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
        *out = writing.thread.join().map_err(|_| {
            io::Error::other(
                "the state machine panicked while writing its checkpoint; look for the panic \
                 message in the process's output",
            )
        })??;
        Ok(false)
    }
}

impl Drop for Pieces {
    fn drop(&mut self) {
        // This fails the pending write. A restore may follow, and will need the view's memory.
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
