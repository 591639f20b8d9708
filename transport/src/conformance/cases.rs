//! The scenarios.

use super::Network;
use super::rig::{A, B, Outcome, REGION, Rig, check, pattern, posted, reset_and_rebuild, text};
use super::{epochs, streams};
use crate::{Channel, Event, PeerError, PostError, RegionError, RegionId};
use bytes::Bytes;
use quorate_consensus::NodeId;
use std::time::Instant;

pub(super) type Scenario = fn(&mut Network<'_>) -> Outcome;

pub(super) const ALL: &[(&str, Scenario)] = &[
    ("messages arrive complete and in order", messages_in_order),
    ("messages: an empty message and an 8 MiB message both arrive", messages_of_extreme_sizes),
    ("writes take effect in the order in which they were posted", writes_in_order),
    ("writes: pieces are joined without a gap", pieces_are_joined),
    ("writes: 8 MiB in one piece", large_write),
    ("writes: three replicas write to each other concurrently", three_at_once),
    ("completions are cumulative and never early", completions_are_honest),
    (
        "both ends agree on the incarnation, and a rebuilt channel gets a new one",
        incarnations_agree,
    ),
    ("operations from before a reset do not take effect after it", nothing_old_after_reset),
    ("half-open: when one end resets, the other notices", half_open),
    ("a single flush sends all posted operations", flushed_once),
    ("posting fails if the channel is down or the peer is unknown", down_and_unknown),
    ("backpressure: the queue is bounded, reports Full, and loses nothing", back_pressure),
    ("an oversized operation is refused, not queued", too_large),
    ("a write without a grant fails the channel and changes nothing", no_grant),
    ("a write beyond the region fails the channel and changes nothing", out_of_range),
    ("regions: duplicate and missing regions are reported", regions),
    ("fence: no byte changes after revoke, under a stream of writes", streams::fence),
    ("fence: every acknowledged write is visible", streams::fence_keeps_promises),
    (
        "ring: records arrive complete and in order across wraparounds and resets",
        streams::ring_under_resets,
    ),
    ("row: the newest row arrives, and is never followed by an older one", streams::rows),
    ("park: woken by data and by the waker", streams::park),
];

/// Scenarios for transports that add and remove peers.
pub(super) const CHANGING_PEERS: &[(&str, Scenario)] = &[(
    "peers: a removed peer is disconnected, and gets a new epoch when it is added again",
    peers_come_and_go,
)];

/// Scenarios for grants that are limited to one epoch.
pub(super) const FOR_EPOCH: &[(&str, Scenario)] = &[
    (
        "for epoch: a grant ends with its epoch, and writes wait for the next one",
        epochs::ends_with_its_epoch,
    ),
    (
        "for epoch: no byte changes after its end, under a stream of writes",
        epochs::no_byte_after_its_epoch,
    ),
    ("for epoch: acknowledged writes are visible at its end", epochs::end_keeps_promises),
    ("for epoch: a grant admits no writes from another epoch", epochs::nothing_of_another_epoch),
    (
        "for epoch: a revoked grant can only be renewed in a new epoch",
        epochs::fenced_until_another_epoch,
    ),
    ("for epoch: a fence lets no byte change, under a stream of writes", epochs::fence),
    ("for epoch: a grant replaces a lasting grant", epochs::replaces_a_lasting_grant),
];

fn number(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(u64::MAX, u64::from_le_bytes)
}

/// Posts until it succeeds. Polls all endpoints in between.
fn insist<T>(
    rig: &mut Rig,
    mut post: impl FnMut(&mut Rig) -> Result<T, PostError>,
) -> Result<T, String> {
    let deadline = Instant::now() + super::rig::DEADLINE;
    loop {
        match post(rig) {
            Err(PostError::Full(_)) if Instant::now() < deadline => rig.turn(),
            other => return posted(other),
        }
    }
}

fn messages_in_order(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    for i in 0..5000u64 {
        insist(&mut rig, |rig| rig.a().transport.send(B, text(i)))?;
        insist(&mut rig, |rig| rig.b().transport.send(A, text(i + 1_000_000)))?;
        if i % 100 == 0 {
            rig.turn();
        }
    }

    rig.until("all messages arrived", |rig| {
        rig.ends.iter().all(|end| end.messages().count() == 5000)
    })?;

    for (end, from) in [(&rig.ends[1], 0), (&rig.ends[0], 1_000_000)] {
        let order = end.messages().map(|message| number(message)).eq(from..from + 5000);
        check(order, || "messages were reordered or corrupted".into())?;
    }

    Ok(())
}

fn messages_of_extreme_sizes(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let sent = [Bytes::new(), pattern(8 << 20, 3), Bytes::from_static(b"x"), Bytes::new()];
    for message in &sent {
        insist(&mut rig, |rig| rig.a().transport.send(B, message.clone()))?;
    }
    rig.until("all messages arrived", |rig| rig.ends[1].messages().count() == sent.len())?;
    check(rig.b().messages().eq(&sent), || "a message was corrupted".into())
}

fn writes_in_order(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 1024)?;
    // The words are written from first to last. At any moment each is at least as high as the next.
    for round in 1..500u64 {
        for word in 0..128 {
            insist(&mut rig, |rig| rig.a().write(B, word * 8, text(round)))?;
        }
        rig.turn();

        // They are read from last to first: a device continues to write meanwhile.
        let mut words: Vec<u64> =
            (0..128).rev().map(|word| rig.ends[1].transport.load(REGION, word * 8)).collect();
        words.reverse();
        check(words.is_sorted_by(|a, b| a >= b), || {
            format!("writes became visible out of order: {words:?}")
        })?;
    }
    rig.until("the last write arrived", |rig| rig.ends[1].transport.load(REGION, 1016) == 499)
}

