//! The events of a run, and the queue that orders them.

use crate::network::NetEvent;
use quorate_consensus::Ballot;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum WorldEvent {
    /// A replica takes a turn.
    Step(usize),
    /// The sync thread of a process finishes a step.
    Sync { node: usize, epoch: u64 },
    /// The checkpoint worker of a process finishes a step.
    Checkpoint { node: usize, epoch: u64 },
    /// A network event.
    Net(NetEvent),
    /// A fault begins.
    Begin(usize),
    /// A fault ends.
    End(usize),
    /// A flapping link opens or closes.
    Flap { index: usize, opens: bool },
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
    /// The subscribers in the replicas' processes act.
    Subscribers,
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

/// The pending events. Those with the same time keep the order in which they were scheduled.
#[derive(Default)]
pub(crate) struct EventQueue {
    pending: BinaryHeap<Reverse<Scheduled>>,
    scheduled: u64,
}

impl EventQueue {
    pub(crate) fn schedule(&mut self, at: u64, what: WorldEvent) {
        self.scheduled += 1;
        self.pending.push(Reverse(Scheduled { at, order: self.scheduled, what }));
    }

    /// Removes the earliest event and returns it with its time, unless that is after `until`.
    pub(crate) fn pop_until(&mut self, until: u64) -> Option<(u64, WorldEvent)> {
        if self.pending.peek()?.0.at > until {
            return None;
        }
        let Reverse(Scheduled { at, what, .. }) = self.pending.pop()?;
        Some((at, what))
    }

    /// The number of events that have been removed so far.
    pub(crate) fn processed(&self) -> u64 {
        self.scheduled - self.pending.len() as u64
    }
}

struct Scheduled {
    at: u64,
    order: u64,
    what: WorldEvent,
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
