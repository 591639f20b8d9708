//! Measures the connection between two hosts, using the same operations as replication.
//!
//! One host calls [`answer`] and the other calls [`measure`]. Both busy-poll, like a replica with
//! `spin` enabled.

use crate::{Channel, Event, PostError, RegionId, Transport};
use bytes::Bytes;
use quorate_consensus::NodeId;
use std::time::{Duration, Instant};

/// The link's last error, which has its own advice, or general advice if there is none.
fn timeout_detail(last_error: &str) -> String {
    if last_error.is_empty() {
        "check that the other end is running and reachable".to_owned()
    } else {
        format!("last error: {last_error}")
    }
}

/// Why a connection could not be measured.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum MeasureError {
    #[error("timed out after {limit:?} waiting for {what}; {}", timeout_detail(.last_error))]
    Timeout { what: String, limit: Duration, last_error: String },
    #[error(
        "the connection fell back to TCP, so the measurement would not show the requested \
         transport: {0}"
    )]
    Fallback(String),
    #[error(
        "timed out waiting for the peer to finish the fence test; check that it is still running"
    )]
    FenceTimeout,
    #[error("unexpected reply {text:?} from the peer; check that both hosts run the same release")]
    UnexpectedReply { text: String },
    #[error(transparent)]
    Region(#[from] crate::RegionError),
    #[error(transparent)]
    Post(#[from] PostError),
}

/// The end that answers.
pub const ANSWERING: NodeId = NodeId(1);
/// The end that measures.
pub const MEASURING: NodeId = NodeId(2);

/// Numbers that are sent back and forth.
const ECHO: RegionId = RegionId(1);
/// Target of the long writes.
const BULK: RegionId = RegionId(2);
/// Region whose grant is revoked while it is written.
const FENCED: RegionId = RegionId(3);
const ECHO_BYTES: usize = 2048;
const BULK_BYTES: usize = 64 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const STEP_TIME: Duration = Duration::from_secs(1);
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long we watch for late writes after a revocation.
const LATE_TIME: Duration = Duration::from_millis(20);
const FENCE_ROUNDS: u32 = 5;
/// The measuring end's last message. Any other message requests the fence test.
const DONE: &str = "done";

/// Result of a measurement.
#[derive(Clone, PartialEq, Debug)]
pub struct Measured {
    /// The latencies of 8-byte and 1,024-byte writes.
    pub latencies: [Latency; 2],
    /// The throughput of 64 KiB writes, in bytes per second.
    pub bytes_per_second: f64,
    /// Number of times that the grant was revoked under load.
    pub fences: u32,
    /// Revocations after which memory still changed. Must be 0.
    pub late: u32,
}

/// One-way latency: half of the round trip.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Latency {
    /// Length of the write in bytes.
    pub bytes: usize,
    /// Median.
    pub median: Duration,
    /// 99th percentile.
    pub p99: Duration,
}

/// An end of the connection.
struct End<'t> {
    transport: &'t mut dyn Transport,
    peer: NodeId,
    events: Vec<Event>,
    control_up: bool,
    /// How often the control channel has come up.
    control_epochs: u64,
    data_up: bool,
    messages: Vec<Bytes>,
    /// The number of echoes so far, which gives each echo a unique number.
    echoes: u64,
}

impl<'t> End<'t> {
    fn new(transport: &'t mut dyn Transport, peer: NodeId) -> Result<Self, MeasureError> {
        for (region, length) in [(ECHO, ECHO_BYTES), (BULK, BULK_BYTES), (FENCED, BULK_BYTES)] {
            transport.register(region, length)?;
            transport.grant(region, peer)?;
        }
        let events = Vec::new();
        let messages = Vec::new();
        let control_up = false;
        let data_up = false;
        Ok(Self {
            transport,
            peer,
            events,
            control_up,
            control_epochs: 0,
            data_up,
            messages,
            echoes: 0,
        })
    }

    fn turn(&mut self) {
        self.transport.flush();
        self.transport.poll(&mut self.events);
        for event in self.events.drain(..) {
            match event {
                Event::LinkUp { channel: Channel::Data, .. } => self.data_up = true,
                Event::LinkUp { channel: Channel::Control, .. } => {
                    self.control_up = true;
                    self.control_epochs += 1;
                }
                Event::LinkDown { channel: Channel::Data, .. } => self.data_up = false,
                Event::LinkDown { channel: Channel::Control, .. } => self.control_up = false,
                Event::Control { message, .. } => self.messages.push(message),
                Event::Written { .. }
                | Event::Receiving { .. }
                | Event::Completed { .. }
                | Event::UnknownPeer { .. }
                | Event::Recovered { .. } => {}
            }
        }
    }

