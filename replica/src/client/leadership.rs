//! [`Leadership`], for work that only the leader may do.

use crate::client::handle::Handle;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::Pending;
use crate::client::shared::EpochState;
use quorate_consensus::Ballot;
use std::sync::atomic::Ordering;

/// One period in which the local replica is the leader, identified by its ballot. See
/// [`Handle::leadership`].
///
/// A replica may only find out later that it has lost leadership, for example after its process was
/// paused. You must therefore guard every effect, either by using [`Leadership::propose`], or by
/// passing the ballot to the external system as a fencing token.
#[derive(Clone, Debug)]
pub struct Leadership {
    handle: Handle,
    ballot: Ballot,
}

impl Handle {
    /// Waits until this replica is the leader, and has applied every command from earlier leaders
    /// that will take effect before its own.
    ///
    /// # Errors
    /// Fails if the replica stops, or if an [explicit timeout](Handle::with_timeout) expires.
    pub async fn leadership(&self) -> Result<Leadership, Failure> {
        self.within_timeout(self.wait_for_leadership()).await
    }

    async fn wait_for_leadership(&self) -> Result<Leadership, Failure> {
        let mut states = self.shared.epoch.subscribe();
        loop {
            if let Some(leadership) = self.try_leadership() {
                return Ok(leadership);
            }
            if *states.borrow() == EpochState::Stopped || states.changed().await.is_err() {
                return Err(Failure::Rejected(Reason::Stopped));
            }
        }
    }

    /// Like [`Handle::leadership`], but returns `None` instead of waiting. A replica only starts
    /// tracking leaderships after the first call to either method, so that first call returns
    /// `None` even on the leader.
    #[must_use]
    pub fn try_leadership(&self) -> Option<Leadership> {
        if !self.shared.wants_epochs.swap(true, Ordering::Relaxed) {
            self.shared.waker.wake();
        }
        match *self.shared.epoch.borrow() {
            EpochState::Leading(ballot) => Some(Leadership { handle: self.clone(), ballot }),
            EpochState::None | EpochState::Stopped => None,
        }
    }
}

impl Leadership {
    /// The fencing token: every later leadership has a higher ballot. That includes a cluster that
    /// is restored or recovered from this one, unless a majority of its clocks are behind.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Like [`Handle::propose`], but the command either takes effect before the first command of
    /// any later leader, or not at all. It is not ordered relative to commands from
    /// [`Handle::propose`]. It uses the timeout of the handle that this leadership came from.
    ///
    /// When the leadership ends, the command fails with [`Reason::LeadershipEnded`]. That is a
    /// [`Failure::Unknown`] if the command was already in flight, and a [`Failure::Rejected`]
    /// otherwise.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        self.handle.propose_under(Some(self.ballot), command).single()
    }

    /// Whether this replica has noticed that the leadership has ended.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        *self.handle.shared.epoch.borrow() != EpochState::Leading(self.ballot)
    }

    /// Waits until [`Leadership::has_ended`] is true.
    pub async fn ended(&self) {
        let mut states = self.handle.shared.epoch.subscribe();
        // The handle keeps the sender, so this cannot fail.
        let _ = states.wait_for(|state| *state != EpochState::Leading(self.ballot)).await;
    }
}
