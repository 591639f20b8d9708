//! One RDMA connection: it carries a data channel for one connection epoch.
//!
//! Writes are queued until [`Link::pump`] posts them in one chain, which costs one doorbell. Small
//! writes are posted inline. Large ones are copied into registered memory, once for all peers. Only
//! the last request of a chain is signaled; its completion covers all requests before it.

use crate::chain::{Batch, Kind, Planned, Planner};
use crate::pulse::Pulse;
use crate::regions::Grant;
use crate::send_queue::SendQueue;
use crate::staging::Staging;
use crate::wakeup::{PROBE_IMMEDIATE, WakeUps};
use crate::{Statistics, mailbox};
use bytes::Bytes;
use quorate_ffi::verbs::{
    Completion, CompletionQueue, MemoryRegion, Poster, QueuePair, Remote, Source, Status,
    VerbsError,
};
use quorate_transport::{OpNumber, RegionId};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum number of requests in flight on one connection. Some devices permit fewer.
pub const SEND_DEPTH: u32 = 256;
/// Requests of a chain that are reserved for control messages.
const CONTROL_REQUESTS: usize = 2;
/// Interval between reads of the peer's pulse on an idle connection.
const PULSE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum length of a request.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Posting fails with this error number when the send queue is full.
const ENOMEM: i32 = 12;

/// A request in flight.
#[derive(Debug)]
struct Posted {
    id: u64,
    /// The queued write that it completes.
    number: Option<u64>,
    bytes: usize,
    /// Number of staging chunks that it reads, from the front of [`Link::chunks`].
    chunks: usize,
    kind: Kind,
    at: Instant,
}

/// A write to this region waits for a grant.
#[derive(Clone, Copy, Debug)]
struct MissingGrant {
    region: RegionId,
    requested: bool,
}

/// The cause of the end of a connection epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    pub(crate) cause: Cause,
}

/// What has failed. This decides how the next epoch starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// The network or a device does not respond. The next epoch uses TCP.
    Unreachable,
    /// A request failed. The next epoch uses TCP if this happens early several times in a row.
    Request,
    /// The peer's device has rejected a write, perhaps because the peer has revoked a grant. The
    /// next epoch uses TCP if this happens early many times in a row.
    Rejected,
    /// The peer, but not its device. The next epoch uses RDMA.
    Peer,
}

impl Failure {
    fn unreachable(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), cause: Cause::Unreachable }
    }
}

/// Resources shared by all connections of a transport.
pub(crate) struct Shared<'a> {
    pub(crate) staging: &'a mut Staging,
    pub(crate) statistics: &'a mut Statistics,
    /// A request without a completion for this long ends the epoch.
    pub(crate) stall_timeout: Duration,
    /// A recent reading of the clock, for timeouts.
    pub(crate) now: Instant,
}

/// Buffers that are reused by every call.
#[derive(Debug)]
struct Buffers {
    poster: Poster,
    planned: Vec<Planned>,
    sources: Vec<Source>,
    completions: Vec<Completion>,
}

/// How far the writes of a link have come.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// ID of the last request posted.
    last_id: u64,
    /// Number of the last write queued.
    last_number: u64,
    /// The last write that completed, and the last one that was reported as completed.
    completed: u64,
    reported: u64,
}

/// An established RDMA connection.
#[derive(Debug)]
pub(crate) struct Link {
    pair: QueuePair,
    queue: CompletionQueue,
    mailbox: MemoryRegion,
    /// Port of the local device.
    pub(crate) port: u8,
    peer_mailbox: Remote,
    request_bytes_max: usize,
    grants: Vec<Grant>,
    missing_grant: Option<MissingGrant>,

    sends: SendQueue,
    in_flight: VecDeque<Posted>,
    bytes_in_flight: usize,
    /// Staging chunks used by the requests in flight, in their order.
    chunks: VecDeque<usize>,

    buffers: Buffers,
    progress: Progress,

    wakeups: WakeUps,
    pulse: Pulse,
    /// Something happened that must end `park`.
    ends_park: bool,
    /// A write was rejected because the queue was full.
    rejected_write: bool,
    /// Time of the last post.
    idle_since: Instant,
    pub(crate) established: Instant,
}

/// The parts of a connection whose probe has succeeded.
#[derive(Debug)]
pub(crate) struct Parts {
    pub(crate) pair: QueuePair,
    pub(crate) queue: CompletionQueue,
    pub(crate) mailbox: MemoryRegion,
    pub(crate) port: u8,
    pub(crate) peer_mailbox: Remote,
    pub(crate) grants: Vec<Grant>,
    pub(crate) message_bytes: usize,
    pub(crate) now: Instant,
}

