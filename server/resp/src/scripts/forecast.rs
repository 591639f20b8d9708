//! Predicts which scripts will change nothing, and can therefore skip the log.
//!
//! Those are first tried as a read (see [`quorate_store::encode_trial`]). A wrong guess costs
//! either that read or a log entry, and never changes a result.

use quorate_store::frame::frames;
use quorate_store::{Command, Script, Token};
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// A run that changes nothing adds 1 to a script's score, and any other run halves it. The score is
/// thus roughly the number of runs between two changes. One change wastes a whole trial, so a trial
/// needs this much for each script in it.
const SCORE_PER_SCRIPT: usize = 3;
/// Scripts whose hashes collide share a score.
const SCORES: usize = 4096;

/// The recent behaviour of the scripts that this replica's clients have called.
#[derive(Debug)]
pub(crate) struct Forecast(Box<[AtomicU8]>);

impl Default for Forecast {
    fn default() -> Self {
        Self((0..SCORES).map(|_| AtomicU8::new(u8::MAX)).collect())
    }
}

fn script_of(command: &[u8]) -> Option<Script<'_>> {
    match Command::decode_addressed(command) {
        Ok((_, Command::Eval(script))) => Some(script),
        _ => None,
    }
}

impl Forecast {
    fn score(&self, script: &Script<'_>) -> &AtomicU8 {
        let digits = script.sha.iter().take(3).filter_map(|digit| char::from(*digit).to_digit(16));
        &self.0[digits.fold(0, |index, digit| 16 * index + digit as usize)]
    }

    /// Whether none of the scripts among the framed `commands` is likely to change anything.
    pub(crate) fn expects_no_change(&self, commands: &[u8]) -> bool {
        let scripts = frames(commands).filter_map(script_of).filter(|it| !it.is_read_only);
        let mut lowest = u8::MAX;
        scripts.zip(1..).all(|(script, count)| {
            lowest = lowest.min(self.score(&script).load(Relaxed));
            lowest == u8::MAX || usize::from(lowest) >= count * SCORE_PER_SCRIPT
        })
    }

    /// Learns from the replies to the first of the framed `commands`.
    pub(crate) fn learn(&self, commands: &[u8], replies: &[u8], is_trial: bool) {
        for (command, mut reply) in frames(commands).zip(frames(replies)) {
            let Some(script) = script_of(command) else { continue };
            let has_changed = match Token::take(&mut reply) {
                Some(Token::Postponed) if !is_trial => return,
                Some(Token::Postponed) => true,
                token => !is_trial && token != Some(Token::Unchanged),
            };
            let (score, old) = (self.score(&script), self.score(&script).load(Relaxed));
            let new = if has_changed { old / 2 } else { old.saturating_add(1) };
            // A score that stays the same leaves the cache line shared between the threads.
            if new != old {
                score.store(new, Relaxed);
            }
        }
    }
}
