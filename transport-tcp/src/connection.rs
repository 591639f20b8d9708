//! An established connection for one channel. Its lifetime is called an epoch of that channel.

use crate::Statistics;
use crate::queue::SendQueue;
use crate::receiver::{ReceiveContext, ReceiveError, Receiver};
use crate::stream::Stream;
use crate::wire::{Header, Kind, REASON_BYTES_MAX};
use bytes::Bytes;
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::region::RegionTable;
use quorate_transport::{Channel, Event, Level, OpNumber, RegionId};
use std::time::{Duration, Instant};

/// Acknowledgements piggyback on other frames, but are delayed by at most this many writes.
const ACK_AFTER_WRITES: u64 = 32;
/// Acknowledgements piggyback on other frames, but are delayed by at most this many polls.
const ACK_AFTER_POLLS: u32 = 32;
/// The longest that an acknowledgement is delayed while this end is parked. We don't send it
/// immediately, because every standalone acknowledgement wakes the peer.
const ACK_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(crate) struct Ready {
    pub(crate) stream: Stream,
    /// The rest of our handshake, which the stream has not accepted yet.
    pub(crate) unsent: Vec<u8>,
    pub(crate) epoch: Incarnation,
    /// Cluster ID of the peer.
    pub(crate) cluster: u64,
    /// Identifies the peer's process.
    pub(crate) process: u64,
    /// The wire version that both ends have agreed on.
    pub(crate) version: u8,
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    pub(crate) epoch: Incarnation,
    /// Cluster ID of the peer.
    pub(crate) cluster: u64,
    /// Identifies the peer's process.
    pub(crate) process: u64,
    /// The wire version that both ends have agreed on.
    pub(crate) version: u8,
    pub(crate) since: Instant,
    /// The socket may have data.
    pub(crate) readable: bool,
    /// The socket may accept data.
    pub(crate) writable: bool,
    /// The peer has closed its side, according to a socket event.
    pub(crate) read_closed: bool,
    /// No socket event has arrived yet, so we must read until the socket is empty.
    fresh: bool,
    /// See [`crate::ByteStream::short_read_drains`].
    short_read_drains: bool,
    /// The error from a failed write. We read the remaining input before closing the connection.
    pub(crate) broken: Option<String>,
    /// The socket did not accept the whole queue.
    blocked: bool,
    queue: SendQueue,
    receiver: Receiver,
    peer: NodeId,
    channel: Channel,
    /// Number of writes or messages queued.
    sent: u64,
    /// The last acknowledgement queued.
    acked: u64,
    /// Number of polls since an acknowledgement became due.
    polls_since_due: u32,
    /// When we must wake up to send an acknowledgement if this end is parked.
    ack_deadline: Option<Instant>,
    /// The last completion reported.
    reported: u64,
}

impl Connection {
    pub(crate) fn new(ready: Ready, peer: NodeId, channel: Channel) -> Self {
        let Ready { stream, unsent, epoch, cluster, process, version } = ready;
        let mut queue = SendQueue::default();
        queue.append(&unsent);
        Self {
            short_read_drains: stream.inner().short_read_drains(),
            stream,
            epoch,
            cluster,
            process,
            version,
            since: Instant::now(),
            readable: true,
            writable: true,
            read_closed: false,
            fresh: true,
            broken: None,
            // The queue or the stream may still hold a part of the greeting.
            blocked: true,
            queue,
            receiver: Receiver::new(peer, channel, epoch),
            peer,
            channel,
            sent: 0,
            acked: 0,
            polls_since_due: 0,
            ack_deadline: None,
            reported: 0,
        }
    }

    /// Whether neither end has closed the connection, as far as socket events show.
    pub(crate) const fn is_open(&self) -> bool {
        !self.read_closed && self.broken.is_none()
    }

    pub(crate) const fn queued_bytes(&self) -> usize {
        self.queue.bytes()
    }

    pub(crate) fn has_capacity(&self, bytes: usize, pieces: usize) -> bool {
        self.queue.has_capacity(bytes, pieces)
    }

    pub(crate) fn write(
        &mut self,
        region: RegionId,
        offset: usize,
        length: usize,
        pieces: &[Bytes],
        statistics: &mut Statistics,
    ) -> OpNumber {
        self.sent += 1;
        let header = self.header(Kind::Write, region, offset as u64, length, self.sent);
        self.push(&header, pieces, statistics);
        OpNumber(self.sent)
    }

    pub(crate) fn write_inline(
        &mut self,
        region: RegionId,
        offset: usize,
        bytes: &[u8],
        statistics: &mut Statistics,
    ) -> OpNumber {
        let number = self.write(region, offset, bytes.len(), &[], statistics);
        self.queue.append(bytes);
        number
    }

    pub(crate) fn send(&mut self, message: Bytes, statistics: &mut Statistics) {
        self.sent += 1;
        let header = self.header(Kind::Message, RegionId(0), 0, message.len(), self.sent);
        self.push(&header, &[message], statistics);
    }

