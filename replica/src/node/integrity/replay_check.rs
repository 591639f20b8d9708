//! Checks that a restart reproduces the replies from before it (rule D5).
//!
//! Replicas only compare themselves with each other. If they all restart with a release that treats
//! a logged command differently, they agree on a state that contradicts what clients were told. So
//! each replica keeps recent digests, which cover every reply, in the file `replies`.

use crate::state::digests::Sample;
use crate::status::Problem;
use bytes::Buf;
use quorate_consensus::{Nanos, Slot};
use quorate_pmem_log::{Durability, Log, Medium, SideFile};
use std::io;

const FILE_NAME: &str = "replies";

/// The file holds this number, the cluster's ID, and two pairs of a slot and its digest, each a
/// little-endian u64. A release ignores a format that it doesn't know, and starts a new file.
const FORMAT: u64 = 1;

/// A newly applied slot is recorded at once, unless the last one was recorded more recently than
/// this. It is then left to the periodic checks, so that a busy replica pays next to nothing.
const RECORD_INTERVAL: Nanos = Nanos::from_millis(1);

/// The digests that the replay must still reproduce, and the file that gets the next ones.
#[derive(Default)]
pub(crate) struct ReplayCheck {
    /// The latest first.
    expected: Vec<Sample>,
    /// The last slot at which the state is known to be right.
    verified: Slot,
    file: Option<SideFile>,
    /// What the file holds.
    written: [Sample; 2],
    /// When the next slot may be recorded at once.
    prompt_from: Nanos,
}

impl ReplayCheck {
    /// Reads the file, or creates it. Without one the replica works, but its next replay is not
    /// checked, so a full disk doesn't prevent the start.
    pub(crate) fn open(log: &Log, cluster: u64) -> Self {
        if log.durability() == Durability::Volatile {
            return Self::default();
        }
        let medium = log.shared_medium();
        let open = || match SideFile::open(&*medium, FILE_NAME)? {
            Some((file, contents)) => Ok((file, decode(&contents, cluster).unwrap_or_default())),
            None => SideFile::create(&*medium, FILE_NAME, &[]).map(|it| (it, Default::default())),
        };
        match open() {
            Ok((file, written)) => {
                let mut expected: Vec<Sample> = written.into_iter().rev().collect();
                expected.retain(|sample| sample.slot > Slot::ZERO);
                expected.dedup();
                Self { expected, file: Some(file), written, ..Self::default() }
            }
            Err(error) => {
                let path = medium.path(FILE_NAME);
                tracing::warn!(?path, %error, "cannot open the file; the next replay is not checked");
                Self::default()
            }
        }
    }

    pub(crate) fn remove(medium: &dyn Medium) -> io::Result<()> {
        let exists = medium.names()?.iter().any(|name| name == FILE_NAME);
        if exists { medium.remove(FILE_NAME) } else { Ok(()) }
    }

    /// Whether the replay has reproduced everything that was recorded.
    #[inline]
    pub(crate) fn is_done(&self) -> bool {
        self.expected.is_empty()
    }

    /// Whether the replay has reproduced everything that it can reach without a quorum.
    #[inline]
    pub(crate) fn allows_reads(&self, commit_slot: Slot) -> bool {
        self.expected.last().is_none_or(|next| next.slot > commit_slot)
    }

    /// Whether the state at `applied` may be stored, and so replace the log.
    pub(crate) fn allows_checkpoint(&self, applied: Slot) -> bool {
        self.is_done() || applied == self.verified
    }

    /// Returns false if `applied` contradicts the file. The check then never ends.
    #[inline]
    pub(crate) fn on_applied(&mut self, applied: Sample) -> bool {
        match self.expected.last() {
            Some(next) if *next == applied => self.on_state_replaced(applied.slot),
            Some(next) if next.slot == applied.slot => return false,
            _ => {}
        }
        true
    }

    /// The state now comes from a checkpoint, so the slots up to `slot` are not replayed.
    pub(crate) fn on_state_replaced(&mut self, slot: Slot) {
        self.expected.retain(|sample| sample.slot > slot);
        self.verified = slot;
    }

    /// Whether to record a slot that is applied `now`.
    #[inline]
    pub(crate) fn take_turn(&mut self, now: Nanos) -> bool {
        let is_turn = self.file.is_some() && now >= self.prompt_from;
        if is_turn {
            self.prompt_from = now + RECORD_INTERVAL;
        }
        is_turn
    }

    /// Records `samples` for the next start, unless the previous ones are still needed.
    pub(crate) fn record(&mut self, log: &Log, cluster: u64, samples: [Sample; 2]) {
        if let Some(file) = self.file.as_ref().filter(|_| self.is_due(samples)) {
            log.overwrite(file, encode(cluster, samples).as_flattened());
            self.written = samples;
        }
    }

    /// Like [`Self::record`], but no crash can bring the previous samples back. They may be those
    /// of a wrong state, which a correct replay would not reproduce.
    #[cold]
    pub(crate) fn record_durably(&mut self, log: &Log, cluster: u64, samples: [Sample; 2]) {
        if self.file.is_none() || !self.is_done() {
            return;
        }
        let contents = encode(cluster, samples);
        match SideFile::create(&*log.shared_medium(), FILE_NAME, contents.as_flattened()) {
            Ok(file) => (self.file, self.written) = (Some(file), samples),
            Err(error) => {
                tracing::warn!(%error, "cannot replace the file `replies`. Check the disk");
                self.record(log, cluster, samples);
            }
        }
    }

    /// Whether [`Self::record`] would write `samples`.
    pub(crate) fn is_due(&self, samples: [Sample; 2]) -> bool {
        self.file.is_some() && self.is_done() && samples != self.written
    }
}

/// The problem of a replay that differs at `slot` or earlier.
#[cold]
pub(crate) fn replay_problem(slot: Slot, log: &Log) -> Problem {
    let file = log.shared_medium().path(FILE_NAME).display().to_string();
    Problem::ReplayDiffers { slot, file }
}

fn encode(cluster: u64, [first, second]: [Sample; 2]) -> [[u8; 8]; 6] {
    [FORMAT, cluster, first.slot.0, first.digest, second.slot.0, second.digest]
        .map(u64::to_le_bytes)
}

/// Returns `None` for the file of another cluster, such as the one before a recovery.
fn decode(mut contents: &[u8], cluster: u64) -> Option<[Sample; 2]> {
    let mut word = || contents.try_get_u64_le().ok();
    if word()? != FORMAT || word()? != cluster {
        return None;
    }
    let mut sample = || Some(Sample { slot: Slot(word()?), digest: word()? });
    Some([sample()?, sample()?])
}
