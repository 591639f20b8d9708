//! Lets the leader execute commands before they are committed, and replace them with their effects
//! (rule S13).
//!
//! The leader holds back a batch with such a command until it has applied all earlier slots. At
//! that point it has exactly the state that every replica will have just before the batch. The
//! state machine replaces the commands with their effects, and the leader proposes the result.
//!
//! # Why the leader does a dry run first
//!
//! An effect depends on the commands before it, so the leader must know exactly which commands in
//! the batch will be applied. But a batch can also contain duplicates, gaps, and groups whose
//! sessions are closed, expiring or deferred. Predicting those here would mean duplicating the
//! session rules. Instead we run [`ReplicatedState::apply`] itself on the batch, with a copy of the
//! sessions and a dummy state machine that only records which commands reach it.
//!
//! Unlike the dry run, the real run produces replies and does work. Both count against a budget,
//! but exceeding it can only stop the batch early (see `replies.rs`). Every replica therefore
//! applies a prefix of the commands that were passed to the state machine, in the same order, with
//! nothing before or between them.

use super::parts::RESOLVED_BYTES_MAX;
use super::replicated_state::{Position, ReplicatedState};
use crate::checkpoint::view::CheckpointView;
use crate::client::group::renewed;
use crate::state::guard::guard;
use crate::state::scope::{Mode, Scope};
use crate::state::state_machine::{AnyStateMachine, Context, StateMachine};
use bytes::{BufMut, BytesMut};
use quorate_consensus::batch::{
    BATCH_HEADER_BYTES, CONTROL_SESSION, GROUP_HEADER_BYTES, Group, GroupHeader, put_item,
    take_group, take_item,
};
use quorate_consensus::{Slot, Value, ValueKind, Versions};
use std::io;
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

/// Whether `is_unresolved` selects any command in `batch`.
pub(crate) fn has_unresolved(batch: &Value, is_unresolved: fn(&[u8]) -> bool) -> bool {
    let of_clients = groups(batch).filter(|group| group.header.session != CONTROL_SESSION);
    of_clients
        .flat_map(|group| items(&group))
        .any(|command| guard(|| is_unresolved(command)).unwrap_or(false))
}

/// The state machine of a dry run.
struct Recorder {
    position: Position,
    /// The [`Position`] of each command that it has received.
    due: Vec<usize>,
    /// Whether something other than a command has changed the state.
    /// `ExecutionHooks::resolve` would not know about that change, so it does not get the
    /// commands that follow.
    is_interrupted: bool,
}

impl StateMachine for Recorder {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        if !self.is_interrupted {
            self.due.push(self.position.get());
        }
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn enter_new_cluster(&mut self, _: &Context) -> io::Result<()> {
        self.is_interrupted = true;
        Ok(())
    }

