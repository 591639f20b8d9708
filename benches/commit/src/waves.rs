//! Full batches of empty commands, whose instructions `.ci/instructions` counts.
//!
//! The caller and all three replicas take turns on one thread, so that every wave becomes exactly
//! one batch. The script tells the stages apart by the names of the functions below.

use crate::Nothing;
use anyhow::{Context as _, Result, bail};
use quorate::{Handle, Pending};
use quorate_consensus::Nanos;
use quorate_rig::{Driven, Start, Turns, members};
use quorate_support::network::MemoryNetwork;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// Proposes `commands` commands and collects their replies, `waves` times.
///
/// # Errors
/// Fails if a command does.
pub fn run_waves(commands: usize, waves: usize) -> Result<()> {
    let network = MemoryNetwork::new(1);
    let nodes = members().into_iter().map(|node| Start::of(node).node_in(&network, Nothing));
    let mut cluster = Driven::new(nodes, Nanos::MILLISECOND);
    cluster.within(5_000, "a leader", |cluster| cluster.leader().is_some());
    cluster.turns(100);
    let leader = cluster.leader().context("the leader has stepped down")?;
    let handle = cluster.node(leader).handle();

    // No timer fires from here on.
    cluster.step = Nanos(100);
    let mut pending = Vec::with_capacity(commands);
    for _ in 0..waves {
        propose_wave(&handle, commands, &mut pending);
        while !pending.is_empty() {
            run_leader(&mut cluster, leader);
            run_followers(&mut cluster, leader);
            collect_replies(&mut pending)?;
        }
    }
    Ok(())
}

#[inline(never)]
fn propose_wave(handle: &Handle, commands: usize, pending: &mut Vec<Pending>) {
    pending.extend((0..commands).map(|_| handle.propose(b"")));
}

#[inline(never)]
fn run_leader(cluster: &mut Driven, leader: usize) {
    cluster.pause_only(&[(leader + 1) % 3, (leader + 2) % 3]);
    cluster.turn();
    cluster.pause_only(&[]);
}

#[inline(never)]
fn run_followers(cluster: &mut Driven, leader: usize) {
    cluster.pause_only(&[leader]);
    cluster.turn();
    cluster.pause_only(&[]);
}

#[inline(never)]
fn collect_replies(pending: &mut Vec<Pending>) -> Result<()> {
    let mut context = Context::from_waker(Waker::noop());
    let mut answered = 0;
    for reply in pending.iter_mut() {
        match Pin::new(reply).poll(&mut context) {
            Poll::Ready(Ok(_)) => answered += 1,
            Poll::Ready(Err(failure)) => bail!(failure),
            Poll::Pending => break,
        }
    }
    pending.drain(..answered);
    Ok(())
}
