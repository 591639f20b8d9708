//! Checks that maintenance finishes and does no harm.
//!
//! Once the cluster is healed, the operator does a routine job while clients write at every member
//! and the state machine's callbacks are slow (`callbacks.rs`). Two things must hold:
//!
//! - Some replica acknowledges a write at least every [`write_gap_max`], which is shorter than a
//!   slow callback. The exceptions are a cluster in which just one replica can apply commands, and
//!   a state comparison that stays within its budget (rule D4).
//! - Each request finishes within a bound. It may only fail for one of the [`Excuse`]s, and must
//!   then succeed when it is repeated.

use crate::budget::{index_of, node_id};
use crate::callbacks::{Callbacks, Latencies, hang_timeout, slow_nanos, write_gap_max};
use crate::coverage::Scenario;
use crate::medium::Survival;
use crate::random::{Random, Stream};
use crate::run::{converge_once, leader, liveness_bound};
use crate::shape::MS;
use crate::world::{World, WorldEvent};
use quorate_consensus::{Address, Ballot, MemberChange, Slot};
use quorate_pmem_log::StorageBackend;
use quorate_replica::{Failure, Handle, Pending};
use std::fmt::Debug;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// How often each client writes, and how often the operator looks at the cluster.
const TICK: u64 = 40 * MS;

/// How many writes the operator makes, at most, to get the logs trimmed.
const FILL_WRITES_MAX: usize = 1_500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Job {
    /// One or two voters get empty disks, and are readmitted.
    ReplaceDisks,
    /// A voter is removed, gets an empty disk, and is added again.
    ReplaceMember,
    /// All members are asked for a checkpoint at the same time, as backups on one schedule do.
    BackUpEverywhere,
}

/// What happens to the first replica that is chosen as a snapshot source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SourceFault {
    Crash,
    Pause,
    Hang,
}

/// The reasons for which a request may fail.
#[derive(Debug)]
enum Excuse {
    /// A slow callback has blocked the replica that was asked, the leader or the new voter past the
    /// timeout. A slow restore is no excuse.
    Blocked,
    /// The new replica's connection to the leader has taken longer than the request timeout.
    Connecting,
    /// The operator has injected a [`SourceFault`].
    SourceFault,
    /// One fsync or round trip can outlast the election timeout, which limits a transfer.
    TightTimeouts,
    /// The leader has stepped down for its successor, but another replica's election timer fired
    /// before the successor's promise was durable (rule E4).
    Outrun,
}

/// The operator's view of the maintenance in progress.
struct Maintenance<'a> {
    world: &'a mut World,
    random: Random,
    members: Vec<usize>,
    /// One client per member, or none while the cluster is meant to be idle.
    writers: Vec<usize>,
    /// The number of acknowledged writes, and when it last grew.
    acknowledged: (usize, u64),
    /// The members that have lost their state.
    receivers: Vec<usize>,
    planned_fault: Option<SourceFault>,
    /// The source that the fault has hit.
    victim: Option<usize>,
}

/// The run has failed, and `World::violation` says why.
struct Violation;

type Checked<T = ()> = Result<T, Violation>;

pub(crate) fn run(world: &mut World) {
    // A user's state machine may have no checkpoints.
    let has_checkpoints = world.clients.application.is_none() || world.shape.with_store;
    if !has_checkpoints || world.former.is_some() || world.checks.members.newest().is_none() {
        return;
    }
    world.heal_all_members(&[]);
    let Some((_, current)) = world.checks.members.newest() else { return };
    let members: Vec<usize> = current.members().map(|member| index_of(member.node)).collect();
    for node in (0..world.shape.nodes).filter(|node| !members.contains(node)) {
        stop(world, node);
        world.replicas[node].idle = true;
    }
    world.core.clone_from(&members);

    let mut maintenance = Maintenance {
        random: Random::split(world.hash, Stream::Maintenance),
        acknowledged: (0, world.now),
        world,
        members,
        writers: Vec::new(),
        receivers: Vec::new(),
        planned_fault: None,
        victim: None,
    };
    // The world has recorded any violation.
    let _ = maintenance.run();
}

