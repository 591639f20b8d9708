//! Operations on the cluster that take one call each, at any member.

use crate::client::handle::Handle;
use crate::client::operations::{Init, Initialized, Operation};
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::Pending;
use crate::options::COMMAND_BYTES_LIMIT;
use crate::status::CheckpointTaken;
use bytes::{Buf, Bytes};
use quorate_consensus::{Address, Configuration, MemberChange, NodeId, Slot};
use quorate_pmem_log::{BLOCK_BYTES, BlockStream};
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// Why a backup is incomplete. What was written cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The replica could not supply its state.
    #[error("no backup from this replica: {0}")]
    Replica(#[from] Failure),
    /// The destination failed.
    #[error("the backup cannot be written: {0}")]
    Write(#[from] io::Error),
}

/// How long [`Handle::init`] waits for the members of an existing cluster. They try to connect
/// several times per second.
pub const INIT_GRACE: Duration = Duration::from_secs(2);

/// How long [`Handle::init`] waits in all.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);

impl Handle {
    /// Resolves when this replica serves requests: its cluster has a leader, and it has applied
    /// everything that was acknowledged before the call. If it is
    /// [regaining its vote](crate::NodeOptions::readmit), it also waits for that.
    ///
    /// It waits as long as waiting can help: for the cluster's creation, for a quorum, and for a
    /// restore of any size. Use [`Handle::with_timeout`] to set a limit. It fails if the replica
    /// stops, was removed or has diverged, or if its log or its state machine has failed.
    #[must_use]
    pub fn ready(&self) -> Pending<()> {
        let patient = if self.terms.is_explicit { self } else { &self.with_timeout(Duration::MAX) };
        patient.operate(|reply| Operation::Ready { reply })
    }

    /// Resolves if the cluster would keep serving without this replica. Ask before each step of a
    /// rolling restart, and stop only one replica at a time, since the answer reserves nothing.
    ///
    /// The answer rests on evidence: the replica commits an empty write, and checks that a quorum
    /// of the *other* voters has persisted and applied it. If that does not happen within the
    /// timeout, it fails with [`Reason::QuorumAtRisk`]. It always fails for one of one or two
    /// voters, and always succeeds for a member that does not vote.
    #[must_use]
    pub fn safe_to_stop(&self) -> Pending<()> {
        self.operate(|reply| Operation::SafeToStop { reply })
    }

    /// Creates a new cluster of the members that this replica was started with. Call it **once**,
    /// at any one of them, when an operator asks for it. Never call it at each start: a replica
    /// that has lost its disk and cannot reach its cluster may then create a second one.
    ///
    /// All members must run, with empty or restored directories. The call waits
    /// up to 30 s for that, and 2 s of those for a member of an existing cluster to reach them. If
    /// there is a cluster, it changes nothing: see [`Initialized::is_new`].
    ///
    /// Fails with [`Reason::NotInitialized`]. The request is not stored: it also ends when the
    /// future is dropped or the replica stops.
    #[must_use]
    pub fn init(&self) -> Pending<Initialized> {
        self.init_with(INIT_GRACE, self.explicit_timeout().unwrap_or(INIT_TIMEOUT))
    }

    fn explicit_timeout(&self) -> Option<Duration> {
        self.terms.is_explicit.then(|| Duration::from_nanos(self.terms.timeout.0))
    }

    /// [`Handle::init`] with other periods. A shorter `grace` is only for addresses that no cluster
    /// can have.
    #[must_use]
    pub fn init_with(&self, grace: Duration, timeout: Duration) -> Pending<Initialized> {
        self.operate(|reply| Operation::Init(Init { grace, timeout, reply }))
    }

    /// Makes replica `node`, which runs with an empty directory at `address`, a voter. It catches
    /// up as a learner first. Resolves to the new configuration when that is the only one in force.
    /// The member gets no data of the application: [`Handle::change_member`] takes that, too.
    ///
    /// It waits as long as that replica is connected and catching up. Any other obstacle fails it
    /// after twice the request timeout, as [`Failure::Unknown`] with the leader's reason.
    /// [`Handle::with_timeout`] limits the whole call instead. After a failure the replica may
    /// remain a learner: call this again, or remove that member. Dropping the future also gives up,
    /// and so does [`Handle::remove_member`] of that replica at any member. Meanwhile, any other
    /// membership change at this replica fails with [`Reason::Busy`].
    #[must_use]
    pub fn add_member(
        &self,
        node: impl Into<NodeId>,
        address: impl Into<String>,
    ) -> Pending<Configuration> {
        self.change_member(MemberChange::Voter(peer_address(node, address)))
    }

    /// As [`Handle::add_member`], and member `old` leaves in the change in which `new` becomes a
    /// voter. With equal IDs, a voter that has lost its disk votes again with the new one; for
    /// one that has not, this is an obstacle as above.
    #[must_use]
    pub fn replace_member(
        &self,
        old: impl Into<NodeId>,
        new: impl Into<NodeId>,
        address: impl Into<String>,
    ) -> Pending<Configuration> {
        let new = peer_address(new, address);
        self.change_member(MemberChange::Replace { old: old.into(), new })
    }

    /// Removes a member, as [`Handle::add_member`] adds one. It can be shut down afterwards.
    #[must_use]
    pub fn remove_member(&self, node: impl Into<NodeId>) -> Pending<Configuration> {
        self.change_member(MemberChange::Remove(node.into()))
    }

    /// The general form of [`Handle::add_member`], which also adds a learner, moves a member, and
    /// publishes an address for clients. A learner is complete when it is a member, however far it
    /// is behind.
    #[must_use]
    pub fn change_member(&self, goal: MemberChange) -> Pending<Configuration> {
        self.operate(|reply| Operation::Members { goal, reply })
    }

    /// Sets the maximum size of a submission for the whole cluster, to at most 32 MiB less 1 KiB.
    /// Resolves when the limit is in force at this replica; the others follow as they apply the
    /// log. It is part of the replicated state, and so of checkpoints and backups.
    ///
    /// This needs a quorum and nothing else: every replica carries and stores commands of any
    /// permitted size. Larger commands that were admitted before a lower limit still take effect.
    /// A second call at this replica meanwhile fails with [`Reason::Busy`].
    #[must_use]
    pub fn set_command_bytes_max(&self, bytes: usize) -> Pending<()> {
        if bytes > COMMAND_BYTES_LIMIT {
            let reason = Reason::TooLarge { length: bytes, limit: COMMAND_BYTES_LIMIT };
            return Pending::known(Err(Failure::Rejected(reason)));
        }
        self.operate(|reply| Operation::Limit { bytes, reply })
    }

    /// Writes a backup to `out`, and flushes it, while commands continue. It contains everything
    /// that was acknowledged before the call. To sync a file is up to the caller.
    ///
    /// # Errors
    /// [`BackupError`], also without a leader, and if `out` blocks for 30 s.
    ///
    /// # Panics
    /// Inside an async runtime, since it blocks: use `spawn_blocking` there.
    pub fn backup(&self, out: impl Write) -> Result<CheckpointTaken, BackupError> {
        let start = Instant::now();
        self.barrier().wait()?;
        let taken = self.remaining(start)?.checkpoint().wait()?;
        let mut blocks =
            Blocks { handle: self, start, slot: taken.slot, next: 0, rest: Bytes::new(), out };
        // After a long pause, the blocks may be those of another snapshot of the same slot.
        let verified =
            BlockStream::new(&mut blocks).and_then(|mut it| io::copy(&mut it, &mut io::sink()));
        if verified.is_err() {
            // A request behind the last block releases the snapshot for the next backup.
            drop(self.checkpoint_blocks(taken.slot, u64::MAX));
        }
        verified.map_err(|error| -> BackupError {
            error.downcast().unwrap_or_else(|damage| {
                Failure::Rejected(Reason::CheckpointUnreadable(damage.to_string())).into()
            })
        })?;
        blocks.out.flush()?;
        Ok(taken)
    }

    /// A handle for the next step of an operation that began at `start`.
    fn remaining(&self, start: Instant) -> Result<Self, Failure> {
        let Some(timeout) = self.explicit_timeout() else { return Ok(self.clone()) };
        let left = timeout.checked_sub(start.elapsed());
        left.map(|left| self.with_timeout(left)).ok_or(Failure::Rejected(Reason::TimedOut))
    }
}

fn peer_address(node: impl Into<NodeId>, peer: impl Into<String>) -> Address {
    Address { node: node.into(), peer: peer.into(), client: String::new() }
}

/// Reads the blocks of a checkpoint, and copies them to `out`. Errors contain a [`BackupError`].
struct Blocks<'a, W> {
    handle: &'a Handle,
    start: Instant,
    slot: Slot,
    next: u64,
    rest: Bytes,
    out: W,
}

impl<W: Write> Blocks<'_, W> {
    fn fetch(&mut self) -> Result<(), BackupError> {
        self.rest =
            self.handle.remaining(self.start)?.checkpoint_blocks(self.slot, self.next).wait()?;
        self.next += self.rest.len().div_ceil(BLOCK_BYTES) as u64;
        Ok(self.out.write_all(&self.rest)?)
    }
}

impl<W: Write> Read for Blocks<'_, W> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            self.fetch().map_err(io::Error::other)?;
        }
        (&mut self.rest).reader().read(into)
    }
}
