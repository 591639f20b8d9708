//! Implements `Leadership`, whose commands take effect either during the leader's current term or
//! not at all (rule S11).
//!
//! # Why a leadership is a session
//!
//! It is not enough for a former leader to stop forwarding such a command. The command may already
//! be on its disk, and a later leader may adopt it from there, even after an intermediate leader
//! has executed other commands (rule P3). The replicated state itself therefore has to reject the
//! command.
//!
//! Every new leader commits a no-op, called the barrier, before it proposes any commands (rule P6).
//! We put a leadership's commands in their own session, which the next barrier closes. The session
//! is therefore always closed before a later leader's first command is applied. And once the
//! command that opens the session is applied, everything earlier has been applied too.

use super::local::LocalSession;
use crate::client::callers::Callers;
use crate::client::outcome::Reason;
use crate::client::shared::EpochState;
use quorate_consensus::{Ballot, Nanos, prng};
use tokio::sync::watch;

/// This replica's current leadership. It only exists while the replica is the leader and the
/// application has asked for a `Leadership`.
pub(crate) struct Epochs {
    current: Option<Box<Epoch>>,
    /// Source of session IDs.
    seed: u64,
    request_timeout: Nanos,
    published: watch::Sender<EpochState>,
}

struct Epoch {
    ballot: Ballot,
    session: LocalSession,
}

impl Epochs {
    pub(crate) fn new(
        seed: u64,
        request_timeout: Nanos,
        published: watch::Sender<EpochState>,
    ) -> Self {
        Self { current: None, seed, request_timeout, published }
    }

    /// The ballot of the current leadership.
    pub(crate) fn ballot(&self) -> Option<Ballot> {
        self.current.as_ref().map(|epoch| epoch.ballot)
    }

    /// Begins the leadership under `ballot`.
    pub(crate) fn begin(&mut self, ballot: Ballot) {
        self.seed = prng::mix(self.seed.wrapping_add(prng::INCREMENT));
        let session = LocalSession::of_epoch(self.seed | 1, self.request_timeout);
        self.current = Some(Box::new(Epoch { ballot, session }));
    }

    /// Ends the leadership, and fails its commands in flight.
    pub(crate) fn end(&mut self, reason: &Reason, callers: &mut Callers) {
        if let Some(mut epoch) = self.current.take() {
            self.published.send_replace(EpochState::None);
            epoch.session.abandon(reason, callers);
        }
    }

    /// The session of the current leadership.
    pub(crate) fn session(&self) -> Option<&LocalSession> {
        self.current.as_ref().map(|epoch| &epoch.session)
    }

    /// The session, whether or not this replica is still the leader.
    pub(crate) fn session_mut(&mut self) -> Option<&mut LocalSession> {
        self.current.as_mut().map(|epoch| &mut epoch.session)
    }

    /// The session of the leadership, if this replica still `leads` under its ballot.
    pub(crate) fn leading(&mut self, leads: Option<Ballot>) -> Option<&mut LocalSession> {
        let Epoch { ballot, session } = &mut **self.current.as_mut()?;
        (leads == Some(*ballot)).then_some(session)
    }

    /// Called when session `id` was opened. If it is the leadership's session, the application may
    /// now use it.
    pub(crate) fn on_opened(&mut self, id: u64, leads: Option<Ballot>, now: Nanos) {
        if let Some(ballot) = leads
            && let Some(session) = self.leading(leads)
            && session.id() == id
        {
            session.on_opened(now);
            self.published.send_replace(EpochState::Leading(ballot));
        }
    }

    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.session().is_some_and(LocalSession::is_due)
    }
}
