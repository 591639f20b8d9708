//! Drives one run through the safety phase, the liveness phase and the final checks.

use crate::application::{Application, Requests, attempt};
use crate::budget::{index_of, node_id};
use crate::coverage::{Coverage, Scenario, note_checkpoints};
use crate::focus::Focus;
use crate::medium::Survival;
use crate::plan::{self, PlannedFault};
use crate::process::Replica;
use crate::random::{Probability, Random, Stream, percent};
use crate::shape::{MS, Shape};
use crate::world::World;
use crate::{disaster, expiry, maintenance, overload, shards};
use quorate_consensus::buggify::Point;
use quorate_consensus::trace::Trace;
use quorate_consensus::{Ballot, RowFlags};
use quorate_linearizability::{History, Kv, Limits, Verdict, check};
use quorate_pmem_log::StorageBackend;
use quorate_replica::Availability;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Longest duration of a stalled storage call.
const STALL_NANOS: u64 = 1_000 * MS;
/// How long the healed core may take to converge, on top of its own timeouts.
const LIVENESS_NANOS: u64 = 10_000 * MS;

/// How soon the cluster must be available after a partition, if that was the only fault.
const HEALED_NANOS: u64 = 2_000 * MS;

/// Share of liveness phases that begin with reads before any write.
const READ_FIRST_CHANCE: Probability = percent(30);

/// Share of runs in which the state of a replica is corrupted at the end.
const REBUILD_CHANCE: Probability = percent(20);

/// Result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The violated invariant, if any.
    pub violation: Option<String>,
    /// Hash of all events.
    pub hash: u64,
    /// Number of events.
    pub events: u64,
    /// Simulated time in nanoseconds.
    pub nanos: u64,
    /// Number of committed slots.
    pub commits: u64,
    /// Number of leader elections.
    pub leaderships: u64,
    /// Votes that were in the ring of a passive follower before they were in its log.
    pub passive_votes: u64,
    /// Number of fenced rings.
    pub fences: u64,
    /// Number of operations in the checked history.
    pub checked: u64,
    /// Number of stale reads checked.
    pub stale_reads: u64,
    /// Number of disk checks.
    pub probes: u64,
    /// Number of executed commands of the application.
    pub application_commands: u64,
    /// Number of commands that took effect through a `Leadership`.
    pub fenced_commands: u64,
    /// Number of commands that processes have read from their logs.
    pub followed_commands: u64,
    /// Number of replicas whose state machine has committed to a disk of its own.
    pub durable_machines: u64,
    /// Number of planned faults.
    pub faults: u64,
    /// What the operator has done to end the faults.
    pub remedies: BTreeSet<Remedy>,
    /// Number of chosen configurations after the first one.
    pub changes: u64,
    /// Number of requested leadership transfers that completed.
    pub transfers: u64,
    /// Injected and observed faults.
    pub coverage: Coverage,
    /// How often each fault injection point in the code under test was hit.
    pub buggify: [u64; Point::ALL.len()],
    /// One line per event, if tracing was on.
    pub trace: Vec<String>,
}

/// Results that only the [`Outcome`] reports. They never influence the run.
#[derive(Default)]
pub(crate) struct Tally {
    /// What the operator has done to end the faults.
    pub(crate) remedies: BTreeSet<Remedy>,
    /// Commands that took effect through a `Leadership`.
    pub(crate) fenced_commands: u64,
    /// Commands that processes have read from their logs.
    pub(crate) followed_commands: u64,
    /// Empty answers to catch-up requests, from processes that have ended.
    pub(crate) empty_answers: u64,
}