impl Maintenance<'_> {
    fn run(&mut self) -> Checked {
        self.check()?;
        self.wait_until_settled()?;
        self.transfer_after_catch_up()?;

        let jobs = [Job::ReplaceDisks, Job::ReplaceMember, Job::BackUpEverywhere];
        let job = self.random.pick(&jobs);
        if job != Job::BackUpEverywhere {
            self.outgrow_logs()?;
        }
        // Let the work that began with quick callbacks finish.
        self.wait_until_settled()?;
        let latencies = Latencies::draw(&self.world.shape, &mut self.random);
        self.world.log(|| format!("maintenance: {job:?} with {latencies:?}"));
        for replica in &mut self.world.replicas {
            replica.callbacks.latencies = Some(latencies);
            // Free space lets a replica keep the log that a slow receiver will need (rule K5).
            replica.medium.control().report_free_bytes(1 << 30);
        }
        self.world.coverage.inject(Scenario::SlowMaintenanceCallbacks);
        self.start_writers();
        let count = self.acknowledged.0 + 2 * self.members.len();
        self.wait("the first writes", |world| world.clients.acknowledged.len() >= count)?;

        match job {
            Job::ReplaceDisks => self.replace_disks()?,
            Job::ReplaceMember => self.replace_member()?,
            Job::BackUpEverywhere => self.back_up_everywhere()?,
        }
        // Whatever the job has set off, such as a state comparison, must be harmless too.
        let end = self.world.now + slow_nanos(&self.world.shape);
        self.wait("the end", |world| world.now >= end)?;
        self.world.coverage.observe(Scenario::SlowMaintenanceCallbacks);

        self.end_slowness();
        if self.victim.is_some() {
            self.world.heal_all_members(&[]);
        } else {
            self.writers.clear();
            self.wait_until_settled()?;
            self.start_writers();
            if let Some(target) = self.pick_follower() {
                self.transfer(target)?;
            }
            converge_once(self.world);
        }
        self.check()
    }

    /// Transfers leadership to a follower that has learned the newest slots by catching up, with no
    /// write in between.
    fn transfer_after_catch_up(&mut self) -> Checked {
        let Some(target) = self.pick_follower() else { return Ok(()) };
        if self.world.budget().may_lose(target) {
            let others: Vec<usize> =
                self.members.iter().copied().filter(|node| *node != target).collect();
            for &other in &others {
                self.world.with_net(|net| {
                    net.block(target, other, MS, Scenario::ReplicaIsolated);
                    net.block(other, target, MS, Scenario::ReplicaIsolated);
                });
            }
            // The follower then has no vote at all under the current ballot.
            if let Some(other) = self.pick_follower()
                && other != target
            {
                self.transfer(other)?;
            }
            let goal = self.world.checks.committed + 20;
            self.write_until(others[0], |world| world.checks.committed >= goal)?;
            for other in others {
                self.world.with_net(|net| net.heal(target, other));
            }
        }

        self.wait_until_settled()?;
        self.transfer(target)
    }

    /// Waits until the idle cluster has looked healthy for a while.
    fn wait_until_settled(&mut self) -> Checked {
        let members = self.members.clone();
        let mut healthy_since = self.world.now;
        self.wait("the catch-up", |world| {
            let is_connected =
                |a: usize| members.iter().all(|b| a == *b || world.net.lock().is_connected(a, *b));
            if !members.iter().all(|node| is_connected(*node) && is_up_to_date(world, *node)) {
                healthy_since = world.now;
            }
            world.now - healthy_since > 500 * MS + 2 * world.shape.election_max
        })
    }

    fn transfer(&mut self, target: usize) -> Checked {
        self.world.log(|| format!("maintenance: transfer to replica {}", target + 1));
        let deadline = self.deadline();
        loop {
            // A leader cannot hand over until it has committed its first entry.
            let has_begun = |(_, node): &(Ballot, usize)| {
                let subject = self.world.replicas[*node].subject();
                subject.is_some_and(|it| it.core.has_committed_barrier())
            };
            let Some((_, from)) = leader(self.world).filter(has_begun) else {
                self.tick("the leadership transfer", deadline)?;
                continue;
            };
            if from == target {
                return Ok(());
            }
            let pending = self.handle(from)?.transfer(Some(node_id(target)));
            let outcome = self.outcome("the leadership transfer", from, pending, deadline)?;
            if outcome == Ok(node_id(target)) {
                self.world.operator.transfers += 1;
                return Ok(());
            }
            let shape = &self.world.shape;
            let is_tight = shape.is_unequal
                || !shape.has_fast_network
                || 24 * shape.sync_mean > shape.election_min
                || shape.load.disk_byte_nanos > 0;
            let excuse = match outcome {
                Ok(_) => Some(Excuse::Outrun),
                Err(_) => is_tight.then_some(Excuse::TightTimeouts),
            };
            self.excuse("the leadership transfer", &outcome, excuse)?;
        }
    }

    /// Writes until a new replica needs a snapshot, if the run's settings ever trim the log.
    fn outgrow_logs(&mut self) -> Checked {
        let shape = &self.world.shape;
        if shape.checkpoint_slots == 0 && !self.has_on_demand_checkpoints() {
            return Ok(());
        }
        let members = self.members.clone();
        let goal = self.world.clients.acknowledged.len() + FILL_WRITES_MAX;
        self.write_until(members[0], |world| {
            let mut replicas = members.iter().filter_map(|node| world.replicas[*node].subject());
            replicas.all(|subject| subject.core.log_first() > Slot(1))
                || world.clients.acknowledged.len() >= goal
        })
    }

    fn replace_disks(&mut self) -> Checked {
        for _ in 0..self.random.between(1, 2) {
            if let Some(node) = self.pick_follower()
                && !self.receivers.contains(&node)
                && self.world.budget().may_lose(node)
            {
                self.lose_state(node);
            }
        }
        self.rejoin(|node| MemberChange::Replace { old: node_id(node), new: address(node) })
    }

    fn replace_member(&mut self) -> Checked {
        let Some(node) = self.pick_follower() else { return Ok(()) };
        if !self.world.budget().may_lose(node) {
            return Ok(());
        }
        self.receivers.push(node);
        self.change_members(&MemberChange::Remove(node_id(node)))?;
        self.receivers.clear();
        self.lose_state(node);
        self.rejoin(|node| MemberChange::Voter(address(node)))
    }

    fn lose_state(&mut self, node: usize) {
        self.world.log(|| format!("maintenance: replica {} gets an empty disk", node + 1));
        self.world.wipe(node);
        self.world.replicas[node].contacts = Some(self.members.clone());
        self.world.restart(node);
        self.receivers.push(node);
    }

    /// Makes the receivers voters again, and checks that they have shared one snapshot (rule K17).
    fn rejoin(&mut self, change: impl Fn(usize) -> MemberChange) -> Checked {
        let faults = [SourceFault::Crash, SourceFault::Pause, SourceFault::Hang];
        if self.random.percent(40) {
            self.planned_fault = Some(self.random.pick(&faults));
        }
        let ballot = self.ballot();
        let sources = self.healthy_members();
        let before: Vec<u64> = sources.iter().map(|node| self.snapshots_taken(*node)).collect();

        for node in self.receivers.clone() {
            self.change_members(&change(node))?;
        }
        self.planned_fault = None;
        self.receivers.clear();

        let mut prepared = Vec::new();
        for (node, before) in sources.into_iter().zip(before) {
            if self.snapshots_taken(node) > before {
                prepared.push(node + 1);
            }
        }
        // Receivers rank the leader last, so a leader change can change their choice.
        if prepared.len() > 1 && self.victim.is_none() && self.ballot() == ballot {
            return self.fail(format!("K17: replicas {prepared:?} each prepared a snapshot"));
        }
        Ok(())
    }

    fn change_members(&mut self, change: &MemberChange) -> Checked {
        let what = format!("{change:?}");
        let deadline = self.deadline();
        loop {
            let asked = self.random.pick(&self.healthy_members());
            let asked_at = self.world.now;
            let first_leader = leader(self.world).map(|(_, node)| node);
            let pending = self.handle(asked)?.change_member(change.clone());
            let outcome = self.outcome(&what, asked, pending, deadline)?;
            if outcome.is_ok() {
                return Ok(());
            }
            let joining = change.staying().map(|address| index_of(address.node));
            let is_connecting = joining.is_some_and(|node| !is_known_to_leader(self.world, node));
            let was_blocked =
                |node: usize| self.world.replicas[node].callbacks.blocked_until > asked_at;
            let excuse = if self.victim.is_some() {
                Some(Excuse::SourceFault)
            } else if is_connecting {
                Some(Excuse::Connecting)
            } else if [Some(asked), first_leader, joining].into_iter().flatten().any(was_blocked) {
                Some(Excuse::Blocked)
            } else {
                None
            };
            self.excuse(&what, &outcome, excuse)?;

            // A request with an unknown outcome may have taken effect.
            if let MemberChange::Replace { old, .. } = change
                && let Some((_, current)) = self.world.checks.members.newest()
                && current.voters.contains(&self.world.replicas[index_of(*old)].member())
            {
                return Ok(());
            }
        }
    }

    fn back_up_everywhere(&mut self) -> Checked {
        let mut requests = Vec::new();
        for node in self.members.clone() {
            requests.push((node, self.handle(node)?.checkpoint()));
            self.world.wake(node);
        }
        let deadline = self.deadline();
        for (node, pending) in requests {
            let outcome = self.outcome("a checkpoint", node, pending, deadline)?;
            if outcome.is_err() {
                self.excuse("a checkpoint", &outcome, None)?;
            }
        }
        Ok(())
    }

    /// Hits the source of the first receiver that has one, unless that would cost the quorum.
    fn inject_planned_fault(&mut self) {
        let Some(fault) = self.planned_fault else { return };
        let receiving = |node: &usize| {
            self.world.replicas[*node].process.as_ref()?.node.status().checkpoints.receiving
        };
        let Some(transfer) = self.receivers.iter().find_map(receiving) else { return };
        self.planned_fault = None;
        let source = index_of(transfer.peer);
        let is_spare = fault == SourceFault::Hang || self.world.budget().may_lose(source);
        if !is_spare || self.receivers.contains(&source) || self.healthy_members().len() < 2 {
            return;
        }

        self.world.log(|| format!("maintenance: {fault:?} at the source, replica {}", source + 1));
        self.world.coverage.inject_and_observe(Scenario::SnapshotSourceFails);
        self.victim = Some(source);
        match fault {
            SourceFault::Crash => stop(self.world, source),
            SourceFault::Pause => {
                self.world.replicas[source].paused = true;
                self.world.replicas[source].step_at = u64::MAX;
            }
            SourceFault::Hang => self.world.replicas[source].callbacks.hangs = true,
        }
    }

    /// Lets all callbacks return, including one that hangs.
    fn end_slowness(&mut self) {
        for node in self.members.clone() {
            let replica = &mut self.world.replicas[node];
            replica.callbacks = Callbacks::default();
            let Some(process) = &mut replica.process else { continue };
            process.tasks.hurry();
            if process.checkpointing {
                let step = WorldEvent::Checkpoint { node, epoch: process.epoch };
                self.world.queue.schedule(self.world.now, step);
            }
            self.world.wake(node);
        }
    }
}

