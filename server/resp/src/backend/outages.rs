//! [`Outages`]: what a connection needs to know to wait for an outage or to give up.

use quorate::front_end::Absences;
use std::time::Duration;

/// Whether a backend can serve. The defaults suit an unreplicated one.
pub trait Outages {
    /// Whether this replica has concluded that it cannot commit writes right now.
    fn is_unavailable(&self) -> bool {
        false
    }

    /// How long a command waits for an outage to end. A write that is in flight waits this long
    /// inside [`crate::Backend::write`], and the connection retries any command that was rejected.
    fn outage_timeout(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether the outage has already lasted that long or cannot end by itself, so that clients
    /// should move to another replica at once.
    fn has_given_up(&self) -> bool {
        false
    }

    /// How often this replica has been paused or cut off. The backend holds writes back after each
    /// time, so that connections can drop the writes of clients that have given up.
    fn absences(&self) -> Absences {
        Absences::default()
    }

    /// Whether there is currently a leader to send commands to.
    fn has_leader(&self) -> bool {
        true
    }
}