/// How a cluster or replica is brought back after it has lost data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Remedy {
    /// Starting all replicas was enough, although no majority could have recovered alone.
    Wait,
    /// A new disk gets the vote of a lost one.
    Replace,
    /// A corrupted state is rebuilt from a peer.
    Rebuild,
    /// A new cluster is recovered from survivors, and may lack acknowledged writes.
    Recover,
    /// The same, with the promise that none is lost.
    RecoverWithoutLoss,
    /// A new cluster is restored from a backup.
    Restore,
    /// A new cluster begins empty.
    StartEmpty,
    /// The new cluster keeps out replicas of the old one.
    RefuseOldReplicas,
    /// A second recovery of the same cluster gives way to the first.
    RecoverAgain,
    /// A recovered copy runs next to the cluster.
    Drill,
}

/// Kind of run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RunKind {
    /// Random faults, within the limits of the guarantees.
    #[default]
    Plain,
    /// A quorum of disks is destroyed. The cluster must never make a wrong decision. It must
    /// recover automatically if enough data is left, and otherwise a new cluster must be able to
    /// replace it.
    Disaster,
    /// Passive followers: a completed write into their memory is their vote.
    Passive,
    /// Disks, links and state machines have limited rates, and a burst of commands exceeds them.
    Overload,
    /// Three hosts share their links and their thread among many shards.
    Shards,
    /// The run exercises some subjects.
    Focused(Focus),
}

impl RunKind {
    /// Draws the shape of `seed` and its faults.
    #[must_use]
    pub(crate) fn draw(self, seed: u64) -> (Shape, Vec<PlannedFault>) {
        match self {
            Self::Plain => {
                let shape = Shape::draw(seed);
                let plan = plan::draw(seed, &shape);
                (shape, plan)
            }
            Self::Disaster => {
                let shape = Shape::draw_disaster(seed);
                let plan = plan::draw_disaster(seed, &shape);
                (shape, plan)
            }
            Self::Focused(focus) => {
                let shape = Shape::draw_focused(seed, focus);
                let plan = plan::draw(seed, &shape);
                (shape, plan)
            }
            Self::Overload => {
                let shape = Shape::draw_overload(seed);
                let plan = if shape.load.is_calm { Vec::new() } else { plan::draw(seed, &shape) };
                (shape, plan)
            }
            // These runs draw their faults as they go.
            Self::Shards => (shards::draw_shape(seed), Vec::new()),
            Self::Passive => {
                let shape = Shape::draw_passive(seed);
                let plan = plan::draw(seed, &shape);
                (shape, plan)
            }
        }
    }
}

/// A key-value store, which a tenth of the runs exercise alongside the simulator's own state
/// machine. Its state machine must support checkpoints.
#[derive(Clone)]
pub struct Store {
    /// Creates the state machines.
    pub application: Arc<dyn Application>,
    /// Creates the source of one run's requests.
    pub requests: fn() -> Box<dyn Requests>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

/// Runs seeds. These fields and the seed determine a run entirely.
#[derive(Clone, Debug, Default)]
pub struct Simulator {
    /// The kind of every run.
    pub kind: RunKind,
    /// Without a store, all runs use only the simulator's own state machine.
    pub store: Option<Store>,
}

impl Simulator {
    /// Runs `seed`.
    #[must_use]
    pub fn run(&self, seed: u64) -> Outcome {
        self.run_seed(seed, false)
    }

    /// Runs `seed`, and fills in [`Outcome::trace`].
    #[must_use]
    pub fn run_traced(&self, seed: u64) -> Outcome {
        self.run_seed(seed, true)
    }

    /// Runs `seed`, and records the steps of all cores for `tests/proof/conform.py`. Not for
    /// [`RunKind::Shards`].
    #[must_use]
    pub fn run_recorded(&self, seed: u64, steps: Trace) -> Outcome {
        let (shape, plan) = self.kind.draw(seed);
        let mut world = World::new(seed, shape, plan, false);
        world.steps = steps;
        self.run_with_store(world)
    }

    fn run_seed(&self, seed: u64, trace: bool) -> Outcome {
        let (shape, plan) = self.kind.draw(seed);
        if self.kind == RunKind::Shards {
            return shards::run(seed, shape, trace);
        }
        self.run_with_store(World::new(seed, shape, plan, trace))
    }

