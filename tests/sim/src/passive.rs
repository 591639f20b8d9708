//! Votes of passive followers: derived from the contents of their rings and from the rows that they
//! sent.

use crate::budget::node_id;
use crate::transport::lock;
use crate::world::World;

impl World {
    /// Counts ring records as votes. A record is a vote once the follower has promised its ballot
    /// and has sent a row that confirms it, even if that row is lost. It is none if the follower
    /// has promised a higher ballot.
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
            if lock(&process.spy).passive != Some((node_id(record.from), record.ballot)) {
                return true;
            }
            let vote = (record.ballot, record.slot);
            *passive_votes += u64::from(subject.core.vote() < vote);
            checks.note_written(&subject, vote);
            false
        });
    }
}
