//! State of the two channels to one peer.

use super::LinkOptions;
use quorate_consensus::{Ballot, Incarnation, Nanos, NodeId, Row, RowFlags, Slot};
use quorate_transport::ring::{RingReader, RingWriter, is_ring_length};
use quorate_transport::row::{ROW_BYTES, RowReader, RowWriter};
use quorate_transport::{OpNumber, RegionError, RegionId, Signaling, Transport};
use std::collections::VecDeque;

/// Minimum time for which a responsive peer reads no record, before the records count as lost.
const STALL_TIMEOUT: Nanos = Nanos::from_millis(1_000);
/// Minimum number of pings in the same time, each sent after the reply to the previous one. Between
/// two of them the peer polled its ring at least once.
const STALL_PINGS: u32 = 3;

/// Maximum number of writes whose completion is tracked. The newest one covers those left out.
const SHIPPED_MAX: usize = 4096;

/// Write access of a peer to its ring in the current epoch of the data channel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum RingGrant {
    /// None, or the permanent grant of an active follower.
    #[default]
    None,
    /// Beyond this epoch.
    Permanent,
    /// For this epoch. `reported`: the core has been notified.
    Epoch { reported: bool },
    /// Revoked for the rest of this epoch.
    Fenced,
}

/// Observation of a ring that makes no progress.
#[derive(Debug)]
struct Stall {
    since: Nanos,
    /// The newest ping that was sent when the last counted reply arrived.
    ping: u64,
    /// Pings that were sent and answered one after the other since then.
    answered: u32,
}

/// State of the channels to one peer.
#[derive(Debug)]
pub(super) struct Channels {
    pub(super) peer: NodeId,
    pub(super) control_up: bool,
    pub(super) data_up: bool,
    /// The peer sent the bootstrap record of this cluster in the current epoch of the control
    /// channel. Before that, everything it sends or writes is ignored: because of a wrong address
    /// it may belong to another cluster.
    pub(super) control_identified: bool,
    /// The same since the end of the last epoch of the data channel. Not since the start of the
    /// current one: the peer may see the channel up, and send its record, before this replica does.
    pub(super) data_identified: bool,
    /// The peer has sent the bootstrap record on any connection. Rows wait for that, so that the
    /// peer's first `VoteSeen` concerns earlier runs of this process only (rule A11).
    pub(super) was_identified: bool,
    /// This replica has not sent its own bootstrap record yet.
    pub(super) identification_due: bool,
    /// The client address that the peer sent in the current epoch of the control channel.
    pub(super) announced_address: Option<String>,
    /// The same, as of the last time that the peer proved to be in this cluster.
    pub(super) client_address: Option<String>,
    /// When the newer of the two channels came up.
    pub(super) up_since: Nanos,
    /// The transport reported a write of the peer to its ring.
    pub(super) ring_written: bool,
    /// The transport reported a write of the peer to its row.
    pub(super) row_written: bool,
    pub(super) ring_writer: RingWriter,
    pub(super) ring_reader: RingReader,
    pub(super) row_writer: RowWriter,
    pub(super) row_reader: RowReader,
    /// The length of this replica's ring at the peer: its first credit in this epoch. No record is
    /// sent before.
    pub(super) peer_ring_bytes: Option<u64>,
    /// Credit in the last row that was sent to the peer.
    credit_sent: u64,
    /// The newest ping in a row to the peer.
    ping_sent: u64,
    stall: Option<Stall>,
    /// Wall clock in the newest row of the peer, until this replica reads its own clock again.
    pub(super) clock_ms: Option<u64>,
    /// [`crate::Clock::offset`] of that wall clock.
    pub(super) clock_offset: Option<i128>,
    /// Write access of the peer, if this replica is a passive follower.
    pub(super) grant: RingGrant,
    /// [`Transport::device_resets`] before that grant.
    pub(super) resets_before_grant: u64,
    /// Writes of this epoch that have not completed.
    pub(super) shipped: VecDeque<ShippedRecord>,
}

/// A record whose write may count as a vote when it completes (rule B1).
#[derive(Debug)]
pub(super) struct ShippedRecord {
    op: OpNumber,
    ballot: Ballot,
    /// Its last slot.
    slot: Slot,
}

