//! What each application version means for the commands that exist in all of them.
//!
//! A log must replay to the results that it had when it was written, and a new release must behave
//! like the old one until its version is activated. A command whose result has changed therefore
//! keeps both behaviours, and chooses between them with a [`Dialect`]. `tests/dialects.rs` shows
//! every difference.

use crate::number::parse_double;

/// The behaviour of one application version. Each differs from the one before it as described.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dialect {
    /// Application version 1, which mostly follows Redis 7.0.
    Original,
    /// Application version 2, which follows Valkey 9.1 where that differs.
    Valkey,
    /// Application version 3. An edit of a string is no longer charged for a copy, and the error
    /// for a string that grows too long states the limit.
    InPlaceEdits,
    /// Application version 4. A score that is too small for a double is rejected, a large sorted
    /// set keeps a score of -0, and the reply to a script says whether it has changed nothing.
    ExactScores,
}

impl Dialect {
    pub(crate) fn of(version: u32) -> Self {
        match version {
            ..2 => Self::Original,
            2 => Self::Valkey,
            3 => Self::InPlaceEdits,
            _ => Self::ExactScores,
        }
    }

    /// The score that a sorted set in Valkey's large form holds for `score`.
    pub(crate) fn stored_score(self, score: f64) -> f64 {
        // The addition turns -0 into 0.
        if self < Self::ExactScores { score + 0.0 } else { score }
    }

    /// Parses a score or a weight.
    pub(crate) fn parse_score(self, text: &[u8]) -> Option<f64> {
        let mut mantissa = text.iter().take_while(|byte| !b"eE".contains(byte));
        let score = parse_double(text)?;
        let has_underflowed = score == 0.0 && mantissa.any(|byte| (b'1'..=b'9').contains(byte));
        (self < Self::ExactScores || !has_underflowed).then_some(score)
    }

    pub(crate) fn is_valkey(self) -> bool {
        self >= Self::Valkey
    }
}
