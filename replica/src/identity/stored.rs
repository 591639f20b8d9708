//! The file in which a data directory names its application (rule V7).

use super::{ApplicationIdentity, ApplicationMismatch, MachineKind, commands, unnamed};
use crate::checkpoint::{Preamble, read_preamble};
use crate::node::NodeError;
use crate::offline::restore::NO_CLUSTER;
use crate::options::NodeOptions;
use crate::state::guard::guard_io;
use crate::state::state_machine::AnyStateMachine;
use crate::state::version::{UnsupportedVersion, supported_versions};
use quorate_consensus::{Configuration, Slot};
use quorate_pmem_log::{LogReader, Medium, SideFile};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

const FILE_NAME: &str = "application";

/// The contents of the file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct StoredIdentity {
    /// The release that later ones are compared with. One that is only being tried doesn't replace
    /// it, so that it can be rolled back without a trace.
    pub(crate) application: ApplicationIdentity,
    /// Copies of the active versions, which let us refuse a release before it opens the log.
    active_version: u32,
    active_protocol: u16,
}

impl StoredIdentity {
    /// Returns `None` if the directory has no such file, or if it is corrupt.
    pub(crate) fn read(medium: &dyn Medium) -> Result<Option<Self>, NodeError> {
        let file = SideFile::open(medium, FILE_NAME).map_err(NodeError::Directory)?;
        let Some((_, bytes)) = file else { return Ok(None) };
        // Every format is JSON. Another side file's contents would have a valid checksum too.
        if serde_json::from_slice::<IgnoredAny>(&bytes).is_err() {
            let path = medium.path(FILE_NAME);
            tracing::warn!(?path, "the file is corrupt, so it is ignored. Check the disk");
            return Ok(None);
        }
        Ok(Some(super::decode(&bytes, &subject(medium))?))
    }

    pub(crate) fn write(&self, medium: &dyn Medium) -> io::Result<()> {
        SideFile::create(medium, FILE_NAME, &super::encode(self)).map(drop)
    }

    /// What the file should hold once the release `own` has applied the log up to `active`.
    pub(crate) fn after(
        stored: Option<&Self>,
        own: &ApplicationIdentity,
        active: &Configuration,
    ) -> Self {
        let version = active.application_version;
        let kept = stored.map(|stored| &stored.application);
        let kept =
            kept.filter(|kept| version < own.newest_version && version <= kept.newest_version);
        Self {
            application: ApplicationIdentity { shard: own.shard, ..kept.unwrap_or(own).clone() },
            active_version: version,
            active_protocol: active.protocol,
        }
    }

    /// Checks that `own` may use the directory. If its commands or replies have other types, it
    /// must not use the log up to the returned slot. See [`commands::covered_through`].
    pub(crate) fn check(
        &self,
        own: &ApplicationIdentity,
        medium: &dyn Medium,
        covered_through: impl FnOnce() -> Option<Slot>,
    ) -> Result<Option<Slot>, ApplicationMismatch> {
        let subject = subject(medium);
        own.check_data(&self.application, &subject)?;
        // The directory of a replica without shards may become any shard's.
        if self.application.shard.is_some() {
            own.check_shard("this", &self.application, &subject)?;
        }

        let Err(mismatch) = own.check_commands(&self.application, &subject) else {
            return Ok(None);
        };
        // Either release may be the new one, since it can be rolled back until it is activated.
        let is_new = own.newest_version.max(self.application.newest_version) > self.active_version;
        // A release that only adds a command is meant for a rolling upgrade, which it would fail.
        if !is_new || own.releases(&self.application).is_some_and(|it| it.lack_a_version()) {
            return Err(mismatch);
        }
        covered_through().map(Some).ok_or_else(|| {
            ApplicationMismatch(format!(
                "{mismatch}. This replica's log has commands after its newest checkpoint"
            ))
        })
    }
}

fn subject(medium: &dyn Medium) -> String {
    format!("the data directory {}", medium.path("").components().as_path().display())
}

/// Checks that a replica with `options` and `machine` may use the directory on `medium`. This only
/// reads, so call it before you open the log.
///
/// # Errors
/// If the directory belongs to another application or shard, or to an incompatible release.
pub fn check_directory(
    medium: &Arc<dyn Medium>,
    options: &NodeOptions,
    machine: &dyn AnyStateMachine,
) -> Result<(), NodeError> {
    let describe = || Ok((supported_versions(machine.methods())?, machine.identity()));
    let (supported, mut own) = guard_io(describe).map_err(NodeError::StateMachine)?;
    own.shard = options.internal.shard;
    own.check_usable()?;

    let check_version = |needed| match needed > supported.newest {
        true => Err(UnsupportedVersion { needed, supported }.into()),
        false => Ok(()),
    };

    let Some(stored) = StoredIdentity::read(&**medium)? else {
        // Opening the log will report what is wrong with it.
        let Ok(log) = LogReader::open_on(Arc::clone(medium)) else { return Ok(()) };
        check_contents(&log, &own, machine)?;
        let Some((preamble, _)) = newest_checkpoint(&log) else { return Ok(()) };
        return check_version(preamble.head.application_version());
    };
    stored.check(&own, &**medium, || {
        let log = LogReader::open_on(Arc::clone(medium)).ok()?;
        let read = |first, bytes, out: &mut _| log.read(first, bytes, out);
        commands::covered_through(Arc::clone(medium), log.recovered(), read)
    })?;
    if stored.active_protocol > options.protocol {
        let (active, supported) = (stored.active_protocol, options.protocol);
        return Err(NodeError::Protocol { active, supported });
    }
    check_version(stored.active_version)
}

