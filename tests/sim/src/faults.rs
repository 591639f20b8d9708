//! Injects each kind of fault, and heals it again.

use crate::budget::node_id;
use crate::coverage::Scenario;
use crate::expiry;
use crate::medium::Survival;
use crate::plan::{Fault, Partition, PlannedFault, Victim};
use crate::random::percent;
use crate::service::StorageError;
use crate::shape::MS;
use crate::world::{World, WorldEvent};
use quorate_consensus::{Configuration, NodeId, Slot};
use quorate_pmem_log::StorageBackend;
use quorate_replica::Problem;

/// Sync delay while a leader is cut off from its new voters.
const BRIDGE_STALL_NANOS: u64 = 30 * MS;

impl World {
    fn resolve(&self, victim: Victim) -> Option<usize> {
        match victim {
            Victim::Node(node) => Some(node),
            Victim::Leader => self.leader(),
            Victim::Follower(node) => (self.leader() != Some(node)).then_some(node),
        }
    }

    /// The leader with the highest ballot.
    #[must_use]
    pub(crate) fn leader(&self) -> Option<usize> {
        crate::run::leader(self).map(|(_, index)| index)
    }

    /// Starts a fault.
    pub(crate) fn begin_fault(&mut self, index: usize) {
        if !self.core.is_empty() {
            // No new faults in the liveness phase.
            return;
        }
        let PlannedFault { fault, until, .. } = self.faults[index].planned.clone();
        self.faults[index].committed_before = self.checks.committed;
        self.log(|| format!("fault {index} begins: {fault:?}"));

        match fault {
            Fault::Crash { node, survival } => {
                let Some(node) = self.resolve(node) else { return };
                self.note_crash(node, survival);
                if self.leader() == Some(node) {
                    self.coverage.inject(Scenario::LeaderCrash);
                }
                self.crash(node, survival);
                self.faults[index].hit = Some(node);
            }
            Fault::CrashWithin { node, operations } => {
                self.coverage.inject(Scenario::CrashBeforeSync);
                self.replicas[node].planned_crash = Some((Survival::Subset, until));
                self.replicas[node].medium.control().kill_after(operations);
            }
            Fault::CrashAll { survival } => {
                self.coverage.inject(Scenario::ClusterCrash);
                for node in 0..self.shape.nodes {
                    self.note_crash(node, survival);
                    self.crash(node, survival);
                    let at = until + self.random.below(100 * MS);
                    self.queue.schedule(at, WorldEvent::Restart(node));
                }
                self.coverage.observe(Scenario::ClusterCrash);
            }
            Fault::Wipe { node }
            | Fault::Corruption { node, .. }
            | Fault::CorruptFile { node, .. }
                if !self.budget().may_lose(node) => {}
            Fault::Wipe { node } => {
                self.coverage.inject(Scenario::DiskReplaced);
                self.wipe(node);
            }
            Fault::Corruption { node, kind } => {
                let seed = self.random.word();
                self.corruption(node, kind, seed);
            }
            Fault::CorruptMinority { first, kind } => {
                // Long parts of the logs are equal, so the same seed corrupts the same place.
                let seed = self.random.word();
                for node in (first..self.shape.nodes).chain(0..first) {
                    if self.budget().may_lose(node) && self.corruption(node, kind, seed) {
                        self.faults[index].hit = Some(node);
                    }
                }
                if self.faults[index].hit.is_some() {
                    self.coverage.inject(Scenario::MinorityCorruption);
                }
            }
            Fault::Disaster { harms } => self.strike(&harms),
            Fault::RememberDisk { node } => self.remember_disk(node),
            Fault::CorruptFile { node, kind, stop } => self.corrupt_file(node, kind, stop),
            Fault::CorruptEach => {
                if self.corrupt_all_logs() {
                    self.coverage.inject(Scenario::AllLogsCorrupt);
                }
            }
            Fault::CrashRecovering { node, operations, times } => {
                self.coverage.inject(Scenario::CrashDuringRecovery);
                self.note_crash(node, Survival::Subset);
                self.crash(node, Survival::Subset);
                self.replicas[node].recovery_crashes = Some((operations, times));
            }
            Fault::Gone { node } => {
                self.coverage.inject(Scenario::ReplicaStaysOffline);
                self.crash(node, Survival::Everything);
            }
            Fault::FailOnCommit { .. } => self.faults.fail_on_commit = Some(index),
            Fault::ResetNic { .. } => self.faults.reset_on_commit = Some(index),
            Fault::FailOnChange { .. } => self.faults.fail_on_change = Some(index),
            Fault::Refuse { node, kind } => {
                self.coverage.inject(Scenario::MessageRejected);
                self.with_net(|net| net.refuse_once(node, kind));
            }
            Fault::Fence { from, to } => {
                self.coverage.inject(Scenario::SpuriousRevocation);
                self.with_net(|net| net.fence(from, to, true));
            }
            Fault::Constrain { node, others } => {
                let behind = self.replicas[node]
                    .subject()
                    .is_some_and(|subject| subject.core.commit_slot().0 < self.checks.committed);
                if behind {
                    self.coverage.inject(Scenario::LaggingStarCenter);
                    self.faults[index].hit = Some(node);
                }
                for (from, to) in others {
                    self.with_net(|net| net.block(from, to, 20 * MS, Scenario::StarPartition));
                }
            }
            Fault::StorageError { node, operations } => {
                self.coverage.inject(Scenario::StorageError);
                self.replicas[node].medium.control().fail_after(operations);
            }
            Fault::StateMachineError { node, calls } => {
                self.coverage.inject(Scenario::StateMachineStorageError);
                let mut error = self.replicas[node].storage_error.lock();
                if *error == StorageError::None {
                    *error = StorageError::After(calls);
                }
            }
            Fault::ReadError { node } => {
                self.coverage.inject(Scenario::ReadError);
                self.replicas[node].medium.control().fail_next_read();
            }
            Fault::Pause { node, stale } => {
                let Some(node) = self.resolve(node) else { return };
                self.coverage.inject(Scenario::Pause);
                if stale && self.replicas[node].process.is_some() {
                    self.coverage.inject(Scenario::PauseWithStaleClock);
                    let clock = self.replicas[node].clock(self.now, self.shape.rates[node]);
                    self.replicas[node].stale_clock = Some(clock);
                }
                self.replicas[node].paused = true;
                self.replicas[node].step_at = u64::MAX;
                self.faults[index].hit = Some(node);
            }
            Fault::Slow { node, factor } => {
                self.coverage.inject(Scenario::SlowReplica);
                self.replicas[node].slow = factor;
            }
            Fault::Partition { scenario, shape } => {
                self.coverage.inject(scenario);
                let node = match &shape {
                    Partition::Isolate { node, .. } => self.resolve(*node),
                    Partition::Blocked(_) => None,
                };
                self.faults[index].hit = node;
                self.faults[index].leader_before =
                    self.leader().filter(|leader| Some(*leader) != node);
                let notice = self.random.pick(&[20 * MS, 200 * MS, 2_000 * MS]);
                let notice = if self.shape.lease_storms { MS } else { notice };
                for (from, to) in self.blocked_by(&shape, node) {
                    self.with_net(|net| net.block(from, to, notice, scenario));
                }
            }
            Fault::Clog { pairs, scenario } => {
                self.coverage.inject(scenario);
                for (from, to) in pairs {
                    self.with_net(|net| net.block(from, to, 60_000 * MS, scenario));
                }
            }
            Fault::Flap { period, .. } => {
                self.coverage.inject(Scenario::FlappingLink);
                self.queue.schedule(self.now, WorldEvent::Flap { index, opens: false });
                self.queue.schedule(self.now + period, WorldEvent::Flap { index, opens: true });
            }
            Fault::Delay { from, to, extra } => {
                self.coverage.inject(Scenario::SlowLink);
                self.with_net(|net| net.delay(from, to, extra));
            }
            Fault::Break { a, b, channel } => {
                self.coverage.inject(Scenario::PacketLoss);
                self.with_net(|net| net.fail(a, b, channel));
            }
            Fault::Stall { node, extra } => {
                let Some(node) = self.resolve(node) else { return };
                self.coverage.inject(Scenario::DiskStall);
                self.replicas[node].stall = extra;
                self.faults[index].hit = Some(node);
            }
            Fault::SyncError { node } => {
                self.coverage.inject(Scenario::SyncError);
                self.replicas[node].medium.control().fail_next_sync();
            }
            Fault::Full { node } => {
                self.coverage.inject(Scenario::DiskFull);
                self.replicas[node].medium.control().set_full(true);
            }
            Fault::Clock { node, milliseconds } => {
                self.coverage.inject(if milliseconds < 0 {
                    Scenario::ClockJumpBack
                } else {
                    Scenario::ClockJumpForward
                });
                expiry::set_clock(self, node, milliseconds);
                // An operator may do this at any time, even needlessly or during other faults.
                expiry::reset_time(self);
            }
        }
    }

