//! The state of the data channel and the control channel to one peer.

use super::LinkOptions;
use quorate_consensus::{Ballot, Incarnation, Nanos, NodeId, Row, RowFlags, Slot};
use quorate_transport::ring::{RingReader, RingWriter, is_ring_length};
use quorate_transport::row::{ROW_BYTES, RowReader, RowWriter};
use quorate_transport::{OpNumber, RegionError, RegionId, Signaling, Transport};
use std::collections::VecDeque;

/// How long a peer may leave records unread before our rows tell it about them.
const UNREAD_DELAY: Nanos = Nanos::from_millis(200);
/// How long a peer must keep reporting records that we cannot find before we consider them lost.
const LOST_TIMEOUT: Nanos = Nanos::from_millis(1_000);
/// How many such reports it takes. We poll the ring between any two of them, so a pause of this
/// process does not look like a loss.
const LOST_REPORTS: u32 = 3;

/// The maximum number of writes whose completion we track. The newest one stands in for any that
/// are left out.
const SHIPPED_MAX: usize = 4096;

/// A peer's write access to its ring in the data channel's current epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum RingGrant {
    /// No grant, or an active follower's permanent grant.
    #[default]
    None,
    /// A grant that outlasts this epoch.
    Permanent,
    /// A grant for this epoch only. `reported` says whether the core knows about it.
    Epoch { reported: bool },
    /// Revoked for the rest of this epoch.
    Fenced,
}

/// The peer reports unread records, but our ring looks empty.
#[derive(Debug)]
struct Stall {
    since: Nanos,
    /// Our ring credit at that time. It changes when we read a record.
    credit: u64,
    /// The number of rows since then that reported unread records.
    reports: u32,
}

