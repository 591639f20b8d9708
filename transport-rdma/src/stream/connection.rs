//! [`Connection`] runs the stream protocol on a queue pair.
//!
//! # Wake-ups
//!
//! Reading and writing share one completion queue, so either of them may consume the completion
//! that the other is waiting for. Every call therefore ends with [`Connection::settle`]. If a
//! waiting direction can now make progress, `settle` wakes it through the waker. If it can't,
//! `settle` arms the queue. An owner that never blocks can poll instead (see [`Connection::poll`]).

use super::StreamError;
use super::buffers::Buffers;
use super::protocol::{MESSAGE_BYTES, Protocol};
use super::send_ring::SendRing;
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{Completion, Notify, Poster, QueuePair, Remote, Status};
use std::io;
use std::ops::Range;
use std::task::Waker;

/// Maximum number of completion queue polls per call, so that a peer cannot monopolize the thread
/// by flooding the stream with control messages.
const POLLS_MAX: usize = 8;
/// The stream fails after this many consecutive probes without a completion. We need our own limit
/// because some devices retry a request forever.
pub(super) const STALLED_PROBES_MAX: u32 = 10;

/// What a caller can wait for.
#[derive(Clone, Copy, Debug)]
enum Interest {
    Read,
    Write,
    Delivery,
}

const INTERESTS: [Interest; 3] = [Interest::Read, Interest::Write, Interest::Delivery];

/// The kinds of requests. Their bytes are in the send buffer.
enum Request {
    Message,
    Write(Remote, u32),
    /// An empty write. Its completion shows that the peer's device has received all earlier
    /// requests.
    Probe,
}

#[derive(Debug)]
pub(super) struct Connection {
    /// Declared before `buffers`, so that it is destroyed first.
    pair: QueuePair,
    buffers: Buffers,
    protocol: Protocol,
    ring: SendRing,
    poster: Poster,
    completions: Vec<Completion>,
    /// Why the stream closed. Bytes that arrived before that can still be read.
    end: Option<StreamError>,
    /// Whether the queue was armed, and no completion was seen since.
    is_armed: bool,
    /// Whether the owner calls [`Connection::poll`], so that the queue need not be armed.
    is_polled: bool,
    /// For each [`Interest`], whether the last call failed with `WouldBlock`.
    waits: [bool; 3],
    waker: Waker,
    stalled_probes: u32,
}

impl Connection {
    pub(super) fn new(buffers: Buffers, pair: QueuePair) -> Self {
        let announced = buffers.announced();
        let mut connection = Self {
            pair,
            protocol: Protocol::new(announced),
            ring: SendRing::new(announced.length, buffers.depths().sends),
            buffers,
            poster: Poster::new(),
            completions: Vec::new(),
            end: None,
            is_armed: false,
            is_polled: false,
            waits: [false; 3],
            waker: Waker::noop().clone(),
            stalled_probes: 0,
        };
        connection.send_messages();
        connection
    }

    pub(super) fn set_waker(&mut self, waker: Waker) {
        self.waker = waker;
    }

    /// Has `copy` take a range of up to `bytes_max` out of the incoming buffer.
    pub(super) fn read(
        &mut self,
        bytes_max: usize,
        copy: impl FnOnce(&SharedMemory, Range<usize>),
    ) -> io::Result<usize> {
        self.wait_for(Interest::Read)?;
        let result = match &self.end {
            Some(StreamError::Closed) if !self.protocol.is_readable() => Ok(0),
            Some(error) if !self.protocol.is_readable() => Err(error.clone().into()),
            _ => {
                let range = self.protocol.read(bytes_max);
                copy(self.buffers.incoming.memory(), range.clone());
                self.send_messages();
                Ok(range.len())
            }
        };
        self.settle();
        result
    }

    pub(super) fn write(&mut self, pieces: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.wait_for(Interest::Write)?;
        let total: usize = pieces.iter().map(|piece| piece.len()).sum();
        let mut written = 0;

        if self.end.is_none()
            && let Some((to, length)) = self.protocol.write(total.min(self.ring.free_bytes()))
        {
            for piece in pieces {
                let part = &piece[..piece.len().min(length as usize - written)];
                self.buffers.local.memory().copy_in(self.ring.offset() + written, part);
                written += part.len();
            }
            self.post(Request::Write(to, length));
        }
        self.settle();
        self.check().map(|()| written)
    }

    /// Succeeds when the peer's device has acknowledged all bytes.
    pub(super) fn deliver(&mut self) -> io::Result<()> {
        // The endpoint's thread calls this for a dropped stream, which has no owner to poll it.
        self.is_polled = false;
        self.progress();
        if !self.ring.is_idle() && !self.ring.awaits_completion() {
            self.post(Request::Probe);
        }
        self.wait_for(Interest::Delivery)?;
        self.settle();
        self.check()
    }

    /// Whether a read would not block. It does not arm the queue.
    pub(super) fn has_input(&mut self) -> bool {
        self.progress();
        self.settle();
        self.is_ready(Interest::Read)
    }

    /// See [`super::Stream::expect_input`].
    pub(super) fn expect_input(&mut self) -> bool {
        self.wait_for(Interest::Read).inspect(|()| self.settle()).is_ok()
    }

    /// See [`super::Stream::poll`].
    pub(super) fn poll(&mut self, will_poll_again: bool) {
        self.is_polled = will_poll_again;
        self.progress();
        self.settle();
    }

