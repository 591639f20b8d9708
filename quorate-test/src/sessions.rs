//! [`Sessions`] stands in for the cluster's session table while a history is recorded.
//!
//! The real table needs a timestamp several times per time to live, which a history that leaps over
//! days cannot afford. The simulated cluster runs the real one.

use crate::Rng;
use crate::history::Call;
use crate::host::hash;
use quorate::session::{Ended, SessionInfo, SessionRequest};
use std::collections::{BTreeMap, VecDeque};

/// One in this many commands comes from outside a session.
const OUTSIDE_EVERY: u8 = 10;
/// Mean numbers of slots between two events in the life of a client.
const EVENT_EVERY: [u16; 3] = [4, 10, 40];

/// The open sessions, and the changes that the state machine has not been told of.
pub(crate) struct Sessions<'a> {
    /// The names that clients use.
    names: &'a [String],
    open: BTreeMap<String, Open>,
    changes: VecDeque<Call>,
    last_id: u64,
    event_every: u16,
    random: Rng,
}

struct Open {
    info: SessionInfo,
    /// When it expires. `None` while it has a client that is alive.
    deadline_ms: Option<u64>,
    /// Whether the state machine has opened it.
    is_kept: bool,
}

impl<'a> Sessions<'a> {
    pub(crate) fn new(names: &'a [String], seed: u64) -> Self {
        let mut random = Rng::with_seed(hash((seed, "sessions")));
        let event_every = EVENT_EVERY[random.usize(..EVENT_EVERY.len())];
        let (open, changes) = Default::default();
        Self { names, open, changes, last_id: 0, event_every, random }
    }

    pub(crate) fn open(&self) -> Vec<SessionInfo> {
        self.open.values().map(|open| open.info.clone()).collect()
    }

    /// Chooses the session that sends the next command.
    pub(crate) fn draw_sender(&mut self) -> Option<SessionInfo> {
        let alive: Vec<_> = self.open.values().filter(|it| it.deadline_ms.is_none()).collect();
        let sender = self.random.choice(alive)?;
        (self.random.u8(..OUTSIDE_EVERY) > 0).then(|| sender.info.clone())
    }

    /// Lets a client open its session, close it, die, or be replaced by another process.
    pub(crate) fn step_clients(&mut self, time_ms: u64) {
        let Some(name) = self.random.choice(self.names) else { return };
        let is_eventful = self.random.u16(..self.event_every) == 0;
        match (self.open.get_mut(name), self.random.u8(..3)) {
            (Some(open), _) if open.is_kept || !is_eventful => {}
            (Some(Open { deadline_ms: None, .. }), 0) => self.end(name, Ended::Closed),
            (Some(Open { deadline_ms: deadline @ None, .. }), 1) => {
                *deadline = Some(time_ms + self.random.u64(..100));
            }
            _ => {
                self.end(name, Ended::Fenced);
                let principal = self.random.bool().then_some(&**name);
                self.begin(name, principal, time_ms, None);
            }
        }
    }

    /// Carries out the state machine's requests.
    pub(crate) fn grant(&mut self, requests: &[SessionRequest], time_ms: u64) {
        for request in requests {
            match request {
                SessionRequest::End { name } if self.is_unannounced(name) => {}
                SessionRequest::End { name } => self.end(name, Ended::Revoked),
                SessionRequest::Keep { name, ttl } => {
                    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
                    let end_ms = time_ms.saturating_add(ttl_ms);
                    match self.open.get_mut(name) {
                        Some(open) if open.is_kept => open.deadline_ms = Some(end_ms),
                        _ => {
                            self.end(name, Ended::Fenced);
                            self.begin(name, None, time_ms, Some(end_ms));
                        }
                    }
                }
            }
        }
    }

    /// Whether `name` is a client's session that the state machine has not heard of yet.
    fn is_unannounced(&self, name: &str) -> bool {
        let Some(Open { info, deadline_ms: None, .. }) = self.open.get(name) else { return false };
        self.changes.iter().any(|call| matches!(call, Call::Opened(it) if it == info))
    }

    pub(crate) fn expire(&mut self, time_ms: u64) {
        let is_due = |_: &String, it: &mut Open| it.deadline_ms.is_some_and(|at| at <= time_ms);
        let expired = self.open.extract_if(.., is_due);
        self.changes.extend(expired.map(|(_, open)| Call::Ended(open.info, Ended::Expired)));
    }

    /// Takes the next callback that is due.
    pub(crate) fn next_change(&mut self) -> Option<Call> {
        self.changes.pop_front()
    }

    fn begin(&mut self, name: &str, principal: Option<&str>, at_ms: u64, deadline_ms: Option<u64>) {
        self.last_id = (self.last_id + 1).max(at_ms * 1_000);
        let info = SessionInfo::new(self.last_id, name, principal);
        self.changes.push_back(Call::Opened(info.clone()));
        self.open.insert(name.into(), Open { info, deadline_ms, is_kept: deadline_ms.is_some() });
    }

    fn end(&mut self, name: &str, why: Ended) {
        self.changes.extend(self.open.remove(name).map(|open| Call::Ended(open.info, why)));
    }
}
