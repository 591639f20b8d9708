//! Effects that are waiting for the caller to poll them: messages, log reads and notices.

use super::Decision;
use crate::{Ballot, Entry, Message, NodeId, PersistNumber, Slot};
use alloc::collections::VecDeque;

/// The maximum number of queued log reads for peers. Further requests are dropped, and the peers
/// retry them.
const LOG_READS_MAX: usize = 16;
/// The maximum number of queued notices. The oldest are dropped first.
const NOTICES_MAX: usize = 256;

/// An event for the operator or the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    /// This replica became the leader, under the given ballot.
    Leading(Ballot),
    /// This replica stopped being the leader, for the given reason.
    SteppedDown(Ballot, &'static str),
    /// This replica is following the leader of the given ballot.
    Following(Ballot),
    /// This replica is transferring leadership to the given replica.
    Transferring(NodeId),
    /// The leadership transfer to the given replica timed out. This replica is still the leader.
    TransferFailed(NodeId),
    /// No leader is known.
    Leaderless,
    /// This replica started an election under this ballot.
    Campaigning(Ballot),
    /// A configuration is now in force at this replica's commit slot.
    Configured {
        /// The ID of the configuration.
        id: u64,
        /// Whether the change is complete, so that removed members can be shut down.
        finalized: bool,
    },
    /// This replica's log has been repaired, and it is voting again.
    LogRepaired,
    /// The configuration in this slot needs a newer release. This replica no longer votes.
    UnsupportedConfiguration(Slot),
    /// An explanation for the debug log.
    Decided(Decision),
}

/// A read of this replica's log that a peer requested in order to catch up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogRead {
    /// The peer that is catching up.
    pub to: NodeId,
    /// The first slot.
    pub first: Slot,
    /// The last slot to send: the commit slot at the time of the request.
    pub last: Slot,
    /// The maximum payload size of the reply, in bytes. The reply still holds at least one entry.
    pub bytes_max: u32,
}

impl LogRead {
    /// Whether `entry` may be part of the answer.
    pub(super) fn covers(&self, entry: &Entry) -> bool {
        entry.slot <= self.last
    }
}

/// Effects in the order in which the caller takes them.
#[derive(Clone, Debug, Default)]
pub(super) struct Outbox {
    /// Persists up to this number are durable.
    durable: PersistNumber,
    messages: VecDeque<(NodeId, Message)>,
    /// Messages that wait until a persist is durable, in the order of these numbers.
    held: VecDeque<(PersistNumber, NodeId, Message)>,
    /// Log reads. Each one waits until all earlier persists are durable. Only then is the log sure
    /// to contain the chosen values up to the commit slot, rather than older records that are being
    /// replaced.
    log_reads: VecDeque<(PersistNumber, LogRead)>,
    notices: VecDeque<Notice>,
}

impl Outbox {
    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.messages.push_back((to, message));
    }

    /// Sends `message` when the persist `after` is durable (rule A5).
    pub(super) fn send_after(&mut self, after: PersistNumber, to: NodeId, message: Message) {
        if after <= self.durable {
            self.messages.push_back((to, message));
        } else {
            self.held.push_back((after, to, message));
        }
    }

    /// Releases the messages that were waiting for the persists up to `number`, which are now
    /// durable.
    pub(super) fn release(&mut self, number: PersistNumber) {
        self.durable = self.durable.max(number);
        while let Some((_, to, message)) = self.held.pop_front_if(|(after, ..)| *after <= number) {
            self.messages.push_back((to, message));
        }
    }

    /// Whether held messages are in the order of their persists.
    pub(super) fn is_ordered(&self) -> bool {
        self.held.iter().is_sorted_by_key(|(after, ..)| *after)
    }

    /// Drops held promises to `node`. A newer promise replaces them.
    pub(super) fn drop_held_promises(&mut self, node: NodeId) {
        let is_promise = |message: &Message| matches!(message, Message::Promise { .. });
        self.held.retain(|(_, to, message)| *to != node || !is_promise(message));
    }

    /// Drops the held messages of an abandoned phase 1.
    pub(super) fn drop_held_prepares(&mut self) {
        self.held.retain(|(.., message)| !matches!(message, Message::Prepare { .. }));
    }

    /// Drops all messages that wait for a persist.
    pub(super) fn drop_held(&mut self) {
        self.held.clear();
    }

    /// Drops everything that is waiting for a persist, because none will become durable any more.
    pub(super) fn on_log_failure(&mut self) {
        self.drop_held();
        let durable = self.durable;
        self.log_reads.retain(|(after, _)| *after <= durable);
    }

    /// Queues a log read to run once the persist `after` is durable. Drops it if too many are
    /// waiting.
    pub(super) fn read_log(&mut self, after: PersistNumber, read: LogRead) {
        if self.log_reads.len() < LOG_READS_MAX {
            self.log_reads.push_back((after, read));
        }
    }

    pub(super) fn notify(&mut self, notice: Notice) {
        if self.notices.len() == NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }

    /// Queues a decision, unless a burst of them could push out a notice that matters.
    pub(super) fn explain(&mut self, decision: Decision) {
        if self.notices.len() < NOTICES_MAX / 2 {
            self.notices.push_back(Notice::Decided(decision));
        }
    }

    pub(super) fn poll_message(&mut self) -> Option<(NodeId, Message)> {
        self.messages.pop_front()
    }

    pub(super) fn poll_log_read(&mut self) -> Option<LogRead> {
        let durable = self.durable;
        self.log_reads.pop_front_if(|(after, _)| *after <= durable).map(|(_, read)| read)
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    pub(super) fn has_notices(&self) -> bool {
        !self.notices.is_empty()
    }

    /// Whether there are no queued messages or log reads.
    pub(super) fn is_idle(&self) -> bool {
        self.messages.is_empty() && self.held.is_empty() && self.log_reads.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Ballot;

    // Rule A5.
    #[test]
    fn message_waits_for_its_persist() {
        let ballot = |round| Ballot { round, node: NodeId(1) };
        let lead = |round| Message::Lead { ballot: ballot(round), newest: Slot(1) };
        let mut outbox = Outbox::default();
        outbox.send_after(PersistNumber(2), NodeId(2), lead(2));
        outbox.send_after(PersistNumber(0), NodeId(2), lead(0));
        assert_eq!(outbox.poll_message(), Some((NodeId(2), lead(0))));
        assert_eq!(outbox.poll_message(), None);

        outbox.release(PersistNumber(1));
        assert_eq!(outbox.poll_message(), None);
        outbox.release(PersistNumber(2));
        assert_eq!(outbox.poll_message(), Some((NodeId(2), lead(2))));
        assert!(outbox.is_idle());
    }

    #[test]
    fn log_read_waits_for_earlier_persists() {
        let read = LogRead { to: NodeId(2), first: Slot(1), last: Slot(9), bytes_max: 1 };
        let mut outbox = Outbox::default();
        outbox.read_log(PersistNumber(3), read);
        assert_eq!(outbox.poll_log_read(), None);
        outbox.release(PersistNumber(3));
        assert_eq!(outbox.poll_log_read(), Some(read));
    }
}
