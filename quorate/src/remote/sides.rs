//! [`Sides`], a client's connections for what must not wait behind its requests.
//!
//! A renewal that is late goes through them, and so does the question of who leads. There is at
//! most one to each replica, and only while the main connection is slow or down.

use super::calls::IN_FLIGHT_MAX;
use super::renewals::Attempt;
use bytes::BytesMut;
use quorate_consensus::{Nanos, NodeId};
use std::collections::BTreeMap;

/// A connection is closed after this long without an answer, whether it is unused or broken.
const SILENCE_MAX: Nanos = Nanos::from_millis(10_000);
/// An address is not tried again for this long after a failure.
const RETRY_AFTER: Nanos = Nanos::from_millis(100);

/// What a message is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Errand {
    Renewal(Attempt),
    Ping,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Wanted,
    Connecting,
    Open(NodeId),
    Closed,
}

#[derive(Debug)]
pub(super) struct Side {
    pub(super) phase: Phase,
    /// When it was wanted, last answered, or closed.
    pub(super) active_at: Nanos,
    pub(super) unsent: BytesMut,
    /// By message ID.
    pub(super) errands: BTreeMap<u64, Errand>,
}

impl Side {
    fn new(phase: Phase, now: Nanos) -> Self {
        Self { phase, active_at: now, unsent: BytesMut::new(), errands: BTreeMap::new() }
    }

    pub(super) fn closes_at(&self) -> Option<Nanos> {
        // The replica would read no further renewals from a full connection.
        let patience = if self.errands.len() < IN_FLIGHT_MAX { SILENCE_MAX } else { Nanos(0) };
        matches!(self.phase, Phase::Open(_)).then(|| self.active_at + patience)
    }
}

/// By address.
#[derive(Debug, Default)]
pub(super) struct Sides(BTreeMap<String, Side>);

impl Sides {
    pub(super) fn get(&mut self, address: &str) -> Option<&mut Side> {
        self.0.get_mut(address)
    }

    /// The connection to `address`, which is opened if necessary. `None` if it has just failed.
    pub(super) fn want(&mut self, address: &str, now: Nanos) -> Option<&mut Side> {
        self.0.retain(|_, side| side.phase != Phase::Closed || now < side.active_at + RETRY_AFTER);
        let side = self.0.entry(address.into()).or_insert_with(|| Side::new(Phase::Wanted, now));
        (side.phase != Phase::Closed).then_some(side)
    }

    /// Returns an address to connect to.
    #[inline]
    pub(super) fn poll_dial(&mut self) -> Option<String> {
        let (address, side) = self.0.iter_mut().find(|(_, side)| side.phase == Phase::Wanted)?;
        side.phase = Phase::Connecting;
        Some(address.clone())
    }

    pub(super) fn on_closed(&mut self, address: &str, now: Nanos) {
        self.0.insert(address.into(), Side::new(Phase::Closed, now));
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Nanos> {
        if self.0.is_empty() { None } else { self.0.values().filter_map(Side::closes_at).min() }
    }
}
