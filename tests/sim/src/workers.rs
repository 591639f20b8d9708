//! Runs a process's sync thread and checkpoint worker one step at a time.

use crate::callbacks::NEVER;
use crate::process::Replica;
use crate::world::{World, WorldEvent};

impl World {
    /// Schedules the next step of the sync thread, if there is work.
    pub(crate) fn schedule_sync(&mut self, node: usize) {
        if !self.shape.profile.sync_thread {
            return;
        }
        let wait = self.random.exponential(self.shape.sync_mean) + self.replicas[node].stall;
        let now = self.now;
        let Some(process) = &mut self.replicas[node].process else { return };
        if process.syncing || !process.steps.is_due() {
            return;
        }
        process.syncing = true;
        process.sync_nanos = process.steps.due_bytes() as u64 * self.shape.load.disk_byte_nanos;
        let wait = wait + process.sync_nanos;
        let epoch = process.epoch;
        self.schedule(now + wait, WorldEvent::Sync(node, epoch));
    }

    pub(crate) fn sync(&mut self, node: usize, epoch: u64) {
        let Some(process) = &mut self.replicas[node].process else { return };
        if process.epoch != epoch {
            return;
        }
        process.syncing = false;
        // A group that arrived meanwhile has not had its time yet.
        if process.steps.due_bytes() as u64 * self.shape.load.disk_byte_nanos <= process.sync_nanos
        {
            process.steps.step();
        }
        if self.shape.load.disk_byte_nanos > 0 {
            self.check_checkpoint(node);
        }
        self.schedule_sync(node);
        self.wake(node);
    }

    /// Checks rule K9, which matters where a replica applies slots long before its disk has them.
    fn check_checkpoint(&mut self, node: usize) {
        let Some(process) = &self.replicas[node].process else { return };
        let status = process.node.status();
        let (checkpoint, durable) = (status.checkpoints.newest_slot, status.durable_slot);
        // A checkpoint that was received, or taken with a full log, replaces the log (rule K4).
        let needs_log = status.checkpoints.log_first <= checkpoint;
        if status.votes && needs_log && checkpoint > durable {
            self.fail(format!(
                "K9: there is a checkpoint at {checkpoint}, but the log is durable only up to \
                 {durable}"
            ));
        }
    }

    /// Schedules the next step of the checkpoint worker, if there is work.
    pub(crate) fn schedule_checkpoint(&mut self, node: usize) {
        let wait = self.random.exponential(2 * self.shape.sync_mean) + self.replicas[node].stall;
        let now = self.now;
        let Replica { process: Some(process), callbacks, .. } = &mut self.replicas[node] else {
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
            if self.shape.has_maintenance {
                end = end.max(process.tasks.draw_worker_end(now, &self.shape));
            }
        }
        if end != NEVER {
            self.schedule(end, WorldEvent::Checkpoint(node, epoch));
        }
    }

    pub(crate) fn checkpoint(&mut self, node: usize, epoch: u64) {
        let Some(process) = &mut self.replicas[node].process else { return };
        if process.epoch != epoch {
            return;
        }
        process.checkpointing = false;
        process.checkpoints.step();
        self.schedule_checkpoint(node);
        self.wake(node);
    }
}
