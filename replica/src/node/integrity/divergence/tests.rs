use super::*;
use crate::state::state_digests::{Standing, StateSample};
use quorate_consensus::{Incarnation, Member};

const NOW: Nanos = Nanos(0);

fn judge(divergence: &mut Divergence, own: u16, count: u16, leader: Option<u16>, now: Nanos) {
    let (own, members, leader) = (NodeId(own), &voters(count), leader.map(NodeId));
    divergence.judge(Electorate { own, members, leader, is_reachable: &|_| true }, now);
}

/// Replicas whose digest of a slot is `digest(replica, slot)` apply 50 slots per interval, each
/// `lag` slots behind the one before it. Returns them after 20 intervals.
fn run(count: u16, lag: u64, digest: impl Fn(u16, u64) -> u64) -> Vec<Divergence> {
    resume((0..count).map(|_| Divergence::default()).collect(), 1..=20, lag, digest)
}

fn voters(count: u16) -> Configuration {
    let member = |node| Member { node: NodeId(node), incarnation: Incarnation(1) };
    Configuration::of_voters(1, (1..=count).map(member).collect())
}

fn resume(
    mut all: Vec<Divergence>,
    rounds: std::ops::RangeInclusive<u64>,
    lag: u64,
    digest: impl Fn(u16, u64) -> u64,
) -> Vec<Divergence> {
    let count = all.len() as u16;
    let members = voters(count);
    for round in rounds {
        let now = Nanos(round * SEND_INTERVAL.0);
        for node in 1..=count {
            let own = &mut all[usize::from(node) - 1];
            for slot in own.digests.newest().unwrap_or_default().slot.0 + 1
                ..=(round * 50).saturating_sub(lag * u64::from(node))
            {
                own.digests.push(Sample { slot: Slot(slot), digest: digest(node, slot) }, now);
            }
            let message = own.poll_message(NodeId(node), &members, now);
            judge(own, node, count, None, now);
            let Some(Message::Digest { slot, digest, confirmed_slot, confirmed_digest, .. }) =
                message
            else {
                continue;
            };
            let confirmed = Sample { slot: confirmed_slot, digest: confirmed_digest };
            for (other, peer) in (1..).zip(&mut all).filter(|(other, _)| *other != node) {
                peer.digests.on_samples(NodeId(node), Sample { slot, digest }, confirmed, now);
                judge(peer, other, count, None, now);
            }
        }
    }
    all
}

// Rules D1, D2.
#[test]
fn only_the_replica_that_differs_from_a_majority_has_diverged() {
    for (odd, lag) in [(1, 0), (1, 70), (2, 70), (3, 70)] {
        let all = run(3, lag, |node, slot| slot + u64::from(node == odd && slot > 100));
        for (node, digests) in (1..).zip(&all) {
            assert_eq!(digests.has_diverged(), node == odd, "{node} of {odd}, {lag}");
            assert!(node == odd || digests.unsettled(Nanos::MAX).is_none());
        }
    }
}

#[test]
fn a_majority_that_has_changed_its_state_overrules_the_earlier_one() {
    let mut all = run(3, 0, |_, slot| slot);
    all[1..].fill_with(Divergence::default);
    let all = resume(all, 21..=30, 0, |node, slot| slot + u64::from(node > 1));
    let diverged: Vec<_> = all.iter().map(|digests| digests.has_diverged()).collect();
    assert_eq!(diverged, [true, false, false]);
}

/// Replicas 1 and 2 outvote replica 3. Then replica 2 gets a new disk, and agrees with 3 from
/// then on (rule D2).
#[test]
fn diverged_replica_confirms_nothing() {
    let mut all = run(3, 0, |node, slot| slot + u64::from(node == 3));
    all[1] = Divergence::default();
    let digest = |node, slot| slot + u64::from(node > 1);
    let mut all = resume(all, 21..=25, 0, digest);
    assert!(all[0].has_diverged());

    let Some(Message::Digest { confirmed_slot, .. }) = all[0].message() else { panic!() };
    assert_eq!(confirmed_slot, Slot::ZERO);
    all = resume(all, 26..=30, 0, digest);
    assert!(all[1..].iter().all(|digests| !digests.has_diverged()));
}

// Rule D2.
#[test]
fn lagging_replica_drops_withdrawn_confirmation() {
    let mut digests = Digests::default();
    let theirs = Sample { slot: Slot(1), digest: 1 };
    digests.on_samples(NodeId(2), theirs, theirs, Nanos(0));
    digests.on_samples(NodeId(2), theirs, Sample::default(), Nanos(0));

    digests.push(Sample { slot: Slot(1), digest: 2 }, Nanos(0));
    assert_eq!(digests.take_outvoted(), None);
}