impl Link {
    pub(crate) fn new(parts: Parts) -> Self {
        let Parts { pair, queue, mailbox, port, peer_mailbox, grants, message_bytes, now } = parts;
        Self {
            pair,
            queue,
            mailbox,
            port,
            peer_mailbox,
            request_bytes_max: message_bytes.min(REQUEST_BYTES_MAX),
            grants,
            missing_grant: None,

            sends: SendQueue::default(),
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            chunks: VecDeque::new(),

            buffers: Buffers {
                poster: Poster::new(),
                planned: Vec::new(),
                sources: Vec::new(),
                completions: Vec::new(),
            },
            progress: Progress::default(),

            wakeups: WakeUps::default(),
            pulse: Pulse::new(),
            ends_park: false,
            rejected_write: false,
            idle_since: now,
            established: now,
        }
    }

    pub(crate) fn pair_number(&self) -> u32 {
        self.pair.number()
    }

    pub(crate) const fn queued_bytes(&self) -> usize {
        self.sends.bytes() + self.bytes_in_flight
    }

    /// Whether another write can be queued. If not, `park` ends when a completion makes room.
    pub(crate) fn has_room(&mut self, bytes: usize, pieces: usize) -> bool {
        let has_room = self.sends.has_room(bytes, pieces, self.bytes_in_flight);
        self.rejected_write |= !has_room;
        has_room
    }

    pub(crate) fn write(&mut self, region: RegionId, offset: usize, pieces: &[Bytes]) -> OpNumber {
        self.progress.last_number += 1;
        self.sends.push(region, offset as u64, pieces, self.progress.last_number);
        OpNumber(self.progress.last_number)
    }

    /// Adds a grant of the peer, or replaces an earlier one for the same region.
    pub(crate) fn add_grant(&mut self, grant: Grant) {
        match self.grants.iter_mut().find(|known| known.region == grant.region) {
            Some(known) => *known = grant,
            None => self.grants.push(grant),
        }
        if self.missing_grant.is_some_and(|missing| missing.region == grant.region) {
            self.missing_grant = None;
        }
    }

    #[cfg(test)]
    pub(crate) fn has_grant(&self, region: RegionId) -> bool {
        self.grants.iter().any(|grant| grant.region == region)
    }

    /// Removes a grant, as if the peer's message had not arrived yet.
    #[cfg(test)]
    pub(crate) fn remove_grant(&mut self, region: RegionId) {
        self.grants.retain(|grant| grant.region != region);
    }

    /// The region whose grant must be requested from the peer. Returned once.
    pub(crate) fn take_grant_request(&mut self) -> Option<RegionId> {
        let missing = self.missing_grant.as_mut().filter(|missing| !missing.requested)?;
        missing.requested = true;
        Some(missing.region)
    }

    pub(crate) fn has_requested_grant(&self, region: RegionId) -> bool {
        self.missing_grant.is_some_and(|missing| missing.requested && missing.region == region)
    }

