//! [`Scheduler`], which decides which of a loop's connections run next, and runs them.

use super::loop_socket::{Signal, is_end};
use mio::{Events, Token};
use quorate_replica::Mailbox;
use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

/// Maximum number of socket events per system call.
const EVENTS_MAX: usize = 1024;
/// How long one pass may take. On the replica's thread, no command commits meanwhile.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(1);
/// The clock is read after this many connections.
const CONNECTIONS_PER_CHECK: usize = 4;
/// After input, a connection goes first for this many wake-ups, which cover its replies.
const URGENT_WAKE_UPS: u8 = 4;
/// How many other connections, such as subscribers, run in one pass. However many there are, they
/// then delay a command by only this many writes.
const BACKGROUND_MAX: usize = 8;

/// The state machine of a connection.
pub(super) type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What other threads, and the connections themselves, ask of a loop. Each has a socket's key.
pub(super) enum Change {
    Add(usize, Arc<Signal>),
    /// The loop runs this from now on, instead of waking the task that has the socket.
    Serve(usize, Work),
    Wake(usize),
    Remove(usize),
}

struct Slot {
    signal: Arc<Signal>,
    waker: Waker,
    work: Option<Work>,
    is_ready: bool,
    urgency: u8,
    /// Until when its stream is polled, rather than waited for.
    #[cfg(feature = "rdma")]
    polled_until: Option<Instant>,
}

/// The connections of one loop.
pub(super) struct Scheduler {
    poll: mio::Poll,
    events: Events,
    /// Whether the kernel may have events that nobody will announce again.
    pub(super) has_events: bool,
    /// By key.
    slots: Vec<Option<Slot>>,
    urgent: VecDeque<usize>,
    background: VecDeque<usize>,
    /// The streams that have a `polled_until`.
    polled: Vec<usize>,
    #[cfg_attr(not(feature = "rdma"), expect(dead_code, reason = "only streams are polled"))]
    spin: Duration,
    changes: Vec<Change>,
    /// The sockets whose peer has closed before their [`Change::Add`] arrived. That event is not
    /// repeated. A key's next owner may inherit the mark, which only costs it some empty reads.
    closed_early: BTreeSet<usize>,
}

impl Scheduler {
    /// An RDMA stream is polled for `spin` after each use, which saves an interrupt and a system
    /// call per message.
    pub(super) fn new(poll: mio::Poll, spin: Duration) -> Self {
        let (slots, urgent, background, polled, changes, closed_early) = Default::default();
        let events = Events::with_capacity(EVENTS_MAX);
        Self {
            poll,
            events,
            has_events: false,
            slots,
            urgent,
            background,
            polled,
            spin,
            changes,
            closed_early,
        }
    }

    /// Whether a connection is ready to run.
    pub(super) fn has_work(&self) -> bool {
        !self.urgent.is_empty() || !self.background.is_empty()
    }

    /// Whether there are streams that only [`Scheduler::poll_streams`] watches.
    pub(super) fn is_polling(&self) -> bool {
        !self.polled.is_empty()
    }