fn pieces_are_joined(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 1 << 20)?;
    let whole = pattern(300_000, 5);
    let cuts = [0, 0, 1, 9, 64, 64, 5000, 170_000, 299_999, 300_000];
    let pieces: Vec<Bytes> = cuts.windows(2).map(|cut| whole.slice(cut[0]..cut[1])).collect();
    posted(rig.a().transport.write(B, REGION, 77, &pieces))?;
    posted(rig.a().transport.write(B, REGION, 400_000, &[]))?;
    posted(rig.a().transport.write(B, REGION, 500_000, &pieces[..4]))?;
    rig.until("all three writes completed", |rig| rig.ends[0].completed() == 3)?;
    rig.settle();
    let region = rig.b().region(1 << 20);
    check(region[77..300_077] == whole, || {
        "the pieces of a write did not arrive as one contiguous range".into()
    })?;
    check(region[..77].iter().all(|byte| *byte == 0), || {
        "a write changed bytes before its offset".into()
    })?;
    check(region[500_000..500_064] == whole[..64], || {
        "a later write did not arrive at its offset".into()
    })
}

fn large_write(network: &mut Network<'_>) -> Outcome {
    const LENGTH: usize = 8 << 20;
    let mut rig = Rig::connected(network, 2, LENGTH)?;
    for salt in 0..3 {
        let bytes = pattern(LENGTH, salt);
        let op = insist(&mut rig, |rig| rig.a().write(B, 0, bytes.clone()))?;
        rig.until("the write completed and is visible", |rig| {
            rig.ends[0].completed() >= op && rig.ends[1].region(LENGTH) == bytes
        })?;
    }
    Ok(())
}

fn three_at_once(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 3, 4096)?;
    for round in 1..=300u64 {
        for from in 0..3 {
            for peer in rig.ends[from].transport.peers() {
                // Each writer has its own range in the regions of its peers.
                insist(&mut rig, |rig| rig.ends[from].write(peer, from * 64, text(round)))?;
                insist(&mut rig, |rig| rig.ends[from].transport.send(peer, text(round)))?;
            }
        }
        if round % 7 == 0 {
            rig.turn();
        }
    }

    rig.until("every replica has received all of the others' writes", |rig| {
        (0..3).all(|at| {
            let others = (0..3).filter(|from| *from != at);
            let end = &rig.ends[at];
            end.messages().count() == 600
                && others.clone().all(|from| end.transport.load(REGION, from * 64) == 300)
        })
    })
}

fn completions_are_honest(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 8192)?;
    let mut last = 0;
    for i in 1..=1000u64 {
        last = insist(&mut rig, |rig| rig.a().write(B, (i % 1024) as usize * 8, text(i)))?;
        check(last == i, || {
            format!(
                "write {i} was given the operation number {last}; writes must be numbered \
                 consecutively"
            )
        })?;
        rig.a().turn();
        let told = rig.a().events.iter().filter_map(|event| match event {
            Event::Completed { through, level, .. } if *level > crate::Level::Accepted => {
                Some(through.0)
            }
            _ => None,
        });
        let visible = told.max().unwrap_or(0);
        if visible > 0 {
            let word = rig.b().transport.load(REGION, (visible % 1024) as usize * 8);
            check(word == visible, || {
                format!("write {visible} was reported as complete, but its data is not visible")
            })?;
        }
        if i % 3 == 0 {
            rig.b().turn();
        }
    }

    rig.until("the last write completed", |rig| rig.ends[0].completed() == last)?;
    let mut told = Vec::new();
    for event in &rig.a().events {
        if let Event::Completed { through, level: crate::Level::Visible, .. } = event {
            told.push(*through);
        }
    }

    check(told.is_sorted(), || "completions were reported out of order".into())
}

