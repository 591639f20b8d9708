//! Sends and receives log records and rows over the data channels.

use super::{Links, Scope};
use crate::clock::Clock;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Nanos, Paxos, Row, RowFlags, Shipment, Slot};
use quorate_transport::PostError;
use quorate_transport::ring::ShipError;

/// How many bytes of records we read from one ring per iteration. The limit lets the replica vote
/// and send heartbeats in between.
const RECEIVED_BYTES_PER_TURN: u64 = 4 << 20;

impl Links {
    /// Processes the records and rows that peers have written, and returns whether there were any.
    /// Stops taking records once they exceed `room` bytes.
    pub(crate) fn receive(
        &mut self,
        core: &mut Paxos,
        now: Nanos,
        room: usize,
        scope: Scope,
    ) -> bool {
        let hints = self.has_hints || scope == Scope::Found;
        let mut busy = false;
        for at in 0..self.channels.len() {
            if self.channels[at].is_data_identified() {
                // If we have no capacity, the ring fills up, which applies backpressure to the
                // leader.
                busy |= self.receive_records(core, at, now, hints, room);
                busy |= self.receive_row(core, at, now, hints, scope, room > 0);
            }
        }
        busy
    }

    fn receive_records(
        &mut self,
        core: &mut Paxos,
        at: usize,
        now: Nanos,
        hints: bool,
        room: usize,
    ) -> bool {
        let channels = &mut self.channels[at];
        let is_due = channels.ring_written || !hints || channels.ring_reader.suspicious();
        let is_due = is_due || self.options.buggify.has(Point::ExtraLook);
        if !is_due || room == 0 || self.options.buggify.has(Point::LateLook) {
            return false;
        }
        channels.ring_written = false;

        let peer = channels.peer;
        let end = channels.ring_reader.consumed() + RECEIVED_BYTES_PER_TURN.min(room as u64);
        let mut busy = false;
        let failure = loop {
            let reader = &mut self.channels[at].ring_reader;
            if reader.consumed() >= end {
                self.channels[at].ring_written = true;
                return true;
            }
            match reader.poll(self.transport.as_ref(), now, &mut self.accept) {
                Ok(true) => busy = true,
                Ok(false) => return busy,
                Err(error) => {
                    self.transport.report_corruption(peer, "a log record is corrupt");
                    break error.to_string();
                }
            }
            let accepted = core.on_accept(now, peer, &mut self.accept);
            self.serve_fences(core, now);
            if let Err(gap) = accepted {
                break gap.to_string();
            }
        };
        tracing::warn!(%peer, failure, "received an invalid replication record from the peer; reconnecting");
        self.transport.reset(peer, &failure);
        busy
    }

    fn receive_row(
        &mut self,
        core: &mut Paxos,
        at: usize,
        now: Nanos,
        hints: bool,
        scope: Scope,
        has_room: bool,
    ) -> bool {
        let channels = &mut self.channels[at];
        let is_due = channels.row_written || !hints || self.options.buggify.has(Point::ExtraLook);
        if !is_due || self.options.buggify.has(Point::LateLook) {
            return false;
        }
        channels.row_written = false;

        let peer = channels.peer;
        let (reader, transport) = (&mut channels.row_reader, self.transport.as_ref());
        let row = match scope {
            Scope::Found => reader.read(transport),
            Scope::All => reader.poll(transport),
        };
        if scope == Scope::All && reader.is_garbled(transport, now) {
            self.transport.report_corruption(peer, "votes and heartbeats are corrupt");
        }
        let Some((row, credit)) = row else { return false };
        channels.clock_ms = Some(row.clock_ms).filter(|clock_ms| *clock_ms > 0);
        channels.on_credit(now, &row, credit);
        let records_lost = has_room && channels.are_records_lost(now, &row);
        core.on_row(now, peer, row);
        self.serve_fences(core, now);

        if records_lost {
            tracing::warn!(
                %peer,
                "log entries from this peer were lost in transit; reconnecting. If this keeps \
                 happening, check the network"
            );
            let reason = "log entries were sent but never arrived";
            self.transport.report_corruption(peer, reason);
            self.transport.reset(peer, reason);
        }
        true
    }

