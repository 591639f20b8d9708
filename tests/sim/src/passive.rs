//! Works out the votes of passive followers, for which a completed write to their ring buffer
//! counts as a vote. We look at the rings' contents and the status rows that the followers sent.

use crate::budget::node_id;
use crate::plan::Fault;
use crate::world::World;

impl World {
    /// Called when `leader` has committed a slot. Carries out a planned [`Fault::ResetNic`] if a
    /// NIC has yet to place one of the leader's writes, and the fault budget allows losing that
    /// write.
    pub(crate) fn maybe_reset_nic(&mut self, leader: usize) {
        let Some(index) = self.reset_on_commit.filter(|_| self.core.is_empty()) else { return };
        let Fault::ResetNic { isolates, all } = self.plan[index].fault else { return };
        let has_unplaced = |node: &usize| self.net.lock().has_unplaced_write(leader, *node);
        let followers = (0..self.shape.nodes).filter(|node| *node != leader);
        let Some(first) = followers.clone().find(has_unplaced) else { return };
        // While the leader has all the data, the NICs of all other replicas may be reset together.
        let voters = self.deciders().into_iter().flat_map(|it| it.voters.clone());
        let is_whole = voters.collect::<Vec<_>>().into_iter().all(|voter| self.is_intact(voter));
        let nodes: Vec<usize> = if all && is_whole {
            followers.collect()
        } else if self.may_lose(first) {
            vec![first]
        } else {
            return;
        };

        self.reset_on_commit = None;
        for node in nodes {
            self.log(|| format!("fault {index}: the NIC of replica {} is reset", node + 1));
            // A record that no row has confirmed yet is not a vote, and now it never becomes one.
            self.written.retain(|(record, _)| record.to != node);
            self.with_net(|net| net.reset_nic(node));
        }
        if isolates {
            self.with_net(|net| net.drop_in_flight(leader));
            self.cut_off(leader);
            self.hit[index] = Some(leader);
        }
    }

    /// Whether `node` counts as failed because its NIC was reset (rule B9).
    pub(crate) fn is_in_doubt(&self, node: usize) -> bool {
        self.shape.net.for_epoch
            && self.replicas[node].subject().is_some_and(|subject| {
                subject.core.has_writes_in_doubt() || self.net.lock().may_overlook_reset(node)
            })
    }

    /// Counts ring records as votes. A record is a vote once the follower has promised its ballot
    /// and has sent a row that confirms it, even if that row is lost. It is not a vote if the
    /// follower has promised a higher ballot.
    pub(crate) fn settle_written(&mut self) {
        let Self { written, replicas, checks, passive_votes, .. } = self;
        written.retain(|(record, epoch)| {
            let replica = &replicas[record.to];
            let Some(process) = replica.process.as_ref().filter(|process| process.epoch == *epoch)
            else {
                return false;
            };
            let Some(subject) = replica.subject() else { return true };
            let promised = subject.core.promised();
            if promised != record.ballot {
                return promised < record.ballot;
            }
            if process.spy.lock().passive != Some((node_id(record.from), record.ballot)) {
                return true;
            }
            let vote = (record.ballot, record.slot);
            *passive_votes += u64::from(subject.core.vote() < vote);
            checks.note_written(&subject, vote);
            false
        });
    }
}