fn incarnations_agree(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let mut seen = Vec::new();
    for _ in 0..4 {
        for channel in [Channel::Control, Channel::Data] {
            let epochs = (rig.ends[0].epoch(B, channel), rig.ends[1].epoch(A, channel));
            check(epochs.0.is_some() && epochs.0 == epochs.1, || {
                format!("{channel:?}: {epochs:?}")
            })?;
            check(!seen.contains(&epochs.0), || {
                "a rebuilt channel reused an earlier incarnation".into()
            })?;
            seen.push(epochs.0);
        }
        reset_and_rebuild(&mut rig)?;
    }
    Ok(())
}

fn nothing_old_after_reset(network: &mut Network<'_>) -> Outcome {
    const LENGTH: usize = 1 << 20;
    let mut rig = Rig::connected(network, 2, LENGTH)?;
    for epoch in 0..10u64 {
        // These are still in flight when the channel closes, and too large to have arrived
        // completely.
        for _ in 0..40 {
            let under_way = Bytes::from(vec![0xee; LENGTH]);
            posted(rig.a().write(B, 0, under_way))?;
            posted(rig.a().transport.send(B, text(epoch)))?;
        }
        rig.a().transport.flush();
        rig.b().transport.poll(&mut Vec::new());
        rig.b().events.clear();
        reset_and_rebuild_from_events(&mut rig)?;
        let fresh = Bytes::from(vec![epoch as u8; LENGTH]);
        let op = insist(&mut rig, |rig| rig.a().write(B, 0, fresh.clone()))?;
        check(op == 1, || {
            format!(
                "operation numbers must restart at 1 in a new epoch, but the first write got {op}"
            )
        })?;
        rig.until("the new write completed", |rig| rig.ends[1].region(LENGTH) == fresh)?;
        rig.settle();
        check(rig.b().region(LENGTH) == fresh, || {
            "a write from the old epoch took effect in the new one".into()
        })?;
    }

    Ok(())
}

/// Like [`reset_and_rebuild`], but also checks that no message from the old epoch arrives in the
/// new one.
fn reset_and_rebuild_from_events(rig: &mut Rig) -> Outcome {
    let old = rig.ends[0].epoch(B, Channel::Control);
    rig.a().transport.reset(B, "the test starts a new epoch");
    rig.until("both channels are rebuilt at both ends", |rig| {
        [Channel::Control, Channel::Data].iter().all(|channel| {
            let epochs = (rig.ends[0].epoch(B, *channel), rig.ends[1].epoch(A, *channel));
            epochs.0.is_some() && epochs.0 == epochs.1
        }) && rig.ends[0].epoch(B, Channel::Control) != old
    })?;
    let events = &rig.ends[1].events;
    let up = events
        .iter()
        .rposition(|event| matches!(event, Event::LinkUp { channel: Channel::Control, .. }));
    let late = events[up.unwrap_or(0)..].iter().any(|event| matches!(event, Event::Control { .. }));
    check(!late, || "a message from the old epoch arrived in the new one".into())
}

fn half_open(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;

    // Each end in turn, so that both the connecting and the listening end are tested.
    for (from, other, at) in [(0, 1, B), (1, 0, A)] {
        let downs = rig.ends[other].downs(rig.ends[from].transport.local(), Channel::Data);
        rig.ends[from].transport.reset(at, "the test closes one end of the link");
        for _ in 0..5 {
            // The other end has not polled, and still sees the link as up.
            let me = rig.ends[from].transport.local();
            let believed = rig.ends[other].transport.send(me, text(1));
            check(believed.is_ok(), || {
                "the link was reported as down before the transport was polled".into()
            })?;
        }
        let me = rig.ends[from].transport.local();
        rig.until("the other end detected the failure, and the link was rebuilt", |rig| {
            rig.ends[other].downs(me, Channel::Data) > downs
                && rig.ends[from].up(at)
                && rig.ends[other].up(me)
                && rig.ends[from].epoch(at, Channel::Data)
                    == rig.ends[other].epoch(me, Channel::Data)
        })?;
    }

    let op = posted(rig.a().write(B, 0, text(9)))?;
    rig.until("the rebuilt link works", |rig| rig.ends[0].completed() >= op)
}

