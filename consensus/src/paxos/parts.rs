//! The parts of the protocol that work on several pieces of the state.
//!
//! Each part borrows what it needs from [`Paxos`], for one event. Its logic is in the file that its
//! name suggests. A part can call only the parts that it can construct below, so the calls form no
//! cycle:
//!
//! ```text
//! Repairer           -> Learner
//! Learner            -> Adopter, Members, Transitions
//! Follower           -> Members, Transitions
//! Election           -> Adopter, Transitions
//! Adopter            -> Replication, Transitions
//! Replication        -> LeadershipTransfer, Members, Readiness, Transitions
//! LeadershipTransfer -> Transitions
//! ```

use super::Paxos;
use super::catch_up::CatchUp;
use super::read_index::Reads;
use super::state::State;
use super::timers::Timers;
use crate::fence::Fence;

/// Rebuilds the window of a damaged log.
pub(super) struct Repairer<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Repairer<'_> {
    pub(super) fn learner(&mut self) -> Learner<'_> {
        Learner {
            state: self.state,
            timers: self.timers,
            reads: self.reads,
            catch_up: self.catch_up,
            fence: self.fence,
        }
    }
}

/// Learns chosen values that no leader has sent in its records.
pub(super) struct Learner<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Learner<'_> {
    pub(super) fn adopter(&mut self) -> Adopter<'_> {
        Adopter {
            state: self.state,
            timers: self.timers,
            reads: self.reads,
            catch_up: self.catch_up,
        }
    }

    pub(super) fn members(&mut self) -> Members<'_> {
        Members { state: self.state, reads: self.reads }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

/// Phase 2 as an acceptor.
pub(super) struct Follower<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Follower<'_> {
    pub(super) fn members(&mut self) -> Members<'_> {
        Members { state: self.state, reads: self.reads }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

/// Pre-votes and phase 1, as a candidate and as an acceptor.
pub(super) struct Election<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Election<'_> {
    pub(super) fn adopter(&mut self) -> Adopter<'_> {
        Adopter {
            state: self.state,
            timers: self.timers,
            reads: self.reads,
            catch_up: self.catch_up,
        }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

/// Decides when this replica becomes quiescent.
pub(super) struct Idleness<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
}

/// A candidate between its quorum of promises and its leadership.
pub(super) struct Adopter<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
}

impl Adopter<'_> {
    pub(super) fn replication(&mut self) -> Replication<'_> {
        Replication { state: self.state, timers: self.timers, reads: self.reads }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

/// Decides whether a requested membership can take over. It changes nothing.
pub(super) struct Readiness<'a> {
    pub(super) state: &'a State,
}

/// The leader: proposes values and counts votes.
pub(super) struct Replication<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
}

impl Replication<'_> {
    pub(super) fn leadership_transfer(&mut self) -> LeadershipTransfer<'_> {
        LeadershipTransfer { state: self.state, timers: self.timers, reads: self.reads }
    }

    pub(super) fn members(&mut self) -> Members<'_> {
        Members { state: self.state, reads: self.reads }
    }

    pub(super) fn readiness(&self) -> Readiness<'_> {
        Readiness { state: self.state }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

/// The leader's side of a transfer.
pub(super) struct LeadershipTransfer<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
}

impl LeadershipTransfer<'_> {
    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

/// Follows the configurations as the commit slot moves.
pub(super) struct Members<'a> {
    pub(super) state: &'a mut State,
    pub(super) reads: &'a mut Reads,
}

/// The changes of role that end in a follower.
pub(super) struct Transitions<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
}

impl Paxos {
    pub(super) fn adopter(&mut self) -> Adopter<'_> {
        Adopter {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
        }
    }

    pub(super) fn election(&mut self) -> Election<'_> {
        Election {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    pub(super) fn follower(&mut self) -> Follower<'_> {
        Follower {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    pub(super) fn idleness(&mut self) -> Idleness<'_> {
        Idleness {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
        }
    }

    pub(super) fn leadership_transfer(&mut self) -> LeadershipTransfer<'_> {
        LeadershipTransfer {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
        }
    }

    pub(super) fn learner(&mut self) -> Learner<'_> {
        Learner {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    pub(super) fn members(&mut self) -> Members<'_> {
        Members { state: &mut self.state, reads: &mut self.reads }
    }

    pub(super) fn repairer(&mut self) -> Repairer<'_> {
        Repairer {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    pub(super) fn replication(&mut self) -> Replication<'_> {
        Replication { state: &mut self.state, timers: &mut self.timers, reads: &mut self.reads }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: &mut self.state, timers: &mut self.timers, reads: &mut self.reads }
    }
}
