//! Describes a typed state machine, so that incompatible types are refused (rule V8).

use super::{TypedStateMachine, shape};
use quorate_replica::{ApplicationIdentity, MachineKind, Schema, Shape, guard};
use serde::de::DeserializeOwned;
use std::cell::RefCell;

/// We describe the states of at most this many of a release's newest versions.
const VERSIONS_MAX: usize = 64;

thread_local! {
    /// Collects the types that `from_checkpoint` decodes. Its signature doesn't show them, because
    /// it may decode the previous release's type and convert that.
    static DECODED: RefCell<Option<Vec<Shape>>> = const { RefCell::new(None) };
}

/// Called by [`super::decode`].
pub(super) fn on_decode<T: DeserializeOwned>() {
    // A `Deserialize` implementation may itself call `decode`.
    if let Some(mut shapes) = DECODED.take() {
        shapes.push(shape::of::<T>());
        DECODED.set(Some(shapes));
    }
}

/// The identity of a client of `M`, which has no state, and needs only the commands.
#[cfg(feature = "client")]
pub(super) fn of_client<M: TypedStateMachine>() -> ApplicationIdentity {
    of::<M>(None)
}

pub(super) fn of<M: TypedStateMachine>(state: Option<&M>) -> ApplicationIdentity {
    let type_name = std::any::type_name::<M>();
    let newest = *M::VERSIONS.end();
    let mut identity =
        ApplicationIdentity::new(MachineKind::Typed, M::APPLICATION_NAME, type_name, newest);

    let versions = M::VERSIONS.rev().take(VERSIONS_MAX);
    let states = versions.filter_map(|version| Some((version, stored_types(state?, version))));
    let command = shape::inspected(Some(M::version_of));
    identity.schema = Some(Schema { command, states: states.collect() });
    identity
}

/// Round-trips `state` to find the types in a checkpoint of `version`. There are none if the
/// application uses a format of its own.
fn stored_types<M: TypedStateMachine>(state: &M, version: u32) -> Vec<Shape> {
    let _ = guard(|| {
        let image = state.clone().to_checkpoint(version)?;
        DECODED.set(Some(Vec::new()));
        M::from_checkpoint(&image, version).map(drop)
    });
    let shapes = DECODED.take().unwrap_or_default();

    // We can only encode the state's own type, and so learn more about it.
    let own = shape::of::<M>();
    shapes.into_iter().map(|it| if it == own { shape::inspected::<M>(None) } else { it }).collect()
}
