//! [`EventStore`], through which a replica's events reach its subscribers on any thread.
//!
//! # Why the replica never waits for the lock
//!
//! A subscriber may be preempted while it holds the lock. The replica therefore puts each slot's
//! events in a queue, and only indexes them if the lock is free. Otherwise its holder does that as
//! it leaves.

use super::encoding::{last_place, pairs, take_record};
use super::feed::{EventPage, EventSource};
use super::position::{Place, Position};
use super::retained::{Retained, cost};
use crate::budgets::Budgets;
use crate::client::outcome::{Failure, Reason};
use crate::status::EventStatus;
use bytes::Bytes;
use crossbeam_queue::SegQueue;
use parking_lot::Mutex;
use quorate_consensus::Slot;
use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

/// A subscriber takes about this much at a time, which also bounds how long it holds the lock.
const READ_BYTES: usize = 64 << 10;
const READ_RUNS_MAX: usize = 256;

/// Subscribers that were waiting. Dropping this wakes them.
pub(crate) type Woken = Vec<oneshot::Sender<()>>;

/// What subscribers may get from this replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum Condition {
    /// Nothing yet, because the replay after a restart has not been checked (rule D5).
    #[default]
    Unverified,
    /// Its events. It may not have caught up with its cluster since it started.
    Verified,
    /// Its events, and a verdict on positions that it does not know.
    CaughtUp,
    Failed(Reason),
}

/// A replica's retained events.
#[derive(Debug)]
pub(crate) struct EventStore {
    /// The blocks that are not in `index` yet.
    queue: SegQueue<Bytes>,
    index: Mutex<Index>,
    /// The number of [`LocalSource`]s. Each remote feed has one too.
    feeds: AtomicUsize,
    /// What [`EventStore::status`] found when it last got the lock.
    sampled_bytes: AtomicUsize,
    sampled_oldest_slot: AtomicU64,
}

#[derive(Debug, Default)]
struct Index {
    retained: Retained,
    bytes_max: usize,
    /// A host may allow less.
    budgets: Option<Arc<Budgets>>,
    /// The topics that have events or waiting subscribers.
    topics: HashMap<Box<[u8]>, Topic>,
    condition: Condition,
    /// Subscribers of quiet topics move on to this place. Otherwise they would fall behind what a
    /// replica remembers of their topic, and could not resume.
    progress: Place,
}

#[derive(Debug, Default)]
struct Topic {
    /// The records of each run, and the place of its last one.
    runs: VecDeque<(Place, Bytes)>,
    waiting: Woken,
}

