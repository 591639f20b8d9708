//! A single RDMA connection, which serves one data channel for one connection epoch.
//!
//! If the queue is empty, a short write is posted immediately as one inline request. Only a few of
//! these are signaled, because one completion covers all earlier requests too.
//!
//! All other writes are queued until [`Link::pump`] posts them as one chain. A chain costs a single
//! doorbell, and its last request is signaled. Large writes are first copied into registered memory
//! (once for all peers), unless they were built there to begin with.
//!
//! On iWARP, a write completes as soon as the local TCP stack accepts it. That is too early for
//! wake-ups and timeouts, which need a completion caused by the peer's device. So on iWARP we queue
//! every write and end every chain with a read, which the peer answers only after it has placed the
//! earlier writes (RFC 5040, section 5.5).
//!
//! Posting never reads the clock. Instead, [`Link::check_timers`] timestamps requests when it first
//! sees them.

use crate::chain::{ChainBuilder, Kind, Planned, Planner};
use crate::pulse::Pulse;
use crate::regions::Grant;
use crate::send_queue::SendQueue;
use crate::setup::end::End;
use crate::staging::{Holdings, Staging};
use crate::wakeup::{WAKEUP_IMMEDIATE, WakeUps, is_probe};
use crate::{Statistics, mailbox};
use bytes::Bytes;
use quorate_ffi::verbs::{
    Completion, CompletionQueue, Connection, InlineWrite, MemoryRegion, Notify, Poster, QueuePair,
    Remote, Source, Status, VerbsError,
};
use quorate_transport::{OpNumber, RegionId, Signaling};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Maximum number of requests in flight on one connection. Some devices allow fewer.
pub const SEND_DEPTH: u32 = 256;
/// How many requests in each chain are reserved for control messages.
const CONTROL_REQUESTS: usize = 3;
/// Interval between reads of the peer's pulse on an idle connection.
const PULSE_INTERVAL: Duration = Duration::from_millis(500);
/// One in this many inline writes is signaled, so that their send queue entries get freed.
const SIGNAL_EVERY: u32 = 32;
/// How long unsignaled writes may go without a signaled request after them. This bounds how late we
/// learn that they completed, or that the device has stopped responding.
const SIGNAL_DELAY: Duration = Duration::from_millis(10);
/// Posting fails with this error number when the send queue is full.
const ENOMEM: i32 = 12;

/// A request in flight. Unsignaled inline writes outside a chain are not tracked.
#[derive(Debug)]
struct Posted {
    id: u64,
    /// The number of the last write that is complete once this request completes.
    number: u64,
    bytes: usize,
    /// How many entries the request has in [`Link::holdings`].
    held: usize,
    kind: Kind,
    /// When we first noticed that this is the oldest request.
    oldest_since: Option<Instant>,
}

/// A region for which a queued write is waiting to get a grant.
#[derive(Clone, Copy, Debug)]
struct MissingGrant {
    region: RegionId,
    requested: bool,
}

/// Why a connection epoch ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    pub(crate) cause: Cause,
}

/// What failed. This determines which transport the next epoch starts with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// The network or a device is not responding. The next epoch uses another path, or TCP.
    Unreachable,
    /// A request failed. If several connections in a row fail like this soon after they start, the
    /// next epoch uses TCP.
    Request,
    /// The peer's device rejected a write, perhaps because the peer revoked a grant. If many
    /// connections in a row fail like this soon after they start, the next epoch uses TCP.
    Rejected,
    /// The peer's writes have arrived with wrong bytes. The next epoch uses simpler requests, or
    /// else another path or TCP.
    Corruption,
    /// The problem is the peer's process, not its device. The next epoch uses RDMA.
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
    /// Number of peers, each of which has a share of the staging memory.
    pub(crate) links: usize,
    pub(crate) statistics: &'a mut Statistics,
}

/// Buffers that are reused by every call.
#[derive(Debug)]
struct Buffers {
    poster: Poster,
    planned: Vec<Planned>,
    sources: Vec<Source>,
    completions: Vec<Completion>,
}

/// Tracks how far a link's writes have progressed.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// ID of the last request posted.
    last_id: u64,
    /// ID of the last request that completed.
    completed_id: u64,
    /// Number of the last write queued or posted.
    last_number: u64,
    /// Number of the last write that has been posted in full.
    posted: u64,
    /// Number of the last write whose completion the caller waits for.
    awaited: u64,
    /// Inline writes since the last signaled request.
    unsignaled: u32,
    /// The last write that completed, and the last one that was reported as completed.
    completed: u64,
    reported: u64,
}