    /// Runs `world`, with the store if its shape calls for one.
    pub(crate) fn run_with_store(&self, mut world: World) -> Outcome {
        if world.shape.with_store
            && let Some(store) = &self.store
        {
            world.clients.application = Some(Arc::clone(&store.application));
            world.clients.application_requests = Some((store.requests)());
        }
        attempt(|| run_world(&mut world)).unwrap_or_else(|panic| Outcome {
            seed: world.seed,
            violation: Some(format!("panic: {panic}")),
            trace: world.trace.take().map(Vec::from).unwrap_or_default(),
            ..Outcome::default()
        })
    }
}

/// Runs `seed` with an application alongside the simulator's own state machine.
#[must_use]
pub fn run_application(
    application: Arc<dyn Application>,
    requests: Box<dyn Requests>,
    seed: u64,
    trace: bool,
) -> Outcome {
    let (mut shape, plan) = RunKind::Plain.draw(seed);
    // The application replaces the store, and unlike the store it may have no checkpoints.
    shape.with_store = false;
    shape.use_names(seed, application.session_names(), application.topics());
    let mut world = World::new(seed, shape, plan, trace);
    world.clients.application = Some(application);
    world.clients.application_requests = Some(requests);
    run_world(&mut world)
}

fn run_world(world: &mut World) -> Outcome {
    let seed = world.seed;
    let faults = world.faults.len() as u64;
    world.log(|| format!("seed {seed}"));
    let shape = world.shape.clone();
    world.log(|| format!("{shape:?}"));
    world.run_until(shape.safety_nanos);
    if shape.load.is_calm && world.violation.is_none() {
        overload::check(world);
    }
    if world.violation.is_none() {
        end_faults(world);
    }
    if world.violation.is_none() && shape.named.is_some() {
        world.await_sessions_and_subscribers();
    }
    if world.violation.is_none() && shape.has_maintenance {
        maintenance::run(world);
    }
    if world.violation.is_none() && shape.disaster {
        world.run_drill(&mut Random::split(world.hash, Stream::Healing));
    }
    if world.violation.is_none() {
        expiry::check_lock(world);
    }
    if world.violation.is_none() {
        check_history(world);
    }
    if world.violation.is_none() && world.coverage.of(Scenario::AllLogsCorrupt).injected > 0 {
        world.coverage.observe(Scenario::AllLogsCorrupt);
    }
    finish(seed, faults, world)
}

fn finish(seed: u64, faults: u64, world: &mut World) -> Outcome {
    let leader = world.leader();
    world.operator.settle_scenarios(&world.checks, &world.replicas, leader, &mut world.coverage);
    let checked = world.clients.history.len() as u64;
    let net_hash = world.net.lock().hash;
    let net_coverage = world.net.lock().coverage.clone();
    world.coverage.add(&net_coverage);
    world.coverage.add(&world.ledger.lock().journal.coverage);
    for replica in &world.replicas {
        let Some(process) = &replica.process else { continue };
        world.tally.empty_answers += process.spy.lock().empty_answers;
        note_checkpoints(&mut world.coverage, &process.node);
        let duplicates = process.node.status().counters.commands_deduplicated;
        if duplicates > 0 {
            world.coverage.inject(Scenario::RetriedCommand);
            world.coverage.observe(Scenario::RetriedCommand);
        }
    }

    let reads = [
        (Scenario::ReadAtDeposedLeader, world.clients.deposed_reads),
        (Scenario::ReadAtLaggingReplica, world.clients.behind_reads),
        (Scenario::LeaseReadAtMaxDrift, world.clients.leased_reads),
    ];
    for (scenario, counts) in reads {
        world.coverage.count(scenario, counts);
    }
    (0..world.tally.empty_answers)
        .for_each(|_| world.coverage.inject_and_observe(Scenario::EmptyCatchUp));

    if world.clients.refused > 0 {
        world.coverage.inject(Scenario::InvalidRequest);
        world.coverage.observe(Scenario::InvalidRequest);
    }

    let has_stored = |replica: &&Replica| replica.storage.lock().is_some();

    Outcome {
        seed,
        fenced_commands: world.tally.fenced_commands,
        followed_commands: world.tally.followed_commands,
        durable_machines: world.replicas.iter().filter(has_stored).count() as u64,
        violation: world.violation.take(),
        hash: crate::random::mix(world.hash ^ net_hash),
        events: world.queue.processed(),
        nanos: world.now,
        commits: world.checks.committed,
        leaderships: world.checks.leaderships(),
        passive_votes: world.passive_votes.count,
        fences: world.net.lock().fences,
        checked,
        stale_reads: world.clients.stale_reads,
        probes: world.checks.probes,
        application_commands: world.ledger.lock().effects.len() as u64,
        faults,
        remedies: std::mem::take(&mut world.tally.remedies),
        changes: world.checks.members.chosen_after(0).count() as u64,
        transfers: world.operator.transfers,
        coverage: world.coverage.clone(),
        buggify: world.buggify.hits(),
        trace: world.trace.take().map(Vec::from).unwrap_or_default(),
    }
}

/// Heals a majority, which must accept writes while the other replicas remain broken. Then brings
/// the others back if they have lost data.
fn end_faults(world: &mut World) {
    world.end_rollout();
    let random = &mut Random::split(world.hash, Stream::Healing);
    let Some(core) = world.draw_core(random) else { return disaster::settle(world, random) };
    world.exchange_contacts(&core);
    for node in (0..world.shape.nodes).filter(|node| !core.contains(node)) {
        if random.percent(50) {
            // An in-memory log is lost when its process exits. The core remains an intact majority.
            match world.shape.profile.kind {
                StorageBackend::Memory => world.wipe(node),
                _ => world.crash(node, Survival::Nothing),
            }
            world.replicas[node].idle = true;
        }
    }
    world.heal(core);
    wait_for_convergence(world);
    if world.violation.is_none() && !world.remotes.is_empty() {
        world.await_remote_clients();
    }

    // A rebuild needs checkpoints, which the state machine of a user may lack.
    let has_checkpoints = world.clients.application.is_none() || world.shape.with_store;
    let rebuilds =
        has_checkpoints && !world.shape.focus.partitions && random.chance(REBUILD_CHANCE);
    let has_lost_data = !world
        .budget()
        .deciders()
        .iter()
        .flat_map(|it| &it.voters)
        .all(|it| world.budget().is_intact(*it));
    if world.violation.is_none() && (rebuilds || has_lost_data) {
        world.heal_all_members(&[]);
    }
    if world.violation.is_none() && rebuilds {
        world.corrupt_and_rebuild(random);
    }
    if world.violation.is_none() && world.shape.runs_upgrades() {
        world.upgrade_to_final_release();
    }
}

/// Time in which service must return after the last fault.
pub(crate) fn liveness_bound(world: &World) -> u64 {
    match world.shape.focus.partitions {
        true => HEALED_NANOS,
        false => LIVENESS_NANOS + 60 * world.shape.election_max,
    }
}

/// Runs until `lacking` returns nothing, and fails the run with its text if that takes too long.
pub(crate) fn await_condition(
    world: &mut World,
    mut lacking: impl FnMut(&mut World) -> Option<String>,
) {
    let deadline = world.now + liveness_bound(world);
    loop {
        world.run_until(world.now + 10 * MS);
        if world.violation.is_some() {
            return;
        }
        match lacking(world) {
            None => return,
            Some(why) if world.now >= deadline => return world.fail(format!("liveness: {why}")),
            Some(_) => restart_failed_logs(world),
        }
    }
}

/// Runs the core until it has converged, and checks that it then keeps its leader.
pub(crate) fn wait_for_convergence(world: &mut World) {
    if Random::split(world.hash, Stream::ReadFirst).chance(READ_FIRST_CHANCE) {
        read_before_any_write(world, world.now + liveness_bound(world));
    }
    // Each replica outside of the core may return once with a promise above the leader's ballot.
    for _ in 0..=world.shape.nodes {
        converge_once(world);
        if world.violation.is_some() || keeps_its_leader(world) {
            return;
        }
    }
}

/// Runs the core until it has converged.
pub(crate) fn converge_once(world: &mut World) {
    let fresh: Vec<usize> =
        world.core.clone().into_iter().map(|node| world.clients.add(node)).collect();
    let mut written = vec![None; fresh.len()];
    await_condition(world, |world| {
        write_fresh(world, &fresh, &mut written);
        unconverged(world, &written)
    });
    if world.violation.is_some() {
        return;
    }

    let members = world.core.iter().filter(|node| is_member(world, **node));
    let processes = members.filter_map(|node| world.replicas[*node].process.as_ref());
    let limits: Vec<usize> = processes.map(|it| it.handle.command_bytes_max()).collect();
    if let Err(why) = world.clients.limits.check(&limits) {
        world.fail(why);
    }
}

/// Whether the leader stays in place for a few election timeouts. A leader change fails the run,
/// with one exception: a replica outside the core may return with a higher promise that it made
/// before the core converged. That replica can participate only under a higher ballot, so the
/// leader steps down for it (P10).
fn keeps_its_leader(world: &mut World) -> bool {
    let held: Vec<Option<Ballot>> = world
        .replicas
        .iter()
        .map(|replica| replica.subject().map(|subject| subject.core.promised()))
        .collect();

    // A storage call that stalled before the healing may still be running, and a leader without
    // progress may be transferring its leadership.
    world.run_until(world.now + STALL_NANOS + 2 * world.shape.election_max);

    // A leader outside of the core may step down because of its own faults.
    let Some((ballot, leader)) = leader(world) else { return true };
    let healthy = world.core.contains(&leader);
    let since = world.now;
    let shown: Vec<Ballot> = world.replicas.iter().map(promise_in_force).collect();
    world.run_until(world.now + 3 * world.shape.election_max + 300 * MS);

    let after = self::leader(world);
    if after == Some((ballot, leader)) {
        world.note_stable_leader();
    }
    if world.violation.is_some() || !healthy || after == Some((ballot, leader)) {
        return true;
    }

    let returned = world.replicas.iter().find(|replica| {
        let Some(process) = &replica.process else { return false };
        // A promise made while the core already had its leader does not excuse a leader change.
        let late = process.started_at > since;
        let promised = if late { process.restored } else { shown[replica.index] };
        let before = held[replica.index].unwrap_or(process.restored);
        !world.core.contains(&replica.index) && promised > ballot && promised <= before
    });

    let Some(name) = returned.map(|replica| replica.index + 1) else {
        world.fail(format!("liveness: leader {ballot} was replaced without a reason: {after:?}"));
        return true;
    };
    world.log(|| format!("replica {name} returned with a promise above {ballot}"));
    false
}

/// Highest promise of a replica that can vote. A replica whose log failed cannot.
fn promise_in_force(replica: &Replica) -> Ballot {
    let Some(subject) = replica.subject() else { return Ballot::ZERO };
    let failed = subject.core.row(subject.member.node).flags.has(RowFlags::LOG_FAILED);
    if failed { Ballot::ZERO } else { subject.core.promised() }
}

/// Restarts replicas of the core whose log failed, with an empty disk if they refuse to start.
fn restart_failed_logs(world: &mut World) {
    for node in world.core.clone() {
        if world.replicas[node].refused {
            world.wipe(node);
        }
        world.replace_failed_log(node);
        world.restart(node);
    }
}

/// Checks that reads succeed before any write.
fn read_before_any_write(world: &mut World, deadline: u64) {
    let readers: Vec<usize> =
        world.core.clone().into_iter().map(|node| world.clients.add(node)).collect();

    loop {
        world.run_until(world.now + 10 * MS);
        if world.violation.is_some() {
            return;
        }
        for &client in &readers {
            let reader = &world.clients.all[client];
            let node = reader.node;
            if reader.has_read || world.clients.is_busy(client) {
                continue;
            }
            let Some(process) = &world.replicas[node].process else { continue };
            let handle = process.handle.clone();
            world.clients.read(client, &handle);
            world.wake(node);
            world.after_clients(Vec::new());
        }
        let served = served(world);
        let clients = &world.clients.all;
        let waits = |client: &&usize| {
            let reader = &clients[**client];
            served.contains(&reader.node) && is_member(world, reader.node) && !reader.has_read
        };
        let Some(&client) = readers.iter().find(waits) else { return };
        if world.now >= deadline {
            let name = clients[client].node + 1;
            return world.fail(format!("liveness: a read at replica {name} is not answered"));
        }
        restart_failed_logs(world);
    }
}

/// Whether the newest chosen configuration names the replica. Always true if members do not change.
pub(crate) fn is_member(world: &World, node: usize) -> bool {
    let current = world.checks.members.newest().map(|(_, current)| current);
    current.is_none_or(|current| current.names(node_id(node)))
}

/// The highest ballot with a leader, and that leader.
pub(crate) fn leader(world: &World) -> Option<(Ballot, usize)> {
    let leaders = world.replicas.iter().filter_map(|replica| {
        let core = replica.subject()?.core;
        core.is_leader().then(|| (core.ballot(), replica.index))
    });
    leaders.max()
}

/// The core replicas that must serve clients. That is all of them, except those that cannot reach a
/// leader outside the core. Such a leader stays in place as long as it reaches a quorum (a chained
/// partition), and replicas do not forward commands for each other.
pub(crate) fn served(world: &World) -> Vec<usize> {
    let leader = leader(world).map(|(_, leader)| leader);
    let outside = leader.filter(|leader| !world.core.contains(leader));
    let net = world.net.lock();
    let cut = |node: usize| outside.is_some_and(|leader| net.is_cut(node, leader));
    world.core.iter().copied().filter(|node| !cut(*node)).collect()
}

/// Writes through each replica of the core until the writes are acknowledged.
fn write_fresh(world: &mut World, fresh: &[usize], written: &mut [Option<u32>]) {
    for (index, &client) in fresh.iter().enumerate() {
        let node = world.clients.all[client].node;
        let done =
            written[index].is_some_and(|number| world.clients.acknowledged.contains(&number));
        if done || world.clients.is_busy(client) {
            continue;
        }
        let Some(process) = &world.replicas[node].process else { continue };
        let handle = process.handle.clone();
        written[index] = Some(world.clients.write_fresh(client, &handle));
        world.wake(node);
        world.after_clients(Vec::new());
    }
}

/// The first condition of convergence that does not hold.
fn unconverged(world: &World, written: &[Option<u32>]) -> Option<String> {
    let Some((ballot, leader)) = leader(world) else { return Some("no leader".into()) };
    let served = served(world);
    let current = world.checks.members.newest().map(|(_, current)| current);
    if let Some(current) = current {
        if !current.finalized {
            return Some("the last membership change is not finalized".into());
        }
        if !current.voters.iter().any(|member| index_of(member.node) == leader) {
            return Some(format!("replica {} is the leader but not a voter", leader + 1));
        }
    }

    let is_member = |node: usize| is_member(world, node);

    for (index, node) in world.core.iter().enumerate() {
        let name = node + 1;
        if !is_member(*node) {
            continue;
        }
        let Some(subject) = world.replicas[*node].subject() else {
            return Some(format!("replica {name} has not joined the cluster"));
        };
        let is_served = served.contains(node);
        if is_served && subject.core.leader_ballot() != Some(ballot) {
            return Some(format!("replica {name} does not follow {ballot}"));
        }
        let number = written[index].unwrap_or(0);
        if is_served && !world.clients.acknowledged.contains(&number) {
            return Some(format!("a fresh write at replica {name} is not acknowledged"));
        }
        let process = world.replicas[*node].process.as_ref();
        if is_served && process.is_some_and(|it| it.handle.availability() != Availability::Serving)
        {
            return Some(format!("replica {name} is available but does not report it (rule S16)"));
        }
        if subject.core.applied_slot().0 != world.checks.committed {
            return Some(format!(
                "replica {name} has applied {} of {} slots",
                subject.core.applied_slot(),
                world.checks.committed
            ));
        }
    }

    let members = world.core.iter().filter(|node| is_member(**node));
    let mut digests = members.filter_map(|node| Some(world.replicas[*node].subject()?.digest));
    let first = digests.next();
    digests.any(|digest| Some(digest) != first).then(|| "I7: the core has different digests".into())
}

/// Final checks of the client history, including linearizability.
pub(crate) fn check_history(world: &mut World) {
    let fenced = world.clients.epochs.check(&world.ledger.lock());
    match fenced {
        Ok(count) => world.tally.fenced_commands += count,
        Err(what) => return world.fail(what),
    }
    let elections = world.ledger.lock().journal.check_elections();
    if let Err(what) = elections {
        return world.fail(what);
    }
    for node in 0..world.shape.nodes {
        let free = world.clients.on_crash(node);
        world.after_clients(free);
    }

    world.end_remote_clients();
    world.after_clients(Vec::new());

    // No fault changes a state, and the ledger has compared the commands.
    let mut processes = world.replicas.iter().filter_map(|replica| replica.process.as_ref());
    if processes.any(|process| process.node.status().diverged) {
        return world
            .fail("D2: a replica counts as diverged, although all states are equal".into());
    }

    let violation = {
        let ledger = world.ledger.lock();
        let clients = &world.clients;
        let lost = clients.acknowledged.iter().find(|number| !ledger.applied.contains_key(number));
        let applied_rejected =
            clients.rejected.iter().find(|number| ledger.applied.contains_key(number));
        for number in &clients.unknown {
            world.coverage.inject(Scenario::UnknownOutcomeApplied);
            if ledger.applied.contains_key(number) {
                world.coverage.observe(Scenario::UnknownOutcomeApplied);
            }
        }
        // If a caller sends another command after the timeout, that command gets a later timestamp.
        // This is why a write with an unknown outcome cannot overtake it. A reset lowers a
        // replica's time, which `docs/reference/guarantees.md` counts as a clock fault. A replica's
        // published time is up to a millisecond stale.
        let is_late = |(number, end_ms): &&(u32, u64)| {
            ledger.applied_at_ms.get(number).is_some_and(|at_ms| *at_ms > end_ms + 1)
        };
        let late = clients.expired.iter().find(is_late).filter(|_| !world.was_time_reset);
        match (lost, applied_rejected) {
            (Some(number), _) => Some(format!("I13: acknowledged command {number} is lost")),
            (_, Some(number)) => Some(format!("rejected command {number} took effect")),
            _ => late.map(|(number, _)| {
                format!("S15: command {number} took effect after its caller had timed out")
            }),
        }
    };

    if let Some(violation) = violation {
        return world.fail(violation);
    }

    if world.clients.is_explained_by(&world.ledger.lock()) {
        return;
    }

    // The search decides, and reduces a violation to a few operations.
    let operations = world.clients.history.iter().map(|(operation, _)| operation.clone());
    let history = match History::new(operations.collect()) {
        Ok(history) => history,
        Err(error) => return world.fail(format!("the history is malformed: {error}")),
    };
    match check(&Kv, &history, &Limits::default()) {
        Verdict::Linearizable { .. } => {}
        verdict => world.fail(format!("not linearizable: {verdict}")),
    }
}