/// Whether the transport can add peers.
pub(super) fn adds_peers(network: &mut Network<'_>) -> Result<bool, String> {
    let mut rig = Rig::connected(network, 2, 64)?;
    Ok(!matches!(rig.a().transport.add_peer(NodeId(77), ""), Err(PeerError::Fixed(_))))
}

fn peers_come_and_go(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let own = rig.a().transport.add_peer(A, "");
    check(matches!(own, Err(PeerError::Unusable(..))), || {
        "the transport accepted its own replica as a peer".into()
    })?;
    for round in 0..3 {
        let before = rig.ends[1].epoch(A, Channel::Data);
        let downs = rig.ends[1].downs(A, Channel::Data);
        posted(rig.a().transport.send(B, text(round)))?;
        rig.a().transport.remove_peer(B);
        let refused = rig.a().transport.send(B, text(round));
        check(refused == Err(PostError::Unknown(B)), || {
            format!(
                "posting to a removed peer should fail with `Unknown`, but returned {refused:?}"
            )
        })?;
        check(!rig.a().transport.peers().contains(&B), || {
            "a removed peer is still in the list of peers".into()
        })?;
        rig.until("the other end detected the failure", |rig| {
            rig.ends[1].downs(A, Channel::Data) > downs
        })?;
        rig.settle();
        rig.a().events.clear();
        rig.settle();
        let told = rig.a().events.len();
        check(told == 0, || format!("the transport reported {told} events for a removed peer"))?;
        check(rig.ends[1].epoch(A, Channel::Data).is_none(), || {
            "the link to a removed peer is still up".into()
        })?;
        let again = rig.a().transport.add_peer(B, "");
        check(again.is_ok(), || format!("the peer cannot be added again: {again:?}"))?;
        rig.until("the channels are up again", |rig| rig.ends[0].up(B) && rig.ends[1].up(A))?;
        let after = rig.ends[1].epoch(A, Channel::Data);
        check(after != before, || "the link to a re-added peer reused the old epoch".into())?;
        let op = posted(rig.a().write(B, 0, text(100 + round)))?;
        rig.until("the new link works", |rig| {
            rig.ends[0].completed() >= op && rig.ends[1].region(8) == text(100 + round)
        })?;
    }

    posted(rig.a().transport.revoke(REGION, B).map_err(|_| PostError::Unknown(B)))?;
    let freed = rig.a().transport.unregister(REGION);
    check(freed.is_ok(), || format!("the region cannot be unregistered: {freed:?}"))?;
    let again = rig.a().transport.register(REGION, 128);
    check(again.is_ok(), || format!("the region cannot be registered again: {again:?}"))
}

fn flushed_once(network: &mut Network<'_>) -> Outcome {
    const LENGTH: usize = 1 << 20;
    let mut rig = Rig::connected(network, 2, LENGTH)?;
    let message = pattern(LENGTH, 1);
    for _ in 0..24 {
        posted(rig.a().transport.send(B, message.clone()))?;
        posted(rig.a().write(B, 0, message.clone()))?;
    }

    rig.a().transport.flush();
    let deadline = Instant::now() + super::rig::DEADLINE;
    while rig.b().messages().count() < 24 || rig.a().completed() < 24 {
        check(Instant::now() < deadline, || {
            "a single flush did not send all posted operations".into()
        })?;
        for end in &mut rig.ends {
            end.transport.poll(&mut end.events);
        }
    }

    Ok(())
}

fn down_and_unknown(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let unknown = NodeId(999);
    let errors = (rig.a().write(unknown, 0, text(1)), rig.a().transport.send(unknown, text(1)));
    check(errors == (Err(PostError::Unknown(unknown)), Err(PostError::Unknown(unknown))), || {
        format!("operations on an unknown peer should fail with `Unknown`, but returned {errors:?}")
    })?;
    rig.a().transport.reset(B, "the test closes the channels");
    rig.a().turn();
    if rig.a().epoch(B, Channel::Data).is_none() {
        let refused = rig.a().write(B, 0, text(1));
        check(refused == Err(PostError::Down(B)), || {
            format!(
                "posting to a channel that is down should fail with `Down`, but returned \
                 {refused:?}"
            )
        })?;
        check(!rig.a().transport.status(B).data_up, || {
            "the link status still shows a closed channel as up".into()
        })?;
    }
    rig.until("the channels are rebuilt", |rig| rig.ends[0].up(B) && rig.ends[1].up(A))
}

