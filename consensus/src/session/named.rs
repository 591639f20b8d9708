//! Named sessions, which the state machine can see (rules S19 to S22).
//!
//! They are rows of the same table as all other sessions. A name adds three things: the session
//! never skips a command, it ends an earlier session of the same name, and it has a time to live.

use super::clock::Outage;
use super::{Session, SessionTable};
use crate::batch::{EndSession, OpenNamed};
use crate::{PROTOCOL_KEPT_NAMES, PROTOCOL_ONE_GRACE, Slot};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Bound;
use core::time::Duration;

/// The maximum number of named sessions. None is ever evicted, so further ones are refused.
pub const NAMED_SESSIONS_MAX: usize = 65_536;
/// The maximum length of the name that a client gives its session.
pub const NAME_BYTES_MAX: usize = 256;
/// The shortest time to live that a client may ask for.
pub const TTL_MIN: Duration = Duration::from_millis(50);

/// A named session, as the state machine sees it. Clones are cheap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionInfo(Arc<Identity>);

#[derive(PartialEq, Eq, Debug)]
struct Identity {
    id: u64,
    name: Arc<str>,
    principal: Option<Box<str>>,
}

impl SessionInfo {
    /// Makes up a session, for a unit test.
    #[must_use]
    pub fn new(id: u64, name: &str, principal: Option<&str>) -> Self {
        Self(Arc::new(Identity { id, name: name.into(), principal: principal.map(Box::from) }))
    }

    /// A number that is higher than that of every earlier session, so it can serve as a fencing
    /// token. It follows replicated time, and therefore also grows across a restore.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// The name that the client has chosen. A client can choose any name, except that of another
    /// [principal](Self::principal)'s open session, or of one that the state machine keeps.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Who has opened the session, according to its verified TLS certificate: the most specific
    /// common name, or else the SPIFFE ID or the only DNS name or URI. `None` if the client had no
    /// certificate. One without a clear name cannot open a session.
    #[must_use]
    pub fn principal(&self) -> Option<&str> {
        self.0.principal.as_deref()
    }
}

/// Why a named session has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Ended {
    /// Its client has closed it, on request or because one of its commands failed.
    Closed = 1,
    /// It was not renewed within its time to live.
    Expired = 2,
    /// Another session of the same name was opened.
    Fenced = 3,
    /// The state machine or an operator has ended it.
    Revoked = 4,
    /// The state has moved to a new cluster, through a restore or a recovery.
    NewCluster = 5,
    /// It was never opened, because the cluster had too many named sessions.
    TooMany = 6,
}

impl Ended {
    /// The inverse of `as u8`.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        use Ended::{Closed, Expired, Fenced, NewCluster, Revoked, TooMany};
        [Closed, Expired, Fenced, Revoked, NewCluster, TooMany]
            .into_iter()
            .find(|it| *it as u8 == code)
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("it was closed, or one of its commands failed"),
            Self::Expired => f.write_str("it was not renewed within its time to live"),
            Self::Fenced => f.write_str("another session of the same name was opened"),
            Self::Revoked => {
                f.write_str("the state machine or an operator ended it, or a command was refused")
            }
            Self::NewCluster => f.write_str("the cluster was restored or recovered"),
            Self::TooMany => {
                write!(f, "the cluster has its limit of {NAMED_SESSIONS_MAX} sessions")
            }
        }
    }
}

/// An open named session, as an operator sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct OpenSession {
    /// See [`SessionInfo::id`].
    pub id: u64,
    /// See [`SessionInfo::name`].
    pub name: String,
    /// See [`SessionInfo::principal`].
    pub principal: Option<String>,
    /// Whether the state machine keeps it, so that it has no client.
    pub is_kept: bool,
    /// Its time to live.
    pub ttl_ms: u64,
    /// The replicated time of its last command or renewal.
    pub renewed_at_ms: u64,
}

/// What the state machine has to be told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionChange {
    /// The session was opened.
    Opened(SessionInfo),
    /// The session has ended.
    Ended(SessionInfo, Ended),
}

/// What a name adds to an open session.
#[derive(Clone, Debug)]
pub(super) struct Named {
    pub(super) info: SessionInfo,
    pub(super) ttl_ms: u64,
    /// By [`Names::clock_ms`].
    pub(super) deadline_ms: u64,
    /// See [`OpenNamed::after`].
    pub(super) after: Slot,
    /// Whether the state machine has opened it. Such a session has no client and no commands.
    pub(super) is_held: bool,
    /// Whether an outage has moved its deadline since its last renewal.
    pub(super) is_in_grace: bool,
}

