//! Scenarios for grants that are limited to one epoch of a channel. They are skipped, and reported
//! as such, if the transport answers [`RegionError::Lasting`].

use super::Network;
use super::rig::{A, B, DEADLINE, End, Outcome, REGION, Rig, check, pattern, posted, text};
use super::streams::{FENCED_BYTES, promised_in_first_epoch, turn_for, under_a_stream};
use crate::{Channel, Event, RegionError, RegionId};
use bytes::Bytes;
use std::time::{Duration, Instant};

/// The region that is only granted for one epoch.
const EPOCH: RegionId = RegionId(0x77);

/// Whether the transport supports such grants.
pub(super) fn offered(network: &mut Network<'_>) -> Result<bool, String> {
    let mut rig = Rig::connected(network, 2, 64)?;
    let registered = rig.b().transport.register(EPOCH, 64);
    registered.map_err(|error| error.to_string())?;
    match rig.b().transport.grant_for_epoch(EPOCH, A) {
        Ok(()) => Ok(true),
        Err(RegionError::Lasting(..)) => Ok(false),
        Err(error) => Err(error.to_string()),
    }
}

/// Two ends. The second one has granted `EPOCH` to the first one for this epoch.
fn granted(network: &mut Network<'_>, length: usize) -> Result<Rig, String> {
    let mut rig = Rig::connected(network, 2, 64)?;
    let registered = rig.b().transport.register(EPOCH, length);
    registered.map_err(|error| error.to_string())?;
    grant(&mut rig)?;
    Ok(rig)
}

fn grant(rig: &mut Rig) -> Outcome {
    let granted = rig.b().transport.grant_for_epoch(EPOCH, A);
    granted.map_err(|error| format!("cannot grant the region for one epoch: {error}"))
}

fn write(rig: &mut Rig, offset: usize, bytes: Bytes) -> Result<u64, String> {
    posted(rig.a().transport.write(B, EPOCH, offset, &[bytes]).map(|op| op.0))
}

fn memory(end: &End, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    end.transport.copy_out(EPOCH, 0, &mut bytes);
    bytes
}

/// The last completed write in the current epoch of the channel.
fn completed(end: &End) -> u64 {
    let events = end.events.iter().rev();
    let epoch =
        events.take_while(|event| !matches!(event, Event::LinkUp { channel: Channel::Data, .. }));
    let told = epoch.filter_map(|event| match event {
        Event::Completed { through, .. } => Some(through.0),
        _ => None,
    });
    told.max().unwrap_or(0)
}

/// Ends the current epoch from one end, and waits for the next one.
fn next_epoch(rig: &mut Rig, by: usize) -> Outcome {
    let before = rig.ends[0].epoch(B, Channel::Data);
    let other = if by == 0 { B } else { A };
    rig.ends[by].transport.reset(other, "the test starts a new epoch");
    rig.until("both channels are rebuilt at both ends", |rig| {
        let epochs = (rig.ends[0].epoch(B, Channel::Data), rig.ends[1].epoch(A, Channel::Data));
        epochs.0.is_some() && epochs.0 == epochs.1 && epochs.0 != before && rig.ends[0].up(B)
    })
}

/// A grant ends with its epoch. A later write waits for the next grant.
pub(super) fn ends_with_its_epoch(network: &mut Network<'_>) -> Outcome {
    let mut rig = granted(network, 64)?;
    for round in 1..=4u64 {
        let op = write(&mut rig, 0, text(round))?;
        rig.until("a granted write completed and is visible", |rig| {
            completed(&rig.ends[0]) >= op && rig.ends[1].transport.load(EPOCH, 0) == round
        })?;
        next_epoch(&mut rig, (round % 2) as usize)?;
        let op = write(&mut rig, 8, text(round))?;
        let downs = rig.ends[0].downs(B, Channel::Data);
        rig.settle();
        let word = rig.ends[1].transport.load(EPOCH, 8);
        check(word == round - 1, || {
            "a write took effect in an epoch for which there was no grant".into()
        })?;
        check(completed(&rig.ends[0]) < op, || {
            "a write was reported as complete although there was no grant".into()
        })?;
        let kept = rig.ends[0].downs(B, Channel::Data) == downs;
        check(kept, || {
            "a write that was posted before its grant made the channel fail; it should have \
                 waited"
                .into()
        })?;
        grant(&mut rig)?;
        rig.until("the write that waited completed and is visible", |rig| {
            completed(&rig.ends[0]) >= op && rig.ends[1].transport.load(EPOCH, 8) == round
        })?;
    }

    Ok(())
}