impl Channels {
    /// Registers the regions to which `peer` writes, and grants access.
    pub(super) fn open(
        transport: &mut dyn Transport,
        peer: NodeId,
        options: &LinkOptions,
    ) -> Result<Self, RegionError> {
        let ring_bytes = options.ring_bytes;
        let regions = [(RegionId::inbox(peer), ring_bytes), (RegionId::row(peer), ROW_BYTES)];
        for (region, length) in regions {
            match transport.register(region, length) {
                // The region is left from an earlier membership of the peer. Its old contents are
                // invalid in a new epoch (contract TC5).
                Ok(()) | Err(RegionError::Exists(_)) => {}
                Err(error) => return Err(error),
            }
            // A passive follower grants its ring when the data channel comes up.
            if !options.passive || region == RegionId::row(peer) {
                transport.grant(region, peer)?;
            }
        }

        let local = transport.local();
        let buggify = &options.buggify;
        // The completion of a record is the vote of a passive follower.
        let signaling = if options.passive { Signaling::Prompt } else { Signaling::Lazy };
        let ring_writer =
            RingWriter::new(RegionId::inbox(local), ring_bytes).with_signaling(signaling);
        Ok(Self {
            peer,
            control_up: false,
            data_up: false,
            control_identified: false,
            data_identified: false,
            was_identified: false,
            identification_due: false,
            announced_address: None,
            client_address: None,
            up_since: Nanos(0),
            ring_written: false,
            row_written: false,
            ring_writer: ring_writer.with_buggify(buggify.clone()),
            ring_reader: RingReader::new(RegionId::inbox(peer), ring_bytes),
            row_writer: RowWriter::new(local).with_buggify(buggify.clone()),
            row_reader: RowReader::new(peer),
            peer_ring_bytes: None,
            credit_sent: 0,
            ping_sent: 0,
            stall: None,
            clock_ms: None,
            clock_offset: None,
            grant: RingGrant::None,
            resets_before_grant: 0,
            shipped: VecDeque::new(),
        })
    }

    /// A new epoch of the data channel began: positions and sequence numbers restart.
    pub(super) fn on_data_channel_up(&mut self, incarnation: Incarnation) {
        self.data_up = true;
        self.ring_writer.reset(incarnation);
        self.ring_reader.reset(incarnation);
        self.row_writer.reset(incarnation);
        self.row_reader.reset(incarnation);
        self.peer_ring_bytes = None;
        self.credit_sent = self.ring_reader.credit();
        self.stall = None;
        self.shipped.clear();
        self.ring_written = true;
        self.row_written = true;
    }

    /// The write `op` carries a record whose last slot is `slot`.
    pub(super) fn note_shipped(&mut self, op: OpNumber, ballot: Ballot, slot: Slot) {
        if self.shipped.len() == SHIPPED_MAX {
            self.shipped.pop_back();
        }
        self.shipped.push_back(ShippedRecord { op, ballot, slot });
    }

    /// All writes up to `last` completed. Returns the ballot and slot of the newest record.
    pub(super) fn on_completed(&mut self, last: OpNumber) -> Option<(Ballot, Slot)> {
        let mut newest = None;
        while let Some(ShippedRecord { ballot, slot, .. }) =
            self.shipped.pop_front_if(|record| record.op <= last)
        {
            newest = Some((ballot, slot));
        }
        newest
    }

    /// A channel came up: both ends must send their bootstrap records.
    pub(super) fn identify(&mut self, now: Nanos) {
        self.identification_due = true;
        self.up_since = now;
    }

    /// Whether both channels are up and the bootstrap record of the peer is missing.
    pub(super) fn is_unidentified(&self) -> bool {
        self.control_up && self.data_up && !(self.control_identified && self.data_identified)
    }

    /// Whether there is work that no event will announce.
    pub(super) fn needs_polling(&self) -> bool {
        let data_pending = self.ring_written || self.row_written || self.ring_reader.suspicious();
        self.identification_due || self.is_unidentified() || self.data_up && data_pending
    }

    /// A row was sent, with this credit for the peer.
    pub(super) fn on_row_sent(&mut self, row: &Row, credit: u64) {
        self.credit_sent = credit;
        self.ping_sent = row.ping;
    }

