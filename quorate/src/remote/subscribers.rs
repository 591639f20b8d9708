//! [`Subscribers`], the replica's side of one client's feeds.

use super::output::Output;
use super::wire::{FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES, WINDOW_BYTES, window_bytes};
use quorate_replica::{EventPage, Failure, Handle, PortRequests, Position, Reason};
use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker, ready};

struct Subscriber {
    source: Box<dyn quorate_replica::EventSource>,
    /// What it takes to read the same events again.
    origin: (Handle, String, Position),
    waker: Waker,
    sent_bytes: usize,
}

/// By the ID of their request.
#[derive(Default)]
pub(super) struct Subscribers {
    all: BTreeMap<u64, Subscriber>,
    /// Those that may have events. They stay here while the output has no room.
    ready: VecDeque<u64>,
    /// Those whose next event is waiting for the port's budget.
    postponed: Vec<u64>,
}

impl Subscribers {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn add(&mut self, id: u64, origin: (Handle, String, Position), waker: Waker) {
        let source = origin.0.event_source(&origin.1, origin.2);
        self.all.insert(id, Subscriber { source, origin, waker, sent_bytes: 0 });
        self.on_woken(id);
    }

    pub(super) fn remove(&mut self, id: u64) {
        if self.all.remove(&id).is_some() {
            self.ready.retain(|other| *other != id);
        }
    }

    pub(super) fn remove_all(&mut self, ids: std::ops::RangeInclusive<u64>) {
        self.all.extract_if(ids, |_, _| true).for_each(drop);
    }

    pub(super) fn on_woken(&mut self, id: u64) {
        self.ready.push_back(id);
    }

    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    pub(super) fn retry_postponed(&mut self) {
        self.ready.extend(self.postponed.drain(..));
    }

    /// Adds events to `output` while it has room. Stops at a subscription that has ended, and
    /// returns it. `Ok` means that it has used up its window.
    #[inline]
    pub(super) fn send(&mut self, output: &mut Output) -> Option<(u64, Result<(), Failure>)> {
        while let Some(id) = self.ready.pop_front_if(|_| output.has_room_for_events()) {
            let Some(subscriber) = self.all.get_mut(&id) else { continue };
            let end = match subscriber.poll_page(output) {
                Poll::Pending => continue,
                Poll::Ready(Ok(None)) => {
                    self.postponed.push(id);
                    continue;
                }
                Poll::Ready(Ok(Some(page))) => {
                    output.push_events(id, &page);
                    if subscriber.sent_bytes < WINDOW_BYTES {
                        // It goes to the back, so that it cannot starve the others.
                        self.ready.push_back(id);
                        continue;
                    }
                    Ok(())
                }
                Poll::Ready(Err(failure)) => Err(failure),
            };
            self.all.remove(&id);
            return Some((id, end));
        }
        None
    }
}

impl Subscriber {
    /// `None` if the next events must stay in the store for now.
    fn poll_page(&mut self, output: &Output) -> Poll<Result<Option<EventPage>, Failure>> {
        let page = ready!(self.source.poll_page(&mut Context::from_waker(&self.waker)))?;
        if page.bytes() + FRAME_OVERHEAD_BYTES > FRAME_BYTES_MAX {
            return Poll::Ready(Err(Failure::Rejected(Reason::ReplyDropped)));
        }
        let (replica, topic, after) = &mut self.origin;
        if !output.may_share(&page) {
            self.source = replica.event_source(topic, *after);
            return Poll::Ready(Ok(None));
        }
        *after = page.end(*after);
        self.sent_bytes += window_bytes(&page);
        Poll::Ready(Ok(Some(page)))
    }
}
