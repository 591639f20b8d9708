//! The properties that a replica queries from its state machine once, at startup.

use crate::identity::MachineKind;
use crate::options::Internals;
use crate::state::guard::{guard, guard_io};
use crate::state::state_digests::UNDECLARED_FORMAT;
use crate::state::state_machine::{AnyStateMachine, CommandFilter, Describer};
use crate::state::version::supported_versions;
use crate::text::escape;
use quorate_consensus::Versions;
use std::io;

/// A command's description is truncated to this length, because it is copied into every status.
const DESCRIPTION_BYTES_MAX: usize = 200;

/// The state machine's answers. They stay available while a task has the state machine.
#[derive(Clone, Copy, Default)]
pub(crate) struct Capabilities {
    pub(crate) versions: Versions,
    pub(crate) has_checkpoints: bool,
    /// `Some` if the replicas compare their states.
    pub(crate) checkpoint_format: Option<u32>,
    /// `Some` if the state machine resolves commands.
    pub(crate) unresolved: Option<CommandFilter>,
    describer: Option<Describer>,
}

impl Capabilities {
    /// Fails if a method panics, or if the supported versions are invalid.
    pub(crate) fn of(machine: &dyn AnyStateMachine, options: &Internals) -> io::Result<Self> {
        guard_io(|| {
            let methods = machine.methods();
            let versions = supported_versions(methods)?;
            // A panic fails only this checkpoint.
            let has_checkpoints = guard(|| methods.checkpoint(versions.oldest).is_some());
            Ok(Self {
                versions,
                has_checkpoints: has_checkpoints.unwrap_or(false),
                checkpoint_format: methods.checkpoint_format(),
                unresolved: machine.hooks().and_then(|hooks| hooks.unresolved_commands()),
                describer: options.describer.or(machine.default_describer()),
            })
        })
    }

    /// Compares a state that has not declared its format, unless its `kind` has an explicit way to
    /// opt out, or keeps it on disk (rule D7).
    pub(crate) fn compare_by_default(&mut self, kind: MachineKind) {
        if self.has_checkpoints && matches!(kind, MachineKind::Raw | MachineKind::C) {
            self.checkpoint_format.get_or_insert(UNDECLARED_FORMAT);
        }
    }

    /// Describes a command for the status and the logs.
    pub(crate) fn describe(&self, command: &[u8]) -> String {
        let name = self.describer.and_then(|describe| guard(|| describe(command)).ok());
        let name = name.unwrap_or_default();
        match &name[..name.floor_char_boundary(DESCRIPTION_BYTES_MAX)] {
            "" => format!("a command of {} bytes", command.len()),
            name => format!("command {} ({} bytes)", escape(name), command.len()),
        }
    }
}