    fn set_time_back(&mut self, _: u64) -> io::Result<()> {
        self.is_interrupted = true;
        Ok(())
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        None
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl<M: AnyStateMachine + ?Sized> ReplicatedState<M> {
    /// Returns the batch for `slot` with the state machine's replacements. It grows to at most
    /// [`RESOLVED_BYTES_MAX`]. All earlier slots must have been applied.
    pub(crate) fn resolve(&mut self, slot: Slot, batch: &Value) -> Value {
        let Some((stamp, mut rest)) = batch.bytes.split_at_checked(BATCH_HEADER_BYTES) else {
            return batch.clone();
        };
        let (due, stamp_ms, fraction_ns) = self.dry_run(slot, batch);
        // A position is a command's distance from the end of the batch, which `apply` knows from
        // the bytes that remain. It stores that in a cell that it shares with the recorder.
        let command_at = |from_end: &usize| take_item(&mut &rest[rest.len() - from_end..]);
        let commands: Vec<&[u8]> = due.iter().filter_map(command_at).collect();

        let context = self.context(slot, stamp_ms);
        let used = batch.bytes.len() + PREFIX_BYTES * commands.len();
        // The state machine may try the commands out, and must leave nothing behind.
        let _scope = Scope::enter(Mode::Discard, fraction_ns);
        let room = RESOLVED_BYTES_MAX.saturating_sub(used);
        let hooks = self.machine.hooks_mut();
        let replacements = hooks.map_or_default(|hooks| hooks.resolve(&context, &commands, room));
        let mut replacements = due.into_iter().zip(replacements).peekable();

        // The other commands stay in the batch, because their senders learn from the log what to
        // resend.
        let mut bytes = BytesMut::with_capacity(batch.bytes.len());
        let mut encoded = BytesMut::new();
        bytes.put_slice(stamp);
        while let Some(Group { header, mut commands }) = take_group(&mut rest) {
            // The length of the group is known only afterwards.
            let start = bytes.len();
            header.encode(&mut bytes);
            let mut position = commands.len() + rest.len();
            while let Some(command) = take_item(&mut commands) {
                let replacement = replacements.next_if(|(due, _)| *due == position);
                let replacement = replacement.and_then(|(_, replacement)| replacement);
                put_item(&mut bytes, replacement.as_deref().unwrap_or(command));
                position = commands.len() + rest.len();
            }
            let length = (bytes.len() - start - GROUP_HEADER_BYTES) as u32;
            encoded.clear();
            GroupHeader { length, ..header }.encode(&mut encoded);
            bytes[start..][..GROUP_HEADER_BYTES].copy_from_slice(&encoded);
        }
        if bytes.len() > RESOLVED_BYTES_MAX {
            // The result is too large. Apply the original commands instead, which
            // `ExecutionHooks::resolve` requires a state machine to handle identically on
            // every replica.
            return batch.clone();
        }
        Value::new(ValueKind::Commands, bytes.freeze())
    }

    /// Returns the [`Position`] of each command in `batch` that would reach the state machine if
    /// all replies were small, and the timestamp at which they would.
    fn dry_run(&mut self, slot: Slot, batch: &Value) -> (Vec<usize>, u64, u32) {
        let position = Position::default();
        let recorder =
            Recorder { position: position.clone(), due: Vec::new(), is_interrupted: false };
        let mut copy = ReplicatedState::new(Box::new(recorder), Versions::default());
        copy.position = position;
        copy.time_ms = self.time_ms;
        copy.fraction_ns = self.fraction_ns;
        copy.set_back_ms = self.set_back_ms;
        copy.entered = self.entered;
        copy.budget = self.budget;

        // The table may have thousands of sessions. They only affect each other when one is opened
        // or ended, and when the table shrinks, which the next slot would do first anyway.
        self.sessions.shrink();
        let named = || groups(batch).map(|group| group.header.session);
        let mut controls = groups(batch).filter(|group| group.header.session == CONTROL_SESSION);
        copy.sessions = if controls.any(|group| !renewed(group.commands).all(|it| it.is_some())) {
            self.sessions.clone()
        } else {
            self.sessions.only(named())
        };

        // The copy borrows the buffers for replies, which are large.
        copy.replies = std::mem::take(&mut self.replies);
        copy.apply(slot, batch, &mut ()).expect("the recorder never fails");
        self.replies = copy.replies;
        (copy.machine.due, copy.time_ms, copy.fraction_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ExecutionHooks;
    use bytes::Bytes;
    use quorate_consensus::batch::{NewCluster, ResetTime, SessionCommand};
    use quorate_consensus::prng;

    /// A command is its number and the length of its reply. Its replacement has one more byte.
    #[derive(Default)]
    struct Lists {
        passed: Vec<Vec<u8>>,
        applied: Vec<Vec<u8>>,
    }

    impl StateMachine for Lists {
        fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
            self.applied.push(command.to_vec());
            reply.put_bytes(0, command[1].into());
        }

        fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

        fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
            None
        }

        fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[derive(Default)]
    struct Resolving(Lists);

    impl AnyStateMachine for Resolving {
        fn methods(&self) -> &dyn StateMachine {
            &self.0
        }

        fn methods_mut(&mut self) -> &mut dyn StateMachine {
            &mut self.0
        }

        fn hooks(&self) -> Option<&dyn ExecutionHooks> {
            Some(&self.0)
        }

        fn hooks_mut(&mut self) -> Option<&mut dyn ExecutionHooks> {
            Some(&mut self.0)
        }
    }

    impl ExecutionHooks for Lists {
        fn resolve(&mut self, _: &Context, commands: &[&[u8]], _: usize) -> Vec<Option<Bytes>> {
            self.passed = commands.iter().map(|command| [command, &b"!"[..]].concat()).collect();
            self.passed.iter().map(|replacement| Some(replacement.clone().into())).collect()
        }
    }

    fn resolve_and_apply(
        state: &mut ReplicatedState<Resolving>,
        slot: u64,
        batch: BytesMut,
    ) -> Lists {
        let batch = Value { kind: ValueKind::Commands, checksum: 0, bytes: batch.freeze().into() };
        let resolved = state.resolve(Slot(slot), &batch);
        state.apply(Slot(slot), &resolved, &mut ()).unwrap();
        std::mem::take(&mut state.machine.0)
    }

    // Rule S13.
    #[test]
    fn commands_after_another_state_change_are_not_resolved() {
        let changes = [
            NewCluster { cluster: 1, uncertain_after: None }.to_group(),
            ResetTime { set_back_ms: 1 }.to_group(),
        ];
        for change in changes {
            let mut state =
                ReplicatedState::new(Box::new(Resolving::default()), Versions::default());
            let open = SessionCommand::Open { session: 7, owner: 0, idle_ms: 0 };
            state.sessions.control(Slot(1), open);

            // The change has an effect only the first time.
            for (slot, resolved) in [(2, 1), (3, 2)] {
                let mut bytes = BytesMut::new();
                bytes.put_u64_le(slot);
                for first_sequence in [2 * slot - 3, 2 * slot - 2] {
                    let header = GroupHeader::new(7, first_sequence, 1, 3);
                    header.encode(&mut bytes);
                    put_item(&mut bytes, &[0, 0]);
                    bytes.put_slice(&change);
                }
                let Lists { passed, applied } = resolve_and_apply(&mut state, slot, bytes);
                assert_eq!((passed.len(), applied.len()), (resolved, 2));
                assert!(applied.starts_with(&passed));
            }
        }
    }

    // Rule S13: with duplicates, gaps, long replies, and sessions that open, close and expire.
    #[test]
    fn the_applied_commands_are_the_first_ones_that_were_resolved() {
        let mut state = ReplicatedState::new(Box::new(Resolving::default()), Versions::default());
        state.budget = 400;
        let mut draws = 0;
        let mut below = |end: u64| {
            draws += prng::INCREMENT >> 20;
            prng::mix(draws) % end
        };

        let (mut complete, mut ended_early) = (0, 0);
        for slot in 1..3_000 {
            let mut bytes = BytesMut::new();
            bytes.put_u64_le(slot);
            for number in 0..10 {
                let session = 1 + slot / 10 + below(3);
                if below(20) == 0 {
                    let owner = below(3) as u16;
                    let open = SessionCommand::Open { session, owner, idle_ms: below(6) };
                    let close = SessionCommand::Close { session };
                    bytes.put(if below(10) == 0 { close } else { open }.to_group());
                }
                let next = state.sessions.next_sequence(session).unwrap_or(1);
                let count = 1 + below(3) as u32;
                let header = GroupHeader {
                    session,
                    first_sequence: (next + below(5)).saturating_sub(2).max(1),
                    acknowledged_below: if below(3) == 0 { next } else { 0 },
                    deadline_ms: slot - 1 + below(10),
                    count,
                    length: 3 * count,
                    is_one_request: below(4) == 0,
                };
                header.encode(&mut bytes);
                for index in 0..count as u8 {
                    put_item(&mut bytes, &[3 * number + index, below(250) as u8]);
                }
            }

            let Lists { passed, applied } = resolve_and_apply(&mut state, slot, bytes);
            assert!(passed.starts_with(&applied), "slot {slot}: {passed:?}, {applied:?}");
            if applied.len() < passed.len() {
                let reply_bytes = applied.iter().map(|command| 2 + usize::from(command[1]));
                assert!(reply_bytes.sum::<usize>() >= state.budget, "slot {slot} ends too early");
                ended_early += 1;
            } else if !applied.is_empty() {
                complete += 1;
            }
        }
        assert!(complete > 100 && ended_early > 100, "{complete} and {ended_early}");
    }
}