/// An established RDMA connection.
#[derive(Debug)]
pub(crate) struct Link {
    pair: QueuePair,
    /// We don't read its events, because the channel's TCP connection already tells us when the
    /// peer exits.
    _connection: Connection,
    is_iwarp: bool,
    queue: CompletionQueue,
    mailbox: MemoryRegion,
    /// The local address of the connection.
    pub(crate) address: IpAddr,
    /// Port of the local device.
    pub(crate) port: u8,
    peer_mailbox: Remote,
    request_bytes_max: usize,
    /// Sorted by region.
    grants: Vec<Grant>,
    missing_grant: Option<MissingGrant>,

    sends: SendQueue,
    in_flight: VecDeque<Posted>,
    bytes_in_flight: usize,
    holdings: Holdings,

    buffers: Buffers,
    progress: Progress,

    wakeups: WakeUps,
    pulse: Pulse,
    /// Whether something happened that should make `park` return.
    ends_park: bool,
    /// A write was rejected because the queue was full.
    rejected_write: bool,
    /// The newest request that [`Link::check_timers`] has seen, and when it first saw it.
    idle_since: (u64, Instant),
    /// When we first noticed that there are unsignaled writes.
    unsignaled_since: Option<Instant>,
    is_pulse_read_due: bool,
    pub(crate) established: Instant,
    /// Bytes that this connection has copied into staging memory.
    pub(crate) staged_bytes: u64,
}

impl Link {
    /// Creates a link from an end whose probe succeeded.
    pub(crate) fn new(
        end: End,
        peer_mailbox: Remote,
        mut grants: Vec<Grant>,
        now: Instant,
    ) -> Self {
        grants.sort_by_key(|grant| grant.region);
        let End {
            pair, connection, queue, mailbox, address, port, message_bytes, is_iwarp, ..
        } = end;
        Self {
            pair,
            _connection: connection,
            is_iwarp,
            queue,
            mailbox,
            address,
            port,
            peer_mailbox,
            request_bytes_max: message_bytes,
            grants,
            missing_grant: None,

            sends: SendQueue::default(),
            // Allocate now, because a timer may post the first chain much later, when we must not
            // allocate.
            in_flight: VecDeque::with_capacity(CONTROL_REQUESTS),
            bytes_in_flight: 0,
            holdings: Holdings::default(),

            buffers: Buffers {
                poster: Poster::new(),
                planned: Vec::with_capacity(CONTROL_REQUESTS),
                sources: Vec::new(),
                completions: Vec::with_capacity(CONTROL_REQUESTS),
            },
            progress: Progress::default(),

            wakeups: WakeUps::default(),
            pulse: Pulse::new(),
            ends_park: false,
            rejected_write: false,
            idle_since: (0, now),
            unsignaled_since: None,
            is_pulse_read_due: false,
            established: now,
            staged_bytes: 0,
        }
    }

    pub(crate) fn pair_number(&self) -> u32 {
        self.pair.number()
    }

    pub(crate) const fn queued_bytes(&self) -> usize {
        self.sends.bytes() + self.bytes_in_flight
    }

    /// Whether another write can be queued. If not, `park` returns once a completion frees up
    /// space.
    pub(crate) fn has_capacity(&mut self, bytes: usize, pieces: usize) -> bool {
        let has_capacity = self.sends.has_capacity(bytes, pieces, self.bytes_in_flight);
        self.rejected_write |= !has_capacity;
        has_capacity
    }

    pub(crate) fn write(&mut self, region: RegionId, offset: usize, pieces: &[Bytes]) -> OpNumber {
        self.progress.last_number += 1;
        self.sends.push(region, offset as u64, pieces, self.progress.last_number);
        OpNumber(self.progress.last_number)
    }

    /// Makes `park` return when any of the writes issued so far completes.
    pub(crate) const fn await_writes(&mut self) {
        self.progress.awaited = self.progress.last_number;
    }

