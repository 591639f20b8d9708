//! Collects the replies to one command group or read, and limits their total size.
//!
//! # Why the budget is only checked between commands
//!
//! We only know a reply's size after its command has taken effect. Truncating or dropping the reply
//! at that point would lose it. And if the state machine had to respect the remaining budget, a
//! command's outcome would depend on its neighbours. Each command may therefore write a full reply,
//! and an exhausted budget only prevents the next command from starting (rule S7):
//!
//! * If the command's own request used up the budget, the rest of that request is skipped. The
//!   caller gets fewer replies than it sent commands, and can resend the others.
//! * If other requests used it up, the command is deferred. It keeps its sequence number, and its
//!   session resends it. The caller only notices a delay.
//!
//! The work that a command does (`ExecutionHooks::apply_metered`) is just as unpredictable, and is
//! charged to the same budget. So are the events that it emits.
//!
//! # Why a request and a batch have the same budget
//!
//! This way, a request that uses up its own budget has also used up its batch's. Large replies can
//! therefore stop a batch early, but they can never cause a command to be skipped while a later one
//! in the batch is applied. A leader that executes a batch in advance, without knowing the replies,
//! relies on this (rule S13).

use crate::arena;
use crate::state::guard::guard;
use crate::state::scope;
use crate::state::state_machine::{AnyStateMachine, Context};
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::{Group, put_item, take_item};
use quorate_consensus::{Payload, ReplyPayload, Value};
use std::time::Duration;

/// Once the replies to a request or a batch reach this size, its remaining commands are left out. A
/// session with this many bytes of unacknowledged replies has to wait for a later batch.
pub(crate) const REPLY_BUDGET_BYTES: usize = 16 << 20;
/// The reply budget for the queries of one read. It is lower because retrying a query does not use
/// any log space.
pub(crate) const READ_BYTES_MAX: usize = 2 << 20;
/// The amount of work that uses up the whole budget of a request, a batch or a read.
pub(crate) const WORK_BUDGET: Duration = Duration::from_millis(40);

/// Converts work to the equivalent number of reply bytes.
#[inline]
fn bytes_of(work: Duration) -> usize {
    if work.is_zero() {
        return 0;
    }
    let share = work.min(WORK_BUDGET).as_nanos() as u64 * REPLY_BUDGET_BYTES as u64;
    (share / WORK_BUDGET.as_nanos() as u64) as usize
}

/// Number of commands that the state machine prefetches together.
pub(crate) const PREPARED: usize = 32;

/// Collects replies as length-prefixed items. The buffers are reused, unless they are large.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    next: BytesMut,
    items: BytesMut,
    /// See [`crate::ExecutionHooks::only_appends`]. Replies then bypass `next`.
    writes_in_place: bool,
}

/// The part of a group that still has to be applied.
pub(crate) struct DueCommands<'a> {
    pub(crate) group: &'a Group<'a>,
    /// The number of commands at the group's start that were already applied.
    pub(crate) duplicates: u32,
    /// The value that contains the group.
    pub(crate) value: &'a Payload,
    /// Once the replies and their work reach this size, no further command starts. Always above 0.
    pub(crate) room: usize,
}

/// What [`Replies::apply`] has done.
pub(crate) struct Applied {
    pub(crate) replies: ReplyPayload,
    /// The index in the group at which it stopped.
    pub(crate) end: u32,
    /// How much of the budget the replies and the work have used.
    pub(crate) spent: usize,
}

impl Replies {
    pub(crate) fn new(writes_in_place: bool) -> Self {
        Self { writes_in_place, ..Self::default() }
    }

    /// Reserves space for `bytes` more, so that most replies need no allocation.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        arena::reserve(&mut self.items, bytes);
    }

    /// The size of the replies so far.
    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether the replies so far leave enough budget for another query in the same read.
    pub(crate) fn has_room_for_query(&self) -> bool {
        self.items.len() < READ_BYTES_MAX
    }

    /// Adds the reply that `write` writes.
    pub(crate) fn add<R>(&mut self, write: impl FnOnce(&mut BytesMut) -> R) -> R {
        if self.writes_in_place {
            return arena::put_item_with(&mut self.items, write);
        }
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
    /// end of the group, and `on_applied` after it, with its index, the command and its reply.
    pub(crate) fn apply<M: AnyStateMachine + ?Sized>(
        &mut self,
        machine: &mut M,
        context: &Context,
        DueCommands { group, duplicates, value, room }: DueCommands<'_>,
        position: impl Fn(usize),
        mut on_applied: impl FnMut(&M, u32, &[u8], &[u8]),
    ) -> Applied {
        let count = group.header.count;
        self.reserve(16 * count as usize);
        let shared_bytes_min = Value::LARGE_BYTES.max(value.len() - value.len() / 8);

        let mut commands = group.commands;
        let mut index = 0;
        let mut work_bytes = 0;
        let spent_before = scope::spent();
        let effects = || scope::spent() - spent_before;
        while index < count && self.items.len() + work_bytes + effects() < room {
            if count > 1 && (index as usize).is_multiple_of(PREPARED) {
                prefetch(machine, commands);
            }
            position(commands.len());
            if let Some(command) = take_item(&mut commands)
                && index >= duplicates
            {
                let work = self.add(|reply| match machine.hooks_mut() {
                    Some(hooks) if command.len() >= shared_bytes_min => {
                        hooks.apply_shared(context, value.slice_ref(command).into(), reply)
                    }
                    Some(hooks) => hooks.apply_metered(context, command, reply),
                    None => {
                        machine.methods_mut().apply(context, command, reply);
                        Duration::ZERO
                    }
                });
                on_applied(machine, index, command, &self.next);
                work_bytes += bytes_of(work);
            }
            index += 1;
        }
        self.release_large_buffer();
        let replies = arena::take_payload(&mut self.items);
        Applied { spent: replies.len() + work_bytes + effects(), replies, end: index }
    }
}

/// Announces the first [`PREPARED`] of the framed `items` to the state machine.
pub(crate) fn prefetch<M: AnyStateMachine + ?Sized>(machine: &M, mut items: &[u8]) {
    let Some(hooks) = machine.hooks() else { return };
    let mut next: [&[u8]; PREPARED] = [&[]; PREPARED];
    let mut count = 0;
    while count < PREPARED
        && let Some(item) = take_item(&mut items)
    {
        next[count] = item;
        count += 1;
    }
    let _ = guard(|| hooks.prefetch(&next[..count]));
}