/// State of the channels to one peer.
#[derive(Debug)]
pub(super) struct Channels {
    pub(super) peer: NodeId,
    pub(super) control_up: bool,
    pub(super) data_up: bool,
    /// Whether the peer has sent this cluster's bootstrap record in the control channel's current
    /// epoch. Until it has, we ignore its messages, because a wrong address could have connected us
    /// to another cluster.
    pub(super) control_identified: bool,
    /// The control channel's newest epoch.
    pub(super) control_epoch: Incarnation,
    /// The data channel's newest epoch, or 0 if it has never been up.
    pub(super) data_epoch: Incarnation,
    /// Whether the peer has sent a bootstrap record that names that epoch. Until it has, we ignore
    /// its writes.
    data_identified: bool,
    /// The last epoch other than `data_epoch` that a bootstrap record has named. Such a record
    /// travels on the control channel, so it can arrive before we have seen its epoch begin, or
    /// even the previous one end.
    announced_epoch: Option<Incarnation>,
    /// Whether the peer has ever sent the bootstrap record, on any connection. We don't send rows
    /// before then, so that the peer's first `VoteSeen` can only refer to earlier runs of this
    /// process (rule A11).
    pub(super) was_identified: bool,
    /// This replica has not sent its own bootstrap record yet.
    pub(super) identification_due: bool,
    /// The client address that the peer sent in the current epoch of the control channel.
    pub(super) announced_address: Option<String>,
    /// The peer's client address as of the last time that it proved to be in this cluster.
    pub(super) client_address: Option<String>,
    /// When the newer of the two channels came up.
    pub(super) up_since: Nanos,
    /// The transport reported that the peer wrote to its ring.
    pub(super) ring_written: bool,
    /// The transport reported that the peer wrote to its row.
    pub(super) row_written: bool,
    pub(super) ring_writer: RingWriter,
    pub(super) ring_reader: RingReader,
    pub(super) row_writer: RowWriter,
    pub(super) row_reader: RowReader,
    /// The size of our ring at the peer, which we learn from its first credit in this epoch. We
    /// send no records before then.
    pub(super) peer_ring_bytes: Option<u64>,
    /// Credit in the last row that was sent to the peer.
    credit_sent: u64,
    /// Since when the peer has had records to read without reading any.
    unread_since: Option<Nanos>,
    stall: Option<Stall>,
    /// The wall clock in the peer's newest row. It is kept until we next read our own clock.
    pub(super) clock_ms: Option<u64>,
    /// [`crate::Clock::offset`] of that wall clock.
    pub(super) clock_offset: Option<i128>,
    /// The peer's write access, if this replica is a passive follower.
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
                // The region is left over from when the peer was a member before. Its old contents
                // are invalid in a new epoch (contract TC5).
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
        // For a passive follower, the completion of a record's write is its vote.
        let signaling = if options.passive { Signaling::Prompt } else { Signaling::Lazy };
        let ring_writer =
            RingWriter::new(RegionId::inbox(local), ring_bytes).with_signaling(signaling);
        Ok(Self {
            peer,
            control_up: false,
            data_up: false,
            control_identified: false,
            control_epoch: Incarnation(0),
            data_epoch: Incarnation(0),
            data_identified: false,
            announced_epoch: None,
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
            unread_since: None,
            stall: None,
            clock_ms: None,
            clock_offset: None,
            grant: RingGrant::None,
            resets_before_grant: 0,
            shipped: VecDeque::new(),
        })
    }

    /// Called when a new data channel epoch begins. Positions and sequence numbers restart.
    pub(super) fn on_data_channel_up(&mut self, incarnation: Incarnation) {
        self.data_up = true;
        self.data_epoch = incarnation;
        self.data_identified = self.announced_epoch == Some(incarnation);
        self.ring_writer.reset(incarnation);
        self.ring_reader.reset(incarnation);
        self.row_writer.reset(incarnation);
        self.row_reader.reset(incarnation);
        self.peer_ring_bytes = None;
        self.credit_sent = self.ring_reader.credit();
        self.unread_since = None;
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

    /// Called when the peer's bootstrap record has named this epoch of the data channel.
    pub(super) fn on_epoch_named(&mut self, epoch: Incarnation) {
        if epoch == self.data_epoch {
            self.data_identified = true;
        } else if epoch != Incarnation(0) {
            self.announced_epoch = Some(epoch);
        }
    }

    /// Whether the data channel is up, and the peer's bootstrap record has vouched for its epoch.
    #[inline]
    pub(super) fn is_data_identified(&self) -> bool {
        self.data_up && self.data_identified
    }

    /// Whether both channels are up, but the peer has not identified itself on both.
    pub(super) fn is_unidentified(&self) -> bool {
        self.control_up && self.data_up && !(self.control_identified && self.is_data_identified())
    }

    /// Whether there is work that no event will announce.
    pub(super) fn needs_polling(&self) -> bool {
        let data_pending = self.ring_written || self.row_written || self.ring_reader.suspicious();
        self.identification_due || self.is_unidentified() || self.data_up && data_pending
    }

    /// A row was sent, with this credit for the peer.
    pub(super) fn on_row_sent(&mut self, credit: u64) {
        self.credit_sent = credit;
    }

    /// Takes the credit from a peer's row: the position up to which we may write to its ring.
    pub(super) fn on_credit(&mut self, now: Nanos, row: &Row, credit: u64) {
        if self.peer_ring_bytes.is_none() && is_ring_length(credit as usize) {
            self.peer_ring_bytes = Some(credit);
            self.ring_writer.set_ring_length(credit as usize);
        }
        let Some(ring_bytes) = self.peer_ring_bytes else { return };

        let unread_before = self.ring_writer.in_flight();
        self.ring_writer.set_consumed(credit.saturating_sub(ring_bytes));
        let unread = self.ring_writer.in_flight();
        if unread == 0 || unread != unread_before || row.flags.has(RowFlags::FULL) {
            self.unread_since = None;
        } else {
            self.unread_since.get_or_insert(now);
        }
    }

    /// Whether our next row to the peer must have [`RowFlags::RECORDS_UNREAD`] set.
    pub(super) fn has_unread_records(&self, now: Nanos) -> bool {
        self.unread_since.is_some_and(|since| now.since(since) >= UNREAD_DELAY)
    }

    /// Checks a peer's row for evidence that records in our ring were lost. The caller has just
    /// polled the ring.
    ///
    /// A channel either delivers every write or fails. However, a delayed write from an earlier
    /// connection can overwrite a record before we read it. That spot then looks empty, and both
    /// sides would wait forever. Only the reader can tell this apart from a slow link: a row
    /// travels after the records that it reports, so those records must have arrived already.
    pub(super) fn are_records_lost(&mut self, now: Nanos, row: &Row) -> bool {
        if !row.flags.has(RowFlags::RECORDS_UNREAD) {
            self.stall = None;
            return false;
        }
        let credit = self.ring_reader.credit();
        self.stall.take_if(|stall| stall.credit != credit);
        let stall = self.stall.get_or_insert(Stall { since: now, credit, reports: 0 });
        stall.reports += 1;
        stall.reports >= LOST_REPORTS && now.since(stall.since) >= LOST_TIMEOUT
    }

    /// Whether the peer needs new credit soon, because we have read a quarter of the ring without
    /// reporting it.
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

    /// Receives `count` rows with `flags`, `gap_ms` apart. Returns whether records count as lost.
    fn is_lost(channels: &mut Channels, count: u64, gap_ms: u64, flags: u64) -> bool {
        let row = Row { flags: RowFlags(flags), ..Row::default() };
        channels.on_data_channel_up(Incarnation(9));
        (0..count).any(|at| channels.are_records_lost(Nanos::from_millis(at * gap_ms), &row))
    }

    #[test]
    fn records_are_lost_if_the_peer_reports_them_for_a_second_and_the_ring_stays_empty() {
        let (_network, mut channels, _) = with_unread_record();
        assert!(is_lost(&mut channels, 11, 100, RowFlags::RECORDS_UNREAD));
        assert!(!is_lost(&mut channels, 10, 100, RowFlags::RECORDS_UNREAD), "too early");
        assert!(!is_lost(&mut channels, 2, 60_000, RowFlags::RECORDS_UNREAD), "we were paused");
        assert!(!is_lost(&mut channels, 100, 100, 0), "the peer reports nothing");
    }

    #[test]
    fn unread_records_are_reported_unless_the_peer_is_full_or_has_read_them() {
        let is_reported = |after_ms, flags, is_read| {
            let (_network, mut channels, end) = with_unread_record();
            let row = Row { flags: RowFlags(flags), ..Row::default() };
            channels.on_credit(Nanos(0), &Row::default(), RING_BYTES);
            channels.on_credit(Nanos(0), &row, RING_BYTES + if is_read { end } else { 0 });
            channels.has_unread_records(Nanos::from_millis(after_ms))
        };
        assert!(is_reported(200, 0, false));
        assert!(!is_reported(199, 0, false), "too early");
        assert!(!is_reported(200, RowFlags::FULL, false), "its log is full");
        assert!(!is_reported(200, 0, true), "the record was read");
    }
}
