//! [`Router`], which finds the replicas behind a client port.

use quorate_replica::{Handle, Served};

/// Selects the replica that serves a request.
pub trait Router: Send + Sync + 'static {
    /// Returns the replica for the shard that the client asked for. Errors are sent to the client.
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError>;

    /// The replica or host whose health and metrics include the port.
    fn owner(&self) -> Option<Served> {
        None
    }
}

/// Why no replica can serve a client.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RouteError {
    #[error(
        "the client asked for a shard, but this replica is not sharded: remove \
         `ClientOptions::shard`"
    )]
    NotSharded,
    #[error("this host runs shards, but the client did not select one: set `ClientOptions::shard`")]
    NoShard,
    #[error(
        "shard {id} is not open on this host: check the shard ID, or connect to a host that runs \
         it"
    )]
    NotOpen { id: u16 },
}

impl Router for Handle {
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError> {
        match shard {
            None => Ok(self.clone()),
            Some(_) => Err(RouteError::NotSharded),
        }
    }
}

impl Router for Served {
    fn route(&self, shard: Option<u16>) -> Result<Handle, RouteError> {
        match (self, shard) {
            (Self::Replica(replica), _) => replica.route(shard),
            (Self::Host(shards), Some(id)) => shards.get(id).ok_or(RouteError::NotOpen { id }),
            (Self::Host(_), None) => Err(RouteError::NoShard),
        }
    }

    fn owner(&self) -> Option<Served> {
        Some(self.clone())
    }
}