impl EventStore {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        let index = Mutex::new(Index { bytes_max, ..Index::default() });
        let (feeds, sampled_bytes, sampled_oldest_slot) = Default::default();
        Arc::new(Self { queue: SegQueue::new(), index, feeds, sampled_bytes, sampled_oldest_slot })
    }

    /// Limits the events to this replica's share of `budgets`, from the next one on.
    pub(crate) fn share(&self, budgets: &Arc<Budgets>) {
        self.with(|index, _| index.budgets = Some(Arc::clone(budgets)));
    }

    /// Never blocks. While a subscriber holds the lock, this repeats the last figures.
    pub(crate) fn status(&self) -> EventStatus {
        if let Some(index) = self.index.try_lock() {
            self.sampled_bytes.store(index.retained.bytes(), Ordering::Relaxed);
            self.sampled_oldest_slot.store(index.retained.oldest_slot().0, Ordering::Relaxed);
            drop(index);
            self.index_queued(&mut Woken::new());
        }
        EventStatus {
            feeds: self.feeds.load(Ordering::Relaxed),
            retained_bytes: self.sampled_bytes.load(Ordering::Relaxed),
            oldest_slot: Slot(self.sampled_oldest_slot.load(Ordering::Relaxed)),
        }
    }

    /// Adds the events of one slot, and collects their subscribers in `woken`. Never blocks.
    pub(crate) fn append(&self, block: Bytes, woken: &mut Woken) {
        self.queue.push(block);
        self.index_queued(woken);
    }

    fn index_queued(&self, woken: &mut Woken) {
        loop {
            // One thread queues a block and then tries the lock. Another releases the lock and then
            // looks at the queue. The fence makes at least one of them see the other's step.
            fence(Ordering::SeqCst);
            if self.queue.is_empty() {
                return;
            }
            let Some(mut index) = self.index.try_lock() else { return };
            index.drain(&self.queue, woken);
        }
    }

    /// Waits for the lock, and calls `access` with everything that was appended so far.
    fn with<R>(&self, access: impl FnOnce(&mut Index, &mut Woken) -> R) -> R {
        let mut woken = Woken::new();
        let mut index = self.index.lock();
        index.drain(&self.queue, &mut woken);
        let result = access(&mut index, &mut woken);
        drop(index);
        self.index_queued(&mut woken);
        result
    }

    /// The events for a checkpoint.
    pub(crate) fn retained(&self) -> Retained {
        self.with(|index, _| index.retained.clone())
    }

    /// Replaces the events with those of a checkpoint.
    pub(crate) fn restore(&self, retained: Retained) {
        self.with(|index, woken| {
            index.wake_all(woken);
            index.topics.clear();
            index.progress = Place::default();
            for block in retained.pages.iter().flat_map(|page| &page.blocks) {
                index.add_runs(block, woken);
            }
            index.retained = retained;
        });
    }

    /// Keeps at least as many events as there are now, for a tool that knows no options.
    pub(crate) fn keep_as_many(&self) {
        self.with(|index, _| index.bytes_max = index.bytes_max.max(index.retained.bytes()));
    }

    /// The era that a subscriber would get with its next event.
    pub(crate) fn era(&self) -> u64 {
        self.with(|index, _| index.retained.era().unwrap_or_default())
    }

    /// Begins the era `id` (rule F3). Older positions after `uncertain_after` become invalid,
    /// because the recovery may have replaced their events.
    pub(crate) fn begin_era(&self, id: u64, uncertain_after: Option<Slot>) {
        self.with(|index, woken| {
            index.retained.begin_era(id, uncertain_after);
            index.wake_all(woken);
        });
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        self.with(|index, woken| {
            index.condition = condition;
            index.wake_all(woken);
        });
    }
}

impl Index {
    fn drain(&mut self, queue: &SegQueue<Bytes>, woken: &mut Woken) {
        while let Some(block) = queue.pop() {
            let share = self.budgets.as_ref().map_or(usize::MAX, |it| it.event_bytes_each());
            let bytes_max = self.bytes_max.min(share);
            // Trim first, so that even a slot above the limit reaches those who are waiting for it.
            let room = bytes_max.saturating_sub(cost(&block));
            while self.retained.bytes() > room
                && let Some(page) = self.retained.pop()
            {
                page.blocks.iter().for_each(|block| self.drop_runs(block));
                if self.retained.is_forgetful() && page.last_slot() > self.progress.0 {
                    let slot = page.last_slot().max(self.retained.newest_slot());
                    self.progress = Position::after(slot).place;
                    self.wake_all(woken);
                }
            }
            self.add_runs(&block, woken);
            self.retained.push(block, bytes_max);
        }
    }

    fn topic(&mut self, name: &[u8]) -> &mut Topic {
        if !self.topics.contains_key(name) {
            self.topics.insert(name.into(), Topic::default());
        }
        self.topics.get_mut(name).expect("it was just inserted")
    }

    fn add_runs(&mut self, block: &Bytes, woken: &mut Woken) {
        for (name, records) in pairs(block) {
            let topic = self.topic(name);
            topic.runs.extend(last_place(records).map(|last| (last, block.slice_ref(records))));
            woken.append(&mut topic.waiting);
        }
    }

    fn drop_runs(&mut self, block: &[u8]) {
        for (name, _) in pairs(block) {
            let runs = &mut self.topic(name).runs;
            let dropped = runs.pop_front();
            if runs.capacity() > 4 * runs.len() + 8 {
                runs.shrink_to(2 * runs.len());
            }
            if let Some((last, _)) = dropped {
                self.retained.mark(name, last);
            }
            self.remove_if_unused(name);
        }
    }

