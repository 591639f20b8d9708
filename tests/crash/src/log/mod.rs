//! Plugs the durable log into the crash explorer.

mod flips;
mod history;
mod migration;
mod model;
mod mutants;
mod pairs;
mod run;
mod sites;

pub use flips::{Flips, corrupt_every_file, flip_every_byte};
pub use migration::migration;
pub use model::{Mark, Model, Phase};
pub use mutants::{HARMLESS, REDUNDANT, REORDERS, try_mutants};
pub use pairs::corrupt_pairs;
pub use run::{Workload, interrupted_trim, workload};

use crate::disk::CrashModel;
use crate::explore::{Durable, Subject};
use crate::recorder::Recorder;
use quorate_pmem_log::{Profile, StorageBackend};
use run::Run;

/// A log on one kind of medium.
#[derive(Clone, Copy, Debug)]
pub struct LogSubject {
    profile: Profile,
    segment_bytes: u64,
    has_large_entries: bool,
}

impl LogSubject {
    /// Persistent memory with 8-byte units. Writes that a dead process left in the caches are
    /// durable only after an explicit write-back.
    pub const PMEM: Self = Self {
        profile: Profile {
            kind: StorageBackend::Emulated,
            alignment: 8,
            sync_thread: false,
            zero_fill: false,
        },
        segment_bytes: 16 << 10,
        has_large_entries: false,
    };

    /// File with pages, synced by the writing thread.
    pub const PAGED: Self = Self {
        profile: Profile {
            kind: StorageBackend::File,
            alignment: 4096,
            sync_thread: false,
            zero_fill: false,
        },
        segment_bytes: 48 << 10,
        has_large_entries: false,
    };

    /// Disk with sectors and group commit.
    pub const FILE: Self = Self {
        profile: Profile {
            kind: StorageBackend::File,
            alignment: 4096,
            sync_thread: true,
            zero_fill: true,
        },
        segment_bytes: 48 << 10,
        has_large_entries: false,
    };

    /// The same with the smallest segments, and a workload in which many entries exceed them.
    #[must_use]
    pub fn with_large_entries(self) -> Self {
        Self { segment_bytes: 16 << 10, has_large_entries: true, ..self }
    }

    /// Crash model of this medium.
    #[must_use]
    pub fn crash_model(&self) -> CrashModel {
        match self.profile.kind {
            StorageBackend::File => CrashModel { unit: 512, open_persists: true },
            _ => CrashModel { unit: 8, open_persists: false },
        }
    }
}

impl Subject for LogSubject {
    type Mark = Mark;
    type Model = Model;

    fn profile(&self) -> Profile {
        self.profile
    }

    fn initial_model(&self) -> Model {
        Model::default()
    }

    fn observe(&self, model: &mut Model, mark: &Mark) -> bool {
        model.observe(mark);
        // The other marks permit more states, or the same ones.
        matches!(
            mark,
            Mark::Acknowledged(_)
                | Mark::Bootstrapped
                | Mark::Recovered(..)
                | Mark::Sealed(_)
                | Mark::Format(_)
                | Mark::SideFile(_)
        )
    }

    fn acknowledges(&self, mark: &Mark) -> bool {
        matches!(mark, Mark::Acknowledged(_))
    }

    fn recover(
        &self,
        recorder: &Recorder<Mark>,
        model: &Model,
        continues: bool,
    ) -> Result<(), String> {
        if continues {
            history::check(self, recorder)?;
        }
        let mut run = Run::open(self, recorder, model)?;
        if continues {
            run.append_records()?;
            run.finish_migration(model)?;
            run.reopen(true)?;
        }
        Ok(())
    }

    fn site(&self, model: &Model, durable: &Durable<'_>) -> Option<String> {
        sites::site(model.phase(), durable)
    }
}
