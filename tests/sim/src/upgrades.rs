//! Rolls out new releases of the simulator's state machine while faults are active (rules V4 and
//! V5).
//!
//! Release *n* supports the application versions 1 to *n*. The operator upgrades replicas, rolls
//! some of them back, and tries to activate a version whether or not every member has it. Now and
//! then it also starts a release that is too old for the active version. The ledger checks that all
//! replicas apply each slot under the same version, and only under one that they support.
//!
//! In some runs the replicas also begin with an old protocol version (rule V9). The processes that
//! start after the first activation support the newest one.

use crate::budget::index_of;
use crate::coverage::{Coverage, Scenario};
use crate::medium::Survival;
use crate::members::Members;
use crate::random::{Probability, Random, percent};
use crate::run::{await_condition, converge_once};
use crate::shape::MS;
use crate::world::{World, WorldEvent};
use quorate_consensus::PROTOCOL_NEWEST;
use quorate_pmem_log::Durability;
use quorate_replica::{Availability, Failure, NodeOptions, Pending, Problem, UnsupportedVersion};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The release of the first rollout.
const FIRST_TARGET: u32 = 2;
/// The last release. The faults end before the operator gets to it.
const FINAL_RELEASE: u32 = 4;
/// The mean time between two steps of a rollout.
const STEP_MEAN: u64 = 100 * MS;
/// How often a restarted replica gets the previous release.
const ROLLBACK_CHANCE: Probability = percent(20);
/// How often it gets the first release, whichever version is active.
const MISTAKE_CHANCE: Probability = percent(5);

#[derive(Debug)]
pub(crate) struct Upgrades {
    random: Random,
    /// The release that is being rolled out.
    target: u32,
    /// By replica, the release of its latest process.
    running: Vec<u32>,
    /// By replica, the newest release that it has ever run.
    tried: Vec<u32>,
    /// By replica, whether its latest process is limited to an old protocol version.
    limited: Vec<bool>,
    request: Option<(u32, Pending<()>)>,
    /// The newest version whose activation was acknowledged.
    acknowledged: u32,
    /// The newest version whose activation was acknowledged or has an unknown outcome.
    possible: u32,
}

impl Upgrades {
    pub(crate) fn new(random: Random, replicas: usize) -> Self {
        let (running, tried) = (vec![1; replicas], vec![1; replicas]);
        let limited = vec![false; replicas];
        Self {
            random,
            target: FIRST_TARGET,
            running,
            tried,
            limited,
            request: None,
            acknowledged: 1,
            possible: 1,
        }
    }

    /// The newest version that may be active, now or without another request.
    fn version_max(&self) -> u32 {
        self.request.as_ref().map_or(1, |(version, _)| *version).max(self.possible)
    }

    /// Chooses the release for the next process of `node`.
    pub(crate) fn draw_release(&mut self, node: usize, has_rollout: bool) -> u32 {
        let Self { random, target, running, tried, .. } = self;
        let release = if !has_rollout {
            1
        } else if *target == FINAL_RELEASE {
            FINAL_RELEASE
        } else if random.chance(MISTAKE_CHANCE) {
            1
        } else if random.chance(ROLLBACK_CHANCE) {
            *target - 1
        } else {
            *target
        };
        running[node] = release;
        tried[node] = tried[node].max(release);
        release
    }

    /// Chooses whether the next process of `node` is still limited to the `old` protocol version.
    pub(crate) fn limit_protocol(&mut self, node: usize, old: Option<u16>) -> Option<u16> {
        let limit = old.filter(|_| self.target == FIRST_TARGET);
        self.limited[node] = limit.is_some();
        limit
    }

    /// Whether the latest process of `node` is below `release`, or has a limit that was lifted.
    fn is_outdated(&self, node: usize, release: u32) -> bool {
        self.running[node] < release || self.limited[node] && self.target > FIRST_TARGET
    }

    /// Compares the chosen configurations with what the operator has done and been told.
    fn check(&mut self, chosen: &Members, coverage: &mut Coverage) -> Result<(), String> {
        self.poll_request();
        let Some((_, newest)) = chosen.newest() else { return Ok(()) };
        // A cluster that was created during the rollout has needed no request.
        let first = chosen.all().next().map_or(1, |first| first.application_version);
        self.possible = self.possible.max(first);
        let active = newest.application_version;
        if active > self.version_max() {
            return Err(format!("V4: version {active} is active although that was rejected"));
        }
        if active < self.acknowledged {
            return Err(format!("V4: version {active} is active after a newer one"));
        }

        let activation = chosen.all().find(|it| it.application_version == active);
        let mut members = activation.into_iter().flat_map(|it| it.members());
        let old = members.find(|member| self.tried[index_of(member.node)] < active);
        if let Some(old) = old {
            return Err(format!("V4: version {active} was activated without replica {}", old.node));
        }
        if active > 1 {
            coverage.observe(Scenario::RollingUpgrade);
        }
        Ok(())
    }

    fn poll_request(&mut self) {
        let Some((version, pending)) = &mut self.request else { return };
        match Pin::new(pending).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => return,
            Poll::Ready(Err(Failure::Rejected(_))) => {}
            Poll::Ready(Err(Failure::Unknown(_))) => self.possible = self.possible.max(*version),
            Poll::Ready(Ok(())) => {
                self.possible = self.possible.max(*version);
                self.acknowledged = *version;
            }
        }
        self.request = None;
    }
}

