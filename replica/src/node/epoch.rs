//! Leader epochs: commands that take effect under one leadership, or never (rule S11).
//!
//! # Why an epoch is a session
//!
//! It is not enough that a former leader does not forward such a command. The command may be on its
//! disk, and a later leader may adopt it, even after a leader in between has executed others
//! (rule P3). So the replicated state must refuse it. The commands of an epoch belong to a session
//! that the next barrier closes. No later leader proposes a command before its barrier is chosen
//! (rule P6), so the log has a barrier before each of their commands. When the command that opens
//! the session is applied, everything earlier is, too.

use crate::client::leadership::EpochState;
use crate::client::local_session::LocalSession;
use crate::client::outcome::Reason;
use quorate_consensus::{Ballot, Nanos, Paxos, prng};
use tokio::sync::watch;

/// The epoch of this replica, while it leads and its application asks for epochs.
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

/// The ballot under which `core` leads.
fn own_ballot(core: &Paxos) -> Option<Ballot> {
    if core.is_leader() { core.leader_ballot() } else { None }
}

impl Epochs {
    pub(crate) fn new(
        seed: u64,
        request_timeout: Nanos,
        published: watch::Sender<EpochState>,
    ) -> Self {
        Self { current: None, seed, request_timeout, published }
    }

    /// Whether `core` leads without an epoch.
    pub(crate) fn can_begin(&self, core: &Paxos) -> bool {
        core.is_leader() && self.current.is_none()
    }

    /// Begins the epoch of the leadership of `core`.
    pub(crate) fn begin(&mut self, core: &Paxos) {
        let Some(ballot) = own_ballot(core) else { return };
        self.seed = prng::mix(self.seed.wrapping_add(prng::INCREMENT));
        let session = LocalSession::of_epoch(self.seed | 1, self.request_timeout);
        self.current = Some(Box::new(Epoch { ballot, session }));
    }

    /// Ends the epoch, and fails its commands in flight.
    pub(crate) fn end(&mut self, reason: &Reason) {
        if let Some(mut epoch) = self.current.take() {
            self.published.send_replace(EpochState::None);
            epoch.session.abandon(reason);
        }
    }

    /// The session of the epoch, if it has this ID.
    pub(crate) fn session(&mut self, id: u64) -> Option<&mut LocalSession> {
        let epoch = self.current.as_mut()?;
        (epoch.session.id() == id).then_some(&mut epoch.session)
    }

    /// The session of the epoch, if `core` still leads under its ballot.
    pub(crate) fn leading(&mut self, core: &Paxos) -> Option<(Ballot, &mut LocalSession)> {
        let Epoch { ballot, session } = &mut **self.current.as_mut()?;
        (own_ballot(core) == Some(*ballot)).then_some((*ballot, session))
    }

    /// The session `id` was opened. If it is that of the epoch, the application may use it now.
    pub(crate) fn on_opened(&mut self, id: u64, core: &Paxos) {
        if let Some((ballot, session)) = self.leading(core)
            && session.id() == id
        {
            session.on_opened();
            self.published.send_replace(EpochState::Leading(ballot));
        }
    }

    /// Whether a command for the epoch of `ballot` must wait for room.
    pub(crate) fn is_full(&self, ballot: Ballot) -> bool {
        self.current.as_ref().is_some_and(|it| it.ballot == ballot && !it.session.has_room())
    }

    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.current.as_ref().is_some_and(|epoch| epoch.session.is_due())
    }

    pub(crate) fn in_flight(&self) -> u64 {
        self.current.as_ref().map_or(0, |epoch| epoch.session.in_flight())
    }

    /// See [`LocalSession::on_time`].
    pub(crate) fn on_time(&mut self, now: Nanos) -> u64 {
        self.current.as_mut().map_or(0, |epoch| epoch.session.on_time(now))
    }
}
