//! Tests a new connection with every shape of request that a link sends.
//!
//! A completion doesn't prove that the right bytes have arrived: released drivers have repeated the
//! first piece of a request, and garbled inline data. So each round writes a pattern into the
//! peer's mailbox, reads it back from there, and compares it. The rounds don't overlap, because
//! some drivers take another path for a request that finds the queue empty.

use crate::mailbox::{self, PROBE_BYTES};
use crate::setup::end::End;
use crate::setup::error::SetupError;
use crate::wakeup::{PROBE_IMMEDIATE, PROBE_SEND_BYTES};
use quorate_ffi::verbs::{Completion, Notify, Poster, QueueDepths, Remote, Status};
use quorate_transport::integrity::mix;
use quorate_transport::row::{ROW_BYTES, VOTE_BYTES};
use std::ops::Range;

/// The IDs of a round's requests, which are higher than those of all receives.
const WRITE: u64 = 1 << 16;
const READ: u64 = WRITE + 1;

/// The optional shapes of request that a connection may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Shapes {
    pub(crate) inline: bool,
    /// Requests with several pieces.
    pub(crate) gathered: bool,
}

impl Shapes {
    pub(crate) const ALL: Self = Self { inline: true, gathered: true };
    pub(crate) const SIMPLE: Self = Self { inline: false, gathered: false };

    pub(crate) const fn without(self, shape: Shape) -> Self {
        match shape {
            Shape::Inline => Self { inline: false, ..self },
            Shape::Gathered => Self { gathered: false, ..self },
        }
    }
}

/// A shape of request that a link can do without.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Shape {
    Inline,
    Gathered,
}

impl Shape {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Inline => "inline data (IBV_SEND_INLINE)",
            Self::Gathered => "requests with several scatter/gather entries",
        }
    }
}

/// The write of one round.
#[derive(Clone, Copy, Debug)]
struct Round {
    bytes: usize,
    pieces: usize,
    is_inline: bool,
    wakes: bool,
}

impl Round {
    const fn shape(&self) -> Option<Shape> {
        match self {
            Self { is_inline: true, .. } => Some(Shape::Inline),
            Self { pieces: 2.., .. } => Some(Shape::Gathered),
            _ => None,
        }
    }

    /// Splits the bytes into pieces that grow, so that a driver which repeats the first one doesn't
    /// write beyond the target.
    fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        let end = |count: usize| self.bytes * count * count / (self.pieces * self.pieces);
        (0..self.pieces).map(move |index| end(index)..end(index + 1))
    }
}

/// The simplest rounds come first, so that a failure is blamed on the right shape.
fn rounds(depths: QueueDepths) -> Vec<Round> {
    let (pieces_max, inline_max) = (depths.pieces as usize, depths.inline_bytes as usize);
    let round = |bytes, pieces, is_inline, wakes| Round { bytes, pieces, is_inline, wakes };
    let mut rounds = vec![round(PROBE_BYTES, 1, false, false), round(VOTE_BYTES, 1, false, true)];
    if pieces_max > 1 {
        // A record has a header, a batch and a trailer.
        rounds.push(round(2000, pieces_max.min(3), false, true));
        rounds.push(round(PROBE_BYTES, pieces_max, false, false));
    }
    if inline_max > 0 {
        let inline = |bytes: usize, wakes| round(bytes.min(inline_max), 1, true, wakes);
        rounds.extend([inline(8, false), inline(VOTE_BYTES, true), inline(ROW_BYTES, false)]);
        rounds.push(round(inline_max.min(PROBE_BYTES), pieces_max.min(3), true, true));
    }
    rounds
}

/// The probe of one end.
#[derive(Debug)]
pub(crate) struct Probe {
    nonce: u64,
    /// The rounds that have not passed yet. The last one is in flight.
    rounds: Vec<Round>,
    peer: Remote,
}

impl Probe {
    /// Posts the first round.
    pub(crate) fn start(end: &mut End, peer: Remote, nonce: u64) -> Result<Self, SetupError> {
        let rounds = rounds(end.pair.depths()).into_iter().rev().collect();
        let probe = Self { nonce, rounds, peer };
        probe.post(end)?;
        Ok(probe)
    }

