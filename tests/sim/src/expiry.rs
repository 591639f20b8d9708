//! Checks replicated time (rules T3, T4 and T6). Wrong clocks on a minority of replicas must not
//! affect it, and a key must expire soon after its deadline. If replicated time gets ahead of all
//! clocks, a reset must bring it back.

use crate::budget::{index_of, is_majority};
use crate::random::{Random, Stream};
use crate::run::{is_member, leader, served};
use crate::shape::MS;
use crate::world::World;
use quorate_consensus::Member;

/// Clock rates that a real clock may have, per million.
const RATES: std::ops::RangeInclusive<u64> = 999_000..=1_001_000;
/// How far off replicated time may be without being corrected, including clock drift during a run.
const TOLERANCE_MS: u64 = 200;
/// Duration of the lock.
const LOCK_MS: u64 = 300;
/// Jump of clocks before the lock is taken.
const JUMP_MS: i64 = 3_600_000;
/// Lead that may remain after a reset, while the wrong clocks of some runs drift by a third.
const LEAD_MS_MAX: i64 = JUMP_MS / 10;

/// Sets the wall clock of a replica forward, or back.
pub(crate) fn set_clock(world: &mut World, node: usize, milliseconds: i64) {
    world.log(|| format!("the clock of replica {} jumps by {milliseconds} ms", node + 1));
    world.replicas[node].wall_off_ms += milliseconds;
    world.replicas[node].clock_jumped = true;
}

/// Asks the leader, if there is one, to set replicated time back to the clocks.
pub(crate) fn reset_time(world: &mut World) {
    world.was_time_reset = true;
    let Some((_, node)) = leader(world) else { return };
    if let Some(process) = &world.replicas[node].process {
        drop(process.handle.reset_time());
        world.log(|| format!("replica {} is asked to reset the time", node + 1));
        world.wake(node);
    }
}

/// Checks that replicated time is not ahead of every accurate clock, provided that a majority
/// of clocks is accurate. A clock counts as accurate if it was never set.
pub(crate) fn check_time(world: &World) -> Result<(), String> {
    if !world.shape.rates.iter().all(|rate| RATES.contains(rate)) {
        return Ok(());
    }

    let right = world.replicas.iter().filter(|replica| !replica.clock_jumped);
    let clocks =
        right.map(|replica| replica.clock(world.now, world.shape.rates[replica.index]).wall_ms);
    let latest = clocks.max().unwrap_or(u64::MAX);
    let time_ms = world.ledger.lock().time_ms;
    if time_ms > latest.saturating_add(TOLERANCE_MS) && were_most_clocks_right(world) {
        return Err(format!(
            "T4: replicated time is {} ms ahead of all accurate clocks",
            time_ms - latest
        ));
    }
    Ok(())
}

/// Whether the clocks of a majority were right in every configuration so far.
fn were_most_clocks_right(world: &World) -> bool {
    let is_right = |voter: Member| !world.replicas[index_of(voter.node)].clock_jumped;
    let deciders = world.budget().deciders();
    let former = world.former.iter().flat_map(|former| former.checks.members.all());
    let mut all = world.checks.members.all().chain(former).chain(&deciders);
    all.all(|configuration| is_majority(configuration, is_right))
}

/// How the wall clocks are set before the lock is taken.
#[derive(Clone, Copy)]
enum ClockJump {
    AllBack,
    LeaderForward,
    None,
}

/// Takes a lock at a healed replica, and checks that it expires. In a third of the runs, replicated
/// time is far ahead of all clocks, and in another third the leader's clock is wrong. In half of
/// all runs, time is reset while the lock is held.
pub(crate) fn check_lock(world: &mut World) {
    let node = served(world).into_iter().find(|node| is_member(world, *node));
    let Some(node) = node else { return };
    let jumps = [ClockJump::AllBack, ClockJump::LeaderForward, ClockJump::None];
    match Random::split(world.hash, Stream::ClockJump).pick(&jumps) {
        ClockJump::AllBack => {
            (0..world.shape.nodes).for_each(|node| set_clock(world, node, -JUMP_MS))
        }
        ClockJump::LeaderForward => {
            if let Some((_, leader)) = leader(world) {
                set_clock(world, leader, JUMP_MS);
            }
        }
        ClockJump::None => {}
    }

    let client = world.clients.add(node);
    let mut number = 0;
    let limit = world.now + 10_000 * MS + 60 * world.shape.election_max;
    while !world.clients.acknowledged.contains(&number) {
        if let Some(process) = world.replicas[node].process.as_ref()
            && !world.clients.is_busy(client)
        {
            let handle = process.handle.clone();
            number = world.clients.take_lock(client, &handle, LOCK_MS);
            world.after_clients(Vec::new());
            world.wake(node);
        }
        world.run_until(world.now + MS);
        if world.violation.is_some() {
            return;
        }
        if world.now >= limit {
            return world.fail("liveness: the lock is not acknowledged".into());
        }
    }

    if Random::split(world.hash, Stream::TimeReset).percent(50) {
        check_reset(world, node);
    }

    // The slowest clock runs at two thirds of the true rate, and replicated time runs slower still
    // while it is ahead. We also allow for one leader change.
    let limit = world.now + 2 * LOCK_MS * MS + 10 * world.shape.election_max;
    while is_locked(world, node) {
        world.run_until(world.now + MS);
        if world.violation.is_some() {
            return;
        }
        if world.now >= limit {
            return world.fail(format!("T3: a lock of {LOCK_MS} ms does not expire"));
        }
    }
}

/// Whether replicated time is far ahead of the clocks of a majority that consists of healed
/// replicas. The leader hears from all of those, so rule T6 must set the time back to them.
fn is_ahead_of_majority(world: &World) -> bool {
    let (_, time_ms) = world.ledger.lock().newest_time_ms;
    world.budget().is_majority_of_all(|voter| {
        let node = index_of(voter.node);
        let wall_ms = world.replicas[node].clock(world.now, world.shape.rates[node]).wall_ms;
        world.core.contains(&node) && time_ms as i64 - wall_ms as i64 > LEAD_MS_MAX
    })
}

/// Resets replicated time once per election timeout, until `node` is no longer far ahead.
fn check_reset(world: &mut World, node: usize) {
    let limit = world.now + 10_000 * MS + 60 * world.shape.election_max;
    loop {
        reset_time(world);
        world.run_until(world.now + world.shape.election_max);
        let process = world.replicas[node].process.as_ref();
        let lead_ms = process.map_or(0, |process| process.node.status().time_skew_ms);
        if lead_ms <= LEAD_MS_MAX || world.violation.is_some() {
            return;
        }
        if world.now >= limit {
            // The lead that `node` reports is not proof. It may rest on an old reading of the clock
            // of a replica that is down.
            if is_ahead_of_majority(world) {
                world.fail(format!("T6: time is still {lead_ms} ms ahead after a reset"));
            }
            return;
        }
    }
}

fn is_locked(world: &World, node: usize) -> bool {
    let epoch = world.replicas[node].process.as_ref().map(|process| process.epoch);
    epoch.is_some_and(|epoch| world.ledger.lock().locked.contains(&epoch))
}
