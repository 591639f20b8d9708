//! Models how one-sided writes become visible: in pieces, late, or after their channel has failed.

use super::{Landing, LateWrite, Net, NetEvent, Node, Operation, Write, Written, id, is_ring};
use crate::coverage::Scenario;
use quorate_consensus::{Ballot, RowFlags, Slot};
use quorate_transport::{Event, Level, OpNumber, RegionId};

/// Piece limit of one write. It bounds the number of events.
const PIECES_MAX: usize = 8;
/// Offsets of words in a row: see `quorate_transport::row`.
const PROMISED: usize = 16;
const ACCEPTED_BALLOT: usize = 24;
const FLAGS: usize = 96;

impl Net {
    pub(super) fn begin_landing(&mut self, from: usize, to: usize, write: Write) {
        let sum = quorate_consensus::checksum::of(&write.bytes);
        self.note(sum ^ (from as u64) << 32 ^ (to as u64) << 40 ^ 1 << 63);

        let side = usize::from(from > to);
        if is_ring(write.region) {
            self.newest_record.clone_from(&write.bytes);
            let direction = &mut self.channel(from, to, 1).directions[side];
            let before = direction.landed_at.replace(write.offset);
            if write.offset == 0 && before.is_some() {
                self.coverage.observe(Scenario::RingWraparound);
            }
        } else {
            self.note_row(to, &write);
        }

        let length = write.bytes.len();
        let Some(grain) = self.shape.tear_bytes.filter(|grain| length > *grain) else {
            self.note_written(from, to, &write);
            self.complete(from, to, Level::Accepted);
            self.deliver_whole(from, to, Operation::Write(write));
            self.complete(from, to, Level::Visible);
            return;
        };

        let mut pieces = self.tear(length, grain);
        self.random.shuffle(&mut pieces);

        let scenario = match grain {
            1 => Scenario::TornAtByte,
            8 => Scenario::TornAtWord,
            64 => Scenario::TornAtCacheLine,
            _ => Scenario::TornAtPacket,
        };
        self.coverage.inject(scenario);
        self.coverage.inject(Scenario::PartialWriteVisible);

        let early = !self.shape.for_epoch || self.random.percent(70);
        let reported = early && self.complete(from, to, Level::Accepted);
        if reported {
            self.note_written(from, to, &write);
        }
        self.channel(from, to, 1).directions[side].landing =
            Some(Landing { write, pieces, reported });
        if reported {
            self.coverage.inject(Scenario::CompletedBeforeVisible);
        }

        self.land_piece(from, to);
    }

    /// Splits a write at random multiples of the grain.
    fn tear(&mut self, length: usize, grain: usize) -> Vec<(usize, usize)> {
        let grains = length.div_ceil(grain) as u64;
        let cuts = (PIECES_MAX as u64 - 1).min(grains - 1);
        let mut ends: Vec<usize> =
            (0..cuts).map(|_| self.random.between(1, grains - 1) as usize * grain).collect();
        ends.push(length);
        ends.sort_unstable();
        ends.dedup();
        let starts = [0].into_iter().chain(ends.clone());
        starts.zip(ends).collect()
    }

    pub(super) fn land_piece(&mut self, from: usize, to: usize) {
        let side = usize::from(from > to);
        let Some(Landing { write, mut pieces, reported }) =
            self.channel(from, to, 1).directions[side].landing.take()
        else {
            return;
        };

        for _ in 0..=self.random.below(3) {
            if let Some((start, end)) = pieces.pop() {
                self.copy_in(from, to, &write, start, end);
            }
        }

        self.hint(from, to, write.region);
        if pieces.is_empty() {
            if !reported {
                self.note_written(from, to, &write);
            }
            self.complete(from, to, Level::Visible);
            return;
        }

        self.coverage.observe(Scenario::PartialWriteVisible);
        let scenario = match self.shape.tear_bytes {
            Some(1) => Scenario::TornAtByte,
            Some(8) => Scenario::TornAtWord,
            Some(64) => Scenario::TornAtCacheLine,
            _ => Scenario::TornAtPacket,
        };
        self.coverage.observe(scenario);
        if self.shape.completions {
            self.coverage.observe(Scenario::CompletedBeforeVisible);
        }

        let wait = self.random.exponential(self.shape.landing_mean);
        let state = self.channel(from, to, 1);
        let epoch = state.epoch;
        state.directions[side].landing = Some(Landing { write, pieces, reported });
        let from = from as Node;
        let to = to as Node;
        self.due.push((self.now + wait, NetEvent::Land { from, to, epoch }));
    }

    /// Reports a completion to the writer, if completions are on. Returns whether they are.
    fn complete(&mut self, from: usize, to: usize, level: Level) -> bool {
        if !self.shape.completions {
            return false;
        }
        let state = self.channel(from, to, 1);
        let epoch = state.epoch;
        let taken = state.directions[usize::from(from > to)].taken;
        if self.shape.for_epoch && self.random.percent(30) {
            // A late completion may arrive after a newer row of the reader.
            let wait = self.random.exponential(self.shape.late_completion_mean);
            let from = from as Node;
            let to = to as Node;
            self.due.push((
                self.now + wait,
                NetEvent::Completed { from, to, epoch, through: taken, level },
            ));
        } else {
            self.notify_writer(from, to, taken, level);
        }
        true
    }