/// The clock of the named sessions, and indexes into the table.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    pub(super) clock_ms: u64,
    pub(super) last_id: u64,
    by_name: BTreeMap<Arc<str>, u64>,
    pub(super) by_deadline: BTreeSet<(u64, u64)>,
    pub(super) by_ttl: BTreeSet<(u64, u64)>,
    pub(super) outage: Option<Outage>,
    /// Empty between two slots.
    changes: VecDeque<SessionChange>,
}

impl Names {
    pub(super) fn insert(&mut self, number: u64, named: &Named) {
        self.by_name.insert(Arc::clone(&named.info.0.name), number);
        self.by_deadline.insert((named.deadline_ms, number));
        self.by_ttl.insert((named.ttl_ms, number));
    }

    fn remove(&mut self, number: u64, named: &Named) {
        self.by_name.remove(named.info.name());
        self.by_deadline.remove(&(named.deadline_ms, number));
        self.by_ttl.remove(&(named.ttl_ms, number));
    }

    pub(super) fn on_ended(&mut self, number: u64, named: Named, why: Ended) {
        self.remove(number, &named);
        self.changes.push_back(SessionChange::Ended(named.info, why));
    }
}

impl SessionTable {
    /// The open named session that `number` refers to.
    #[inline]
    #[must_use]
    pub fn info(&self, number: u64) -> Option<&SessionInfo> {
        if self.names.by_name.is_empty() {
            return None;
        }
        Some(&self.get(number)?.named.as_ref()?.info)
    }

    /// Why the named session `number` has ended, for as long as the table remembers it.
    #[must_use]
    pub fn ended(&self, number: u64) -> Option<Ended> {
        self.sessions.get(&number)?.ended
    }

    /// Whether [`SessionTable::next_change`] or [`SessionTable::expire_named`] may have work.
    #[inline]
    #[must_use]
    pub fn has_named(&self) -> bool {
        !self.names.by_name.is_empty() || !self.names.changes.is_empty()
    }

    /// Takes the oldest change that the state machine has not been told of.
    pub fn next_change(&mut self) -> Option<SessionChange> {
        self.names.changes.pop_front()
    }

    /// The number of open named sessions.
    #[must_use]
    pub fn named_count(&self) -> usize {
        self.names.by_name.len()
    }

    /// The open named sessions in the order of their names, starting after `after`.
    pub fn list_named(&self, after: &str) -> impl Iterator<Item = OpenSession> {
        let names = self.names.by_name.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        names.filter_map(|(name, number)| {
            let session = self.sessions.get(number)?;
            let Named { ref info, ttl_ms, is_held, .. } = **session.named.as_ref()?;
            let (id, principal) = (info.id(), info.principal().map(String::from));
            let (name, renewed_at_ms) = (String::from(&**name), session.last_used_ms);
            Some(OpenSession { id, name, principal, is_kept: is_held, ttl_ms, renewed_at_ms })
        })
    }

    /// Opens a client's session, and ends an earlier one of the same name (rule S19).
    pub fn open_named(&mut self, slot: Slot, open: &OpenNamed<'_>) {
        if open.session == 0 || self.sessions.contains_key(&open.session) {
            return self.renew(slot, open.session, 0);
        }
        let refusal = match self.named(open.name) {
            Some((_, earlier)) if earlier.is_held && self.protocol >= PROTOCOL_KEPT_NAMES => {
                Some(Ended::Fenced)
            }
            // This is a late copy from a process that has been replaced.
            Some((_, earlier)) if earlier.after > open.after => Some(Ended::Fenced),
            // The state machine only hears of a session after it has fenced, which is too late to
            // stop one client from ending another's session.
            Some((_, earlier)) if earlier.info.principal() != open.principal => Some(Ended::Fenced),
            Some((number, _)) => {
                self.close(number, Ended::Fenced);
                None
            }
            None => self.is_full_of_names().then_some(Ended::TooMany),
        };
        self.insert(open.session, Session::new(slot, self.now_ms, 0, 0));
        match refusal {
            None => self.name(open, false),
            Some(why) => self.refuse(open.session, why),
        }
    }

