//! The journal holds every call to the state machine with its time, session and effects, as the
//! first replica made it. All other replicas must make the same calls.
//!
//! Each new call is checked against the rules for named sessions (S19 to S22). Subscribers are
//! checked against the journal's events.

use crate::coverage::{Coverage, Scenario};
use crate::effects::NAMES;
use bytes::{Bytes, BytesMut};
use quorate_consensus::Ballot;
use quorate_consensus::batch::put_item;
use quorate_consensus::session::{Ended, SessionInfo};
use quorate_replica::{Effects, SessionRequest};
use std::collections::BTreeMap;

/// What elections and outages can add to a time to live, in all (rule S21).
const GRACE_MS: u64 = 3_000;
/// How long a dead client's last renewals may be under way between the replicas.
const TRANSIT_MS: u64 = 500;
/// The most that an event adds to its topic and payload in a replica's store.
const EVENT_OVERHEAD_BYTES: usize = 128;

/// A method of the state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Method {
    Advance,
    Apply { number: u32, session: Option<SessionInfo> },
    Opened(SessionInfo),
    Ended(SessionInfo, Ended),
    EnterNewCluster,
    EndBatch,
}

#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Call {
    pub(crate) method: Method,
    pub(crate) time_ns: u64,
    /// How far time was set back since the previous call.
    pub(crate) set_back_ms: u64,
    pub(crate) effects: Effects,
    /// Whether the replica has dropped events of this call.
    pub(crate) is_muted: bool,
}

/// An event's slot, and the number of events before it in that slot.
pub(crate) type Place = (u64, u32);

#[derive(Debug)]
struct OpenSession {
    info: SessionInfo,
    slot: u64,
    has_client: bool,
    /// Whether the state machine has asked for it in the slot that opened it.
    is_kept: bool,
    ttl_ms: u64,
    /// The most time that may count against it. Renewals are invisible here, and only lower that.
    silent_ms: u64,
    /// The most time that it has left, if nobody can renew it unseen.
    left_ms: Option<u64>,
    applied: usize,
    /// Whether one of its own commands has ended it.
    is_revoked: bool,
    has_seen_outage: bool,
}

/// What the journal knows from outside the state machines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expected {
    /// The time to live that clients ask for.
    pub(crate) ttl_ms: u64,
    /// Whether the cluster begins with a protocol version that has no events.
    pub(crate) begins_old: bool,
    /// By number: the session in which a command was sent, and the number of commands before it.
    pub(crate) sent: BTreeMap<u32, (SessionInfo, usize)>,
}

#[derive(Debug, Default)]
pub(crate) struct Journal {
    pub(crate) expected: Expected,
    slots: BTreeMap<u64, Vec<Call>>,
    time_ns: u64,
    /// By slot: its time, as if time had never been set back.
    elapsed_ms: BTreeMap<u64, u64>,
    topics: BTreeMap<String, Vec<(Place, Bytes)>>,
    last_place: Option<Place>,
    open: BTreeMap<String, OpenSession>,
    last_id: u64,
    /// By session ID: why it has ended.
    pub(crate) ends: BTreeMap<u64, Ended>,
    /// The slot, the time to live and the longest silence of each expired session.
    expiries: Vec<(u64, u64, u64)>,
    /// By leadership: two slots between which its barrier lies.
    pub(crate) barriers: BTreeMap<Ballot, (u64, u64)>,
    pub(crate) coverage: Coverage,
}

impl Journal {
    /// The journal of a new cluster that continues this one after the slot `kept`.
    pub(crate) fn inherited_through(&self, kept: u64) -> Self {
        let mut new = Self { expected: self.expected.clone(), ..Self::default() };
        for (slot, calls) in self.slots.range(..=kept) {
            for (index, call) in calls.iter().enumerate() {
                // A violation has been reported when the call was first made.
                let _ = new.record(*slot, index, call.clone());
            }
        }
        new
    }

