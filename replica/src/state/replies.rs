//! Replies to one command group or read.
//!
//! # Why a budget ends before a command, and never inside it
//!
//! The size of a reply is known only after its command has taken effect. A limit that shortened or
//! dropped a reply would lose it, and one that the state machine had to obey would make the outcome
//! of a command depend on its neighbours. Each command may therefore write a full reply, and a
//! spent budget only keeps the next one from starting (rule S7):
//!
//! * If its own request has spent the budget, the rest of that request is *skipped*. The caller
//!   gets fewer replies than it has sent commands, and can send the others again.
//! * If other requests have, it is *deferred*: it keeps its sequence number, and its session sends
//!   it again. The caller notices only the delay.
//!
//! Work ([`crate::StateMachine::last_work`]) is unknown in advance in the same way, and is taken
//! from the same budget.
//!
//! # Why a request has the budget of a batch
//!
//! A request that spends its budget has then spent that of its batch, too. So the replies of a
//! batch can only *end* it: no command is left out while a later one is applied. A leader that
//! executes the batch ahead, without knowing the replies, relies on that (rule S13).

use crate::arena;
use crate::state::guard::guard;
use crate::state::state_machine::{Context, StateMachine};
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::{Group, put_item, take_item};
use quorate_consensus::{Payload, ReplyPayload, Value};
use std::time::Duration;

/// Size of the replies to a request, or to a batch, from which on its further commands are left
/// out. A session with as many unacknowledged replies waits for a later batch.
pub(crate) const REPLY_BUDGET_BYTES: usize = 16 << 20;
/// The same for the queries of a read. It is lower, since to repeat them costs no log.
pub(crate) const READ_BYTES_MAX: usize = 2 << 20;
/// Work that spends a whole budget: of a request, of a batch, or of a read.
pub(crate) const WORK_BUDGET: Duration = Duration::from_millis(40);

/// The bytes of replies that this work counts as.
#[inline]
fn bytes_of(work: Duration) -> usize {
    if work.is_zero() {
        return 0;
    }
    let share = work.min(WORK_BUDGET).as_nanos() as u64 * REPLY_BUDGET_BYTES as u64;
    (share / WORK_BUDGET.as_nanos() as u64) as usize
}

/// Number of commands that the state machine prepares together.
pub(crate) const PREPARED: usize = 32;

/// Collects replies as length-prefixed items. The buffers are reused, unless they are large.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    next: BytesMut,
    items: BytesMut,
}

/// The part of a group that is due.
pub(crate) struct DueCommands<'a> {
    pub(crate) group: &'a Group<'a>,
    /// Commands at its start that were applied before.
    pub(crate) duplicates: u32,
    /// The value that contains the group.
    pub(crate) value: &'a Payload,
    /// Size of the replies, with their work, from which on no further command starts; above 0.
    pub(crate) room: usize,
}

/// What [`Replies::apply`] has done.
pub(crate) struct Applied {
    pub(crate) replies: ReplyPayload,
    /// The index in the group at which it stopped.
    pub(crate) end: u32,
    /// What the replies and the work take from the budget.
    pub(crate) spent: usize,
}

impl Replies {
    /// Makes room for `bytes` more, so that most replies need no allocation.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        arena::reserve(&mut self.items, bytes);
    }

    /// Whether the replies so far leave room for another query of the same read.
    pub(crate) fn has_room_for_query(&self) -> bool {
        self.items.len() < READ_BYTES_MAX
    }

    /// Adds the reply that `write` writes.
    pub(crate) fn add<R>(&mut self, write: impl FnOnce(&mut BytesMut) -> R) -> R {
        self.next.clear();
        let returned = write(&mut self.next);
        put_item(&mut self.items, &self.next);
        returned
    }

    /// Takes the replies added since the last call.
    pub(crate) fn take(&mut self) -> Bytes {
        self.release_large_buffer();
        arena::take(&mut self.items)
    }

    fn release_large_buffer(&mut self) {
        if self.next.capacity() > READ_BYTES_MAX {
            self.next = BytesMut::new();
        }
    }

    /// Applies commands. Calls `position` before each one, with the distance of its item from the
    /// end of the group.
    pub(crate) fn apply(
        &mut self,
        machine: &mut dyn StateMachine,
        context: &Context,
        DueCommands { group, duplicates, value, room }: DueCommands<'_>,
        position: impl Fn(usize),
    ) -> Applied {
        let count = group.header.count;
        self.reserve(16 * count as usize);
        let shared_bytes_min = Value::LARGE_BYTES.max(value.len() - value.len() / 8);

        let mut commands = group.commands;
        let mut index = 0;
        let mut work_bytes = 0;
        while index < count && self.items.len() + work_bytes < room {
            if count > 1 && (index as usize).is_multiple_of(PREPARED) {
                let _ = guard(|| machine.prepare(next_items(commands, &mut [&[]; PREPARED])));
            }
            position(commands.len());
            if let Some(command) = take_item(&mut commands)
                && index >= duplicates
            {
                self.add(|reply| {
                    if command.len() >= shared_bytes_min {
                        machine.apply_shared(context, value.slice_ref(command).into(), reply);
                    } else {
                        machine.apply(context, command, reply);
                    }
                });
                work_bytes += bytes_of(guard(|| machine.last_work()).unwrap_or_default());
            }
            index += 1;
        }
        self.release_large_buffer();
        let replies = arena::take_payload(&mut self.items);
        Applied { spent: replies.len() + work_bytes, replies, end: index }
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
