//! Tests streams that have no file descriptor, using in-memory pipes.
//!
//! The pipes do everything that [`ByteStream`] permits: they make short reads and writes, buffer
//! bytes until `flush`, and only send a wake-up after `WouldBlock`.

use super::{A, B, until};
use crate::{ByteStream, Connector, Readiness, Secret, StreamOptions, StreamTransport, Target};
use bytes::Bytes;
use quorate_consensus::NodeId;
use quorate_transport::{Event, Transport, conformance};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

/// One direction of a pipe.
#[derive(Default)]
struct Buffer {
    flushed: VecDeque<u8>,
    held: Vec<u8>,
    is_closed: bool,
    /// The ends whose last call failed with `WouldBlock`.
    blocked: Vec<Waker>,
}

impl Buffer {
    fn wake(&mut self) {
        self.blocked.drain(..).for_each(Waker::wake);
    }

    fn publish(&mut self) {
        if !self.held.is_empty() {
            self.flushed.extend(&std::mem::take(&mut self.held));
            self.wake();
        }
    }
}

struct Pipe {
    input: Arc<Mutex<Buffer>>,
    output: Arc<Mutex<Buffer>>,
    capacity: usize,
    waker: Option<Waker>,
    was_interrupted: bool,
}

impl Pipe {
    /// Fails every other call, as a signal would.
    fn interrupt(&mut self) -> io::Result<()> {
        self.was_interrupted = !self.was_interrupted;
        if self.was_interrupted { Err(ErrorKind::Interrupted.into()) } else { Ok(()) }
    }
}

impl Read for Pipe {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.interrupt()?;
        let mut input = self.input.lock().unwrap();
        if input.flushed.is_empty() && !input.is_closed {
            input.blocked.push(self.waker.clone().unwrap());
            return Err(ErrorKind::WouldBlock.into());
        }
        input.wake();
        let length = into.len().min(self.capacity / 2);
        input.flushed.read(&mut into[..length])
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.interrupt()?;
        let mut output = self.output.lock().unwrap();
        if output.is_closed {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let space = self.capacity - output.flushed.len() - output.held.len();
        if space == 0 {
            output.publish();
            output.blocked.push(self.waker.clone().unwrap());
            return Err(ErrorKind::WouldBlock.into());
        }
        output.held.write(&bytes[..bytes.len().min(space)])
    }

    fn flush(&mut self) -> io::Result<()> {
        self.interrupt()?;
        self.output.lock().unwrap().publish();
        Ok(())
    }
}

impl ByteStream for Pipe {
    fn register(&mut self, readiness: Readiness<'_>) -> io::Result<()> {
        assert!(self.waker.replace(readiness.waker()).is_none(), "registered twice");
        Ok(())
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        for buffer in [&self.input, &self.output] {
            let mut buffer = buffer.lock().unwrap();
            buffer.is_closed = true;
            buffer.wake();
        }
    }
}

#[derive(Default)]
struct Listener {
    backlog: VecDeque<Pipe>,
    /// Set by the first `accept`. Until then, `connect` fails with `WouldBlock`.
    waker: Option<Waker>,
    dialers: Vec<Waker>,
}

type Listeners = Arc<Mutex<BTreeMap<NodeId, Listener>>>;

struct Pipes {
    local: NodeId,
    listeners: Listeners,
    capacity: usize,
}

impl Connector for Pipes {
    fn connect(
        &mut self,
        target: Target<'_>,
        readiness: Readiness<'_>,
    ) -> io::Result<Box<dyn ByteStream>> {
        let mut listeners = self.listeners.lock().unwrap();
        let listener = listeners.entry(target.peer).or_default();
        let Some(waker) = &listener.waker else {
            listener.dialers.push(readiness.waker());
            return Err(ErrorKind::WouldBlock.into());
        };

        let [there, back] = [Arc::default(), Arc::default()];
        let end = |input, output| Pipe {
            input,
            output,
            capacity: self.capacity,
            waker: None,
            was_interrupted: false,
        };
        listener.backlog.push_back(end(Arc::clone(&there), Arc::clone(&back)));
        waker.wake_by_ref();
        Ok(Box::new(end(back, there)))
    }

