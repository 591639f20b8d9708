//! Keeps the data directory's format and its record of the application in step with the active
//! versions (rules V6 and V7).

use crate::identity::stored::StoredIdentity;
use crate::identity::{ApplicationIdentity, ApplicationMismatch, MachineKind, commands};
use crate::node::NodeError;
use crate::node::parts::Running;
use crate::options::NodeOptions;
use crate::state::guard::guard_io;
use crate::state::state_machine::AnyStateMachine;
use bytes::Bytes;
use quorate_consensus::{Configuration, Nanos, NodeId, PROTOCOL_NAMED_DATA, Slot};
use quorate_pmem_log::{Durability, Log, LogError, Recovered};

/// The pause after the directory could not be updated, for example because the disk is full.
const RETRY_DELAY: Nanos = Nanos::from_millis(10_000);

/// The oldest log format that can hold what a cluster writes under `configuration`.
pub(crate) fn log_format(configuration: &Configuration) -> u32 {
    match configuration {
        Configuration { protocol: PROTOCOL_NAMED_DATA.., .. } => 6,
        Configuration { is_unversioned: false, .. } => 5,
        Configuration { is_unversioned: true, .. } => 4,
    }
}

/// The application that this replica runs, and the one that its directory names.
pub(crate) struct Ownership {
    own: ApplicationIdentity,
    /// `own`, for handshakes.
    encoded: Bytes,
    stored: Option<StoredIdentity>,
    /// The protocol and application versions that the directory is up to date for.
    followed: Option<(u16, u32)>,
    retry_at: Nanos,
}

impl Ownership {
    /// Fails if the directory names another application.
    ///
    /// A release with other types of commands gives up the log before its checkpoint, so that it
    /// neither replays those nor sends them to a peer. It then names itself before it logs any.
    pub(crate) fn open(
        log: &mut Log,
        recovered: &mut Recovered,
        options: &NodeOptions,
        machine: &dyn AnyStateMachine,
    ) -> Result<Self, NodeError> {
        let mut own = guard_io(|| Ok(machine.identity())).map_err(NodeError::StateMachine)?;
        own.shard = options.internal.shard;
        own.check_usable()?;

        let medium = log.shared_medium();
        let mut stored = StoredIdentity::read(&*medium)?;
        let read = |first, bytes, out: &mut _| log.read(first, bytes, out);
        let covered_through = || commands::covered_through(log.shared_medium(), recovered, read);
        if let Some(stored) = &mut stored
            && let Some(covered) = stored.check(&own, &*medium, covered_through)?
        {
            if covered > Slot::ZERO {
                log.supersede_below(covered.next())?;
                recovered.valid_from = recovered.valid_from.max(covered.next());
            }
            stored.application = own.clone();
            stored.write(&*medium).map_err(NodeError::Directory)?;
        }
        Ok(Self { encoded: own.encode(), own, stored, followed: None, retry_at: Nanos(0) })
    }

    pub(crate) fn kind(&self) -> MachineKind {
        self.own.kind()
    }

    /// The identity that peers and clients receive.
    pub(crate) fn for_handshakes(&self) -> Bytes {
        self.encoded.clone()
    }

    /// The identity that checkpoints and backups get.
    pub(crate) fn for_checkpoints(&self) -> Bytes {
        self.stored.as_ref().map_or_else(|| self.for_handshakes(), |it| it.application.encode())
    }

    /// Checks the identity that `peer` has sent to `node`. Both ends log the error. Returns the
    /// peer's newest application version.
    pub(crate) fn check_peer(
        &self,
        node: NodeId,
        peer: NodeId,
        application: &[u8],
    ) -> Result<u32, ApplicationMismatch> {
        if application == self.encoded {
            return Ok(self.own.newest_version());
        }
        let [own, subject] = [node, peer].map(|id| format!("replica {id}"));
        let theirs = ApplicationIdentity::decode(application, &subject)?;
        self.own.check_peer(&own, &theirs, &subject)?;
        self.own.check_shard(&own, &theirs, &subject)?;
        Ok(theirs.newest_version())
    }

    /// Names the application in the directory. Returns whether the directory is up to date.
    pub(crate) fn record(&mut self, log: &Log, active: &Configuration) -> bool {
        let next = StoredIdentity::after(self.stored.as_ref(), &self.own, active);
        let is_due = self.stored.as_ref() != Some(&next) && log.durability() > Durability::Volatile;
        if is_due && let Err(error) = next.write(&*log.shared_medium()) {
            tracing::warn!(%error, "cannot record the application in the data directory; retrying later");
            return false;
        }
        self.stored = Some(next);
        true
    }
}

impl Running<'_> {
    /// Updates the directory once this release has shown that it can use it, by applying the log up
    /// to the newest configuration. Until then the previous release can still open it.
    pub(crate) fn follow_activation(&mut self) {
        let (now, applied) = (self.parts.env.now(), self.core.applied_slot());
        let active = self.core.configurations().latest();
        let versions = Some((active.protocol, active.application_version));
        if versions == self.parts.ownership.followed
            || now < self.parts.ownership.retry_at
            || applied < self.core.configurations().latest_slot()
            || applied < self.parts.log.recovered().commit_slot
            || !self.parts.replay_check.is_done()
            || self.parts.checkpoints.is_restoring()
            || self.parts.application.state().is_none()
            || self.parts.log.has_failed()
        {
            return;
        }

        let is_recorded = self.parts.ownership.record(self.parts.log.get(), active);
        let application = self.parts.ownership.for_checkpoints();
        self.parts.application.change(|state| state.application = Some(application));
        match self.parts.log.migrate(log_format(active)) {
            Ok(()) if is_recorded => self.parts.ownership.followed = versions,
            Ok(()) | Err(LogError::Full { .. }) => {
                self.parts.ownership.retry_at = now + RETRY_DELAY
            }
            Err(error) => self.fail_log(&error),
        }
    }
}