fn back_pressure(network: &mut Network<'_>) -> Outcome {
    const LENGTH: usize = 1 << 20;
    let mut rig = Rig::connected(network, 2, LENGTH)?;

    // The other end does not poll.
    let message = pattern(LENGTH, 1);
    let mut messages = 0usize;
    let mut writes = 0u64;
    for channel in [Channel::Control, Channel::Data] {
        let mut full = false;
        for _ in 0..2000 {
            let result = match channel {
                Channel::Control => {
                    rig.a().transport.send(B, message.clone()).map(|()| messages += 1)
                }
                Channel::Data => rig.a().write(B, 0, message.clone()).map(|op| writes = op),
            };
            rig.a().transport.flush();
            match result {
                Ok(()) => {}
                Err(PostError::Full(_)) => {
                    full = true;
                    break;
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        check(full, || {
            format!(
                "the {channel:?} channel accepted 2000 MiB while nobody was reading; it should \
                 have reported `Full`"
            )
        })?;
    }

    let queued = rig.a().transport.status(B).queued_bytes;
    check(queued > 0, || {
        "the link status shows no queued bytes although the queue is full".into()
    })?;
    rig.until("all accepted operations arrived", |rig| {
        rig.ends[1].messages().count() == messages && rig.ends[0].completed() == writes
    })?;

    check(rig.b().messages().all(|got| *got == message), || "a message was corrupted".into())?;
    let queued = rig.a().transport.status(B).queued_bytes;
    check(queued == 0, || {
        format!("the link status shows {queued} queued bytes although the queue is idle")
    })
}

fn too_large(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let huge = Bytes::from(vec![0; crate::codec::MESSAGE_BYTES_MAX + 1]);
    let refused = rig.a().transport.send(B, huge);
    check(matches!(refused, Err(PostError::TooLarge { .. })), || format!("{refused:?}"))?;
    posted(rig.a().transport.send(B, text(1)))?;
    rig.until("the next operation arrived", |rig| rig.ends[1].messages().count() == 1)
}

fn no_grant(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let revoked = rig.b().transport.revoke(REGION, A);
    check(revoked.is_ok(), || format!("{revoked:?}"))?;
    refused_write(&mut rig, 0)?;
    // Once renewed, the grant outlasts the channel.
    let granted = rig.b().transport.grant(REGION, A);
    check(granted.is_ok(), || format!("{granted:?}"))?;
    reset_and_rebuild(&mut rig)?;
    let op = posted(rig.a().write(B, 0, text(7)))?;
    rig.until("a granted write works again", |rig| {
        rig.ends[0].completed() >= op && rig.ends[1].transport.load(REGION, 0) == 7
    })
}

fn out_of_range(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    for offset in [57, 64, 1 << 40, usize::MAX - 3] {
        refused_write(&mut rig, offset)?;
        rig.until("the channel is rebuilt", |rig| rig.ends[0].up(B) && rig.ends[1].up(A))?;
    }
    Ok(())
}

fn refused_write(rig: &mut Rig, offset: usize) -> Outcome {
    let before = rig.b().region(64);
    let downs = (rig.ends[0].downs(B, Channel::Data), rig.ends[1].downs(A, Channel::Data));
    posted(rig.a().write(B, offset, Bytes::from_static(&[0xee; 8])))?;
    rig.until("the data channel failed at both ends", |rig| {
        rig.ends[0].downs(B, Channel::Data) > downs.0
            && rig.ends[1].downs(A, Channel::Data) > downs.1
    })?;
    check(rig.b().region(64) == before, || {
        format!("a write at offset {offset} should have been refused, but it changed the region")
    })
}

fn regions(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let twice = rig.a().transport.register(REGION, 64);
    check(twice == Err(RegionError::Exists(REGION)), || format!("{twice:?}"))?;
    let missing = RegionId(77);
    let results = (rig.a().transport.grant(missing, B), rig.a().transport.revoke(missing, B));
    let expected = Err(RegionError::Missing(missing));
    check(results == (expected.clone(), expected), || format!("{results:?}"))?;
    let absurd = rig.a().transport.register(missing, usize::MAX);
    check(matches!(absurd, Err(RegionError::Refused(..))), || format!("{absurd:?}"))
}
