//! The queue of messages waiting to be sent to one connection.
//!
//! The dispatcher pushes messages and the connection takes them. The dispatcher never waits for a
//! slow client and never skips a message. Instead, a mailbox that fills up is disconnected
//! permanently and its connection is closed. There is a size limit per mailbox, and another for all
//! mailboxes together.

use super::Kind;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Maximum size of one mailbox, as in Redis.
const MAILBOX_BYTES_MAX: usize = 32 << 20;
/// Maximum size of all mailboxes of this replica.
pub(super) const MAILBOXES_BYTES_MAX: usize = 256 << 20;
/// The per-message overhead that we count in addition to the data.
const MESSAGE_OVERHEAD_BYTES: usize = 128;
/// Messages up to this size are sent together.
const TAKEN_BYTES: usize = 64 << 10;

/// The size of all mailboxes of this replica.
pub(super) type MailboxBytes = Arc<AtomicUsize>;

/// A published message. All mailboxes share one copy, which is counted once for as long as any of
/// them holds it.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) channel: Bytes,
    pub(crate) text: Bytes,
    /// See `position.rs`.
    pub(super) position: u64,
    all_bytes: MailboxBytes,
}

impl Message {
    pub(super) fn new(
        position: u64,
        channel: &Bytes,
        text: &Bytes,
        all_bytes: &MailboxBytes,
    ) -> Arc<Self> {
        let all_bytes = Arc::clone(all_bytes);
        let message = Self { channel: channel.clone(), text: text.clone(), position, all_bytes };
        message.all_bytes.fetch_add(message.bytes(), Ordering::Relaxed);
        Arc::new(message)
    }

    fn bytes(&self) -> usize {
        self.channel.len() + self.text.len()
    }
}

impl Drop for Message {
    fn drop(&mut self) {
        self.all_bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

/// A message for the subscription to `name`, a channel or a pattern.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) kind: Kind,
    pub(crate) name: Bytes,
    pub(crate) message: Arc<Message>,
}

impl Delivery {
    /// The size that counts towards its own mailbox's limit.
    fn bytes(&self) -> usize {
        self.own_bytes() + self.message.bytes()
    }

    /// The size that counts towards the limit for all mailboxes.
    fn own_bytes(&self) -> usize {
        MESSAGE_OVERHEAD_BYTES + if self.kind == Kind::Pattern { self.name.len() } else { 0 }
    }
}

/// The subscriber missed messages, and its connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "some pub/sub messages could not be delivered to this subscriber, so its connection must be \
     closed. The client should reconnect and subscribe again"
)]
pub(crate) struct Disconnected;

#[derive(Debug, Default)]
struct Queue {
    deliveries: VecDeque<Delivery>,
    /// The size of `deliveries` plus the deliveries that the connection is currently sending.
    waiting_bytes: usize,
    taken_bytes: usize,
    /// How much the deliveries being sent count towards the limit for all mailboxes.
    taken_own_bytes: usize,
    is_disconnected: bool,
}

/// A bounded queue of messages.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    queue: Mutex<Queue>,
    pub(super) has_messages: Notify,
    pub(super) is_disconnected: Notify,
}

impl Mailbox {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// Adds a message. `all_bytes` is the total size of all mailboxes. A single mailbox may use at
    /// most half of the free space, so that a few slow subscribers cannot crowd out the others.
    pub(super) fn push(&self, delivery: Delivery, all_bytes: &AtomicUsize) {
        let mut queue = self.queue();
        if queue.is_disconnected {
            return;
        }

        let bytes = delivery.bytes();
        let free = MAILBOXES_BYTES_MAX.saturating_sub(all_bytes.load(Ordering::Relaxed));
        if queue.waiting_bytes + queue.taken_bytes + bytes > MAILBOX_BYTES_MAX.min(free / 2) {
            drop(queue);
            self.disconnect(all_bytes);
            return;
        }

        all_bytes.fetch_add(delivery.own_bytes(), Ordering::Relaxed);
        queue.waiting_bytes += bytes;
        queue.deliveries.push_back(delivery);
        drop(queue);
        self.has_messages.notify_one();
    }