    /// Adds the call with this `index` in `slot`, or compares it with another replica's.
    pub(crate) fn record(&mut self, slot: u64, index: usize, call: Call) -> Result<(), String> {
        if let Some(first) = self.slots.get(&slot).and_then(|calls| calls.get(index)) {
            if *first == call {
                return Ok(());
            }
            return Err(format!(
                "F1: slot {slot}: not deterministic: one replica had {first:?}, another {call:?}"
            ));
        }
        if self.slots.last_key_value().is_some_and(|(last, _)| *last > slot) {
            return Err(format!("F1: slot {slot}: only one replica had {call:?}"));
        }

        let checked = self.check(slot, &call);
        self.slots.entry(slot).or_default().push(call);
        checked.map_err(|what| format!("{what}, in slot {slot}"))
    }

    fn check(&mut self, slot: u64, call: &Call) -> Result<(), String> {
        self.pass_time(slot, call)?;
        if let Some(Method::Ended(fenced, Ended::Fenced)) =
            self.calls(slot).last().map(|it| &it.method)
            && !matches!(&call.method, Method::Opened(new) if new.name() == fenced.name())
        {
            return Err(format!("S19: nothing has fenced {fenced:?}"));
        }
        match &call.method {
            Method::Apply { number, session } => self.on_command(*number, session.as_ref())?,
            Method::Opened(session) => self.on_opened(slot, session)?,
            Method::Ended(session, why) => self.on_ended(slot, session, *why)?,
            Method::EndBatch if self.enters_new_cluster(slot) => {
                if let Some(old) = self.open.values().find(|it| it.has_client && it.slot < slot) {
                    return Err(format!("S22: {:?} outlives its cluster", old.info));
                }
            }
            Method::Advance | Method::EnterNewCluster | Method::EndBatch => {}
        }
        call.effects.sessions.iter().for_each(|request| self.on_request(slot, call, request));
        self.add_events(slot, call)
    }

    fn calls(&self, slot: u64) -> &[Call] {
        self.slots.get(&slot).map_or(&[], Vec::as_slice)
    }

    fn requests(&self, slot: u64) -> impl DoubleEndedIterator<Item = &SessionRequest> {
        self.calls(slot).iter().flat_map(|call| &call.effects.sessions)
    }

    fn enters_new_cluster(&self, slot: u64) -> bool {
        self.calls(slot).iter().any(|call| call.method == Method::EnterNewCluster)
    }

    fn pass_time(&mut self, slot: u64, call: &Call) -> Result<(), String> {
        let before_ns = self.time_ns.saturating_sub(call.set_back_ms.saturating_mul(1_000_000));
        if call.time_ns < before_ns {
            return Err(format!("T2: time goes back from {before_ns} to {} ns", call.time_ns));
        }
        self.time_ns = call.time_ns;

        let step_ms = call.time_ns / 1_000_000 - before_ns / 1_000_000;
        let elapsed_ms = self.elapsed_ms.last_key_value().map_or(0, |(_, ms)| *ms);
        self.elapsed_ms.insert(slot, elapsed_ms + step_ms);
        let shortest_ms = self.open.values().map(|session| session.ttl_ms).min().unwrap_or(0);
        for session in self.open.values_mut() {
            session.silent_ms += step_ms;
            if session.left_ms == Some(0) && step_ms > 0 {
                return Err(format!("S21: {session:?} outlasts its grace period"));
            }
            // Even a long step counts for two ticks.
            let counted_ms = step_ms.min(2 * (shortest_ms / 8).clamp(5, 250));
            session.left_ms = session.left_ms.map(|left_ms| left_ms.saturating_sub(counted_ms));
            if step_ms > session.ttl_ms && session.has_client {
                session.has_seen_outage = true;
                self.coverage.inject(Scenario::OutageDuringSession);
            }
        }
        Ok(())
    }