/// Running the cluster, and checking it meanwhile.
impl Maintenance<'_> {
    fn start_writers(&mut self) {
        self.writers = self.members.iter().map(|node| self.world.clients.add(*node)).collect();
        self.acknowledged = (self.world.clients.acknowledged.len(), self.world.now);
    }

    /// Runs the cluster for one [`TICK`], and fails if `what` has not finished by `deadline`.
    fn tick(&mut self, what: &str, deadline: u64) -> Checked {
        for &writer in &self.writers {
            self.world.keep_writing(writer);
        }
        self.world.run_until(self.world.now + TICK);
        self.check()?;
        self.inject_planned_fault();

        let now = self.world.now;
        let count = self.world.clients.acknowledged.len();
        // The only replica that can apply commands has to block them to take a snapshot.
        let is_alone = self.healthy_members().len() < 2;
        let is_comparing = self.members.iter().any(|node| {
            let (until, total) = self.world.replicas[*node].callbacks.compared;
            until > now && total <= self.comparison_budget()
        });
        let is_exempt = self.writers.is_empty() || is_alone || is_comparing;
        let is_blocked = |node: &usize| self.world.replicas[*node].callbacks.blocked_until > now;
        if count > self.acknowledged.0 || is_exempt {
            self.acknowledged = (count, now);
        } else if now - self.acknowledged.1 > write_gap_max(&self.world.shape) {
            let blocked = self.members.iter().filter(|node| is_blocked(node));
            let blocked: Vec<usize> = blocked.map(|node| node + 1).collect();
            return self.fail(format!(
                "maintenance: writes have stopped during {what}; replicas {blocked:?} are blocked"
            ));
        }
        if now >= deadline {
            return self.fail(format!("maintenance: {what} does not finish"));
        }
        Ok(())
    }

    /// How long comparisons may have blocked a replica by now (rule D4). The replica that starts
    /// one measures with its own clock, so the 2 s of credit last longer if that is slow.
    fn comparison_budget(&self) -> u64 {
        let rates = self.members.iter().map(|node| self.world.shape.rates[*node]);
        // A view is timed up to the last turn before its end, and two can fit into the credit.
        let credit = 2_000 * MS + 2 * self.world.shape.heartbeat;
        credit * 1_000_000 / rates.min().unwrap_or(1_000_000) + self.world.now / 1_000
    }

    fn wait(&mut self, what: &str, mut is_done: impl FnMut(&World) -> bool) -> Checked {
        let deadline = self.deadline();
        while !is_done(self.world) {
            self.tick(what, deadline)?;
        }
        Ok(())
    }

    /// Waits for the outcome of a request that was just sent to `node`.
    fn outcome<T: Unpin>(
        &mut self,
        what: &str,
        node: usize,
        mut pending: Pending<T>,
        deadline: u64,
    ) -> Checked<Result<T, Failure>> {
        self.world.wake(node);
        loop {
            self.tick(what, deadline)?;
            let context = &mut Context::from_waker(Waker::noop());
            if let Poll::Ready(outcome) = Pin::new(&mut pending).poll(context) {
                return Ok(outcome);
            }
            if self.world.replicas[node].paused {
                return Ok(Err(Failure::Unknown(quorate_replica::Reason::TimedOut)));
            }
        }
    }

    /// Sends large writes to `node`, one after the other.
    fn write_until(&mut self, node: usize, is_done: impl Fn(&World) -> bool) -> Checked {
        let client = self.world.clients.add(node);
        let mut progress = (self.world.checks.committed, self.world.now);
        while !is_done(self.world) || self.world.clients.is_busy(client) {
            if !self.world.clients.is_busy(client) {
                let bytes = self.world.shape.command_bytes_max - 64;
                let handle = self.handle(node)?;
                self.world.clients.write_padded(client, &handle, bytes);
                self.world.wake(node);
            }
            self.world.run_until(self.world.now + MS);
            self.check()?;
            if self.world.checks.committed > progress.0 {
                progress = (self.world.checks.committed, self.world.now);
            } else if self.world.now - progress.1 > liveness_bound(self.world) {
                return self.fail("maintenance: writes have stopped before it began".into());
            }
        }
        Ok(())
    }

    /// When a request that begins now must have finished. A source may hang, the last replica then
    /// waits twice as long, and each member may have a few slow callbacks to get through first.
    fn deadline(&self) -> u64 {
        let shape = &self.world.shape;
        let callbacks = 4 * self.members.len() as u64 * slow_nanos(shape);
        self.world.now + liveness_bound(self.world) + 4 * hang_timeout(shape) + callbacks
    }

    fn excuse(&mut self, what: &str, outcome: &impl Debug, excuse: Option<Excuse>) -> Checked {
        let Some(excuse) = excuse else {
            return self.fail(format!("maintenance: {what} failed for no reason: {outcome:?}"));
        };
        self.world.log(|| format!("maintenance: {what} failed ({excuse:?}): {outcome:?}"));
        Ok(())
    }

    fn check(&self) -> Checked {
        if self.world.violation.is_some() { Err(Violation) } else { Ok(()) }
    }

    fn fail<T>(&mut self, what: String) -> Checked<T> {
        self.world.fail(what);
        Err(Violation)
    }

    fn handle(&mut self, node: usize) -> Checked<Handle> {
        match &self.world.replicas[node].process {
            Some(process) => Ok(process.handle.clone()),
            None => self.fail(format!("maintenance: replica {} is not running", node + 1)),
        }
    }

    fn ballot(&self) -> Option<Ballot> {
        leader(self.world).map(|(ballot, _)| ballot)
    }

    /// The members that have their state and no fault.
    fn healthy_members(&self) -> Vec<usize> {
        let is_healthy =
            |node: &usize| !self.receivers.contains(node) && self.victim != Some(*node);
        self.members.iter().copied().filter(is_healthy).collect()
    }

    /// A random voter other than the leader.
    fn pick_follower(&mut self) -> Option<usize> {
        let (_, leader) = leader(self.world)?;
        let (_, current) = self.world.checks.members.newest()?;
        let voters = current.voters.iter().map(|voter| index_of(voter.node));
        let followers: Vec<usize> = voters.filter(|node| *node != leader).collect();
        if followers.is_empty() { None } else { Some(self.random.pick(&followers)) }
    }

    fn has_on_demand_checkpoints(&self) -> bool {
        let shape = &self.world.shape;
        shape.profile.kind == StorageBackend::Memory && shape.checkpoints_kept == 1
    }

    /// How many snapshots `node` has taken on demand.
    fn snapshots_taken(&self, node: usize) -> u64 {
        let replica = &self.world.replicas[node];
        match &replica.process {
            Some(process) if self.has_on_demand_checkpoints() => {
                process.node.status().checkpoints.taken
            }
            _ => replica.callbacks.snapshots,
        }
    }
}