    /// Opens a session without a client, or renews it and sets its time to live (rule S22).
    pub fn hold(&mut self, slot: Slot, name: &str, ttl_ms: u64) {
        // A client that had the name first would otherwise decide when the lease ends.
        if let Some((number, named)) = self.named(name)
            && !named.is_held
            && self.protocol >= PROTOCOL_KEPT_NAMES
        {
            self.close(number, Ended::Fenced);
        }

        if let Some((number, _)) = self.named(name)
            && let Some(session) = self.sessions.get_mut(&number)
        {
            // A client paces its renewals by the time to live that it has chosen.
            let Some(named) = session.named.as_mut().filter(|it| it.is_held) else { return };
            session.last_used_ms = self.now_ms;
            if named.ttl_ms == ttl_ms {
                return self.names.renew(number, named);
            }
            self.names.remove(number, named);
            (named.ttl_ms, named.is_in_grace) = (ttl_ms, false);
            named.deadline_ms = self.names.clock_ms.saturating_add(ttl_ms);
            return self.names.insert(number, named);
        }
        if self.is_full_of_names() {
            let info = SessionInfo::new(self.next_id(), name, None);
            return self.names.changes.push_back(SessionChange::Ended(info, Ended::TooMany));
        }

        // Clients and replicas choose odd numbers.
        let mut numbers = (self.names.last_id + 1..).map(|id| id << 1);
        let Some(session) = numbers.find(|it| !self.sessions.contains_key(it)) else { return };
        self.insert(session, Session::new(slot, self.now_ms, 0, 0));
        self.name(&OpenNamed { session, ttl_ms, after: Slot::ZERO, name, principal: None }, true);
    }

    /// Ends the session `name`, if there is one (rule S22).
    pub fn revoke(&mut self, name: &str) {
        let Some((number, named)) = self.named(name) else { return };
        // If `session_opened` has not run for a client's session yet, the state machine is revoking
        // its predecessor of the same name.
        let is_new =
            |it: &SessionChange| matches!(it, SessionChange::Opened(it) if *it == named.info);
        if named.is_held || !self.names.changes.iter().any(is_new) {
            self.close(number, Ended::Revoked);
        }
    }

    /// Whether [`SessionTable::end_for_operator`] has any effect.
    #[must_use]
    pub fn obeys_operators(&self) -> bool {
        self.protocol >= PROTOCOL_ONE_GRACE
    }

    /// Ends a session, unless another has taken its name since.
    pub fn end_for_operator(&mut self, EndSession { id, name }: EndSession<'_>) {
        if let Some((number, named)) = self.named(name).filter(|_| self.obeys_operators())
            && named.info.id() == id
        {
            self.close(number, Ended::Revoked);
        }
    }

    /// Ends the sessions of the previous cluster's clients, which refuse to talk to this one.
    pub fn enter_new_cluster(&mut self) {
        let mut ending = Vec::from_iter(self.names.by_name.values().copied());
        ending.retain(|number| self.sessions[number].has_client());
        ending.sort_unstable();
        ending.into_iter().for_each(|number| self.close(number, Ended::NewCluster));
    }

    fn named(&self, name: &str) -> Option<(u64, &Named)> {
        let number = *self.names.by_name.get(name)?;
        Some((number, self.sessions.get(&number)?.named.as_deref()?))
    }

    fn is_full_of_names(&self) -> bool {
        self.names.by_name.len() >= NAMED_SESSIONS_MAX
    }

    fn next_id(&mut self) -> u64 {
        self.names.last_id = (self.names.last_id + 1).max(self.now_ms.saturating_mul(1_000));
        self.names.last_id
    }

    /// Gives a new row its name.
    fn name(&mut self, open: &OpenNamed<'_>, is_held: bool) {
        let info = SessionInfo::new(self.next_id(), open.name, open.principal);
        let deadline_ms = self.names.clock_ms.saturating_add(open.ttl_ms);
        let OpenNamed { ttl_ms, after, .. } = *open;
        let named = Named { info, ttl_ms, deadline_ms, after, is_held, is_in_grace: false };
        self.orders.evictable.remove(open.session);
        self.names.insert(open.session, &named);
        self.names.changes.push_back(SessionChange::Opened(named.info.clone()));
        if let Some(session) = self.sessions.get_mut(&open.session) {
            session.named = Some(Box::new(named));
        }
    }

    /// Closes a new row, which only remains to tell its client why.
    fn refuse(&mut self, number: u64, why: Ended) {
        if let Some(session) = self.sessions.get_mut(&number) {
            session.ended = Some(why);
        }
        self.close(number, why);
    }
}

#[cfg(test)]
mod tests;