    /// Posts a short write immediately. Returns `None` if the write has to be queued instead,
    /// because other writes are ahead of it, it has no grant, or the device refused it. If the
    /// device's error is permanent, [`Link::pump`] will hit it again.
    #[inline]
    pub(crate) fn write_inline(
        &mut self,
        (region, offset): (RegionId, usize),
        data: &[u8],
        signaling: Signaling,
        statistics: &mut Statistics,
    ) -> Option<OpNumber> {
        let depths = self.pair.depths();
        let fits = (1..=depths.inline_bytes as usize).contains(&data.len());
        if !fits || self.is_iwarp || !self.sends.is_empty() || self.free_requests() == 0 {
            return None;
        }
        let grant = Grant::find(&self.grants, region)?;

        // If we may block, we need a completion for each write that doesn't wake the peer (see
        // `wakeup.rs`). Any other completion would only wake us for nothing.
        let wakes = self.wakeups.peer_accepts(self.peer_state());
        let is_signaled = signaling == Signaling::Prompt
            || self.wakeups.may_block() && !wakes
            || self.progress.unsignaled + 1 >= SIGNAL_EVERY.min(depths.sends / 4);
        let id = self.progress.last_id + 1;
        let immediate = wakes.then_some(WAKEUP_IMMEDIATE);
        let to = grant.at(offset as u64);
        self.pair.write_inline(InlineWrite { id, to, data, immediate, is_signaled }).ok()?;

        let number = self.progress.last_number + 1;
        self.progress =
            Progress { last_id: id, last_number: number, posted: number, ..self.progress };
        self.progress.unsignaled += 1;
        if signaling == Signaling::Prompt {
            self.await_writes();
        }
        if is_signaled {
            self.track(Kind::Inline, 0, 0);
            self.on_signaled();
        }
        statistics.doorbells += 1;
        self.on_data_posted(Kind::Inline, data.len(), statistics);
        if wakes {
            self.on_wakeup_posted(statistics);
        }
        Some(OpNumber(number))
    }

    /// The number of requests that may still be posted for data.
    fn free_requests(&self) -> usize {
        let used = (self.progress.last_id - self.progress.completed_id) as usize;
        (self.pair.depths().sends as usize).saturating_sub(used + CONTROL_REQUESTS)
    }

    fn peer_state(&self) -> u64 {
        self.mailbox.memory().load(mailbox::STATE)
    }

