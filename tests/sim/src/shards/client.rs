//! A shard's client, which writes and reads a single key through any host.
//!
//! The ledger already orders all writes, so checking linearizability needs no search. We only check
//! that each request's slot is at least as high as the slot of every request that completed before
//! it was sent.

use super::{HOSTS, Shard, World};
use crate::machine::{Action, Command, Ledger, decode_answer};
use quorate_consensus::Slot;
use quorate_replica::{Consistency, Failure, Handle, Pending};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

const KEY: u8 = 0;
/// Limit of the requests in flight for one shard.
const IN_FLIGHT_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Client {
    in_flight: Vec<Request>,
    /// Newest slot that a reply has reflected.
    newest_slot: u64,
    /// Number of writes sent. They are numbered from 1.
    writes: u32,
    rejected: Vec<u32>,
    /// By host: whether it has acknowledged a write of the liveness phase.
    is_live: [bool; HOSTS],
    /// Number of replies that were checked.
    pub(super) checked: u64,
}

struct Request {
    pending: Pending,
    /// Number of the write; `None` for a read.
    write: Option<u32>,
    /// [`Client::newest_slot`] when the request was sent.
    slot_min: u64,
    /// The host, for a write of the liveness phase.
    probes: Option<usize>,
}

impl Client {
    fn write(&mut self, handle: &Handle, value: Vec<u8>, probes: Option<usize>) {
        self.writes += 1;
        let command = Command { number: self.writes, key: KEY, action: Action::Set(value) };
        let pending = handle.propose(&command.encode());
        let write = Some(self.writes);
        self.in_flight.push(Request { pending, write, slot_min: self.newest_slot, probes });
    }

    fn read(&mut self, handle: &Handle) {
        let pending = handle.query(&[KEY], Consistency::Linearizable);
        let slot_min = self.newest_slot;
        self.in_flight.push(Request { pending, write: None, slot_min, probes: None });
    }

    /// Checks the outcomes that have arrived.
    fn poll(&mut self, ledger: &Ledger) -> Result<(), String> {
        let mut context = Context::from_waker(Waker::noop());
        for mut request in std::mem::take(&mut self.in_flight) {
            match Pin::new(&mut request.pending).poll(&mut context) {
                Poll::Pending => self.in_flight.push(request),
                Poll::Ready(Ok(reply)) => self.check_reply(&request, &reply, ledger)?,
                Poll::Ready(Err(Failure::Rejected(_))) => self.rejected.extend(request.write),
                Poll::Ready(Err(_)) => {}
            }
        }
        Ok(())
    }

    fn check_reply(
        &mut self,
        request: &Request,
        reply: &[u8],
        ledger: &Ledger,
    ) -> Result<(), String> {
        let slot = match request.write {
            Some(number) => {
                *ledger.applied.get(&number).ok_or("I13: an acknowledged write was not applied")?
            }
            None => {
                let (slot, value) = decode_answer(reply).ok_or("a malformed answer")?;
                if value != ledger.value_at(KEY, slot) {
                    return Err(format!(
                        "linearizability: a read returned the wrong value for slot {slot}"
                    ));
                }
                slot
            }
        };
        if slot < request.slot_min {
            return Err(format!("linearizability: slot {slot} after slot {}", request.slot_min));
        }

        self.newest_slot = self.newest_slot.max(slot);
        self.checked += 1;
        if let Some(host) = request.probes {
            self.is_live[host] = true;
        }
        Ok(())
    }

    /// Turns to the shard that replaces a deleted one, and has its writes up to the slot `kept`.
    pub(super) fn begin_again(&mut self, deleted: &Ledger, kept: Slot) -> Result<(), String> {
        self.poll(deleted)?;
        self.newest_slot = kept.0;
        self.check_the_end(deleted)
    }

    pub(super) fn check_the_end(&self, ledger: &Ledger) -> Result<(), String> {
        if !self.in_flight.is_empty() {
            return Err("liveness: a request has no outcome".into());
        }
        match self.rejected.iter().find(|number| ledger.applied.contains_key(number)) {
            Some(number) => Err(format!("I13: the rejected write {number} was applied")),
            None => Ok(()),
        }
    }
}

impl World {
    /// Checks the outcomes that have arrived. A request that is sent afterwards must reflect them.
    pub(super) fn poll_clients(&mut self) -> Result<(), String> {
        for (shard, Shard { client, ledger, .. }) in self.shards.iter_mut().enumerate() {
            client.poll(&ledger.lock()).map_err(|what| format!("{what} (shard {shard})"))?;
        }
        Ok(())
    }

    /// Sends a random request, to one shard or to all.
    pub(super) fn request(&mut self) {
        let host = self.random.below(HOSTS as u64) as usize;
        let one = self.random_shard();
        let shards = if self.random.percent(5) { 0..self.shards.len() } else { one..one + 1 };
        for shard in shards {
            // No other command of any shard has this value.
            let value = self.next_serial().to_le_bytes().repeat(self.random.pick(&[1, 1, 20]));
            let client = &mut self.shards[shard].client;
            let Some(handle) = self.hosts[host].handle(shard) else { continue };
            if client.in_flight.len() >= IN_FLIGHT_MAX {
                continue;
            }
            if self.random.chance(self.shape.read_chance) {
                client.read(handle);
            } else {
                client.write(handle, value, None);
            }
        }
        self.wake(host);
    }

    /// Returns whether `host` has acknowledged a write of the liveness phase. Otherwise sends one,
    /// once all earlier requests have their outcomes.
    pub(super) fn probe(&mut self, host: usize, shard: usize) -> bool {
        let client = &mut self.shards[shard].client;
        if client.is_live[host] {
            return true;
        }
        if client.in_flight.is_empty()
            && let Some(handle) = self.hosts[host].handle(shard)
        {
            client.write(handle, vec![host as u8], Some(host));
            self.wake(host);
        }
        false
    }
}
