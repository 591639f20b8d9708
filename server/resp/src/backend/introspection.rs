//! [`Introspection`]: what clients can ask about the server.

use quorate::status::Copies;
use quorate_machine::Memory;
use std::time::Duration;

/// A backend's share of `INFO`, `CONFIG GET`, `ROLE`, `SENTINEL` and `WAIT`.
pub trait Introspection {
    /// The cluster's client addresses. The default suits an unreplicated backend.
    fn topology(&self) -> Topology {
        Topology { accepts_writes: true, ..Topology::default() }
    }

    /// The backend's sections of `INFO`, as `# Section` and `key:value` lines that each end in
    /// `\r\n`. They are appended after the front end's sections.
    fn info(&self) -> String;

    /// The store's memory usage. The default suits a backend without a memory limit.
    fn memory(&self) -> Memory {
        Memory::default()
    }

    /// See [`quorate_store::Store::time_limit`].
    fn time_limit(&self) -> Duration;

    /// The number of keys that have expired at this replica since it started or was restored.
    fn expired_keys(&self) -> u64 {
        0
    }

    /// Whether a replica's log survives a power failure.
    fn is_durable(&self) -> bool {
        false
    }

    /// See [`quorate::Handle::copies`]. The default suits an unreplicated backend.
    fn copies(&self, _slot: u64, wanted: Copies) -> impl Future<Output = Copies> + Send {
        async move {
            if wanted.others > 0 {
                std::future::pending().await
            }
            Copies { own: true, others: 0 }
        }
    }
}

/// The members that serve clients, with their addresses as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// All members except this replica.
    pub others: Vec<String>,
    /// The leader, which may be this replica. `None` if this replica has no leader or is
    /// unavailable.
    pub leader: Option<String>,
    /// A number that increases with every election.
    pub epoch: u64,
    /// Whether this replica is available and either executes or forwards writes.
    pub accepts_writes: bool,
}
