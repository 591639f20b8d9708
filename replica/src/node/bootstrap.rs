//! Cluster bootstrap: the first start of all initial members.
//!
//! A replica with an empty directory may be new, or may have lost its disk. So the bootstrap needs
//! *all* initial members online and without a bootstrap record. The one with the lowest replica ID
//! then writes the [`BootstrapRecord`], which names each member with its storage incarnation, and
//! every member persists it before it participates.
//!
//! This cannot create two clusters. A second record would need all members to report that they have
//! none, so every copy of the first record, and everything decided under it, would have to be lost.
//! A member that lost its disk reports a new incarnation to peers that have the record. They send
//! it, the member does not find its incarnation there, and it follows without a vote.

use bytes::Bytes;
use quorate_consensus::{
    BootstrapRecord, Configuration, Incarnation, Member, Message, Nanos, NodeId, Origin,
};
use std::collections::BTreeMap;

/// Interval of the announcements of a replica without a bootstrap record.
const ANNOUNCE_INTERVAL: Nanos = Nanos::from_millis(100);

/// A replica without a bootstrap record.
#[derive(Debug)]
pub(crate) struct Bootstrap {
    node: NodeId,
    members: Vec<NodeId>,
    /// Members that have announced that they have no record.
    fresh: BTreeMap<NodeId, Incarnation>,
    /// The backups in the directories of those members.
    origins: BTreeMap<NodeId, Origin>,
    announce_at: Nanos,
    joining: bool,
    /// Whether the peers have a cluster that did not start from the backup in this directory.
    pub(crate) is_refused: bool,
}

impl Bootstrap {
    /// `members` are all initial members, this replica included.
    pub(crate) fn new(node: NodeId, incarnation: Incarnation, members: Vec<NodeId>) -> Self {
        let fresh = BTreeMap::from([(node, incarnation)]);
        Self {
            node,
            members,
            fresh,
            origins: BTreeMap::new(),
            announce_at: Nanos(0),
            joining: false,
            is_refused: false,
        }
    }

    /// For a replica that waits for the record of an existing cluster and never writes one.
    pub(crate) fn joining(self) -> Self {
        Self { joining: true, ..self }
    }

    /// The backup in the directory of `node`, which is fresh.
    pub(crate) fn set_origin(&mut self, node: NodeId, origin: Option<Origin>) {
        match origin {
            Some(origin) if self.members.contains(&node) => self.origins.insert(node, origin),
            _ => self.origins.remove(&node),
        };
    }

    /// The backup in the directory of this replica.
    pub(crate) fn own_origin(&self) -> Option<Origin> {
        self.origins.get(&self.node).copied()
    }

    /// Two members whose directories were restored from different backups (rule N8).
    pub(crate) fn conflict(&self) -> Option<(NodeId, NodeId)> {
        let (first, origin) = self.origins.first_key_value()?;
        let (other, _) = self.origins.iter().find(|(_, other)| *other != origin)?;
        Some((*first, *other))
    }

    pub(crate) fn is_joining(&self) -> bool {
        self.joining
    }

    /// A peer announced that it has no bootstrap record.
    pub(crate) fn on_fresh(&mut self, from: NodeId, incarnation: Incarnation) {
        if self.members.contains(&from) {
            self.fresh.insert(from, incarnation);
        }
    }

    /// A peer disconnected. It must announce itself again, since it may return with another disk.
    pub(crate) fn on_down(&mut self, peer: NodeId) {
        self.fresh.remove(&peer);
        self.origins.remove(&peer);
    }

    /// The bootstrap record, if this replica writes it and all members are present.
    pub(crate) fn document(&self) -> Option<Bytes> {
        if self.joining
            || self.members.iter().min() != Some(&self.node)
            || self.conflict().is_some()
        {
            return None;
        }
        let member = |node: &NodeId| {
            let incarnation = *self.fresh.get(node)?;
            Some(Member { node: *node, incarnation })
        };
        let voters: Vec<Member> = self.members.iter().map(member).collect::<Option<_>>()?;

        // The incarnations are random, so a hash of them identifies this bootstrap.
        let cluster = voters.iter().fold(0x51ab_3ad5_5c8e_27d1_u64, |hash, member| {
            (hash ^ member.incarnation.0).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
        });
        let configuration = Configuration::of_voters(1, voters);
        let origin = self.origins.values().next().copied();
        Some(
            BootstrapRecord { cluster: cluster | 1, configuration, recovered_from: None, origin }
                .encode(),
        )
    }

    /// The announcement to all peers, if it is due.
    pub(crate) fn announcement(&mut self, now: Nanos) -> Option<Message> {
        if now < self.announce_at {
            return None;
        }
        self.announce_at = now + ANNOUNCE_INTERVAL;
        let origin = self.own_origin();
        self.fresh.get(&self.node).map(|&incarnation| Message::Fresh { incarnation, origin })
    }

    /// Members that have not announced themselves.
    pub(crate) fn missing(&self) -> Vec<NodeId> {
        self.members.iter().copied().filter(|node| !self.fresh.contains_key(node)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bootstrap(node: u16) -> Bootstrap {
        let members = vec![NodeId(1), NodeId(2), NodeId(3)];
        Bootstrap::new(NodeId(node), Incarnation(u64::from(node) * 11), members)
    }

    // Rule N2.
    #[test]
    fn the_lowest_member_writes_the_record_when_all_are_present() {
        let mut first = bootstrap(1);
        first.on_fresh(NodeId(2), Incarnation(22));
        assert_eq!(first.document(), None);
        assert_eq!(first.missing(), [NodeId(3)]);

        first.on_fresh(NodeId(9), Incarnation(99));
        first.on_fresh(NodeId(3), Incarnation(33));
        let record = BootstrapRecord::decode(&first.document().unwrap()).unwrap();
        assert_eq!(record.configuration.voters.len(), 3);
        assert!(record.configuration.votes(NodeId(3), Incarnation(33)));

        let mut second = bootstrap(2);
        second.on_fresh(NodeId(1), Incarnation(11));
        second.on_fresh(NodeId(3), Incarnation(33));
        assert_eq!(second.document(), None);
    }

    // Rule N8.
    #[test]
    fn a_backup_in_any_directory_is_the_origin_unless_another_one_differs() {
        let backup =
            |digest| Some(Origin { slot: quorate_consensus::Slot(7), digest, protocol: 2 });
        let mut first = bootstrap(1);
        first.on_fresh(NodeId(2), Incarnation(22));
        first.on_fresh(NodeId(3), Incarnation(33));
        first.set_origin(NodeId(2), backup(1));
        first.set_origin(NodeId(3), backup(2));
        assert_eq!((first.document(), first.conflict()), (None, Some((NodeId(2), NodeId(3)))));

        for third in [None, backup(1)] {
            first.set_origin(NodeId(3), third);
            assert_eq!(
                BootstrapRecord::decode(&first.document().unwrap()).unwrap().origin,
                backup(1)
            );
        }
    }

    // Rule N1.
    #[test]
    fn a_joining_replica_writes_no_record() {
        let mut first = bootstrap(1).joining();
        first.on_fresh(NodeId(2), Incarnation(22));
        first.on_fresh(NodeId(3), Incarnation(33));
        assert_eq!(first.document(), None);
    }

    #[test]
    fn a_disconnected_member_must_announce_itself_again() {
        let mut first = bootstrap(1);
        first.on_fresh(NodeId(2), Incarnation(22));
        first.on_fresh(NodeId(3), Incarnation(33));
        first.on_down(NodeId(3));
        assert_eq!(first.document(), None);
    }
}
