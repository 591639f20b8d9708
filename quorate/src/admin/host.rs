//! One host's part in creating, moving, restoring and deleting a shard.

use super::{Error, Reply};
use crate::status::HostReport;
use crate::{Bytes, NodeId};
use bytes::Buf;
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The members of a shard, with their peer addresses.
type Members = Vec<(NodeId, String)>;

/// A request to a host. Each one can be repeated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "see `Owner`")]
pub enum Step {
    /// Like [`super::Request::Status`], for one shard.
    Locate {
        id: u16,
    },
    Open {
        id: u16,
        members: Members,
    },
    /// The backup follows the request.
    Restore {
        id: u16,
        members: Members,
    },
    Delete {
        id: u16,
        cluster: Option<u64>,
        removed_in: Option<u64>,
    },
}

/// A host that opens and deletes its own replicas. The methods block.
pub trait Owner: std::fmt::Debug + Send + Sync {
    /// Opens a replica of shard `id`, unless one is running.
    fn open(&self, id: u16, members: Members) -> Result<(), Error>;

    /// Restores `backup` into a new replica of shard `id`, and opens that.
    fn restore(&self, id: u16, members: Members, backup: &mut dyn Read) -> Result<(), Error>;

    /// Deletes the replica of shard `id`, if there is one and [`check_deletion`] agrees.
    fn delete(&self, id: u16, cluster: Option<u64>, removed_in: Option<u64>) -> Result<(), Error>;
}

/// Spares a replica that is needed again by the time a delayed request arrives.
///
/// # Errors
/// If `host`'s replica of shard `id` doesn't belong to `cluster`, or is a member in configuration
/// `removed_in` or a later one.
pub fn check_deletion(
    host: &HostReport,
    id: u16,
    cluster: Option<u64>,
    removed_in: Option<u64>,
) -> Result<(), Error> {
    let Some(replica) = host.shard(id) else { return Ok(()) };
    let is_member = replica.members().any(|node| node == host.node);
    if replica.cluster != cluster
        || is_member && removed_in.is_some_and(|id| replica.configuration >= id)
    {
        return Err(Error::TryAgain(format!("shard {id} has changed since the request")));
    }
    Ok(())
}

/// The bytes that follow a request.
pub(super) struct Upload {
    parts: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Upload {
    pub(super) fn channel() -> (mpsc::Sender<Bytes>, Self) {
        let (sender, parts) = mpsc::channel(1);
        (sender, Self { parts, rest: Bytes::new() })
    }
}

impl Read for Upload {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            self.rest = self.parts.blocking_recv().unwrap_or_default();
        }
        (&mut self.rest).reader().read(into)
    }
}

/// Has the host's `owner` take a step that changes something.
pub(super) async fn take_step(
    owner: Option<Arc<dyn Owner>>,
    step: Step,
    mut upload: Upload,
) -> Result<Reply, Error> {
    let reason = "this host's program opens and deletes its shards itself. To leave that to the \
                  host, start it with `Host::start_with`";
    let owner = owner.ok_or_else(|| Error::Rejected(reason.into()))?;
    let take = move || match step {
        Step::Locate { .. } => Ok(()),
        Step::Open { id, members } => owner.open(id, members),
        Step::Restore { id, members } => owner.restore(id, members, &mut upload),
        Step::Delete { id, cluster, removed_in } => owner.delete(id, cluster, removed_in),
    };
    let panicked = |_| Error::Rejected("the request panicked: see the host's log".into());
    tokio::task::spawn_blocking(take).await.map_err(panicked)?.map(|()| Reply::Done)
}
