//! [`Session`], a client's handle on a named session.

use super::batch::{Batch, Quota};
use super::client::{Client, check_length};
use super::named_session::NamedRequest;
use super::options::nanos;
use super::queue::{Lane, Request};
use super::renewals::Certainty;
use quorate_consensus::session::{Ended, NAME_BYTES_MAX, TTL_MIN};
use quorate_consensus::{Nanos, Slot};
use quorate_replica::{Failure, Pending, Reason, Responder};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// A stream of commands that the state machine knows by name. Created by [`Client::open_session`].
///
/// **The commands that take effect are always the first ones that you proposed, without a gap.** So
/// you can send "cancel A" and "place B" without waiting in between, and B is never placed while A
/// stands. When a command fails, the session ends, and all later commands fail too.
///
/// `apply` sees the session as [`Context::session`](crate::Context::session), and
/// [`session_ended`](crate::StateMachine::session_ended) is called when it is closed, fenced or
/// expired. Elections and outages don't expire it. A command that is waiting during an outage still
/// times out, though, so use [`Session::with_timeout`] to wait longer.
///
/// Clones share the session. Dropping the last one closes it in the background.
#[derive(Clone, Debug)]
pub struct Session {
    /// This is dropped first, so that the client knows of the release when it closes.
    shared: Arc<Shared>,
    /// Has this clone's timeout.
    client: Client,
    id: u64,
    slot: Slot,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    key: u64,
    quota: Arc<Quota>,
    certainty: Certainty,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.client.push(Request::Named(self.key, NamedRequest::Release));
    }
}

impl Session {
    pub(super) fn open(client: Client, name: &str, ttl: Duration) -> Opening {
        let invalid = |text| Opening::failed(Reason::InvalidSession(text));
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return invalid(format!(
                "its name has {} bytes; use 1 to {NAME_BYTES_MAX}",
                name.len()
            ));
        }
        if ttl < TTL_MIN {
            return invalid(format!("its time to live is {ttl:?}; use at least {TTL_MIN:?}"));
        }