    /// Whether there is anything to post or any completion to wait for. If not, the connection only
    /// needs an occasional [`Link::poll`] to pick up errors and late wake-ups.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        !self.in_flight.is_empty() || self.wakeups.may_block() || self.is_post_due()
    }

    #[inline]
    fn is_post_due(&self) -> bool {
        !self.sends.is_empty()
            || self.wakeups.state_due()
            || self.is_pulse_read_due
            || self.wakeups.unannounced_writes() && self.wakeups.peer_accepts(self.peer_state())
    }

    /// Records a grant from the peer, replacing any earlier grant for the same region.
    pub(crate) fn add_grant(&mut self, grant: Grant) {
        match self.grants.binary_search_by_key(&grant.region, |known| known.region) {
            Ok(at) => self.grants[at] = grant,
            Err(at) => self.grants.insert(at, grant),
        }
        if self.missing_grant.is_some_and(|missing| missing.region == grant.region) {
            self.missing_grant = None;
        }
    }

    #[cfg(test)]
    pub(crate) fn has_grant(&self, region: RegionId) -> bool {
        self.grants.iter().any(|grant| grant.region == region)
    }

    /// Forgets a grant, so that writes to the region wait for a new one.
    pub(crate) fn remove_grant(&mut self, region: RegionId) {
        self.grants.retain(|grant| grant.region != region);
    }

    /// Returns the region for which we need to request a grant from the peer. Each request is
    /// returned only once.
    pub(crate) fn take_grant_request(&mut self) -> Option<RegionId> {
        let missing = self.missing_grant.as_mut().filter(|missing| !missing.requested)?;
        missing.requested = true;
        Some(missing.region)
    }

    pub(crate) fn has_requested_grant(&self, region: RegionId) -> bool {
        self.missing_grant.is_some_and(|missing| missing.requested && missing.region == region)
    }

    /// Posts as many queued writes as possible in one chain, along with any control messages that
    /// are due.
    pub(crate) fn pump(&mut self, shared: &mut Shared<'_>) -> Result<(), Failure> {
        if self.is_post_due() { self.post_chain(shared) } else { Ok(()) }
    }

    #[inline(never)]
    fn post_chain(&mut self, shared: &mut Shared<'_>) -> Result<(), Failure> {
        let may_wake = self.wakeups.peer_accepts(self.peer_state());
        let wakeup_due = may_wake && self.wakeups.unannounced_writes();
        let idle = std::mem::take(&mut self.is_pulse_read_due);
        let requests_max = self.free_requests();
        let depths = self.pair.depths();
        let state = self.wakeups.state().to_le_bytes();
        // The device may end up reading a newer state from this location, which is just as good.
        self.mailbox.memory().store(mailbox::OWN_STATE, self.wakeups.state());
        let state_source =
            (depths.inline_bytes == 0).then(|| self.mailbox.source(mailbox::OWN_STATE, 8));
        let mut batch = ChainBuilder::new(
            &mut self.buffers.poster,
            &mut self.buffers.planned,
            self.progress.last_id + 1,
            !self.is_iwarp,
        );
        let copied_before = shared.staging.copied;
        let mut planner = Planner {
            grants: &self.grants,
            staging: shared.staging,
            holdings: &mut self.holdings,
            links: shared.links,
            sources: &mut self.buffers.sources,
            requests_max,
            request_bytes_max: self.request_bytes_max,
            inline_bytes_max: depths.inline_bytes as usize,
            pieces_max: depths.pieces as usize,
        };
        if let Some(region) = planner.add_writes(&self.sends, &mut batch) {
            let missing = MissingGrant { region, requested: false };
            self.missing_grant = self.missing_grant.or(Some(missing));
        }
        self.staged_bytes += shared.staging.copied - copied_before;

        // The chain's last write wakes the peer, so we rarely need a separate wake-up.
        let Remote { address, key } = self.peer_mailbox;
        let at = |offset: usize| Remote { address: address.wrapping_add(offset as u64), key };
        if self.is_iwarp {
            if wakeup_due || may_wake && !batch.is_empty() {
                batch.send_wakeup(self.mailbox.source(mailbox::OWN_STATE, 8));
            }
        } else if may_wake {
            if batch.is_empty() && wakeup_due {
                batch.write_control(Kind::WakeUp, at(mailbox::WAKEUP), &state, state_source);
            }
            batch.wake_with_last();
        }
        if self.wakeups.state_due() {
            let kind = Kind::State { may_block: self.wakeups.may_block() };
            batch.write_control(kind, at(mailbox::STATE), &state, state_source);
        }
        let pulse = self.mailbox.sink(mailbox::PEER_PULSE, 8);
        if batch.is_empty() && idle {
            batch.read(Kind::PulseRead, at(mailbox::PULSE), pulse);
        } else if !batch.is_empty() && self.is_iwarp {
            batch.read(Kind::PlacementRead, at(mailbox::PULSE), pulse);
        }
        if batch.is_empty() {
            return Ok(());
        }

        let result = self.pair.post(batch.finish());
        let posted =
            result.as_ref().map_or_else(|failure| failure.posted, |()| self.buffers.planned.len());
        shared.statistics.doorbells += 1;
        self.record_posted(posted, shared);
        if result.is_ok() {
            self.on_signaled();
        }
        match result {
            // A full send queue is just backpressure. The rest will be posted later.
            Err(failure) if failure.source.raw_os_error() != Some(ENOMEM) => {
                Err(Failure::unreachable(failure))
            }
            _ => Ok(()),
        }
    }

    /// Records the first `posted` planned requests as in flight, and drops the rest.
    fn record_posted(&mut self, posted: usize, shared: &mut Shared<'_>) {
        let mut chain = std::mem::take(&mut self.buffers.planned);
        for planned in chain.drain(..posted) {
            let Planned { kind, bytes, number, held, wakes } = planned;
            match kind {
                Kind::Inline | Kind::Staged => {
                    self.sends.advance(bytes);
                    self.on_data_posted(kind, bytes, shared.statistics);
                }
                Kind::WakeUp | Kind::PlacementRead => {}
                Kind::PulseRead => shared.statistics.pulse_reads += 1,
                Kind::State { .. } => self.wakeups.on_state_posted(),
            }
            if wakes {
                self.on_wakeup_posted(shared.statistics);
            }

            self.progress.last_id += 1;
            self.progress.posted = number.unwrap_or(self.progress.posted);
            self.track(kind, bytes, held);
        }

        // Data that was not posted is staged again by the next call.
        let unused: usize = chain.drain(..).map(|planned| planned.held).sum();
        self.buffers.planned = chain;
        self.holdings.release_newest(unused, shared.staging);
    }

    /// Records the most recently posted request as in flight.
    fn track(&mut self, kind: Kind, bytes: usize, held: usize) {
        let Progress { last_id: id, posted: number, .. } = self.progress;
        self.bytes_in_flight += bytes;
        self.in_flight.push_back(Posted { id, number, bytes, held, kind, oldest_since: None });
    }

    fn on_signaled(&mut self) {
        self.progress.unsignaled = 0;
        self.unsignaled_since = None;
    }

    fn on_data_posted(&mut self, kind: Kind, bytes: usize, statistics: &mut Statistics) {
        self.wakeups.on_write_posted();
        statistics.writes += 1;
        statistics.inline_writes += u64::from(kind == Kind::Inline);
        statistics.bytes += bytes as u64;
    }

    fn on_wakeup_posted(&mut self, statistics: &mut Statistics) {
        self.wakeups.on_wakeup_posted();
        statistics.wakeups += 1;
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
        Ok(())
    }

    /// Advances our pulse, which tells the peer that the event loop is running, and schedules any
    /// time-based requests that are due. `now` must have been read before the last [`Link::poll`].
    ///
    /// # Errors
    /// Fails if the oldest request has gone `stall_timeout` without a completion.
    pub(crate) fn check_timers(
        &mut self,
        now: Instant,
        stall_timeout: Duration,
    ) -> Result<(), Failure> {
        let turns = self.pulse.advance();
        self.mailbox.memory().store(mailbox::PULSE, turns);

        if self.idle_since.0 != self.progress.last_id {
            self.idle_since = (self.progress.last_id, now);
        }
        if self.progress.unsignaled > 0
            && now - *self.unsignaled_since.get_or_insert(now) >= SIGNAL_DELAY
        {
            self.wakeups.resend_state();
        }
        let Some(oldest) = self.in_flight.front_mut() else {
            self.is_pulse_read_due = now - self.idle_since.1 >= PULSE_INTERVAL;
            return Ok(());
        };

        // Don't use `now` here, because the process may have been paused between reading it and
        // posting.
        let age = now - *oldest.oldest_since.get_or_insert_with(Instant::now);
        if age >= stall_timeout {
            return Err(Failure::unreachable(format!(
                "no response from the peer's device for {} ms. Check that the peer's host is up \
                 and that UDP port 4791 (RoCE v2) is open",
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
                if !is_probe(&completion) {
                    self.ends_park = true;
                    self.wakeups.on_received();
                }
                let into = self.mailbox.sink(mailbox::WAKEUP, 8);
                if let Err(error) = self.pair.post_receive_into(completion.id, into) {
                    return Err(self.repost_failure(&error));
                }
            } else {
                self.retire(completion.id, shared.staging);
            }
        }

        if self.pulse.peer_is_stuck() {
            let reason =
                "the peer's RDMA device responds, but its event loop is stuck. Check whether the \
                 peer's process is paused or overloaded"
                    .into();
            return Err(Failure { reason, cause: Cause::Peer });
        }
        Ok(())
    }

    /// mana refuses new receives once a request has failed. In that case we report the failed
    /// request, which is the real cause.
    #[cold]
    fn repost_failure(&self, error: &std::io::Error) -> Failure {
        if self.buffers.completions.iter().any(|one| one.status != Status::SUCCESS) {
            return self.failure();
        }
        Failure::unreachable(format!(
            "the RDMA device refused a receive request: {error}. Check `dmesg` for driver errors"
        ))
    }

    /// Returns why the connection failed, based on the first failed completion that was not just a
    /// flush.
    fn failure(&self) -> Failure {
        let failed = || self.buffers.completions.iter().filter(|one| one.status != Status::SUCCESS);
        let first = failed().find(|one| one.status != Status::FLUSHED).or_else(|| failed().next());
        let status = first.map_or(Status::FLUSHED, |one| one.status);
        let reason = match first.map_or(0, |one| one.vendor_error) {
            0 => format!("the RDMA connection failed: {status}"),
            vendor => format!("the RDMA connection failed with vendor error {vendor:#x}: {status}"),
        };
        let cause = match status {
            Status::REMOTE_ACCESS => Cause::Rejected,
            // An iWARP device rejects a write by terminating the connection (RFC 5040, section
            // 5.4), so the writer may see nothing but flushed requests.
            Status::FLUSHED if self.is_iwarp => Cause::Rejected,
            status if status.is_unreachable() => Cause::Unreachable,
            _ => Cause::Request,
        };
        Failure { reason, cause }
    }

    /// Removes the completed requests up to `id` from the requests in flight.
    fn retire(&mut self, id: u64, staging: &mut Staging) {
        while let Some(posted) = self.in_flight.pop_front_if(|posted| posted.id <= id) {
            self.ends_park |= self.progress.completed < self.progress.awaited.min(posted.number);
            self.progress.completed_id = posted.id;
            self.progress.completed = posted.number;
            self.bytes_in_flight -= posted.bytes;
            self.holdings.release_oldest(posted.held, staging);

            // A caller whose write was rejected can now retry. Also, once the peer has received our
            // state, the caller must check its regions one last time before it blocks.
            self.ends_park |= std::mem::take(&mut self.rejected_write)
                || posted.kind == Kind::State { may_block: true };
            if posted.kind == Kind::PulseRead {
                self.pulse.on_peer_pulse(self.mailbox.memory().load(mailbox::PEER_PULSE));
            }
        }
    }

    /// Returns the last completed write, unless it has been returned before.
    pub(crate) fn take_completed(&mut self) -> Option<OpNumber> {
        let is_new = self.progress.completed > self.progress.reported;
        self.progress.reported = self.progress.completed;
        is_new.then_some(OpNumber(self.progress.completed))
    }

    /// Whether anything has happened since the last call that should make `park` return. Not every
    /// completion counts.
    pub(crate) fn take_ends_park(&mut self) -> bool {
        std::mem::take(&mut self.ends_park)
    }

    /// Sets whether we may block, in which case the peer has to send wake-ups.
    pub(crate) fn set_may_block(&mut self, may_block: bool) {
        self.wakeups.set_may_block(may_block);
    }

    /// Arms the completion queue, so that the peer's next wake-up or any failure signals the
    /// completion channel. Our own successful requests signal it only if we are waiting for one,
    /// since they would otherwise wake us for nothing.
    pub(crate) fn arm(&mut self, now: Instant) -> Result<(), Failure> {
        let which = if self.awaits_completion(now) { Notify::All } else { Notify::Solicited };
        self.queue.arm(which).map_err(Failure::unreachable)
    }

    /// Whether we need to react to the completion of a request that is in flight or about to be
    /// posted. We do when it counts as a passive follower's vote, unblocks further writes, is a
    /// step of the protocol in `wakeup.rs`, or returns the peer's pulse.
    fn awaits_completion(&self, now: Instant) -> bool {
        let is_awaited =
            |posted: &Posted| matches!(posted.kind, Kind::State { .. } | Kind::PulseRead);
        // `park` arms the queue before it checks the timers, and that check is what schedules the
        // pulse read.
        let is_idle =
            self.idle_since.0 == self.progress.last_id && now - self.idle_since.1 >= PULSE_INTERVAL;
        self.progress.completed < self.progress.awaited
            || !self.sends.is_empty()
            || self.rejected_write
            || self.wakeups.unannounced_writes()
            || self.wakeups.state_due()
            || is_idle
            || self.in_flight.iter().any(is_awaited)
    }

    /// The time at which the connection must be checked even without a completion.
    pub(crate) fn next_deadline(&mut self, stall_timeout: Duration) -> Instant {
        match self.in_flight.front_mut() {
            Some(oldest) => *oldest.oldest_since.get_or_insert_with(Instant::now) + stall_timeout,
            None => self.idle_since.1 + PULSE_INTERVAL,
        }
    }

    /// The staging chunks that the device may read until [`Link::close`] has returned.
    pub(crate) fn take_holdings(&mut self) -> Holdings {
        std::mem::take(&mut self.holdings)
    }

    /// Destroys the connection. This can block. If it succeeds, the device no longer accesses any
    /// memory on the connection's behalf.
    pub(crate) fn close(mut self) -> Result<(), VerbsError> {
        // Flush the requests in flight first: some devices lose them when the pair is destroyed.
        let failed = self.pair.fail();
        for _ in 0..SEND_DEPTH {
            self.buffers.completions.clear();
            let polled = self.queue.poll(&mut self.buffers.completions);
            if failed.is_err() || !matches!(polled, Ok(1..)) {
                break;
            }
        }

        // An iWARP driver may refuse the state change after a disconnect. That is harmless, because
        // no vote relies on fencing there.
        self.pair.destroy().and(if self.is_iwarp { Ok(()) } else { failed })
    }
}