    /// Posts as many queued writes as possible, and the control messages that are due, in one
    /// chain.
    pub(crate) fn pump(&mut self, shared: &mut Shared<'_>) -> Result<(), Failure> {
        let peer_state = self.mailbox.memory().load(mailbox::STATE);
        let may_wake = self.wakeups.peer_accepts(peer_state);
        let wakeup_due = may_wake && self.wakeups.unannounced_writes();
        let idle = self.in_flight.is_empty() && shared.now - self.idle_since >= PULSE_INTERVAL;
        if self.sends.is_empty() && !wakeup_due && !self.wakeups.state_due() && !idle {
            return Ok(());
        }

        let depths = self.pair.depths();
        let state = self.wakeups.state().to_le_bytes();
        // The device may read a newer state from here, which is as good.
        self.mailbox.memory().store(mailbox::OWN_STATE, self.wakeups.state());
        let state_source =
            (depths.inline_bytes == 0).then(|| self.mailbox.source(mailbox::OWN_STATE, 8));
        let mut batch = Batch::new(
            &mut self.buffers.poster,
            &mut self.buffers.planned,
            self.progress.last_id + 1,
        );
        let mut planner = Planner {
            grants: &self.grants,
            staging: shared.staging,
            chunks: &mut self.chunks,
            sources: &mut self.buffers.sources,
            requests_max: (depths.sends as usize)
                .saturating_sub(self.in_flight.len() + CONTROL_REQUESTS),
            request_bytes_max: self.request_bytes_max,
            inline_bytes_max: depths.inline_bytes as usize,
            pieces_max: depths.pieces as usize,
        };
        if let Some(region) = planner.add_writes(&self.sends, &mut batch) {
            let missing = MissingGrant { region, requested: false };
            self.missing_grant = self.missing_grant.or(Some(missing));
        }

        // The last write of the chain wakes the peer, so that a separate one is rarely needed.
        let Remote { address, key } = self.peer_mailbox;
        let at = |offset: usize| Remote { address: address.wrapping_add(offset as u64), key };
        if batch.is_empty() && wakeup_due {
            batch.write_control(Kind::WakeUp, at(mailbox::WAKEUP), &state, state_source);
        }
        if may_wake {
            batch.wake_with_last();
        }
        if self.wakeups.state_due() {
            let kind = Kind::State { may_block: self.wakeups.may_block() };
            batch.write_control(kind, at(mailbox::STATE), &state, state_source);
        }
        if batch.is_empty() && idle {
            batch.read_pulse(at(mailbox::PULSE), self.mailbox.source(mailbox::PEER_PULSE, 8));
        }
        if batch.is_empty() {
            return Ok(());
        }

        let result = self.pair.post(batch.finish());
        let posted =
            result.as_ref().map_or_else(|failure| failure.posted, |()| self.buffers.planned.len());
        shared.statistics.doorbells += 1;
        self.record_posted(posted, shared);
        match result {
            // A full send queue is back-pressure: the rest is posted later.
            Err(failure) if failure.source.raw_os_error() != Some(ENOMEM) => {
                let error = failure.source;
                Err(Failure::unreachable(format!("the device rejected a write request: {error}")))
            }
            _ => Ok(()),
        }
    }

    /// Moves the first `posted` planned requests to the requests in flight, and drops the others.
    fn record_posted(&mut self, posted: usize, shared: &mut Shared<'_>) {
        let at = Instant::now();
        self.idle_since = at;
        for planned in self.buffers.planned.drain(..posted) {
            let Planned { kind, bytes, number, chunks, wakes } = planned;
            match kind {
                Kind::Inline | Kind::Staged => {
                    self.sends.advance(bytes);
                    self.wakeups.on_write_posted();
                    shared.statistics.writes += 1;
                    shared.statistics.inline_writes += u64::from(kind == Kind::Inline);
                    shared.statistics.bytes += bytes as u64;
                }
                Kind::WakeUp => {}
                Kind::PulseRead => shared.statistics.pulse_reads += 1,
                Kind::State { .. } => self.wakeups.on_state_posted(),
            }
            if wakes {
                self.wakeups.on_wakeup_posted();
                shared.statistics.wakeups += 1;
            }

            self.progress.last_id += 1;
            self.bytes_in_flight += bytes;
            let id = self.progress.last_id;
            self.in_flight.push_back(Posted { id, number, bytes, chunks, kind, at });
        }

        // Data that was not posted is staged again by the next call.
        let unused: usize = self.buffers.planned.drain(..).map(|planned| planned.chunks).sum();
        for _ in 0..unused {
            if let Some(chunk) = self.chunks.pop_back() {
                shared.staging.release(chunk);
            }
        }
    }

    /// Processes completions. An error ends the connection epoch.
    pub(crate) fn poll(&mut self, shared: &mut Shared<'_>) -> Result<(), Failure> {
        loop {
            self.buffers.completions.clear();
            let count =
                self.queue.poll(&mut self.buffers.completions).map_err(Failure::unreachable)?;
            if count == 0 {
                break;
            }
            shared.statistics.completions += count as u64;
            self.process_completions(shared)?;

            // A poll returns 32 completions, or fewer when the queue is empty.
            if count < 32 {
                break;
            }
        }

        let oldest = self.in_flight.front().map(|posted| shared.now - posted.at);
        if let Some(age) = oldest.filter(|age| *age >= shared.stall_timeout) {
            return Err(Failure::unreachable(format!(
                "no response from the peer's device for {} ms: check that UDP port 4791 (RoCE v2) \
                 is open",
                age.as_millis()
            )));
        }
        Ok(())
    }