        let (key, certainty) = (client.new_key(), Certainty::default());
        let quota = Arc::default();
        let shared = Shared { client: client.clone(), key, quota, certainty: certainty.clone() };
        let (terms, ttl) = (client.terms, ttl.saturating_add(client.extra_ttl()));
        let session = Self { shared: Arc::new(shared), client, id: 0, slot: Slot::ZERO };
        let pending = session.ask(|reply| NamedRequest::Open {
            name: name.into(),
            ttl: nanos(ttl),
            terms,
            certainty,
            reply,
        });
        Opening { pending, session: Some(session), kind: PhantomData }
    }

    /// The [ID](crate::session::SessionInfo::id) that the state machine sees. It is higher than
    /// that of every earlier session, so other systems can use it to fence off a former holder of a
    /// lock.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// A slot shortly before the session was opened. Subscribe [after](crate::Position::after) it
    /// to get all events that its opening and its commands cause.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// Returns a clone whose commands use `timeout`.
    ///
    /// Without this, a command times out once the session has had no reply at all for the client's
    /// timeout, so waiting behind earlier commands never fails it.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { client: self.client.with_timeout(timeout), ..self.clone() }
    }

    /// Proposes a command after all earlier ones. The returned future resolves to its reply.
    ///
    /// It is never rejected as busy. If the session has 32,768 commands or 64 MiB outstanding, this
    /// call blocks until there is room. In async code, await [`Session::room`] first.
    ///
    /// Any failure ends the session, except for [`Reason::ReplyDropped`], which means that the
    /// command has taken effect.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        if let Err(reason) = check_length(command.len()) {
            return self.fail(reason);
        }
        let Shared { key, quota, .. } = &*self.shared;
        if !quota.has_room(0) && self.client.may_wait() {
            self.client.hand_back();
            quota.wait_for_room();
        }
        self.client.add(Lane::Session(*key), quota, Some(command))
    }

    /// Rejects the next command, and so ends the session.
    pub(crate) fn fail(&self, reason: Reason) -> Pending {
        let mut batch = Batch::new(self.client.terms, &self.shared.quota, 0);
        let pending = Pending::of_ticket(batch.add(None), None);
        self.client.push(Request::Named(self.shared.key, NamedRequest::Fail(batch, reason)));
        pending
    }

    /// See [`Client::for_application`].
    #[cfg(feature = "typed")]
    pub(crate) fn for_application(mut self, application: super::application::Identify) -> Self {
        self.client.terms.application = Some(application);
        self
    }

    /// Resolves when [`Session::propose`] would not block.
    #[must_use]
    pub fn room(&self) -> Pending<()> {
        self.shared.quota.room().with_waiter(self.client.waiter())
    }

    /// Resolves when the client learns that the session has ended, or stops renewing it.
    ///
    /// That takes up to a second. A client that cannot reach the cluster learns nothing, so the
    /// holder of a lock should await [`Session::in_doubt`] instead.
    #[must_use]
    pub fn ended(&self) -> Pending<Ended> {
        self.ask(NamedRequest::AwaitEnd)
    }

    /// The time before which the session cannot expire. Each confirmed renewal moves it, and it is
    /// in the past once the client knows that the session has ended.
    ///
    /// A session can still be fenced or revoked sooner. Your process can also pause right after
    /// this call, so have other systems check the [ID](Session::id).
    #[must_use]
    pub fn certain_until(&self) -> Instant {
        self.client.instant(self.certain_until_nanos())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn certain_until_nanos(&self) -> Nanos {
        self.shared.certainty.until()
    }

    /// Resolves once [`Session::certain_until`] has passed: before the session can expire, or when
    /// the client learns of its end. Stop acting as the holder of its locks then.
    ///
    /// The client keeps trying, and an outage expires no session. So this one may well be certain
    /// again later, and you can call this again.
    #[must_use]
    pub fn in_doubt(&self) -> Pending<()> {
        self.ask(NamedRequest::AwaitDoubt)
    }

    /// Ends the session after its outstanding commands. Resolves when the state machine has been
    /// told, after which none of the session's commands can take effect. Fails if a command has
    /// failed, or if the cluster does not confirm the end within the timeout.
    #[must_use]
    pub fn close(&self) -> Pending<()> {
        self.ask(NamedRequest::Close)
    }

    fn ask<T>(&self, request: impl FnOnce(Responder<T>) -> NamedRequest) -> Pending<T> {
        let (reply, pending) = Responder::of_value();
        self.client.push(Request::Named(self.shared.key, request(reply)));
        pending
    }
}

/// A session that is being opened. Await it, or call [`Opening::wait`] outside async code.
#[derive(Debug)]
pub struct Opening<S = Session> {
    pending: Pending<(u64, Slot)>,
    session: Option<Session>,
    kind: PhantomData<fn() -> S>,
}

impl<S: From<Session>> Opening<S> {
    pub(crate) fn failed(reason: Reason) -> Self {
        let pending = Pending::known(Err(Failure::Rejected(reason)));
        Self { pending, session: None, kind: PhantomData }
    }

    /// Resolves to another kind of handle instead.
    #[cfg(feature = "typed")]
    pub(crate) fn convert<T>(self) -> Opening<T> {
        Opening { pending: self.pending, session: self.session, kind: PhantomData }
    }

    /// Blocks the current thread until the session is open.
    ///
    /// # Errors
    /// After [`Failure::Unknown`], an earlier session of this name may have been ended all the
    /// same.
    ///
    /// # Panics
    /// Panics inside an async runtime, like all blocking calls.
    pub fn wait(self) -> Result<S, Failure> {
        finish(self.session, self.pending.wait()?)
    }
}

impl<S: From<Session>> Future for Opening<S> {
    type Output = Result<S, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let opened = ready!(Pin::new(&mut self.pending).poll(context))?;
        Poll::Ready(finish(self.session.take(), opened))
    }
}

fn finish<S: From<Session>>(
    session: Option<Session>,
    (id, slot): (u64, Slot),
) -> Result<S, Failure> {
    let session = session.ok_or(Failure::Unknown(Reason::Stopped))?;
    Ok(Session { id, slot, ..session }.into())
}
