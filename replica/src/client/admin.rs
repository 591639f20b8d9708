//! Cluster administration. Each operation is a single call, and works on any member.

use crate::client::handle::Handle;
use crate::client::operations::{Init, Initialized, Operation};
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::Pending;
use crate::client::port::PortRequests;
use crate::options::COMMAND_BYTES_LIMIT;
use crate::status::CheckpointTaken;
use bytes::{Buf, Bytes};
use quorate_consensus::{Address, Configuration, MemberChange, NodeId, Slot};
use quorate_pmem_log::{BLOCK_BYTES, BlockStream};
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

/// Why a backup failed. The partial output cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The replica could not supply its state.
    #[error("cannot take a backup from this replica: {0}")]
    Replica(#[from] Failure),
    /// Writing to the destination failed.
    #[error(
        "cannot write the backup to its destination: {0}. Check that it is writable and has enough \
         space, then retry"
    )]
    Write(#[from] io::Error),
}

/// How long [`Handle::init`] waits to hear from members of an existing cluster, which try to
/// connect several times per second.
pub const INIT_GRACE: Duration = Duration::from_secs(2);

/// How long [`Handle::init`] waits in total.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);

impl Handle {
    /// Resolves when this replica is ready to serve requests: its cluster has a leader, and it has
    /// applied everything that was acknowledged before the call. If the replica is [regaining its
    /// vote](crate::NodeOptions::readmit), this also waits for that, and for the end of any
    /// [reported problem](Handle::report_problems) that is [`crate::Severity::NotReady`].
    ///
    /// There is no default timeout. The call waits for the cluster to be created, for a quorum, and
    /// for a restore of any size, unless you set a limit with [`Handle::with_timeout`]. It fails if
    /// the replica stops, was removed or has diverged, if its log or state machine has failed, or
    /// if its data directory was deleted.
    #[must_use]
    pub fn ready(&self) -> Pending<()> {
        let patient = if self.terms.is_explicit { self } else { &self.with_timeout(Duration::MAX) };
        patient.operate(|reply| Operation::Ready { reply })
    }

    /// Succeeds if the cluster would keep serving without this replica. Call it before each step of
    /// a rolling restart. It does not reserve anything, so stop only one replica at a time.
    ///
    /// To find out, the replica commits an empty write. Every *other* voter must persist and apply
    /// it, be connected to all voters, and have no problem that is worse than a warning. If that
    /// does not happen before the timeout, the call fails with [`Reason::QuorumAtRisk`]. It always
    /// does so for a voter in a cluster with one or two voters, and always succeeds for a
    /// non-voting member.
    ///
    /// It fails with [`Reason::Unhealthy`] if this voter's data directory was deleted, or if it has
    /// a [reported problem](Handle::report_problems) that is worse than a warning.
    #[must_use]
    pub fn safe_to_stop(&self) -> Pending<()> {
        self.operate(|reply| Operation::SafeToStop { reply })
    }

    /// Creates a new cluster from the members that this replica was started with. Call it **once**,
    /// on any one member, when an operator asks for it. Never call it on every start, because a
    /// replica that has lost its disk and cannot reach its cluster could then create a second
    /// cluster.
    ///
    /// All members must be running, with empty or restored directories. The call waits up to 30 s
    /// for them. That includes a grace period of 2 s, in which members of an existing cluster have
    /// a chance to connect. If a cluster already exists, nothing changes; see
    /// [`Initialized::is_new`].
    ///
    /// Fails with [`Reason::NotInitialized`] on timeout. The request is not persisted, so it is
    /// also cancelled when you drop the future or the replica stops.
    #[must_use]
    pub fn init(&self) -> Pending<Initialized> {
        self.init_with(INIT_GRACE, self.explicit_timeout().unwrap_or(INIT_TIMEOUT))
    }

    fn explicit_timeout(&self) -> Option<Duration> {
        self.terms.is_explicit.then(|| Duration::from_nanos(self.terms.timeout.0))
    }

    /// Like [`Handle::init`], with a custom grace period and timeout. Only shorten `grace` if no
    /// existing cluster can possibly use these addresses.
    #[must_use]
    pub fn init_with(&self, grace: Duration, timeout: Duration) -> Pending<Initialized> {
        self.operate(|reply| Operation::Init(Init { grace, timeout, reply }))
    }

    /// Adds replica `node` as a voter. It must be running at `address` with an empty directory, and
    /// first catches up as a learner. Resolves to the new configuration once that is the only one
    /// in force. To attach application data to the member, use [`Handle::change_member`].
    ///
    /// The change is rejected with [`Reason::InvalidAddress`] if the transport cannot use
    /// `address` or it is a wildcard, and with [`Reason::AddressTaken`] if another member has it.
    ///
    /// The call keeps waiting as long as the new replica is connected and catching up. If anything
    /// else blocks the change, it fails after twice the request timeout with [`Failure::Unknown`]
    /// and the leader's reason. You can use [`Handle::with_timeout`] to limit the whole call
    /// instead.
    ///
    /// After a failure, the replica may remain a learner; call this again or remove the member.
    /// Dropping the future also cancels the change, as does calling [`Handle::remove_member`] for
    /// that replica on any member. While the call is in progress, any other membership change on
    /// this replica fails with [`Reason::Busy`].
    #[must_use]
    pub fn add_member(
        &self,
        node: impl Into<NodeId>,
        address: impl Into<String>,
    ) -> Pending<Configuration> {
        self.change_member(MemberChange::Voter(peer_address(node, address)))
    }