    fn note_crash(&mut self, node: usize, survival: Survival) {
        let scenario = match survival {
            Survival::Everything => Scenario::ProcessCrash,
            Survival::Nothing => Scenario::UnsyncedDataLost,
            Survival::Subset if self.shape.profile.kind == StorageBackend::Emulated => {
                Scenario::TornPmemWrite
            }
            Survival::Lines if self.shape.profile.kind == StorageBackend::Emulated => {
                Scenario::CacheLinesLost
            }
            Survival::Subset | Survival::Lines => Scenario::UnsyncedDataPartlyLost,
        };
        self.coverage.inject(scenario);
        let replica = &mut self.replicas[node];
        replica.crashes += 1;
        replica.crash_scenarios = vec![scenario];
        if replica.crashes == 3 {
            self.coverage.inject(Scenario::CrashLoop);
        }
    }

    /// Fails the leader at `node`, with some probability, if no other replica has learned of
    /// `commit`.
    pub(crate) fn maybe_fail_after_commit(&mut self, node: usize, commit: Slot) {
        let Some(index) = self.faults.fail_on_commit else { return };
        let others = self.replicas.iter().filter(|replica| replica.index != node);
        let others: Vec<_> = others.filter_map(|replica| Some(replica.subject()?.core)).collect();
        let known = others.iter().map(|core| core.commit_slot()).max();
        let alone = known < Some(commit) && !self.replicas[node].lost_data;
        // This case is the most likely to find a bug: another replica holds a value of an older
        // ballot in the same slot and may return for the next election.
        let ballot = self.replicas[node].subject().map(|subject| subject.core.ballot());
        let rival =
            others.iter().any(|core| core.last_slot() >= commit && Some(core.vote().0) < ballot);
        let chance = percent(if rival { 90 } else { 20 });
        if alone && self.core.is_empty() && self.random.chance(chance) {
            self.fail_after_commit(index, node);
        }
    }