    fn until(
        &mut self,
        what: &str,
        limit: Duration,
        done: impl Fn(&Self) -> bool,
    ) -> Result<(), MeasureError> {
        let deadline = Instant::now() + limit;
        while !done(self) {
            if Instant::now() >= deadline {
                let status = self.transport.status(self.peer);
                return Err(MeasureError::Timeout {
                    what: what.into(),
                    limit,
                    last_error: status.last_error,
                });
            }
            self.turn();
        }
        Ok(())
    }

    /// Posts a write as soon as the queue has space.
    fn write(&mut self, region: RegionId, bytes: &Bytes) -> Result<(), MeasureError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let posted = self.transport.write(self.peer, region, 0, std::slice::from_ref(bytes));
            match posted {
                Ok(_) => return Ok(()),
                Err(PostError::Full(_) | PostError::Down(_)) if Instant::now() < deadline => {
                    self.turn()
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// The number of the next echo, with the length of its write in the high half.
    fn next_number(&mut self, bytes: usize) -> u64 {
        self.echoes += 1;
        (bytes as u64) << 32 | self.echoes
    }

    /// Sends a message, which may get lost. Every fence closes the data channel, and that can close
    /// the control channel too. The measuring end therefore resends its request on each new
    /// connection.
    fn send(&mut self, text: String) {
        let _ = self.transport.send(self.peer, Bytes::from(text));
    }

    /// Whether the control channel is up, or comes up again.
    fn is_connected_soon(&mut self) -> bool {
        self.control_up
            || self.until("the peer to reconnect", STEP_TIMEOUT, |end| end.control_up).is_ok()
    }
}

/// Answers one measurement, and returns when the peer has finished or disconnected.
///
/// # Errors
/// Fails if no peer connects within `wait`, or if the connection fails during the measurement.
pub fn answer(transport: &mut dyn Transport, wait: Duration) -> Result<(), MeasureError> {
    let mut end = End::new(transport, MEASURING)?;
    end.until("a peer to connect", wait, |end| end.control_up && end.data_up)?;
    let mut last = 0;
    let mut fenced = None;
    while end.is_connected_soon() {
        end.turn();
        let number = end.transport.load(ECHO, 0);
        let length = (number >> 32) as usize;
        if number != last && (8..=ECHO_BYTES).contains(&length) {
            last = number;
            // The whole write has arrived when its last word is there.
            while end.control_up && end.transport.load(ECHO, length - 8) != number {
                end.turn();
            }
            end.write(ECHO, &numbered(number))?;
        }

        let Some(request) = end.messages.pop() else { continue };
        if request == DONE {
            break;
        }
        let (rounds, late) = fenced.map_or_else(|| fence(&mut end), Ok)?;
        fenced = Some((rounds, late));
        end.send(format!("{rounds} {late}"));
    }
    Ok(())
}

/// Revokes the peer's grant while it writes. Returns the number of rounds, and of late writes.
///
/// Each round closes the data channel. If it falls back to another transport after a few rounds, we
/// skip the rest.
fn fence(end: &mut End<'_>) -> Result<(u32, u32), MeasureError> {
    let transport = end.transport.status(end.peer).transport;
    let mut rounds = 0;
    let mut late = 0;
    while rounds < FENCE_ROUNDS {
        let before = end.transport.load(FENCED, 0);
        end.until("the peer's writes in the fence test", STEP_TIMEOUT, |end| {
            end.transport.load(FENCED, 0) != before
        })?;
        if end.transport.status(end.peer).transport != transport {
            break;
        }
        end.transport.revoke(FENCED, end.peer)?;
        rounds += 1;

        let mut then = vec![0; BULK_BYTES];
        end.transport.copy_out(FENCED, 0, &mut then);
        let deadline = Instant::now() + LATE_TIME;
        let mut now = vec![0; BULK_BYTES];
        let mut changed = false;
        while Instant::now() < deadline {
            end.turn();
            end.transport.copy_out(FENCED, 0, &mut now);
            changed |= now != then;
        }
        late += u32::from(changed);
        end.transport.grant(FENCED, end.peer)?;
    }
    Ok((rounds, late))
}

/// A write that begins and ends with the same number, whose high half is its length.
fn numbered(number: u64) -> Bytes {
    let length = (number >> 32) as usize;
    let mut bytes = vec![0; length];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes[length - 8..].copy_from_slice(&number.to_le_bytes());
    bytes.into()
}

/// Measures the connection to a peer that runs [`answer`]. This takes about five seconds.
///
/// # Errors
/// If there is no connection, or it fails or falls back to TCP during the measurement.
pub fn measure(transport: &mut dyn Transport) -> Result<Measured, MeasureError> {
    let mut end = End::new(transport, ANSWERING)?;
    end.until("the connection to the peer", CONNECT_TIMEOUT, |end| end.control_up && end.data_up)?;
    let result = measure_connected(&mut end);
    end.send(DONE.into());
    end.turn();
    result
}

fn measure_connected(end: &mut End<'_>) -> Result<Measured, MeasureError> {
    let reject_fallback = |end: &End<'_>| match end.transport.status(ANSWERING) {
        link if link.fallbacks > 0 => Err(MeasureError::Fallback(link.last_error)),
        _ => Ok(()),
    };
    reject_fallback(end)?;
    let latencies = [latency(end, 8)?, latency(end, 1024)?];
    let bytes_per_second = bandwidth(end)?;
    reject_fallback(end)?;
    // Fencing breaks the connection on purpose. Only the rounds before a fallback are counted.
    let (fences, late) = write_until_fenced(end)?;
    Ok(Measured { latencies, bytes_per_second, fences, late })
}

fn latency(end: &mut End<'_>, bytes: usize) -> Result<Latency, MeasureError> {
    let begin = Instant::now();
    let mut times = Vec::new();
    while begin.elapsed() < STEP_TIME {
        let number = end.next_number(bytes);
        let message = numbered(number);
        let sent = Instant::now();
        end.write(ECHO, &message)?;
        end.until("the peer to echo a write", STEP_TIMEOUT, |end| {
            end.transport.load(ECHO, 0) == number && end.transport.load(ECHO, bytes - 8) == number
        })?;
        times.push(sent.elapsed() / 2);
    }
    times.sort();
    Ok(Latency { bytes, median: times[times.len() / 2], p99: times[times.len() * 99 / 100] })
}

fn bandwidth(end: &mut End<'_>) -> Result<f64, MeasureError> {
    let bytes = Bytes::from(vec![7; BULK_BYTES]);
    let begin = Instant::now();
    let mut written = 0;
    // Each burst is twice as long as the last, and has arrived before the next one begins. A slow
    // link thus never has more in its queue than it sends in about a second.
    let mut burst = 1;
    while begin.elapsed() < STEP_TIME {
        for _ in 0..burst {
            end.write(BULK, &bytes)?;
        }
        // Writes arrive in order, so the echo proves that the whole burst has arrived.
        let number = end.next_number(8);
        end.write(ECHO, &numbered(number))?;
        end.until("the bulk writes to arrive", STEP_TIMEOUT, |end| {
            end.transport.load(ECHO, 0) == number
        })?;
        written += burst * bytes.len();
        burst *= 2;
    }
    Ok(written as f64 / begin.elapsed().as_secs_f64())
}

/// Keeps writing until the peer reports the result of its fence test. Each revocation closes the
/// channel.
fn write_until_fenced(end: &mut End<'_>) -> Result<(u32, u32), MeasureError> {
    let mut requested_in = 0;
    let deadline = Instant::now() + STEP_TIMEOUT * FENCE_ROUNDS;
    let mut number = 0u64;
    while end.messages.is_empty() {
        if Instant::now() > deadline {
            return Err(MeasureError::FenceTimeout);
        }
        if requested_in != end.control_epochs {
            requested_in = end.control_epochs;
            end.send("fence".into());
        }

        number += 1;
        let bytes: Vec<u8> = number.to_le_bytes().repeat(BULK_BYTES / 8);
        if end.data_up {
            // If the queue is full or the channel has just closed, we simply try again with the
            // next write.
            let _ = end.transport.write(end.peer, FENCED, 0, &[bytes.into()]);
        }
        end.turn();
    }
    let text = String::from_utf8_lossy(&end.messages[0]).into_owned();
    let mut numbers = text.split(' ').map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(rounds)), Some(Ok(late))) => Ok((rounds, late)),
        _ => Err(MeasureError::UnexpectedReply { text }),
    }
}
