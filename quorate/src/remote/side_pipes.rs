//! [`SidePipes`] carries the bytes of a client's [side connections](super::sides).

use super::pipe::{Pipe, Watch};
use super::state::ClientState;
use super::target::Connected;
use quorate_consensus::Nanos;
use std::io;
use std::task::{Context, Poll};
use tokio::task::JoinSet;

struct SidePipe {
    address: String,
    /// This is dropped before the pipe.
    watch: Watch,
    pipe: Pipe,
}

#[derive(Default)]
pub(super) struct SidePipes {
    dials: JoinSet<(String, io::Result<Connected>)>,
    open: Vec<SidePipe>,
}

impl SidePipes {
    pub(super) fn open(
        &mut self,
        address: String,
        attempt: impl Future<Output = io::Result<Connected>> + Send + 'static,
    ) {
        self.dials.spawn(async { (address, attempt.await) });
    }

    /// Keeps the connections for which `serve` returns true, or has to wait.
    #[inline]
    fn retain(
        &mut self,
        state: &mut ClientState,
        now: Nanos,
        mut serve: impl FnMut(&mut ClientState, &mut SidePipe) -> io::Result<bool>,
    ) {
        self.open.retain_mut(|side| {
            let stays =
                serve(state, side).unwrap_or_else(|it| it.kind() == io::ErrorKind::WouldBlock);
            if !stays {
                state.on_side_closed(&side.address, now);
            }
            stays
        });
    }

    /// Passes what has arrived to `state`.
    #[inline]
    pub(super) fn receive(
        &mut self,
        state: &mut ClientState,
        now: Nanos,
        context: &mut Context<'_>,
    ) {
        self.retain(state, now, |state, SidePipe { address, watch, pipe }| {
            pipe.watch(watch, context);
            loop {
                let read = pipe.read();
                if !state.on_side_input(address, &mut pipe.incoming, now) {
                    return Ok(false);
                }
                read?;
            }
        });
    }

    /// Writes what `state` has to send. Returns whether a handshake has ended, in which case there
    /// is more to do.
    #[inline]
    pub(super) fn send(
        &mut self,
        state: &mut ClientState,
        now: Nanos,
        context: &mut Context<'_>,
    ) -> bool {
        self.retain(state, now, |state, SidePipe { address, pipe, .. }| {
            let stays = state.poll_side_transmit(address, &mut pipe.outgoing, now);
            if stays { pipe.write().map(|()| true) } else { Ok(false) }
        });
        if self.dials.is_empty() {
            return false;
        }
        let Poll::Ready(Some(dialed)) = self.dials.poll_join_next(context) else { return false };
        let (address, made) = dialed.expect("a handshake does not panic");
        if let Ok(Connected { pipe, welcome, .. }) = made
            && let Ok(watch) = pipe.register()
            && state.on_side_greeting(&address, &welcome, now)
        {
            self.open.push(SidePipe { address, watch, pipe });
        } else {
            state.on_side_closed(&address, now);
        }
        true
    }
}
