//! The state machine of one shard. It knows nothing about the others.

use quorate::session::{Ended, SessionInfo};
use quorate::{TypedContext, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound::{Excluded, Unbounded};

/// A directory's changes have this topic, followed by the directory.
pub(crate) const CHANGES: &str = "changes:";
/// The most files in one answer.
const PAGE: usize = 256;

/// A directory, and a name in it.
pub(crate) type Path = (String, String);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct File {
    pub(crate) size: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Create(Path),
    Remove(Path),
    /// Gives a file another name in its directory.
    Rename(Path, String),
    /// Reserves a file for the sender's session, until that ends.
    Lease(Path),
    SetSize(Path, u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the name is empty")]
    NoName,
    #[error("no such file")]
    Missing,
    #[error("the file exists")]
    Exists,
    #[error("another client is writing the file")]
    Leased,
    #[error("a lease needs a session")]
    NoSession,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Stored(String, File),
    Removed(String),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Namespace {
    files: BTreeMap<Path, File>,
    /// The session that holds each lease.
    leases: BTreeMap<Path, u64>,
}

impl Namespace {
    /// Fails unless `session` may change the file.
    fn check_access(&self, path: &Path, session: Option<u64>) -> Result<(), Refusal> {
        match self.leases.get(path) {
            _ if !self.files.contains_key(path) => Err(Refusal::Missing),
            Some(holder) if Some(*holder) != session => Err(Refusal::Leased),
            _ => Ok(()),
        }
    }

    fn check_unused(&self, path: &Path) -> Result<(), Refusal> {
        match path {
            (_, name) if name.is_empty() => Err(Refusal::NoName),
            _ if self.files.contains_key(path) => Err(Refusal::Exists),
            _ => Ok(()),
        }
    }

    fn store(&mut self, context: &TypedContext<Self>, path: Path, file: File) {
        let change = Change::Stored(path.1.clone(), file.clone());
        context.emit(&format!("{CHANGES}{}", path.0), &change);
        self.files.insert(path, file);
    }

    fn remove(&mut self, context: &TypedContext<Self>, path: &Path) -> File {
        context.emit(&format!("{CHANGES}{}", path.0), &Change::Removed(path.1.clone()));
        self.leases.remove(path);
        self.files.remove(path).unwrap_or_default()
    }
}

impl TypedStateMachine for Namespace {
    type Command = Command;
    type Reply = Result<(), Refusal>;
    /// Asks for the files that follow this one in its directory.
    type Query = Path;
    type Answer = Vec<(String, File)>;

    fn apply(&mut self, context: &TypedContext<Self>, command: Command) -> Self::Reply {
        let session = context.session().map(|session| session.id());
        match command {
            Command::Create(path) => {
                self.check_unused(&path)?;
                self.store(context, path, File::default());
            }
            Command::Remove(path) => {
                self.check_access(&path, session)?;
                self.remove(context, &path);
            }
            Command::Rename(path, name) => {
                let target = (path.0.clone(), name);
                self.check_access(&path, session)?;
                self.check_unused(&target)?;
                let file = self.remove(context, &path);
                self.store(context, target, file);
            }
            Command::Lease(path) => {
                self.check_access(&path, session)?;
                self.leases.insert(path, session.ok_or(Refusal::NoSession)?);
            }
            Command::SetSize(path, size) => {
                self.check_access(&path, session)?;
                self.store(context, path, File { size });
            }
        }
        Ok(())
    }

    fn query(&self, _: &TypedContext<Self>, after: Path) -> Self::Answer {
        let following = self.files.range((Excluded(&after), Unbounded));
        let siblings = following.take_while(|((directory, _), _)| *directory == after.0);
        siblings.take(PAGE).map(|((_, name), file)| (name.clone(), file.clone())).collect()
    }

    fn session_ended(
        &mut self,
        _: &TypedContext<Self>,
        session: &SessionInfo,
        _: Ended,
    ) -> io::Result<()> {
        self.leases.retain(|_, holder| *holder != session.id());
        Ok(())
    }
}