    pub(crate) const fn has_passed(&self) -> bool {
        self.rounds.is_empty()
    }

    /// Checks the round whose read has completed, and posts the next one.
    pub(crate) fn on_completion(&mut self, end: &mut End) -> Result<(), SetupError> {
        let Some(round) = self.rounds.last() else { return Ok(()) };
        let mut arrived = vec![0; round.bytes];
        end.mailbox.memory().copy_out(mailbox::READ_BACK, &mut arrived);
        if arrived != self.pattern(round) {
            let garbled = |shape| SetupError::Shape { shape, is_garbled: true };
            return Err(round.shape().map_or(SetupError::WrongBytes, garbled));
        }
        self.rounds.pop();
        self.post(end)
    }

    /// Converts a failed completion to an error. `probe` is `None` if this end hasn't started one.
    pub(crate) fn error(probe: Option<&Self>, failure: &Completion) -> SetupError {
        let (round, status) = (probe.and_then(|probe| probe.rounds.last()), failure.status);
        let is_network = status.is_unreachable() || status == Status::FLUSHED;
        // Blame the current round's shape regardless of `failure.id`, because Azure's mana driver
        // may report the error against the wrong request.
        if let Some(shape) = round.and_then(Round::shape).filter(|_| !is_network) {
            return SetupError::Shape { shape, is_garbled: false };
        }
        let feature = match failure.id {
            READ => "RDMA reads (IBV_WR_RDMA_READ)",
            WRITE if round.is_some_and(|round| round.wakes) => {
                "wake-ups (IBV_WR_RDMA_WRITE_WITH_IMM, or IBV_WR_SEND on iWARP)"
            }
            _ => "RDMA writes (IBV_WR_RDMA_WRITE)",
        };
        SetupError::Probe { feature, status }
    }

    /// No two rounds or attempts have the same pattern, so stale bytes cannot pass for new ones.
    fn pattern(&self, round: &Round) -> Vec<u8> {
        let words = (0..).map(|index| mix(self.nonce, self.rounds.len() as u64, index));
        words.flat_map(u64::to_le_bytes).take(round.bytes).collect()
    }

    fn post(&self, end: &mut End) -> Result<(), SetupError> {
        let Some(round) = self.rounds.last() else { return Ok(()) };
        let pattern = self.pattern(round);
        let address = self.peer.address.wrapping_add(mailbox::PROBE as u64);
        let target = Remote { address, ..self.peer };
        let immediate = (round.wakes && !end.is_iwarp).then_some(PROBE_IMMEDIATE);

        let mut poster = Poster::new();
        let mut write = poster.begin();
        if round.is_inline {
            write.write_inline(WRITE, target, round.ranges().map(|it| &pattern[it]), immediate);
        } else {
            // Alternate the pieces between two memory regions, as the write of a real record does.
            let regions = [(&end.mailbox, mailbox::PATTERN), (&end.second_source, 0)];
            let place = |(index, range): (usize, Range<usize>)| {
                let (region, start) = regions[index % 2];
                region.memory().copy_in(start + range.start, &pattern[range.clone()]);
                region.source(start + range.start, range.len())
            };
            let sources: Vec<_> = round.ranges().enumerate().map(place).collect();
            write.write(WRITE, target, &sources, immediate);
        }
        if round.wakes && end.is_iwarp {
            write.send(WRITE, end.mailbox.source(mailbox::PATTERN, PROBE_SEND_BYTES));
        }
        // A link cannot sleep without notifications, so the setup fails if we can't arm the queue.
        end.queue.arm(Notify::All)?;
        let unsupported = |shape| SetupError::Shape { shape, is_garbled: false };
        let refused = |failure| round.shape().map_or(SetupError::Post(failure), unsupported);
        end.pair.post(write).map_err(refused)?;

        let mut read = poster.begin();
        read.read(READ, target, end.mailbox.sink(mailbox::READ_BACK, round.bytes));
        read.signal_last();
        // The mana driver rejects the read if the write has already failed, so we handle this error
        // like a rejected write.
        end.pair.post(read).map_err(refused)
    }
}
