//! Commands that the leader executes ahead of the commit (rule S13).
//!
//! The leader holds back a batch with such a command until it has applied all earlier slots. Its
//! state is then the one that every replica will have before that batch. The state machine replaces
//! the commands by their effects, and the leader proposes the batch.

use super::replicated_state::ReplicatedState;
use super::state_machine::{Context, REPLY_BYTES_MAX, StateMachine};
use bytes::{BufMut, BytesMut};
use quorate_consensus::batch::{
    BATCH_HEADER_BYTES, CONTROL_SESSION, Group, GroupHeader, SessionCommand, put_item, take_group,
    take_item,
};
use quorate_consensus::{Slot, Value, ValueKind};
use quorate_transport::integrity::crc32c;
use std::collections::BTreeMap;
use std::iter::from_fn;

/// By how much the length prefix of a replaced command can grow.
const PREFIX_BYTES: usize = 4;

fn groups(batch: &Value) -> impl Iterator<Item = Group<'_>> {
    let mut rest = batch.bytes.get(BATCH_HEADER_BYTES..).unwrap_or_default();
    from_fn(move || take_group(&mut rest))
}

fn items<'a>(group: &Group<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let mut rest = group.commands;
    from_fn(move || take_item(&mut rest))
}

/// The number of commands in a batch that satisfy `is_unresolved`.
pub(crate) fn count_unresolved(batch: &Value, is_unresolved: fn(&[u8]) -> bool) -> usize {
    let of_clients = groups(batch).filter(|group| group.header.session != CONTROL_SESSION);
    of_clients.flat_map(|group| items(&group)).filter(|command| is_unresolved(command)).count()
}

impl<M: StateMachine + ?Sized> ReplicatedState<M> {
    /// The batch for `slot` with the replacements of the state machine. It grows to at most
    /// `bytes_max`. All earlier slots must be applied.
    pub(crate) fn resolve(&mut self, slot: Slot, batch: &Value, bytes_max: usize) -> Value {
        let (Some(is_unresolved), Some(stamp)) =
            (self.machine.unresolved(), batch.bytes.first_chunk())
        else {
            return batch.clone();
        };
        let skipped = self.skipped_commands(batch);
        let due = groups(batch).zip(&skipped).flat_map(|(group, count)| items(&group).skip(*count));
        let commands: Vec<&[u8]> = due.collect();

        let time_ms = self.machine_time_ms(u64::from_le_bytes(*stamp));
        let context = Context { slot, time_ms, reply_bytes_max: REPLY_BYTES_MAX };
        let used = batch.bytes.len() + PREFIX_BYTES * count_unresolved(batch, is_unresolved);
        let room = bytes_max.saturating_sub(used);
        let mut replacements = self.machine.resolve(&context, &commands, room).into_iter();

        let mut bytes = BytesMut::from(&stamp[..]);
        let mut replaced = BytesMut::new();
        for (group, skipped) in groups(batch).zip(skipped) {
            replaced.clear();
            for (index, command) in items(&group).enumerate() {
                let replacement =
                    (index >= skipped).then(|| replacements.next()).flatten().flatten();
                put_item(&mut replaced, replacement.as_deref().unwrap_or(command));
            }
            GroupHeader { length: replaced.len() as u32, ..group.header }.encode(&mut bytes);
            bytes.put_slice(&replaced);
        }
        if bytes.len() > bytes_max.max(batch.bytes.len()) {
            // No log could store it. The commands are applied as they are.
            return batch.clone();
        }
        Value { kind: ValueKind::Commands, checksum: crc32c(&bytes), bytes: bytes.freeze().into() }
    }

    /// For each group, how many of its first commands will not reach the state machine: they are
    /// duplicates, follow a gap, or have no session.
    fn skipped_commands(&self, batch: &Value) -> Vec<usize> {
        // The next sequence number of the sessions of this batch. `None` for a new session.
        let mut expected: BTreeMap<u64, Option<u64>> = BTreeMap::new();
        let skipped = |group: Group<'_>| {
            let GroupHeader { session, first_sequence, count, .. } = group.header;
            if session == CONTROL_SESSION {
                for command in items(&group).filter_map(SessionCommand::decode) {
                    if let SessionCommand::Open { session, .. } = command {
                        expected.entry(session).or_insert(self.sessions.next_sequence(session));
                    }
                }
                return usize::MAX;
            }

            let next = match expected.get(&session) {
                Some(next) => Some(next.unwrap_or(first_sequence)),
                None => self.sessions.next_sequence(session),
            };
            let Some(next) = next.filter(|next| first_sequence <= *next) else { return usize::MAX };
            expected.insert(session, Some(next.max(first_sequence.saturating_add(count.into()))));
            (next - first_sequence) as usize
        };
        groups(batch).map(skipped).collect()
    }
}