/// Which replicas yield to `leader` at `now`.
fn yielding(all: &mut [Divergence], leader: u16, now: Nanos) -> Vec<bool> {
    let count = all.len() as u16;
    (1..).zip(&mut *all).for_each(|(node, it)| judge(it, node, count, Some(leader), now));
    all.iter().map(|it| matches!(it.agreement, Agreement::Yielded(_))).collect()
}

// Rule D6.
#[test]
fn only_the_leaders_state_is_served() {
    for (states, leader) in [(&[1, 2][..], 2), (&[1, 2, 3], 1), (&[1, 1, 2, 2, 3], 4)] {
        let state = |node: u16| states[usize::from(node) - 1];
        let count = states.len() as u16;
        let mut all = run(count, 7, |node, slot| if slot > 100 { state(node) } else { 0 });
        let expected: Vec<_> = states.iter().map(|other| *other != state(leader)).collect();
        // No majority can form any more, so nobody waits for one.
        assert_eq!(yielding(&mut all, leader, Nanos(0)), expected, "{states:?}");
    }
}

/// The third voter is down at first, and then agrees with the follower (rule D6).
#[test]
fn late_majority_overrules_the_leader() {
    let digest = |node, slot| slot + u64::from(node == 1);
    let mut all = [Divergence::default(), Divergence::default()];
    for (own, peer) in [(1, 2), (2, 1)] {
        let sample = |node| Sample { slot: Slot(1), digest: digest(node, 1) };
        let digests = &mut all[usize::from(own) - 1].digests;
        digests.push(sample(own), Nanos(0));
        digests.on_samples(NodeId(peer), sample(peer), Sample::default(), Nanos(0));
    }
    let mut all: Vec<_> = all.into_iter().chain([Divergence::default()]).collect();
    assert_eq!(yielding(&mut all, 1, Nanos(0)), [false; 3]);
    assert_eq!(yielding(&mut all, 1, SETTLE_TIMEOUT), [false, true, false]);

    let mut all = resume(all, 11..=20, 0, digest);
    assert_eq!(yielding(&mut all, 1, Nanos::MAX), [false; 3]);
    assert!(all[0].has_diverged());
}

// Rule D2.
#[test]
fn without_a_majority_a_difference_is_reported_and_no_replica_has_diverged() {
    for count in [2, 3] {
        for digests in
            run(count, 7, |node, slot| slot * u64::from(if slot > 100 { node } else { 1 }))
        {
            assert!(digests.is_trusted());
            assert!(digests.unsettled(Nanos::MAX).is_some());
        }
    }
}

fn sample(slot: u64, format: u32, digest: u64) -> StateSample {
    StateSample { slot: Slot(slot), format, digest }
}

/// Gives the states' samples to replica 1, whose replies all others agree with.
fn receive(divergence: &mut Divergence, own: StateSample, peers: &[(StateSample, Standing)]) {
    let replies = Sample { slot: Slot(100), digest: 1 };
    divergence.digests.on_state_replaced(replies);
    divergence.states.on_begun(own.slot);
    divergence.states.on_computed(own, NOW);
    for (node, (sample, standing)) in (2..).zip(peers) {
        divergence.digests.on_samples(NodeId(node), replies, replies, NOW);
        divergence.states.on_sample(NodeId(node), *sample, *standing, NOW);
    }
}

/// Judges replica 1 in a cluster with one voter per sample, which replica 2 leads.
fn compare_at(divergence: &mut Divergence, samples: &[StateSample], now: Nanos) {
    let peers: Vec<_> = samples[1..].iter().map(|it| (*it, Standing::Trusted)).collect();
    receive(divergence, samples[0], &peers);
    judge(divergence, 1, samples.len() as u16, Some(2), now);
    divergence.poll_message(NodeId(1), &voters(3), divergence.sent_at + SEND_INTERVAL);
}

fn compare(divergence: &mut Divergence, samples: &[StateSample]) {
    compare_at(divergence, samples, NOW);
}

// Rule D4.
#[test]
fn only_comparable_states_outvote() {
    let (own, other) = (sample(9, 1, 1), sample(9, 1, 2));
    for (peers, is_diverged, is_unsettled) in [
        (&[other, other][..], true, true),
        (&[own, other], false, false),
        (&[other, sample(9, 1, 3)], false, true),
        (&[other], false, true),
        (&[sample(8, 1, 2); 2], false, false),
        (&[sample(9, 2, 2); 2], false, false),
    ] {
        let mut divergence = Divergence::default();
        compare(&mut divergence, &[&[own], peers].concat());
        assert_eq!(divergence.has_diverged(), is_diverged, "{peers:?}");
        assert_eq!(divergence.unsettled(Nanos::MAX).is_some(), is_unsettled, "{peers:?}");
    }
}