    /// Like [`Handle::add_member`], but also removes member `old` in the same change that makes
    /// `new` a voter. If `old` has stopped, `new` may have its address.
    ///
    /// Pass the same ID twice to let a voter that has lost its disk vote again with its new disk.
    /// If that voter has not lost its disk, the change is blocked and fails as described for
    /// `add_member`.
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

    /// Removes a member, which you can shut down afterwards. Waits and fails like
    /// [`Handle::add_member`].
    #[must_use]
    pub fn remove_member(&self, node: impl Into<NodeId>) -> Pending<Configuration> {
        self.change_member(MemberChange::Remove(node.into()))
    }

    /// The general form of [`Handle::add_member`]. It can also add a learner, move a member to a
    /// new address, or publish a client address. Adding a learner completes as soon as it is a
    /// member, however far behind it is.
    #[must_use]
    pub fn change_member(&self, goal: MemberChange) -> Pending<Configuration> {
        self.operate(|reply| Operation::Members { goal, reply })
    }

    /// Makes `version` the active [application version](crate::StateMachine::versions) on all
    /// replicas. **This cannot be undone:** afterwards, no replica can run a release that lacks
    /// that version. Call it on any member, once all of them are upgraded and you no longer want to
    /// roll back.
    ///
    /// Resolves when the activation is committed, or right away if `version` is already active.
    /// Commands that are proposed after that run under the new version.
    ///
    /// The request is rejected with [`Reason::NotUpgraded`] if a member (even a learner) does not
    /// support `version`, and with [`Reason::VersionsUnknown`] if a member is out of contact until
    /// the timeout. It is rejected with [`Reason::NewerVersionActive`] if `version` is below the
    /// active one, and with [`Reason::Busy`] while another activation is in progress on this
    /// replica. After [`Failure::Unknown`], call it again instead of rolling back.
    #[must_use]
    pub fn activate(&self, version: u32) -> Pending<()> {
        self.operate(|reply| Operation::Activate { version, reply })
    }

    /// Sets the maximum size of a submission for the whole cluster, up to 32 MiB minus 1 KiB.
    /// Resolves when the limit is in force on this replica; the others follow as they apply the
    /// log. The limit is part of the replicated state, so checkpoints and backups include it.
    ///
    /// This only needs a quorum, because every replica can transfer and store commands of any
    /// permitted size. If you lower the limit, larger commands that were already admitted still
    /// take effect. A concurrent second call on this replica fails with [`Reason::Busy`].
    #[must_use]
    pub fn set_command_bytes_max(&self, bytes: usize) -> Pending<()> {
        if bytes > COMMAND_BYTES_LIMIT {
            let reason = Reason::TooLarge { length: bytes, limit: COMMAND_BYTES_LIMIT };
            return Pending::known(Err(Failure::Rejected(reason)));
        }
        self.operate(|reply| Operation::Limit { bytes, reply })
    }

    /// Writes a backup to `out` and flushes it, while commands continue. The backup contains every
    /// write that was acknowledged before the call. If `out` is a file, you still have to fsync it.
    /// Once it is stored, call [`Handle::record_backup`].
    ///
    /// # Errors
    /// See [`BackupError`]. The backup also fails if there is no leader, or if `out` blocks for 30
    /// s.
    ///
    /// # Panics
    /// Panics inside an async runtime, because it blocks. Use `spawn_blocking` there.
    pub fn backup(&self, out: impl Write) -> Result<CheckpointTaken, BackupError> {
        let start = Instant::now();
        self.barrier().wait()?;
        let taken = self.remaining(start)?.checkpoint().wait()?;
        let mut blocks =
            Blocks { handle: self, start, slot: taken.slot, next: 0, rest: Bytes::new(), out };
        // After a long pause, the blocks may come from another snapshot of the same slot.
        let verified =
            BlockStream::new(&mut blocks).and_then(|mut it| io::copy(&mut it, &mut io::sink()));
        if verified.is_err() {
            // Reading past the last block releases the snapshot for the next backup.
            drop(self.checkpoint_blocks(taken.slot, u64::MAX));
        }
        verified.map_err(|error| -> BackupError {
            error.downcast().unwrap_or_else(|_| {
                let what = "the checkpoint changed or was corrupted while it was being read; \
                            retry the backup";
                Failure::Rejected(Reason::CheckpointUnreadable(what.into())).into()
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
