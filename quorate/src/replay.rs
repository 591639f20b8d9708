//! Rebuilding an earlier state from a replica's data directory, to examine it or to restore it.
//!
//! [`PointInTime`] does this in one call. This writes the state from just before the third command
//! in slot 812 to a backup, which `quorate restore` turns into a new cluster:
//!
//! ```no_run
//! use quorate::replay::{PointInTime, ReplayError, Target};
//! use quorate::{Slot, StateMachine};
//!
//! fn undo<M: StateMachine + Default>() -> Result<(), ReplayError> {
//!     let target = Target::Before { slot: Slot(812), number: 3 };
//!     PointInTime::new("/var/lib/counter", target).export(M::default, "before.backup")?;
//!     Ok(())
//! }
//! ```
//!
//! `quorate log inspect DIR` lists the commands with their positions and times.
//!
//! [`Replay::step_through`] shows what each of them did:
//!
//! ```no_run
//! use quorate::replay::{Replay, ReplayError};
//! use quorate::{Slot, StateMachine};
//!
//! fn explain<M: StateMachine + Default + std::fmt::Debug>() -> Result<(), ReplayError> {
//!     Replay::step_through("/var/lib/counter", M::default(), Slot(810)..=Slot(815), |step| {
//!         println!("{} {:?} {:?} {:?}", step.slot, step.call, step.events, step.machine);
//!     })?;
//!     Ok(())
//! }
//! ```

use crate::AnyStateMachine;
use std::path::{Path, PathBuf};

pub use quorate_consensus::ValueKind;
#[doc(hidden)]
pub use quorate_replica::HistoryStart;
pub use quorate_replica::{Call, Emitted, Replay, ReplayError, Replayed, Step, Target};

/// A state in the history of a data directory. The directory is only read, and unless you merge
/// others, its replica may keep running.
#[derive(Clone, Debug)]
pub struct PointInTime {
    directory: PathBuf,
    others: Vec<PathBuf>,
    target: Target,
    accepts_loss: bool,
}

impl PointInTime {
    /// The state of `directory` at `target`.
    pub fn new(directory: impl Into<PathBuf>, target: Target) -> Self {
        Self { directory: directory.into(), others: Vec::new(), target, accepts_loss: false }
    }

    /// Also uses the entries in the directories of other stopped replicas. An export of the newest
    /// state needs at least half of the voters' directories.
    #[must_use]
    pub fn merge(mut self, directories: impl IntoIterator<Item = impl Into<PathBuf>>) -> Self {
        self.others.extend(directories.into_iter().map(Into::into));
        self
    }

    /// Allows an export of the newest state even if other replicas may have acknowledged later
    /// writes.
    #[must_use]
    pub fn accept_loss(mut self) -> Self {
        self.accepts_loss = true;
        self
    }

    /// Rebuilds the state, which is then in [`Replay::machine`].
    ///
    /// `new_machine` returns an empty state machine. For [`Target::Before`] it is called twice,
    /// because a first pass checks that the command took effect at that position.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn replay<M: AnyStateMachine>(
        &self,
        new_machine: impl FnMut() -> M,
    ) -> Result<Replay<M>, ReplayError> {
        self.replay_with(new_machine, |_, _| {})
    }

    /// Like [`PointInTime::replay`], but calls `each` after every slot. Its second argument says
    /// whether the slot is known to be committed.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn replay_with<M: AnyStateMachine>(
        &self,
        mut new_machine: impl FnMut() -> M,
        mut each: impl FnMut(&Replayed, bool),
    ) -> Result<Replay<M>, ReplayError> {
        let Self { directory, others, target, .. } = self;
        let mut open = || Replay::open_merged(directory, others, new_machine(), *target);
        if let Target::Before { slot, number } = *target
            && !open()?.is_command_executed()?
        {
            return Err(ReplayError::NotExecuted { slot, number });
        }

        let mut replay = open()?;
        let chosen = replay.chosen();
        replay.run(&mut |step| each(step, step.slot <= chosen))?;
        if matches!(target, Target::Time(_)) && replay.time_ms() == 0 {
            return Err(ReplayError::BeforeFirstWrite);
        }
        Ok(replay)
    }

    /// Like [`PointInTime::replay`], but also writes the state to the backup file `path`, with
    /// [`write_file`](crate::backup::write_file).
    ///
    /// # Errors
    /// See [`ReplayError`]. Without [`PointInTime::accept_loss`], this fails if the backup could
    /// lack writes that were acknowledged before the target.
    pub fn export<M: AnyStateMachine>(
        &self,
        new_machine: impl FnMut() -> M,
        path: impl AsRef<Path>,
    ) -> Result<Replay<M>, ReplayError> {
        let (replay, path) = (self.replay(new_machine)?, path.as_ref());
        if replay.may_lose() && !self.accepts_loss {
            return Err(ReplayError::MayLose { applied: replay.applied() });
        }
        crate::backup::write_file(path, |file| replay.backup(file))
            .map_err(|source| ReplayError::Export { path: path.into(), source })?;
        Ok(replay)
    }
}

#[cfg(feature = "typed")]
impl<M: crate::TypedStateMachine> crate::Typed<M> {
    /// Decodes the command of a step, and its reply. Returns `None` for any other call, and for a
    /// command that was rejected without reaching `M`. Use [`decode`](crate::typed::decode) for the
    /// events.
    #[must_use]
    pub fn decode_step(step: &Step<'_, Self>) -> Option<(M::Command, M::Reply)> {
        let Call::Command { command, reply, .. } = step.call else { return None };
        Some((Self::decode_command(command)?, Self::decode_reply(reply).ok()?))
    }
}