    /// Called when `leader` has committed a slot. Carries out a planned [`Fault::ResetNic`] if a
    /// NIC has yet to place one of the leader's writes, and the fault budget allows losing that
    /// write.
    pub(crate) fn maybe_reset_nic(&mut self, leader: usize) {
        let Some(index) = self.faults.reset_on_commit.filter(|_| self.core.is_empty()) else {
            return;
        };
        let Fault::ResetNic { isolates, all } = self.faults[index].planned.fault else { return };
        let has_unplaced = |node: &usize| self.net.lock().has_unplaced_write(leader, *node);
        let followers = (0..self.shape.nodes).filter(|node| *node != leader);
        let Some(first) = followers.clone().find(has_unplaced) else { return };
        // While the leader has all the data, the NICs of all other replicas may be reset together.
        let voters = self.budget().deciders().into_iter().flat_map(|it| it.voters.clone());
        let is_whole =
            voters.collect::<Vec<_>>().into_iter().all(|voter| self.budget().is_intact(voter));
        let nodes: Vec<usize> = if all && is_whole {
            followers.collect()
        } else if self.budget().may_lose(first) {
            vec![first]
        } else {
            return;
        };

        self.faults.reset_on_commit = None;
        for node in nodes {
            self.log(|| format!("fault {index}: the NIC of replica {} is reset", node + 1));
            // A record that no row has confirmed yet is not a vote, and now it never becomes one.
            self.passive_votes.discard_ring(node);
            self.with_net(|net| net.reset_nic(node));
        }
        if isolates {
            self.with_net(|net| net.drop_in_flight(leader));
            self.cut_off(leader);
            self.faults[index].hit = Some(leader);
        }
    }

