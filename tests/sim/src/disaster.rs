//! Finishes a run in which the intact disks no longer form a majority.
//!
//! All faults are healed, but lost data stays lost. If the remaining logs hold enough data (see
//! `budget.rs`), the cluster must recover automatically. Otherwise it is allowed to stay
//! unavailable, but then it must not decide anything, every voter that cannot vote must report why,
//! and every client must get an answer within its timeout. The operator then creates a new cluster
//! (`successor.rs`), which must accept writes.

use crate::budget::{index_of, is_majority};
use crate::random::Random;
use crate::run::{Remedy, await_condition, leader};
use crate::shape::MS;
use crate::successor::{Replaced, replace_cluster};
use crate::world::World;
use quorate_consensus::Member;

/// Time for a previous leader to finish after the faults end.
const GRACE_NANOS: u64 = 2_000 * MS;

/// Heals the network and process faults, and makes the cluster available again.
pub(crate) fn settle(world: &mut World, random: &mut Random) {
    let all = world.replicas_in_use();
    let is_owed = is_service_owed(world);
    if world.checks.members.newest().is_some() && world.can_exchange_contacts(&all) {
        world.exchange_contacts(&all);
    }
    world.heal(all);

    if !is_owed && is_stalled(world) {
        match replace_cluster(world, random) {
            Replaced::Yes => return,
            Replaced::NotNeeded => world.heal(world.core.clone()),
        }
    }
    await_service(world);
    if world.checks.members.newest().is_some() && world.violation.is_none() {
        world.tally.remedies.insert(Remedy::Wait);
        world.heal_all_members(&[]);
    }
}

/// Whether the existing cluster is required to recover, without being replaced.
fn is_service_owed(world: &World) -> bool {
    // In such a run, every fault was within the budget when it happened. We ignore what the disks
    // hold now, since a bug may have destroyed the rest.
    if !world.shape.disaster && world.shape.members.is_none() {
        return true;
    }
    let deciders = world.budget().deciders();
    let voters = deciders.iter().flat_map(|known| &known.voters);
    let intact = voters.filter(|voter| world.budget().is_intact(**voter));
    let intact: Vec<usize> = intact.map(|voter| index_of(voter.node)).collect();
    let suffices = world.budget().is_majority_of_all(|member| world.budget().is_intact(member))
        || world.budget().do_logs_suffice(&world.budget().inspect_disks());
    deciders.is_empty() || suffices && world.can_exchange_contacts(&intact)
}

/// Writes at every healed replica until one of them acknowledges.
pub(crate) fn await_service(world: &mut World) {
    let writers: Vec<usize> = world.core.clone().iter().map(|it| world.clients.add(*it)).collect();
    let mut numbers = Vec::new();
    await_condition(world, |world| {
        if numbers.iter().any(|number| world.clients.acknowledged.contains(number)) {
            return None;
        }
        numbers.extend(writers.iter().filter_map(|writer| world.keep_writing(*writer)));
        Some("no write is acknowledged, although enough data survived".into())
    });
}

/// Whether the cluster fails to acknowledge any write. If so, checks the guarantees that still
/// apply.
fn is_stalled(world: &mut World) -> bool {
    world.run_until(world.now + GRACE_NANOS + 10 * world.shape.election_max);
    let committed = world.checks.committed;
    let Some((_, current)) = world.checks.members.newest() else { return false };
    let current = current.clone();
    let askers: Vec<usize> = world.core.clone().iter().map(|it| world.clients.add(*it)).collect();
    let numbers: Vec<u32> = askers.iter().filter_map(|it| world.keep_writing(*it)).collect();
    world.run_until(world.now + world.shape.request_timeout * 2 + GRACE_NANOS);
    if numbers.iter().any(|number| world.clients.acknowledged.contains(number)) {
        return false;
    }

    if let Some(asker) = askers.iter().find(|asker| world.clients.is_busy(**asker)) {
        let name = world.clients.all[*asker].node + 1;
        world.fail(format!("disaster: a request at replica {name} got no answer"));
    }
    let votes = |voter: Member| {
        let subject = world.replicas[index_of(voter.node)].subject();
        subject.is_some_and(|it| it.member == voter && crate::checks::keeps_votes(it.core))
    };
    // A replica that refuses to start has already reported why. A replica that has not learned of
    // its promotion still considers itself a learner, so it has nothing to report.
    let is_silent = |voter: &&Member| {
        let Some(process) = &world.replicas[index_of(voter.node)].process else { return false };
        let status = process.node.status();
        let is_learner = process.node.core().is_some_and(|core| {
            core.configurations().latest().learners.iter().any(|it| it.node == voter.node)
        });
        !votes(**voter) && !is_learner && status.problem.is_none()
    };
    let violation = if let Some(voter) = current.voters.iter().find(is_silent) {
        Some(format!("replica {} does not report why it cannot vote", voter.node))
    } else if is_majority(&current, votes) {
        None
    } else if world.checks.committed != committed {
        Some(format!("slot {} was decided", world.checks.committed))
    } else {
        leader(world).map(|(ballot, node)| format!("replica {} leads under {ballot}", node + 1))
    };
    if let Some(what) = violation {
        world.fail(format!("disaster: {what}"));
    }
    world.violation.is_none()
}