// Rule D4.
#[test]
fn suspect_requests_comparisons_until_its_verdict() {
    let mut divergence = Divergence::default();
    divergence.resume(Agreement::Diverged(Slot(5)), true);
    compare(&mut divergence, &[StateSample::default(); 3]);
    assert!(divergence.has_diverged() && divergence.is_comparison_due(SETTLE_TIMEOUT));
    divergence.states.on_requested(NOW);
    assert!(!divergence.is_comparison_due(SETTLE_TIMEOUT));
    assert!(divergence.is_comparison_due(Nanos::from_millis(10_000)));

    compare(&mut divergence, &[sample(9, 1, 1), sample(9, 1, 2), sample(9, 1, 2)]);
    assert!(divergence.has_diverged() && divergence.is_idle());
    compare(&mut divergence, &[sample(12, 1, 3); 3]);
    assert!(divergence.is_trusted() && divergence.is_idle());
}

// Rule D4.
#[test]
fn diverged_replicas_outvote_nobody() {
    use Standing::{Doubted, Trusted};

    let (own, other, old) = (sample(9, 1, 1), sample(9, 1, 2), sample(5, 1, 7));
    for (was_diverged, peers, is_third_up, is_diverged) in [
        (false, [(other, Trusted), (other, Doubted)], true, false),
        (true, [(own, Trusted), (other, Trusted)], true, true),
        (true, [(own, Trusted), (old, Trusted)], true, true),
        (true, [(own, Trusted), (old, Trusted)], false, false),
        (true, [(own, Doubted), (other, Doubted)], true, false),
    ] {
        let mut divergence = Divergence::default();
        if was_diverged {
            divergence.resume(Agreement::Diverged(Slot(5)), true);
        }
        receive(&mut divergence, own, &peers);
        let (members, is_reachable) = (&voters(3), &|node: NodeId| node.0 == 2 || is_third_up);
        divergence.judge(Electorate { own: NodeId(1), members, leader: None, is_reachable }, NOW);
        assert_eq!(divergence.has_diverged(), is_diverged, "{peers:?}");
    }
}

/// The third voter is down, and comparisons follow each other quickly (rule D6).
#[test]
fn new_samples_do_not_postpone_yielding() {
    let mut divergence = Divergence::default();
    let mut yields = |slot, third| {
        let now = Nanos(slot * SETTLE_TIMEOUT.0 / 2);
        compare_at(&mut divergence, &[sample(slot, 1, 1), sample(slot, 1, 2), third], now);
        !divergence.is_trusted()
    };
    assert_eq!([1, 2, 3].map(|slot| yields(slot, StateSample::default())), [false, false, true]);
    assert!(!yields(4, sample(4, 1, 1)), "a majority agrees with this replica");
}

#[test]
fn only_a_peers_checkpoint_completes_a_rebuild() {
    let sample = Sample { slot: Slot(9), digest: 1 };
    let mut divergence = Divergence::default();
    assert_eq!(divergence.begin_rebuild(true), Err(Reason::NotDiverged));
    assert!(!divergence.on_checkpoint_received(), "it only catches up");

    divergence.resume(Agreement::Diverged(Slot(9)), false);
    assert_eq!(divergence.begin_rebuild(false), Err(Reason::NoCheckpoints));
    assert_eq!(divergence.begin_rebuild(true), Ok(()));
    divergence.on_state_replaced(sample);
    judge(&mut divergence, 1, 1, None, NOW);
    assert!(divergence.is_rebuilding(), "that was its own checkpoint");

    assert!(divergence.on_checkpoint_received());
    divergence.on_state_replaced(sample);
    assert!(divergence.is_trusted());
}

/// Compares undeclared states with these digests, and replaces ours if that is the verdict.
fn is_replaced(divergence: &mut Divergence, slot: u64, digests: [u64; 3]) -> bool {
    compare_at(divergence, &digests.map(|it| sample(slot, UNDECLARED_FORMAT, it)), Nanos::MAX);
    assert!(!divergence.has_ended_service() && divergence.unsettled(Nanos::MAX).is_none());
    let is_replaced = divergence.on_checkpoint_received();
    if is_replaced {
        divergence.on_state_replaced(Sample { slot: Slot(slot), digest: 1 });
    }
    is_replaced
}

// Rule D7.
#[test]
fn each_real_fault_is_repaired() {
    let mut divergence = Divergence::default();
    for slot in [1, 3] {
        assert!(is_replaced(&mut divergence, slot, [1, 2, 2]));
        assert!(!is_replaced(&mut divergence, slot + 1, [2, 2, 2]));
        assert_eq!(divergence.encoding(), Encoding::Stable);
    }
}

// Rule D7.
#[test]
fn unstable_encoding_ends_comparisons() {
    let mut divergence = Divergence::default();
    assert!(is_replaced(&mut divergence, 1, [1, 2, 2]));
    assert!(!is_replaced(&mut divergence, 2, [1, 2, 2]));
    assert_eq!(divergence.encoding(), Encoding::Unstable);

    let mut divergence = Divergence::default();
    assert!(!is_replaced(&mut divergence, 1, [1, 2, 3]));
    assert_eq!(divergence.encoding(), Encoding::Unstable);
}