    /// Repairs the storage of `node`, and restarts it if that has failed, as an operator would.
    pub(crate) fn repair_storage(&mut self, node: usize) {
        let error = std::mem::take(&mut *self.replicas[node].storage_error.lock());
        if error == StorageError::Returned {
            self.coverage.observe(Scenario::StateMachineStorageError);
            self.crash(node, Survival::Everything);
            self.restart(node);
        }
    }

    /// Crashes or isolates the leader right after it learned that a slot is committed.
    fn fail_after_commit(&mut self, index: usize, node: usize) {
        let PlannedFault { until, fault: Fault::FailOnCommit { partition_at }, .. } =
            self.faults[index].planned.clone()
        else {
            return;
        };
        self.log(|| format!("fault {index}: replica {} fails after a commit", node + 1));
        self.faults.fail_on_commit = None;
        self.coverage.inject(Scenario::LeaderCrash);
        self.with_net(|net| net.drop_in_flight(node));
        if self.shape.profile.kind == StorageBackend::Memory {
            self.cut_off(node);
            self.faults[index].hit = Some(node);
        } else {
            self.note_crash(node, Survival::Everything);
            self.crash(node, Survival::Everything);
            let at = until.min(self.now + 4 * self.shape.election_max);
            self.queue.schedule(at.max(self.now + 1), WorldEvent::Restart(node));
        }
        let partition = |item: &PlannedFault| {
            item.at == partition_at
                && matches!(
                    item.fault,
                    Fault::Partition { scenario: Scenario::ReceiveOnlyReplica, .. }
                )
        };
        if let Some(partition) = self.faults.find(partition) {
            self.end_fault(partition);
        }
    }

    /// A membership change is in the log of the leader only: crash or isolate it now.
    pub(crate) fn fail_on_change(&mut self, node: usize, change: &Configuration) {
        let Some(index) = self.faults.fail_on_change.take() else { return };
        let Fault::FailOnChange { crashes } = self.faults[index].planned.fault else { return };
        self.log(|| format!("fault {index}: replica {} fails with a membership change", node + 1));
        self.faults[index].hit = Some(node);
        if self.shape.focus.bridges {
            self.bridge(node, change);
        } else if crashes {
            self.note_crash(node, Survival::Subset);
            self.crash(node, Survival::Subset);
        } else {
            self.coverage.inject(Scenario::LeaderIsolated);
            self.cut_off(node);
        }
    }

    /// Blocks the links between the leader at `node` and its new voters, and delays the syncs of
    /// all others.
    fn bridge(&mut self, node: usize, change: &Configuration) {
        let voted = |at: NodeId| {
            let current = self.checks.members.newest().map(|(_, current)| current);
            current.is_some_and(|current| current.voters.iter().any(|member| member.node == at))
        };
        let new: Vec<NodeId> =
            change.voters.iter().map(|member| member.node).filter(|at| !voted(*at)).collect();
        for other in 0..self.shape.nodes {
            if new.contains(&node_id(other)) {
                self.with_net(|net| {
                    net.block(node, other, 20 * MS, Scenario::BridgePartition);
                    net.block(other, node, 20 * MS, Scenario::BridgePartition);
                });
            } else {
                self.replicas[other].stall = BRIDGE_STALL_NANOS;
            }
        }
    }

    /// Blocks all links of `node`.
    fn cut_off(&mut self, node: usize) {
        for other in (0..self.shape.nodes).filter(|other| *other != node) {
            self.with_net(|net| {
                net.block(node, other, 20 * MS, Scenario::LeaderIsolated);
                net.block(other, node, 20 * MS, Scenario::LeaderIsolated);
            });
        }
    }

