//! [`SidePipes`] carries the bytes of a client's [side connections](super::sides).

use super::pipe::Pipe;
use super::state::ClientState;
use super::target::Connected;
use quorate_consensus::Nanos;
use std::io;
use std::os::fd::RawFd;
use std::task::{Context, Poll};
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;

struct SidePipe {
    address: String,
    /// This is dropped before the pipe.
    descriptor: AsyncFd<RawFd>,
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
        self.retain(state, now, |state, SidePipe { address, descriptor, pipe }| {
            while let Poll::Ready(event) = descriptor.poll_read_ready(context) {
                let read = event?.try_io(|_| pipe.read());
                if !state.on_side_input(address, &mut pipe.incoming, now)
                    || matches!(read, Ok(Err(_)))
                {
                    return Ok(false);
                }
            }
            Ok(true)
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
        self.retain(state, now, |state, SidePipe { address, descriptor, pipe }| {
            let stays = state.poll_side_transmit(address, &mut pipe.outgoing, now);
            while pipe.has_output()
                && let Poll::Ready(event) = descriptor.poll_write_ready(context)
            {
                event?.try_io(|_| pipe.write()).unwrap_or(Ok(()))?;
            }
            Ok(stays)
        });
        if self.dials.is_empty() {
            return false;
        }
        let Poll::Ready(Some(dialed)) = self.dials.poll_join_next(context) else { return false };
        let (address, made) = dialed.expect("a handshake does not panic");
        if let Ok(Connected { pipe, welcome, .. }) = made
            && let Ok(descriptor) = pipe.register()
            && state.on_side_greeting(&address, &welcome, now)
        {
            self.open.push(SidePipe { address, descriptor, pipe });
        } else {
            state.on_side_closed(&address, now);
        }
        true
    }
}
