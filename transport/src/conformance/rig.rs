//! The test rig for the scenarios. It polls a set of endpoints until a condition holds.

use super::Network;
use crate::{Channel, Event, PostError, RegionId, Transport};
use bytes::Bytes;
use quorate_consensus::{Incarnation, NodeId};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long to wait for a condition.
pub(super) const DEADLINE: Duration = Duration::from_secs(90);
pub(super) const A: NodeId = NodeId(1);
pub(super) const B: NodeId = NodeId(2);
/// The region for writes from A to B, and from B to A.
pub(super) const REGION: RegionId = RegionId(1);

pub(super) type Outcome = Result<(), String>;

/// An endpoint and its events so far.
pub(super) struct End {
    pub(super) transport: Box<dyn Transport>,
    pub(super) events: Vec<Event>,
    fallback: Arc<OnceLock<String>>,
}

impl Drop for End {
    fn drop(&mut self) {
        self.record_fallback();
    }
}

/// In order of their IDs.
pub(super) struct Rig {
    pub(super) ends: Vec<End>,
}

impl Rig {
    /// `count` connected endpoints, each with a region of `length` bytes that is granted to all
    /// others.
    pub(super) fn connected(
        network: &mut Network<'_>,
        count: u16,
        length: usize,
    ) -> Result<Self, String> {
        let mut ends = Vec::new();
        for mut transport in (network.build)(count) {
            let show = |error: crate::RegionError| error.to_string();
            transport.register(REGION, length).map_err(show)?;
            for peer in transport.peers() {
                transport.grant(REGION, peer).map_err(show)?;
            }
            ends.push(End {
                transport,
                events: Vec::new(),
                fallback: Arc::clone(&network.fallback),
            });
        }

        let mut rig = Self { ends };
        rig.until("all channels are up", |rig| {
            rig.ends.iter().all(|end| end.transport.peers().iter().all(|peer| end.up(*peer)))
        })?;

        Ok(rig)
    }

    pub(super) fn a(&mut self) -> &mut End {
        &mut self.ends[0]
    }

    pub(super) fn b(&mut self) -> &mut End {
        &mut self.ends[1]
    }

    pub(super) fn turn(&mut self) {
        for end in &mut self.ends {
            end.turn();
        }
    }

    pub(super) fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> Outcome {
        let deadline = Instant::now() + DEADLINE;
        while !done(self) {
            self.ends.iter().for_each(End::record_fallback);
            if let Some(fallback) = self.ends[0].fallback.get() {
                return Err(format!("{fallback}{}", self.link_errors()));
            }
            if Instant::now() > deadline {
                return Err(format!("timed out waiting until {what}"));
            }
            self.turn();
        }
        Ok(())
    }

    /// Lists the last error of every link, because often only one end learns why it fell back.
    fn link_errors(&self) -> String {
        let mut text = String::new();
        for (number, End { transport, .. }) in (1..).zip(&self.ends) {
            for peer in transport.peers() {
                let error = transport.status(peer).last_error;
                if !error.is_empty() {
                    text += &format!(". From replica {number} to {peer}: {error}");
                }
            }
        }
        text
    }

    /// Polls long enough for every operation in flight to take effect.
    pub(super) fn settle(&mut self) {
        let end = Instant::now() + Duration::from_millis(30);
        for turns in 0.. {
            if turns > 50 && Instant::now() > end {
                return;
            }
            self.turn();
        }
    }
}

impl End {
    fn record_fallback(&self) {
        for link in self.transport.peers().into_iter().map(|peer| self.transport.status(peer)) {
            if link.fallbacks > 0 || link.is_fallback() {
                let (wanted, reason) = (link.configured_transport, link.last_error);
                self.fallback.get_or_init(|| {
                    format!("the connection fell back from {wanted} to another transport: {reason}")
                });
            }
        }
    }

    pub(super) fn turn(&mut self) {
        self.transport.flush();
        self.transport.poll(&mut self.events);
    }

    pub(super) fn up(&self, peer: NodeId) -> bool {
        self.epoch(peer, Channel::Control).is_some() && self.epoch(peer, Channel::Data).is_some()
    }

    /// The incarnation of the channel, if it is up according to the events.
    pub(super) fn epoch(&self, peer: NodeId, channel: Channel) -> Option<Incarnation> {
        self.events.iter().rev().find_map(|event| match event {
            Event::LinkUp { peer: at, channel: on, incarnation }
                if *at == peer && *on == channel =>
            {
                Some(Some(*incarnation))
            }
            Event::LinkDown { peer: at, channel: on, .. } if *at == peer && *on == channel => {
                Some(None)
            }
            _ => None,
        })?
    }

    pub(super) fn downs(&self, peer: NodeId, channel: Channel) -> usize {
        let down = |event: &&Event| {
            matches!(event, Event::LinkDown { peer: at, channel: on, .. }
                if *at == peer && *on == channel)
        };
        self.events.iter().filter(down).count()
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = &Bytes> {
        self.events.iter().filter_map(|event| match event {
            Event::Control { message, .. } => Some(message),
            _ => None,
        })
    }

    /// The last completed write, at any level.
    pub(super) fn completed(&self) -> u64 {
        let completed = self.events.iter().rev().find_map(|event| match event {
            Event::Completed { through, .. } => Some(through.0),
            _ => None,
        });
        completed.unwrap_or(0)
    }

    pub(super) fn write(
        &mut self,
        peer: NodeId,
        offset: usize,
        bytes: Bytes,
    ) -> Result<u64, PostError> {
        self.transport.write(peer, REGION, offset, &[bytes]).map(|op| op.0)
    }

    pub(super) fn region(&self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.transport.copy_out(REGION, 0, &mut bytes);
        bytes
    }
}

/// Fails the scenario if `holds` is false.
pub(super) fn check(holds: bool, why: impl FnOnce() -> String) -> Outcome {
    if holds { Ok(()) } else { Err(why()) }
}

/// Bytes that depend on their offset and on `salt`.
pub(super) fn pattern(length: usize, salt: u64) -> Bytes {
    let byte = |at: usize| (at as u64).wrapping_mul(0x9e37_79b9).rotate_left(13) as u8 ^ salt as u8;
    (0..length).map(byte).collect::<Vec<u8>>().into()
}

pub(super) fn text(number: u64) -> Bytes {
    Bytes::from(number.to_le_bytes().to_vec())
}

pub(super) fn posted<T>(result: Result<T, PostError>) -> Result<T, String> {
    result.map_err(|error| error.to_string())
}

/// Resets the channels from the first end, and waits until both ends have rebuilt them.
pub(super) fn reset_and_rebuild(rig: &mut Rig) -> Outcome {
    let before: Vec<_> =
        [Channel::Control, Channel::Data].map(|channel| rig.ends[0].epoch(B, channel)).into();
    rig.a().transport.reset(B, "the test starts a new epoch");
    rig.until("both channels are rebuilt at both ends", |rig| {
        [Channel::Control, Channel::Data].iter().zip(&before).all(|(channel, before)| {
            let epochs = (rig.ends[0].epoch(B, *channel), rig.ends[1].epoch(A, *channel));
            epochs.0.is_some() && epochs.0 == epochs.1 && epochs.0 != *before
        })
    })
}
