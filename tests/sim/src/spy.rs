//! Records the promises and votes that a replica sends, so that we can check that its disk stored
//! them.

use quorate_consensus::{Ballot, Message, NodeId, RowFlags, Slot};
use quorate_transport::codec;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::medium::SimMedium;

/// Observes the messages and rows that one process sends.
#[derive(Debug)]
pub(crate) struct Spy {
    medium: Arc<SimMedium>,
    /// Highest ballot of a promise that was sent.
    pub(crate) promised: Ballot,
    /// Newest vote in a row that was sent.
    pub(crate) vote: (Ballot, Slot),
    /// Promise in the last row that was sent, until it is checked.
    pub(crate) row_promised: Option<Ballot>,
    /// Leader and ballot for which the last row confirmed that completed writes are votes.
    pub(crate) passive: Option<(NodeId, Ballot)>,
    /// The flags in the last row to each peer that had them.
    flags: BTreeMap<NodeId, RowFlags>,
    /// Number of rows sent.
    pub(crate) rows: u64,
    /// Number of empty answers to catch-up requests.
    pub(crate) empty_answers: u64,
    /// Number of messages sent.
    pub(crate) messages: u64,
}

/// Offsets of words in a row: see `quorate_transport::row`.
const PROMISED: usize = 16;
const ACCEPTED_BALLOT: usize = 24;
const ACCEPTED_SLOT: usize = 32;
const FLAGS: usize = 96;

impl Spy {
    /// Creates the observer of a process with this disk.
    #[must_use]
    pub(crate) fn new(medium: Arc<SimMedium>) -> Self {
        Self {
            medium,
            promised: Ballot::ZERO,
            vote: (Ballot::ZERO, Slot::ZERO),
            row_promised: None,
            passive: None,
            flags: BTreeMap::new(),
            rows: 0,
            empty_answers: 0,
            messages: 0,
        }
    }

    /// Whether the machine crashed in the middle of a turn. Nothing is sent then.
    #[must_use]
    pub(crate) fn is_cut(&self) -> bool {
        self.medium.control().is_dead()
    }

    /// Observes a row to `to`.
    pub(crate) fn on_row(&mut self, to: NodeId, bytes: &[u8]) {
        let word = |at: usize| {
            let word = bytes.get(at..at + 8).and_then(|word| word.try_into().ok());
            word.map_or(0, u64::from_le_bytes)
        };
        self.rows += 1;
        let promised = Ballot::unpack(word(PROMISED));
        self.row_promised = Some(promised);
        let flags = self.flags.entry(to).or_default();
        if bytes.len() > FLAGS {
            *flags = RowFlags(word(FLAGS));
        }
        if flags.has(RowFlags::PASSIVE) {
            self.passive = Some((to, promised));
        } else if self.passive.is_some_and(|(leader, _)| leader == to) {
            self.passive = None;
        }
        let vote = (Ballot::unpack(word(ACCEPTED_BALLOT)), Slot(word(ACCEPTED_SLOT)));
        self.vote = self.vote.max(vote);
    }

    /// Observes a message.
    pub(crate) fn on_message(&mut self, bytes: &bytes::Bytes) {
        self.messages += 1;
        match codec::decode(bytes.clone()) {
            Ok(Message::Promise { ballot, .. } | Message::Prepare { ballot, .. }) => {
                self.promised = self.promised.max(ballot);
            }
            Ok(Message::CatchUpReply { entries, .. }) if entries.is_empty() => {
                self.empty_answers += 1;
            }
            _ => {}
        }
    }
}