    pub(super) fn notify_writer(&mut self, from: usize, to: usize, through: u64, level: Level) {
        if self.shape.for_epoch {
            let side = usize::from(from > to);
            let reported =
                &mut self.channel(from, to, 1).directions[side].reported[level as usize & 1];
            if *reported >= through {
                return;
            }
            *reported = through;
            self.wakes.push(from);
        }
        let event = Event::Completed { peer: id(to), through: OpNumber(through), level };
        self.endpoints[from].inbox.push(event);
    }

    /// Records a ring record that becomes complete even if its channel fails.
    fn note_written(&mut self, from: usize, to: usize, write: &Write) {
        if !self.shape.for_epoch || !is_ring(write.region) {
            return;
        }
        let word = |at: usize| {
            let word = write.bytes.get(at..at + 8).and_then(|word| word.try_into().ok());
            word.map_or(0, u64::from_le_bytes)
        };
        // See `quorate_transport::ring`. A padding record has no entries.
        let ballot = word(16);
        let first = word(24);
        let count = word(40) & 0xffff_ffff;
        if count > 0 {
            let ballot = Ballot::unpack(ballot);
            let slot = Slot(first + count - 1);
            self.written.push(Written { from, to, ballot, slot });
        }
    }

    pub(super) fn finish_landing(&mut self, from: usize, to: usize) {
        let side = usize::from(from > to);
        let landing = self.channel(from, to, 1).directions[side].landing.take();
        if let Some(Landing { write, reported, .. }) = landing {
            if !reported {
                // The completion of a later write covers this one.
                self.note_written(from, to, &write);
            }
            self.copy_in(from, to, &write, 0, write.bytes.len());
        }
    }

    pub(super) fn copy_in(
        &mut self,
        from: usize,
        to: usize,
        write: &Write,
        start: usize,
        end: usize,
    ) {
        let offset = (write.offset + start) as u64;
        let regions = &mut self.endpoints[to].regions;
        // A write of a failed channel may arrive before the next process has registered its memory.
        if let Ok(target) = regions.admit(id(from), write.region, offset, end - start) {
            target.copy_from_slice(&write.bytes[start..end]);
        }
    }

    pub(super) fn hint(&mut self, from: usize, to: usize, region: RegionId) {
        let event = Event::Written { peer: id(from), region };
        let endpoint = &mut self.endpoints[to];
        if self.shape.hints && endpoint.inbox.last() != Some(&event) {
            endpoint.inbox.push(event);
        }
        self.wakes.push(to);
    }

    /// Counts rows that refer to an older ballot than their reader's.
    fn note_row(&mut self, to: usize, write: &Write) {
        let word = |at: usize| {
            let word = write.bytes.get(at..at + 8).and_then(|word| word.try_into().ok());
            word.map_or(0, u64::from_le_bytes)
        };
        let (promised, leading) = self.known[to];
        let voted = word(ACCEPTED_BALLOT);
        if leading != 0 && voted != 0 && Ballot::unpack(voted) < Ballot::unpack(leading) {
            self.coverage.inject_and_observe(Scenario::StaleVote);
        }
        let leads = word(FLAGS) & RowFlags::LEADING != 0;
        if leads && Ballot::unpack(word(PROMISED)) < Ballot::unpack(promised) {
            self.coverage.inject_and_observe(Scenario::StaleHeartbeat);
        }
    }

    /// Schedules the late arrival of some writes of a failed channel.
    pub(super) fn delay_write(&mut self, from: usize, to: usize, epoch: u64, operation: Operation) {
        if let Operation::Write(write) = operation
            && self.random.percent(30)
        {
            let wait = self.random.exponential(self.shape.back_off_mean * 2);
            let generation = self.endpoints[to].generation;
            let removals = self.endpoints[to].removals[from];
            self.coverage.inject(Scenario::LateWrite);
            let late_write = Box::new(LateWrite { from, to, generation, removals, epoch, write });
            self.due.push((self.now + wait, NetEvent::LateWrite(late_write)));
        }
    }

    /// A late write arrives in the memory of the current process.
    pub(super) fn on_late_write(&mut self, late_write: &LateWrite) {
        let LateWrite { from, to, generation, removals, epoch, write } = late_write;
        let endpoint = &self.endpoints[*to];
        if !endpoint.alive || self.is_fenced(*from, *to) {
            return;
        }
        if endpoint.generation == *generation && endpoint.removals[*from] != *removals {
            // The memory was deregistered in the meantime.
            return;
        }
        if !self.admits_late(*from, *to, write.region, *epoch) {
            return;
        }
        if endpoint.generation == *generation {
            self.coverage.observe(Scenario::LateWrite);
        } else {
            self.coverage.inject_and_observe(Scenario::WriteReachesNewProcess);
        }
        self.copy_in(*from, *to, write, 0, write.bytes.len());
    }
}