    fn accept(&mut self, readiness: Readiness<'_>) -> io::Result<Box<dyn ByteStream>> {
        let mut listeners = self.listeners.lock().unwrap();
        let listener = listeners.entry(self.local).or_default();
        listener.waker = Some(readiness.waker());
        listener.dialers.drain(..).for_each(Waker::wake);
        Ok(Box::new(listener.backlog.pop_front().ok_or(ErrorKind::WouldBlock)?))
    }
}

/// The options of `count` replicas, whose pipes hold `capacity` bytes.
fn options(count: u16, capacity: usize) -> impl Iterator<Item = StreamOptions<Box<Pipes>>> {
    let listeners = Listeners::default();
    (1..=count).map(NodeId).map(move |local| {
        let others = (1..=count).map(NodeId).filter(|peer| *peer != local);
        // The test certificate is valid for this host.
        let peers = others.map(|peer| (peer, "127.0.0.1".to_owned())).collect();
        let pipes = Pipes { local, listeners: Arc::clone(&listeners), capacity };
        StreamOptions::new(local, Box::new(pipes), peers, 7)
    })
}

fn start(options: StreamOptions<Box<Pipes>>) -> Box<dyn Transport> {
    Box::new(StreamTransport::new(options).unwrap())
}

/// Connects two replicas through pipes of 7 bytes, and sends a message in each direction.
fn exchange_messages(adjust: impl Fn(&mut StreamOptions<Box<Pipes>>)) {
    let mut ends = Vec::new();
    for mut options in options(2, 7) {
        adjust(&mut options);
        ends.push(start(options));
    }

    let mut events = Vec::new();
    until("both channels are up at both ends", || {
        ends.iter_mut().for_each(|end| end.poll(&mut events));
        events.iter().filter(|event| matches!(event, Event::LinkUp { .. })).count() == 4
    });
    for (sender, peer) in [(0, B), (1, A)] {
        ends[sender].send(peer, Bytes::from("more than seven bytes")).unwrap();
        ends[sender].flush();
    }
    until("both messages have arrived", || {
        ends.iter_mut().for_each(|end| end.poll(&mut events));
        events.iter().filter(|event| matches!(event, Event::Control { .. })).count() == 2
    });
}

#[test]
#[ignore = "very slow"]
fn long_conformance_of_streams_without_a_descriptor() {
    conformance::run(&mut |count| options(count, 64 << 10).map(start).collect()).assert_passed();
}

#[test]
fn greeting_and_proofs_pass_through_a_stream_that_holds_seven_bytes() {
    exchange_messages(|_| {});
    exchange_messages(|options| options.secret = Some(Secret::new("secret")));
}

#[test]
fn tls_passes_through_a_stream_that_holds_seven_bytes() {
    exchange_messages(|options| options.tls = Some(super::tls::tls(super::tls::REPLICA)));
}

#[test]
fn tls_rejects_an_address_that_no_certificate_can_name() {
    let mut options = options(2, 7).next().unwrap();
    options.tls = Some(super::tls::tls(super::tls::REPLICA));
    options.peers = vec![(B, "/run/2.sock".into())];
    let error = StreamTransport::new(options).err().unwrap().to_string();
    assert!(error.contains("replica 2: \"/run/2.sock\" is not a host name"), "{error}");
}

#[test]
fn a_wake_up_repeats_a_connect_that_would_have_blocked() {
    let mut ends: Vec<_> = options(2, 1024).map(start).collect();
    ends[1].poll(&mut Vec::new());
    assert_eq!(ends[1].status(A).last_error, "");

    // This loop finishes long before the timer would retry the call.
    for _ in 0..20 {
        for end in &mut ends {
            end.park(Duration::ZERO);
            end.poll(&mut Vec::new());
        }
    }
    assert!(ends[1].status(A).data_up);
}