    pub(crate) fn send_side_message(&mut self, message: Bytes, statistics: &mut Statistics) {
        let header = self.header(Kind::SideMessage, RegionId(0), 0, message.len(), 0);
        self.push(&header, &[message], statistics);
    }

    fn header(
        &self,
        kind: Kind,
        region: RegionId,
        offset: u64,
        length: usize,
        number: u64,
    ) -> Header {
        let ack = self.receiver.applied();
        Header { kind, length: length as u32, region, offset, number, ack }
    }

    fn push(&mut self, header: &Header, pieces: &[Bytes], statistics: &mut Statistics) {
        statistics.frames_sent += 1;
        self.acked = header.ack;
        self.polls_since_due = 0;
        self.ack_deadline = None;
        self.queue.push(header, self.epoch, pieces);
    }

    /// Sends a standalone acknowledgement if too many writes or polls have passed without a frame
    /// to piggyback on.
    pub(crate) fn acknowledge(&mut self, statistics: &mut Statistics) {
        let due = self.receiver.applied() - self.acked;
        if due == 0 {
            return;
        }
        self.polls_since_due += 1;
        if due >= ACK_AFTER_WRITES || self.polls_since_due > ACK_AFTER_POLLS {
            self.send_acknowledgement(statistics);
        }
    }

    /// Like `acknowledge`, for when this end is about to park. Returns when the next
    /// acknowledgement is due.
    pub(crate) fn acknowledge_in_time(&mut self, statistics: &mut Statistics) -> Option<Instant> {
        if self.receiver.applied() == self.acked {
            return None;
        }
        let now = Instant::now();
        let deadline = *self.ack_deadline.get_or_insert(now + ACK_DELAY);
        if now < deadline {
            return Some(deadline);
        }
        self.send_acknowledgement(statistics);
        None
    }

    fn send_acknowledgement(&mut self, statistics: &mut Statistics) {
        let header = self.header(Kind::Ack, RegionId(0), 0, 0, 0);
        self.push(&header, &[], statistics);
        self.flush(statistics);
    }

    /// Sends as much of the queue as the socket accepts.
    pub(crate) fn flush(&mut self, statistics: &mut Statistics) {
        // The stream may still have buffered data even if our queue is empty.
        let is_idle = self.queue.bytes() == 0 && !self.blocked;
        if is_idle || !self.writable || self.broken.is_some() {
            return;
        }
        match self.queue.write(&mut self.stream, statistics) {
            Ok(drained) => {
                self.writable = drained;
                self.blocked = !drained;
            }
            Err(error) => {
                self.broken = Some(crate::error::connection_lost(&error));
                self.readable = true;
            }
        }
    }

    /// Whether the socket has become writable again after it blocked the queue.
    pub(crate) const fn unblocked(&self) -> bool {
        self.blocked && self.writable
    }

    /// Reads the available data. The connection must be closed after an error.
    pub(crate) fn receive(
        &mut self,
        regions: &mut RegionTable,
        events: &mut Vec<Event>,
        side_messages: &mut Vec<(NodeId, Bytes)>,
        statistics: &mut Statistics,
    ) -> Result<(), ReceiveError> {
        let received_before = statistics.bytes_received;
        let mut context =
            ReceiveContext { regions, events, statistics, side_messages, sent: self.sent };
        let thorough =
            !self.short_read_drains || self.fresh || self.read_closed || self.broken.is_some();
        self.readable = self.receiver.receive(&mut self.stream, thorough, &mut context)?;
        self.fresh &= self.readable;
        if statistics.bytes_received > received_before && self.receiver.is_inside_frame() {
            events.push(Event::Receiving { peer: self.peer, channel: self.channel });
        }

        let acknowledged = self.receiver.acknowledged();
        if self.channel == Channel::Data && acknowledged > self.reported {
            self.reported = acknowledged;
            let peer = self.peer;
            let through = OpNumber(acknowledged);
            events.push(Event::Completed { peer, through, level: Level::Visible });
        }
        Ok(())
    }

    /// Sends the reason for closing the connection, if that is possible without waiting.
    pub(crate) fn say_goodbye(&mut self, reason: &str) {
        if self.queue.bytes() > 0 || self.broken.is_some() {
            return;
        }
        let reason = Bytes::copy_from_slice(truncated(reason).as_bytes());
        let header = self.header(Kind::Goodbye, RegionId(0), 0, reason.len(), 0);
        let mut unused = Statistics::default();
        self.push(&header, &[reason], &mut unused);
        self.flush(&mut unused);
    }
}

/// Truncates a reason to the maximum length on the wire.
pub(crate) fn truncated(reason: &str) -> &str {
    let mut end = reason.len().min(REASON_BYTES_MAX);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    &reason[..end]
}