/// Like [`check_directory`], for an offline tool, which accepts any shard. Returns the identity
/// that the tool's backups get.
pub(crate) fn check_log(
    log: &LogReader,
    machine: &dyn AnyStateMachine,
) -> Result<ApplicationIdentity, NodeError> {
    let own = guard_io(|| Ok(machine.identity())).map_err(NodeError::StateMachine)?;
    let Some(stored) = StoredIdentity::read(&**log.medium())? else {
        return Ok(check_contents(log, &own, machine)?.unwrap_or(own));
    };
    let subject = subject(&**log.medium());
    own.check_data(&stored.application, &subject)?;
    own.check_commands(&stored.application, &subject)?;
    Ok(stored.application)
}

/// Checks a directory without the file: one that was just restored, or that an older release wrote.
/// Returns the identity in its newest checkpoint, if that has one.
fn check_contents(
    log: &LogReader,
    own: &ApplicationIdentity,
    machine: &dyn AnyStateMachine,
) -> Result<Option<ApplicationIdentity>, ApplicationMismatch> {
    let subject = subject(&**log.medium());
    let Some((preamble, prefix)) = newest_checkpoint(log) else {
        unnamed::check_mark(unnamed::has_marked_command(log, machine), own, &subject)?;
        return unnamed::check_decodable(log, own, machine, &subject).map(|()| None);
    };

    let is_restored = preamble.head.id.cluster == NO_CLUSTER;
    let subject = if is_restored { format!("the backup in {subject}") } else { subject };
    let Some(writer) = check_image(&preamble, &prefix, (own, machine), &subject)? else {
        return unnamed::check_decodable(log, own, machine, &subject).map(|()| None);
    };
    if !is_restored {
        own.check_commands(&writer, &subject)?;
    }
    // A backup may move an application to shards and back.
    if own.shard.is_some() && writer.shard.is_some() {
        own.check_shard("this", &writer, &subject)?;
    }
    Ok(Some(writer))
}

impl ApplicationIdentity {
    /// The application that has written a directory. Unnamed data counts as the `candidate`'s if it
    /// has that state machine's marks.
    #[must_use]
    pub fn of_log(log: &LogReader, candidate: Option<&dyn AnyStateMachine>) -> Self {
        if let Ok(Some(stored)) = StoredIdentity::read(&**log.medium()) {
            return stored.application;
        }
        match newest_checkpoint(log) {
            Some((preamble, prefix)) => Self::of_image(&preamble, &prefix, candidate),
            None => Self::of_unnamed(candidate, |it| unnamed::has_marked_command(log, it)),
        }
    }

    /// The same for a checkpoint or a backup, whose state starts with `prefix`.
    pub(crate) fn of_image(
        preamble: &Preamble,
        prefix: &[u8],
        candidate: Option<&dyn AnyStateMachine>,
    ) -> Self {
        let named = preamble.application.as_deref().and_then(|it| Self::decode(it, "").ok());
        let is_marked = |it: &dyn AnyStateMachine| unnamed::has_marked_state(prefix, it);
        named.unwrap_or_else(|| Self::of_unnamed(candidate, is_marked))
    }

    fn of_unnamed(
        candidate: Option<&dyn AnyStateMachine>,
        is_marked: impl Fn(&dyn AnyStateMachine) -> Option<bool>,
    ) -> Self {
        let writer = candidate.filter(|it| is_marked(*it) != Some(false));
        writer.map_or_else(|| Self::new(MachineKind::Raw, None, "", 1), |it| it.identity())
    }
}

/// The preamble of the newest readable checkpoint, and the first bytes of its state.
fn newest_checkpoint(log: &LogReader) -> Option<(Preamble, Vec<u8>)> {
    let store = log.checkpoints().ok()?;
    store.installed().iter().rev().find_map(|checkpoint| {
        let mut image = store.reader(checkpoint).ok()?;
        let preamble = read_preamble(&mut image).ok()?;
        Some((preamble, unnamed::read_prefix(&mut image).ok()?))
    })
}

/// Checks the state in a checkpoint or a backup, given its preamble and the state's first bytes.
pub(crate) fn check_image(
    preamble: &Preamble,
    prefix: &[u8],
    (own, machine): (&ApplicationIdentity, &dyn AnyStateMachine),
    subject: &str,
) -> Result<Option<ApplicationIdentity>, ApplicationMismatch> {
    let Some(application) = preamble.application.as_deref() else {
        let is_marked = unnamed::has_marked_state(prefix, machine);
        return unnamed::check_mark(is_marked, own, subject).map(|()| None);
    };
    let writer = ApplicationIdentity::decode(application, subject)?;
    own.check_data(&writer, subject)?;
    Ok(Some(writer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_pmem_log::{StorageBackend, open_medium};
    use std::path::Path;

    #[test]
    fn other_contents_are_ignored_but_a_newer_format_is_refused() {
        let medium = open_medium(StorageBackend::Memory, Path::new("")).unwrap();
        let read = |contents: &[u8]| {
            SideFile::create(&*medium, FILE_NAME, contents).unwrap();
            StoredIdentity::read(&*medium)
        };
        assert_eq!(read(&[]).unwrap(), None);
        assert_eq!(read(&1u64.to_le_bytes()).unwrap(), None);
        assert!(read(br#"{"format":99}"#).unwrap_err().to_string().contains("newer release"));
    }
}
