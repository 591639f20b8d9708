//! [`ExecutionHooks`], the optional trait for state machines that are database engines.

use crate::state::state_machine::{CommandFilter, Context, StateMachine};
use bytes::{Bytes, BytesMut};
use std::time::Duration;

/// Gives a state machine more control over how its requests run. You only need this if commands
/// vary widely in cost, or if the leader must execute some of them alone, such as scripts.
///
/// A replica finds the hooks through [`AnyStateMachine`](crate::AnyStateMachine). Implement that
/// for a type that contains your state machine, and is not a `StateMachine` itself:
///
/// ```
/// # use quorate_replica::{AnyStateMachine, ExecutionHooks, StateMachine};
/// struct Hooked<M>(M);
///
/// impl<M: ExecutionHooks> AnyStateMachine for Hooked<M> {
///     fn methods(&self) -> &dyn StateMachine { &self.0 }
///     fn methods_mut(&mut self) -> &mut dyn StateMachine { &mut self.0 }
///     fn hooks(&self) -> Option<&dyn ExecutionHooks> { Some(&self.0) }
///     fn hooks_mut(&mut self) -> Option<&mut dyn ExecutionHooks> { Some(&mut self.0) }
/// }
/// ```
pub trait ExecutionHooks: StateMachine {
    /// Applies a command, and returns its cost, expressed as its duration on a typical host.
    ///
    /// A batch ends after 40 ms of work, and its remaining commands move to later batches. This
    /// prevents many expensive commands from ending up in one entry that blocks every replica for
    /// minutes. The result **must be the same on every replica**, so it has to count steps instead
    /// of reading a clock.
    fn apply_metered(
        &mut self,
        context: &Context,
        command: &[u8],
        reply: &mut BytesMut,
    ) -> Duration {
        self.apply(context, command, reply);
        Duration::ZERO
    }

    /// Called instead of `apply_metered` for a command of at least 256 KiB that fills at least
    /// seven eighths of its log entry.
    ///
    /// The state can keep `command` rather than copy it. It shares the entry's receive buffer and
    /// keeps all of it alive, but that buffer is at most twice the entry's size.
    fn apply_shared(
        &mut self,
        context: &Context,
        command: Bytes,
        reply: &mut BytesMut,
    ) -> Duration {
        self.apply_metered(context, &command, reply)
    }

    /// Runs a query and returns its cost, which may differ between replicas.
    fn query_metered(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> Duration {
        self.query(context, query, reply);
        Duration::ZERO
    }

    /// Like `query_metered`, for a query that tries changes out. **It must leave the state
    /// unchanged,** so a panic fails the state machine. Return `None` for any other query.
    fn query_mut(&mut self, _: &Context, _query: &[u8], _reply: &mut BytesMut) -> Option<Duration> {
        None
    }

    /// Whether commands and queries leave alone whatever `reply` already holds, and don't depend on
    /// its length. The buffer may then hold earlier replies, which saves a copy of each reply.
    fn only_appends(&self) -> bool {
        false
    }

    /// Announces the commands or queries that are about to run, so that the cache misses for their
    /// data can overlap. A panic is ignored.
    fn prefetch(&self, _requests: &[&[u8]]) {}

    /// Returns a filter that turns on `resolve` for batches with at least one matching command.
    /// Such a batch must wait until all earlier batches are applied. If the filter panics, the
    /// command does not match. Called once, at startup.
    fn unresolved_commands(&self) -> Option<CommandFilter> {
        None
    }

    /// Lets the leader replace commands before it proposes them, for example to replace a script
    /// with its effects. Only the leader calls this method, so it does not have to be
    /// deterministic, but **it must leave the state unchanged.**
    ///
    /// `commands` are the next batch's commands, in order. The state is the one just before that
    /// batch, so `advance` has not yet been called for the time in `context`.
    /// Return a replacement or `None` for each command; the list may be shorter than `commands`. In
    /// total, the replacements may be up to `room` bytes (about 1 GiB) longer than the commands
    /// that they replace. If the batch grows by more than the command size limit, it spans several
    /// slots and is applied in the last one. In that case log readers see the original commands;
    /// otherwise they see the replacements.
    ///
    /// If the batch commits, every replica applies exactly these commands to this same state, at
    /// the time in `context`. Long replies or heavy work may end the batch early, in which case its
    /// remaining commands are passed to this method again. A replacement is therefore always
    /// applied to the state that it was computed for.
    ///
    /// `apply` must still handle the original commands. It receives them if the replacements exceed
    /// `room`, or if they follow `enter_new_cluster` or `set_time_back` in the same batch.
    fn resolve(
        &mut self,
        _context: &Context,
        _commands: &[&[u8]],
        _room: usize,
    ) -> Vec<Option<Bytes>> {
        Vec::new()
    }

    /// Data of log formats 4 and 5 doesn't name its application. If yours may be that old, return
    /// the bytes that its checkpoints begin with, and a filter for a command that is in each of its
    /// logs from slot 1. A replica then refuses such data without these marks.
    fn marks(&self) -> Option<(&'static [u8], CommandFilter)> {
        None
    }
}
