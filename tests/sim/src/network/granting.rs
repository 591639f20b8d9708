//! Models write access to memory regions: permanent grants, grants for one epoch of a data channel,
//! and fences. An epoch lasts until the channel reconnects.
//!
//! A grant for one epoch (`Transport::grant_for_epoch`) follows this contract:
//!
//! - It expires with the epoch. By then, every write whose completion has been or will be reported
//!   is visible.
//! - It never admits a write from another epoch.
//! - Once revoked, it cannot be renewed in the same epoch.
//! - Writes that arrive before the grant wait for it.

use super::{Net, Write, id};
use quorate_transport::region::WriteRefused;
use quorate_transport::{Event, RegionError, RegionId};

/// State of a grant for one epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Valid in this epoch.
    Granted(u64),
    /// Revoked in the current epoch. A permanent grant also enters this state when it is revoked.
    Fenced,
    /// Expired with its epoch.
    Ended,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ForEpoch {
    from: usize,
    region: RegionId,
    state: State,
}

/// Admission of an arriving write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Gate {
    /// The write becomes visible.
    Open,
    /// The write waits for a grant.
    Waits,
    /// The write was fenced off or is out of range, and the channel fails.
    Refused,
}

impl Net {
    fn for_epoch(&self, to: usize, from: usize, region: RegionId) -> Option<State> {
        let mut entries = self.endpoints[to].for_epoch.iter();
        let entry = entries.find(|entry| entry.from == from && entry.region == region);
        entry.map(|entry| entry.state)
    }

    fn set_for_epoch(&mut self, to: usize, from: usize, region: RegionId, state: Option<State>) {
        let entries = &mut self.endpoints[to].for_epoch;
        entries.retain(|entry| entry.from != from || entry.region != region);
        entries.extend(state.map(|state| ForEpoch { from, region, state }));
    }

    /// Admission of the write at the front of its channel.
    pub(super) fn gate(&mut self, from: usize, to: usize, write: &Write) -> Gate {
        let Write { region, offset, bytes } = write;
        let state = self.for_epoch(to, from, *region);
        let epoch = self.channel(from, to, 1).epoch;
        let checked =
            self.endpoints[to].regions.check(id(from), *region, *offset as u64, bytes.len());
        match (state, checked) {
            (Some(State::Granted(granted)), _) if granted != epoch => Gate::Waits,
            (Some(State::Fenced), _) | (_, Err(WriteRefused::OutOfRange { .. })) => Gate::Refused,
            (_, Err(WriteRefused::NotGranted(_))) => Gate::Waits,
            _ => Gate::Open,
        }
    }

    /// Whether the current grants admit a late write of connection epoch `epoch`.
    pub(super) fn admits_late(&self, from: usize, to: usize, region: RegionId, epoch: u64) -> bool {
        match self.for_epoch(to, from, region) {
            Some(State::Granted(granted)) => granted == epoch,
            Some(_) => false,
            None => true,
        }
    }

    /// See `Transport::grant`.
    pub(crate) fn grant(
        &mut self,
        node: usize,
        peer: usize,
        region: RegionId,
    ) -> Result<(), RegionError> {
        self.endpoints[node].regions.grant(region, id(peer))?;
        if self.for_epoch(node, peer, region).is_some() {
            self.set_for_epoch(node, peer, region, None);
            self.pump(peer, node, 1);
        }
        Ok(())
    }

    /// See `Transport::grant_for_epoch`.
    pub(crate) fn grant_for_epoch(
        &mut self,
        node: usize,
        peer: usize,
        region: RegionId,
    ) -> Result<(), RegionError> {
        let epoch = self.channel(node, peer, 1).believed[usize::from(node > peer)];
        match self.for_epoch(node, peer, region) {
            Some(State::Granted(granted)) if Some(granted) == epoch => return Ok(()),
            Some(State::Fenced) => return Err(RegionError::Fenced(region, id(peer))),
            _ => {}
        }

        if self.random.chance(self.shape.grant_refusal_chance) {
            return Err(RegionError::Lasting(region, id(peer)));
        }

        let torn = self.revoke_now(node, peer, region)?;
        if torn {
            self.fail(node, peer, 1);
        }
        if epoch.is_some() {
            self.endpoints[node].regions.grant(region, id(peer))?;
        }

        let state = epoch.map_or(State::Ended, State::Granted);
        self.set_for_epoch(node, peer, region, Some(state));
        self.pump(peer, node, 1);
        Ok(())
    }