/// Ends an epoch at the reader, during a series of writes. Returns the contents of the region.
fn end_epoch(reader: &mut End) -> Result<Vec<u8>, String> {
    let downs = reader.downs(A, Channel::Data);
    reader.transport.reset(A, "the test starts a new epoch");
    let deadline = Instant::now() + DEADLINE;
    while reader.downs(A, Channel::Data) == downs {
        check(Instant::now() < deadline, || {
            "the transport never reported the end of the epoch".into()
        })?;
        reader.turn();
    }
    Ok(memory(reader, FENCED_BYTES))
}

/// TC4: no byte changes after an epoch has ended, even if the writer keeps writing in the next one.
///
/// The writer may notice that its writes are failing before it learns that the epoch has ended. It
/// then falls back to a transport with lasting grants, where the region may be granted
/// automatically (see [`crate::Transport::grant_for_epoch`]). Such a round proves nothing, so we
/// repeat it.
pub(super) fn no_byte_after_its_epoch(network: &mut Network<'_>) -> Outcome {
    const ROUNDS: u32 = 5;
    const ATTEMPTS_MAX: u32 = 50;

    let mut rounds = 0;
    for _ in 0..ATTEMPTS_MAX {
        let rig = granted(network, FENCED_BYTES)?;
        under_a_stream(rig, EPOCH, |reader| {
            let transport = reader.transport.status(A).transport;
            let left = end_epoch(reader)?;
            for _ in 0..20 {
                turn_for(reader, 20, Duration::from_millis(1));
                let is_up = reader.epoch(A, Channel::Data).is_some();
                if is_up && reader.transport.status(A).transport != transport {
                    return Ok(());
                }
                let now = memory(reader, FENCED_BYTES);
                check(now == left, || {
                    "the region changed after the epoch had ended (violates TC4)".into()
                })?;
            }

            rounds += 1;
            Ok(())
        })?;
        if rounds == ROUNDS {
            return Ok(());
        }
    }
    Err(format!(
        "only {rounds} of {ATTEMPTS_MAX} new epochs stayed on the same transport; the others \
             fell back"
    ))
}