    fn remove_if_unused(&mut self, name: &[u8]) {
        if self.topics.get(name).is_some_and(|it| it.runs.is_empty() && it.waiting.is_empty()) {
            self.topics.remove(name);
        }
    }

    fn wake_all(&mut self, woken: &mut Woken) {
        self.topics.retain(|_, topic| {
            woken.append(&mut topic.waiting);
            !topic.runs.is_empty()
        });
    }

    /// The first events of `topic` that follow `after`. `None` if there are none yet.
    fn read(&self, topic: &[u8], after: Position) -> Result<Option<EventPage>, Reason> {
        let era = match (&self.condition, self.retained.era()) {
            (Condition::Failed(reason), _) => return Err(reason.clone()),
            (Condition::Unverified, _) => return Ok(None),
            (_, Some(era)) if self.retained.knows(after) => era,
            (Condition::Verified, _) => return Ok(None),
            (Condition::CaughtUp, Some(_)) => return Err(Reason::ForeignPosition),
            // The position may come from a replica that has already applied the upgrade.
            (Condition::CaughtUp, None) if after.era != 0 => return Ok(None),
            (Condition::CaughtUp, None) => return Err(Reason::ProtocolTooOld),
        };
        self.retained.check(topic, after)?;
        let lacks_era =
            after.era == 0 && after != Position::START && self.condition == Condition::CaughtUp;
        let has_news = lacks_era || self.progress > after.place;
        let news = has_news.then(|| EventPage::empty(Position { place: self.progress, era }));
        let Some(Topic { runs, .. }) = self.topics.get(topic) else { return Ok(news) };

        let first = runs.partition_point(|(last, _)| *last <= after.place);
        let mut page = EventPage { runs: VecDeque::new(), last: after };
        let mut bytes = 0;
        for (place, records) in runs.range(first..).take(READ_RUNS_MAX) {
            if bytes > 0 && bytes + records.len() > READ_BYTES {
                break;
            }
            page.runs.push_back(following(records, after.place));
            page.last = Position { place: *place, era };
            bytes += records.len();
        }
        Ok(if bytes > 0 { Some(page) } else { news })
    }
}

/// The records that follow `after`.
fn following(records: &Bytes, after: Place) -> Bytes {
    let (mut start, mut rest) = (&records[..], &records[..]);
    while take_record(&mut rest).is_some_and(|record| record.place <= after) {
        start = rest;
    }
    records.slice_ref(start)
}

/// Reads one topic from the replica in this process.
#[derive(Debug)]
pub(crate) struct LocalSource {
    store: Arc<EventStore>,
    topic: Box<[u8]>,
    after: Position,
    /// Closes when it is worth reading again. Polling it takes no lock.
    wake_up: Option<oneshot::Receiver<()>>,
}

impl LocalSource {
    pub(crate) fn new(store: Arc<EventStore>, topic: &str, after: Position) -> Self {
        store.feeds.fetch_add(1, Ordering::Relaxed);
        Self { store, topic: topic.as_bytes().into(), after, wake_up: None }
    }
}

impl EventSource for LocalSource {
    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Result<EventPage, Failure>> {
        let Self { store, topic, after, wake_up } = self;
        loop {
            if let Some(receiver) = wake_up {
                let _ = ready!(Pin::new(receiver).poll(context));
                *wake_up = None;
            }
            let read = store.with(|index, _| {
                let read = index.read(topic, *after);
                if matches!(read, Ok(None)) {
                    let (sender, receiver) = oneshot::channel();
                    index.topic(topic).waiting.push(sender);
                    *wake_up = Some(receiver);
                }
                read
            });
            if let Some(page) = read.map_err(Failure::Rejected)? {
                *after = page.end(*after);
                return Poll::Ready(Ok(page));
            }
        }
    }
}

impl Drop for LocalSource {
    fn drop(&mut self) {
        self.store.feeds.fetch_sub(1, Ordering::Relaxed);
        // A topic without events would keep the subscriber's entry forever.
        if self.wake_up.take().is_some() {
            self.store.with(|index, _| {
                index.topic(&self.topic).waiting.retain(|sender| !sender.is_closed());
                index.remove_if_unused(&self.topic);
            });
        }
    }
}