    fn process_completions(&mut self, shared: &mut Shared<'_>) -> Result<(), Failure> {
        for index in 0..self.buffers.completions.len() {
            let completion = self.buffers.completions[index];
            if completion.status != Status::SUCCESS {
                return Err(self.failure());
            }
            if completion.received {
                if completion.immediate != Some(PROBE_IMMEDIATE) {
                    self.ends_park = true;
                    self.wakeups.on_received();
                }
                self.pair.post_receive(completion.id).map_err(|error| {
                    Failure::unreachable(format!("the device rejected a receive request: {error}"))
                })?;
            } else {
                self.retire(completion.id, shared.staging);
            }
        }

        if self.pulse.peer_is_stuck() {
            let reason = "the peer's device responds, but its event loop is stuck".into();
            return Err(Failure { reason, cause: Cause::Peer });
        }
        Ok(())
    }

    /// The cause of a failed connection: the first completion that was not merely flushed.
    fn failure(&self) -> Failure {
        let failed = || self.buffers.completions.iter().filter(|one| one.status != Status::SUCCESS);
        let first = failed().find(|one| one.status != Status::FLUSHED).or_else(|| failed().next());
        let status = first.map_or(Status::FLUSHED, |one| one.status);
        let reason = match first.map_or(0, |one| one.vendor_error) {
            0 => format!("the connection failed: {status}"),
            vendor => format!("the connection failed: {status} (vendor error {vendor:#x})"),
        };
        let cause = match status {
            Status::REMOTE_ACCESS => Cause::Rejected,
            status if status.is_unreachable() => Cause::Unreachable,
            _ => Cause::Request,
        };
        Failure { reason, cause }
    }

    /// Removes the completed requests up to `id` from the requests in flight.
    fn retire(&mut self, id: u64, staging: &mut Staging) {
        while let Some(posted) = self.in_flight.pop_front_if(|posted| posted.id <= id) {
            self.progress.completed = posted.number.unwrap_or(self.progress.completed);
            self.bytes_in_flight -= posted.bytes;
            for _ in 0..posted.chunks {
                if let Some(chunk) = self.chunks.pop_front() {
                    staging.release(chunk);
                }
            }

            // A caller whose write was rejected can retry. And once the peer has the state of this
            // end, the regions must be checked a last time before it blocks.
            self.ends_park |= std::mem::take(&mut self.rejected_write)
                || posted.kind == Kind::State { may_block: true };
            if posted.kind == Kind::PulseRead {
                self.pulse.on_peer_pulse(self.mailbox.memory().load(mailbox::PEER_PULSE));
            }
        }
    }

    /// The last completed write, if it was not returned before.
    pub(crate) fn take_completed(&mut self) -> Option<OpNumber> {
        let is_new = self.progress.completed > self.progress.reported;
        self.progress.reported = self.progress.completed;
        is_new.then_some(OpNumber(self.progress.completed))
    }

    /// Whether something happened since the last call that must end `park`. Not every completion
    /// does.
    pub(crate) fn take_ends_park(&mut self) -> bool {
        std::mem::take(&mut self.ends_park)
    }

    /// Sets whether this end may block, so that the peer must send wake-ups.
    pub(crate) fn set_may_block(&mut self, may_block: bool) {
        self.wakeups.set_may_block(may_block);
    }

    /// Makes the next completion signal the completion channel.
    pub(crate) fn arm(&mut self) -> Result<(), Failure> {
        self.queue.arm().map_err(Failure::unreachable)
    }

    /// The time at which the connection must be checked even without a completion.
    pub(crate) fn next_deadline(&self, stall_timeout: Duration) -> Instant {
        let oldest = self.in_flight.front().map(|posted| posted.at + stall_timeout);
        oldest.unwrap_or(self.idle_since + PULSE_INTERVAL)
    }

    /// Counts a turn of the event loop, which the peer reads as this end's pulse.
    pub(crate) fn count_turn(&mut self) {
        let turns = self.pulse.advance();
        self.mailbox.memory().store(mailbox::PULSE, turns);
    }

    /// Destroys the connection. After a success the device accesses no memory for it.
    pub(crate) fn close(mut self, staging: &mut Staging) -> Result<(), VerbsError> {
        // Flush the requests in flight first: some devices lose them when the pair is destroyed.
        let failed = self.pair.fail();
        for _ in 0..SEND_DEPTH {
            self.buffers.completions.clear();
            let polled = self.queue.poll(&mut self.buffers.completions);
            if failed.is_err() || !matches!(polled, Ok(1..)) {
                break;
            }
        }

        let destroyed = self.pair.destroy();
        for chunk in self.chunks.drain(..) {
            staging.release(chunk);
        }
        destroyed
    }
}
