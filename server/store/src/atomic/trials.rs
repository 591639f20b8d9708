//! Runs scripts as a read, for as long as they change nothing.
//!
//! Whether a script writes only shows when it runs. A replica that expects a batch of scripts to
//! change nothing therefore sends them as one linearizable query, a trial. It stops the first
//! script that does change something, and undoes that. The sender then submits this script and the
//! later commands as writes, and the leader runs them from their start.

use super::scripts::{Interpreter, Purpose};
use crate::formats::command::{Command, code, split_database};
use crate::formats::frame::{frames, put_bytes, put_framed};
use crate::formats::reply::Token;
use crate::limits::budget::TURN_WORK;
use crate::store::Store;
use bytes::{Bytes, BytesMut};
use std::time::Duration;

/// A trial ends once its replies are this long.
const REPLY_BYTES: usize = 4 << 20;

/// Encodes the framed query for a trial of `commands`, which are framed scripts and reads.
///
/// Its reply has a frame for at least the first command. That of a script that changes something is
/// [`Token::Postponed`], and is the last one.
pub fn encode_trial(commands: &[u8]) -> Bytes {
    let mut query = BytesMut::with_capacity(commands.len() + 8);
    put_framed(&mut query, |out| {
        out.extend_from_slice(&[code::TRIAL]);
        out.extend_from_slice(commands);
    });
    query.freeze()
}

/// Whether a query is for [`Store::run_trial`].
pub fn is_trial(query: &[u8]) -> bool {
    query.first() == Some(&code::TRIAL)
}

impl Store {
    /// Answers a query from [`encode_trial`], and returns its work. This leaves the store unchanged
    /// and records no events.
    pub fn run_trial(
        &mut self,
        now_ms: u64,
        query: &[u8],
        interpreter: &mut dyn Interpreter,
        reply: &mut BytesMut,
    ) -> Duration {
        let commands: Vec<&[u8]> = frames(query.get(1..).unwrap_or_default()).collect();
        self.prepare(&commands);
        let events = std::mem::take(&mut self.events);
        let savepoint = self.savepoint();
        // Scripts need a current time, but only the log may expire a key. Otherwise a later read
        // could see a key that a script has already missed.
        let before_expiry = self.next_deadline_ms().map_or(u64::MAX, |ms| ms - 1);
        self.set_time(now_ms.min(before_expiry).max(self.time_ms));

        let (start, mut work) = (reply.len(), Duration::ZERO);
        for (position, encoded) in commands.iter().enumerate() {
            let (database, command) = split_database(encoded);
            if let Ok(script @ Command::Eval(_)) = Command::decode(command) {
                let later = (position, &commands[position + 1..]);
                let ran = self.run_ahead((database, &script), later, Purpose::Trial, interpreter);
                work += Duration::from_nanos(ran.work);
                if ran.has_changed {
                    put_framed(reply, |out| Token::Postponed.encode(out));
                    break;
                }
                put_bytes(reply, &ran.output);
            } else {
                put_framed(reply, |out| work += self.query(now_ms, encoded, out));
            }
            if work >= Duration::from_nanos(TURN_WORK) || reply.len() - start >= REPLY_BYTES {
                break;
            }
        }

        interpreter.end_batch();
        self.roll_back(savepoint);
        self.events = events;
        work
    }
}
