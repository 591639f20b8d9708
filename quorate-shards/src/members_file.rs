//! Persists the members that were passed to a [`super::ShardBuilder`], in `shard-ID.members`.
//!
//! After a restart, an application reopens its shards by ID alone. Without this file, a shard with
//! its own member list would not be able to find its peers. Each line holds one member's ID and
//! address. That is version 1 of the format. A later one must start with the line `version N`, and
//! be converted in `parse`.

use quorate::StartError;
use quorate_consensus::NodeId;
use quorate_pmem_log::{LogOptions, StorageBackend};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A shard's members. If the list is empty, the host builder's members apply.
pub(super) type Members = Vec<(NodeId, String)>;

/// The newest version of the format.
const VERSION: u32 = 1;

fn parse(text: &str) -> io::Result<Members> {
    let stated = text.lines().next().and_then(|line| line.strip_prefix("version ")?.parse().ok());
    if let Some(version) = stated.filter(|version: &u32| *version > VERSION) {
        return Err(io::Error::other(format!(
            "the file has version {version}, but this release only reads versions up to \
             {VERSION}: run the newer release that wrote it"
        )));
    }

    let member = |line: &str| {
        let (node, address) = line.strip_suffix('\n')?.split_once(' ')?;
        Some((NodeId(node.parse().ok()?), address.to_owned()))
    };
    text.split_inclusive('\n').map(member).collect::<Option<_>>().ok_or_else(|| {
        io::Error::other(
            "the file is corrupt: delete it, then open the shard with `Host::shard` and list its \
             members",
        )
    })
}

fn write_to(members: &Members, out: &mut impl Write) -> io::Result<()> {
    for (node, address) in members {
        if address.contains('\n') {
            return Err(io::Error::other(
                "a member's address contains a line break: remove it from the address",
            ));
        }
        writeln!(out, "{} {address}", node.0)?;
    }
    Ok(())
}

/// A shard's members file, as we found it on disk.
pub(super) struct MembersFile {
    /// `None` for a log in memory.
    path: Option<PathBuf>,
    found: Members,
    /// Whether the log exists. A file left over from a deleted log must not apply to a new one.
    has_log: bool,
}

impl MembersFile {
    pub(super) fn read(log: &LogOptions) -> Result<Self, StartError> {
        if log.medium == StorageBackend::Memory {
            return Ok(Self { path: None, found: Members::default(), has_log: false });
        }
        let path = log.directory.with_extension("members");
        let found = match fs::read_to_string(&path) {
            Ok(text) => parse(&text).map_err(|error| failure(&path, error))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Members::default(),
            Err(error) => return Err(failure(&path, error)),
        };
        let has_log = fs::read_dir(&log.directory).is_ok_and(|mut files| files.next().is_some());
        Ok(Self { path: Some(path), found, has_log })
    }

    /// Returns `given` or, if that is empty, the members that this log was last opened with.
    pub(super) fn complete(&self, given: Members) -> Members {
        if self.has_log && given.is_empty() { self.found.clone() } else { given }
    }

    /// Calls `open` to open the shard, and stores `members` durably. A new log must never exist
    /// without its members, whereas the file of an existing one only changes if it can be used.
    pub(super) fn write_with<T>(
        &self,
        members: &Members,
        open: impl FnOnce() -> Result<T, StartError>,
    ) -> Result<T, StartError> {
        if !self.has_log {
            self.write(members)?;
            return open();
        }
        let opened = open()?;
        self.write(members).map(|()| opened)
    }

    fn write(&self, members: &Members) -> Result<(), StartError> {
        match &self.path {
            Some(path) if *members != self.found => {
                replace(path, members).map_err(|error| failure(path, error))
            }
            _ => Ok(()),
        }
    }
}

fn replace(path: &Path, members: &Members) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().ok_or(io::ErrorKind::NotFound)?;
    fs::create_dir_all(directory)?;
    let unfinished = path.with_extension("unfinished");
    let mut file = File::create(&unfinished)?;
    write_to(members, &mut file)?;
    file.sync_all()?;
    fs::rename(&unfinished, &path)?;
    File::open(directory)?.sync_all()
}

pub(super) fn failure(path: &Path, source: io::Error) -> StartError {
    StartError::File { path: path.into(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_have_the_recorded_format() {
        let members = vec![(NodeId(1), "one:3".to_owned()), (NodeId(12), "other:4".to_owned())];
        let mut bytes = Vec::new();
        write_to(&members, &mut bytes).unwrap();
        quorate_support::assert_recorded("shards-members.hex", [bytes]);
    }

    #[test]
    fn newer_version_is_not_called_corrupt() {
        let error = parse("version 2\nanything\n").unwrap_err().to_string();
        assert!(error.contains("run the newer release"), "{error}");
    }

    #[test]
    fn refused_log_keeps_its_members() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("shard-1.members");
        let file = MembersFile { path: Some(path.clone()), found: Vec::new(), has_log: true };
        let members = vec![(NodeId(1), "one:3".to_owned())];

        let refuse = || Err::<(), _>(failure(&path, io::Error::other("refused")));
        file.write_with(&members, refuse).unwrap_err();
        assert!(!path.exists());
        file.write_with(&members, || Ok(())).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "1 one:3\n");
    }
}
