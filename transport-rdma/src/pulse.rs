//! Detects when the peer's event loop is stuck.
//!
//! Each end counts its event loop iterations. It keeps this counter, called the pulse, in its
//! mailbox, a small piece of memory that the peer can access directly. While the connection is
//! idle, the peer reads that counter. A successful read shows that the device is responding, and a
//! changed value shows that the event loop is running.

/// The initial and maximum score. The scoring scheme and its bounds come from Mu (Aguilera et al.,
/// OSDI 2020, section 5.1).
const SCORE_MAX: u8 = 15;
/// The peer is considered stuck at this score.
const SCORE_STUCK: u8 = 2;

/// The pulses of both ends of a connection.
#[derive(Debug)]
pub(crate) struct Pulse {
    /// Iterations of the local event loop.
    turns: u64,
    /// The peer's iteration count, as last read.
    peer_turns: u64,
    /// Increases when the peer's pulse has advanced between two reads, and decreases otherwise.
    score: u8,
}

impl Pulse {
    pub(crate) const fn new() -> Self {
        Self { turns: 0, peer_turns: 0, score: SCORE_MAX }
    }

    /// Counts one iteration of the local event loop and returns the total.
    pub(crate) const fn advance(&mut self) -> u64 {
        self.turns += 1;
        self.turns
    }

    pub(crate) fn on_peer_pulse(&mut self, turns: u64) {
        let advanced = turns != self.peer_turns;
        self.peer_turns = turns;
        self.score = if advanced { SCORE_MAX.min(self.score + 1) } else { self.score - 1 };
    }

    pub(crate) const fn peer_is_stuck(&self) -> bool {
        self.score <= SCORE_STUCK
    }
}