    /// Drops the messages and reports [`Disconnected`] to the connection.
    pub(super) fn disconnect(&self, all_bytes: &AtomicUsize) {
        let mut queue = self.queue();
        queue.is_disconnected = true;
        queue.waiting_bytes = 0;
        let deliveries = std::mem::take(&mut queue.deliveries);
        drop(queue);

        all_bytes.fetch_sub(deliveries.iter().map(Delivery::own_bytes).sum(), Ordering::Relaxed);
        drop(deliveries);
        self.has_messages.notify_one();
        self.is_disconnected.notify_one();
    }

    /// Whether a message with a position below `position` is waiting.
    pub(super) fn has_message_below(&self, position: u64) -> bool {
        self.queue().deliveries.front().is_some_and(|first| first.message.position < position)
    }

    /// Takes the next messages with positions below `end`. The connection must have sent the
    /// messages that it took before. Its own copy of them counts towards the client memory limit
    /// (see `memory.rs`).
    pub(super) fn take(
        &self,
        end: u64,
        all_bytes: &AtomicUsize,
    ) -> Result<Vec<Delivery>, Disconnected> {
        let mut queue = self.queue();
        queue.taken_bytes = 0;
        all_bytes.fetch_sub(std::mem::take(&mut queue.taken_own_bytes), Ordering::Relaxed);
        if queue.is_disconnected {
            return Err(Disconnected);
        }

        let mut taken = Vec::new();
        while queue.taken_bytes < TAKEN_BYTES
            && let Some(delivery) = queue.deliveries.pop_front_if(|it| it.message.position < end)
        {
            queue.waiting_bytes -= delivery.bytes();
            queue.taken_bytes += delivery.bytes();
            queue.taken_own_bytes += delivery.own_bytes();
            taken.push(delivery);
        }
        // These messages stay counted until the next call, so wake the connection to make that call
        // even if no more messages are waiting.
        if !taken.is_empty() {
            self.has_messages.notify_one();
        }
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(length: usize, all_bytes: &MailboxBytes) -> Delivery {
        let message = Message::new(0, &Bytes::new(), &vec![0; length].into(), all_bytes);
        Delivery { kind: Kind::Channel, name: Bytes::new(), message }
    }

    #[test]
    fn a_message_counts_once_for_all_its_subscribers() {
        let all_bytes = MailboxBytes::default();
        let message = Message::new(0, &Bytes::new(), &vec![0; 1 << 20].into(), &all_bytes);
        let mailboxes: Vec<Mailbox> = (0..1_000).map(|_| Mailbox::default()).collect();
        for mailbox in &mailboxes {
            let message = Arc::clone(&message);
            let delivery = Delivery { kind: Kind::Channel, name: Bytes::new(), message };
            mailbox.push(delivery, &all_bytes);
            assert!(!mailbox.queue().is_disconnected);
        }
        assert!(all_bytes.load(Ordering::Relaxed) < 2 << 20);

        drop(message);
        mailboxes.iter().for_each(|mailbox| mailbox.disconnect(&all_bytes));
        assert_eq!(all_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn subscriber_that_reads_nothing_is_disconnected_and_its_memory_is_free() {
        let mailbox = Mailbox::default();
        let all_bytes = MailboxBytes::default();
        let mut count = 0;
        mailbox.push(delivery(1 << 20, &all_bytes), &all_bytes);
        assert_eq!(mailbox.take(1, &all_bytes).map(|taken| taken.len()), Ok(1));
        while !mailbox.queue().is_disconnected {
            assert!(all_bytes.load(Ordering::Relaxed) <= MAILBOX_BYTES_MAX);
            mailbox.push(delivery(1 << 20, &all_bytes), &all_bytes);
            count += 1;
        }
        assert_eq!(count, 31, "the message that the connection is sending counts as well");
        assert_eq!(mailbox.take(1, &all_bytes).err(), Some(Disconnected));
        assert_eq!(all_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn slow_subscribers_do_not_crowd_out_others() {
        let all_bytes = MailboxBytes::default();
        let slow: Vec<Mailbox> = (0..100).map(|_| Mailbox::default()).collect();
        for _ in 0..40 {
            for mailbox in &slow {
                mailbox.push(delivery(1 << 20, &all_bytes), &all_bytes);
            }
            assert!(all_bytes.load(Ordering::Relaxed) < MAILBOXES_BYTES_MAX);
        }
        let quick = Mailbox::default();
        quick.push(delivery(1 << 20, &all_bytes), &all_bytes);
        assert_eq!(quick.take(1, &all_bytes).map(|taken| taken.len()), Ok(1));
    }
}