    /// Waits for socket events, without a limit if `timeout` is `None`.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) {
        let is_interrupted = self.poll.poll(&mut self.events, timeout).is_err();
        let mut count = 0;
        for event in &self.events {
            count += 1;
            let Token(key) = event.token();
            let Some(Some(slot)) = self.slots.get_mut(key) else {
                self.closed_early.extend(is_end(event).then_some(key));
                continue;
            };
            slot.signal.on_event(event);
            if event.is_readable() {
                slot.urgency = URGENT_WAKE_UPS;
            }
            slot.schedule(key, &mut self.urgent, &mut self.background);
        }
        self.has_events = is_interrupted || count == EVENTS_MAX;
    }

    /// Runs the connections that are ready, for about a [`TIME_SLICE`] at most.
    pub(super) fn run(&mut self, mailbox: &Mailbox<Change>, mut free: impl FnMut(usize)) {
        if !mailbox.is_empty() {
            let mut changes = std::mem::take(&mut self.changes);
            mailbox.take(&mut changes);
            changes.drain(..).for_each(|change| self.apply(change, &mut free));
            self.changes = changes;
        }

        let mut start = None;
        let mut has_time = |done: usize| {
            done % CONNECTIONS_PER_CHECK != 1
                || start.get_or_insert_with(Instant::now).elapsed() < TIME_SLICE
        };
        let mut done = 0;
        while !self.urgent.is_empty()
            && has_time(done)
            && let Some(key) = self.urgent.pop_front()
        {
            self.serve(key);
            done += 1;
        }
        for done in 0..self.background.len().min(BACKGROUND_MAX) {
            let Some(key) = self.background.pop_front_if(|_| has_time(done)) else { break };
            self.serve(key);
        }

        // A connection that has yielded must see what has arrived on its socket in the meantime.
        self.has_events |= !mailbox.is_empty();
    }

    fn apply(&mut self, change: Change, free: &mut impl FnMut(usize)) {
        let key = match change {
            Change::Add(key, signal) => {
                if self.closed_early.remove(&key) {
                    signal.on_closed();
                }
                self.slots.resize_with(self.slots.len().max(key + 1), || None);
                self.slots[key] = Some(Slot::new(signal));
                key
            }
            Change::Serve(key, work) => {
                let Some(Some(slot)) = self.slots.get_mut(key) else { return };
                slot.signal.on_served();
                (slot.work, slot.urgency) = (Some(work), URGENT_WAKE_UPS);
                key
            }
            Change::Wake(key) => key,
            Change::Remove(key) => {
                let slot = self.slots[key].take();
                let _ = catch_unwind(AssertUnwindSafe(|| drop(slot)));
                return free(key);
            }
        };
        // A late wake-up may reach the key's next owner, which does no harm.
        if let Some(Some(slot)) = self.slots.get_mut(key) {
            slot.schedule(key, &mut self.urgent, &mut self.background);
        }
    }

    fn serve(&mut self, key: usize) {
        let Some(slot) = &mut self.slots[key] else { return };
        slot.is_ready = false;
        slot.urgency = slot.urgency.saturating_sub(1);
        let Some(work) = &mut slot.work else { return slot.signal.wake_task() };

        slot.signal.renew_budget();
        let context = &mut Context::from_waker(&slot.waker);
        // A panic only ends its own connection, and the panic hook reports it.
        let is_open = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context).is_pending()));
        if !is_open.unwrap_or(false) {
            slot.work = None;
        }
        #[cfg(feature = "rdma")]
        if slot.signal.take_unarmed()
            && slot.polled_until.replace(Instant::now() + self.spin).is_none()
        {
            self.polled.push(key);
        }
    }

    /// Finds the streams that have input. Those that have been quiet for long enough, or all if
    /// `will_sleep`, signal their descriptors from now on.
    #[cfg_attr(not(feature = "rdma"), expect(unused_variables, reason = "there are no streams"))]
    pub(super) fn poll_streams(&mut self, will_sleep: bool) {
        #[cfg(feature = "rdma")]
        if self.is_polling() {
            let now = Instant::now();
            self.polled.retain(|&key| {
                let Some(slot) = &mut self.slots[key] else { return false };
                let is_over = will_sleep || slot.polled_until.is_none_or(|until| now >= until);
                if slot.signal.has_input(is_over) {
                    slot.urgency = URGENT_WAKE_UPS;
                    slot.schedule(key, &mut self.urgent, &mut self.background);
                } else if !is_over {
                    return true;
                }
                slot.polled_until = None;
                false
            });
        }
    }

    /// Closes all connections.
    pub(super) fn clear(&mut self) {
        (self.slots, self.urgent, self.background, self.polled) = Default::default();
    }
}

impl Slot {
    fn new(signal: Arc<Signal>) -> Self {
        Self {
            waker: Arc::clone(&signal).into(),
            signal,
            work: None,
            is_ready: false,
            urgency: URGENT_WAKE_UPS,
            #[cfg(feature = "rdma")]
            polled_until: None,
        }
    }

    fn schedule(&mut self, key: usize, urgent: &mut VecDeque<usize>, other: &mut VecDeque<usize>) {
        if !std::mem::replace(&mut self.is_ready, true) {
            if self.urgency > 0 { urgent.push_back(key) } else { other.push_back(key) }
        }
    }
}
