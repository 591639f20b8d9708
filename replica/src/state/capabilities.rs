//! What a replica asks its state machine once, at startup.

use crate::state::guard::{guard, guard_io};
use crate::state::state_machine::{
    AnyStateMachine, CommandFilter, Context, Describer, REPLY_BYTES_MAX, StateMachine, wrapped,
};
use quorate_consensus::Slot;
use std::io;

/// A command's description is cut to this length, because it is copied into every status.
const DESCRIPTION_BYTES_MAX: usize = 200;

/// The state machine's answers. They stay available while a task has the state machine.
#[derive(Clone, Copy, Default)]
pub(crate) struct Capabilities {
    pub(crate) has_checkpoints: bool,
    pub(crate) checkpoint_format: Option<u32>,
    /// `Some` if the state machine resolves commands.
    pub(crate) unresolved: Option<CommandFilter>,
    pub(crate) privileged: Option<CommandFilter>,
    describer: Option<Describer>,
}

impl Capabilities {
    /// Fails if a method panics, or if `machine` contains an incomplete wrapper.
    pub(crate) fn of(machine: &mut dyn AnyStateMachine) -> io::Result<Self> {
        guard_io(|| {
            if let Some(durable) = machine.as_durable() {
                durable.check_wrappers()?;
            }
            let machine = machine.methods_mut();
            let context =
                Context { slot: Slot::ZERO, time_ms: 0, reply_bytes_max: REPLY_BYTES_MAX };
            let filter = machine.unresolved_commands();
            let resolves = filter.is_some() || machine.resolve(&context, &[], 0).is_some();
            Ok(Self {
                has_checkpoints: check_wrappers(machine)?,
                checkpoint_format: machine.checkpoint_format(),
                unresolved: resolves.then_some(filter.unwrap_or(|_| true)),
                privileged: machine.privileged_commands(),
                describer: machine.describer(),
            })
        })
    }

    /// Describes a command for the status and the logs.
    pub(crate) fn describe(&self, command: &[u8]) -> String {
        let name = self.describer.and_then(|describe| guard(|| describe(command)).ok());
        let name = name.unwrap_or_default();
        match &name[..name.floor_char_boundary(DESCRIPTION_BYTES_MAX)] {
            "" => format!("a command of {} bytes", command.len()),
            name => format!("command {name} ({} bytes)", command.len()),
        }
    }
}

/// Checks each layer of `machine`, and returns whether it has checkpoints.
fn check_wrappers(machine: &mut dyn StateMachine) -> io::Result<bool> {
    check_inner(wrapped(&*machine, machine.inner()).is_some(), machine.inner_mut().is_some())?;
    let inner_has_checkpoints = machine.inner_mut().map_or(Ok(false), check_wrappers)?;
    match guard(|| machine.checkpoint().is_some()) {
        Ok(false) if inner_has_checkpoints => Err(io::Error::other(
            "a wrapper hides the checkpoints of the state machine inside it; implement \
             `checkpoint` and `restore` on the wrapper",
        )),
        // A panic fails only this checkpoint.
        outcome => Ok(outcome.unwrap_or(false)),
    }
}

pub(super) fn check_inner(has_inner: bool, has_inner_mut: bool) -> io::Result<()> {
    if has_inner == has_inner_mut {
        return Ok(());
    }
    Err(io::Error::other(
        "a wrapper must return the state machine inside it from both `inner` and `inner_mut`, as in \
         `&self.0` and `Some(&mut self.0)`",
    ))
}
