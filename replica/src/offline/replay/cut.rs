//! Finds one command within a batch, for [`Target::Before`](super::Target::Before).

use crate::offline::replay_error::ReplayError;
use crate::state::replicated_state::{AppliedCommands, Outcomes, ReplicatedState};
use crate::state::state_machine::AnyStateMachine;
use bytes::BytesMut;
use quorate_consensus::batch::{
    BATCH_HEADER_BYTES, CONTROL_SESSION, Group, GroupHeader, take_group, take_item,
};
use quorate_consensus::{Slot, Value, ValueKind};

/// Applies `value`, and returns whether that executed its client command `number`.
pub(super) fn executes<M: AnyStateMachine>(
    state: &mut ReplicatedState<M>,
    slot: Slot,
    number: u32,
    value: &Value,
) -> Result<bool, ReplayError> {
    let resolved = state.parts.on_value(value);
    let batch = resolved.as_deref().unwrap_or(&value.bytes[..]);
    let cut = cut_batch(batch, number).filter(|_| value.kind == ValueKind::Commands);
    let Cut { session, sequence, .. } = cut.ok_or(ReplayError::NoSuchCommand { slot, number })?;

    let mut watch = Watch { session, sequence, is_executed: false };
    let value = Value::new(ValueKind::Commands, BytesMut::from(batch).freeze());
    let applied = state.apply(slot, &value, &mut watch);
    applied.map_err(|source| ReplayError::StateMachine { slot, source })?;
    Ok(watch.is_executed)
}

/// Watches for the execution of one command.
struct Watch {
    session: u64,
    sequence: u64,
    is_executed: bool,
}

impl<M> Outcomes<M> for Watch {
    fn on_applied(&mut self, commands: &AppliedCommands<'_>) {
        let sequences = commands.first..commands.first + u64::from(commands.count);
        self.is_executed |= commands.session == self.session && sequences.contains(&self.sequence);
    }
}

/// A batch that is split at one of its client commands.
pub(super) struct Cut<'a> {
    /// A batch with everything before the command.
    pub(super) before: BytesMut,
    pub(super) command: &'a [u8],
    session: u64,
    sequence: u64,
}

/// Splits a batch at its client command `number`, which starts at 1.
pub(super) fn cut_batch(batch: &[u8], number: u32) -> Option<Cut<'_>> {
    let mut count = number.checked_sub(1)?;
    let mut rest = batch.get(BATCH_HEADER_BYTES..)?;
    loop {
        let earlier_groups = &batch[..batch.len() - rest.len()];
        let Group { header, commands } = take_group(&mut rest)?;
        if header.session == CONTROL_SESSION {
            continue;
        }
        if count >= header.count {
            count -= header.count;
            continue;
        }

        let mut later = commands;
        for _ in 0..count {
            take_item(&mut later)?;
        }
        let kept = &commands[..commands.len() - later.len()];
        let mut before = BytesMut::from(earlier_groups);
        if count > 0 {
            GroupHeader { count, length: kept.len() as u32, ..header }.encode(&mut before);
            before.extend_from_slice(kept);
        }
        let (session, sequence) = (header.session, header.first_sequence + u64::from(count));
        return Some(Cut { before, command: take_item(&mut later)?, session, sequence });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::state_machine::{Context, StateMachine};
    use quorate_consensus::batch::{SessionCommand, put_item};
    use std::io;

    /// Builds a batch from these groups, each given as a session and its one-byte commands.
    fn batch(groups: &[(u64, &str)]) -> BytesMut {
        let mut batch = BytesMut::from(&7u64.to_le_bytes()[..]);
        for (session, commands) in groups {
            let count = commands.len() as u32;
            GroupHeader::new(*session, 1, count, 2 * count).encode(&mut batch);
            commands.bytes().for_each(|command| put_item(&mut batch, &[command]));
        }
        batch
    }

    #[test]
    fn a_batch_is_cut_before_any_client_command() {
        fn cut_batch(batch: &[u8], number: u32) -> Option<(BytesMut, &[u8])> {
            super::cut_batch(batch, number).map(|cut| (cut.before, cut.command))
        }
        let control = (CONTROL_SESSION, "x");
        let whole = batch(&[(5, "ab"), control, (6, "cde")]);
        assert_eq!(cut_batch(&whole, 1), Some((batch(&[]), &b"a"[..])));
        assert_eq!(cut_batch(&whole, 3), Some((batch(&[(5, "ab"), control]), &b"c"[..])));
        let before = batch(&[(5, "ab"), control, (6, "cd")]);
        assert_eq!(cut_batch(&whole, 5), Some((before, &b"e"[..])));
        assert_eq!([0, 6].map(|number| cut_batch(&whole, number)), [None, None]);
    }

    struct Silent;

    impl StateMachine for Silent {
        fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}
        fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

        fn checkpoint(&self, _: u32) -> Option<crate::CheckpointView> {
            None
        }

        fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn only_the_copy_of_a_command_that_takes_effect_counts_as_executed() {
        let mut state = ReplicatedState::new(Box::new(Silent), Default::default());
        let value = Value::new(ValueKind::Commands, batch(&[(5, "ab")]).freeze());
        assert!(!executes(&mut state, Slot(1), 2, &value).unwrap(), "its session is not open");
        state.sessions.control(Slot(2), SessionCommand::Open { session: 5, owner: 0, idle_ms: 0 });
        assert!(executes(&mut state, Slot(3), 2, &value).unwrap());
        assert!(!executes(&mut state, Slot(4), 2, &value).unwrap(), "a duplicate");
    }
}
