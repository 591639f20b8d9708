//! Times out operations whose reply is held by another component, or by another thread.

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::Nanos;
use std::sync::{Arc, Weak};

type Slot<T> = Mutex<Option<ReplySender<T>>>;

/// A reply that [`Deadlines`] may answer with a timeout first. The operation itself continues in
/// that case.
pub(crate) struct TimedReply<T = Bytes>(Arc<Slot<T>>);

impl<T> TimedReply<T> {
    pub(crate) fn send(self, outcome: Result<T, Failure>) {
        if let Some(reply) = self.0.lock().take() {
            let _ = reply.send(outcome);
        }
    }
}

impl<T> From<ReplySender<T>> for TimedReply<T> {
    fn from(reply: ReplySender<T>) -> Self {
        Self(Arc::new(Mutex::new(Some(reply))))
    }
}

trait TimeOut: Send + Sync {
    fn time_out(self: Arc<Self>);
}

impl<T: Send> TimeOut for Slot<T> {
    fn time_out(self: Arc<Self>) {
        TimedReply(self).send(Err(Failure::Unknown(Reason::TimedOut)));
    }
}

/// The deadlines of all unanswered [`TimedReply`]s.
#[derive(Default)]
pub(crate) struct Deadlines(Vec<(Nanos, Weak<dyn TimeOut>)>);

impl Deadlines {
    pub(crate) fn watch<T: Send + 'static>(
        &mut self,
        reply: ReplySender<T>,
        deadline: Nanos,
    ) -> TimedReply<T> {
        let reply = TimedReply::from(reply);
        self.0.push((deadline, Arc::<Slot<T>>::downgrade(&reply.0)));
        reply
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn expire(&mut self, now: Nanos) {
        let ended = self.0.extract_if(.., |(at, reply)| now >= *at || reply.strong_count() == 0);
        ended.filter_map(|(_, reply)| reply.upgrade()).for_each(TimeOut::time_out);
    }
}