    /// Sends log records to the followers, and returns whether any were sent. A `thrifty` leader
    /// batches up the records for followers that its quorum does not need, which saves system
    /// calls.
    pub(crate) fn ship(&mut self, core: &mut Paxos, thrifty: bool) -> bool {
        let mut busy = false;
        for at in 0..self.channels.len() {
            let peer = self.channels[at].peer;
            if !self.channels[at].data_up || thrifty && core.may_delay_shipment(peer) {
                continue;
            }
            while let Some(shipped) = self.ship_record(core, at) {
                match shipped {
                    Ok(last) => {
                        busy = true;
                        if let Some(last) = last {
                            core.shipped(peer, last);
                        }
                    }
                    // No credit, a full queue or a broken channel. The core will offer the record
                    // again.
                    Err(
                        ShipError::NoCredit { .. }
                        | ShipError::Post(PostError::Full(_) | PostError::Down(_)),
                    ) => break,
                    Err(error) => {
                        tracing::error!(
                            %peer, %error,
                            "cannot send a log record to the peer; if this keeps happening, please \
                             report it as a bug"
                        );
                        break;
                    }
                }
            }
        }
        if busy {
            self.ring_doorbell();
        }
        busy
    }

    /// Starts one-sided writes now, so that the peer can work during the rest of this iteration. If
    /// a flush is a system call, it is cheaper to flush once at the end of the iteration instead.
    fn ring_doorbell(&mut self) {
        if !self.has_hints {
            self.transport.flush();
        }
    }

    /// Sends the next record to a follower, if there is one, and returns the last slot that it
    /// completes. A fragment may not complete any slot, in which case it counts neither as sent nor
    /// as a vote.
    fn ship_record(
        &mut self,
        core: &mut Paxos,
        at: usize,
    ) -> Option<Result<Option<Slot>, ShipError>> {
        let limit = self.options.record_bytes_max;
        let transport = self.transport.as_mut();
        let channels = &mut self.channels[at];
        let peer = channels.peer;

        channels.peer_ring_bytes?;
        let shipment = core.next_shipment(peer, limit)?;
        let Shipment { ballot, first, commit_slot, .. } = shipment;
        let writer = &mut channels.ring_writer;
        let values = shipment.values();
        let shipped = writer.ship(transport, peer, ballot, first, commit_slot, values);
        Some(shipped.map(|shipped| {
            let last = Slot(first.0 + shipped.count.checked_sub(1)? as u64);
            if self.options.passive {
                channels.note_shipped(shipped.op, ballot, last);
            }
            Some(last)
        }))
    }

    pub(crate) fn is_heartbeat_due(&self, core: &Paxos) -> bool {
        self.channels.iter().any(|channels| core.heartbeat_due(channels.peer))
    }

    pub(crate) fn is_credit_due(&self) -> bool {
        self.channels.iter().any(|channels| channels.is_credit_due(self.options.ring_bytes))
    }

    /// Sends the heartbeats that are due. This comes before the records, which may take a long time
    /// to write.
    pub(crate) fn send_heartbeats(&mut self, core: &mut Paxos, clock: Clock, flags: RowFlags) {
        for at in 0..self.channels.len() {
            if self.channels[at].data_up && core.heartbeat_due(self.channels[at].peer) {
                self.send_row(core, at, clock, flags);
            }
        }
    }

    /// Sends this replica's row to each peer for which it is due, with `flags` added to the core's
    /// flags.
    pub(crate) fn send_rows(&mut self, core: &mut Paxos, clock: Clock, flags: RowFlags) {
        let ring_bytes = self.options.ring_bytes;
        let mut is_sent = false;
        for at in 0..self.channels.len() {
            let channels = &self.channels[at];
            let is_due = core.row_due(channels.peer) || channels.is_credit_due(ring_bytes);
            if channels.data_up && is_due {
                self.send_row(core, at, clock, flags);
                is_sent = true;
            }
        }
        if is_sent {
            self.ring_doorbell();
        }
    }

    fn send_row(&mut self, core: &mut Paxos, at: usize, clock: Clock, flags: RowFlags) {
        let channels = &mut self.channels[at];
        if !channels.was_identified {
            return;
        }
        let peer = channels.peer;
        let credit = channels.ring_reader.credit();
        let mut row = Row { clock_ms: clock.wall_ms, ..core.row(peer) };
        row.flags.0 |= flags.0;
        if channels.has_unread_records(clock.now) {
            row.flags.0 |= RowFlags::RECORDS_UNREAD;
        }
        let transport = self.transport.as_mut();
        if channels.row_writer.publish(transport, peer, &row, credit).is_ok() {
            channels.on_row_sent(credit);
            core.row_published(peer);
        }
    }
}
