//! [`Link`] passes bytes between a client's state and its connection, on whichever thread has it.

use super::options::nanos;
use super::pipe::{Medium, Pipe};
use super::pipeline::OUT_BYTES;
use super::state::{ClientState, Disconnect};
use quorate_consensus::Nanos;
use quorate_consensus::spin::Spin;
use quorate_replica::Reason;
use std::io;
use std::time::Duration;

/// A round trip over TCP takes several times as long as one over RDMA.
const TCP_SPIN_FACTOR: u32 = 4;

/// A client's state, and its connection if it has one.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) state: ClientState,
    pub(super) pipe: Option<Pipe>,
    /// Why the connection must close. The client's thread then takes it away.
    pub(super) end: Option<Disconnect>,
    /// When the client's thread calls [`ClientState::on_time`] next.
    pub(super) alarm: Option<Nanos>,
    /// Decides how long a caller polls a socket.
    pub(super) socket_spin: Spin,
    /// A stream is polled for this long after `active_at`, the last transfer.
    stream_spin: Nanos,
    active_at: Nanos,
}

impl Link {
    pub(super) fn new(state: ClientState, spin: Duration) -> Self {
        Self {
            state,
            pipe: None,
            end: None,
            alarm: None,
            socket_spin: Spin::new(nanos(spin.saturating_mul(TCP_SPIN_FACTOR))),
            stream_spin: nanos(spin),
            active_at: Nanos(0),
        }
    }

    pub(super) fn attach(&mut self, mut pipe: Pipe, now: Nanos) {
        self.end = None;
        if !pipe.incoming.is_empty() {
            self.end = self.state.on_input(&mut pipe.incoming, now);
        }
        self.pipe = Some(pipe);
    }

    /// The connection, unless it must close.
    pub(super) fn open_pipe(&self) -> Option<&Pipe> {
        self.pipe.as_ref().filter(|_| self.end.is_none())
    }

    /// Whether the connection is a stream that was just used. Polling it then saves an interrupt
    /// and a system call for each message.
    pub(super) fn polls_stream(&self, now: Nanos) -> bool {
        self.pipe.as_ref().is_some_and(Pipe::is_stream)
            && now.since(self.active_at) < self.stream_spin
    }

    /// Whether polling the connection pays off, for a caller that cannot block.
    pub(super) fn may_poll(&mut self, now: Nanos) -> bool {
        match self.open_pipe().map(Pipe::is_stream) {
            Some(true) => self.polls_stream(now),
            Some(false) => self.socket_spin.continues(now),
            None => false,
        }
    }

    /// Takes the callers' requests, and writes as much as the connection takes.
    pub(super) fn send(&mut self, now: Nanos) {
        self.state.take_requests(now);
        let Some(pipe) = &mut self.pipe else { return };
        while self.end.is_none() {
            self.end = self.state.poll_transmit(&mut pipe.outgoing, now);
            if self.end.is_some() || !pipe.has_output() {
                return;
            }
            let was_full = pipe.outgoing.len() >= OUT_BYTES;
            self.active_at = now;
            match pipe.write() {
                Ok(()) if was_full => {}
                Ok(()) => return,
                Err(error) => return self.end = failure(&error),
            }
        }
    }

    /// Reads once, and completes the requests that were answered. Returns `None` if nothing has
    /// arrived, and otherwise whether there may be more.
    pub(super) fn receive(&mut self, now: Nanos) -> Option<bool> {
        #[cfg(feature = "rdma")]
        let is_polling = self.polls_stream(now);
        let pipe = self.pipe.as_mut().filter(|_| self.end.is_none())?;
        #[cfg(feature = "rdma")]
        if let Medium::Stream(stream) = &mut pipe.medium
            && is_polling
            && !stream.has_input()
        {
            return None;
        }

        let known = pipe.incoming.len();
        let read = pipe.read();
        let end = match &read {
            Err(error)
                if let Medium::Channel(channel) = &pipe.medium
                    && error.kind() == io::ErrorKind::Interrupted =>
            {
                *self.state.queue.transport.lock() = Some(channel.transport());
                pipe.incoming.clear();
                pipe.outgoing.clear();
                self.state.on_disconnect(Disconnect::Upgrade, now);
                return Some(true);
            }
            Ok(_) => None,
            Err(error) => Some(failure(error)?),
        };
        if read.is_ok() || pipe.incoming.len() > known {
            self.end = self.state.on_input(&mut pipe.incoming, now);
        }
        self.end = self.end.take().or(end);
        self.active_at = now;
        Some(read.unwrap_or(false))
    }
}

/// `None` if the call only has to be repeated.
fn failure(error: &io::Error) -> Option<Disconnect> {
    (error.kind() != io::ErrorKind::WouldBlock)
        .then(|| Disconnect::Next(Reason::Remote(error.to_string())))
}
