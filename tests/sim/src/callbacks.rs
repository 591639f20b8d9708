//! Makes the state machine's callbacks take time.
//!
//! All replicas run the same application, so a callback takes equally long on each of them. That is
//! what makes a slow one dangerous: work that starts everywhere at once also ends at once.

use crate::random::Random;
use crate::shape::{MS, Shape};
use quorate_replica::Callback;

/// How long each callback takes during maintenance, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latencies {
    apply: u64,
    query: u64,
    commit: u64,
    checkpoint: u64,
    snapshot: u64,
    serialize: u64,
    sync: u64,
    files: u64,
    read_file: u64,
    restore: u64,
}

impl Latencies {
    /// Every command waits for the first three callbacks, so those stay short. Each of the others
    /// either takes no time, or takes longer than writes may pause.
    pub(crate) fn draw(shape: &Shape, random: &mut Random) -> Self {
        let slow = slow_nanos(shape);
        Self {
            apply: random.pick(&[0, MS / 2]),
            query: random.pick(&[0, MS]),
            commit: random.pick(&[0, 20 * MS]),
            checkpoint: random.pick(&[0, slow]),
            snapshot: random.pick(&[0, slow, slow]),
            serialize: random.pick(&[0, 0, slow]),
            sync: random.pick(&[0, 0, slow]),
            files: random.pick(&[0, 0, slow]),
            read_file: random.pick(&[0, 0, 3 * shape.election_max]),
            restore: random.pick(&[0, 0, slow]),
        }
    }

    fn of(&self, callback: Callback) -> u64 {
        match callback {
            Callback::Apply => self.apply,
            Callback::Query => self.query,
            Callback::Commit => self.commit,
            Callback::Checkpoint | Callback::Compare => self.checkpoint,
            Callback::Snapshot => self.snapshot,
            Callback::Serialize => self.serialize,
            Callback::Sync => self.sync,
            Callback::Files => self.files,
            Callback::ReadFile => self.read_file,
            Callback::Restore => self.restore,
        }
    }
}

/// The longest time without an acknowledged write during maintenance. It allows for one election.
pub(crate) fn write_gap_max(shape: &Shape) -> u64 {
    600 * MS + 3 * shape.election_max
}

/// The duration of a slow callback.
pub(crate) fn slow_nanos(shape: &Shape) -> u64 {
    write_gap_max(shape) + 200 * MS + shape.election_max
}

/// The time after which replicas consider a peer's callback hung. A healthy source can take several
/// slow callbacks to prepare a snapshot, including those that it waits for on other replicas.
pub(crate) fn hang_timeout(shape: &Shape) -> u64 {
    if shape.has_maintenance { 8 * slow_nanos(shape) } else { 10 * shape.election_max }
}

/// The end of a callback that hangs.
pub(crate) const NEVER: u64 = u64::MAX;

/// The timing of one replica's callbacks.
#[derive(Default)]
pub(crate) struct Callbacks {
    /// `None` outside of maintenance.
    pub(crate) latencies: Option<Latencies>,
    /// Whether the next callback that prepares a snapshot never returns.
    pub(crate) hangs: bool,
    /// When the running sync ends. It holds the storage's write lock, so tasks wait for it.
    sync_end: u64,
    /// When the last callback that blocked commands for a long time ends.
    pub(crate) blocked_until: u64,
    /// When the last slow view for a comparison ends, and how long all of them have taken.
    pub(crate) compared: (u64, u64),
    /// The number of calls to `snapshot`.
    pub(crate) snapshots: u64,
}

impl Callbacks {
    /// Returns when a task that has called `callback` at `now` ends.
    pub(crate) fn begin_task(&mut self, callback: Option<Callback>, now: u64) -> u64 {
        let start = now.max(self.sync_end);
        let Some(callback) = callback else { return start };
        self.snapshots += u64::from(callback == Callback::Snapshot);
        let end = self.end(callback, start);
        if callback == Callback::Compare && end > start {
            self.compared = (end, self.compared.1.saturating_add(end - start));
        }
        let blocks = [Callback::Checkpoint, Callback::Compare, Callback::Snapshot];
        if blocks.contains(&callback) && end > now {
            self.blocked_until = end;
        }
        end
    }

    /// Returns when a step of the checkpoint worker that calls `callback` at `now` ends.
    pub(crate) fn begin_step(&mut self, callback: Callback, now: u64) -> u64 {
        let end = self.end(callback, now);
        if callback == Callback::Sync && end > now {
            self.sync_end = end;
            self.blocked_until = end;
        }
        end
    }

    fn end(&mut self, callback: Callback, start: u64) -> u64 {
        use Callback::{Checkpoint, Files, ReadFile, Serialize, Snapshot};
        let prepares = matches!(callback, Checkpoint | Snapshot | Serialize | Files | ReadFile);
        if prepares && std::mem::take(&mut self.hangs) {
            return NEVER;
        }
        start + self.latencies.map_or(0, |latencies| latencies.of(callback))
    }
}
