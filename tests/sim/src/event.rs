//! The kinds of events that a run can schedule.

use crate::network::NetEvent;
use quorate_consensus::Ballot;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum WorldEvent {
    /// A replica takes a turn.
    Step(usize),
    /// The sync thread of a process finishes a step.
    Sync(usize, u64),
    /// The checkpoint worker of a process finishes a step.
    Checkpoint(usize, u64),
    /// A network event.
    Net(NetEvent),
    /// A fault begins.
    Begin(usize),
    /// A fault ends.
    End(usize),
    /// A flapping link opens or closes.
    Flap(usize, bool),
    /// A client may send a request.
    Client(usize),
    /// The next command of a burst is sent.
    Burst,
    /// A process restarts.
    Restart(usize),
    /// Checks the leader some time after a fault ended.
    CheckReturn(usize),
    /// A remote client acts: by its timer, or because bytes arrive.
    Remote { index: usize, is_tick: bool },
    /// The operator begins or continues a backup.
    Backup,
    /// The operator acts.
    Operate,
    /// The operator asks a replica to create the cluster.
    Init,
    /// The operator continues a rolling upgrade.
    Upgrade,
    /// Checks the leader some time after a removed member campaigned.
    CheckLeader(Ballot),
}

/// An event with its time. Events of the same time keep the order in which they were scheduled.
pub(crate) struct Scheduled {
    pub(crate) at: u64,
    pub(crate) order: u64,
    pub(crate) what: WorldEvent,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}