impl World {
    /// Checks that `node` had a reason not to start, and tries another release later.
    pub(crate) fn on_release_refused(&mut self, node: usize, error: UnsupportedVersion) {
        self.log(|| format!("replica {} refuses to start: {error}", node + 1));
        if error.needed > self.upgrades.version_max() {
            return self.fail(format!("V5: replica {} cannot roll back: {error}", node + 1));
        }
        self.queue.schedule(self.now + 50 * MS, WorldEvent::Restart(node));
    }

    /// Restarts a replica that lacks the target release, or asks one to activate that release.
    pub(crate) fn continue_rollout(&mut self) {
        if self.upgrades.target == FINAL_RELEASE {
            return;
        }
        let wait = self.upgrades.random.exponential(STEP_MEAN);
        self.queue.schedule(self.now + 1 + wait, WorldEvent::Upgrade);
        self.check_versions();

        let upgrades = &mut self.upgrades;
        if upgrades.acknowledged == upgrades.target && upgrades.target + 1 < FINAL_RELEASE {
            upgrades.target += 1;
        }
        let target = upgrades.target;
        let is_old = |node: &usize| {
            self.replicas[*node].process.is_some() && upgrades.is_outdated(*node, target)
        };
        match (0..self.shape.nodes).find(is_old) {
            Some(node) if upgrades.random.percent(40) => self.stop_cleanly(node),
            Some(node) if upgrades.random.percent(50) => self.replace_release(node),
            _ => {
                let node = upgrades.random.below(self.shape.nodes as u64) as usize;
                self.request_activation(node, target);
            }
        }
    }

    /// The replica restarts with another release once it is ready to stop (rule K20).
    fn stop_cleanly(&mut self, node: usize) {
        self.log(|| format!("replica {} is asked to stop", node + 1));
        self.coverage.inject(Scenario::RollingUpgrade);
        if let Some(process) = &mut self.replicas[node].process {
            if process.node.status().availability == Availability::Serving {
                process.stop_requested_at.get_or_insert(self.now);
            }
            process.node.request_stop();
        }
        self.wake(node);
    }

    /// Checks that a healthy replica which had the time leaves nothing to replay, and restarts it.
    pub(crate) fn finish_stop(&mut self, node: usize) {
        let Some(process) = &self.replicas[node].process else { return };
        let status = process.node.status();
        let checkpoints = &status.checkpoints;
        let took = process.stop_requested_at.map(|at| Duration::from_nanos(self.now - at));
        // The stop itself causes these two problems.
        let is_possible =
            matches!(status.problem, None | Some(Problem::NoReply { .. } | Problem::NoLeader))
                && status.durability != Durability::Volatile
                && checkpoints.supported
                && checkpoints.error.is_empty()
                && checkpoints.receiving.is_none()
                && !checkpoints.restoring
                && took.is_some_and(|took| took < NodeOptions::default().stop_timeout);
        if is_possible && checkpoints.newest_slot < status.applied_slot {
            let (newest, applied) = (checkpoints.newest_slot, status.applied_slot);
            self.fail(format!(
                "replica {} stopped cleanly at {applied:?}, but its checkpoint is at {newest:?}",
                node + 1
            ));
        }
        self.crash(node, Survival::Everything);
        self.restart(node);
    }

    fn replace_release(&mut self, node: usize) {
        self.log(|| format!("replica {} is restarted with another release", node + 1));
        self.coverage.inject(Scenario::RollingUpgrade);
        self.crash(node, Survival::Everything);
        self.restart(node);
    }

    fn request_activation(&mut self, node: usize, version: u32) {
        let Some(process) = &self.replicas[node].process else { return };
        if self.upgrades.request.is_none() {
            self.upgrades.request = Some((version, process.handle.activate(version)));
            self.log(|| format!("replica {} is asked to activate version {version}", node + 1));
            self.wake(node);
        }
    }

    fn check_versions(&mut self) {
        if let Err(what) = self.upgrades.check(&self.checks.members, &mut self.coverage) {
            self.fail(what);
        }
    }

    /// Ends the operator's mistakes along with the other faults. The replicas that remain on an
    /// older release can run every version that may be active.
    pub(crate) fn end_rollout(&mut self) {
        if !self.shape.runs_upgrades() {
            return;
        }
        self.check_versions();
        // A request that was still queued when its process crashed never gets an outcome.
        self.upgrades.possible = self.upgrades.version_max();
        self.upgrades.request = None;
        self.upgrades.target = FINAL_RELEASE;
        self.replace_releases_below(self.upgrades.version_max());
    }

    fn replace_releases_below(&mut self, release: u32) {
        for node in 0..self.shape.nodes {
            if self.replicas[node].process.is_some() && self.upgrades.is_outdated(node, release) {
                self.replace_release(node);
            }
        }
    }

    /// Checks that a healed cluster can complete an upgrade.
    pub(crate) fn upgrade_to_final_release(&mut self) {
        self.heal_all_members(&[]);
        // A restart may cost a replica the addresses that it needs to find the others.
        let all = self.core.clone();
        all.iter().for_each(|node| self.replicas[*node].contacts = Some(all.clone()));
        self.replace_releases_below(FINAL_RELEASE);

        await_condition(self, |world| {
            world.check_versions();
            let (_, newest) = world.checks.members.newest()?;
            if world.upgrades.acknowledged == FINAL_RELEASE {
                let is_old = newest.protocol < PROTOCOL_NEWEST;
                return is_old.then(|| format!("V2: protocol version {} stays", newest.protocol));
            }
            let members: Vec<usize> = newest.members().map(|it| index_of(it.node)).collect();
            let node = world.upgrades.random.pick(&members);
            world.request_activation(node, FINAL_RELEASE);
            Some(format!("V4: version {FINAL_RELEASE} is not activated"))
        });
        converge_once(self);
    }
}
