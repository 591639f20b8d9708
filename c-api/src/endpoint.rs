//! Where a queue's requests go.

use crate::error::{Error, Result};
use crate::replica::Replica;
use quorate::events::Feed;
use quorate::status::Subscription;
use quorate::{Client, Consistency, Handle, Pending, Position};
use quorate_ffi::thread::CpuMask;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};

#[derive(Clone)]
pub(crate) enum Endpoint {
    Replica(Handle, Arc<Local>),
    Client(Client),
}

/// What only a replica's queue has.
pub(crate) struct Local {
    pub(crate) events: Arc<Mutex<Subscription>>,
    /// Each backup needs its own thread, so we only allow one at a time.
    pub(crate) backups: Arc<Semaphore>,
    /// The replica's CPUs, for the backup thread.
    pub(crate) cpus: CpuMask,
}

impl Local {
    pub(crate) fn new(replica: &Replica) -> Self {
        let events = Arc::new(replica.running.handle().subscribe().into());
        Self { events, backups: Arc::new(Semaphore::new(1)), cpus: replica.cpus }
    }
}

impl Endpoint {
    pub(crate) fn replica(&self) -> Result<(&Handle, &Local)> {
        match self {
            Self::Replica(handle, local) => Ok((handle, local)),
            Self::Client(_) => Err(Error::invalid(
                "a client cannot make this request: use a replica's queue, from \
                 quorate_queue_new(), or the `quorate` command",
            )),
        }
    }

    pub(crate) fn client(&self) -> Result<&Client> {
        match self {
            Self::Client(client) => Ok(client),
            Self::Replica(..) => Err(Error::invalid(
                "this request needs a client's queue: call quorate_connect_local(), and then \
                 quorate_client_queue_new()",
            )),
        }
    }

    pub(crate) fn with_timeout(&self, timeout: Option<Duration>) -> Self {
        let Some(timeout) = timeout else { return self.clone() };
        match self {
            Self::Replica(handle, local) => {
                Self::Replica(handle.with_timeout(timeout), Arc::clone(local))
            }
            Self::Client(client) => Self::Client(client.with_timeout(timeout)),
        }
    }

    /// A client learns the cluster's limit later, and then rejects a request in its completion.
    #[inline]
    pub(crate) fn request_bytes_max(&self) -> usize {
        match self {
            Self::Replica(handle, _) => handle.command_bytes_max(),
            Self::Client(_) => usize::MAX,
        }
    }

    #[inline]
    pub(crate) fn propose(&self, command: &[u8]) -> Pending {
        match self {
            Self::Replica(handle, _) => handle.propose(command),
            Self::Client(client) => client.propose(command),
        }
    }

    #[inline]
    pub(crate) fn query(&self, query: &[u8], consistency: Consistency) -> Pending {
        match self {
            Self::Replica(handle, _) => handle.query(query, consistency),
            Self::Client(client) => client.query(query, consistency),
        }
    }

    pub(crate) fn barrier(&self) -> Pending {
        match self {
            Self::Replica(handle, _) => handle.barrier(),
            Self::Client(client) => client.barrier(),
        }
    }

    pub(crate) fn subscribe_to(&self, topic: &str, after: Position) -> Feed {
        match self {
            Self::Replica(handle, _) => handle.subscribe_to(topic, after),
            Self::Client(client) => client.subscribe_to(topic, after),
        }
    }
}