    fn on_command(&mut self, number: u32, session: Option<&SessionInfo>) -> Result<(), String> {
        let sent = self.expected.sent.get(&number);
        if session != sent.map(|(session, _)| session) {
            return Err(format!("S19: command {number} of {sent:?} is applied for {session:?}"));
        }
        let Some((session, before)) = sent else { return Ok(()) };
        let open = self.open.get_mut(session.name());
        let Some(open) = open.filter(|it| it.info == *session && !it.is_revoked) else {
            return Err(format!("S20: command {number} is applied, but {session:?} is not open"));
        };
        if open.applied != *before {
            return Err(format!(
                "S20: command {number} was sent after {before} others of {session:?}, and is \
                 applied after {}",
                open.applied
            ));
        }
        (open.applied, open.silent_ms, open.left_ms) = (before + 1, 0, None);
        if std::mem::take(&mut open.has_seen_outage) {
            self.coverage.observe(Scenario::OutageDuringSession);
        }
        Ok(())
    }

    fn on_opened(&mut self, slot: u64, info: &SessionInfo) -> Result<(), String> {
        if info.id() <= std::mem::replace(&mut self.last_id, info.id()) {
            return Err(format!("S19: the ID of {info:?} is not the highest so far"));
        }
        // If a client opens the name in the same slot, we cannot tell which of the two this is.
        let kept_ms = self.requests(slot).rev().find_map(|request| match request {
            SessionRequest::Keep { name, ttl } if name == info.name() => Some(ttl.as_millis()),
            _ => None,
        });
        let mut ttl_ms = kept_ms.map_or(self.expected.ttl_ms, saturate);
        if NAMES.contains(&info.name()) {
            ttl_ms = ttl_ms.min(self.expected.ttl_ms);
        }
        let session = OpenSession {
            info: info.clone(),
            slot,
            has_client: kept_ms.is_none(),
            is_kept: kept_ms.is_some(),
            ttl_ms,
            silent_ms: 0,
            left_ms: None,
            applied: 0,
            is_revoked: false,
            has_seen_outage: false,
        };
        match self.open.insert(info.name().into(), session) {
            Some(other) => Err(format!("S19: {info:?} is open along with {:?}", other.info)),
            None => Ok(()),
        }
    }

    fn on_ended(&mut self, slot: u64, info: &SessionInfo, why: Ended) -> Result<(), String> {
        let Some(session) = self.open.remove(info.name()).filter(|it| it.info == *info) else {
            return Err(format!("S19: {info:?} ends ({why:?}), but is not open"));
        };
        self.ends.insert(info.id(), why);
        let is_true = match why {
            Ended::Expired => {
                self.expiries.push((slot, session.ttl_ms, session.silent_ms));
                self.coverage.observe(match session.has_client {
                    true => Scenario::ClientDies,
                    false => Scenario::KeptSession,
                });
                session.silent_ms >= session.ttl_ms
            }
            Ended::Revoked => self
                .requests(slot)
                .any(|it| *it == SessionRequest::End { name: info.name().into() }),
            Ended::NewCluster => self.enters_new_cluster(slot),
            Ended::Fenced => {
                self.coverage.inject_and_observe(Scenario::SessionFenced);
                true
            }
            Ended::Closed => session.has_client || session.is_kept,
            _ => false,
        };
        if is_true { Ok(()) } else { Err(format!("S21: {session:?} ends without cause ({why:?})")) }
    }

    fn on_request(&mut self, slot: u64, call: &Call, request: &SessionRequest) {
        match request {
            SessionRequest::Keep { name, ttl } => {
                self.coverage.inject(Scenario::KeptSession);
                // After the commands, a session may have expired without its callback so far.
                let is_late = matches!(call.method, Method::Opened(_) | Method::Ended(..));
                let session = self.open.get_mut(name).filter(|session| !session.has_client);
                let Some(session) = session else { return };
                let ttl_ms = saturate(ttl.as_millis());
                // It may also be a client's session, on which the request has no effect.
                if is_late && session.slot < slot || NAMES.contains(&name.as_str()) {
                    session.ttl_ms = session.ttl_ms.min(ttl_ms);
                } else {
                    (session.ttl_ms, session.silent_ms) = (ttl_ms, 0);
                }
                let is_exact = session.silent_ms == 0 && !NAMES.contains(&name.as_str());
                session.left_ms = is_exact.then(|| ttl_ms.saturating_add(GRACE_MS + 1));
            }
            SessionRequest::End { name } => {
                if let Method::Apply { session: Some(own), .. } = &call.method
                    && let Some(session) = self.open.get_mut(name)
                {
                    session.is_revoked |= session.info == *own;
                }
            }
        }
    }