    /// Checks that the peer's device still responds, using an empty write that the peer's process
    /// never sees. We don't use Valkey's keepalive message, because each one would consume one of
    /// an idle client's receives.
    pub(super) fn probe(&mut self) {
        self.progress();
        if self.ring.awaits_completion() {
            self.stalled_probes += 1;
        } else {
            self.post(Request::Probe);
        }
        if self.stalled_probes >= STALLED_PROBES_MAX {
            self.fail(StreamError::Stalled);
        }
        self.settle();
    }

    /// Closes the stream. Bytes that have already arrived can still be read.
    pub(super) fn close(&mut self, reason: StreamError) {
        self.progress();
        self.fail(reason);
        self.settle();
    }

    fn check(&self) -> io::Result<()> {
        self.end.clone().map_or(Ok(()), |error| Err(error.into()))
    }

    fn fail(&mut self, error: StreamError) {
        self.end.get_or_insert(error);
    }

    fn is_ready(&self, interest: Interest) -> bool {
        self.end.is_some()
            || match interest {
                Interest::Read => self.protocol.is_readable(),
                Interest::Write => self.protocol.is_writable() && self.ring.free_bytes() > 0,
                // Without a completion to wait for, the caller must post a probe.
                Interest::Delivery => !self.ring.awaits_completion(),
            }
    }

    /// Succeeds if the call can proceed. Otherwise, arranges a wake-up for when it can.
    fn wait_for(&mut self, interest: Interest) -> io::Result<()> {
        self.waits[interest as usize] = false;
        self.progress();
        if !self.is_ready(interest) {
            // The queue may no longer be armed, because a completion that we already polled can
            // still have triggered an event (ibv_get_cq_event(3), "extra event").
            self.is_armed = false;
            self.arm();
        }

        let is_undelivered = matches!(interest, Interest::Delivery) && !self.ring.is_idle();
        if self.is_ready(interest) && (!is_undelivered || self.end.is_some()) {
            return Ok(());
        }
        self.waits[interest as usize] = true;
        self.settle();
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Arms the completion queue, then processes any completions that arrived just before it was
    /// armed.
    fn arm(&mut self) {
        if self.is_armed || self.is_polled || self.end.is_some() {
            return;
        }
        self.buffers.channel.drain();
        if let Err(error) = self.buffers.queue.arm(Notify::All) {
            self.fail(StreamError::Device(error.to_string()));
        }
        self.is_armed = true;
        self.progress();
    }

    fn settle(&mut self) {
        if self.waits.contains(&true) {
            self.arm();
        }
        for interest in INTERESTS {
            if self.waits[interest as usize] && self.is_ready(interest) {
                self.waits[interest as usize] = false;
                self.waker.wake_by_ref();
            }
        }
    }

    /// Processes completions, and sends the control messages that are due.
    fn progress(&mut self) {
        let mut completions = std::mem::take(&mut self.completions);
        let mut polls = 0;
        while self.end.is_none() {
            match self.buffers.queue.poll(&mut completions) {
                Ok(0) => break,
                Ok(_) => self.is_armed = false,
                Err(error) => self.fail(StreamError::Device(error.to_string())),
            }
            if let Err(error) = completions.drain(..).try_for_each(|done| self.on_completion(done))
            {
                self.fail(error);
            }
            self.send_messages();

            polls += 1;
            if polls == POLLS_MAX {
                self.waker.wake_by_ref();
                break;
            }
        }
        self.completions = completions;
    }

    fn on_completion(&mut self, done: Completion) -> Result<(), StreamError> {
        match done.status {
            Status::SUCCESS => {}
            // With iWARP, a disconnect moves the queue pair to the error state.
            Status::FLUSHED => return Err(StreamError::Closed),
            status => return Err(StreamError::Request(status)),
        }
        if !done.received {
            self.ring.complete(done.id);
            self.stalled_probes = 0;
            return Ok(());
        }

        match done.immediate {
            Some(length) => self.protocol.on_write(length)?,
            None => {
                let mut message = [0; MESSAGE_BYTES];
                let offset = self.buffers.receive_offset(done.id);
                self.buffers.local.memory().copy_out(offset, &mut message);
                self.protocol.on_message(&message[..MESSAGE_BYTES.min(done.length as usize)])?;
            }
        }

        // This only fails if the queue pair has failed, which later completions will report. Those
        // may still include data from the peer, so we must not close the stream yet.
        let _ = self.pair.post_receive_into(done.id, self.buffers.receive(done.id));
        Ok(())
    }

    fn send_messages(&mut self) {
        while self.end.is_none()
            && self.ring.free_bytes() > 0
            && let Some(message) = self.protocol.next_message()
        {
            self.buffers.local.memory().copy_in(self.ring.offset(), &message);
            self.post(Request::Message);
        }
    }

    /// Posts a request whose bytes are at the ring's current offset. The ring must have space for
    /// it.
    fn post(&mut self, request: Request) {
        if self.end.is_some() {
            return;
        }
        let length = match request {
            Request::Message => MESSAGE_BYTES,
            Request::Write(_, length) => length as usize,
            Request::Probe => 0,
        };
        let source = self.buffers.local.source(self.ring.offset(), length);
        let (id, is_signaled) = self.ring.push(length);

        let mut chain = self.poster.begin();
        match request {
            Request::Message => chain.send(id, source),
            Request::Write(to, length) => chain.write(id, to, &[source], Some(length)),
            Request::Probe => chain.write(id, self.protocol.probe_target(), &[], None),
        }
        if is_signaled {
            chain.signal_last();
        }
        if let Err(error) = self.pair.post(chain) {
            self.fail(StreamError::Device(error.to_string()));
        }
    }
}