    fn unblock_all(&mut self, node: usize) {
        for other in (0..self.shape.nodes).filter(|other| *other != node) {
            self.unblock(node, other);
            self.unblock(other, node);
        }
    }

    fn blocked_by(&self, shape: &Partition, node: Option<usize>) -> Vec<(usize, usize)> {
        match shape {
            Partition::Blocked(pairs) => pairs.clone(),
            Partition::Isolate { sends, receives, .. } => {
                let Some(node) = node else { return Vec::new() };
                let others = (0..self.shape.nodes).filter(|other| *other != node);
                let pairs =
                    others.flat_map(|other| [(node, other, *sends), (other, node, *receives)]);
                pairs.filter(|(.., cut)| *cut).map(|(from, to, _)| (from, to)).collect()
            }
        }
    }

    /// Ends a fault. Replicas that the liveness phase left broken remain so.
    pub(crate) fn end_fault(&mut self, index: usize) {
        if !self.faults.end(index) {
            return;
        }
        let PlannedFault { fault, at, .. } = self.faults[index].planned.clone();

        let hit = self.faults[index].hit;

        // These faults must not prevent progress.
        let progressed = self.checks.committed > self.faults[index].committed_before;

        let survived = match &fault {
            Fault::Delay { .. } => Some(Scenario::SlowLink),
            Fault::Slow { .. } => Some(Scenario::SlowReplica),
            Fault::Clock { milliseconds, .. } if *milliseconds < 0 => Some(Scenario::ClockJumpBack),
            Fault::Clock { .. } => Some(Scenario::ClockJumpForward),
            Fault::Crash { .. } if hit.is_some() => Some(Scenario::LeaderCrash),
            _ => None,
        };
        if let Some(scenario) = survived.filter(|_| progressed) {
            self.coverage.observe(scenario);
        }

        match fault {
            Fault::Crash { .. } => {
                if let Some(node) = hit {
                    self.restart(node);
                }
            }
            Fault::Wipe { node }
            | Fault::Corruption { node, .. }
            | Fault::CorruptFile { node, .. } => self.restart(node),
            Fault::CorruptEach | Fault::Disaster { .. } => {
                (0..self.shape.nodes).for_each(|node| self.restart(node));
            }
            Fault::CorruptMinority { .. } => {
                (0..self.shape.nodes).for_each(|node| self.restart(node));
                if hit.is_some() && progressed {
                    self.coverage.observe(Scenario::MinorityCorruption);
                }
            }
            Fault::CrashRecovering { node, .. } => self.restart(node),
            Fault::Gone { .. } if progressed => {
                self.coverage.observe(Scenario::ReplicaStaysOffline)
            }
            Fault::Gone { .. } | Fault::Refuse { .. } | Fault::RememberDisk { .. } => {}
            Fault::FailOnCommit { .. } | Fault::ResetNic { .. } => {
                if let Some(node) = hit {
                    self.unblock_all(node);
                }
            }
            Fault::FailOnChange { crashes } => {
                if self.shape.focus.bridges {
                    self.replicas.iter_mut().for_each(|replica| replica.stall = 0);
                }
                match hit {
                    Some(node) if crashes => self.restart(node),
                    Some(node) => self.unblock_all(node),
                    None => {}
                }
            }
            Fault::Fence { from, to } => {
                if !(self.core.contains(&from) && self.core.contains(&to)) {
                    self.with_net(|net| net.fence(from, to, false));
                }
            }
            Fault::Constrain { node, others } => {
                if hit.is_some() && self.leader() == Some(node) {
                    self.coverage.observe(Scenario::LaggingStarCenter);
                }
                for (from, to) in others {
                    self.unblock(from, to);
                }
            }
            Fault::StorageError { node, .. } => {
                if self.replicas[node].medium.control().failed().change {
                    self.coverage.observe(Scenario::StorageError);
                }
                self.replace_failed_log(node);
            }
            Fault::StateMachineError { node, .. } => self.repair_storage(node),
            Fault::ReadError { node } => {
                if self.replicas[node].medium.control().failed().read {
                    self.coverage.observe(Scenario::ReadError);
                }
                self.replace_failed_log(node);
            }
            Fault::CrashWithin { .. } | Fault::CrashAll { .. } | Fault::Break { .. } => {}
            Fault::Pause { .. } => {
                if let Some(node) = hit {
                    self.resume(node);
                }
            }
            Fault::Slow { node, .. } => self.replicas[node].slow = 1,
            Fault::Partition { shape, .. } => {
                for (from, to) in self.blocked_by(&shape, hit) {
                    self.unblock(from, to);
                }
                let long = self.now - at >= 2 * self.shape.election_max;
                let before = self.faults[index].leader_before.filter(|leader| Some(*leader) != hit);
                if before.is_some() && hit.is_some() && before == self.leader() && long {
                    self.coverage.inject(Scenario::IsolatedReplicaReturns);
                    let at = self.now + 2 * self.shape.election_max;
                    self.queue.schedule(at, WorldEvent::CheckReturn(index));
                }
            }
            Fault::Clog { pairs, scenario } => {
                self.coverage.observe(scenario);
                for (from, to) in pairs {
                    self.unblock(from, to);
                }
            }
            Fault::Flap { .. } | Fault::Clock { .. } => {}
            Fault::Delay { from, to, .. } => self.with_net(|net| net.delay(from, to, 0)),
            Fault::Stall { .. } => {
                if let Some(node) = hit {
                    self.replicas[node].stall = 0;
                    self.coverage.observe(Scenario::DiskStall);
                }
            }
            Fault::SyncError { node } => self.replace_failed_log(node),
            Fault::Full { node } => {
                let process = self.replicas[node].process.as_ref();
                if process.is_some_and(|process| {
                    matches!(process.node.status().problem, Some(Problem::LogFull { .. }))
                }) {
                    self.coverage.observe(Scenario::DiskFull);
                }
                self.replicas[node].medium.control().set_full(false);
                self.wake(node);
            }
        }
    }

