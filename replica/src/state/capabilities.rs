//! The properties that a replica queries from its state machine once, at startup.

use crate::state::durable;
use crate::state::guard::{guard, guard_io};
use crate::state::state_machine::{
    AnyStateMachine, CommandFilter, Context, Describer, REPLY_BYTES_MAX, StateMachine, wrapped,
};
use quorate_consensus::Slot;
use std::any::{Any, TypeId};
use std::io;

/// A command's description is truncated to this length, because it is copied into every status.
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
                durable::check_wrappers(durable.machine())?;
            }
            let machine = machine.methods_mut();
            // Check first: the default methods recurse forever if `inner_mut` returns `self`.
            let has_checkpoints = check_wrappers(machine)?;
            let context =
                Context { slot: Slot::ZERO, time_ms: 0, reply_bytes_max: REPLY_BYTES_MAX };
            let filter = machine.unresolved_commands();
            let resolves = filter.is_some() || machine.resolve(&context, &[], 0).is_some();
            Ok(Self {
                has_checkpoints,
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
pub(super) fn check_wrappers(machine: &mut dyn StateMachine) -> io::Result<bool> {
    let has_inner = wrapped(&*machine, machine.inner()).is_some();
    check_inner(identity(&*machine), has_inner, machine.inner_mut().as_deref().map(identity))?;
    machine.check_locked_wrappers()?;
    let inner_has_checkpoints = machine.inner_mut().map_or(Ok(false), check_wrappers)?;
    match guard(|| machine.checkpoint().is_some()) {
        Ok(false) if inner_has_checkpoints => Err(io::Error::other(
            "a wrapper hides the checkpoints of the state machine that it wraps; implement \
             `checkpoint` and `restore` on the wrapper",
        )),
        // A panic fails only this checkpoint.
        outcome => Ok(outcome.unwrap_or(false)),
    }
}

/// A state machine's address and type. A wrapper can have the same address as its field.
pub(super) type Identity = (*const (), TypeId);

pub(super) fn identity<M: Any + ?Sized>(machine: &M) -> Identity {
    (std::ptr::from_ref(machine).cast(), M::type_id(machine))
}

pub(super) fn check_inner(
    machine: Identity,
    has_inner: bool,
    inner_mut: Option<Identity>,
) -> io::Result<()> {
    if inner_mut == Some(machine) {
        return Err(io::Error::other(
            "`inner_mut` must not return `self`: return the wrapped state machine, as in \
             `Some(&mut self.0)`, or remove the method if this is not a wrapper",
        ));
    }
    if has_inner == inner_mut.is_some() {
        return Ok(());
    }
    Err(io::Error::other(
        "a wrapper must return the state machine inside it from both `inner` and `inner_mut`, as in \
         `&self.0` and `Some(&mut self.0)`",
    ))
}
