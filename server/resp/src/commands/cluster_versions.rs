//! Rejects commands that are newer than the cluster's active application version.

use crate::wire::errors::ErrorText;

/// Rejects a command whose version is not active yet. Older replicas could not execute it, so their
/// states would diverge.
pub(crate) fn check_active(
    command: &str,
    introduced_in: u32,
    active: u32,
) -> Result<(), ErrorText> {
    if introduced_in <= active {
        return Ok(());
    }
    let command = command.to_ascii_uppercase();
    Err(format!(
        "ERR {command} requires application version {introduced_in}, but the cluster is still on \
         version {active}. Upgrade all replicas, then run `quorate activate {introduced_in}`"
    )
    .into())
}