/// TC4: at the end of an epoch all acknowledged writes are visible.
pub(super) fn end_keeps_promises(network: &mut Network<'_>) -> Outcome {
    let rig = granted(network, FENCED_BYTES)?;
    let mut left = Vec::new();
    let (writer, _, sent) = under_a_stream(rig, EPOCH, |reader| {
        left = end_epoch(reader)?;
        turn_for(reader, 50, Duration::from_millis(5));
        Ok(())
    })?;

    let promised = promised_in_first_epoch(&writer)?;
    for (op, counter) in sent.into_iter().filter(|(op, _)| *op <= promised) {
        let at = (counter % 512) as usize * 8;
        let word = left[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
        check(word >= counter, || {
            format!(
                "all writes up to {promised} were acknowledged, but write {op} (to counter \
                     {counter}) is not visible: found {word} (violates TC4)"
            )
        })?;
    }

    Ok(())
}

/// A grant for one epoch admits no write of another epoch. There are no writes in the later epoch.
pub(super) fn nothing_of_another_epoch(network: &mut Network<'_>) -> Outcome {
    const LENGTH: usize = 1 << 20;
    let mut rig = granted(network, LENGTH)?;
    for epoch in 0..8u8 {
        let bytes = pattern(LENGTH, u64::from(epoch) + 1);
        for _ in 0..20 {
            write(&mut rig, 0, bytes.clone())?;
        }
        rig.a().transport.flush();
        for _ in 0..u32::from(epoch % 4) {
            rig.b().turn();
        }
        next_epoch(&mut rig, usize::from(epoch % 2))?;
        grant(&mut rig)?;
        let left = memory(&rig.ends[1], LENGTH);
        rig.settle();
        let now = memory(&rig.ends[1], LENGTH);
        check(now == left, || "a write from an earlier epoch took effect in a later one".into())?;
    }

    Ok(())
}

/// Revoking works as for lasting grants, and the grant can only be renewed in another epoch.
///
/// The writer may see its last write time out instead of being rejected, and then falls back to a
/// transport with lasting grants for a while. The next round waits until it has switched back.
pub(super) fn fenced_until_another_epoch(network: &mut Network<'_>) -> Outcome {
    let mut rig = granted(network, 64)?;
    let transport = rig.ends[1].transport.status(A).transport;
    for round in 1..=3u64 {
        let op = write(&mut rig, 0, text(round))?;
        rig.until("a granted write completed", |rig| completed(&rig.ends[0]) >= op)?;
        let revoked = rig.b().transport.revoke(EPOCH, A);
        check(revoked.is_ok(), || format!("{revoked:?}"))?;
        let word = rig.ends[1].transport.load(EPOCH, 0);
        check(word == round, || {
            format!("write {round} was acknowledged, but the region contains {word} (violates TC4)")
        })?;
        let again = rig.b().transport.grant_for_epoch(EPOCH, A);
        check(again == Err(RegionError::Fenced(EPOCH, A)), || format!("renewed: {again:?}"))?;
        let downs = rig.ends[0].downs(B, Channel::Data);
        write(&mut rig, 0, text(round + 100))?;
        rig.until("a write after the fence failed the channel", |rig| {
            rig.ends[0].downs(B, Channel::Data) > downs
        })?;
        rig.until("the channels are rebuilt on the same transport", |rig| {
            let epochs = (rig.ends[0].epoch(B, Channel::Data), rig.ends[1].epoch(A, Channel::Data));
            let has_returned = rig.ends[1].transport.status(A).transport == transport;
            rig.ends[0].up(B) && rig.ends[1].up(A) && epochs.0 == epochs.1 && has_returned
        })?;
        let word = rig.ends[1].transport.load(EPOCH, 0);
        check(word == round, || {
            format!("write {word} took effect after the fence (violates TC4)")
        })?;
        grant(&mut rig)?;
    }

    Ok(())
}

/// The same scenario as for lasting grants.
pub(super) fn fence(network: &mut Network<'_>) -> Outcome {
    for _ in 0..5 {
        let rig = granted(network, FENCED_BYTES)?;
        under_a_stream(rig, EPOCH, |reader| {
            let revoked = reader.transport.revoke(EPOCH, A);
            check(revoked.is_ok(), || format!("{revoked:?}"))?;
            let fenced = memory(reader, FENCED_BYTES);
            for _ in 0..20 {
                turn_for(reader, 20, Duration::from_millis(1));
                let now = memory(reader, FENCED_BYTES);
                check(now == fenced, || "bytes changed after the fence".into())?;
            }

            Ok(())
        })?;
    }
    Ok(())
}

/// A lasting grant can be replaced by one for an epoch, and vice versa.
pub(super) fn replaces_a_lasting_grant(network: &mut Network<'_>) -> Outcome {
    let mut rig = Rig::connected(network, 2, 64)?;
    let granted = rig.b().transport.grant_for_epoch(REGION, A);
    check(granted.is_ok(), || format!("{granted:?}"))?;

    // A write with the lasting grant fails the channel, until the peer has received the new grant.
    rig.settle();
    let op = posted(rig.a().write(B, 0, text(1)))?;
    rig.until("the write completed", |rig| completed(&rig.ends[0]) >= op)?;
    next_epoch(&mut rig, 0)?;
    let op = posted(rig.a().write(B, 0, text(2)))?;
    rig.settle();
    let word = rig.ends[1].transport.load(REGION, 0);
    check(word == 1, || {
        "the lasting grant is still valid although a grant for one epoch replaced it".into()
    })?;
    let lasting = rig.b().transport.grant(REGION, A);
    check(lasting.is_ok(), || format!("{lasting:?}"))?;
    rig.until("the write that waited completed", |rig| completed(&rig.ends[0]) >= op)?;
    next_epoch(&mut rig, 1)?;
    let op = posted(rig.a().write(B, 0, text(3)))?;
    rig.until("the lasting grant works in a later epoch", |rig| {
        completed(&rig.ends[0]) >= op && rig.ends[1].transport.load(REGION, 0) == 3
    })
}