    fn add_events(&mut self, slot: u64, call: &Call) -> Result<(), String> {
        if call.is_muted && (!self.expected.begins_old || self.last_place.is_some()) {
            return Err("V9: events are dropped, although the protocol has them".into());
        }
        if call.is_muted {
            self.coverage.inject(Scenario::ProtocolUpgrade);
        }
        for (topic, payload) in &call.effects.events {
            if self.expected.begins_old && self.last_place.is_none() {
                self.coverage.observe(Scenario::ProtocolUpgrade);
            }
            let index = self.last_place.filter(|last| last.0 == slot).map_or(0, |last| last.1 + 1);
            self.last_place = Some((slot, index));
            self.topics.entry(topic.clone()).or_default().push(((slot, index), payload.clone()));
        }
        Ok(())
    }

    /// Nothing that the client of `info` has sent is still on its way to a replica, or waiting
    /// there.
    pub(crate) fn on_deserted(&mut self, info: &SessionInfo) {
        if let Some(session) = self.open.get_mut(info.name()).filter(|it| it.info == *info) {
            session.left_ms = Some(self.expected.ttl_ms + GRACE_MS + TRANSIT_MS);
        }
    }

    /// Checks that the sessions have had time to reconnect after an election (rule S21).
    pub(crate) fn check_elections(&self) -> Result<(), String> {
        for (slot, ttl_ms, silent_ms) in &self.expiries {
            let earlier = self.barriers.iter().filter(|(_, (_, last))| last < slot);
            for (ballot, (first, _)) in earlier {
                let resumed_ms = self.elapsed_ms.range(*first..).next().map_or(0, |(_, ms)| *ms);
                let after_ms = self.elapsed_ms[slot] - resumed_ms;
                // One that was overdue by then may have had its grace period.
                if after_ms < GRACE_MS.min(*ttl_ms) && *silent_ms < after_ms + ttl_ms {
                    return Err(format!(
                        "S21: a session of {ttl_ms} ms expires in slot {slot}, {after_ms} ms after \
                         the election of {ballot}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// An open session. Those that the state machine has kept only count `with_kept`.
    pub(crate) fn any_open(&self, with_kept: bool) -> Option<&SessionInfo> {
        self.open.values().find(|it| with_kept || !it.is_kept).map(|it| &it.info)
    }

    pub(crate) fn events(&self, topic: &str) -> &[(Place, Bytes)] {
        self.topics.get(topic).map_or(&[], Vec::as_slice)
    }

    /// Whether there was an event in `slot` or before it.
    pub(crate) fn has_events_through(&self, slot: u64) -> bool {
        self.topics.values().any(|events| events[0].0.0 <= slot)
    }

    /// How much of the reply budget the events of a command in `slot` have used (rule S7).
    pub(crate) fn spent_by(&self, slot: u64, command: u32) -> usize {
        let is_own =
            |it: &&Call| matches!(it.method, Method::Apply { number, .. } if number == command);
        let mut items = BytesMut::new();
        for (topic, payload) in
            self.calls(slot).iter().filter(is_own).flat_map(|it| &it.effects.events)
        {
            put_item(&mut items, topic.as_bytes());
            put_item(&mut items, payload);
        }
        items.len()
    }

    /// The most that the events from `slot` on take in a replica's store.
    pub(crate) fn event_bytes_from(&self, slot: u64) -> usize {
        let calls = self.slots.range(slot..).flat_map(|(_, calls)| calls);
        let events = calls.flat_map(|call| &call.effects.events);
        events.map(|(topic, payload)| topic.len() + payload.len() + EVENT_OVERHEAD_BYTES).sum()
    }
}

fn saturate(ms: u128) -> u64 {
    u64::try_from(ms).unwrap_or(u64::MAX)
}