/// Ends the process at `node`, which loses a log in memory.
fn stop(world: &mut World, node: usize) {
    match world.shape.profile.kind {
        StorageBackend::Memory => world.wipe(node),
        _ => world.crash(node, Survival::Everything),
    }
}

/// An address with empty fields, which keep their values.
fn address(node: usize) -> Address {
    Address { node: node_id(node), peer: String::new(), client: String::new() }
}

/// Whether `node` follows the leader or leads, and has applied everything.
fn is_up_to_date(world: &World, node: usize) -> bool {
    let ballot = leader(world).map(|(ballot, _)| ballot);
    world.replicas[node].subject().is_some_and(|subject| {
        is_known_to_leader(world, node)
            && subject.core.leader_ballot() == ballot
            && subject.core.applied_slot().0 == world.checks.committed
    })
}

/// Whether the leader has a current row from `node`'s present disk.
fn is_known_to_leader(world: &World, node: usize) -> bool {
    let Some((_, leader)) = leader(world) else { return false };
    let Some(subject) = world.replicas[leader].subject() else { return false };
    let member = world.replicas[node].member();
    let row = subject.core.peer_row(member.node);
    node == leader
        || subject.core.row_is_current(member.node)
            && row.is_some_and(|(row, _)| row.incarnation == member.incarnation)
}
