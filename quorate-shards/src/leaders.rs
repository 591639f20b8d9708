//! Spreads the shards' leaders over their hosts.
//!
//! The hosts don't talk about this. Each knows the leaders of all shards that have the same voters
//! as one of its own, and works out the same quotas for those voters. A host that is over its quota
//! transfers shards to those that are under theirs. Every transfer brings a group closer to its
//! quotas, so they cannot go in circles, and idle shards are left alone once the leaders are even.
//!
//! A priority for each shard and host would need no thread. But it would only be even on average,
//! and keep every misplaced shard awake until its leader has led for ten election timeouts.

use quorate::status::{PeerStatus, Status};
use quorate::{NodeId, Pending};
use quorate_replica::Shards;
use quorate_transport::integrity::mix;
use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The time between two rounds. A successor must have been fit in the previous one too.
const INTERVAL: Duration = Duration::from_secs(2);
/// The most transfers that a host starts in one round.
const TRANSFERS_MAX: usize = 64;

/// Starts the thread, which ends when the result is dropped. `priority` is this host's.
pub(crate) fn spread(shards: Shards, priority: u8) -> std::io::Result<Sender<()>> {
    let (stop, stopped) = channel();
    let run = move || {
        let (mut seen, mut _transfers) = (BTreeMap::new(), Vec::<Pending<NodeId>>::new());
        while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let look = |(id, shard): (u16, quorate::Handle)| {
                Some((id, Shard::of(&shard.status(), priority, seen.get(&id))?))
            };
            seen = shards.running().into_iter().filter_map(look).collect();
            let plan = plan(shards.own().node, &seen).into_iter().take(TRANSFERS_MAX);
            // A transfer that fails is planned again.
            _transfers =
                plan.filter_map(|(id, to)| Some(shards.get(id)?.transfer(Some(to)))).collect();
        }
    };
    quorate_ffi::thread::spawn("quorate-leaders", run).map(|_| stop)
}

/// A shard that has a leader.
struct Shard {
    voters: Vec<NodeId>,
    leader: NodeId,
    /// If this host leads, the voters that could take over, and for how many rounds that has held.
    successors: BTreeMap<NodeId, u32>,
}

impl Shard {
    fn of(status: &Status, priority: u8, before: Option<&Self>) -> Option<Self> {
        let voters = status.configuration.as_ref()?.voters.iter().map(|voter| voter.node).collect();
        let leader = status.leader?;
        // Where the priorities differ, they decide.
        let is_fit = |peer: &&PeerStatus| {
            let is_sound = peer.is_connected() && peer.healthy && peer.fully_connected;
            leader == status.node && is_sound && peer.eligible && peer.priority == priority
        };
        let rounds = |node| before.and_then(|it| it.successors.get(&node)).map_or(0, |it| it + 1);
        let fit = status.peers.iter().filter(is_fit);
        Some(Self {
            voters,
            leader,
            successors: fit.map(|it| (it.node, rounds(it.node))).collect(),
        })
    }

    /// For how many rounds `node` has been able to take over.
    fn rounds(&self, node: NodeId) -> u32 {
        self.successors.get(&node).copied().unwrap_or(0)
    }
}

/// The shards that host `own` should transfer, and to whom.
fn plan(own: NodeId, shards: &BTreeMap<u16, Shard>) -> Vec<(u16, NodeId)> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (id, shard) in shards {
        groups.entry(&shard.voters).or_default().push((*id, shard));
    }
    let mut transfers = Vec::new();
    for (voters, mut group) in groups {
        // The first hosts get the remainder, so each group needs another order.
        let hash = voters.iter().fold(0, |hash, node| mix(hash, node.0.into(), 0));
        let mut hosts = voters.clone();
        hosts.rotate_left((hash % voters.len() as u64) as usize);
        hosts.retain(|node| *node == own || group.iter().any(|(_, it)| it.rounds(*node) > 0));

        let led = |node: &NodeId| group.iter().filter(|(_, it)| it.leader == *node).count();
        let counts = Vec::from_iter(hosts.iter().map(led));
        let total: usize = counts.iter().sum();
        let quota = |place| total / hosts.len() + usize::from(place < total % hosts.len());
        let Some(place) = hosts.iter().position(|node| *node == own) else { continue };
        let mut surplus = counts[place].saturating_sub(quota(place));
        for (place, &to) in hosts.iter().enumerate() {
            let wanted = quota(place).saturating_sub(counts[place]).min(surplus);
            // A shard that an operator has just brought here goes last.
            group.sort_by_key(|(_, it)| std::cmp::Reverse(it.rounds(to)));
            let count = group.iter().take(wanted).filter(|(_, it)| it.rounds(to) > 0).count();
            transfers.extend(group.drain(..count).map(|(id, _)| (id, to)));
            surplus -= count;
        }
    }
    transfers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets all hosts plan at once until none has anything to do. Returns how many shards each
    /// leads. Shard `id` is on `count` consecutive hosts, and is first led by the lowest.
    fn settle(shards: u16, hosts: u16, count: u16, unfit: u16) -> Vec<usize> {
        let voters = |id: u16| {
            let mut voters = Vec::from_iter((0..count).map(|at| NodeId((id + at) % hosts + 1)));
            voters.sort_unstable();
            voters
        };
        let mut leaders = Vec::from_iter((0..shards).map(|id| voters(id)[0]));
        for _ in 0..10 {
            let plan_of = |own: NodeId| {
                let shard = |id: u16| {
                    let leader = leaders[usize::from(id)];
                    let fit = voters(id).into_iter().filter(|it| *it != own && it.0 != unfit);
                    let successors = fit.filter(|_| leader == own).map(|it| (it, 1)).collect();
                    (id, Shard { voters: voters(id), leader, successors })
                };
                plan(own, &(0..shards).filter(|id| voters(*id).contains(&own)).map(shard).collect())
            };
            let transfers = Vec::from_iter((1..=hosts).map(NodeId).flat_map(plan_of));
            if transfers.is_empty() {
                let led = |node| leaders.iter().filter(|leader| leader.0 == node).count();
                return (1..=hosts).map(led).collect();
            }
            transfers.into_iter().for_each(|(id, to)| leaders[usize::from(id)] = to);
        }
        panic!("the leaders keep moving");
    }

    #[test]
    fn leaders_become_even() {
        assert_eq!(settle(12, 3, 3, 0), [4; 3]);
        assert_eq!(settle(100, 5, 5, 0), [20; 5]);
        assert!(settle(1_000, 4, 3, 0).iter().all(|led| led.abs_diff(250) <= 2));
    }

    #[test]
    fn an_unfit_host_gets_none() {
        assert_eq!(settle(12, 3, 3, 3), [6, 6, 0]);
    }
}
