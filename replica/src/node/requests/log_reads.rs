//! Reads the log for the application, returning only the commands that took effect (rule S12).
//!
//! These reads only use the page cache, for the reason explained in `peer_reads.rs`.

use crate::client::outcome::{Committed, Failure, LogEvent, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::Terms;
use crate::node::log::peer_reads::MISS_TIMEOUT;
use crate::node::requests::sessions::Expiry;
use crate::state::omissions::Omissions;
use quorate_consensus::batch::{
    CONTROL_SESSION, NewCluster, Part, ResetTime, take_group, take_item,
};
use quorate_consensus::{Entry, Nanos, Paxos, PersistNumber, Slot, Stamp, ValueKind};
use quorate_pmem_log::{Log, LogError};

/// Maximum number of waiting reads.
const READS_MAX: usize = 256;
/// Payload bytes per read, unless one entry has more.
const READ_BYTES: usize = 1 << 20;

/// Reads that wait for their slot, or for the disk.
#[derive(Default)]
pub(crate) struct LogReads {
    waiting: Vec<LogRead>,
}

struct LogRead {
    first: Slot,
    reply: ReplySender<Committed>,
    terms: Terms,
    /// Set when `first` is applied.
    ready: Option<Ready>,
}

/// A value can be applied before its record reaches the log, which may still hold an older record
/// for that slot. Once `barrier` is durable, the log has the chosen values up to `through`.
#[derive(Clone, Copy)]
struct Ready {
    through: Slot,
    barrier: PersistNumber,
    since: Nanos,
}

/// The parts of the replica that a read needs.
pub(crate) struct Readable<'a> {
    pub(crate) core: &'a Paxos,
    pub(crate) log: &'a Log,
    pub(crate) omissions: &'a Omissions,
    /// The first usable slot of the log.
    pub(crate) first: Slot,
}

impl LogReads {
    pub(crate) fn push(&mut self, first: Slot, reply: ReplySender<Committed>, terms: Terms) {
        self.waiting.retain(|read| !read.reply.is_closed());
        if self.waiting.len() >= READS_MAX {
            let _ = reply.send(Err(Failure::Rejected(Reason::Busy)));
            return;
        }
        self.waiting.push(LogRead { first: first.max(Slot(1)), reply, terms, ready: None });
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Answers at most one read, to keep the iteration short. Returns whether it did.
    pub(crate) fn serve(&mut self, from: &Readable<'_>, now: Nanos) -> bool {
        for index in 0..self.waiting.len() {
            if let Some(outcome) = self.waiting[index].attempt(from, now) {
                let _ = self.waiting.remove(index).reply.send(outcome.map_err(Failure::Rejected));
                return true;
            }
        }
        false
    }

    /// Completes the reads that have timed out. Finding nothing counts as success, except during an
    /// outage.
    pub(crate) fn expire(&mut self, expiry: &Expiry) {
        let has_ended =
            |read: &mut LogRead| expiry.of(&read.terms, || read.reply.is_closed()).is_some();
        for read in self.waiting.extract_if(.., has_ended) {
            let _ = read.reply.send(match read.ready {
                None if expiry.is_outage => Err(Failure::Rejected(expiry.reason.clone())),
                None => Ok(Committed { events: Vec::new(), next: read.first }),
                Some(_) => Err(Failure::Rejected(Reason::TimedOut)),
            });
        }
    }

    pub(crate) fn fail_all(&mut self, reason: &Reason) {
        for read in self.waiting.drain(..) {
            let _ = read.reply.send(Err(Failure::Rejected(reason.clone())));
        }
    }
}

impl LogRead {
    /// The outcome; `None` while the read must wait.
    fn attempt(&mut self, from: &Readable<'_>, now: Nanos) -> Option<Result<Committed, Reason>> {
        let through = from.core.applied_slot();
        if self.first > through {
            return None;
        }
        let first = from.first.max(from.omissions.known_from());
        if self.first < first {
            return Some(Err(Reason::Trimmed { first }));
        }
        let ready = *self.ready.get_or_insert_with(|| Ready {
            through,
            barrier: from.core.checkpoint_barrier(),
            since: now,
        });
        if ready.barrier > from.core.durable_through() {
            return None;
        }

        let read = if now.since(ready.since) < MISS_TIMEOUT { Log::try_read } else { Log::read };
        let mut entries = Vec::new();
        match read(from.log, self.first, READ_BYTES, &mut entries) {
            Ok(()) => {}
            Err(LogError::WouldBlock) => return None,
            Err(error) => return Some(Err(Reason::LogUnreadable(error.to_string()))),
        }

        let mut committed = Committed { events: Vec::new(), next: self.first };
        for entry in &entries {
            if entry.slot != committed.next || entry.slot > ready.through {
                break;
            }
            add_executed(&mut committed, entry, from.omissions);
        }
        let is_missing = committed.next == self.first;
        let missing = || Reason::LogUnreadable(format!("slot {} is missing", self.first));
        Some(if is_missing { Err(missing()) } else { Ok(committed) })
    }
}

/// Appends the events of `entry`, without the commands that had no effect.
fn add_executed(committed: &mut Committed, entry: &Entry, omissions: &Omissions) {
    committed.next = entry.slot.next();
    let mut add = |event| committed.events.push((entry.slot, event));
    let value = &entry.value;
    let (stamp, mut groups) = match (value.kind, value.bytes.split_first_chunk()) {
        (ValueKind::Commands, Some(batch)) if Part::of_batch(&value.bytes).is_none() => batch,
        _ => return,
    };
    add(LogEvent::TimeStamp(Stamp::from_bytes(*stamp).ms));

    let mut number = 0;
    while let Some(mut group) = take_group(&mut groups) {
        while let Some(item) = take_item(&mut group.commands) {
            if group.header.session != CONTROL_SESSION {
                if omissions.is_executed((entry.slot, number)) {
                    add(LogEvent::Command(value.bytes.slice_ref(item).into()));
                }
                number += 1;
            } else if let Some(NewCluster { cluster, .. }) = NewCluster::decode(item) {
                add(LogEvent::NewCluster(cluster));
            } else if let Some(ResetTime { set_back_ms }) = ResetTime::decode(item) {
                add(LogEvent::TimeSetBack(set_back_ms));
            }
        }
    }
}
