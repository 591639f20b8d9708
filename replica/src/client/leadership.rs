//! [`Leadership`]: work that only the leader may do.

use crate::client::commands::Commands;
use crate::client::handle::Handle;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::Pending;
use crate::client::request::EpochState;
use quorate_consensus::Ballot;
use std::sync::atomic::Ordering;

/// One leadership of the local replica, under one ballot: see [`Handle::leadership`].
///
/// A replica learns late that its leadership has ended, for example after a pause of its process.
/// So an effect must be guarded: by [`Leadership::propose`], or in another system by the ballot.
#[derive(Clone, Debug)]
pub struct Leadership {
    handle: Handle,
    ballot: Ballot,
}

impl Handle {
    /// Resolves when this replica leads, and has applied every command of earlier leaders that will
    /// take effect before its own.
    ///
    /// # Errors
    /// If the replica stops, or an [explicit timeout](Handle::with_timeout) expires.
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

    /// As [`Handle::leadership`], but `None` instead of waiting. A replica publishes leaderships
    /// only after the first call of either, so that one returns `None` at a leader, too.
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
    /// The fencing token: every later leadership in this cluster has a higher ballot.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// As [`Handle::propose`], but the command takes effect before the first command of any later
    /// leader, or never. It is not ordered with those of [`Handle::propose`]. Its timeout is that
    /// of the handle from which this leadership was obtained.
    ///
    /// When the leadership ends it fails with [`Reason::EpochEnded`]: as [`Failure::Unknown`] if it
    /// was on its way, and as [`Failure::Rejected`] if not.
    #[must_use]
    pub fn propose(&self, command: &[u8]) -> Pending {
        self.handle.propose_under(Some(self.ballot), 1, Commands::single(command)).single()
    }

    /// Whether this replica has reported the end of the leadership.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        *self.handle.shared.epoch.borrow() != EpochState::Leading(self.ballot)
    }

    /// Resolves when [`Leadership::has_ended`].
    pub async fn ended(&self) {
        let mut states = self.handle.shared.epoch.subscribe();
        // The handle keeps the sender, so this cannot fail.
        let _ = states.wait_for(|state| *state != EpochState::Leading(self.ballot)).await;
    }
}
