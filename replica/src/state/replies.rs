//! Replies to one command group or read.

use crate::arena;
use crate::state::state_machine::{Context, REPLY_BYTES_MAX, StateMachine};
use bytes::{Bytes, BytesMut};
use quorate_consensus::Value;
use quorate_consensus::batch::{Group, put_item, take_item};

/// Size of the replies to a group from which on only short ones are kept. All replicas copy and
/// keep them, on the thread that votes.
pub(crate) const GROUP_BYTES_MAX: usize = 16 << 20;
/// The same for the replies to a read. Its client can repeat the queries without a reply, and other
/// work comes in between.
pub(crate) const READ_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a short reply: most replies to writes.
const SHORT_REPLY_BYTES_MAX: usize = 1 << 10;

/// Number of commands that the state machine prepares together.
pub(crate) const PREPARED: usize = 32;

/// Collects replies as length-prefixed items. The buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    next: BytesMut,
    items: BytesMut,
}

impl Replies {
    /// For a single use, with room for `bytes`.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { next: BytesMut::new(), items: BytesMut::with_capacity(bytes) }
    }

    /// Makes room for `bytes` more, so that most replies need no allocation.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        arena::reserve(&mut self.items, bytes);
    }

    /// Adds the reply that `write` writes, or an empty one if it is too long. `write` receives
    /// `context` with the maximum size, which is small behind the first `long_bytes_max` bytes.
    pub(crate) fn add<R>(
        &mut self,
        long_bytes_max: usize,
        context: &Context,
        write: impl FnOnce(&Context, &mut BytesMut) -> R,
    ) -> R {
        let reply_bytes_max = match self.items.len() {
            used if used < long_bytes_max => REPLY_BYTES_MAX - used,
            _ => SHORT_REPLY_BYTES_MAX,
        };
        self.next.clear();
        let returned = write(&Context { reply_bytes_max, ..*context }, &mut self.next);
        if self.next.len() > reply_bytes_max {
            self.next.clear();
        }
        put_item(&mut self.items, &self.next);
        returned
    }

    /// Takes the replies added since the last call.
    pub(crate) fn take(&mut self) -> Bytes {
        self.items.split().freeze()
    }

    /// Applies the commands of `group`, except the first `duplicates`, and takes their replies.
    /// Calls `position` before each one, with the distance of its item from the end of the group.
    /// The value that contains the group has `value_bytes`.
    pub(crate) fn apply<M: StateMachine + ?Sized>(
        &mut self,
        machine: &mut M,
        context: &Context,
        group: &Group,
        duplicates: u32,
        value_bytes: usize,
        position: impl Fn(usize),
    ) -> Bytes {
        let count = group.header.count;
        self.reserve(16 * count as usize);
        let shared_bytes_min = Value::LARGE_BYTES.max(value_bytes - value_bytes / 8);

        let mut commands = &group.commands[..];
        for index in 0..count {
            if (index as usize).is_multiple_of(PREPARED) {
                machine.prepare(next_items(commands, &mut [&[]; PREPARED]));
            }
            position(commands.len());
            let Some(command) = take_item(&mut commands) else { break };
            if index >= duplicates {
                self.add(GROUP_BYTES_MAX, context, |context, reply| {
                    if command.len() >= shared_bytes_min {
                        machine.apply_shared(context, group.commands.slice_ref(command), reply);
                    } else {
                        machine.apply(context, command, reply);
                    }
                });
            }
        }
        self.take()
    }
}

/// The first items, as many as `next` holds.
pub(crate) fn next_items<'a, 'b>(
    mut items: &'a [u8],
    next: &'b mut [&'a [u8]; PREPARED],
) -> &'b [&'a [u8]] {
    let mut count = 0;
    while count < PREPARED
        && let Some(item) = take_item(&mut items)
    {
        next[count] = item;
        count += 1;
    }
    &next[..count]
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::Slot;

    fn lengths(replies: &mut Replies) -> Vec<usize> {
        let taken = replies.take();
        let mut rest = &taken[..];
        std::iter::from_fn(|| take_item(&mut rest).map(<[u8]>::len)).collect()
    }

    /// Adds a reply of `length` bytes. Returns the maximum size that the state machine received.
    fn add(replies: &mut Replies, length: usize) -> usize {
        let context = Context { slot: Slot(1), time_ms: 0, reply_bytes_max: 0 };
        replies.add(GROUP_BYTES_MAX, &context, |context, reply| {
            reply.resize(length, 1);
            context.reply_bytes_max
        })
    }

    #[test]
    fn long_replies_beyond_the_limit_are_empty_and_short_ones_are_not() {
        let mut replies = Replies::default();
        for length in [5, REPLY_BYTES_MAX, 7, GROUP_BYTES_MAX] {
            assert!(add(&mut replies, length) > GROUP_BYTES_MAX);
        }
        for length in [SHORT_REPLY_BYTES_MAX + 1, SHORT_REPLY_BYTES_MAX] {
            assert_eq!(add(&mut replies, length), SHORT_REPLY_BYTES_MAX);
        }
        let kept = [5, 0, 7, GROUP_BYTES_MAX, 0, SHORT_REPLY_BYTES_MAX];
        assert_eq!(lengths(&mut replies), kept);

        add(&mut replies, 3);
        assert_eq!(lengths(&mut replies), [3], "the next group starts empty");
    }
}
