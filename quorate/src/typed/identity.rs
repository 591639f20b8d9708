//! Describes a typed state machine, so that unusable and incompatible types are refused (rule V8).

use super::{TypedStateMachine, checkpoint, message};
use quorate_replica::{ApplicationIdentity, MachineKind, Schema, Shape};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::type_name;

/// We describe the states of at most this many of a release's newest versions.
const VERSIONS_MAX: usize = 64;

/// The identity of a replica of `M`.
pub(super) fn of<M: TypedStateMachine>(state: &M) -> ApplicationIdentity {
    let mut schema = of_messages::<M>();
    for version in M::VERSIONS.rev().take(VERSIONS_MAX) {
        let (shapes, faults): (_, Vec<_>) =
            checkpoint::stored_types(state, version).into_iter().unzip();
        schema.states.push((version, shapes));
        schema.fault = schema.fault.or(faults.into_iter().flatten().next());
    }
    with_schema::<M>(schema)
}

/// The identity of a client that sends commands. Its types for queries don't matter.
#[cfg(feature = "client")]
pub(super) fn for_commands<M: TypedStateMachine>() -> ApplicationIdentity {
    with_schema::<M>(Schema { query: None, answer: None, ..of_messages::<M>() })
}

/// The identity of a client that sends queries.
#[cfg(feature = "client")]
pub(super) fn for_queries<M: TypedStateMachine>() -> ApplicationIdentity {
    with_schema::<M>(Schema { reply: None, ..of_messages::<M>() })
}

fn with_schema<M: TypedStateMachine>(schema: Schema) -> ApplicationIdentity {
    let (name, newest) = (M::APPLICATION_NAME, *M::VERSIONS.end());
    let mut identity = ApplicationIdentity::new(MachineKind::Typed, name, type_name::<M>(), newest);
    identity.schema = Some(schema);
    identity
}

fn of_messages<M: TypedStateMachine>() -> Schema {
    let mut fault = None;
    Schema {
        command: inspect("command", Some(M::version_of), &mut fault),
        reply: Some(inspect::<M::Reply>("reply", None, &mut fault)),
        query: Some(inspect::<M::Query>("query", None, &mut fault)),
        answer: Some(inspect::<M::Answer>("answer", None, &mut fault)),
        states: Vec::new(),
        fault,
    }
}

/// Returns the shape of `T`, and notes the first fault of any type.
fn inspect<T: Serialize + DeserializeOwned>(
    role: &str,
    version_of: Option<fn(&T) -> u32>,
    first_fault: &mut Option<String>,
) -> Shape {
    let (shape, fault) = message::inspect(version_of);
    if let Some(fault) = fault {
        first_fault.get_or_insert(format!("the {role} type `{}`: {fault}", type_name::<T>()));
    }
    shape
}
