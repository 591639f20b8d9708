//! The end of a run in which a quorum of disks lost durable data.
//!
//! All faults end except the damage to the disks. If fewer replicas than a quorum can vote, the
//! cluster must decide nothing, each replica that cannot vote must report a reason, and each client
//! must get an answer within its timeout. If a quorum can still vote, the cluster may continue.

use crate::medium::Survival;
use crate::run::{heal_replica, leader};
use crate::shape::MS;
use crate::world::World;

/// Time for a previous leader to finish after the faults end.
const GRACE_NANOS: u64 = 2_000 * MS;

/// Ends the faults of network and processes, and checks the remaining cluster.
pub(crate) fn settle(world: &mut World) {
    let nodes = world.shape.nodes;
    world.core = (0..nodes).collect();
    world.clients_active = false;
    world.with_net(|net| net.calm());
    world.buggify.stop();

    for a in 0..nodes {
        for b in a + 1..nodes {
            world.with_net(|net| net.heal(a, b));
        }
    }

    for node in 0..nodes {
        world.replicas[node].recovery_crashes = None;
        heal_replica(world, node);
    }

    world.run_until(world.now + GRACE_NANOS + 10 * world.shape.election_max);
    if world.violation.is_some() {
        return;
    }

    let votes =
        |node: &usize| world.replicas[*node].subject().is_some_and(|subject| subject.core.votes());
    let voters = (0..nodes).filter(votes).count();
    if voters >= world.shape.quorum() {
        return;
    }

    world.stalled = true;
    let committed = world.checks.committed;
    let askers: Vec<usize> = (0..nodes).map(|node| world.clients.add(node)).collect();
    for &asker in &askers {
        let node = world.clients.all[asker].node;
        let Some(process) = &world.replicas[node].process else { continue };
        let handle = process.handle.clone();
        world.clients.write_fresh(asker, &handle);
        world.wake(node);
    }

    world.run_until(world.now + world.shape.request_timeout * 2 + GRACE_NANOS);
    if world.violation.is_some() {
        return;
    }

    if let Some((ballot, node)) = leader(world) {
        return world.fail(format!("disaster: replica {} leads under {ballot}", node + 1));
    }
    if world.checks.committed != committed {
        return world.fail(format!("disaster: slot {} was decided", world.checks.committed));
    }

    for node in 0..nodes {
        let replica = &world.replicas[node];
        // A replica that refuses to start has reported its reason.
        let Some(process) = &replica.process else { continue };
        let silent = process.node.status().problem.is_none();
        if silent && !replica.subject().is_some_and(|subject| subject.core.votes()) {
            return world.fail(format!("disaster: replica {} reports no reason", node + 1));
        }
    }
    for &asker in &askers {
        let node = world.clients.all[asker].node;
        if world.clients.is_busy(asker) && world.replicas[node].process.is_some() {
            return world
                .fail(format!("disaster: a request at replica {} has no answer", node + 1));
        }
    }

    // All requests are complete. Stop the processes before the final checks.
    for node in 0..nodes {
        world.crash(node, Survival::Everything);
    }
}
