//! [`Layout`], which decides where shards should be.

use anyhow::{Result, ensure};
use quorate::NodeId;
use quorate::admin::Survey;
use std::collections::{BTreeMap, BTreeSet};

pub(super) type Nodes = BTreeSet<NodeId>;

pub(super) fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    Vec::from_iter(nodes.into_iter().map(ToString::to_string)).join(",")
}

/// A shard that has been created.
#[derive(Debug, Default)]
pub(super) struct Shard {
    pub(super) voters: Nodes,
    /// The voters that it should have.
    pub(super) wanted: Nodes,
    /// The hosts that have a replica or are learners, but are not voters, as during a move.
    pub(super) extras: Nodes,
    /// Whether a voter's host has answered, but has no replica that can vote.
    pub(super) needs_repair: bool,
}

/// The shards, and how many each of the hosts that may get more should have.
#[derive(Debug, Default)]
pub(super) struct Layout {
    pub(super) shards: BTreeMap<u16, Shard>,
    pub(super) loads: BTreeMap<NodeId, usize>,
}

impl Layout {
    /// Only the hosts in `targets` get more shards.
    pub(super) fn of(survey: &Survey, targets: impl IntoIterator<Item = NodeId>) -> Self {
        let shard = |id| {
            let (_, newest) = survey.newest(id)?;
            let voters = Nodes::from_iter(newest.voters.iter().copied());
            let holders = survey.replicas(id).map(|(node, _)| node).chain(newest.members());
            let extras = holders.filter(|node| !voters.contains(node)).collect();
            let mut hosts = voters.iter().filter_map(|node| survey.hosts.get(node));
            let needs_repair = hosts.any(|(_, it)| it.shard(id).is_none_or(|it| it.has_lost_vote));
            Some((id, Shard { wanted: voters.clone(), voters, extras, needs_repair }))
        };
        let shards = BTreeMap::from_iter(survey.shards().into_iter().filter_map(shard));
        let load = |node| (node, shards.values().filter(|it| it.voters.contains(&node)).count());
        Self { loads: targets.into_iter().map(load).collect(), shards }
    }

    /// Chooses the hosts for a new shard.
    pub(super) fn place(&mut self, replicas: usize) -> Result<Nodes> {
        ensure!(
            replicas <= self.loads.len(),
            "a shard needs {replicas} hosts, but {} answered: start the others, or pass --replicas",
            self.loads.len()
        );
        let mut hosts = Vec::from_iter(&mut self.loads);
        hosts.sort_by_key(|(_, load)| **load);
        hosts.truncate(replicas);
        hosts.iter_mut().for_each(|(_, load)| **load += 1);
        Ok(hosts.into_iter().map(|(node, _)| *node).collect())
    }

    /// Replaces `host`, which must not be a target, in all shards.
    pub(super) fn drain(&mut self, host: NodeId) -> Result<()> {
        for (id, shard) in self.shards.iter_mut().filter(|(_, it)| it.wanted.contains(&host)) {
            let free = self.loads.iter_mut().filter(|(node, _)| !shard.wanted.contains(node));
            let best = free.min_by_key(|(node, load)| (!shard.extras.contains(node), **load));
            let Some((node, load)) = best else {
                anyhow::bail!(
                    "no other host could take the replica of shard {id} on host {host}, so nothing \
                     was changed: add a host first"
                );
            };
            *load += 1;
            shard.wanted.remove(&host);
            shard.wanted.insert(*node);
        }
        Ok(())
    }

    /// Moves replicas until the targets' numbers differ by at most one.
    pub(super) fn balance(&mut self) {
        while let Some((&from, &most)) = self.loads.iter().max_by_key(|(_, load)| **load)
            && let Some((&to, &least)) = self.loads.iter().min_by_key(|(_, load)| **load)
            && most > least + 1
        {
            let shards = self.shards.values_mut();
            let movable = shards.filter(|it| it.wanted.contains(&from) && !it.wanted.contains(&to));
            // An interrupted move has already copied some of the data.
            let shard = movable.min_by_key(|it| (!it.extras.contains(&to), it.wanted != it.voters));
            let shard = shard.expect("a host with more shards has one that the other lacks");
            shard.wanted.remove(&from);
            shard.wanted.insert(to);
            self.loads.extend([(from, most - 1), (to, least + 1)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A thousand shards on four hosts.
    fn layout() -> Layout {
        let mut layout = Layout::default();
        layout.loads.extend((1..=4).map(|node| (NodeId(node), 0)));
        for id in 0..1_000 {
            let voters = layout.place(3).unwrap();
            layout.shards.insert(id, Shard { wanted: voters.clone(), voters, ..Shard::default() });
        }
        layout
    }

    /// How many replicas each host should have, and how many of them it has to copy.
    fn counts(layout: &Layout) -> ([usize; 5], usize) {
        let shards = || layout.shards.values().inspect(|it| assert_eq!(it.wanted.len(), 3));
        let count = |node| shards().filter(|it| it.wanted.contains(&NodeId(node))).count();
        ([1, 2, 3, 4, 5].map(count), shards().map(|it| (&it.wanted - &it.voters).len()).sum())
    }

    #[test]
    fn only_a_new_host_copies() {
        let mut layout = layout();
        layout.loads.insert(NodeId(5), 0);
        layout.balance();
        assert_eq!(counts(&layout), ([600; 5], 600));
    }

    #[test]
    fn a_drain_needs_enough_hosts() {
        let mut layout = layout();
        layout.loads.remove(&NodeId(1));
        layout.drain(NodeId(1)).unwrap();
        assert_eq!(counts(&layout), ([0, 1_000, 1_000, 1_000, 0], 750));
        layout.loads.remove(&NodeId(2));
        assert!(layout.drain(NodeId(2)).unwrap_err().to_string().contains("add a host"));
    }

    #[test]
    fn an_interrupted_move_goes_first() {
        let mut layout = layout();
        layout.loads.insert(NodeId(5), 0);
        layout.shards.get_mut(&999).unwrap().extras.insert(NodeId(5));
        layout.balance();
        assert!(layout.shards[&999].wanted.contains(&NodeId(5)));
    }
}
