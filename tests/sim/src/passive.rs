//! Works out the votes of passive followers, for which a completed write to their ring buffer
//! counts as a vote. We look at the rings' contents and the status rows that the followers sent.

use crate::budget::node_id;
use crate::checks::Checks;
use crate::network::Written;
use crate::process::Replica;

#[derive(Default)]
pub(crate) struct PassiveVotes {
    unconfirmed: Vec<Unconfirmed>,
    /// The number of votes that were in a ring before they were in a log.
    pub(crate) count: u64,
}

/// A ring record that may become a vote.
struct Unconfirmed {
    record: Written,
    /// The process that owned the ring when the record arrived.
    epoch: u64,
}

impl PassiveVotes {
    /// Records a completed write into the ring of `owner`.
    pub(crate) fn note_write(&mut self, record: Written, owner: &Replica) {
        if let Some(process) = &owner.process {
            self.unconfirmed.push(Unconfirmed { record, epoch: process.epoch });
        }
    }

    /// Forgets the records in the rings of `node` that have not become votes yet.
    pub(crate) fn discard_ring(&mut self, node: usize) {
        self.unconfirmed.retain(|write| write.record.to != node);
    }

    /// Counts ring records as votes. A record is a vote once the follower has promised its ballot
    /// and has sent a row that confirms it, even if that row is lost. It is not a vote if the
    /// follower has promised a higher ballot.
    pub(crate) fn settle(&mut self, replicas: &[Replica], checks: &mut Checks) {
        self.unconfirmed.retain(|Unconfirmed { record, epoch }| {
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
            self.count += u64::from(subject.core.vote() < vote);
            checks.note_written(&subject, vote);
            false
        });
    }
}
