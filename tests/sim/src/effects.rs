//! The events and session requests of the simulator's own state machine, and its part in the
//! [journal](crate::journal).
//!
//! They depend only on the call, so they need no state and leave the checkpoints as they are.

use crate::journal::{Call, Method};
use crate::machine::Ledger;
use crate::random::{Random, mix};
use quorate_replica::{Context, Effects};
use std::time::Duration;

/// The topics, from the busiest to one that is quiet while many other events are dropped.
pub(crate) const TOPICS: [&str; 4] = ["busy", "time", "sessions", "quiet"];
/// The names for which clients compete.
pub(crate) const NAMES: [&str; 2] = ["east", "west"];
/// The names of sessions that the state machine keeps and ends. A client may fence the last one.
const KEPT_NAMES: [&str; 4] = ["lease 1", "lease 2", "lease 3", NAMES[0]];

/// Enters the calls of one state machine into the journal.
#[derive(Default)]
pub(crate) struct Effector {
    /// Whether the simulator's own state machine has effects in this run.
    pub(crate) is_active: bool,
    /// The slot of the last call, and the number of calls in it.
    cursor: (u64, usize),
    set_back_ms: u64,
    /// Whether `end_batch` is to keep a session.
    keeps_at_end: bool,
}

impl Effector {
    /// The next call begins a slot, which may be an earlier one.
    pub(crate) fn on_restored(&mut self) {
        *self = Self { is_active: self.is_active, ..Self::default() };
    }

    pub(crate) fn on_time_set_back(&mut self, by_ms: u64) {
        self.set_back_ms += by_ms;
    }

    /// Ends a call in which the application under test has had these `effects`. Sessions are only
    /// kept if it `may_keep` them, so that the cluster comes to rest after the faults.
    pub(crate) fn finish(
        &mut self,
        context: &Context,
        (method, mut effects): (Method, Effects),
        may_keep: bool,
        ledger: &mut Ledger,
    ) {
        let mut is_muted = false;
        if self.is_active {
            let (count, own) = Effects::observe(|| self.act(context, &method, may_keep));
            is_muted = own.events.len() < count;
            effects.events.extend(own.events);
            effects.sessions.extend(own.sessions);
        }

        let slot = context.slot.0;
        let index = if self.cursor.0 == slot { self.cursor.1 } else { 0 };
        self.cursor = (slot, index + 1);
        let set_back_ms = std::mem::take(&mut self.set_back_ms);
        let call = Call { method, time_ns: context.time_ns(), set_back_ms, effects, is_muted };
        if let Err(what) = ledger.journal.record(slot, index, call) {
            ledger.fail(what);
        }
    }

    /// Returns the number of events that it has emitted.
    fn act(&mut self, context: &Context, method: &Method, may_keep: bool) -> usize {
        let [busy, time, sessions, quiet] = TOPICS;
        let subject = match method {
            Method::Apply { number, .. } => u64::from(*number),
            Method::Opened(session) | Method::Ended(session, _) => session.id(),
            _ => context.time_ms,
        };
        let random = &mut Random::new(mix(subject) ^ context.slot.0);
        let keep = |random: &mut Random| {
            let ttl = Duration::from_millis(random.pick(&[30, 300]));
            context.keep_session(random.pick(&KEPT_NAMES), ttl);
        };

        let topics: &[&str] = match method {
            Method::Apply { session, .. } => {
                match (random.below(100), session) {
                    (0..3, _) if may_keep => keep(random),
                    (3, _) => self.keeps_at_end |= may_keep,
                    (4, _) => context.end_session(random.pick(&KEPT_NAMES)),
                    (5..8, Some(own)) if NAMES.contains(&own.name()) => {
                        context.end_session(own.name());
                    }
                    _ => {}
                }
                match random.below(40) {
                    0 => &[busy, quiet, busy],
                    1..5 => &[busy, sessions, busy],
                    5..20 => &[busy],
                    _ => &[],
                }
            }
            Method::Advance if random.percent(10) => &[time],
            Method::Opened(_) | Method::EnterNewCluster => &[sessions],
            Method::Ended(session, _) => {
                if session.principal().is_some() && random.percent(20) {
                    keep(random);
                }
                &[sessions, busy]
            }
            Method::EndBatch if std::mem::take(&mut self.keeps_at_end) => {
                keep(random);
                &[time]
            }
            Method::Advance | Method::EndBatch => &[],
        };
        for topic in topics {
            let mut payload = random.word().to_le_bytes().to_vec();
            payload.resize(random.pick(&[0, 8, 8, 8, 40, 300]), b'.');
            context.emit(topic, &payload);
        }
        topics.len()
    }
}
