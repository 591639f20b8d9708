//! The timers of a replica. Quiescence stops all of them, and a wake-up restarts them together.

use super::election::ElectionTimer;
use super::leadership_transfer::StallMonitor;
use super::quiescence::Quiescence;
use super::row::OwnRow;
use super::state::State;

/// When this replica acts without an event.
#[derive(Clone, Debug)]
pub(super) struct Timers {
    pub(super) election: ElectionTimer,
    pub(super) own_row: OwnRow,
    pub(super) stall_monitor: StallMonitor,
    pub(super) quiescence: Quiescence,
}

impl Timers {
    pub(super) fn restart_election_timer(&mut self, state: &State) {
        self.election.restart(state.now, state.commit_slot, &state.settings);
    }
}
