//! Callers that wait until enough replicas have stored a slot.

use crate::client::pending::ReplySender;
use crate::status::Copies;
use quorate_consensus::{Paxos, Slot};

struct Waiter {
    slot: Slot,
    wanted: Copies,
    reply: ReplySender<Copies>,
}

/// The callers of [`crate::Handle::copies`].
#[derive(Default)]
pub(crate) struct CopyWaiters(Vec<Waiter>);

impl CopyWaiters {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn push(&mut self, slot: Slot, wanted: Copies, reply: ReplySender<Copies>) {
        self.0.push(Waiter { slot, wanted, reply });
    }

    /// Answers the callers whose slot has enough copies, and forgets those that have gone.
    #[cold]
    pub(crate) fn serve(&mut self, core: &Paxos) {
        let members = core.configurations().latest();
        let others = core.peer_nodes().filter(|peer| members.names(*peer));
        let others: Vec<Slot> = others.filter_map(|peer| core.stored_through(peer)).collect();
        let own = core.stored_through(core.node());
        // A majority has every chosen slot, even if its rows are still on their way to a follower.
        let majority = (members.voters.len() / 2).min(others.len());
        let count = |slot: Slot| {
            let known = others.iter().filter(|stored| **stored >= slot).count();
            let implied = if slot <= core.commit_slot() { majority } else { 0 };
            Copies { own: own >= Some(slot), others: known.max(implied) }
        };

        let is_done = |waiter: &mut Waiter| {
            let (found, wanted) = (count(waiter.slot), waiter.wanted);
            found.own >= wanted.own && found.others >= wanted.others || waiter.reply.is_closed()
        };
        for waiter in self.0.extract_if(.., is_done) {
            let _ = waiter.reply.send(Ok(count(waiter.slot)));
        }
    }
}