    /// See `Transport::revoke`.
    pub(crate) fn revoke(
        &mut self,
        node: usize,
        peer: usize,
        region: RegionId,
    ) -> Result<(), RegionError> {
        if let Some(State::Granted(_)) = self.for_epoch(node, peer, region) {
            self.fences += 1;
        }
        let torn = self.revoke_now(node, peer, region)?;
        self.set_for_epoch(node, peer, region, Some(State::Fenced));
        if torn {
            // The writes in flight did not succeed, so the channel fails.
            self.fail(node, peer, 1);
        }
        Ok(())
    }

    /// Revokes a grant. Writes whose completion was reported become visible first; others may
    /// remain partly visible. Returns whether a write was interrupted.
    fn revoke_now(
        &mut self,
        node: usize,
        peer: usize,
        region: RegionId,
    ) -> Result<bool, RegionError> {
        let mut torn = false;
        let direction = &mut self.channel(node, peer, 1).directions[usize::from(peer > node)];
        if let Some(landing) = &direction.landing
            && landing.write.region == region
        {
            if landing.reported {
                self.finish_landing(peer, node);
            } else {
                direction.landing = None;
                torn = true;
            }
        }
        self.endpoints[node].regions.revoke(region, id(peer))?;
        Ok(torn)
    }

    /// Completes the writes that were reported to the writer, before the reader detects the end of
    /// the epoch.
    pub(super) fn finish_reported(&mut self, from: usize, to: usize) {
        let landing = &self.channel(from, to, 1).directions[usize::from(from > to)].landing;
        let promised = landing.as_ref().filter(|landing| landing.reported);
        if let Some(region) = promised.map(|landing| landing.write.region)
            && matches!(self.for_epoch(to, from, region), Some(State::Granted(_)))
        {
            self.finish_landing(from, to);
        }
    }

    /// Whether `to`'s NIC has acknowledged a write from `from` but not yet placed all of it in
    /// memory.
    pub(crate) fn has_unplaced_write(&mut self, from: usize, to: usize) -> bool {
        let landing = &self.channel(from, to, 1).directions[usize::from(from > to)].landing;
        landing.as_ref().is_some_and(|landing| landing.reported)
    }

    /// Resets `node`'s NIC. Writes that it has not placed in memory are lost, and its data channels
    /// fail.
    pub(crate) fn reset_nic(&mut self, node: usize) {
        self.endpoints[node].nic_resets += 1;
        for peer in (0..self.nodes()).filter(|peer| *peer != node) {
            let arriving = &mut self.channel(peer, node, 1).directions[usize::from(peer > node)];
            arriving.landing = None;
            arriving.queue.clear();
            arriving.bytes = 0;
            self.fail(peer, node, 1);
        }
    }

    /// See `Transport::device_resets`.
    pub(crate) fn nic_resets(&self, node: usize) -> u64 {
        self.endpoints[node].nic_resets
    }

    /// Whether a reset may have closed one of `node`'s rings without `node` having processed that
    /// yet.
    pub(crate) fn may_overlook_reset(&mut self, node: usize) -> bool {
        let is_down = |event: &Event| matches!(event, Event::LinkDown { .. });
        let endpoint = &self.endpoints[node];
        let has_event = endpoint.inbox.iter().any(is_down);
        let grants = endpoint.for_epoch.clone();
        let has_ended_grant = grants.iter().any(|grant| {
            matches!(grant.state, State::Granted(epoch)
                if epoch != self.channel(node, grant.from, 1).epoch)
        });
        self.nic_resets(node) > 0 && (has_event || has_ended_grant)
    }

    /// Ends the grants of `node` to `peer` when the epoch of their data channel ends.
    pub(super) fn end_for_epoch(&mut self, node: usize, peer: usize) {
        for at in 0..self.endpoints[node].for_epoch.len() {
            let ForEpoch { from, region, state } = self.endpoints[node].for_epoch[at];
            if from != peer {
                continue;
            }
            if let State::Granted(_) = state {
                let _ = self.endpoints[node].regions.revoke(region, id(peer));
            }
            self.endpoints[node].for_epoch[at].state = State::Ended;
        }
    }

    /// Removes the grants of `node` to `peer`.
    pub(super) fn forget_for_epoch(&mut self, node: usize, peer: usize) {
        let entries = std::mem::take(&mut self.endpoints[node].for_epoch);
        let (gone, kept): (Vec<ForEpoch>, Vec<ForEpoch>) =
            entries.into_iter().partition(|entry| entry.from == peer);
        for entry in gone {
            let _ = self.endpoints[node].regions.revoke(entry.region, id(peer));
        }
        self.endpoints[node].for_epoch = kept;
    }
}