    /// Some time after an isolated replica returned: checks that the leader is unchanged.
    pub(crate) fn check_return(&mut self, index: usize) {
        if self.faults[index].leader_before.is_some()
            && self.faults[index].leader_before == self.leader()
        {
            self.coverage.observe(Scenario::IsolatedReplicaReturns);
        }
    }

    fn unblock(&mut self, from: usize, to: usize) {
        // The links between replicas of the core are already healed.
        if !(self.core.contains(&from) && self.core.contains(&to)) {
            self.with_net(|net| net.unblock(from, to));
        }
    }

    /// Restarts a replica whose log failed, as an operator would.
    pub(crate) fn replace_failed_log(&mut self, node: usize) {
        if self.replicas[node].has_failed_log() {
            if self.replicas[node].medium.control().failed().sync {
                self.coverage.observe(Scenario::SyncError);
            }
            self.crash(node, Survival::Subset);
            self.restart(node);
        }
    }

    /// Resumes a paused process.
    pub(crate) fn resume(&mut self, node: usize) {
        if std::mem::replace(&mut self.replicas[node].paused, false) {
            self.coverage.observe(Scenario::Pause);
            self.wake(node);
        }
    }

    /// Opens or blocks a flapping link.
    pub(crate) fn flap(&mut self, index: usize, opens: bool) {
        let PlannedFault { fault: Fault::Flap { a, b, period }, until, .. } =
            self.faults[index].planned.clone()
        else {
            return;
        };
        let in_core = self.core.contains(&a) && self.core.contains(&b);
        for (from, to) in [(a, b), (b, a)] {
            if opens {
                self.unblock(from, to);
            } else if !in_core {
                self.with_net(|net| net.block(from, to, 20 * MS, Scenario::FlappingLink));
            }
        }
        // The link must be open at the end.
        let next = self.now + 2 * period;
        if next < until && !in_core {
            self.queue.schedule(next, WorldEvent::Flap { index, opens });
        }
    }
}
