//! Whose turn it is: after large work, the commands that its sender has in flight are postponed.
//!
//! The front end lets a user wait in proportion to the time of its large commands, by its own clock
//! (`server/resp/src/shares.rs`). That alone is too late for a user with many connections. The cost
//! of a command is known only afterwards, and by then a hundred others of that user may be on their
//! way to the log, ahead of everybody else's.
//!
//! So each command names its *payer*, and the payer's *turn* as the sender knows it. The store ends
//! a turn when the payer's large commands have taken [`TURN_WORK`]. A command of another turn has
//! no effect, and its reply is [`Token::Postponed`](crate::Token::Postponed). The front end sends
//! it again when its payer has waited.
//!
//! All commands of a request have the same payer and turn, and nothing runs between them. Only a
//! command that is executed can end a turn. So behind a postponed command all others of its request
//! are postponed, too, and a pipeline keeps its order.
//!
//! # Why turns are replicated, and time is not
//!
//! Whether a command is executed must be the same on all replicas, so it can only depend on the
//! count of work. But that count can be off by a factor of several. The wait, which decides the
//! share, therefore follows the measured time.

use super::budget::{LARGE_WORK, TURN_WORK};
use std::sync::Arc;

/// Payers share this many slots, so that their number costs no memory. A slot belongs to the payer
/// of the last large command in it, and postpones no other. Otherwise a client could choose a
/// victim's slot, and end its turns.
pub const TURN_SLOTS: usize = 1024;

/// Who is charged for a command: a user or a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payer {
    /// Any number that the front ends of all replicas derive from the user or the connection.
    pub id: u32,
    /// Its turn. It counts up, and wraps around.
    pub turn: u8,
}

impl Payer {
    /// The index of its turn, below [`TURN_SLOTS`].
    pub fn slot(self) -> usize {
        self.id as usize % TURN_SLOTS
    }
}

/// [`TURN_WORK`] in the unit of [`Turn::work_us`].
const TURN_US: u64 = TURN_WORK / 1_000;
const _: () = assert!(TURN_US <= u16::MAX as u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Turn {
    /// The ID of its payer.
    owner: u32,
    number: u8,
    /// The work of the large commands in this turn in microseconds, below [`TURN_WORK`].
    work_us: u16,
}

/// The turns of all payers. A clone shares them.
#[derive(Clone, Debug)]
pub(crate) struct Turns(Arc<[Turn; TURN_SLOTS]>);

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new([Turn::default(); TURN_SLOTS]))
    }
}

impl Turns {
    /// The number of the turn in the slot of `payer`.
    #[inline]
    pub(crate) fn of(&self, payer: Payer) -> u8 {
        self.0[payer.slot()].number
    }

    /// The turn that the commands of `payer` need, if they have another one.
    #[inline]
    pub(crate) fn missed(&self, payer: Payer) -> Option<u8> {
        let turn = self.0[payer.slot()];
        (turn.owner == payer.id && turn.number != payer.turn).then_some(turn.number)
    }

    /// Charges the work of a command. Returns the payer with its present turn.
    #[inline]
    pub(crate) fn charge(&mut self, payer: Payer, work: u64) -> Payer {
        if work < LARGE_WORK {
            return payer;
        }
        let turn = &mut Arc::make_mut(&mut self.0)[payer.slot()];
        let earlier_us = if turn.owner == payer.id { turn.work_us } else { 0 };
        let (number, work_us) = match work / 1_000 + u64::from(earlier_us) {
            total @ ..TURN_US => (payer.turn, total as u16),
            _ => (payer.turn.wrapping_add(1), 0),
        };
        *turn = Turn { owner: payer.id, number, work_us };
        Payer { turn: number, ..payer }
    }

    /// The turns that were ever used, each as one number for a checkpoint.
    pub(crate) fn export(&self) -> Vec<u64> {
        let word = |turn: &Turn| {
            u64::from(turn.owner) << 24 | u64::from(turn.number) << 16 | u64::from(turn.work_us)
        };
        self.0.iter().map(word).filter(|word| *word != 0).collect()
    }

    /// Restores a turn from a number of [`Turns::export`]. `None` if the number is out of range.
    pub(crate) fn import(&mut self, word: u64) -> Option<()> {
        let owner = u32::try_from(word >> 24).ok()?;
        let turn = Turn { owner, number: (word >> 16) as u8, work_us: word as u16 };
        Arc::make_mut(&mut self.0)[Payer { id: owner, turn: 0 }.slot()] = turn;
        Some(())
    }
}