    /// A row of the peer contains the position up to which its ring may be written. Returns whether
    /// records were lost: the peer answered several pings that were sent after them and read
    /// nothing.
    ///
    /// A channel delivers every write or fails, and writes of earlier epochs are invalid. But a
    /// late write of an earlier epoch may overwrite a record before the peer reads it. The reader
    /// takes the place for an empty one and would wait forever.
    pub(super) fn on_credit(&mut self, now: Nanos, row: &Row, credit: u64) -> bool {
        if self.peer_ring_bytes.is_none() && is_ring_length(credit as usize) {
            self.peer_ring_bytes = Some(credit);
            self.ring_writer.set_ring_length(credit as usize);
        }
        let Some(ring_bytes) = self.peer_ring_bytes else { return false };

        let unread_before = self.ring_writer.in_flight();
        self.ring_writer.set_consumed(credit.saturating_sub(ring_bytes));
        let unread = self.ring_writer.in_flight();
        let progressed = unread != unread_before;
        if unread == 0 || progressed || row.flags.has(RowFlags::FULL) {
            self.stall = None;
            return false;
        }

        let ping = self.ping_sent;
        let stall = self.stall.get_or_insert(Stall { since: now, ping, answered: 0 });
        if row.pong > stall.ping {
            stall.answered += 1;
            stall.ping = ping;
        }
        stall.answered >= STALL_PINGS && now.since(stall.since) >= STALL_TIMEOUT
    }

    /// Whether the peer needs a new ring position soon: a quarter of the ring is read and not
    /// reported.
    pub(super) fn is_credit_due(&self, ring_bytes: usize) -> bool {
        self.ring_reader.credit() - self.credit_sent >= ring_bytes as u64 / 4
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::options::NodeOptions;
    use quorate_consensus::Value;
    use quorate_support::network::{MemoryNetwork, MemoryTransport};
    use quorate_transport::{Channel, Event};

    const PEER: NodeId = NodeId(2);
    const RING_BYTES: u64 = 4096;

    /// Channels with one unread record, and the ring position after it.
    fn with_unread_record() -> (MemoryTransport, Channels, u64) {
        let network = MemoryNetwork::new(3);
        let mut transport = network.endpoint(NodeId(1), &[PEER]);
        let mut other = network.endpoint(PEER, &[NodeId(1)]);
        let options = NodeOptions::new(NodeId(1), vec![NodeId(1), PEER], 1);
        let mut channels =
            Channels::open(&mut transport, PEER, &LinkOptions::of(&options)).unwrap();

        let mut events = Vec::new();
        while !channels.data_up {
            transport.poll(&mut events);
            other.poll(&mut Vec::new());
            for event in events.drain(..) {
                if let Event::LinkUp { channel: Channel::Data, incarnation, .. } = event {
                    channels.on_data_channel_up(incarnation);
                }
            }
        }

        channels.on_credit(Nanos(0), &Row::default(), RING_BYTES);
        let ballot = Ballot { round: 1, node: NodeId(1) };
        let slot = Slot(1);
        let values = [Value::noop()];
        let writer = &mut channels.ring_writer;
        writer.ship(&mut transport, PEER, ballot, slot, slot, &values).unwrap();
        let end = channels.ring_writer.in_flight();
        (transport, channels, end)
    }

    /// Sends `pings`, 100 ms apart, and receives a row after each. `pong` maps a ping to the newest
    /// one that the peer has answered. Returns whether the record counts as lost.
    fn is_lost(
        channels: &mut Channels,
        pings: u64,
        pong: impl Fn(u64) -> u64,
        flags: u64,
        consumed: u64,
    ) -> bool {
        (1..=pings).any(|ping| {
            channels.on_row_sent(&Row { ping, ..Row::default() }, 0);
            let now = Nanos::from_millis(ping * 100);
            let row = Row { pong: pong(ping), flags: RowFlags(flags), ..Row::default() };
            channels.on_credit(now, &row, consumed + RING_BYTES)
        })
    }

    #[test]
    fn a_record_is_lost_if_a_responsive_peer_does_not_read_it_for_a_second() {
        let (_network, mut channels, _) = with_unread_record();
        assert!(!is_lost(&mut channels, 10, |ping| ping, 0, 0), "too early");
        assert!(is_lost(&mut channels, 12, |ping| ping, 0, 0));

        channels.on_data_channel_up(Incarnation(9));
        assert!(!is_lost(&mut channels, 100, |ping| ping, 0, 0), "the new epoch has no records");
    }

    #[test]
    fn a_record_is_not_lost_if_the_peer_is_slow_full_or_has_read_it() {
        let (_network, mut channels, end) = with_unread_record();
        assert!(!is_lost(&mut channels, 100, |_| 0, 0, 0), "the peer does not respond");
        assert!(!is_lost(&mut channels, 100, |ping| ping.min(3), 0, 0), "too few pings");
        assert!(!is_lost(&mut channels, 100, |ping| ping, RowFlags::FULL, 0), "its log is full");
        assert!(!is_lost(&mut channels, 100, |ping| ping, 0, end), "the record was read");
    }
}
