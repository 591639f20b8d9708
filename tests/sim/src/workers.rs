//! Runs a process's sync thread and checkpoint worker one step at a time.

use crate::callbacks::NEVER;
use crate::event::{EventQueue, WorldEvent};
use crate::process::{Process, Replica};
use crate::random::Random;
use crate::shape::Shape;

impl Replica {
    /// How much longer a step that begins at `now` takes because of faults.
    fn disk_delay(&self, now: u64) -> u64 {
        self.stall + self.hung_until.saturating_sub(now)
    }

    /// Schedules the next step of the sync thread, if there is work.
    pub(crate) fn schedule_sync(
        &mut self,
        now: u64,
        shape: &Shape,
        random: &mut Random,
        queue: &mut EventQueue,
    ) {
        if !shape.profile.sync_thread {
            return;
        }
        let wait = random.exponential(shape.sync_mean) + self.disk_delay(now);
        let Some(process) = &mut self.process else { return };
        if process.syncing || !process.steps.is_due() {
            return;
        }
        process.syncing = true;
        process.sync_nanos = process.steps.due_bytes() as u64 * shape.load.disk_byte_nanos;
        let wait = wait + process.sync_nanos;
        let epoch = process.epoch;
        queue.schedule(now + wait, WorldEvent::Sync { node: self.index, epoch });
    }

    /// Schedules the next step of the checkpoint worker, if there is work.
    pub(crate) fn schedule_checkpoint(
        &mut self,
        now: u64,
        shape: &Shape,
        random: &mut Random,
        queue: &mut EventQueue,
    ) {
        let wait = random.exponential(2 * shape.sync_mean) + self.disk_delay(now);
        let Replica { process: Some(process), callbacks, .. } = self else {
            return;
        };
        if process.checkpointing || !process.checkpoints.is_due() {
            return;
        }
        process.checkpointing = true;
        let epoch = process.epoch;

        let mut end = now + wait;
        if let Some(callback) = process.checkpoints.next_callback() {
            end = callbacks.begin_step(callback, now).saturating_add(wait);
            if shape.has_maintenance {
                end = end.max(process.tasks.draw_worker_end(now, shape));
            }
        }
        if end != NEVER {
            queue.schedule(end, WorldEvent::Checkpoint { node: self.index, epoch });
        }
    }
}

impl Process {
    /// Runs the step of the sync thread that was scheduled.
    pub(crate) fn finish_sync(&mut self, shape: &Shape) -> Result<(), String> {
        self.syncing = false;
        // If more data has arrived since the step was scheduled, the disk needs more time.
        if self.steps.due_bytes() as u64 * shape.load.disk_byte_nanos <= self.sync_nanos {
            self.steps.step();
        }
        if shape.load.disk_byte_nanos > 0 {
            self.check_checkpoint()?;
        }
        Ok(())
    }

    /// Runs the step of the checkpoint worker that was scheduled.
    pub(crate) fn finish_checkpoint_step(&mut self) {
        self.checkpointing = false;
        self.checkpoints.step();
    }

    /// Checks rule K9, which matters where a replica applies slots long before its disk has them.
    fn check_checkpoint(&self) -> Result<(), String> {
        let status = self.node.status();
        let (checkpoint, durable) = (status.checkpoints.newest_slot, status.durable_slot);
        // A checkpoint that was received, or taken with a full log, replaces the log (rule K4).
        let needs_log = status.checkpoints.log_first <= checkpoint;
        if status.votes && needs_log && checkpoint > durable {
            return Err(format!(
                "K9: there is a checkpoint at {checkpoint}, but the log is durable only up to \
                 {durable}"
            ));
        }
        Ok(())
    }
}
